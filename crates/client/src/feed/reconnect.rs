//! [`Reconnector`] reopens a feed's stream at any replica, with backoff, until an optional timeout expires.
//!
//! The replica whose stream broke is tried last. The backoff doubles up to one second with full jitter, also when
//! streams open and then close immediately. The backoff state survives the cancellation of an attempt.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::client::Client;
use crate::error::{
    CERTIFICATE_HINT, Class, E_CERTIFICATE_REFUSED, E_NO_ANSWER, E_UNREACHABLE, Error, Failure, classify,
};
use crate::ids::below;

/// The maximum backoff between two attempts to open a stream.
const BACKOFF_MAX_MS: u64 = 1_000;
/// The upper bound of the first backoff.
const BACKOFF_MIN_MS: u64 = 50;
/// The timeout for opening a stream. The replica may have to confirm the read with the leader first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// A stream that stays open this long counts as healthy even if it sent nothing, so the backoff is reset.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// An open stream, with the replica's address and the time when it was opened.
#[derive(Debug)]
pub(crate) struct OpenStream<T> {
    pub(crate) endpoint: String,
    pub(crate) stream: Streaming<T>,
    since: Instant,
}

/// The outcome of an attempt to open a stream. A permanent failure is returned as an error instead.
#[derive(Debug)]
pub(crate) enum OpenOutcome<T> {
    /// The stream is open.
    Open {
        /// The new stream.
        open: Box<OpenStream<T>>,
        /// Why the previous stream closed, if there was one.
        cause: Option<String>,
    },
    /// No replica could open the stream. Returned once per outage.
    Lost {
        /// Why the attempt failed.
        cause: String,
    },
    /// The attempt failed during an outage that was already reported. The caller should retry.
    Again,
}

#[derive(Debug)]
pub(crate) struct Reconnector {
    client: Client,
    /// The address of the replica whose stream last broke, and the cause.
    lost: Option<(String, String)>,
    patience: Option<Duration>,
    outage: Outage,
}

/// The backoff state since the feed last made progress. It is stored outside the attempt's future, so that cancelling
/// an attempt resets neither the backoff nor the deadline.
#[derive(Debug)]
struct Outage {
    since: Option<Instant>,
    backoff_ms: u64,
    not_before: Option<Instant>,
    reported: bool,
}

impl Outage {
    fn none() -> Outage {
        Outage {
            since: None,
            backoff_ms: BACKOFF_MIN_MS,
            not_before: None,
            reported: false,
        }
    }

    /// Delays the next attempt after a failure. Full jitter keeps clients from reconnecting at the same time.
    fn back_off(&mut self) {
        self.not_before = Some(Instant::now() + Duration::from_millis(1 + below(self.backoff_ms)));
        self.backoff_ms = (self.backoff_ms * 2).min(BACKOFF_MAX_MS);
    }
}

impl Reconnector {
    /// Creates a reconnect loop that gives up after an outage of `patience`, or never with `None`.
    pub(crate) fn new(client: Client, patience: Option<Duration>) -> Reconnector {
        Reconnector {
            client,
            lost: None,
            patience,
            outage: Outage::none(),
        }
    }

    pub(crate) fn patience(&self) -> Option<Duration> {
        self.patience
    }

    /// Resets the backoff and the outage timer, because the stream has delivered data.
    pub(crate) fn reset_backoff(&mut self) {
        self.outage = Outage::none();
    }

    /// Records that a stream broke, and drops the connection to its replica.
    pub(crate) async fn lose<T>(&mut self, open: Box<OpenStream<T>>, cause: String) {
        if open.since.elapsed() >= STABLE_AFTER {
            self.outage = Outage::none();
        } else {
            // Back off, or a replica that accepts streams and closes them immediately would cause a busy loop.
            self.outage.since.get_or_insert(open.since);
            self.outage.back_off();
        }
        // Record the loss before the await, where this future may be cancelled.
        self.lost = Some((open.endpoint.clone(), cause));
        self.client.pool().forget(&open.endpoint).await;
    }

    /// Closes a stream at the reader's request, so that the next attempt prefers another replica.
    pub(crate) fn leave<T>(&mut self, open: Box<OpenStream<T>>, cause: &str) {
        self.lost = Some((open.endpoint, cause.to_owned()));
    }

    /// Returns the error for an outage that has lasted longer than `patience`.
    fn gave_up(&self) -> Error {
        let cause = self.lost.as_ref().map_or("", |(_, cause)| cause.as_str());
        let message = format!("no replica could keep the stream open: {cause}");
        let mut error =
            Error::new(Class::Unavailable, E_NO_ANSWER, message).with_next("palyra cluster status");
        error.retryable = true;
        error
    }

    /// Waits for the backoff, then makes one attempt to open a stream at some replica.
    pub(crate) async fn open<T, Fut>(
        &mut self,
        send: impl FnOnce(Channel) -> Fut,
    ) -> Result<OpenOutcome<T>, Error>
    where
        Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let since = *self.outage.since.get_or_insert_with(Instant::now);
        let impatient = |patience: Option<Duration>| patience.is_some_and(|limit| since.elapsed() >= limit);
        if let Some(at) = self.outage.not_before {
            if impatient(self.patience) {
                return Err(self.gave_up());
            }
            sleep_until(at).await;
        }
        let error = match self.try_open(send).await {
            Ok(open) => {
                self.outage.reported = false;
                let cause = self.lost.take().map(|(_, cause)| cause);
                let open = Box::new(open);
                return Ok(OpenOutcome::Open { open, cause });
            }
            Err(error) => error,
        };
        self.outage.back_off();
        if !error.retryable || impatient(self.patience) {
            return Err(error);
        }
        if self.outage.reported {
            return Ok(OpenOutcome::Again);
        }
        self.outage.reported = true;
        let cause = error.message;
        Ok(OpenOutcome::Lost { cause })
    }

    async fn try_open<T, Fut>(&mut self, send: impl FnOnce(Channel) -> Fut) -> Result<OpenStream<T>, Error>
    where
        Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let avoid = self.lost.as_ref().map(|(endpoint, _)| endpoint.clone());
        let reached = self.client.pool().reach(avoid.as_deref()).await?;
        let endpoint = reached.address;
        let opened = timeout(crate::link::stretch(OPEN_TIMEOUT), send(reached.channel)).await;
        let cause = match opened {
            Ok(Ok(response)) => {
                let stream = response.into_inner();
                let since = Instant::now();
                return Ok(OpenStream {
                    endpoint,
                    stream,
                    since,
                });
            }
            Ok(Err(status)) => match classify(&status) {
                Failure::Answered(error) => {
                    self.lost = Some((endpoint, error.message.clone()));
                    return Err(error);
                }
                Failure::Lost { cause, refused: true } => {
                    return Err(
                        Error::new(Class::Denied, E_CERTIFICATE_REFUSED, cause).with_next(CERTIFICATE_HINT)
                    );
                }
                Failure::Lost {
                    cause,
                    refused: false,
                } => cause,
            },
            Err(_) => "no answer in time".to_owned(),
        };
        let mut error = Error::new(Class::Unreachable, E_UNREACHABLE, format!("{endpoint}: {cause}"));
        error.retryable = true;
        self.lost = Some((endpoint.clone(), cause));
        self.client.pool().forget(&endpoint).await;
        Err(error)
    }
}
