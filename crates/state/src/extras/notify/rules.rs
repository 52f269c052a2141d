//! Applies the commands with which admins manage receivers.

use bytes::Bytes;

use super::{
    Action, CA_MAX, EVENTS_MAX, Format, Health, OVERLAP, OVERLAP_MAX, RANGES_MAX, RECEIVERS_MAX, Receiver,
    ReceiverSet, Remove, RotateSecret, Set, SetPaused, Spec, outbox, receiver,
};
use crate::access::owner::caller;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::rights::{self, Kind};
use crate::shares::{self, Pool};
use crate::tables::{RECEIVER_LAST_SERIAL, RECEIVER_SERIALS, RECEIVERS};
use crate::txn::Txn;
use crate::{check, journal, limits, meta, ownership};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    let count = match action {
        Action::Set(command) => return set(txn, command).map(Reply::ReceiverSet),
        Action::RotateSecret(command) => return rotate(txn, command).map(Reply::ReceiverSet),
        Action::SetPaused(command) => set_paused(txn, command)?.into(),
        Action::Remove(command) => remove(txn, command)?,
        Action::Enqueue(command) => outbox::enqueue(txn, command)?.into(),
        Action::Acknowledge(command) => outbox::acknowledge(txn, *command),
        Action::ReportFailure(command) => outbox::report_failure(txn, command).into(),
    };
    Ok(Reply::Counted(Counted { count }))
}

fn known(txn: &Txn<'_>, name: &str) -> Result<Receiver, Reject> {
    receiver(txn, name).ok_or_else(|| Reject::new(Code::NoSuchReceiver, [&check::quoted(name)]))
}

/// Stores a change that an [`super::Enqueue`] in flight did not see.
fn store(txn: &mut Txn<'_>, it: &mut Receiver) {
    it.revision += 1;
    txn.put(&RECEIVERS, it.name.as_str(), &*it);
}

/// Makes the actor the receiver's owner, so that it pauses when the actor or the actor's credential loses the right.
fn take_over(txn: &mut Txn<'_>, it: &mut Receiver) -> Result<(), Reject> {
    // The share is not checked, because a leaving admin's receivers must be able to continue.
    it.owner = caller(txn)?.0.operator;
    it.set_at = txn.now;
    rights::release(txn, Kind::Receiver, &it.name);
    rights::record(txn, Kind::Receiver, &it.name);
    Ok(())
}

fn check_spec(spec: &Spec) -> Result<(), Reject> {
    check::bytes("the URL", &spec.url_sealed, limits::SEALED_MAX)?;
    check::filled("the address", &spec.address, limits::REASON_MAX)?;
    check::text("the selector", &spec.selector, 2 * limits::REASON_MAX)?;
    check::text("the console's URL", &spec.console_url, limits::REASON_MAX)?;
    if let Some(s3) = &spec.s3 {
        check::text("the endpoint", &s3.endpoint, limits::REASON_MAX)?;
        check::text("the region", &s3.region, limits::SHORT_NAME_MAX)?;
        check::bytes("the S3 keys", &s3.keys_sealed, limits::SEALED_MAX)?;
    }
    if !spec.ca.is_empty() {
        check::bytes("the CA", spec.ca.as_bytes(), CA_MAX)?;
    }
    for (what, list, max) in [
        ("the list of events", &spec.events, EVENTS_MAX),
        ("the list of headers", &spec.headers, RANGES_MAX),
        ("the list of private ranges", &spec.allow_private, RANGES_MAX),
    ] {
        check::count(what, list.len(), max)?;
        for entry in list {
            check::filled(&format!("an entry in {what}"), entry, limits::SHORT_NAME_MAX)?;
        }
    }
    Ok(())
}

