//! Handlers that create, list, test, pause and remove receivers.
//!
//! Invariant: no response holds a URL, and a signing secret is only in the response to the request that generated it.

use palyra_proto::notify::v1 as wire;
use palyra_state::notify::{self, Body, Event, Problem, Receiver, ReceiverSet};
use palyra_state::reply::Counted;
use palyra_state::rollouts::Selection;
use palyra_state::{Code, Read, Reject, Reply, limits};

use super::settings::{secret_of, set_command, to_request};
use super::{deliver, seal, unseal};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::Written;
use crate::control::handle::Handle;
use crate::domains::work::rollouts::selection::selected;

type Change = Result<wire::ReceiverChange, Error>;

/// The number of unsent messages that `GetReceiver` lists.
const UNSENT_LISTED: usize = 16;

fn known(view: &dyn Read, typed: &str) -> Result<Receiver, Error> {
    let shown: String = typed.chars().take(limits::SHORT_NAME_MAX).collect();
    notify::receiver(view, &name_of(typed))
        .ok_or_else(|| Reject::new(Code::NoSuchReceiver, [&format!("{shown:?}")]).into())
}

fn info(view: &dyn Read, it: &Receiver, now: u64) -> wire::ReceiverInfo {
    let (problem, fix) = it
        .problem()
        .map(|Problem { cause, fix, .. }| (cause, fix))
        .unzip();
    let is_rotating = now < it.previous_secret_until;
    wire::ReceiverInfo {
        name: it.name.clone(),
        state: it.state().as_str().to_owned(),
        address: it.spec.address.clone(),
        spec: to_request(it).spec,
        owner: it.owner.clone(),
        created_at_ms: it.created_at,
        delivered: it.acknowledged,
        delivered_at_ms: it.health.delivered_at,
        unsent: it.unsent(),
        oldest_unsent_at_ms: notify::outbox(view, it, 0, 1).first().map_or(0, |one| one.at_ms),
        failing_since_at_ms: it.health.failing_since,
        pause_reason: it.paused.clone(),
        problem: problem.unwrap_or_default(),
        fix: fix.unwrap_or_default(),
        headers: it.spec.headers.clone(),
        old_secret_until_at_ms: if is_rotating { it.previous_secret_until } else { 0 },
    }
}

fn outcome_of(reply: &Reply) -> String {
    match reply {
        Reply::ReceiverSet(ReceiverSet { created: true, .. }) => "created",
        Reply::ReceiverSet(ReceiverSet { changed: false, .. }) | Reply::Counted(Counted { count: 0 }) => {
            "unchanged"
        }
        _ => "updated",
    }
    .to_owned()
}

/// Builds the response to a write that is applied here. If `shows_secret`, it has the secret that the request set.
fn after(handle: &Handle, name: &str, written: Written, shows_secret: bool) -> wire::ReceiverChange {
    let view = handle.view();
    let found = notify::receiver(&view, name);
    // Read the secret back, because a retry generates another one, but gets the reply of the first attempt.
    let set_at = match &written.reply {
        Reply::ReceiverSet(set) if shows_secret => set.secret_index,
        _ => 0,
    };
    let secret = (found
        .as_ref()
        .filter(|it| it.secret_index == set_at && it.spec.s3.is_none()))
    .and_then(|it| unseal(handle, name, &it.secret_sealed).ok());
    wire::ReceiverChange {
        receiver: found.map(|it| info(&view, &it, handle.now_ms(&view))),
        outcome: outcome_of(&written.reply),
        write: Some(written.info),
        secret: secret.map(|it| it.as_str().to_owned()).unwrap_or_default(),
        notes: Vec::new(),
    }
}

/// Gives a request without a format the stored one, if it keeps the URL or replaces an audit export.
fn keep_format(view: &dyn Read, request: &mut wire::CreateReceiverRequest) {
    let spec = request.spec.get_or_insert_default();
    if request.replace
        && spec.format.trim().is_empty()
        && let Some(it) = notify::receiver(view, &name_of(&request.name))
        && (request.url.trim().is_empty() || it.spec.format() == notify::Format::Journal)
    {
        it.spec.format().as_str().clone_into(&mut spec.format);
    }
}

/// Warns about a selector that matches no node, because a misspelt label would silence the receiver.
fn selector_note(view: &dyn Read, selector: &str) -> Option<String> {
    let selection = Selection {
        selector: selector.to_owned(),
        ..Selection::default()
    };
    let is_unmatched = !selector.is_empty() && selected(view, &selection).next().is_none();
    is_unmatched.then(|| format!("no node matches {selector} yet; to see all labels: palyra node labels"))
}

pub(crate) async fn create_receiver(
    handle: &Handle,
    caller: &Caller,
    mut request: wire::CreateReceiverRequest,
) -> Change {
    let view = handle.read(None).await?.0;
    keep_format(&view, &mut request);
    let prepared = set_command(handle, &view, &request)?;
    let (set, mut notes) = (prepared.set, prepared.notes);
    notes.extend(selector_note(&view, &set.spec.selector));
    let name = set.name.clone();
    if request.dry_run {
        let stored = notify::receiver(&view, &name);
        let spec = set.spec.clone();
        let reply = handle.preview(&view, caller, set.into())?;
        let it = Receiver {
            name,
            spec,
            ..stored.unwrap_or_default()
        };
        return Ok(wire::ReceiverChange {
            receiver: Some(info(&view, &it, handle.now_ms(&view))),
            outcome: outcome_of(&reply),
            notes,
            ..wire::ReceiverChange::default()
        });
    }
    drop(view);
    // Not `has_generated_secret`: a retry finds the receiver that its first attempt created, and so generates nothing.
    let shows_secret = request.secret.trim().is_empty() && set.spec.s3.is_none();
    let written = handle.write(caller, &request.request_id, set).await?;
    Ok(wire::ReceiverChange {
        notes,
        ..after(handle, &name, written, shows_secret)
    })
}

