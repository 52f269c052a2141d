//! [`Client`], one operator's handle to one cluster, with its timeouts and read options.
//!
//! The client's calls are in the `calls` module, and failover is in [`crate::pool`]. A mutation without a request id
//! gets one before its first attempt, and the error of a failed mutation includes that id.

use std::future::Future;
use std::time::Duration;

use palyra_pki::Credential;
use palyra_proto::common::v1::{Consistency, ReadOptions};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::bearer::{ApiTrust, Token};
use crate::connect::{ConnectOptions, mutual};
use crate::error::{Class, Error};
use crate::pool::{Endpoints, Limits, Pool, Repeat};

/// The default timeout of a call on a fast link, including all retries.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of one attempt. It is longer than a leader election and shorter than [`DEFAULT_TIMEOUT`].
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a client retries while no replica is reachable. This is enough for a local replica to restart.
const PATIENCE: Duration = Duration::from_secs(3);
/// The time added to a server-side wait, to cover the round trip and the commit.
pub(crate) const WAIT_MARGIN: Duration = Duration::from_secs(5);

/// A request that changes state. The cluster deduplicates retries by its request id.
pub trait Mutation: Clone {
    /// Returns the request's `request_id` field.
    fn request_id(&mut self) -> &mut String;
}

/// A client of one cluster. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Pool,
    timeout: Duration,
    read: ReadOptions,
    /// See [`Client::without_failed_results`].
    pub(crate) omits_failed_results: bool,
    /// See [`Client::on_ending`].
    pub(crate) on_ending: Option<fn(palyra_proto::common::v1::WriteInfo)>,
}

impl Client {
    /// Creates a client that authenticates with `credential`. `endpoints` defaults to those in the credential.
    pub fn new(
        credential: &Credential,
        endpoints: Option<Endpoints>,
        options: ConnectOptions,
    ) -> Result<Client, Error> {
        let unusable = |error: String| {
            let next = "ask an admin for a new credential, then: palyra context add NAME --credential FILE";
            Error::local(
                Class::Denied,
                format!("the credential can't be used: {error}"),
                next,
            )
        };
        let endpoints = match endpoints {
            Some(endpoints) => endpoints,
            None => Endpoints::kept(&credential.endpoints)?,
        };
        let (identity, trust) = credential
            .for_tls()
            .map_err(|error| unusable(error.to_string()))?;
        let tls = mutual(trust, identity, None).map_err(|error| unusable(error.to_string()))?;
        Ok(Client::over(Pool::new(&endpoints, tls, options)))
    }

    /// Creates a client that sends `token` to the HTTP listeners at `endpoints`.
    pub fn with_token(
        token: Token,
        trust: ApiTrust,
        endpoints: &Endpoints,
        options: ConnectOptions,
    ) -> Result<Client, Error> {
        Ok(Client::over(Pool::with_token(
            endpoints,
            trust.into_tls()?,
            Some(token),
            options,
        )))
    }

    /// Creates a client that uses an existing connection pool.
    #[must_use]
    pub fn over(mut pool: Pool) -> Client {
        pool.stretches = true;
        Client {
            pool: pool.with_patience(PATIENCE),
            timeout: DEFAULT_TIMEOUT,
            read: ReadOptions::default(),
            omits_failed_results: false,
            on_ending: None,
        }
    }

    /// Sets the timeout of each call. The client then retries for the whole timeout, even if no replica is reachable.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Client {
        self.timeout = timeout;
        self.pool = self.pool.with_patience(timeout);
        self.pool.stretches = false;
        self
    }

    /// Like [`Client::with_timeout`], but `timeout` is for a fast link, and grows with the measured round trip.
    #[must_use]
    pub fn with_base_timeout(self, timeout: Duration) -> Client {
        let mut client = self.with_timeout(timeout);
        client.pool.stretches = true;
        client
    }

    /// Lets a replica serve reads from its own, possibly stale, state. Each response reports its log index and age.
    #[must_use]
    pub fn with_local_reads(mut self) -> Client {
        self.read.consistency = Consistency::Local.into();
        self
    }

    /// Leaves the result of a job or run empty unless it has succeeded, as release 0.3 did.
    #[must_use]
    pub fn without_failed_results(mut self) -> Client {
        self.omits_failed_results = true;
        self
    }

    /// Makes every read wait until the replica has applied the log up to `index`.
    #[must_use]
    pub fn at_least(mut self, index: u64) -> Client {
        self.read.min_index = self.read.min_index.max(index);
        self
    }

    /// Returns the options that this client sends with reads.
    #[must_use]
    pub fn read_options(&self) -> ReadOptions {
        self.read
    }

    /// Returns the pool of connections to the replicas.
    #[must_use]
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Returns the timeout of a call.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Calls `send` with the retry policy for reads. Used for streaming calls and calls that are not in `calls.txt`.
    pub(crate) async fn read<T, F, Fut>(&self, send: F) -> Result<T, Error>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.pool
            .call(Repeat::Read, self.limits(Duration::ZERO), send)
            .await
    }

    /// Returns the timeouts for a call that may wait at the server for up to `wait`.
    pub(crate) fn limits(&self, wait: Duration) -> Limits {
        if wait.is_zero() {
            return Limits {
                total: self.timeout,
                attempt: ATTEMPT_TIMEOUT.min(self.timeout),
            };
        }
        Limits {
            total: self.timeout.max(wait + WAIT_MARGIN),
            attempt: wait + WAIT_MARGIN,
        }
    }
}
