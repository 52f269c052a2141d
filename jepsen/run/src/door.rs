//! One way into one replica: one try for each call, and what a failed one means for the history.
//!
//! The product's client tries again and elsewhere, as it should; a history needs to know of each try. So clients of the
//! harness come in here: one connection, made when it is needed, one request, one answer or none.
//! Invariant: `fail` is said only of what certainly had no effect: nothing was sent, or the replica itself refused
//! it by a typed error that it knows the outcome of.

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

/// Why a call has no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Miss {
    /// No connection: nothing was sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The server refused this side's certificate.
    #[error("certificate refused: {0}")]
    Refused(String),
    /// It was sent, and nothing came back.
    #[error("lost: {0}")]
    Lost(String),
    /// The replica answered with an error.
    #[error("{0}")]
    Answered(Error),
}

impl Miss {
    /// What it means for the history. A read has no effect, whatever became of it.
    #[must_use]
    pub fn kind(&self, changes: bool) -> Kind {
        if !changes {
            return Kind::Fail;
        }
        match self {
            Miss::NotSent(_) | Miss::Refused(_) => Kind::Fail,
            Miss::Lost(_) => Kind::Info,
            Miss::Answered(error) if error.unknown => Kind::Info,
            // A defect may have struck before or after the effect.
            Miss::Answered(error) if matches!(error.class, Class::Unknown | Class::Internal) => Kind::Info,
            Miss::Answered(_) => Kind::Fail,
        }
    }

    /// From a failure of a node's call.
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

    /// Whether the connection is of no more use.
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

/// The way in. One connection at a time; clones share it.
#[derive(Clone, Debug)]
pub struct Door {
    address: String,
    identity: Identity,
    channel: Arc<Mutex<Option<Channel>>>,
}

impl Door {
    /// To `host:port`, as somebody.
    #[must_use]
    pub fn new(address: &str, identity: &Identity) -> Door {
        Door {
            address: address.to_owned(),
            identity: identity.clone(),
            channel: Arc::default(),
        }
    }

    /// Makes one call, and nothing after `within`.
    ///
    /// # Errors
    /// What is known about it.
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

    /// A connection, the one that there is or a new one.
    ///
    /// # Errors
    /// Why there is none.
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

    /// Forgets the connection: the next call makes another.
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
    fn only_what_certainly_had_no_effect_is_a_failure() {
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
