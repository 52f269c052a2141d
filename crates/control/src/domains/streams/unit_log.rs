//! Finds the target of a stream to the log of a unit.
//!
//! The caller needs what a job of `logs.read` needs. The node decides whether it shares the unit's log.

use palyra_policy::Action;
use palyra_proto::stream::v1::{Target, UnitLog, target::Kind};
use palyra_state::names::LOGS_READ;
use palyra_state::{Code, Read, Reject, limits, nodes};

use super::node_port::{check_connected, trusted};
use super::target::Route;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::refusals::with_names;
use crate::base::selector::device_name;

pub(super) fn resolve(state: &dyn Read, caller: &Caller, log: &UnitLog) -> Result<Route, Error> {
    let device_id = trusted(state, &log.node)?;
    let unit = log.unit.trim();
    let is_plain = unit
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte));
    if !is_plain || !(1..=limits::NAME_MAX).contains(&unit.len()) {
        let next = "name one unit, such as till or backup.timer";
        return Err(Error::bad_value("unit", &log.unit, "the name of a unit", next));
    }
    if nodes::node(state, device_id).is_some_and(|node| node.capability(LOGS_READ).is_none()) {
        let refusal = Reject::new(Code::NoSuchCapability, [&device_id, &LOGS_READ]);
        return Err(with_names(state, refusal).into());
    }
    check_connected(state, device_id)?;
    let resolved = UnitLog {
        node: device_id.to_string(),
        unit: unit.to_owned(),
        ..log.clone()
    };
    Ok(Route {
        device_id,
        target: Target {
            kind: Some(Kind::Log(resolved)),
        },
        name: format!("{} on the node {}", caller.actor(), device_name(state, device_id)),
        run_id: None,
        needs: (Action::Invoke, LOGS_READ.to_owned()),
    })
}
