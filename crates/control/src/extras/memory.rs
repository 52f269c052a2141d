//! Memory: the calls that store, list and delete items, and the loop that deletes expired ones. `recall` ranks them.
//!
//! Reads are linearizable by default, so a caller sees its own write at any replica. Every read checks the scope rule
//! of [`memory::resolve`] on the same view from which it takes the items.

pub(super) mod embedding;
pub(super) mod index;
pub(super) mod recall;

use std::time::Duration;

use palyra_proto::common::v1::PageInfo;
use palyra_proto::memory::v1 as wire;
use palyra_state::memory::{self, Access, Item};
use palyra_state::policy::Principal;
use palyra_state::{Code, Id, Read, Reject, Reply};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{page_size, page_start};
use crate::base::selector;
use crate::control::background::{PAUSE_MIN, log_failure};
use crate::control::handle::Handle;

/// The amount of text after which a page ends, so that a response stays far below the message size limit.
const PAGE_BYTES: usize = 1024 * 1024;
/// The fewest characters by which the end of an id selects an item.
const ID_END_MIN: usize = 6;
/// How often the leader looks for items to delete.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Converts an item to its wire message.
pub(crate) fn info_of(view: &dyn Read, it: Item) -> wire::MemoryItem {
    wire::MemoryItem {
        id: it.id.to_string(),
        embedded: memory::is_embedded(view, it.id),
        scope: it.scope,
        key: it.key,
        text: it.text,
        author: it.author,
        token: it.token,
        task_id: it.task_id.map(|id| id.to_string()).unwrap_or_default(),
        created_at_ms: it.created_at,
        expires_at_ms: it.expires_at,
    }
}

/// Removes a byte order mark and surrounding blank lines, and converts Windows line endings.
pub(crate) fn clean(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    text.trim_start_matches('\n').trim_end().to_owned()
}

/// The item with this id, if the caller may read it.
fn readable(handle: &Handle, view: &dyn Read, caller: &Caller, id: Id) -> Option<Item> {
    memory::item(view, id, handle.now_ms(view))
        .filter(|it| memory::allows(view, &caller.actor(), &it.scope, Access::Read))
}

/// Resolves an id, or the start or end of an id in the scopes that the caller may read. Tables show the ends of ids,
/// and the CLI cannot expand these by listing, because it does not know the item's scope.
fn item_id(view: &dyn Read, caller: &Caller, typed: &str) -> Result<Id, Error> {
    let typed = typed.trim();
    let number = |id: Id| u128::from_be_bytes(id.to_bytes());
    let end = Id::parse(&format!("{typed:0>26}")).filter(|_| (ID_END_MIN..26).contains(&typed.len()));
    let (start, actor) = (Id::prefix_range(typed), caller.actor());
    let matches = |id: &Id| {
        // Each character of a ULID holds five bits.
        end.is_some_and(|end| number(*id) % (1 << (5 * typed.len())) == number(end))
            || start.is_some_and(|(first, last)| (first..=last).contains(id))
    };
    if let Some(id) = Id::parse(typed) {
        return Ok(id);
    }
    let found = memory::scopes(view)
        .into_iter()
        .filter(|scope| !typed.is_empty() && memory::allows(view, &actor, &scope.name, Access::Read))
        .flat_map(|scope| memory::ids(view, &scope, None, usize::MAX));
    let found: Vec<Id> = found.filter(matches).collect();
    if found.is_empty() {
        return Err(Reject::new(Code::NoSuchMemory, [&typed]).into());
    }
    selector::one("memory item", typed, found)
}

pub(crate) async fn remember(
    handle: &Handle,
    caller: &Caller,
    request: wire::RememberRequest,
) -> Result<wire::MemoryChange, Error> {
    let command = memory::Remember {
        scope: request.scope,
        key: request.key.trim().to_owned(),
        text: clean(&request.text),
        ttl_ms: request.ttl_ms,
        task_id: None,
    };
    let written = handle.write(caller, &request.request_id, command).await?;
    let Reply::MemoryStored(stored) = written.reply else {
        return Err(Error::Internal(
            "memory.remember returned another command's reply".to_owned(),
        ));
    };
    // The item may be gone already, for example if this is a late retry. Only its id is returned then.
    let view = handle.view();
    let item = match readable(handle, &view, caller, stored.id) {
        Some(it) => info_of(&view, it),
        None => wire::MemoryItem {
            id: stored.id.to_string(),
            ..wire::MemoryItem::default()
        },
    };
    Ok(wire::MemoryChange {
        item: Some(item),
        forgotten: stored.replaced.into(),
        write: Some(written.info),
    })
}

