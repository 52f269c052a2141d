//! The `revocation` workload: revokes active devices while their certificates are tried at every replica.
//!
//! The first client revokes devices one at a time. A third of the others hold sessions and ping. The rest probe with a
//! new gRPC or QUIC connection and a local call, so that a partitioned replica shows its own view. Checks:
//! `palyra_jepsen_check::revocation`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use palyra_client::new_ulid;
use palyra_proto::journal::v1::StreamEventsRequest;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_testkit::session::{End, EndKind, Session};
use palyra_testkit::{Identity, Transport};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::fleet;
use super::operator::{Asked, Operator, merge};
use super::session::{connect, transport};
use super::{Kind, Workload};
use crate::chance::Chance;
use crate::door::SESSION_TIMEOUT;
use crate::record;
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "revocation",
    does: "devices that are revoked while they talk; certificates shown to every replica all the time",
    usual: &[
        "kill",
        "pause",
        "partition",
        "isolate-until-snapshot",
        "restart",
        "clock:jump",
        "clock:strobe",
        "cert-rotate",
        "disk:stall",
    ],
    make: || Box::new(Revocation::default()),
};

/// Number of devices that are never revoked.
const KEPT: usize = 4;
/// Time between revocations. It is longer if the run would need more than [`REVOKED`] devices.
const PERIOD: Duration = Duration::from_millis(2_500);
/// Maximum number of devices to revoke. Each is paired before the run.
const REVOKED: u32 = 300;
/// How long a device is used for sessions and probes before it is revoked.
const KNOWN: Duration = Duration::from_millis(1_200);
/// How long a revocation waits to be enforced. It is longer than an unreachable replica may keep serving.
const ENFORCE_MS: u32 = 9_000;
/// How long a revoked certificate is probed often. Afterwards it is probed rarely.
const HOT: Duration = Duration::from_secs(15);
/// Number of concurrent sessions per session-holding client.
const SESSIONS: usize = 3;
/// A session is replaced after this long.
const LIFE: Duration = Duration::from_secs(10);
/// The bound on revocation delay: five seconds in which a replica may serve without a quorum, plus one heartbeat.
const BOUND_MS: f64 = 6_000.0;

#[derive(Default)]
struct Revocation {
    pool: Mutex<Pool>,
    streams: AtomicU64,
}

#[derive(Default)]
struct Pool {
    /// Devices that are not revoked. The first [`KEPT`] never will be.
    live: Vec<Identity>,
    /// The device that will be revoked next.
    next: Option<Identity>,
    revoked: Vec<(Identity, Instant)>,
}

impl Pool {
    /// Picks the device whose certificate is probed next.
    fn probed(&self, chance: &mut Chance) -> Option<Identity> {
        let hot: Vec<&Identity> = self
            .revoked
            .iter()
            .filter(|(_, at)| at.elapsed() < HOT)
            .map(|(identity, _)| identity)
            .collect();
        match chance.below(100) {
            0..20 if self.next.is_some() => self.next.clone(),
            20..70 if !hot.is_empty() => Some((*chance.one(&hot)).clone()),
            70..75 if !self.revoked.is_empty() => Some(chance.one(&self.revoked).0.clone()),
            _ => {
                let kept = &self.live[..self.live.len().min(KEPT)];
                (!kept.is_empty()).then(|| chance.one(kept).clone())
            }
        }
    }
}

