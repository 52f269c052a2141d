//! [`Txn`]: the transaction of one log entry, which overlays the entry's writes on the stored state.
//!
//! Domains read and write through it, and record events with [`Txn::emit`]. A rejection discards both.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use palyra_types::rights::Permission;
use prost::Message;

use crate::actor::Actor;
use crate::check::cut;
use crate::ids::{Digest, Id};
use crate::policy::Principal;
use crate::read::{Read, Visit, Writes};
use crate::tables::{Key, Present, Table};
use crate::{Feature, access, cluster, limits};

/// An emitted event that has not been given its position in the journal yet.
#[derive(Debug)]
pub(crate) struct Draft {
    /// The actor of the nested transaction that emitted the event; `None` means the log entry's actor.
    pub(crate) actor: Option<String>,
    pub(crate) action: &'static str,
    pub(crate) subject: String,
    pub(crate) detail: BTreeMap<String, String>,
    /// The number of devices that the detail `devices` lists.
    devices: usize,
}

/// The transaction of one log entry.
pub(crate) struct Txn<'a> {
    base: &'a dyn Read,
    writes: Writes,
    drafts: Vec<Draft>,
    /// The state machine's clock at this entry.
    pub(crate) now: u64,
    /// Log index of this entry.
    pub(crate) index: u64,
    /// The sender of the command.
    pub(crate) actor: &'a Actor,
    /// The id of the request being applied.
    pub(crate) request_id: Id,
    /// If set, new records are attributed to this operator and credential instead of the actor.
    pub(crate) origin: Option<crate::rights::Origin>,
    /// Set once this entry has set log time back.
    pub(crate) correction: Option<crate::clock::Correction>,
    /// See [`crate::clock::ProposerClocks::steady_for_ms`].
    pub(crate) steady_for_ms: Option<u64>,
}

