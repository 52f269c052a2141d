//! Builders of egress commands for tests.

use palyra_state::allowlist::Allowlist;
use palyra_state::egress::{self, Claim};
use palyra_state::{Digest, Id};

use super::World;
use super::attack::{digest, key, public_key, sign};

/// A policy that allows one host.
pub fn allow(host: &str) -> egress::SetPolicy {
    let allowlist = Allowlist {
        schemes: vec!["https".to_owned()],
        hosts: vec![host.to_owned()],
        ports: vec![443],
        ..Allowlist::default()
    };
    egress::SetPolicy {
        allowlist,
        ..Default::default()
    }
}

/// Builds the command that trusts a proxy with one build.
pub fn trust(device_id: Id, name: &str, build: &str) -> egress::TrustProxy {
    egress::TrustProxy {
        device_id,
        name: name.to_owned(),
        builds: vec![digest(build)],
        nonce: digest("first"),
    }
}

/// Builds a proxy's attestation. It signs `nonce` if given, or else the nonce of the proxy's open challenge.
pub fn attest(world: &World, proxy_id: Id, build: &str, nonce: Option<Digest>) -> egress::AttestProxy {
    let nonce = nonce.unwrap_or(egress::proxy(&world.state, proxy_id).unwrap_or_default().nonce);
    let (key, build, address) = (key("proxy"), digest(build), "proxy.example:7446".to_owned());
    let statement = egress::statement(&nonce.to_bytes(), &build.to_bytes(), &address);
    egress::AttestProxy {
        proxy_id,
        build,
        address,
        public_key: public_key(&key),
        signature: sign(&key, egress::ATTESTATION_LABEL, &statement),
        next_nonce: Digest::of(&statement),
    }
}

/// Builds a proxy's report that it refused an unlisted host.
pub fn refuse(claim: Claim, counts: bool) -> egress::Refuse {
    let [scheme, host, code, rule] = ["https", "other.example", "E1302", "hosts"].map(str::to_owned);
    egress::Refuse {
        claim,
        scheme,
        host,
        port: 443,
        code,
        rule,
        counts,
        cause: "it is not listed".to_owned(),
    }
}

/// Builds a proxy's report that it used this version of the secret `api`.
pub fn use_secret(claim: Claim, version: u64) -> egress::UseSecret {
    egress::UseSecret {
        claim,
        name: "api".to_owned(),
        version,
        host: "api.example".to_owned(),
    }
}
