//! A [`Device`] that holds open connections, and attempts to use its certificate after revocation.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use palyra_client::Connection;
use palyra_client::error::Failure;
use palyra_testkit::session::End;
use palyra_testkit::{Identity, Transport};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::netns::Inside;
use crate::sim::session::{Session, register};
use crate::sim::watched::{Closed, dial, end_of};

/// How often to probe a QUIC connection after its session has closed.
const LOOK: Duration = Duration::from_millis(1);
/// Timeout for one attempt to use a certificate at a replica.
const TRY: Duration = Duration::from_secs(20);

/// A device and its open connections.
pub(super) struct Device {
    /// The device's identity.
    pub(super) identity: Identity,
    /// The device's sockets to replicas that are not partitioned.
    pub(super) sockets: Sockets,
    /// The device's socket to the replica that will be partitioned.
    pub(super) cut_off: Sockets,
    /// Signals when the device's session closed.
    pub(super) session: Sockets,
    tasks: Vec<AbortHandle>,
}

/// Close notifications for a set of connections or sessions.
#[derive(Default)]
pub(super) struct Sockets(Vec<Closed>);

impl Sockets {
    /// Waits until all sockets have closed. Returns the time of the last close.
    pub(super) async fn last_end(&self) -> Instant {
        let mut last = None;
        for closed in &self.0 {
            last = last.max(Some(end_of(closed).await));
        }
        last.unwrap_or_else(Instant::now)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Device {
    /// Creates a device with no connections.
    pub(super) fn new(identity: Identity) -> Device {
        Device {
            identity,
            sockets: Sockets::default(),
            cut_off: Sockets::default(),
            session: Sockets::default(),
            tasks: Vec::new(),
        }
    }

    /// Opens a session and keeps it alive. If `inside` is given, connects from within that network namespace.
    pub(super) async fn hold_session(&mut self, address: &str, inside: Option<&Inside>) -> Result<()> {
        let (identity, address) = (self.identity.clone(), address.to_owned());
        let begin = async move {
            let (connection, closed) = dial(&address, &identity.tls).await.map_err(End::lost)?;
            let session = Session::open(&connection, &identity).await?;
            let (tell, ended) = watch::channel(None);
            // Keep the connection after the session closes, so that its own close time is measured too.
            let living = tokio::spawn(async move {
                session.live(0.5).await;
                tell.send_replace(Some(Instant::now()));
                std::future::pending::<()>().await;
                drop(connection);
            });
            Ok::<_, End>((closed, ended, living.abort_handle()))
        };
        let begun = place(inside, begin).await?;
        let (closed, ended, task) = begun.context("no session")?;
        let sockets = if inside.is_some() {
            &mut self.cut_off
        } else {
            &mut self.sockets
        };
        sockets.0.push(closed);
        self.session.0.push(ended);
        self.tasks.push(task);
        Ok(())
    }

    /// Opens a QUIC session and keeps it alive. A health request that fails with `Lost` marks the connection as closed.
    pub(super) async fn hold_quic_session(&mut self, address: &str) -> Result<()> {
        let failed = || format!("no session over QUIC at {address}");
        let connection = self
            .identity
            .connect(address, Transport::Quic)
            .await
            .with_context(failed)?;
        let session = Session::open(&connection, &self.identity)
            .await
            .with_context(failed)?;
        let ((tell, ended), (tell_closed, closed)) = (watch::channel(None), watch::channel(None));
        let living = tokio::spawn(async move {
            session.live(0.5).await;
            tell.send_replace(Some(Instant::now()));
            if let Connection::Quic(quic) = &connection {
                while !matches!(quic.health().await, Err(Failure::Lost { .. })) {
                    tokio::time::sleep(LOOK).await;
                }
            }
            tell_closed.send_replace(Some(Instant::now()));
            std::future::pending::<()>().await;
        });
        self.sockets.0.push(closed);
        self.session.0.push(ended);
        self.tasks.push(living.abort_handle());
        Ok(())
    }

    /// Opens an idle connection.
    pub(super) async fn hold_connection(&mut self, address: &str) -> Result<()> {
        let (connection, closed) = dial(address, &self.identity.tls)
            .await
            .map_err(|cause| anyhow!("no connection to {address}: {cause}"))?;
        let held = tokio::spawn(async move {
            std::future::pending::<()>().await;
            drop::<Connection>(connection);
        });
        self.sockets.0.push(closed);
        self.tasks.push(held.abort_handle());
        Ok(())
    }
}

async fn place<T: Send + 'static>(
    inside: Option<&Inside>,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T> {
    match inside {
        Some(inside) => inside.run(work).await,
        None => Ok(work.await),
    }
}

/// The outcome of an attempt to use a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tried {
    /// The replica accepted the certificate.
    Accepted,
    /// The replica rejected the certificate, with this reason.
    Refused(String),
    /// The replica could not be reached.
    Unreachable(String),
}

/// Tries to register and to attach with a certificate over QUIC.
pub(super) async fn try_over_quic(identity: &Identity, address: &str) -> Tried {
    let tried = timeout(TRY, async {
        match identity.connect(address, Transport::Quic).await {
            Ok(connection) => calls(&connection, identity).await,
            Err(end) if !end.is_denied() => of_dial(&end.reason),
            Err(end) => Tried::Refused(format!("{end:?}")),
        }
    });
    tried
        .await
        .unwrap_or_else(|_| Tried::Unreachable(format!("no answer within {} s", TRY.as_secs())))
}

async fn calls(connection: &Connection, identity: &Identity) -> Tried {
    let registered = register(connection, identity).await;
    let attached = Session::attach(connection, identity).await.map(|_| ());
    of_calls(registered, attached)
}

/// Tries to register and to attach with a certificate over gRPC, from the namespace `inside` if given.
pub(super) async fn try_certificate(
    identity: &Identity,
    address: &str,
    inside: Option<&Inside>,
) -> Result<Tried> {
    let (identity, address) = (identity.clone(), address.to_owned());
    let work = async move {
        let tried = timeout(TRY, async {
            let (connection, _closed) = match dial(&address, &identity.tls).await {
                Ok(connected) => connected,
                Err(cause) => return of_dial(&cause),
            };
            calls(&connection, &identity).await
        });
        tried
            .await
            .unwrap_or_else(|_| Tried::Unreachable(format!("no answer within {} s", TRY.as_secs())))
    };
    place(inside, work).await
}

/// Classifies a connection error: `Unreachable` if the replica was not reached, otherwise `Refused`.
fn of_dial(cause: &str) -> Tried {
    let absent = ["refused", "unreachable", "timed out", "within", "route"];
    if absent.iter().any(|word| cause.to_lowercase().contains(word)) {
        return Tried::Unreachable(cause.to_owned());
    }
    Tried::Refused(cause.to_owned())
}

/// Classifies two call results: the certificate was accepted if either call succeeded.
fn of_calls(registered: Result<(), End>, attached: Result<(), End>) -> Tried {
    match (registered, attached) {
        (Ok(()), _) | (_, Ok(())) => Tried::Accepted,
        (Err(first), Err(_)) => Tried::Refused(format!("{first:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_replica_does_not_count_as_rejecting_the_certificate() {
        assert!(matches!(
            of_dial("Connection refused (os error 111)"),
            Tried::Unreachable(_)
        ));
        assert!(matches!(
            of_dial("no connection within 10 s"),
            Tried::Unreachable(_)
        ));
        assert!(matches!(
            of_dial("received fatal alert: CertificateRevoked"),
            Tried::Refused(_)
        ));
    }

    #[test]
    fn certificate_counts_as_accepted_if_any_call_succeeds() {
        let refused = || Err(End::new(palyra_testkit::session::EndKind::Revoked, "E0304"));
        assert_eq!(of_calls(refused(), Ok(())), Tried::Accepted);
        assert_eq!(of_calls(Ok(()), refused()), Tried::Accepted);
        assert!(matches!(of_calls(refused(), refused()), Tried::Refused(_)));
    }
}
