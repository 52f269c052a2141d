//! [`Handle`]: the part of the control plane that a new domain may use.
//!
//! A domain in `extras` writes its calls and its loop as functions that take a handle. The handle cannot be turned
//! back into a [`Control`], so the domain cannot reach sessions, keys or another domain. If a domain needs more, add a
//! method here.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palyra_proto::common::v1::{ReadInfo, ReadOptions, WriteInfo};
use palyra_proto::enrolment::v1::{CreateKeyRequest, CreateKeyResponse};
use palyra_replica::{Feed, View};
use palyra_state::{Command, Cursor, Id, Read};

use super::{Control, Written};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::sync::Mutex;
use crate::components::evaluator::{Evaluator, Scene};

/// The in-memory state of the domains that use a handle: one value for each type.
pub(super) type Locals = Mutex<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>;

/// A domain's access to proposals, reads, the event feed, time, ids and the shutdown signal. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Handle(Control);

impl Control {
    pub(crate) fn handle(&self) -> Handle {
        Handle(self.clone())
    }
}

impl Handle {
    /// See [`Control::notice_ms`].
    pub(crate) fn notice_ms(&self) -> u64 {
        self.0.notice_ms()
    }

    /// See [`Control::scene`].
    pub(crate) fn scene<'a>(&self, view: &'a dyn Read, evaluator: &'a Evaluator) -> Scene<'a> {
        self.0.scene(view, evaluator)
    }

    /// Proposes a caller's command and waits for its outcome. An empty `request_id` gets a fresh id.
    pub(crate) async fn propose(
        &self,
        caller: &Caller,
        request_id: &str,
        command: impl Into<Command>,
    ) -> Result<Written, Error> {
        let request_id = self.0.request_id(request_id)?;
        self.0.propose(request_id, caller.actor(), command).await
    }

    /// Like [`Handle::propose`], but also waits until the command is applied here, so that [`Handle::view`] shows it.
    pub(crate) async fn write(
        &self,
        caller: &Caller,
        request_id: &str,
        command: impl Into<Command>,
    ) -> Result<Written, Error> {
        let written = self.propose(caller, request_id, command).await?;
        self.0.applied(written.receipt).await?;
        Ok(written)
    }

    /// Proposes a command as the system, waits until it is applied here, and returns how many records it changed.
    pub(crate) async fn as_system(&self, command: impl Into<Command>) -> Result<usize, Error> {
        self.0.as_system(command).await
    }

    /// Returns a view with the requested consistency. Default: linearizable.
    pub(crate) async fn read(&self, options: Option<ReadOptions>) -> Result<(View, ReadInfo), Error> {
        self.0.read(options).await
    }

    /// Seals a secret under the current KEK.
    pub(crate) fn seal(
        &self,
        purpose: palyra_pki::Purpose,
        context: &[u8],
        secret: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let kek = self.0.kek()?;
        Ok(kek.seal(purpose, context, secret, &mut palyra_platform::fill_random)?)
    }

    /// Unseals a blob that was sealed under the current KEK or an earlier one.
    pub(crate) fn open_sealed(
        &self,
        purpose: palyra_pki::Purpose,
        context: &[u8],
        blob: &[u8],
    ) -> Result<zeroize::Zeroizing<Vec<u8>>, Error> {
        self.0.open_sealed(purpose, context, blob)
    }

    /// Returns the reply that a caller's command would get as the entry after `view`. Proposes nothing.
    pub(crate) fn preview(
        &self,
        view: &View,
        caller: &Caller,
        command: Command,
    ) -> Result<palyra_state::Reply, Error> {
        self.0.check_level(&command)?;
        let next = palyra_state::Position {
            term: 0,
            index: view.index() + 1,
        };
        let envelope = self.0.envelope(self.0.fresh_id(), caller.actor(), command);
        Ok(palyra_state::dry_run(view, next, self.now_ms(view), &envelope).reply?)
    }

    /// Fails if the cluster's feature level does not allow the command, after waiting for a pending increase.
    pub(crate) async fn require_level(&self, command: &Command) -> Result<(), Error> {
        if self.0.check_level(command).is_ok() {
            return Ok(());
        }
        self.0.await_level(command).await
    }

