//! Resolves selectors, with which users name a record: a full ULID, a prefix of one, or a name. Each must match exactly
//! one record.
//!
//! A full ULID is returned without a lookup, and the state machine decides whether it exists. Destructive calls use
//! [`device`], which never chooses between two trusted devices with the same name.

use palyra_state::nodes::NodeStatus;
use palyra_state::{
    Code, Id, Read, Reject, approvals, cluster, dispatch, identity, limits, nodes, pairing, runs, workers,
};

use crate::base::error::{Error, Refusal};

/// A record's name as it is stored: in lower case, without the white space or byte order mark around it.
pub(crate) fn name_of(typed: &str) -> String {
    typed
        .trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}')
        .to_lowercase()
}

/// The number of matches listed in the error for an ambiguous selector.
const SHOWN: usize = 5;

/// Parses a ULID from a request field.
pub(crate) fn parse_id(field: &'static str, text: &str) -> Result<Id, Error> {
    Id::parse(text).filter(|id| !id.is_zero()).ok_or_else(|| {
        let shown: String = text.chars().take(64).collect();
        Error::invalid(
            field,
            format!("{shown:?} is not a ULID"),
            "send 26 characters of 0-9 and A-Z without I, L, O, U",
        )
    })
}

/// Parses a ULID, and requires its canonical spelling, because proofs are computed over the text.
pub(crate) fn parse_exact_id(field: &'static str, text: &str) -> Result<Id, Error> {
    let id = parse_id(field, text)?;
    if id.to_string() == text {
        return Ok(id);
    }
    let next = format!("send it as {id}");
    Err(Error::invalid(
        field,
        format!("{text:?} is not a canonical ULID"),
        next,
    ))
}

/// Like [`device`], but if several devices share the name, prefers the active node. Used for reads and new jobs.
pub(crate) fn node(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if Id::parse(selector).is_none()
        && let [only] = in_use(view, devices_named(view, selector))[..]
    {
        return Ok(only);
    }
    device(view, selector)
}

/// Like [`node`], for an optional filter. An empty selector yields `None`.
pub(crate) fn node_if_named(view: &dyn Read, selector: &str) -> Result<Option<Id>, Error> {
    (!selector.is_empty()).then(|| node(view, selector)).transpose()
}

/// Keeps the devices that are registered nodes and not `gone`. If that would leave none, keeps all of them.
fn in_use(view: &dyn Read, named: Vec<Id>) -> Vec<Id> {
    let is_used = |id: &Id| nodes::node(view, *id).is_some_and(|node| node.status() != NodeStatus::Gone);
    let used: Vec<Id> = named.iter().copied().filter(is_used).collect();
    if used.is_empty() { named } else { used }
}

/// Resolves a device's id, name or id prefix to its id.
pub(crate) fn device(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    not_empty("device_id", selector, "name a device: palyra device ls")?;
    let named = devices_named(view, selector);
    if !named.is_empty() {
        return one_device(view, "device", selector, named);
    }
    let found = identity::devices_by_prefix(view, selector, SHOWN + 1);
    let mut found: Vec<Id> = found.into_iter().map(|device| device.id).collect();
    // Consider removed devices only if no existing device matches.
    if found.is_empty() {
        found = removed_named(view, selector);
    }
    if found.is_empty() {
        let bans = identity::bans_by_prefix(view, selector, SHOWN + 1);
        found = bans.into_iter().map(|ban| ban.id).collect();
    }
    one_device(view, "device", selector, found)
}

/// Like [`device`], but ignores letter case, as ssh does in host names. For a name, it reads the index of all names.
pub(crate) fn host(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    let (mut found, wanted) = (Vec::new(), format!("{selector}\0"));
    if Id::parse(selector).is_none() {
        let keys = palyra_state::tables::DEVICES_BY_NAME.suffixes(view, (), usize::MAX);
        let named = keys
            .iter()
            .filter_map(|key| key.split_last_chunk())
            .filter(|it| it.0.eq_ignore_ascii_case(wanted.as_bytes()));
        found.extend(named.map(|it| Id::from_bytes(*it.1)));
        found.retain(|id| {
            identity::device(view, *id).is_some_and(|it| it.status() == identity::DeviceStatus::Trusted)
        });
    }
    if found.is_empty() {
        device(view, selector)
    } else {
        one_device(view, "device", selector, found)
    }
}

/// Returns the only device in `found`. If there are several, the error shows each one's status to tell them apart.
fn one_device(view: &dyn Read, kind: &'static str, selector: &str, found: Vec<Id>) -> Result<Id, Error> {
    let stands = |id: &Id| match (identity::device(view, *id), nodes::node(view, *id)) {
        (None, _) => "removed",
        (Some(device), _) if device.status() == identity::DeviceStatus::Revoked => "revoked",
        (Some(_), None) => "never connected",
        (Some(_), Some(node)) => node.status().as_str(),
    };
    one_of(kind, selector, found, |id| format!("{id} ({})", stands(id)))
}

