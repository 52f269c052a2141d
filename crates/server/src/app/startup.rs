//! Starts a replica from its configuration, supervises its tasks, and shuts it down.
//!
//! Startup order: lock, keys, ports, database, Raft, peer listener, bootstrap, control plane, client listeners.
//! Shutdown order: leadership, sessions, client listeners, Raft. Nothing is written until the data directory is known
//! to be this replica's, ports are bound before the database is opened, and no client is served before Raft is up.

mod serving;

use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use palyra_control::{Control, ControlConfig, Keys, Limits as ControlLimits, Timings};
use palyra_pki::{TrustDomain, layout};
use palyra_replica::transport::AddressBook;
use palyra_replica::{PeerTransport, Replica, ReplicaConfig};
use palyra_state::Id;
use palyra_storage::{Engine, Options, RocksEngine};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::app::{self_check, systemd};
use crate::base::config::Config;
use crate::base::exit::{Code, Failure, engine_failure, open_failure};
use crate::base::open_files;
use crate::data_dir::expired_ca;
use crate::data_dir::files::{self, DataDirLock, ReplicaFiles};
use crate::data_dir::kek::KekStore;
use crate::data_dir::key_store::{self, FileKeyStore};
use crate::handlers::{api, ports, quic};
use crate::net::door::Door;
use crate::net::listener::Stop;
use crate::net::public;
use crate::net::sockets::{self, Sockets};
use crate::net::tls::Tls;
use crate::services::blobs::Store;
use crate::services::{backup, predecessor, recover, registration, reset_time};
use crate::telemetry::health::{self, Disk};
use crate::telemetry::metered::{Meter, Metered};
use crate::telemetry::observe::Observer;
use crate::telemetry::quic_meter;
use serving::Serving;

/// The timeout for transferring leadership during shutdown.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How long shutdown waits for other threads to release the database.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often shutdown checks whether the database has been released.
const RELEASE_POLL: Duration = Duration::from_millis(2);
/// How long shutdown waits for connections to close after their users have stopped.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps the database open until the main thread closes it. If another thread closed it during process exit, RocksDB
/// would use static variables that are already destroyed, and abort.
#[derive(Default)]
pub(crate) struct Database(OnceLock<Arc<dyn Engine>>);

impl Database {
    /// Closes the database once all other threads have released it, or gives up after a timeout.
    pub(crate) fn close(self) {
        let Some(engine) = self.0.into_inner() else {
            return;
        };
        let waited = palyra_platform::Stopwatch::start();
        while Arc::strong_count(&engine) > 1 {
            if waited.elapsed() > RELEASE_TIMEOUT {
                tracing::warn!(
                    "the database is still in use and is not closed; the next start recovers it as after a crash"
                );
                return;
            }
            std::thread::sleep(RELEASE_POLL);
        }
    }
}

/// Runs `palyrad run`: serves until a stop signal or a fatal error.
pub(crate) async fn run(config: Config, path: &Path, database: &Database) -> Result<(), Failure> {
    open_files::provide(&config.limits);
    for warning in config.public_warnings() {
        tracing::warn!("{warning}");
    }
    let mut signals = Signals::new()?;
    // Register early, so that a SIGHUP during startup is queued until the replica is serving.
    let hangup = signal(SignalKind::hangup()).map_err(anyhow::Error::from)?;
    let mut running = tokio::select! {
        started = start(&config, database) => started?,
        name = signals.next() => {
            tracing::info!(signal = name, "received a stop signal during startup");
            return Ok(());
        }
    };
    // Ignore write errors: the parent process may have closed our standard output.
    let _ = writeln!(std::io::stdout(), "{}", running.ready_line(&config));
    let beside = [
        tokio::spawn(config.clone().follow(path.to_owned(), hangup)),
        tokio::spawn(systemd::report(running.replica.clone())),
        tokio::spawn(self_check::run(
            config.clone(),
            path.to_owned(),
            Arc::clone(&running.watch.database),
            running.keks.clone(),
            running.control.clone(),
        )),
    ]
    .map(AbortOnDropHandle::new);
    let ended = running.wait(&mut signals).await;
    drop(beside);
    systemd::notify("STOPPING=1\nSTATUS=stopping");
    tokio::select! {
        () = running.stop(&config.replica.data_dir) => {}
        () = tokio::time::sleep(config.timers.shutdown.get()) => {
            tracing::warn!("shutdown exceeded timers.shutdown; exiting now");
        }
        name = signals.next() => tracing::warn!(signal = name, "received a second stop signal; exiting now"),
    }
    ended
}

