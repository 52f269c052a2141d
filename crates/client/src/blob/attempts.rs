//! The retry policy of one transfer: which replica is next, how long to back off, and when to give up.
//!
//! Replicas are tried in rounds. Progress resets the backoff and the time limit, so a transfer of any length survives
//! any number of failures as long as it advances between them.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use palyra_proto::stream::v1::{Welcome, hello};
use tokio::io::AsyncRead;
use tokio::time::{Instant, sleep, timeout};

use super::{E_STALLED, Transfers};
use crate::connect::{Tls, plain_io};
use crate::error::E_UNSUPPORTED;
use crate::ids::below;
use crate::link::{is_metered, stretch};
use crate::retry_outcome::RetryOutcome;
use crate::stream::{Failed, read_welcome, refusal_in};
use crate::{Class, Error, Repeat};

/// A connection that moves nothing for this long on a fast link is replaced. A busy replica writes every two seconds.
const STALL: Duration = Duration::from_secs(15);
/// The first and the longest backoff between two rounds, in milliseconds.
const BACKOFF_MS: (u64, u64) = (100, 5_000);
/// Likewise on a metered link, where each handshake costs money.
const METERED_BACKOFF_MS: (u64, u64) = (4_000, 120_000);
/// The rounds before a transfer may give up. A node's new certificate takes a moment to reach its handle.
const ROUNDS_MIN: u32 = 3;

/// The reason why a connection ended before the transfer was complete.
pub(super) enum Broken {
    /// The connection broke or stalled.
    Lost(String),
    /// The replica refused, or a local file failed. The transfer ends unless the error is retryable.
    Failed(Error),
    /// The line is faster than the connection's buffer allows. See [`super::queue`].
    Outgrown,
}

/// Awaits one read or write of a connection.
pub(super) async fn unstalled<T>(io: impl Future<Output = io::Result<T>>) -> Result<T, Broken> {
    let limit = stretch(STALL);
    match timeout(limit, io).await {
        Ok(done) => done.map_err(|error| Broken::Lost(plain_io(&error))),
        Err(_) => Err(Broken::Lost(format!("no progress for {}s", limit.as_secs()))),
    }
}

