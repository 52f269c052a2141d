//! From a configuration to a serving replica, and back to a clean end.
//!
//! The order is what matters here. Up: lock, keys, ports, disk, Raft, peers, genesis, control plane, callers.
//! Down: the leadership, the sessions, the callers, Raft. Invariants: nothing is written before the folder is
//! known to be this replica's; a port that is taken is found before the disk is opened; nobody is served
//! before Raft is up.

use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use palyra_control::{Control, ControlConfig, Keys, Limits as ControlLimits, Timings};
use palyra_pki::{Authority, KeyPair, TrustDomain, layout};
use palyra_replica::transport::AddressBook;
use palyra_replica::{OpenError, PeerTransport, Replica, ReplicaConfig};
use palyra_state::Id;
use palyra_storage::{Engine, EngineError, Options, RocksEngine};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::api;
use crate::backup;
use crate::config::Config;
use crate::exit::{Code, Failure};
use crate::files::{self, FolderLock, ReplicaFiles};
use crate::health::{self, Disk};
use crate::lapsed;
use crate::listener::Stop;
use crate::metered::{Meter, Metered};
use crate::observe::Observer;
use crate::open_files;
use crate::own;
use crate::ports::{self, Sockets};
use crate::quic;
use crate::recover;
use crate::systemd;
use crate::tls::Tls;
use crate::vault::FileKeyStore;

/// How long a leader may take to hand over when it is told to stop.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How long threads that are about to end may hold the database.
const LET_GO: Duration = Duration::from_secs(2);
/// Pause between two looks whether they do.
const LET_GO_LOOK: Duration = Duration::from_millis(2);
/// How long connections may take to end once everything that used them is over.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// The database, held until nobody else uses it. Who lets go last closes it; when another thread does so while the
/// process exits, RocksDB finds its own statics gone and ends the process with an abort.
#[derive(Default)]
pub(crate) struct Database(OnceLock<Arc<dyn Engine>>);

impl Database {
    /// Closes it, as soon as the threads that are about to end have let go of it.
    pub(crate) fn close(self) {
        let Some(engine) = self.0.into_inner() else {
            return;
        };
        let waited = palyra_platform::Stopwatch::start();
        while Arc::strong_count(&engine) > 1 {
            if waited.elapsed() > LET_GO {
                tracing::warn!("the database is in use still; it is left as after a crash");
                return;
            }
            std::thread::sleep(LET_GO_LOOK);
        }
    }
}

/// `palyrad run`: serves until it is told to stop.
pub(crate) async fn run(config: Config, path: &Path, database: &Database) -> Result<(), Failure> {
    open_files::provide(&config.limits);
    let mut signals = Signals::new()?;
    // A SIGHUP during the start waits until the replica serves.
    let hangup = signal(SignalKind::hangup()).map_err(anyhow::Error::from)?;
    let mut running = tokio::select! {
        started = start(&config, database) => started?,
        name = signals.next() => {
            tracing::info!(signal = name, "told to stop before it served");
            return Ok(());
        }
    };
    // Whoever started this process may not listen any more; that is no reason to end.
    let _ = writeln!(std::io::stdout(), "{}", running.ready_line(&config));
    let beside = [
        tokio::spawn(config.clone().follow(path.to_owned(), hangup)),
        tokio::spawn(systemd::report(running.replica.clone())),
    ]
    .map(AbortOnDropHandle::new);
    let ended = running.wait(&mut signals).await;
    drop(beside);
    systemd::notify("STOPPING=1\nSTATUS=stopping");
    tokio::select! {
        () = running.stop(&config.replica.data_dir) => {}
        () = tokio::time::sleep(config.timers.shutdown.get()) => {
            tracing::warn!("the stop took longer than timers.shutdown; what is left ends with the process");
        }
        name = signals.next() => tracing::warn!(signal = name, "told to stop again: ending at once"),
    }
    ended
}

/// A replica that serves.
struct Running {
    /// Whether the HTTP API is served.
    has_api: bool,
    control: Control,
    replica: Replica,
    /// Ends what callers use.
    stop: Stop,
    /// Ends what other replicas and health checks use, last.
    stop_peers: Stop,
    tasks: TaskTracker,
    /// The first thing that went wrong for good.
    failed: watch::Receiver<Option<Failure>>,
    _watch: health::Watch,
    _lock: FolderLock,
}