/// A running replica and the handles needed to stop it.
struct Running {
    /// Whether the HTTP API is served.
    has_api: bool,
    keks: KekStore,
    control: Control,
    replica: Replica,
    /// Stops the listeners for clients.
    stop: Stop,
    /// Stops the listeners for other replicas and health checks, which are stopped last.
    stop_peers: Stop,
    tasks: TaskTracker,
    /// The first fatal error, if any.
    failed: watch::Receiver<Option<Failure>>,
    watch: health::Watch,
    _lock: DataDirLock,
}

async fn start(config: &Config, database: &Database) -> Result<Running, Failure> {
    let dir = &config.replica.data_dir;
    let lock = DataDirLock::claim(dir)?;
    backup::refuse_fenced(dir)?;
    let mut files = ReplicaFiles::load(config)?;
    expired_ca::renew_if_invalid(config, &mut files)?;
    let tls = Arc::new(tls_of(config, &files)?);
    let mut sockets = Sockets::bind(config).await?;
    let book = AddressBook::cached(dir.join(layout::PEERS));
    let transport = ports::transport(&tls, &book);
    let (fail, failed) = watch::channel(None);
    let (replica, meter, disk, watch) = open_replica(config, database, transport, fail.clone()).await?;
    let keks = files.keks.clone();
    let kek = keks.own();
    let control = start_control(config, files, &tls, &replica)?;
    let blobs = Store::start(config, &control, &replica, &tls, &book).await;

    let (stop, stop_peers) = (Stop::default(), Stop::default());
    let serving = Serving::new(fail);
    let (tunnels, routing) = public::serve(config, &mut sockets, &control, &stop);
    let socket = sockets.peers;
    let peers = ports::serve_peers(config, &tls, socket, &replica, &control, &blobs, &stop_peers);
    serving.run("the listener for replicas", &stop_peers, peers);
    replica.start();
    serving.supervise(
        "the replica's consistency monitor",
        registration::watch_stop_reason(replica.clone(), control.clone(), stop.clone()),
    );
    bootstrap(dir, &replica).await?;

    let door = Door::new(control.clone(), sockets::limits(config));
    let served = ports::serve_node(config, &tls, sockets.node, &door, &disk, &stop)?;
    serving.run("the listener for nodes and operators", &stop, served);
    let quic_meter = Arc::new(quic_meter::Meter::default());
    if let Some(socket) = sockets.quic {
        let served = quic::serve(config, &tls, &kek, socket, &door, &quic_meter, &stop)?;
        serving.run("the QUIC listener", &stop, served);
    }
    let has_api = sockets.http.is_some();
    if let Some(socket) = sockets.http {
        let served = api::listen(config, &tls, socket, tunnels, &control, &blobs, &stop)?;
        serving.run("the HTTP API", &stop, served);
    }
    let enrolling = ports::serve_enrol(config, &tls, sockets.enrol, &control, &stop);
    serving.run("the enrolment listener", &stop, enrolling);
    serving.run("the public port", &stop, routing);
    let source = health::source(&control, &replica, meter, quic_meter, disk, Arc::clone(&tls));
    let told = Observer::new(config, &tls, &control, &replica, source).serve(sockets.metrics, &stop_peers);
    serving.run("the metrics listener", &stop_peers, told);
    serving.supervise(
        "address registration",
        registration::maintain_addresses(config, has_api, replica.clone(), book, stop.gently.clone()),
    );
    let background = background_tasks(config, &replica, &control, tls, blobs, &stop);
    serving.supervise("the background tasks", background);
    Ok(Running {
        has_api,
        keks,
        control,
        replica,
        stop,
        stop_peers,
        tasks: serving.tasks,
        failed,
        watch,
        _lock: lock,
    })
}

