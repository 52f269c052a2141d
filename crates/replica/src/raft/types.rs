//! openraft's type parameters ([`TypeConfig`]): command, response, replica id, and a runtime built on `platform`.
//!
//! These types are private to the crate. Raft's membership holds no addresses (`EmptyNode`). They are kept in the
//! replicated state and the address book, so that an address change can never change who votes.

use std::convert::Infallible;
use std::fmt;
use std::future::Future;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use bytes::Bytes;
use openraft::alias;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use palyra_platform as platform;
use palyra_state::{Reject, Reply};
use tokio::sync::oneshot;

/// The payload of a log entry: the encoded command and the leader's timestamp.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LogCommand {
    /// Milliseconds since the Unix epoch, stamped by the leader that took the command.
    pub(crate) at_ms: u64,
    /// An encoded `palyra_state::Envelope`.
    pub(crate) bytes: Bytes,
}

impl fmt::Debug for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command({} bytes at {})", self.bytes.len(), self.at_ms)
    }
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry. `None` for Raft's blank and membership entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answer(pub(crate) Option<Decided>);

/// The state machine's result for one command.
#[derive(Clone, Debug)]
pub(crate) struct Decided {
    /// The reply or rejection.
    pub(crate) reply: Result<Reply, Reject>,
    /// True if an earlier entry had the same request id.
    pub(crate) duplicate: bool,
}

openraft::declare_raft_types!(
    /// The types that openraft is used with.
    pub(crate) TypeConfig:
        D = LogCommand,
        R = Answer,
        NodeId = u64,
        Node = openraft::EmptyNode,
        AsyncRuntime = Runtime,
        Responder<T> = Responder<T>,
);

/// Passes the result of one entry to its proposer.
pub(crate) struct Responder<T> {
    result: oneshot::Sender<T>,
    uncommitted: Option<oneshot::Sender<()>>,
}

impl<T> Responder<T> {
    pub(crate) fn new(result: oneshot::Sender<T>) -> Responder<T> {
        Responder {
            result,
            uncommitted: None,
        }
    }

    /// Closes this channel when the entry commits, which is before it is applied, or when Raft gives it up.
    pub(crate) fn close_on_commit(&mut self, uncommitted: oneshot::Sender<()>) {
        self.uncommitted = Some(uncommitted);
    }
}

impl<T: OptionalSend + 'static> openraft::raft::responder::Responder<TypeConfig, T> for Responder<T> {
    fn on_commit(&mut self, _: LogId) {
        self.uncommitted = None;
    }

    fn on_complete(self, result: T) {
        // The proposer may have reached its deadline.
        let _ = self.result.send(result);
    }
}

pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LeaderId = alias::LeaderIdOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, openraft::EmptyNode>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, crate::store::machine::Machine>;

type Tokio = TokioRuntime;

/// Tokio, with tasks and randomness from `platform`, so that the simulation can tag, kill and replay them.
#[derive(Debug)]
pub(crate) struct Runtime;

/// An instant on `platform`'s clock. In the simulation, each replica has its own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(platform::Instant);

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, duration: Duration) -> Moment {
        Moment(self.0 + duration)
    }
}

impl AddAssign<Duration> for Moment {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;

    fn sub(self, duration: Duration) -> Moment {
        Moment(self.0 - duration)
    }
}

impl SubAssign<Duration> for Moment {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for Moment {
    type Output = Duration;

    fn sub(self, earlier: Moment) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

impl openraft::Instant for Moment {
    fn now() -> Moment {
        Moment(platform::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Moment> {
        self.0.checked_add(duration).map(Moment)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Moment> {
        self.0.checked_sub(duration).map(Moment)
    }
}

/// Random numbers for election timeouts.
pub(crate) struct PlatformRng;

impl rand_core::TryRng for PlatformRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(platform::random_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(platform::random_u64())
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Infallible> {
        platform::fill_random(dst);
        Ok(())
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = platform::TaskEnded;
    type JoinHandle<T: OptionalSend + 'static> = platform::Task<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = Moment;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = PlatformRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    #[track_caller]
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // If any Raft task panics, abort. The replica would otherwise keep its connections open but never respond.
        platform::spawn(platform::vital("a task of Raft", future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        platform::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        platform::sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        platform::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        platform::timeout_at(deadline.0, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        matches!(error, platform::TaskEnded::Panicked(_))
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        PlatformRng
    }

    fn new(_threads: usize) -> Self {
        Runtime
    }

    // Only openraft's test suites call `block_on` and `spawn_blocking`, before a runtime exists.
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        Tokio::run(future)
    }

    async fn spawn_blocking<F, T>(body: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(platform::blocking(body).await)
    }
}