impl<'a> Txn<'a> {
    pub(crate) fn new(base: &'a dyn Read, index: u64, now: u64, actor: &'a Actor, request_id: Id) -> Txn<'a> {
        Txn {
            base,
            writes: Writes::new(),
            drafts: Vec::new(),
            now,
            index,
            actor,
            request_id,
            origin: None,
            correction: None,
            steady_for_ms: None,
        }
    }

    pub(crate) fn put<V: Message + Default>(&mut self, table: &Table<V>, key: impl Key, value: &V) {
        self.writes
            .insert(table.key(key), Some(Bytes::from(value.encode_to_vec())));
    }

    pub(crate) fn delete<V: Message + Default>(&mut self, table: &Table<V>, key: impl Key) {
        self.writes.insert(table.key(key), None);
    }

    /// Adds a row to an index.
    pub(crate) fn mark(&mut self, table: &Table<Present>, key: impl Key) {
        self.put(table, key, &Present {});
    }

    /// Records an event, which becomes a journal row if the entry is accepted.
    pub(crate) fn emit<const N: usize>(
        &mut self,
        action: &'static str,
        subject: impl ToString,
        detail: [(&str, String); N],
    ) {
        const { assert!(N <= limits::DETAILS) };
        let mut detail: BTreeMap<String, String> = detail
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name.to_owned(), cut(value, limits::DETAIL_VALUE)))
            .collect();
        if let Some(token) = self.acting_token() {
            // A row about a token or a join token may use the usual name for that one.
            let is_taken = detail.get("token").is_some_and(|other| *other != token);
            detail.insert(if is_taken { "by_token" } else { "token" }.to_owned(), token);
        }
        self.drafts.push(Draft {
            actor: None,
            action,
            subject: cut(subject.to_string(), limits::DETAIL_VALUE),
            detail,
            devices: 0,
        });
    }

    /// Whether the actor is an operator with this permission.
    pub(crate) fn may(&self, permission: Permission<'_>) -> bool {
        crate::rights::may(self, self.actor, permission)
    }

    /// The name of the API token that sent the command, from feature level 6. Every row of the entry records it.
    pub(crate) fn acting_token(&self) -> Option<String> {
        let is_named =
            access::is_token_key(self.actor.credential()) && cluster::has(self, Feature::CallerRights);
        let who = is_named.then(|| Principal::of(self, self.actor))??;
        if !who.token.is_empty() {
            return Some(who.token);
        }
        let token = access::token(self, self.actor.credential())?;
        token.is_of_pipeline.then_some(token.name)
    }

    /// The name under which the actor's API token owns what it makes. It is empty for a person, and below feature
    /// level 7, where approvals and devices name only the operator.
    pub(crate) fn owning_token(&self) -> String {
        if !access::is_token_key(self.actor.credential()) || !cluster::has(self, Feature::NamedRights) {
            return String::new();
        }
        Principal::of(self, self.actor).unwrap_or_default().token
    }

    /// Records an event about one device, with its name unless that is empty. Equal events of one entry share a row,
    /// which lists the ids in the detail `devices` and the names in `nodes`.
    pub(crate) fn emit_for_device<const N: usize>(
        &mut self,
        action: &'static str,
        subject: impl ToString,
        detail: [(&str, String); N],
        (device_id, name): (Id, &str),
    ) {
        self.emit(action, subject, detail);
        let Some(new) = self.drafts.pop() else { return };
        let is_equal = |old: &Draft| {
            let shared = old
                .detail
                .iter()
                .filter(|(key, _)| !["devices", "nodes"].contains(&key.as_str()));
            old.action == action && old.subject == new.subject && shared.eq(&new.detail)
        };
        let has_room = |at: &usize| (1..limits::ROW_DEVICES).contains(&self.drafts[*at].devices);
        let at = self
            .drafts
            .iter()
            .rposition(is_equal)
            .filter(has_room)
            .unwrap_or_else(|| {
                self.drafts.push(new);
                self.drafts.len() - 1
            });
        let row = &mut self.drafts[at];
        row.devices += 1;
        let items = [("devices", " ", &*device_id.to_string()), ("nodes", ", ", name)];
        for (key, separator, item) in items.into_iter().filter(|(.., item)| !item.is_empty()) {
            let list = row.detail.entry(key.to_owned());
            list.and_modify(|list| list.push_str(separator))
                .or_default()
                .push_str(item);
        }
    }

    /// Runs `body` as `actor`, and keeps its writes and events only if it succeeds.
    pub(crate) fn nested<T, E>(
        &mut self,
        actor: &Actor,
        body: impl FnOnce(&mut Txn<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut inner = Txn::new(self, self.index, self.now, actor, self.request_id);
        inner.origin.clone_from(&self.origin);
        let done = body(&mut inner)?;
        let Txn { writes, drafts, .. } = inner;
        self.writes.extend(writes);
        for mut draft in drafts {
            draft.actor.get_or_insert_with(|| actor.to_string());
            self.drafts.push(draft);
        }
        Ok(done)
    }

    /// A deterministic id for a record that this entry creates. `what` distinguishes the ids of one entry.
    pub(crate) fn new_id(&self, what: &str) -> Id {
        let digest = Digest::of(format!("{what} {} {}", self.index, self.request_id).as_bytes());
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&self.now.to_be_bytes()[2..]);
        bytes[6..].copy_from_slice(&digest.to_bytes()[..10]);
        Id::from_bytes(bytes)
    }

    /// The state before this entry.
    pub(crate) fn before(&self) -> &'a dyn Read {
        self.base
    }

    /// Whether any event has been emitted so far.
    pub(crate) fn has_news(&self) -> bool {
        !self.drafts.is_empty()
    }

    /// Discards all writes and events.
    pub(crate) fn roll_back(&mut self) {
        self.writes.clear();
        self.drafts.clear();
    }

    pub(crate) fn take_drafts(&mut self) -> Vec<Draft> {
        std::mem::take(&mut self.drafts)
    }

    pub(crate) fn writes(&self) -> &Writes {
        &self.writes
    }

    pub(crate) fn into_writes(self) -> Writes {
        self.writes
    }
}

