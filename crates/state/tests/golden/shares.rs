//! Golden samples of shares, limits and deleted company accounts.

use std::collections::BTreeMap;

use palyra_state::access::Lockout;
use palyra_state::shares::{Holding, Limit, Limits, Pool, Rate, RateUsage, SetLimit};
use palyra_state::{Actor, Command, Envelope};

use super::records::{add, id};
use crate::kit::shares::forget;

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let rate = |count| {
        Some(Rate {
            count,
            per_ms: 60_000,
        })
    };
    let limit = Limit {
        principal: "anna".to_owned(),
        jobs: rate(1),
        share_percent: Some(2),
        credentials: rate(3),
        changes: rate(4),
    };
    add(
        all,
        "limits",
        &Limits {
            limits: vec![limit.clone()],
        },
    );
    add(all, "share", &Holding { amount: 7 });
    add(all, "rate_usage", &RateUsage { full_at_us: 7 });
    add(
        all,
        "lockout",
        &Lockout {
            name: "anna".to_owned(),
        },
    );
    let pools = Pool::ALL.map(|pool| pool as u8);
    all.insert("enum.pool".to_owned(), pools[..8].to_vec());
    all.insert(
        "enum.pool.enrolment_keys".to_owned(),
        vec![Pool::EnrolmentKeys as u8],
    );
    for command in [Command::from(SetLimit { limit }), forget("anna").into()] {
        let name = format!("command.{}", command.name());
        all.insert(name, Envelope::new(id(9), Actor::System, command).encode());
    }
}