/// Runs the background tasks until shutdown: Raft status logging, certificates, backups, schedules, model calls, tasks,
/// the search index, blobs, admin recovery, the comparison of clocks, the reset of log time, and the search for a
/// predecessor.
fn background_tasks(
    config: &Config,
    replica: &Replica,
    control: &Control,
    tls: Arc<Tls>,
    blobs: Arc<Store>,
    stop: &Stop,
) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
    let replica = replica.clone();
    let control = control.clone();
    let stop = stop.gently.clone();
    let dir = &config.replica.data_dir;
    let recovering = recover::serve(dir.to_path_buf(), control.clone(), replica.clone());
    let resetting = Box::pin(reset_time::serve(dir.clone(), control.clone(), replica.clone()));
    let backing_up = Box::pin(backup::serve(config, &control, &replica));
    control.call_providers_with(crate::services::providers::client());
    control.notify_with(Arc::new(crate::services::receivers::Http::default()));
    let extras = Box::pin(control.clone().run_extras());
    let indexing = crate::services::search::serve(dir, &config.search, &control, replica.clone());
    let every = config.timers.predecessor_check.get();
    let looking = Box::pin(predecessor::look_for(
        replica.clone(),
        control.clone(),
        Arc::clone(&tls),
        every,
    ));
    let telling = registration::log_raft_changes(replica);
    let announcing = registration::announce_certificate(control.clone(), Arc::clone(&tls));
    let all = async move {
        tokio::join!(
            telling,
            announcing,
            recovering,
            resetting,
            looking,
            backing_up,
            indexing,
            extras,
            Box::pin(blobs.keep()),
            Box::pin(control.clone().compare_clocks()),
            tls.renew_forever(|| control.clock_problem().is_some())
        )
    };
    async move {
        Box::pin(stop.run_until_cancelled(all)).await;
        Ok(())
    }
}

fn start_control(
    config: &Config,
    files: ReplicaFiles,
    tls: &Arc<Tls>,
    replica: &Replica,
) -> Result<Control, Failure> {
    let settings = control_config(config)?;
    let keys = keys_of(&files)?;
    let key_store = FileKeyStore::new(config, &files.trust, Arc::clone(tls), files.keks);
    Ok(Control::start_with(
        settings,
        replica.clone(),
        keys,
        Arc::new(key_store),
    ))
}

/// Opens the database and the replica, and starts the disk monitor.
async fn open_replica(
    config: &Config,
    database: &Database,
    transport: Arc<dyn PeerTransport>,
    fail: watch::Sender<Option<Failure>>,
) -> Result<(Replica, Arc<Meter>, Arc<Disk>, health::Watch), Failure> {
    let dir = &config.replica.data_dir;
    let (meter, disk) = (Arc::new(Meter::default()), Arc::new(Disk::default()));
    let opened = open_engine(dir, &meter).await?;
    let engine = Arc::clone(&opened.engine);
    // This cannot fail, because a process opens only one database.
    let _ = database.0.set(Arc::clone(&engine));
    let watch = health::start_monitor(opened, dir, &disk, fail, config.timers.shutdown.get())?;
    let replica = Replica::open(replica_config(config)?, engine, transport).await;
    let replica = replica.map_err(|error| open_failure(&error))?;
    files::mark_started(dir)?;
    crate::data_dir::watermark::check(dir, *replica.applied().borrow(), config.restored)?;
    Ok((replica, meter, disk, watch))
}

fn keys_of(files: &ReplicaFiles) -> Result<Keys, Failure> {
    Ok(Keys {
        authority: key_store::copy(&files.authority)?,
        kek: files.keks.own(),
    })
}