pub(crate) async fn forget(
    handle: &Handle,
    caller: &Caller,
    request: wire::ForgetRequest,
) -> Result<wire::MemoryChange, Error> {
    let id = match request.id.trim() {
        "" => None,
        typed => Some(item_id(&handle.read(None).await?.0, caller, typed)?),
    };
    let command = memory::Forget {
        id,
        scope: request.scope,
        key: request.key.trim().to_owned(),
        all: request.all,
    };
    let written = handle.write(caller, &request.request_id, command).await?;
    let Reply::Counted(counted) = written.reply else {
        return Err(Error::Internal(
            "memory.forget returned another command's reply".to_owned(),
        ));
    };
    Ok(wire::MemoryChange {
        item: None,
        forgotten: counted.count.into(),
        write: Some(written.info),
    })
}

pub(crate) async fn get_memory(
    handle: &Handle,
    caller: &Caller,
    request: wire::GetMemoryRequest,
) -> Result<wire::GetMemoryResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let it = readable(handle, &view, caller, item_id(&view, caller, &request.id)?)
        .ok_or_else(|| Reject::new(Code::NoSuchMemory, [&request.id]))?;
    Ok(wire::GetMemoryResponse {
        item: Some(info_of(&view, it)),
        read: Some(read),
    })
}

pub(crate) async fn list_memory(
    handle: &Handle,
    caller: &Caller,
    request: wire::ListMemoryRequest,
) -> Result<wire::ListMemoryResponse, Error> {
    let (limit, before) = (
        page_size(request.page.as_ref()),
        page_start(request.page.as_ref())?,
    );
    let (view, read) = handle.read(request.read).await?;
    let name = memory::resolve(&view, &caller.actor(), &request.scope, Access::Read)?;
    let ids = memory::scope(&view, &name).map(|scope| memory::newest_ids(&view, &scope, before, limit + 1));
    let (ids, now) = (ids.unwrap_or_default(), handle.now_ms(&view));
    let (mut items, mut bytes, mut page) = (Vec::new(), 0, PageInfo::default());
    for (at, id) in ids.iter().enumerate() {
        if at == limit || bytes >= PAGE_BYTES {
            page.next = ids[at - 1].to_string();
            break;
        }
        if let Some(it) = memory::item(&view, *id, now) {
            bytes += it.text.len();
            items.push(info_of(&view, it));
        }
    }
    Ok(wire::ListMemoryResponse {
        items,
        page: Some(page),
        read: Some(read),
    })
}

pub(crate) async fn memory_status(
    handle: &Handle,
    caller: &Caller,
    request: wire::GetMemoryStatusRequest,
) -> Result<wire::MemoryStatus, Error> {
    let (view, read) = handle.read(request.read).await?;
    let (sums, actor) = (memory::totals(&view), caller.actor());
    let is_admin = Principal::of(&view, &actor).is_some_and(|who| who.overrides_owners());
    let scopes = memory::scopes(&view)
        .into_iter()
        .filter(|scope| is_admin || memory::allows(&view, &actor, &scope.name, Access::Read))
        .map(|scope| wire::MemoryScope {
            name: scope.name,
            items: scope.items,
            bytes: scope.bytes,
        });
    Ok(wire::MemoryStatus {
        scopes: scopes.collect(),
        model: sums.model,
        items: sums.items,
        bytes: sums.bytes,
        embedded: sums.embedded,
        problem: sums.problem,
        read: Some(read),
    })
}

pub(crate) async fn set_memory_model(
    handle: &Handle,
    caller: &Caller,
    request: wire::SetMemoryModelRequest,
) -> Result<wire::MemoryChange, Error> {
    let command = memory::SetModel {
        model: request.model.trim().to_owned(),
    };
    let written = handle.propose(caller, &request.request_id, command).await?;
    Ok(wire::MemoryChange {
        write: Some(written.info),
        ..wire::MemoryChange::default()
    })
}

/// On the leader, deletes expired items and the items of deleted scopes. Runs until this replica stops.
pub(crate) async fn sweep(handle: Handle) {
    let is_due = || {
        let view = handle.view();
        // Deliberate bug for the fault harness: the rest of a deleted scope is never swept.
        memory::needs_sweep(&view, handle.now_ms(&view)) && !palyra_fault::planted("memory-not-swept")
    };
    let mut pause = SWEEP_INTERVAL;
    while handle.pause(pause).await {
        pause = SWEEP_INTERVAL;
        if handle.acts_as_leader() && is_due() {
            let deleted = handle.as_system(memory::Sweep {}).await;
            if deleted.as_ref().is_ok_and(|count| *count == memory::DELETE_BATCH) {
                pause = PAUSE_MIN;
            }
            log_failure("memory", deleted);
        }
    }
}