async fn start(config: &Config, database: &Database) -> Result<Running, Failure> {
    let dir = &config.replica.data_dir;
    let lock = FolderLock::claim(dir)?;
    backup::refuse_fenced(dir)?;
    let mut files = ReplicaFiles::load(config)?;
    lapsed::sign_anew(config, &mut files)?;
    let tls = Arc::new(tls_of(config, &files)?);
    let sockets = Sockets::bind(config).await?;
    let book = AddressBook::cached(dir.join(layout::PEERS));
    let transport = ports::transport(&tls, &book);
    let (fail, failed) = watch::channel(None);
    let (replica, meter, disk, watch) = open_replica(config, database, transport, fail.clone()).await?;
    let kek = files.keks.own();
    let control = start_control(config, files, &tls, &replica)?;

    let (stop, stop_peers) = (Stop::default(), Stop::default());
    let serving = Serving::new(fail);
    serving.run(
        "the listener for replicas",
        &stop_peers,
        ports::serve_peers(config, &tls, sockets.peers, &replica, &stop_peers),
    );
    replica.start();
    serving.look_after(
        "the look at what others remember",
        own::stay_fit(replica.clone(), control.clone(), stop.clone()),
    );
    birth(dir, &replica).await?;

    serving.run(
        "the listener for nodes and operators",
        &stop,
        ports::serve_node(config, &tls, sockets.node, &control, &disk, &stop)?,
    );
    let quic_meter = Arc::new(quic::Meter::default());
    if let Some(socket) = sockets.quic {
        let served = quic::serve(config, &tls, &kek, socket, &control, &quic_meter, &stop)?;
        serving.run("the QUIC listener", &stop, served);
    }
    let has_api = sockets.http.is_some();
    if let Some(socket) = sockets.http {
        let served = api::listen(config, &tls, socket, &control, &stop)?;
        serving.run("the HTTP API", &stop, served);
    }
    serving.run(
        "the enrolment listener",
        &stop,
        ports::serve_enrol(config, &tls, sockets.enrol, &control, &stop),
    );
    let source = health::source(control.clone(), replica.clone(), meter, quic_meter, disk);
    let told = Observer::new(config, &tls, &control, &replica, source).serve(sockets.metrics, &stop_peers);
    serving.run("the metrics listener", &stop_peers, told);
    serving.look_after(
        "the care for addresses",
        own::look_after(config, has_api, replica.clone(), book, stop.gently.clone()),
    );
    serving.look_after(
        "the renewal of certificates",
        chores(config, replica.clone(), control.clone(), tls, stop.gently.clone()),
    );
    Ok(Running {
        has_api,
        control,
        replica,
        stop,
        stop_peers,
        tasks: serving.tasks,
        failed,
        _watch: watch,
        _lock: lock,
    })
}

/// What goes on beside the listeners until the replica stops: telling what changes, certificates, backups,
/// schedules, model calls, tasks, the search index, and the way back in for admins.
fn chores(
    config: &Config,
    replica: Replica,
    control: Control,
    tls: Arc<Tls>,
    stop: CancellationToken,
) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
    let dir = &config.replica.data_dir;
    let recovering = recover::serve(dir.to_path_buf(), control.clone(), replica.clone());
    let backing_up = Box::pin(backup::serve(config, &control, &replica));
    let scheduling = Box::pin(control.clone().run_schedules());
    control.call_providers_with(crate::providers::client());
    let accounting = Box::pin(control.clone().keep_model_calls());
    let driving = Box::pin(control.clone().run_tasks());
    let indexing = crate::search::serve(dir, &config.search, &control, replica.clone());
    let telling = own::tell_changes(replica);
    let announcing = own::announce_certificate(control, Arc::clone(&tls));
    let all = async move {
        tokio::join!(
            telling,
            announcing,
            recovering,
            backing_up,
            scheduling,
            indexing,
            accounting,
            driving,
            tls.keep_fresh()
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
    let vault = FileKeyStore::new(config, settings.trust_domain.clone(), Arc::clone(tls), files.keks);
    Ok(Control::start_with(
        settings,
        replica.clone(),
        keys,
        Arc::new(vault),
    ))
}

/// Opens the database, and the replica on it; from then on the disk is watched.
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
    // Set once: a process opens one.
    let _ = database.0.set(Arc::clone(&engine));
    let watch = health::watch_over(opened, dir, &disk, fail, config.timers.shutdown.get())?;
    let replica = Replica::open(replica_config(config)?, engine, transport).await;
    let replica = replica.map_err(|error| open_failure(&error))?;
    files::mark_started(dir)?;
    crate::watermark::check(dir, *replica.applied().borrow(), config.restored)?;
    Ok((replica, meter, disk, watch))
}

fn keys_of(files: &ReplicaFiles) -> Result<Keys, Failure> {
    Ok(Keys {
        authority: copy(&files.authority)?,
        kek: files.keks.own(),
    })
}