pub(crate) async fn rotate_receiver_secret(
    handle: &Handle,
    caller: &Caller,
    request: wire::RotateReceiverSecretRequest,
) -> Change {
    let name = name_of(&request.name);
    // Catch up with the leader first, so that after a rekey the secret is never sealed with the old key.
    let found = notify::receiver(&handle.read(None).await?.0, &name);
    if found.is_some_and(|it| it.spec.s3.is_some()) {
        let next = "to change its keys, create the export again with --replace";
        return Err(Error::invalid("name", "objects in a bucket are not signed", next));
    }
    let command = notify::RotateSecret {
        secret_sealed: seal(handle, &name, &secret_of(&request.secret)?)?,
        name: name.clone(),
        overlap_ms: request.overlap_ms.unwrap_or(notify::OVERLAP),
    };
    let written = handle.write(caller, &request.request_id, command).await?;
    Ok(after(handle, &name, written, request.secret.trim().is_empty()))
}

async fn set_paused(
    handle: &Handle,
    caller: &Caller,
    request: wire::ReceiverRequest,
    paused: bool,
) -> Change {
    let name = name_of(&request.name);
    let command = notify::SetPaused {
        name: name.clone(),
        paused,
        reason: request.reason,
    };
    let written = handle.write(caller, &request.request_id, command).await?;
    Ok(after(handle, &name, written, false))
}

pub(crate) async fn pause_receiver(
    handle: &Handle,
    caller: &Caller,
    request: wire::ReceiverRequest,
) -> Change {
    set_paused(handle, caller, request, true).await
}

pub(crate) async fn resume_receiver(
    handle: &Handle,
    caller: &Caller,
    request: wire::ReceiverRequest,
) -> Change {
    set_paused(handle, caller, request, false).await
}

pub(crate) async fn remove_receiver(
    handle: &Handle,
    caller: &Caller,
    request: wire::ReceiverRequest,
) -> Change {
    let name = name_of(&request.name);
    let found = notify::receiver(&handle.read(None).await?.0, &name);
    let command = notify::Remove {
        name,
        reason: request.reason,
    };
    let written = handle.write(caller, &request.request_id, command).await?;
    let mut notes = Vec::new();
    if let Reply::Counted(unsent) = &written.reply
        && unsent.count > 0
    {
        notes.push(format!("unsent messages were dropped: {}", unsent.count));
    }
    if let Some(it) = found.filter(|_| !written.info.duplicate) {
        notes.extend(announce_removal(handle, caller, &it).await);
    }
    Ok(wire::ReceiverChange {
        write: Some(written.info),
        outcome: "removed".to_owned(),
        notes,
        ..wire::ReceiverChange::default()
    })
}

/// Tries once to tell a removed receiver so, because silence would look like a healthy cluster. Returns a note if that
/// failed. A paused receiver gets nothing, and an audit export takes only journal rows.
pub(crate) async fn announce_removal(handle: &Handle, caller: &Caller, it: &Receiver) -> Option<String> {
    if !it.is_active() || it.spec.format() == notify::Format::Journal {
        return None;
    }
    let actor = caller.actor().to_string();
    let event = Event {
        kind: "receiver.removed".to_owned(),
        severity: notify::Severity::Warning.into(),
        title: format!("Receiver {} was removed", it.name),
        text: format!(
            "{} removed it. This is its last message.",
            actor.trim_start_matches("operator/")
        ),
        count: 1,
        ..Event::default()
    };
    let answer = deliver::send_once(handle, it, event).await;
    (!answer.delivered).then(|| format!("the receiver could not be told: {}", answer.answer))
}

pub(crate) async fn test_receiver(
    handle: &Handle,
    _: &Caller,
    request: wire::ReceiverRequest,
) -> Result<wire::TestReceiverResponse, Error> {
    let it = known(&handle.read(None).await?.0, &request.name)?;
    deliver::send_test(handle, &it).await
}

pub(crate) async fn list_receivers(
    handle: &Handle,
    _: &Caller,
    request: wire::ListReceiversRequest,
) -> Result<wire::ListReceiversResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let (all, now) = (notify::receivers(&view), handle.now_ms(&view));
    Ok(wire::ListReceiversResponse {
        receivers: all.iter().map(|it| info(&view, it, now)).collect(),
        read: Some(read),
    })
}

pub(crate) async fn get_receiver(
    handle: &Handle,
    _: &Caller,
    request: wire::GetReceiverRequest,
) -> Result<wire::GetReceiverResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let it = known(&view, &request.name)?;
    let unsent = |message: notify::Message| {
        let (event, title) = match message.body {
            Some(Body::Event(event)) => (event.kind, event.title),
            _ => ("journal".to_owned(), String::new()),
        };
        wire::UnsentMessage {
            id: notify::message_id(&view, it.serial, message.sequence),
            at_ms: message.at_ms,
            event,
            title,
        }
    };
    let messages = notify::outbox(&view, &it, 0, UNSENT_LISTED);
    Ok(wire::GetReceiverResponse {
        unsent: messages.into_iter().map(unsent).collect(),
        receiver: Some(info(&view, &it, handle.now_ms(&view))),
        read: Some(read),
    })
}
