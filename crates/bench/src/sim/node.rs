//! The reconnect loop of a simulated node, and the [`Fleet`] that runs many such nodes.
//!
//! The rules are the agent's: try the last working replica first, move a failed one to the end, and back off with full
//! jitter from 100 ms up to 5 s. Only each node's first attach is throttled, so reconnects after a fault are measured
//! without a limit.

use std::sync::Arc;
use std::time::Duration;

use palyra_testkit::session::{End, EndKind, RetryAfter};
use palyra_testkit::{Identity, Transport};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::below;
use super::board::Board;
use super::bundles::Installer;
use super::session::{Session, register_with};

const FIRST_MS: u64 = 100;
const LAST_MS: u64 = 5_000;
/// A session that lasted this long resets the backoff.
const STEADY: Duration = Duration::from_secs(5);
/// Maximum number of concurrent first attaches.
const RAMP: usize = 48;

/// State shared by the nodes of a fleet.
pub(crate) struct Shared {
    /// The replica that each node is attached to.
    pub(crate) board: Board,
    /// The replicas' addresses for nodes.
    pub(crate) addresses: Vec<String>,
    /// The transport used to connect.
    pub(crate) transport: Transport,
    /// Whether the nodes offer `bundle.install`.
    installs: bool,
    ramp: Semaphore,
}

/// A set of running simulated nodes. Dropping it stops them.
pub(crate) struct Fleet {
    /// State shared by the nodes.
    pub(crate) shared: Arc<Shared>,
    /// The nodes' device ids, by node index.
    pub(crate) device_ids: Vec<String>,
    _nodes: JoinSet<()>,
}

impl Fleet {
    /// Starts a fleet, spread over the replicas, and waits until all are attached.
    pub(crate) async fn start(
        identities: Vec<Identity>,
        addresses: Vec<String>,
        transport: Transport,
        within: Duration,
    ) -> anyhow::Result<Fleet> {
        Fleet::start_with(identities, addresses, transport, within, false).await
    }

    /// Like [`Fleet::start`]. With `installs`, the nodes also install bundles.
    pub(crate) async fn start_with(
        identities: Vec<Identity>,
        addresses: Vec<String>,
        transport: Transport,
        within: Duration,
        installs: bool,
    ) -> anyhow::Result<Fleet> {
        let shared = Arc::new(Shared {
            board: Board::new(identities.len()),
            addresses,
            transport,
            installs,
            ramp: Semaphore::new(RAMP),
        });
        let count = identities.len();
        let device_ids = identities
            .iter()
            .map(|identity| identity.device_id.clone())
            .collect();
        let mut nodes = JoinSet::new();
        for (seat, identity) in identities.into_iter().enumerate() {
            nodes.spawn(live(seat, identity, Arc::clone(&shared)));
        }
        shared.board.await_attached(count, within).await?;
        Ok(Fleet {
            shared,
            device_ids,
            _nodes: nodes,
        })
    }

    /// Returns the nodes' attach state.
    pub(crate) fn board(&self) -> &Board {
        &self.shared.board
    }
}

async fn live(seat: usize, identity: Identity, shared: Arc<Shared>) {
    let mut route = Route::new(seat, shared.addresses.len());
    // Throttle the first attach. The permit is released once the node has attached.
    let mut turn = shared.ramp.acquire().await.ok();
    let mut registered = false;
    loop {
        sleep(route.pause()).await;
        let address = &shared.addresses[route.first()];
        let end = match one_session(&identity, address, &shared, &mut registered).await {
            Ok(session) => {
                turn = None;
                shared.board.attached(seat, session.inner.replica);
                let since = Instant::now();
                let end = session.live(share(seat)).await;
                shared.board.ended(seat);
                route.ended(since.elapsed());
                end
            }
            Err(end) => {
                route.failed();
                end
            }
        };
        match (end.kind, end.retry) {
            // The cluster does not know the node, so register it on the next attempt.
            (EndKind::Unregistered, _) => registered = false,
            (EndKind::Revoked | EndKind::CertificateRejected, _) => break,
            (EndKind::Superseded, _) => {
                shared.board.trouble("superseded");
                break;
            }
            (_, Some(retry)) => route.told = Some(retry),
            (_, None) => shared.board.trouble(&end.reason),
        }
    }
    drop(turn);
}

