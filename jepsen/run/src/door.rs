//! [`Door`]: a client that is pinned to one replica and never retries, and the classification of its failures
//! ([`Miss`]).
//!
//! The product's client retries and fails over, but a history must record every attempt. An operation is recorded as
//! `fail` only if it certainly had no effect: nothing was sent, or the replica rejected it with a definite outcome.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use palyra_client::connect::{self, ConnectOptions};
use palyra_client::error::{Class, Failure, classify};
use palyra_client::{ConnectErrorKind, Error};
use palyra_jepsen_check::Kind;
use palyra_pki::Credential;
use palyra_pki::tls::SharedTrust;
use palyra_testkit::Identity;
use palyra_testkit::session::Profile;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Timeout for each connect, register, attach and send of a simulated node.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_millis(3_500);

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Miss {
    /// No connection: nothing was sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The server rejected the client's certificate.
    #[error("certificate refused: {0}")]
    Refused(String),
    /// The request was sent, but no response arrived.
    #[error("lost: {0}")]
    Lost(String),
    /// The replica returned an error.
    #[error("{0}")]
    Answered(Error),
}

impl Miss {
    /// Returns the history event for this failure. A failed read (`changes` is false) is always `fail`.
    #[must_use]
    pub fn kind(&self, changes: bool) -> Kind {
        if !changes {
            return Kind::Fail;
        }
        match self {
            Miss::NotSent(_) | Miss::Refused(_) => Kind::Fail,
            Miss::Lost(_) => Kind::Info,
            Miss::Answered(error) if error.unknown => Kind::Info,
            // An internal error may have occurred before or after the change took effect.
            Miss::Answered(error) if matches!(error.class, Class::Unknown | Class::Internal) => Kind::Info,
            // The request id is too old: an earlier attempt may have been applied before its reply was evicted.
            Miss::Answered(error) if error.code == "E0901" => Kind::Info,
            Miss::Answered(_) => Kind::Fail,
        }
    }

    /// Converts the failure of a node's call.
    #[must_use]
    pub fn of(failure: Failure) -> Miss {
        match failure {
            Failure::Answered(error) => Miss::Answered(error),
            Failure::Lost { cause, refused: true } => Miss::Refused(cause),
            Failure::Lost {
                cause,
                refused: false,
            } => Miss::Lost(cause),
        }
    }

    /// The stable code of the replica's error; empty for a broken connection.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Miss::Answered(error) => &error.code,
            _ => "",
        }
    }

    /// Returns whether the connection must be reopened.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        !matches!(self, Miss::Answered(_))
    }
}

/// Loads a node's or an operator's credential, with the harness's timeouts.
pub(crate) fn identity(credential: &Credential) -> anyhow::Result<Identity> {
    let profile = Profile {
        platform: "jepsen",
        connect_timeout: None,
        timeout: SESSION_TIMEOUT,
        queue: 256,
    };
    Identity::load(credential, &SharedTrust::new(credential.trust()?), profile)
}

/// A client of one replica, without retries. It connects lazily, and clones share the connection.
#[derive(Clone, Debug)]
pub struct Door {
    address: String,
    identity: Identity,
    channel: Arc<Mutex<Option<Channel>>>,
}

impl Door {
    /// Creates a client of `host:port` that authenticates as `identity`.
    #[must_use]
    pub fn new(address: &str, identity: &Identity) -> Door {
        Door {
            address: address.to_owned(),
            identity: identity.clone(),
            channel: Arc::default(),
        }
    }

    /// Makes one call, with the timeout `within`.
    ///
    /// # Errors
    /// A [`Miss`] that describes how far the call got.
    pub async fn call<T, F, Fut>(&self, within: Duration, send: F) -> Result<T, Miss>
    where
        F: FnOnce(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let until = Instant::now() + within;
        let channel = self.open(until).await?;
        let answered = timeout_at(until, send(channel)).await;
        let miss = match answered {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => Miss::of(classify(&status)),
            Err(_) => Miss::Lost(format!("no answer within {} ms", within.as_millis())),
        };
        if miss.is_broken() {
            self.close().await;
        }
        Err(miss)
    }

    /// Returns the current connection, connecting first if needed.
    ///
    /// # Errors
    /// Why the connection failed.
    pub async fn open(&self, until: Instant) -> Result<Channel, Miss> {
        let late = || Miss::NotSent("no connection in time".to_owned());
        let mut place = timeout_at(until, self.channel.lock()).await.map_err(|_| late())?;
        if let Some(channel) = place.as_ref() {
            return Ok(channel.clone());
        }
        let channel = dial(&self.address, &self.identity.tls, until).await?;
        *place = Some(channel.clone());
        Ok(channel)
    }

    /// Drops the connection. The next call reconnects.
    pub async fn close(&self) {
        *self.channel.lock().await = None;
    }
}

/// Connects to `address`, giving up at `until`.
pub(crate) async fn dial(
    address: &str,
    tls: &Arc<rustls::ClientConfig>,
    until: Instant,
) -> Result<Channel, Miss> {
    let connected = timeout_at(until, connect::connect(address, tls, &ConnectOptions::default())).await;
    let connected = connected.map_err(|_| Miss::NotSent("no connection in time".to_owned()))?;
    connected.map_err(|error| match error.kind {
        ConnectErrorKind::Refused => Miss::Refused(error.cause),
        ConnectErrorKind::Unreachable | ConnectErrorKind::WrongServer => Miss::NotSent(error.cause),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_recorded_as_failed_only_if_it_certainly_had_no_effect() {
        let answered = |class: Class, unknown: bool| {
            let mut error = Error::new(class, "E0000", "x");
            error.unknown = unknown;
            Miss::Answered(error)
        };
        let cases = [
            (Miss::NotSent(String::new()), Kind::Fail),
            (Miss::Refused(String::new()), Kind::Fail),
            (Miss::Lost(String::new()), Kind::Info),
            (answered(Class::Conflict, false), Kind::Fail),
            (answered(Class::Unavailable, false), Kind::Fail),
            (answered(Class::Unavailable, true), Kind::Info),
            (answered(Class::Unknown, true), Kind::Info),
            (answered(Class::Unknown, false), Kind::Info),
            (answered(Class::Internal, false), Kind::Info),
            (answered(Class::Stale, false), Kind::Fail),
        ];
        for (miss, kind) in cases {
            assert_eq!(miss.kind(true), kind, "{miss:?}");
            assert_eq!(miss.kind(false), Kind::Fail, "a read has no effect: {miss:?}");
        }
    }
}