/// Returns the ids of the removed devices with this name.
fn removed_named(view: &dyn Read, name: &str) -> Vec<Id> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = identity::bans(view, after, limits::PAGE_MAX);
        let Some(last) = page.last() else { return found };
        after = Some(last.id);
        found.extend(page.iter().filter(|ban| ban.name == name).map(|ban| ban.id));
    }
}

/// Returns the trusted devices with this name. Falls back to revoked ones, so that a revocation can be retried.
fn devices_named(view: &dyn Read, name: &str) -> Vec<Id> {
    let (mut trusted, mut revoked) = (Vec::new(), Vec::new());
    let mut after = None;
    loop {
        let page = identity::devices_by_name(view, name, after, limits::PAGE_MAX);
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        for device in page {
            match device.status() {
                identity::DeviceStatus::Trusted => trusted.push(device.id),
                identity::DeviceStatus::Revoked => revoked.push(device.id),
            }
        }
    }
    if trusted.is_empty() { revoked } else { trusted }
}

/// Resolves a pairing request by its id, its device's id or name, or an id prefix. Prefers a device's pending request,
/// and otherwise its newest, so that a retried decision finds the same request.
pub(crate) fn pairing_request(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        if pairing::request(view, id).is_some() {
            return Ok(id);
        }
        let found = requests_of(view, |request| request.device_id == id);
        return Ok(found.first().copied().unwrap_or(id));
    }
    not_empty("id", selector, "name a pairing request: palyra pairing ls")?;
    let found = pairing::requests_by_prefix(view, selector, SHOWN + 1);
    if !found.is_empty() {
        return one(
            "pairing request",
            selector,
            found.into_iter().map(|request| request.id).collect(),
        );
    }
    let range = Id::prefix_range(selector);
    let found = requests_of(view, |request| {
        let prefixed = range.is_some_and(|(first, last)| (first..=last).contains(&request.device_id));
        prefixed || request.device_name == selector
    });
    one("pairing request", selector, found)
}

/// Returns the matching requests that are pending or, if none is, the newest matching request.
fn requests_of(view: &dyn Read, wanted: impl Fn(&pairing::Request) -> bool) -> Vec<Id> {
    let (mut waiting, mut newest) = (Vec::new(), None);
    let mut after = None;
    loop {
        let page = pairing::requests(view, after, limits::PAGE_MAX);
        let Some(end) = page.last() else { break };
        after = Some(end.id);
        for request in page.iter().filter(|request| wanted(request)) {
            newest = newest.max(Some((request.created_at, request.id)));
            if request.status() == pairing::RequestStatus::PendingApproval {
                waiting.push(request.id);
            }
        }
    }
    if waiting.is_empty() {
        newest.into_iter().map(|(_, id)| id).collect()
    } else {
        waiting
    }
}

/// Resolves a pairing code by its id, an id prefix, or its number (with or without the leading `C`).
pub(crate) fn code(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    let digits = selector.strip_prefix(['C', 'c']).unwrap_or(selector);
    if let Some(view) = digits
        .parse()
        .ok()
        .and_then(|number| pairing::code_by_number(view, number))
    {
        return Ok(view.id);
    }
    let range = Id::prefix_range(selector).filter(|_| !selector.is_empty());
    let all = pairing::codes(view);
    let matching = all
        .iter()
        .filter(|code| range.is_some_and(|(first, last)| (first..=last).contains(&code.id)));
    one("pairing code", selector, matching.map(|code| code.id).collect())
}

/// Resolves a job's id or id prefix to the full id.
pub(crate) fn dispatch_id(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    let Some((first, last)) = Id::prefix_range(selector).filter(|_| !selector.is_empty()) else {
        return Err(Error::not_found("dispatch", selector));
    };
    let mut found: Vec<Id> = Vec::new();
    // The page starts after `first`, so look that id up separately.
    found.extend(dispatch::dispatch(view, first).map(|dispatch| dispatch.id));
    let page = dispatch::list(view, Some(first), SHOWN + 1);
    found.extend(
        page.iter()
            .map(|dispatch| dispatch.id)
            .take_while(|id| *id <= last),
    );
    one("dispatch", selector, found)
}

/// Resolves an approval's id or id prefix to the full id.
pub(crate) fn approval(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    not_empty("id", selector, "name an approval: palyra approval ls")?;
    let found = approvals::approvals_by_prefix(view, selector, SHOWN + 1);
    one("approval", selector, found.into_iter().map(|it| it.id).collect())
}

/// Resolves an open connection's id, or the start or end of one, to the full id.
pub(crate) fn connection(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    let part = selector.trim().to_uppercase();
    if let Some(id) = Id::parse(&part) {
        return Ok(id);
    }
    not_empty("id", &part, "name a connection: palyra connection ls")?;
    let mut found = palyra_state::tables::CONNECTIONS.ids(view, (), None, usize::MAX);
    found.retain(|id| id.to_string().starts_with(&part) || id.to_string().ends_with(&part));
    one("connection", selector, found)
}

/// Resolves a grant's id or id prefix to the full id.
pub(crate) fn grant(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    not_empty("id", selector, "name a grant: palyra grant ls")?;
    let found = approvals::grants_by_prefix(view, selector, SHOWN + 1);
    one("grant", selector, found.into_iter().map(|it| it.id).collect())
}

