//! Golden samples of egress.

use std::collections::BTreeMap;

use palyra_state::allowlist::Allowlist;
use palyra_state::egress::{Claim, Policy, Proxy, RemoveProxy, SetPolicy};
use palyra_state::{Actor, Command, Envelope, runs};

use super::records::{add, id, text};
use crate::kit::{World, egress};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let allowlist = Allowlist {
        dns_suffixes: vec![text("example.org")],
        allow_private: vec![text("10.0.0.0/8")],
        tolerated: vec![text("ping.example")],
        max_connections: 1,
        max_sent_bytes: 2,
        max_received_bytes: 3,
        idle_timeout_ms: 4,
        ..egress::allow("api.example").allowlist
    };
    let policy = Policy {
        version: 2,
        allowlist: allowlist.clone(),
        set_at: 3,
        set_by: text("operator/root"),
    };
    let attest = egress::attest(&World::new(), id(1), "build", None);
    let proxy = Proxy {
        device_id: id(1),
        name: text("proxy"),
        builds: vec![attest.build],
        nonce: attest.next_nonce,
        build: attest.build,
        public_key: attest.public_key.clone(),
        address: attest.address.clone(),
        attested_until: 4,
    };
    let lease = runs::Lease {
        secrets_used: vec![text("api@2")],
        refusals: 3,
        ..Default::default()
    };
    add(all, "egress_policy", &policy);
    add(all, "egress_proxy", &proxy);
    add(all, "lease.with_secrets", &lease);
    let claim = Claim {
        proxy_id: id(1),
        lease_id: id(2),
        fence: 3,
    };
    let commands: [Command; 6] = [
        SetPolicy {
            allowlist,
            expected_version: Some(1),
            reason: text("audit"),
        }
        .into(),
        egress::trust(id(1), "proxy", "build").into(),
        RemoveProxy { name: text("proxy") }.into(),
        attest.into(),
        egress::refuse(claim.clone(), true).into(),
        egress::use_secret(claim, 2).into(),
    ];
    for command in commands {
        all.insert(
            format!("command.{}", command.name()),
            Envelope::new(id(9), Actor::System, command).encode(),
        );
    }
}