impl Running {
    fn ready_line(&self, config: &Config) -> String {
        let listens = config.listen_addresses();
        let public = match listens.public.as_str() {
            "" => String::new(),
            address => format!(" public={address}"),
        };
        format!(
            "palyrad ready replica={} node={} enrol={} peers={} metrics={} quic={} http={}{public}",
            self.replica.id(),
            listens.node,
            listens.enrol,
            listens.peers,
            listens.metrics,
            or_off(&listens.quic),
            or_off(if self.has_api { &listens.http } else { "" }),
        )
    }

    /// Waits for a stop signal or a fatal error.
    async fn wait(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        tokio::select! {
            name = signals.next() => {
                tracing::info!(signal = name, "stopping");
                Ok(())
            }
            failed = self.failed.wait_for(Option::is_some) => {
                let failure = failed.ok().and_then(|failure| failure.clone());
                Err(failure.unwrap_or_else(|| Failure::new(Code::Internal, "a listener stopped")))
            }
        }
    }

    /// Shuts down gracefully, transferring leadership and sessions before closing the listeners.
    async fn stop(self, dir: &Path) {
        if self.replica.leads() {
            match tokio::time::timeout(HAND_OVER, self.replica.transfer_leader(None)).await {
                Ok(Ok(())) => tracing::info!("handed the leadership over"),
                Ok(Err(error)) => tracing::info!(%error, "the leadership was not handed over"),
                Err(_) => tracing::info!("the leadership transfer timed out"),
            }
        }
        self.control.shutdown().await;
        tracing::debug!("sessions have ended");
        self.stop.gently.cancel();
        let applied = *self.replica.applied().borrow();
        self.replica.shutdown().await;
        crate::data_dir::watermark::raise(dir.to_owned(), applied).await;
        tracing::debug!("the replica has stopped");
        self.stop_peers.gently.cancel();
        self.stop.now.cancel();
        self.stop_peers.now.cancel();
        self.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::debug!("some connections are still open at exit");
        }
    }
}

fn or_off(address: &str) -> &str {
    if address.is_empty() { "off" } else { address }
}