/// Tasks without which the replica can't go on.
struct Serving {
    tasks: TaskTracker,
    fail: watch::Sender<Option<Failure>>,
}

impl Serving {
    fn new(fail: watch::Sender<Option<Failure>>) -> Serving {
        let tasks = TaskTracker::new();
        Serving { tasks, fail }
    }

    /// Runs a listener; when it ends before it is told to, the process ends too.
    fn run(
        &self,
        what: &'static str,
        stop: &Stop,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let stop = stop.gently.clone();
        self.look_after(what, async move {
            let why = match task.await {
                Err(error) => format!("{error:#}"),
                Ok(()) if stop.is_cancelled() => return Ok(()),
                Ok(()) => "nobody told it to".to_owned(),
            };
            Err(Failure::new(
                Code::Internal,
                format!("{what} ended: {why}; see the log"),
            ))
        });
    }

    /// Runs a task; when it fails or panics, the process ends with that failure, unless another was first.
    fn look_after(
        &self,
        what: &'static str,
        task: impl Future<Output = Result<(), Failure>> + Send + 'static,
    ) {
        let fail = self.fail.clone();
        let running = tokio::spawn(task);
        self.tasks.spawn(async move {
            let ended = running.await.unwrap_or_else(|error| {
                let message = format!("{what} has panicked; see the log, and start the replica again");
                if error.is_panic() {
                    Err(Failure::new(Code::Internal, message))
                } else {
                    Ok(())
                }
            });
            if let Err(failure) = ended {
                fail.send_if_modified(|first| {
                    let is_first = first.is_none();
                    first.get_or_insert(failure);
                    is_first
                });
            }
        });
    }
}

impl Running {
    fn ready_line(&self, config: &Config) -> String {
        let listens = config.listen_addresses();
        format!(
            "palyrad ready replica={} node={} enrol={} peers={} metrics={} quic={} http={}",
            self.replica.id(),
            listens.node,
            listens.enrol,
            listens.peers,
            listens.metrics,
            or_off(&listens.quic),
            or_off(if self.has_api { &listens.http } else { "" }),
        )
    }

    /// Serves until it is told to stop, or can't go on.
    async fn wait(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        tokio::select! {
            name = signals.next() => {
                tracing::info!(signal = name, "stopping");
                Ok(())
            }
            failed = self.failed.wait_for(Option::is_some) => {
                let failure = failed.ok().and_then(|failure| failure.clone());
                Err(failure.unwrap_or_else(|| Failure::new(Code::Internal, "a listener ended")))
            }
        }
    }

    /// Leaves in good order: others take over before anything is closed here.
    async fn stop(self, dir: &Path) {
        if self.replica.leads() {
            match tokio::time::timeout(HAND_OVER, self.replica.transfer_leader(None)).await {
                Ok(Ok(())) => tracing::info!("handed the leadership over"),
                Ok(Err(error)) => tracing::info!(%error, "the leadership was not handed over"),
                Err(_) => tracing::info!("nobody took the leadership over in time"),
            }
        }
        self.control.shutdown().await;
        tracing::debug!("sessions have ended");
        self.stop.gently.cancel();
        let applied = *self.replica.applied().borrow();
        self.replica.shutdown().await;
        crate::watermark::raise(dir.to_owned(), applied).await;
        tracing::debug!("the replica has stopped");
        self.stop_peers.gently.cancel();
        self.stop.now.cancel();
        self.stop_peers.now.cancel();
        self.tasks.close();
        if tokio::time::timeout(LAST_WORDS, self.tasks.wait()).await.is_err() {
            tracing::debug!("some connections end with the process");
        }
    }
}

fn or_off(address: &str) -> &str {
    if address.is_empty() { "off" } else { address }
}

/// What the process is told from outside.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> Result<Signals, Failure> {
        let listen =
            |kind| signal(kind).map_err(|error| Failure::new(Code::Internal, format!("no signals: {error}")));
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
    files::refuse_early(&files.authority, palyra_platform::wall_ms())?;
    let authority = Arc::new(copy(&files.authority)?);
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
        let next = "is the machine's clock right? is it the certificate of this replica and this cluster?";
        Failure::new(
            Code::Auth,
            format!("{} can't be used: {error:#}; {next}", path.display()),
        )
    })
}

/// The issuing key has two users, TLS and the control plane, and is no value to be copied by accident.
fn copy(authority: &Authority) -> Result<Authority, Failure> {
    let key = KeyPair::from_pkcs8(authority.key().to_pkcs8()).map_err(anyhow::Error::from)?;
    Ok(Authority::new(authority.der().to_vec(), key).map_err(anyhow::Error::from)?)
}

