//! Builders of commands that set a principal's limits, and that remove or forget a company account.

use palyra_state::access::{ForgetOperator, RemoveOperator};
use palyra_state::shares::{Limit, Rate, SetLimit};

use super::{World, commands, operator, replica};

/// A limit of `count` jobs in ten seconds.
pub fn jobs(principal: &str, count: u32) -> SetLimit {
    let limit = Limit {
        principal: principal.to_owned(),
        jobs: Some(Rate {
            count,
            per_ms: 10_000,
        }),
        ..Limit::default()
    };
    SetLimit { limit }
}

pub fn share(principal: &str, percent: u32) -> SetLimit {
    let limit = Limit {
        principal: principal.to_owned(),
        share_percent: Some(percent),
        ..Limit::default()
    };
    SetLimit { limit }
}

pub fn remove(name: &str) -> RemoveOperator {
    RemoveOperator {
        name: name.to_owned(),
        reason: "left".to_owned(),
        transfer: None,
    }
}

pub fn forget(name: &str) -> ForgetOperator {
    ForgetOperator {
        name: name.to_owned(),
    }
}

/// Sets a rate limit too high for any test to reach. Then creates, removes and forgets a company account.
pub fn prepare(world: &mut World) {
    world.accept(operator("root"), jobs("*", 1_000));
    world.accept(replica(1), commands::company_sign_in("gone", "gone", "gone"));
    world.accept(operator("root"), remove("gone"));
    world.accept(operator("root"), forget("gone"));
}