#[async_trait]
impl Workload for Revocation {
    fn name(&self) -> &'static str {
        "revocation"
    }

    /// Keeps the Raft log very short. This workload writes little, so a longer log would not be purged during a fault.
    fn settings(&self) -> &'static str {
        "[raft]\nsnapshot_entries = 100\nlog_entries = 20\n"
    }

    fn floors(&self) -> &'static [&'static str] {
        &["probe", "ping"]
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        let wanted = run.settings.time.as_millis() / period(run).as_millis() + 2;
        let count = usize::try_from(wanted)? + KEPT;
        let mut machines = Vec::new();
        for number in 1..=count {
            machines.push(fleet::pair(&run.cluster, &format!("d{number}")).await?);
        }
        let mut live = Vec::new();
        for fleet::Machine { identity, name, .. } in machines {
            let at = run.cluster.replicas().first().copied().unwrap_or(1);
            let failed = || format!("{name} can't register");
            let connection = connect(run, &identity, at, Transport::Grpc)
                .await
                .with_context(failed)?;
            let registered = identity.register(&connection, identity.registration(Vec::new()));
            registered.await.with_context(failed)?;
            live.push(identity);
        }
        self.pool.lock().await.live = live;
        Ok(())
    }

    /// An isolated replica keeps serving for five seconds, so partitions must last longer than that.
    fn interval(&self) -> Duration {
        Duration::from_secs(15)
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        match number {
            0 => self.revoke(run).await,
            _ if number % 3 == 1 => self.hold(run, number).await,
            _ => self.probe(run, number).await,
        }
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        // After ten seconds, every replica must accept the live devices and reject the revoked ones.
        sleep(Duration::from_secs(10)).await;
        let mut process = run.record.process();
        let pool = self.pool.lock().await;
        for at in run.cluster.replicas() {
            for identity in pool.live.iter().take(KEPT) {
                probe(run, &mut process, identity, at, Transport::Grpc).await;
            }
            for (identity, _) in pool.revoked.iter().rev().take(20) {
                probe(run, &mut process, identity, at, Transport::Grpc).await;
            }
        }
        Ok(())
    }

    fn bounds(&self) -> BTreeMap<String, f64> {
        let bounds = [
            ("revoked_ms", BOUND_MS),
            ("alone_ms", BOUND_MS),
            ("open_ms", 10_000.0),
        ];
        bounds.map(|(name, ms)| (name.to_owned(), ms)).into()
    }
}

impl Revocation {
    /// Revokes one device after the other.
    async fn revoke(&self, run: &Arc<Run>) -> Result<()> {
        let mut operator = Operator::new(run, "revoker")?;
        while run.is_loading() {
            let next = {
                let mut pool = self.pool.lock().await;
                if pool.live.len() <= KEPT {
                    return Ok(());
                }
                let next = pool.live.swap_remove(KEPT);
                pool.next = Some(next.clone());
                next
            };
            tokio::select! {
                () = sleep(KNOWN) => {},
                () = run.load_ended() => return Ok(()),
            }
            let began = Instant::now();
            {
                let mut pool = self.pool.lock().await;
                pool.next = None;
                pool.revoked.push((next.clone(), began));
            }
            revoke_one(&mut operator, &next.device_id).await;
            operator.roam(false);
            tokio::select! {
                () = tokio::time::sleep_until(began + period(run) - KNOWN) => {},
                () = run.load_ended() => return Ok(()),
            }
        }
        Ok(())
    }

    /// Repeatedly tries certificates at random replicas.
    async fn probe(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let mut chance = run.chance(&format!("prober {number}"));
        let mut process = run.record.process();
        while run.is_loading() {
            let identity = self.pool.lock().await.probed(&mut chance).context("no devices")?;
            let members = run.cluster.replicas();
            ensure!(!members.is_empty(), "there is no replica");
            let at = *chance.one(&members);
            let way = transport(&mut chance, 30);
            probe(run, &mut process, &identity, at, way).await;
            run.pace(&mut chance).await;
        }
        Ok(())
    }

    /// Holds sessions, several at a time.
    async fn hold(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let mut chance = run.chance(&format!("holder {number}"));
        let mut sessions: JoinSet<()> = JoinSet::new();
        while run.is_loading() {
            while sessions.len() < SESSIONS {
                let pool = self.pool.lock().await;
                let identity = match &pool.next {
                    Some(next) if chance.percent(60) => next.clone(),
                    _ => chance.one(&pool.live).clone(),
                };
                drop(pool);
                let at = run.pick(&mut chance, None);
                let way = transport(&mut chance, 50);
                let stream = self.streams.fetch_add(1, Ordering::Relaxed);
                sessions.spawn(hold_one(Arc::clone(run), identity, at, way, stream));
            }
            tokio::select! {
                ended = sessions.join_next() => ended.transpose().context("a session panicked")?.unwrap_or_default(),
                () = run.load_ended() => {},
            }
        }
        while let Some(ended) = sessions.join_next().await {
            ended.context("a session panicked")?;
        }
        Ok(())
    }
}

/// Returns the time between revocations, so that the devices last for the whole run.
fn period(run: &Run) -> Duration {
    PERIOD.max(run.settings.time / REVOKED)
}