async fn open_engine(dir: &Path, meter: &Arc<Meter>) -> Result<health::OpenDatabase, Failure> {
    files::refuse_lost_database(dir)?;
    let path = dir.join(layout::DB);
    files::make_private_dir(&path)?;
    // It replays its log, which may take seconds.
    let opened = tokio::task::spawn_blocking(move || RocksEngine::open(&path, Options::default())).await;
    match opened.map_err(anyhow::Error::from)? {
        Ok(engine) => Ok(health::OpenDatabase {
            monitor: engine.monitor(),
            meter: Arc::clone(meter),
            engine: Arc::new(Metered::new(engine, Arc::clone(meter))),
        }),
        Err(error) => Err(engine_failure(error)),
    }
}

pub(crate) fn engine_failure(error: EngineError) -> Failure {
    let code = match &error {
        EngineError::Future { .. } => Code::Unsupported,
        EngineError::Corrupt { .. } => Code::Damaged,
        EngineError::Locked { .. } => Code::InUse,
        other if other.may_pass() => Code::Disk,
        _ => Code::Precondition,
    };
    Failure::new(code, error)
}

pub(crate) fn open_failure(error: &OpenError) -> Failure {
    let code = match error {
        OpenError::FromTheFuture { .. } => Code::Unsupported,
        OpenError::Config(_) => Code::Usage,
        OpenError::NotOurs { .. } => Code::Foreign,
        // Of an engine that could be opened, and has then failed to read or write: a text, in the engine's own words.
        OpenError::Storage(cause) if !cause.contains("the data is damaged") => Code::Disk,
        OpenError::Damaged(_) | OpenError::Storage(_) => Code::Damaged,
    };
    Failure::new(code, error)
}

fn cluster_id(config: &Config) -> Result<Id, Failure> {
    let text = &config.replica.cluster_id;
    Id::parse(text)
        .ok_or_else(|| Failure::new(Code::Usage, format!("replica.cluster_id: {text:?} is no ULID")))
}

pub(crate) fn replica_config(config: &Config) -> Result<ReplicaConfig, Failure> {
    let group = Id::parse(config.replica.present_id())
        .ok_or_else(|| Failure::new(Code::Usage, "replica.restored_as is no ULID"))?;
    let mut replica = ReplicaConfig::new(config.replica.id, group);
    replica.restored = config.restored;
    replica.timing.heartbeat = config.raft.heartbeat.get();
    replica.timing.election_min = config.raft.election_min.get();
    replica.timing.election_max = config.raft.election_max.get();
    replica.compaction.snapshot_every = config.raft.snapshot_entries.get();
    replica.compaction.keep = config.raft.log_entries.get();
    // A batch that is larger than what is kept would wait for more than that to be purgeable.
    replica.compaction.purge_batch = replica.compaction.purge_batch.min(replica.compaction.keep);
    Ok(replica)
}

fn control_config(config: &Config) -> Result<ControlConfig, Failure> {
    let timings = Timings {
        heartbeat_interval: config.timers.heartbeat.get(),
        heartbeat_timeout: config.timers.heartbeat_timeout.get(),
        max_staleness: config.timers.max_staleness.get(),
        replica_lost_after: config.timers.replica_lost_after.get(),
        suspect_for: config.timers.suspect_for.get(),
        lost_after: Some(config.timers.lost_after.get()).filter(|span| !span.is_zero()),
        drain: config.timers.drain.get(),
        node_validity: config.certificates.node_validity.get(),
        operator_validity: config.certificates.operator_validity.get(),
        ..Timings::default()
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
        timings,
        limits: control_limits(config),
    })
}

fn control_limits(config: &Config) -> ControlLimits {
    let defaults = ControlLimits::default();
    let sessions = config.limits.sessions.len();
    ControlLimits {
        sessions,
        // A node that comes back may do so before its old connection is known to be dead; operators need some, too.
        connections: defaults.connections.max(2 * sessions + 1_024),
        attaches: config.limits.attaches.len(),
        attach_queue: config.limits.attach_queue.len(),
        ..defaults
    }
}

/// Founds the cluster when the folder still holds its first entry.
async fn birth(dir: &Path, replica: &Replica) -> Result<(), Failure> {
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
        let next = "if the cluster lives elsewhere, remove the file; else `palyra cluster init --data-dir \
                DIR` with a new folder";
        let what = format!("{}: the cluster was not founded: {error}", path.display());
        match error.is_retryable() {
            true => Failure::new(Code::Internal, format!("{what}; start this replica again")),
            false => Failure::new(Code::Precondition, format!("{what}; {next}")),
        }
    })?;
    tracing::info!("the cluster is founded");
    Ok(files::remove(&path)?)
}