    /// Returns the write of an earlier attempt of this request, or fails as `command` would in the entry after `view`.
    pub(crate) fn earlier_write(
        &self,
        view: &View,
        caller: &Caller,
        request_id: &str,
        command: Command,
    ) -> Result<Option<WriteInfo>, Error> {
        let envelope = self
            .0
            .envelope(self.0.request_id(request_id)?, caller.actor(), command);
        let next = palyra_state::Position {
            term: 0,
            index: view.index() + 1,
        };
        let tried = palyra_state::dry_run(view, next, self.now_ms(view), &envelope);
        tried.reply?;
        Ok(tried.duplicate.then(|| WriteInfo {
            index: view.index(),
            served_by: self.0.replica_id(),
            duplicate: true,
            unchanged: false,
            ..WriteInfo::default()
        }))
    }

    /// Generates an enrolment key. Returns the command that stores it, and the key's text.
    pub(crate) fn prepare_key(
        &self,
        request: &CreateKeyRequest,
    ) -> Result<(palyra_state::pairing::CreateKey, zeroize::Zeroizing<String>), Error> {
        self.0.prepare_key(request)
    }

    /// Returns a new enrolment key with its text and its install command, if the key was stored.
    pub(crate) async fn created_key(&self, key_id: Id, text: &str) -> Option<CreateKeyResponse> {
        self.0.created_key(key_id, text).await
    }

    /// Returns a view of this replica's state, which may be stale.
    pub(crate) fn view(&self) -> View {
        self.0.replica().view()
    }

    /// Follows the journal from the row after `after`.
    #[expect(dead_code, reason = "for new domains")]
    pub(crate) fn feed(&self, after: Cursor) -> Feed {
        self.0.replica().feed(after)
    }

    /// Returns a new ULID.
    pub(crate) fn fresh_id(&self) -> Id {
        self.0.fresh_id()
    }

    /// Returns the log time, which deadlines are compared with. It is never before the clock of `view`.
    pub(crate) fn now_ms(&self, view: &dyn Read) -> u64 {
        self.0.now_ms(view)
    }

    /// Measures cluster wall time by asking the voters.
    pub(crate) async fn measure_wall_time(&self) -> Result<u64, Error> {
        self.0.measure_wall_time().await
    }

    /// Estimates cluster wall time from the last measurement.
    pub(crate) fn wall_time_estimate(&self) -> u64 {
        self.0.wall_time_estimate()
    }

    /// This replica's id.
    pub(crate) fn replica_id(&self) -> u64 {
        self.0.replica_id()
    }

    /// Whether this replica is the leader and in contact with a quorum, and the cluster is not held.
    pub(crate) fn acts_as_leader(&self) -> bool {
        self.0.runs_work()
    }

    /// Returns the access policy of `view`. It may parse the policy, so it may block.
    pub(crate) fn evaluator(&self, view: &dyn Read) -> Arc<Evaluator> {
        self.0.policies().evaluator(view)
    }

    /// Returns this replica's Raft status.
    pub(crate) fn raft_status(&self) -> palyra_replica::Status {
        self.0.replica().status()
    }

    /// Returns the configured lifetime of a replica's certificate; 0 if no process is attached.
    pub(crate) fn replica_validity_ms(&self) -> u64 {
        let process = self.0.process().get().and_then(std::sync::Weak::upgrade);
        process.map_or(0, |it| it.vitals().certificate_life_ms)
    }

    /// See [`Control::slow_faults`].
    pub(crate) async fn slow_faults(&self) -> BTreeMap<String, Option<Vec<String>>> {
        Box::pin(self.0.slow_faults()).await
    }

    /// See [`Control::archive_status_here`].
    pub(crate) fn archive_status(&self) -> Option<palyra_proto::backup::v1::ArchiveStatus> {
        self.0.archive_status_here()
    }

    /// Sleeps for `duration`. Returns false, at once, if this replica stops.
    pub(crate) async fn pause(&self, duration: Duration) -> bool {
        self.0.pause(duration).await
    }

    /// Returns this replica's only value of type `T`, created on first use. A domain keeps its in-memory state here.
    pub(crate) fn local<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut locals = self.0.inner.locals.lock();
        let local = locals
            .entry(TypeId::of::<T>())
            .or_insert_with(|| Arc::new(T::default()));
        // The key is the value's type, so the downcast succeeds.
        Arc::clone(local).downcast().unwrap_or_default()
    }
}
