//! Applies [`Submit`]: checks the node, the access policy and the queues, and then assigns or queues the dispatch.

use super::rules::say_assigned;
use super::slots::{self, bind, has_room};
use super::store::{insert, queue_length};
use super::{Dispatch, Effect, Retry, State, Submit, dispatch, totals};
use crate::duration;
use crate::identity::{self, DeviceStatus};
use crate::reject::{Code, Reject};
use crate::reply::{Reply, Submitted};
use crate::shares::{self, Pool};
use crate::txn::Txn;
use crate::{Feature, check, files, limits, nodes, policy};

pub(super) fn submit(txn: &mut Txn<'_>, command: &Submit) -> Result<Reply, Reject> {
    let (id, device_id) = (command.dispatch_id, command.device_id);
    check::id("the dispatch id", id)?;
    let timeout = timeout_of(command)?;
    check_delivery_time(command.deliver_within_ms)?;
    if dispatch(txn, id).is_some() {
        return Err(Reject::new(Code::DispatchExists, [&id]));
    }
    let node = check_target(txn, command)?;
    policy::check_invoke(txn, command)?;
    // This does not jump the queue: if a waiting dispatch could use a free slot, it would already have it.
    let session = node.session.clone().unwrap_or_default();
    let bound = session.epoch != 0 && has_room(txn, &node, &command.capability);
    check_queues(txn, command, &node, bound)?;
    let cost = command.payload.len() as u64 + limits::DISPATCH_COST;
    shares::check(txn, Pool::JobBytes, cost)?;
    shares::charge_job(txn)?;
    let mut new = Dispatch {
        id,
        deadline_at: txn.now + timeout,
        submitted_by: txn.actor.to_string(),
        payload_size: command.payload.len() as u32,
        priority: command.priority,
        supersedes: command.supersedes.clone(),
        team: crate::teams::of_device(txn, device_id),
        ..draft(txn, &node, &command.capability, command.max_attempts)
    };
    if command.deliver_within_ms != 0 {
        new.deliver_by = txn.now + command.deliver_within_ms;
        (new.deadline_at, new.run_timeout_ms) = (new.deliver_by, timeout);
    }
    if bound {
        bind(&mut new, &session, txn.now);
    }
    crate::rollouts::Overlap::check(&command.supersedes)?;
    new.has_files = files::open(txn, &node, command)?;
    insert(txn, &new, &command.payload);
    let priority = match new.priority() {
        super::Priority::Normal => String::new(),
        other => other.as_str().to_owned(),
    };
    let [token, role, version, rule] = policy::audit(txn, command.policy_decision.as_deref());
    txn.emit(
        "dispatch.submitted",
        id,
        [
            ("device", device_id.to_string()),
            ("capability", new.capability.clone()),
            ("state", new.state().as_str().to_owned()),
            ("deadline_at", new.deadline_at.to_string()),
            ("priority", priority),
            ("files", files::describe(&command.files)),
            ("parameters", command.parameters.clone()),
            token,
            role,
            version,
            rule,
        ],
    );
    if bound {
        say_assigned(txn, &new);
    }
    for older in &command.supersedes {
        crate::rollouts::withdraw(txn, older, device_id);
    }
    Ok(Reply::Submitted(Submitted {
        dispatch_id: id,
        state: new.state,
        epoch: new.epoch,
        replica_id: new.replica_id,
        deadline_at: new.deadline_at,
    }))
}

fn timeout_of(command: &Submit) -> Result<u64, Reject> {
    match command.timeout_ms {
        0 => Ok(limits::DEADLINE),
        chosen if chosen <= limits::DEADLINE_MAX => Ok(chosen),
        chosen => Err(Reject::new(Code::BadDeadline, [&chosen, &limits::DEADLINE_MAX])),
    }
}