/// Resolves a worker's id, id prefix or device name to the full id.
pub(crate) fn worker(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    not_empty("id", selector, "name a worker: palyra worker ls")?;
    let mut named = in_use(view, devices_named(view, selector));
    named.retain(|id| workers::worker(view, *id).is_some());
    if named.is_empty() {
        let found = workers::workers_by_prefix(view, selector, SHOWN + 1);
        named = found.iter().map(|worker| worker.id).collect();
    }
    one_device(view, "worker", selector, named)
}

/// Resolves a run's id or id prefix to the full id.
pub(crate) fn run_id(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    by_prefix("run", selector, |first, last| {
        let found = runs::runs_between(view, first, last, SHOWN + 1);
        found.iter().map(|run| run.id).collect()
    })
}

/// Resolves a lease's id or id prefix to the full id.
pub(crate) fn lease_id(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    by_prefix("lease", selector, |first, last| {
        let found = runs::leases_between(view, first, last, SHOWN + 1);
        found.iter().map(|lease| lease.id).collect()
    })
}

/// Resolves a task's id or id prefix to the full id.
pub(crate) fn task_id(view: &dyn Read, selector: &str) -> Result<Id, Error> {
    by_prefix("task", selector, |first, last| {
        let found = palyra_state::tables::TASKS.between(view, first, last, SHOWN + 1);
        found.iter().map(|task| task.id).collect()
    })
}

/// Resolves a join token by its id, a prefix or suffix of the id, or its replica's name. Prefers usable tokens.
pub(crate) fn join_token(view: &dyn Read, now: u64, selector: &str) -> Result<Id, Error> {
    let mut found = cluster::join_tokens(view);
    let part = selector.to_ascii_uppercase();
    let is_part = |id: String| part.len() >= 6 && (id.starts_with(&part) || id.ends_with(&part));
    found.retain(|token| token.name == selector || is_part(token.id.to_string()));
    let Some(newest) = found.last().map(|token| token.id) else {
        return Err(Reject::new(Code::NoSuchJoinToken, [&selector]).into());
    };
    found.retain(|token| token.can_admit(view, now));
    match found.as_slice() {
        [] => Ok(newest),
        usable => one(
            "join token",
            selector,
            usable.iter().map(|token| token.id).collect(),
        ),
    }
}

fn not_empty(field: &'static str, selector: &str, next: &'static str) -> Result<(), Error> {
    if selector.is_empty() {
        return Err(Error::invalid(field, "it is empty", next));
    }
    Ok(())
}

/// Resolves an id, or a prefix of one of the ids that `between` finds in a range.
pub(crate) fn by_prefix(
    kind: &'static str,
    selector: &str,
    between: impl FnOnce(Id, Id) -> Vec<Id>,
) -> Result<Id, Error> {
    if let Some(id) = Id::parse(selector) {
        return Ok(id);
    }
    let range = Id::prefix_range(selector).filter(|_| !selector.is_empty());
    let found = range.map(|(first, last)| between(first, last));
    one(kind, selector, found.unwrap_or_default())
}

/// Returns the only id that was found, or the error for none or several.
pub(crate) fn one(kind: &'static str, selector: &str, found: Vec<Id>) -> Result<Id, Error> {
    one_of(kind, selector, found, ToString::to_string)
}

fn one_of(
    kind: &'static str,
    selector: &str,
    mut found: Vec<Id>,
    told: impl Fn(&Id) -> String,
) -> Result<Id, Error> {
    match found.len() {
        0 => Err(Error::not_found(kind, selector)),
        1 => Ok(found.remove(0)),
        _ => {
            let matches = found.iter().take(SHOWN).map(told).collect();
            Err(Refusal::Ambiguous {
                kind,
                selector: selector.to_owned(),
                matches,
            }
            .into())
        }
    }
}

/// The name of a device; empty when it was removed.
pub(crate) fn device_name(view: &dyn Read, id: Id) -> String {
    identity::device(view, id)
        .map(|device| device.name)
        .unwrap_or_default()
}

/// Returns a device's name for use in messages, even if it was removed. Falls back to the id if it was purged.
pub(crate) fn device_label(view: &dyn Read, id: Id) -> String {
    let name = identity::device(view, id).map(|device| device.name);
    name.or_else(|| identity::ban(view, id).map(|ban| ban.name))
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| id.to_string())
}

/// Returns a device's name if that resolves to this device, and otherwise its id.
pub(crate) fn name_or_id(view: &dyn Read, id: Id) -> String {
    let name = device_name(view, id);
    if node(view, &name) == Ok(id) {
        name
    } else {
        id.to_string()
    }
}

/// Replaces the device's id in `text` with its name, if the name is unambiguous and safe to paste into a shell.
pub(crate) fn with_device_name(view: &dyn Read, id: Id, text: &str) -> String {
    let name = device_label(view, id);
    let is_plain = name
        .chars()
        .all(|one| one.is_alphanumeric() || "._-".contains(one));
    if is_plain && node(view, &name) == Ok(id) {
        return text.replace(&id.to_string(), &name);
    }
    text.to_owned()
}