/// Returns a new receiver without settings, after checking that there is room for it.
fn create(txn: &mut Txn<'_>, name: &str, spec: &Spec) -> Result<Receiver, Reject> {
    if !check::is_short_name(name) {
        let cause = "use lower-case letters, digits, `.`, `_` and `-`, 63 at most";
        return Err(check::invalid("the name", &cause));
    }
    let count = Pool::Receivers.used(txn, txn.now) as usize;
    check::count("the list of receivers", count + 1, RECEIVERS_MAX as usize)?;
    shares::check(txn, Pool::Receivers, 1)?;
    // One entry can create several receivers, when it applies a configuration.
    let serial = txn.index.max(RECEIVER_LAST_SERIAL.get(txn, ()).unwrap_or(0) + 1);
    txn.put(&RECEIVER_LAST_SERIAL, (), &serial);
    txn.put(&RECEIVER_SERIALS, serial, &name.to_owned());
    Ok(Receiver {
        name: name.to_owned(),
        serial,
        created_at: txn.now,
        // An audit export starts with the rows that the journal still holds, and other receivers start now.
        cursor: match spec.format() {
            Format::Journal if !spec.starts_now => journal::Cursor::default(),
            _ => meta::meta(txn).journal_last,
        },
        ..Receiver::default()
    })
}

fn set(txn: &mut Txn<'_>, command: &Set) -> Result<ReceiverSet, Reject> {
    let (before, mut spec) = (receiver(txn, &command.name), command.spec.clone());
    let has_secret = !command.secret_sealed.is_empty();
    if let Some(before) = &before {
        if !command.replace {
            return Err(Reject::new(Code::ReceiverExists, [&before.name]));
        }
        let format = before.spec.format();
        if (format == Format::Journal) != (spec.format() == Format::Journal) {
            return Err(Reject::new(
                Code::ReceiverKindFixed,
                [&before.name, &format.as_str()],
            ));
        }
        if spec.url_sealed.is_empty() {
            spec.url_sealed.clone_from(&before.spec.url_sealed);
            spec.address.clone_from(&before.spec.address);
        }
        if let (Some(s3), Some(stored)) = (&mut spec.s3, &before.spec.s3)
            && s3.keys_sealed.is_empty()
        {
            s3.keys_sealed.clone_from(&stored.keys_sealed);
        }
        if spec == before.spec && !has_secret {
            return Ok(ReceiverSet::default());
        }
    }
    check_spec(&spec)?;
    let created = before.is_none();
    let mut it = before.map_or_else(|| create(txn, &command.name, &spec), Ok)?;
    if has_secret || created {
        replace_secret(txn, &mut it, &command.secret_sealed, OVERLAP)?;
    }
    let is_url_new = !created && it.spec.url_sealed != spec.url_sealed;
    if is_url_new {
        // The failure was about the old URL.
        it.health = Health {
            delivered_at: it.health.delivered_at,
            ..Health::default()
        };
    }
    let changed = |is_changed: bool| if is_changed { "changed" } else { "" }.to_owned();
    let detail = [
        ("address", spec.address.clone()),
        (
            "endpoint",
            spec.s3.as_ref().map(|s3| s3.endpoint.clone()).unwrap_or_default(),
        ),
        ("format", spec.format().as_str().to_owned()),
        ("events", spec.events.join(",")),
        ("selector", spec.selector.clone()),
        ("allow_private", spec.allow_private.join(",")),
        ("url", changed(is_url_new)),
        ("secret", changed(has_secret && !created)),
    ];
    // The owner answers for where the messages go, so another admin's change of the events does not replace them.
    let endpoint = |spec: &Spec| spec.s3.as_ref().map(|s3| s3.endpoint.clone());
    if created || is_url_new || it.is_suspended || endpoint(&it.spec) != endpoint(&spec) {
        take_over(txn, &mut it)?;
    }
    (it.spec, it.set_at) = (spec, txn.now);
    store(txn, &mut it);
    txn.emit("receiver.set", &it.name, detail);
    Ok(ReceiverSet {
        created,
        changed: true,
        secret_index: if has_secret { txn.index } else { 0 },
    })
}