/// The signals that stop the process: SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> Result<Signals, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Code::Internal, format!("cannot install signal handlers: {error}"))
            })
        };
        Ok(Signals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

pub(crate) fn tls_of(config: &Config, files: &ReplicaFiles) -> Result<Tls, Failure> {
    files::refuse_early(
        &config.replica.data_dir,
        &files.authority,
        palyra_platform::wall_ms(),
    )?;
    let authority = Arc::new(key_store::copy(&files.authority)?);
    let tls = Tls::with_certificates(
        authority,
        files.own.clone(),
        files.trust.clone(),
        config.replica.id,
        config.host_names(),
        config.certificates.replica_validity.get(),
    );
    tls.map_err(|error| {
        let path = config.replica.data_dir.join(layout::AUTHORITY_CERT);
        let next = "check this machine's clock, and that the certificate belongs to this replica and cluster";
        Failure::new(
            Code::Auth,
            format!("cannot use {}: {error:#}; {next}", path.display()),
        )
    })
}

async fn open_engine(dir: &Path, meter: &Arc<Meter>) -> Result<health::OpenDatabase, Failure> {
    files::refuse_lost_database(dir)?;
    let path = dir.join(layout::DB);
    files::make_private_dir(&path)?;
    // Opening replays the write-ahead log, which can take seconds.
    let opened = tokio::task::spawn_blocking(move || RocksEngine::open(&path, Options::default())).await;
    let engine = opened.map_err(anyhow::Error::from)?.map_err(engine_failure)?;
    engine.watch_files().map_err(engine_failure)?;
    Ok(health::OpenDatabase {
        monitor: engine.monitor(),
        meter: Arc::clone(meter),
        engine: Arc::new(Metered::new(engine, Arc::clone(meter))),
    })
}

/// Checks what a start builds from the configuration and the replica's files, without starting anything.
pub(crate) fn check_settings(config: &Config, files: &ReplicaFiles) -> Result<(), Failure> {
    files.keks.check_sealed_keys()?;
    let tls = tls_of(config, files)?;
    if !config.listen_addresses().http.is_empty() {
        api::check(config, &tls)?;
    }
    replica_config(config)?;
    control_config(config)?;
    Ok(())
}

fn cluster_id(config: &Config) -> Result<Id, Failure> {
    let text = &config.replica.cluster_id;
    Id::parse(text)
        .ok_or_else(|| Failure::new(Code::Usage, format!("replica.cluster_id: {text:?} is not a ULID")))
}

pub(crate) fn replica_config(config: &Config) -> Result<ReplicaConfig, Failure> {
    let group = Id::parse(config.replica.present_id())
        .ok_or_else(|| Failure::new(Code::Usage, "replica.restored_as is not a ULID"))?;
    let mut replica = ReplicaConfig::new(config.replica.id, group);
    replica.restored = config.restored;
    replica.timing.heartbeat = config.raft.heartbeat.get();
    replica.timing.election_min = config.raft.election_min.get();
    replica.timing.election_max = config.raft.election_max.get();
    replica.compaction.snapshot_every = config.raft.snapshot_entries.get();
    replica.compaction.keep = config.raft.log_entries.get();
    // Cap the purge batch size at `keep`, because a larger batch would delay purging.
    replica.compaction.purge_batch = replica.compaction.purge_batch.min(replica.compaction.keep);
    Ok(replica)
}

fn control_config(config: &Config) -> Result<ControlConfig, Failure> {
    let timings = Timings {
        max_staleness: config.timers.max_staleness.get(),
        replica_lost_after: config.timers.replica_lost_after.get(),
        replace_after: config.timers.replace_after.get(),
        suspect_for: config.timers.suspect_for.get(),
        lost_after: Some(config.timers.lost_after.get()).filter(|span| !span.is_zero()),
        drain: config.timers.drain.get(),
        balance_after: Some(config.timers.balance_after.get()).filter(|span| !span.is_zero()),
        node_validity: config.certificates.node_validity.get(),
        operator_validity: config.certificates.operator_validity.get(),
        ..config.timers.heartbeats()
    };
    timings
        .check()
        .map_err(|error| Failure::new(Code::Usage, error))?;
    let domain = TrustDomain::new(&config.replica.trust_domain).map_err(anyhow::Error::from)?;
    Ok(ControlConfig {
        replica_id: config.replica.id,
        cluster_id: cluster_id(config)?,
        trust_domain: domain,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pinned_level: config.upgrade.pinned_level(),
        timings,
        limits: control_limits(config),
    })
}

fn control_limits(config: &Config) -> ControlLimits {
    let defaults = ControlLimits::default();
    let sessions = config.limits.sessions.len();
    ControlLimits {
        sessions,
        // A node may reconnect before its old connection times out, and operators need connections too.
        connections: defaults.connections.max(2 * sessions + 1_024),
        // Each agent reads the event feed beside its session.
        readers: defaults.readers.max(sessions + 4_000),
        attaches: config.limits.attaches.len(),
        attach_queue: config.limits.attach_queue.len(),
        connect_rate: u32::try_from(config.limits.connect_rate.get()).unwrap_or(u32::MAX),
        ..defaults
    }
}

/// Bootstraps the cluster if the data directory still contains the genesis file.
async fn bootstrap(dir: &Path, replica: &Replica) -> Result<(), Failure> {
    let path = dir.join(layout::GENESIS);
    if !path.exists() {
        return Ok(());
    }
    let bytes = files::read(&path)?;
    let genesis = palyra_state::decode(&bytes).map_err(|error| {
        Failure::new(
            Code::Precondition,
            format!(
                "{}: {error}; run `palyra cluster init --data-dir DIR` again",
                path.display()
            ),
        )
    })?;
    palyra_control::found(replica, genesis).await.map_err(|error| {
        let next = "if the cluster already runs elsewhere, remove the file; otherwise run `palyra cluster init \
            --data-dir DIR` with a new directory";
        let what = format!("{}: cannot bootstrap the cluster: {error}", path.display());
        match error.is_retryable() {
            true => Failure::new(Code::Internal, format!("{what}; start this replica again")),
            false => Failure::new(Code::Precondition, format!("{what}; {next}")),
        }
    })?;
    tracing::info!("the cluster is founded");
    Ok(files::remove(&path)?)
}