/// Connects and opens a session. Registers the node if the cluster does not know it.
async fn one_session(
    identity: &Identity,
    address: &str,
    shared: &Shared,
    registered: &mut bool,
) -> Result<Session, End> {
    let connection = identity.connect(address, shared.transport).await?;
    let mut session = match Session::attach(&connection, identity).await {
        Err(end) if end.kind == EndKind::Unregistered && !*registered => {
            register_with(&connection, identity, shared.installs).await?;
            *registered = true;
            Session::attach(&connection, identity).await
        }
        other => other,
    }?;
    session.installer = shared.installs.then(|| Installer::new(connection));
    Ok(session)
}

/// Chooses the next replica and the backoff before connecting to it.
#[derive(Debug)]
struct Route {
    order: Vec<usize>,
    failures: u32,
    flaps: u32,
    told: Option<RetryAfter>,
}

impl Route {
    /// Assigns the first replica round robin by node index. The others follow in random order.
    fn new(seat: usize, replicas: usize) -> Route {
        let first = seat % replicas;
        let mut order: Vec<usize> = (0..replicas).filter(|replica| *replica != first).collect();
        if below(2) == 1 {
            order.reverse();
        }
        order.insert(0, first);
        Route {
            order,
            failures: 0,
            flaps: 0,
            told: None,
        }
    }

    fn first(&self) -> usize {
        self.order[0]
    }

    /// Records that a session closed after `lived`.
    fn ended(&mut self, lived: Duration) {
        self.flaps = if lived >= STEADY {
            0
        } else {
            self.flaps.saturating_add(1)
        };
        self.failures = self.flaps.max(1);
        self.order.rotate_left(1);
    }

    /// Records a failed attempt to open a session.
    fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.order.rotate_left(1);
    }

    fn ceiling_ms(&self) -> u64 {
        match self.failures {
            0 => 0,
            failures => FIRST_MS.saturating_mul(1 << (failures - 1).min(10)).min(LAST_MS),
        }
    }

    /// Returns the next delay: the server's retry hint if there is one (used once), or else a random backoff.
    fn pause(&mut self) -> Duration {
        let ms = match self.told.take() {
            Some(pace) => pace
                .after_ms
                .saturating_add(below(pace.spread_ms.saturating_add(1))),
            None => below(self.ceiling_ms() + 1),
        };
        Duration::from_millis(ms)
    }
}

/// Returns a node's heartbeat phase, from 0 to 1. Phases are evenly spread, and far apart for consecutive nodes.
#[expect(
    clippy::cast_precision_loss,
    reason = "a phase needs no more than a few digits"
)]
fn share(seat: usize) -> f64 {
    (seat as f64 * 0.618_033_988_749).fract()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_node_tries_the_next_replica_after_a_failure() {
        let mut firsts = [0; 3];
        for seat in 0..30 {
            firsts[Route::new(seat, 3).first()] += 1;
        }
        assert_eq!(firsts, [10, 10, 10]);
        let mut route = Route::new(4, 3);
        let mut seen = vec![route.first()];
        for _ in 0..3 {
            route.failed();
            seen.push(route.first());
        }
        assert_eq!(seen[0], seen[3]);
        seen.truncate(3);
        seen.sort_unstable();
        assert_eq!(seen, [0, 1, 2]);
    }

    #[test]
    fn reconnect_backoff_grows_until_a_session_is_stable() {
        let mut route = Route::new(0, 3);
        assert_eq!(route.ceiling_ms(), 0);
        let mut ceilings = Vec::new();
        for _ in 0..8 {
            route.failed();
            ceilings.push(route.ceiling_ms());
        }
        assert_eq!(ceilings, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        route.ended(STEADY);
        assert_eq!(route.ceiling_ms(), 100);
        route.ended(Duration::ZERO);
        route.ended(Duration::ZERO);
        assert_eq!(route.ceiling_ms(), 200);
    }

    #[test]
    fn retry_hint_from_the_server_applies_to_one_reconnect_only() {
        let mut route = Route::new(0, 3);
        route.told = Some(RetryAfter {
            after_ms: 40_000,
            spread_ms: 10,
        });
        let pause = route.pause();
        assert!(
            pause >= Duration::from_secs(40) && pause <= Duration::from_millis(40_010),
            "{pause:?}"
        );
        assert_eq!(route.pause(), Duration::ZERO);
    }

    #[test]
    fn heartbeats_of_simulated_nodes_are_spread_evenly_over_the_interval() {
        let mut tenths = [0; 10];
        for seat in 0..1000 {
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "0 to 9")]
            let tenth = (share(seat) * 10.0) as usize;
            tenths[tenth] += 1;
        }
        assert!(
            tenths.iter().all(|count| (90..=110).contains(count)),
            "{tenths:?}"
        );
    }
}