fn check_delivery_time(ms: u64) -> Result<(), Reject> {
    const MAX: u64 = crate::rollouts::limits::UNTIL_MAX;
    if ms <= MAX {
        return Ok(());
    }
    let cause = format!("{} is too long; the maximum is {}", duration(ms), duration(MAX));
    Err(check::invalid("the time to deliver (--until)", &cause))
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Dispatch(super::Command {
        action: Some(super::Action::Submit(submit)),
    }) = command
    else {
        return 0;
    };
    let deferred = Feature::DeferredJobs.level_if(submit.deliver_within_ms != 0);
    let ordered = Feature::OrderedChanges.level_if(!submit.supersedes.is_empty());
    let described = Feature::JournalParameters.level_if(!submit.parameters.is_empty());
    deferred.max(ordered).max(described)
}

/// A queued dispatch of a node's capability, without id, payload and deadline. See [`Submit::max_attempts`].
pub(crate) fn draft(txn: &Txn<'_>, node: &nodes::Node, name: &str, max_attempts: u32) -> Dispatch {
    let capability = node.capability(name);
    let effect = capability.map_or(Effect::Once, |capability| capability.effect());
    Dispatch {
        device_id: node.device_id,
        capability: name.to_owned(),
        effect: effect as i32,
        state: State::Queued as i32,
        submitted_at: txn.now,
        order: txn.index,
        retry: capability
            .filter(|_| effect == Effect::Idempotent)
            .map(|capability| Retry::of(capability, max_attempts)),
        ..Dispatch::default()
    }
}

fn check_target(txn: &Txn<'_>, command: &Submit) -> Result<nodes::Node, Reject> {
    let id = command.device_id;
    match identity::device(txn, id) {
        None => return Err(Reject::new(Code::NoSuchDevice, [&id])),
        Some(device) if device.status() == DeviceStatus::Revoked => {
            return Err(Reject::new(Code::DeviceRevoked, [&id]));
        }
        Some(_) => {}
    }
    let node = nodes::node(txn, id).ok_or_else(|| Reject::new(Code::NodeUnknown, [&id]))?;
    if node.status() == nodes::NodeStatus::Gone && command.deliver_within_ms == 0 {
        return Err(Reject::new(Code::NodeGone, [&id, &node.status_since]));
    }
    if let Some(cordon) = &node.cordon {
        return Err(Reject::new(Code::NodeCordoned, [&id, &cordon.by, &cordon.at]));
    }
    if node.capability(&command.capability).is_none() {
        let name = command
            .capability
            .chars()
            .take(limits::SHORT_NAME_MAX)
            .collect::<String>();
        return Err(Reject::new(Code::NoSuchCapability, [&id, &name]));
    }
    Ok(node)
}

fn check_queues(txn: &Txn<'_>, command: &Submit, node: &nodes::Node, has_slot: bool) -> Result<(), Reject> {
    let size = command.payload.len();
    if size > limits::PAYLOAD {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limits::PAYLOAD]));
    }
    let (id, name) = (command.device_id, &command.capability);
    let queue = queue_length(txn, id);
    if queue.open >= limits::OPEN_PER_DEVICE {
        return Err(Reject::new(Code::QueueFull, [&id, &queue.open]));
    }
    let (waiting, limit) = (queue.open - queue.bound, slots::device_queue(node));
    if !has_slot && waiting >= limit {
        return Err(Reject::new(
            Code::DeviceQueueFull,
            [&id, &waiting, &queue.bound, &limit],
        ));
    }
    let (load, limit) = (slots::load(txn, id, name), slots::capability_queue(node, name));
    if !has_slot && load.waiting >= limit {
        return Err(Reject::new(
            Code::CapabilityQueueFull,
            [name, &id, &load.waiting, &load.bound, &limit],
        ));
    }
    let (waiting, limit) = (queue.bytes + size as u64, limits::OPEN_BYTES_PER_DEVICE);
    if waiting > limit {
        return Err(Reject::new(Code::DeviceBytesFull, [&id, &queue.bytes, &limit]));
    }
    let sums = totals(txn);
    let waiting = sums.open_bytes + sums.open * limits::DISPATCH_COST;
    if waiting + limits::DISPATCH_COST + size as u64 > limits::OPEN_BYTES {
        return Err(Reject::new(
            Code::ClusterQueueFull,
            [&waiting, &limits::OPEN_BYTES],
        ));
    }
    Ok(())
}