fn replace_secret(txn: &Txn<'_>, it: &mut Receiver, sealed: &Bytes, overlap: u64) -> Result<(), Reject> {
    check::bytes("the signing secret", sealed, limits::SEALED_MAX)?;
    let previous = std::mem::replace(&mut it.secret_sealed, sealed.clone());
    (it.previous_secret_sealed, it.previous_secret_until) = if previous.is_empty() || overlap == 0 {
        (Bytes::new(), 0)
    } else {
        (previous, txn.now + overlap)
    };
    it.secret_index = txn.index;
    Ok(())
}

fn rotate(txn: &mut Txn<'_>, command: &RotateSecret) -> Result<ReceiverSet, Reject> {
    let mut it = known(txn, &command.name)?;
    if command.overlap_ms > OVERLAP_MAX {
        let cause = format!("the maximum is {}", crate::duration(OVERLAP_MAX));
        return Err(check::invalid("the overlap", &cause));
    }
    replace_secret(txn, &mut it, &command.secret_sealed, command.overlap_ms)?;
    it.set_at = txn.now;
    store(txn, &mut it);
    let detail = [("overlap_ms", command.overlap_ms.to_string())];
    txn.emit("receiver.secret_rotated", &it.name, detail);
    Ok(ReceiverSet {
        created: false,
        changed: true,
        secret_index: txn.index,
    })
}

fn set_paused(txn: &mut Txn<'_>, command: &SetPaused) -> Result<bool, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let mut it = known(txn, &command.name)?;
    if command.paused != it.is_active() {
        return Ok(false);
    }
    if command.paused {
        let by = format!("paused by {}", caller(txn)?.0.operator);
        let reason = Some(&command.reason).filter(|reason| !reason.is_empty());
        pause(txn, &mut it, reason.unwrap_or(&by));
    } else {
        // Whoever gave the URL stays the owner, so that their removal still stops the messages.
        let keeps_owner = !it.is_suspended && crate::cluster::has(txn, crate::Feature::CallerRights);
        (it.paused, it.is_suspended) = (String::new(), false);
        it.last_rows = None;
        if !keeps_owner {
            take_over(txn, &mut it)?;
        }
        store(txn, &mut it);
        txn.emit("receiver.resumed", &it.name, [("reason", command.reason.clone())]);
    }
    Ok(true)
}

fn pause(txn: &mut Txn<'_>, it: &mut Receiver, reason: &str) {
    reason.clone_into(&mut it.paused);
    store(txn, it);
    txn.emit("receiver.paused", &it.name, [("reason", reason.to_owned())]);
}

/// Makes another operator the owner of a receiver.
pub(crate) fn hand_over(txn: &mut Txn<'_>, name: &str, owner: &str) -> Result<(), Reject> {
    let mut it = known(txn, name)?;
    owner.clone_into(&mut it.owner);
    store(txn, &mut it);
    Ok(())
}

/// Pauses a receiver whose owner has lost the right to it. Returns its address.
pub(crate) fn suspend(txn: &mut Txn<'_>, name: &str, reason: &str) -> Option<String> {
    let mut it = receiver(txn, name)?;
    it.is_suspended = true;
    let reason = format!("its owner {} lost the right to it: {reason}", it.owner);
    pause(txn, &mut it, &reason);
    Some(it.spec.address)
}

fn remove(txn: &mut Txn<'_>, command: &Remove) -> Result<u32, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let it = known(txn, &command.name)?;
    outbox::clear(txn, &it);
    txn.delete(&RECEIVERS, it.name.as_str());
    txn.delete(&RECEIVER_SERIALS, it.serial);
    ownership::release(txn, ownership::Kind::Receiver, &it.name);
    rights::release(txn, Kind::Receiver, &it.name);
    let detail = [
        ("address", it.spec.address.clone()),
        ("unsent", it.unsent().to_string()),
        ("reason", command.reason.clone()),
    ];
    txn.emit("receiver.removed", &it.name, detail);
    Ok(it.unsent() as u32)
}