/// Reads one `Welcome` without a time limit. A refusal becomes an error.
pub(super) async fn welcome(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Result<Welcome, Broken>> {
    let welcome = read_welcome(from).await?;
    Ok(refusal_in(&welcome).map_or(Ok(welcome), |error| Err(Broken::Failed(error))))
}

/// The connections of one transfer so far.
pub(super) struct Attempts<'a> {
    transfers: &'a Transfers,
    name: &'a str,
    size: u64,
    /// The failures since the last progress.
    outcome: RetryOutcome,
    /// The replicas that this round has not tried yet, with their indexes in the pool.
    round: VecDeque<(usize, String)>,
    /// The rounds that have started since the last progress.
    rounds: u32,
    since: Instant,
    furthest: u64,
    address: String,
    was_welcomed: bool,
    /// The refusal of a replica whose release has no blobs.
    too_old: Option<Error>,
    /// Whether a connection has outgrown its buffer.
    pub(super) is_fast: bool,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(transfers: &'a Transfers, name: &'a str, size: u64) -> Attempts<'a> {
        Attempts {
            transfers,
            name,
            size,
            outcome: RetryOutcome::default(),
            round: VecDeque::new(),
            rounds: 0,
            since: Instant::now(),
            furthest: 0,
            address: String::new(),
            was_welcomed: false,
            too_old: None,
            is_fast: false,
        }
    }

    /// Returns the address of the replica that was tried last.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Sends `body` to one replica after the other, until one accepts it.
    pub(super) async fn open(&mut self, body: hello::Body) -> Result<(Box<Tls>, Welcome), Error> {
        loop {
            let (Some(pool), Some((index, address))) = (self.transfers.pool(), self.round.pop_front()) else {
                self.next_round().await?;
                continue;
            };
            self.address = address;
            let (caller, until) = (pool.stream_caller(body.clone()), Instant::now() + stretch(STALL));
            let broken = match caller.call(&self.address, until).await {
                Ok(stream) => match skip_pending(stream.into_parts()).await {
                    Ok(opened) => {
                        pool.prefer(index);
                        (self.was_welcomed, self.too_old) = (true, None);
                        return Ok(opened);
                    }
                    Err(broken) => broken,
                },
                Err(Failed::NotSent(missed)) => {
                    self.outcome.not_sent(missed);
                    continue;
                }
                Err(Failed::Answered(error)) => Broken::Failed(error),
                Err(Failed::Lost(cause)) => Broken::Lost(cause),
            };
            self.failed(broken, 0)?;
        }
    }

    /// Records that the connection ended at `position`. Returns the error if another attempt is pointless.
    pub(super) fn failed(&mut self, broken: Broken, position: u64) -> Result<(), Error> {
        if position > self.furthest {
            (self.furthest, self.since, self.rounds) = (position, Instant::now(), 0);
            self.outcome = RetryOutcome::default();
        }
        match broken {
            Broken::Outgrown => {
                self.is_fast = true;
                self.round.clear();
                self.address.clear();
            }
            Broken::Lost(cause) => self.outcome.lost(&self.address, cause, false),
            Broken::Failed(mut error) if error.code == E_UNSUPPORTED => {
                error.message = format!("the replica at {} is too old to store files", self.address);
                error.retryable = false;
                self.too_old = Some(error);
            }
            Broken::Failed(error) if error.retryable => self.outcome.answered(&self.address, error),
            Broken::Failed(error) => return Err(std::mem::take(&mut self.outcome).finish(error)),
        }
        Ok(())
    }

    async fn next_round(&mut self) -> Result<(), Error> {
        // Blobs need a feature level that every replica has, so waiting for the others would not help.
        if let Some(error) = self.too_old.take().filter(|_| !self.was_welcomed) {
            return Err(error);
        }
        let Some(pool) = self.transfers.pool() else {
            let message = "this node has not connected to the cluster yet";
            return Err(Error::local(Class::Unreachable, message, "palyra node status"));
        };
        let is_unreached = !self.was_welcomed && !self.outcome.reached;
        let patience = self.transfers.0.patience;
        let limit = if is_unreached {
            patience.min(pool.patience())
        } else {
            patience
        };
        if self.rounds >= ROUNDS_MIN && (self.since.elapsed() >= limit || self.outcome.is_permanent()) {
            return Err(self.give_up());
        }
        if let Some(doublings) = self.rounds.checked_sub(1) {
            let (first, longest) = if is_metered() {
                METERED_BACKOFF_MS
            } else {
                BACKOFF_MS
            };
            let half = (first << doublings.min(10)).min(longest) / 2;
            sleep(Duration::from_millis(half + below(half))).await;
        }
        self.rounds += 1;
        self.round = pool.ordered_addresses().into();
        // The preferred replica may be the one that has just stalled.
        if self
            .round
            .front()
            .is_some_and(|(_, first)| *first == self.address)
        {
            self.round.rotate_left(1);
        }
        Ok(())
    }

    fn give_up(&mut self) -> Error {
        let mut error = std::mem::take(&mut self.outcome).give_up(Repeat::Read);
        if self.was_welcomed && matches!(error.class, Class::Unavailable | Class::Unreachable) {
            error.message = format!(
                "the transfer of {} stopped at {} of {} bytes: {}",
                self.name, self.furthest, self.size, error.message
            );
            (error.class, error.code) = (Class::Unavailable, E_STALLED.to_owned());
            error.next = "check `palyra cluster status`, then repeat the command; it resumes".to_owned();
        }
        error
    }
}

async fn skip_pending((mut tls, mut last): (Box<Tls>, Welcome)) -> Result<(Box<Tls>, Welcome), Broken> {
    while last.pending {
        last = unstalled(welcome(&mut tls)).await??;
    }
    Ok((tls, last))
}