/// Calls `look` with the state as it would be after `writes`, such as those of a dry run.
pub fn with_writes<T>(base: &dyn Read, writes: Writes, look: impl FnOnce(&dyn Read) -> T) -> T {
    let actor = Actor::System;
    let mut overlay = Txn::new(base, 0, 0, &actor, Id::ZERO);
    overlay.writes = writes;
    look(&overlay)
}

impl Read for Txn<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.writes.get(key) {
            Some(value) => value.clone(),
            None => self.base.get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from >= to {
            return;
        }
        let mut over = self
            .writes
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)))
            .peekable();
        let mut stopped = false;
        self.base.scan(from, to, &mut |key, value| {
            // First visit the entry's own writes that sort before this key.
            while let Some((own, written)) = over.next_if(|(own, _)| own.as_slice() < key) {
                if written.as_ref().is_some_and(|bytes| visit(own, bytes).is_break()) {
                    stopped = true;
                    return ControlFlow::Break(());
                }
            }
            let flow = match over.next_if(|(own, _)| own.as_slice() == key) {
                Some((_, Some(written))) => visit(key, written),
                Some((_, None)) => ControlFlow::Continue(()),
                None => visit(key, value),
            };
            stopped = flow.is_break();
            flow
        });
        if stopped {
            return;
        }
        for (own, written) in over {
            if written.as_ref().is_some_and(|bytes| visit(own, bytes).is_break()) {
                return;
            }
        }
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from >= to {
            return;
        }
        let mut over = self
            .writes
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)))
            .rev()
            .peekable();
        let mut stopped = false;
        self.base.scan_rev(from, to, &mut |key, value| {
            while let Some((own, written)) = over.next_if(|(own, _)| own.as_slice() > key) {
                if written.as_ref().is_some_and(|bytes| visit(own, bytes).is_break()) {
                    stopped = true;
                    return ControlFlow::Break(());
                }
            }
            let flow = match over.next_if(|(own, _)| own.as_slice() == key) {
                Some((_, Some(written))) => visit(key, written),
                Some((_, None)) => ControlFlow::Continue(()),
                None => visit(key, value),
            };
            stopped = flow.is_break();
            flow
        });
        if stopped {
            return;
        }
        for (own, written) in over {
            if written.as_ref().is_some_and(|bytes| visit(own, bytes).is_break()) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::read::MemRead;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn collect(read: &dyn Read, from: &[u8], to: &[u8], limit: usize, reverse: bool) -> Pairs {
        let mut found = Pairs::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            if found.len() >= limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        if reverse {
            read.scan_rev(from, to, &mut visit)
        } else {
            read.scan(from, to, &mut visit)
        }
        found
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0u8..4, 1..3)
    }

    proptest! {
        /// A transaction reads the stored state with its own writes on top, as if they were already applied.
        #[test]
        fn transaction_reads_its_own_writes(
            below in prop::collection::btree_map(key(), any::<u8>(), 0..12),
            own in prop::collection::btree_map(key(), any::<Option<u8>>(), 0..12),
            (from, to, limit, reverse) in (key(), key(), 1usize..9, any::<bool>()),
        ) {
            let mut base = MemRead::new();
            let value = |value| Some(Bytes::from(vec![value]));
            base.absorb(&below.into_iter().map(|(key, byte)| (key, value(byte))).collect());
            let mut txn = Txn::new(&base, 1, 1, &Actor::System, Id::ZERO);
            for (key, byte) in own {
                txn.writes.insert(key, byte.and_then(value));
            }
            let mut after = base.clone();
            after.absorb(txn.writes());
            let found = collect(&txn, &from, &to, limit, reverse);
            prop_assert_eq!(found, collect(&after, &from, &to, limit, reverse));
            prop_assert_eq!(txn.get(&from), after.get(&from));
        }
    }
}