async fn revoke_one(operator: &mut Operator, device: &str) {
    let request = new_ulid();
    let send = wire::RevokeDeviceRequest {
        request_id: request.clone(),
        device_id: device.to_owned(),
        reason: "jepsen".to_owned(),
        wait_ms: ENFORCE_MS,
    };
    let mut asked = Asked::change("revoke", json!({"device": device}), &request);
    asked.within = Duration::from_millis(u64::from(ENFORCE_MS) + 2_000);
    let revoked = operator.insist(
        asked,
        Duration::from_secs(20),
        |channel| async { FleetServiceClient::new(channel).revoke_device(send.clone()).await },
        |done: &wire::RevokeDeviceResponse| {
            let pending: Vec<String> = done.pending.iter().map(|id| format!("r{id}")).collect();
            (
                json!({"enforced": pending.is_empty(), "pending": pending}),
                done.index,
            )
        },
    );
    drop(revoked.await);
}

/// Connects with a certificate, makes a call that the replica serves locally, and records the result.
async fn probe(run: &Run, process: &mut record::Process, identity: &Identity, at: u64, way: Transport) {
    let how = if way == Transport::Quic { "quic" } else { "grpc" };
    let value = json!({"device": identity.device_id, "how": how});
    let call = process.invoke("probe", value.clone(), Some(&format!("r{at}")), None);
    let answer = try_certificate(run, identity, at, way).await;
    process.end(call, answered(value, answer.err()));
}

/// Opens a new connection and the device's event feed. Returns why that failed, if it did.
pub(super) async fn try_certificate(
    run: &Run,
    identity: &Identity,
    at: u64,
    way: Transport,
) -> Result<(), End> {
    let connection = connect(run, identity, at, way).await?;
    let events = wire::NodeEventsRequest {
        device_id: identity.device_id.clone(),
        events: Some(StreamEventsRequest::default()),
    };
    // A QUIC call opens before the replica accepts it, so wait for the first message.
    let first = async {
        let mut feed = connection.events(events).await?;
        feed.message().await
    };
    match timeout(SESSION_TIMEOUT, first).await {
        Ok(Ok(Some(_))) => Ok(()),
        Ok(Ok(None)) => Err(End::lost("the feed ended")),
        Ok(Err(failure)) => Err(End::from(failure)),
        Err(_) => Err(End::lost("no answer")),
    }
}

/// Builds the history record of a probe.
fn answered(value: Value, refused: Option<End>) -> record::End {
    match refused {
        None => record::End::ok(merge(value, &json!({"accepted": true}))),
        Some(end) if end.kind == EndKind::Lost => record::End::info(value, end.reason),
        Some(end) => {
            let mut told = json!({"accepted": false, "reason": reason(&end)});
            if end.kind == EndKind::Revoked {
                told["why"] = end.reason.into();
            }
            record::End::ok(merge(value, &told))
        }
    }
}

/// Returns the reason that the history records. The checker looks for the exact text `revoked`.
fn reason(end: &End) -> String {
    match end.kind {
        EndKind::Revoked => "revoked".to_owned(),
        _ => end.reason.clone(),
    }
}

/// Opens one session and pings it until it closes or is replaced.
async fn hold_one(run: Arc<Run>, identity: Identity, at: u64, way: Transport, stream: u64) {
    let node = format!("r{at}");
    let opened = async {
        let connection = connect(&run, &identity, at, way).await?;
        let session = identity.attach(&connection).await?;
        Ok::<_, End>((connection, session))
    };
    let (mut stream_process, mut process) = (run.record.process(), run.record.process());
    let value = json!({"device": identity.device_id, "stream": stream});
    let Ok((_connection, mut session)) = opened.await else {
        // The probes record rejections. Here, only avoid a tight loop.
        sleep(Duration::from_millis(300)).await;
        return;
    };
    let open = stream_process.invoke("stream", value.clone(), Some(&node), None);
    let until = Instant::now() + LIFE;
    let end = loop {
        if Instant::now() >= until || !run.is_loading() {
            break "left".to_owned();
        }
        let call = process.invoke("ping", value.clone(), Some(&node), None);
        let answer = ping(&mut session).await;
        let refused = answer.err();
        process.end(call, answered(value.clone(), refused.clone()));
        if let Some(end) = refused {
            break reason(&end);
        }
        sleep(session.interval.min(Duration::from_millis(400))).await;
    };
    stream_process.end(open, record::End::ok(merge(value, &json!({"end": end}))));
}

async fn ping(session: &mut Session) -> Result<(), End> {
    let sequence = session.heartbeat().await?;
    let until = Instant::now() + SESSION_TIMEOUT;
    while Instant::now() < until {
        match session.next(until - Instant::now()).await? {
            Some(Heard::Heartbeat(answer)) if answer.sequence >= sequence => return Ok(()),
            _ => {}
        }
    }
    Err(End::lost("no answer to a heartbeat"))
}
