//! Reloads the capability files while the agent runs: on SIGHUP, through the control socket, or as the job
//! `system.reload`. [`Reloader`] does the work, and [`Reloads`] is the handle for all three.
//!
//! Invariants: all files are validated before anything changes; a request carries no input, so a reload offers exactly
//! what the files on the machine say; reloads never overlap.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_capability::{self as capability, Capability, Outcome};
use palyra_host::error::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::agent::setup::{self, Setup, announce};
use crate::base::status::AgentStatus;
use crate::bundles::{self, BundleStatus, Keys};
use crate::config::options::Options;
use crate::config::reload::Reload;
use crate::config::transport::Choice;
use crate::data_dir::DataDir;
use crate::jobs::disruption::job_timeout;
use crate::jobs::executor::Executor;
use crate::mcp::{Offered, Servers};
use crate::process::socket::{self, Answer, Question};

/// How long a reload waits for new MCP servers and the registration. It is shorter than a job's default deadline.
pub(crate) const SETTLE: Duration = Duration::from_secs(20);

/// How often the agent looks for a listed directory that was not there.
const DIRECTORY_POLL: Duration = Duration::from_secs(10);

/// The result of a reload. The lists name capabilities and MCP servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// The new entries.
    pub added: Vec<String>,
    /// The entries with a different definition.
    pub changed: Vec<String>,
    /// The entries that the files no longer have.
    pub removed: Vec<String>,
    /// Programs and MCP servers that cannot be started, each with the reason.
    pub obstacles: Vec<String>,
    /// Whether the cluster has the new capabilities and ports. If not, the agent registers them as soon as it can.
    pub registered: bool,
}

impl Reloaded {
    fn between(before: &[Capability], entries: &[Capability], obstacles: Vec<String>) -> Reloaded {
        let names = |all: &[Capability], is_wanted: &dyn Fn(&Capability) -> bool| {
            all.iter()
                .filter(|it| is_wanted(it))
                .map(|it| it.name.clone())
                .collect()
        };
        let has = |all: &[Capability], one: &Capability| all.iter().any(|it| it.name == one.name);
        Reloaded {
            added: names(entries, &|it| !has(before, it)),
            changed: names(entries, &|it| has(before, it) && !before.contains(it)),
            removed: names(before, &|it| !has(entries, it)),
            obstacles,
            registered: false,
        }
    }
}

/// Makes the agent of this data directory reload its capability files.
///
/// Errors: no agent runs, the agent is too old, or a file is missing or invalid. Nothing has changed then.
pub async fn reload(data_dir: &Path) -> Result<Reloaded> {
    match socket::ask(&DataDir::open(data_dir)?, &Question::Reload).await {
        Ok(Answer::Reloaded(reloaded)) => Ok(reloaded),
        Ok(other) => Err(socket::odd(&other)),
        // The agent does not know the request.
        Err(error) if error.code == "N0603" => Err(Error::new(
            Kind::Precondition,
            "N1196",
            "the running agent is from an earlier release, which cannot reload; nothing changed",
            "palyra node restart",
        )),
        Err(error) => Err(error),
    }
}

/// Refuses a pipe or device. Reading one could block this and all later reloads, or return nothing, because the agent
/// has consumed it at its start. [`Setup::read`] reports a missing file.
fn check_regular(file: &Path) -> Result<()> {
    if file.exists() && !file.is_file() {
        let message = format!("{} is not a regular file", file.display());
        return Err(Error::new(
            Kind::Usage,
            "N0301",
            message,
            "replace it with a file",
        ));
    }
    Ok(())
}

/// Starts reloads. It does not keep the [`Reloader`] alive, which owns the executor that holds this handle.
#[derive(Clone, Default)]
pub(crate) struct Reloads(Weak<Reloader>);

impl Reloads {
    pub(crate) fn of(reloader: &Arc<Reloader>) -> Reloads {
        Reloads(Arc::downgrade(reloader))
    }

    async fn apply(&self, step: fn(&Reloader) -> Result<Reloaded>) -> Result<(Reloaded, Arc<Reloader>)> {
        let reloader = self.0.upgrade();
        let reloader = reloader.ok_or_else(|| Error::internal("the agent is stopping"))?;
        let applied = tokio::task::spawn_blocking(move || Ok((step(&reloader)?, reloader)));
        applied.await.map_err(Error::internal)?
    }

    /// Offers the bundles as they are now, waits as [`Reloads::run`] does, and returns their status. The owner's files
    /// are not read again, so an edit in progress neither takes effect nor fails an installation.
    async fn offer_bundles(&self) -> Result<Vec<BundleStatus>> {
        let (reloaded, reloader) = self.apply(Reloader::refresh).await?;
        reloader.settle(reloaded).await;
        let all = reloader.status.borrow().bundles.clone();
        Ok(all)
    }

    /// Reloads, and waits until the cluster has the result or [`SETTLE`] has passed.
    pub(crate) async fn run(&self) -> Result<Reloaded> {
        let (reloaded, reloader) = self.apply(Reloader::apply).await?;
        let deadline = Instant::now() + SETTLE;
        let mut reloaded = reloader.settle(reloaded).await;
        if reloaded.registered {
            // Ports and the owner's choices reach the cluster as facts, apart from the registration.
            let reported = timeout_at(deadline, reloader.executor.machine.facts.sent());
            reloaded.registered = reported.await.unwrap_or(false);
        }
        Ok(reloaded)
    }

    /// Reloads after each change of `requests`, until its sender is dropped.
    pub(crate) async fn follow(self, mut requests: watch::Receiver<()>) {
        while requests.changed().await.is_ok() {
            // The log and the status show the outcome.
            drop(self.apply(Reloader::apply).await);
        }
    }

    /// Reloads when a directory appears whose absence has disabled a capability, until the agent stops.
    pub(crate) async fn await_directories(self) {
        let step = |reloader: &Reloader| {
            let absences = |setup: &Setup| setup.faults.iter().filter(|it| it.is_absence).count();
            let before = absences(&reloader.setup());
            match before > 0 && reloader.read().is_ok_and(|now| absences(&now) < before) {
                true => reloader.apply(),
                false => Ok(Reloaded::default()),
            }
        };
        while self.0.strong_count() > 0 {
            tokio::time::sleep(DIRECTORY_POLL).await;
            drop(self.apply(step).await);
        }
    }

    /// Checks that the agent could start again, and would offer what it offers now. Every job that stops the agent or
    /// the machine calls this first, and is rejected with the result.
    async fn check_start(&self) -> std::result::Result<(), Outcome> {
        let step = |reloader: &Reloader| {
            let (data, setup) = (&reloader.data, reloader.setup());
            let next = Setup::read(data.dir(), data.config()?, &reloader.options, &|_| true)?;
            if next.connection() != reloader.connection {
                let cause = "`transport` or `proxy` in node.toml has changed since the agent started, so it may not \
                    connect again. To try the new setting, restart the agent";
                return Err(Error::new(Kind::Precondition, "N1195", cause, "restart it"));
            }
            setup::check_with(data.dir(), &reloader.options, &|it| setup.has_fault(it))?;
            let keys = Keys::of(data.dir(), &data.config()?, &reloader.options);
            let offered = reloader.status.borrow().bundles.clone();
            if let Some(cause) = reloader.executor.machine.bundles.find_lost(&keys, &offered) {
                return Err(Error::new(Kind::Precondition, "N1195", cause, "correct it"));
            }
            let identity = data.record()?.zip(data.credential()?);
            let lost = || {
                Error::new(
                    Kind::Precondition,
                    "N0101",
                    "its identity's files are gone",
                    "pair it again",
                )
            };
            identity.map(|_| Reloaded::default()).ok_or_else(lost)
        };
        let Some(reloader) = self.0.upgrade() else {
            return Ok(());
        };
        let checked = match self.apply(step).await {
            Ok(_) => crate::upgrade::older::check_boot(&reloader.data, &reloader.options).await,
            Err(error) => Err(error.message),
        };
        checked.map_err(|message| {
            let message = format!(
                "nothing was stopped, because the agent's next start would fail or lose a capability: \
                 {message}; next: correct that on the machine"
            );
            Outcome::rejected("cannot_restart", message)
        })
    }
}

impl Reload for Reloads {
    fn refresh(&self) -> BoxFuture<'_, Result<Vec<BundleStatus>>> {
        Box::pin(self.offer_bundles())
    }

    fn check_next_start(&self) -> BoxFuture<'_, std::result::Result<(), Outcome>> {
        Box::pin(self.check_start())
    }

    fn options(&self) -> Options {
        self.0.upgrade().map(|it| it.options.clone()).unwrap_or_default()
    }

    fn edit_status(&self, edit: &dyn Fn(&mut [BundleStatus])) {
        if let Some(reloader) = self.0.upgrade() {
            reloader.status.send_modify(|status| edit(&mut status.bundles));
        }
    }

    fn reload(&self) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async { Ok(serde_json::to_vec(&self.run().await?).unwrap_or_default()) })
    }
}

/// The parts of the agent that a reload changes.
pub(crate) struct Reloader {
    pub(crate) data: DataDir,
    pub(crate) options: Options,
    /// The capability with which a worker or proxy reports its software. It follows from the role, which stays.
    pub(crate) measure: Option<Capability>,
    /// The connection settings with which the agent started, and which are therefore known to work.
    pub(crate) connection: (Choice, Option<String>),
    /// The current capabilities and MCP servers. A reload holds the lock from start to end.
    pub(crate) entries: Mutex<Vec<Capability>>,
    /// The configuration of the last start or successful reload. It is locked after `entries`.
    pub(crate) setup: Mutex<Setup>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) servers: Arc<Servers>,
    pub(crate) accepted: watch::Receiver<Option<Offered>>,
    pub(crate) status: watch::Sender<AgentStatus>,
}

impl Reloader {
    /// Installs the agent's first capabilities, and lets the executor's handle work while the result is kept.
    pub(crate) fn start(self) -> Arc<Reloader> {
        let reloader = Arc::new(self);
        reloader
            .executor
            .machine
            .reloads
            .connect(Box::new(Reloads::of(&reloader)));
        drop(reloader.refresh());
        reloader
    }

    /// Offers the last configuration again, with the bundles as they are now. Blocks on the disk, and never fails.
    fn refresh(&self) -> Result<Reloaded> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(self.install(&self.setup(), &mut entries))
    }

    fn setup(&self) -> MutexGuard<'_, Setup> {
        self.setup.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the files. The only fault allowed is a directory that was missing before.
    fn read(&self) -> Result<Setup> {
        let owners = self.data.config()?;
        let mut files = owners.capabilities.iter().chain(&self.options.capabilities);
        files.try_for_each(|file| check_regular(file))?;
        Setup::read(self.data.dir(), owners, &self.options, &|it| {
            it.is_absence && self.setup().has_fault(it)
        })
    }

    /// Reads the files and, if all are valid, switches to them. Blocks on the disk.
    fn apply(&self) -> Result<Reloaded> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let setup = self.read().map_err(|cause| {
            let message = format!(
                "the capabilities were not reloaded, and stay as they were: {}",
                cause.message
            );
            tracing::error!("{message}");
            self.status
                .send_modify(|status| status.reload_error.clone_from(&cause.message));
            Error::new(
                Kind::Usage,
                "N1195",
                message,
                "correct the file, then: palyra node reload",
            )
        })?;
        let reloaded = self.install(&setup, &mut entries);
        *self.setup() = setup;
        bundles::driver::broadcast(&self.executor.machine, &palyra_bundle::life::Event::Reloaded);
        self.status.send_modify(|status| status.reload_error.clear());
        let Reloaded {
            added,
            changed,
            removed,
            ..
        } = &reloaded;
        tracing::info!(?added, ?changed, ?removed, "reloaded the capabilities");
        Ok(reloaded)
    }

    /// Adds the agent's capabilities to the owner's.
    fn own_capabilities(&self, mut own: Vec<Capability>, keys: &Keys) -> Vec<Capability> {
        // The owner's capabilities take precedence, so that files with these names or with no room left stay valid.
        let mut extras: Vec<Capability> = self
            .measure
            .iter()
            .cloned()
            .chain([capability::reload()])
            .collect();
        extras.extend(bundles::jobs::capabilities(keys));
        extras.extend(crate::upgrade::capability(keys));
        for extra in extras {
            if own.len() < capability::MAX_CAPABILITIES && own.iter().all(|it| it.name != extra.name) {
                own.push(extra);
            }
        }
        own
    }

    fn announce(&self, capability: &Capability) -> palyra_proto::node::v1::Capability {
        announce(&Capability {
            timeout: job_timeout(self.data.dir(), capability),
            ..capability.clone()
        })
    }

    fn install(&self, setup: &Setup, entries: &mut Vec<Capability>) -> Reloaded {
        let keys = Keys::of(self.data.dir(), &setup.owners, &self.options);
        let (chosen, unusable_choices) = setup.chosen(self.data.dir(), &self.options);
        let mut own = self.own_capabilities([setup.capabilities.clone(), chosen].concat(), &keys);
        let mut facts = crate::facts::choices::read(&own, &keys.read().unwrap_or_default());
        let (trusted_keys, mut servers) = (keys.describe(), setup.servers.clone());
        let machine = &self.executor.machine;
        let taken = [own.as_slice(), &servers].concat();
        let (added, bundles) =
            machine
                .bundles
                .offer(&setup.owners, &self.options, keys, &taken, &unusable_choices);
        let mut obstacles = [setup.obstacles(), unusable_choices].concat();
        obstacles.extend(
            added
                .iter()
                .filter(|it| it.user.is_some())
                .filter_map(setup::obstacle),
        );
        for entry in added {
            match entry.mcp_server() {
                Some(_) => servers.push(entry),
                None => own.push(entry),
            }
        }
        if let Some(settings) = palyra_runner::Settings::of(self.data.dir()) {
            settings.open_shared_logs(&mut own);
        }
        let refused = bundles.iter().filter(|bundle| !bundle.problem.is_empty());
        obstacles.extend(refused.map(|bundle| format!("the bundle {}: {}", bundle.name, bundle.problem)));
        for obstacle in &obstacles {
            tracing::warn!("this capability cannot be run: {obstacle}");
        }
        let before = std::mem::replace(entries, [own.as_slice(), &servers].concat());
        let programs = crate::jobs::files::Programs::of(&crate::jobs::files::Machine {
            data: self.data.dir(),
            owners: &setup.owners,
            options: &self.options,
            entries: entries.iter().collect(),
        })
        .with(machine.bundles.service_programs());
        let unavailable = [
            machine.bundles.reports.pending(),
            obstacles.clone(),
            programs.blocked_directories(entries),
        ]
        .concat();
        facts.extend(crate::facts::unavailable(&unavailable));
        facts.extend(crate::agent::streams::list_ports(&self.executor, &mut own));
        machine.facts.set(crate::facts::Group::Other, facts);
        machine
            .facts
            .set_inventory(own.iter().any(palyra_capability::standard::shares_packages));
        *self
            .executor
            .programs
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = programs;
        let (checks, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|it| it.every.is_some());
        let fault = setup.faults.iter().find(|it| !it.is_absence);
        let on_trial = machine.bundles.checks_on_trial();
        machine
            .checks
            .set(checks, &on_trial, fault.map(|it| it.error.message.as_str()));
        let announced = own.iter().map(|entry| self.announce(entry)).collect();
        self.executor.slots.set(own);
        self.servers.set(servers, announced, &self.data);
        self.publish(&obstacles, trusted_keys, bundles);
        Reloaded::between(&before, entries, obstacles)
    }

    /// Shows the result of a reload in the agent's status.
    fn publish(&self, obstacles: &[String], trusted_keys: String, bundles: Vec<bundles::BundleStatus>) {
        self.servers.publish(&self.status);
        self.status.send_modify(|status| {
            status.obstacles = obstacles.to_vec();
            status.trusted_keys = trusted_keys;
            status.bundles = bundles;
            self.executor
                .machine
                .bundles
                .reports
                .describe(&mut status.bundles);
        });
    }

    /// Waits for the MCP servers to start and for the cluster to accept the capabilities, and completes the result.
    async fn settle(&self, mut reloaded: Reloaded) -> Reloaded {
        let (mut accepted, mut status) = (self.accepted.clone(), self.status.subscribe());
        let settled = async {
            self.servers.started().await;
            while status.borrow_and_update().state == "connected" {
                let offered = self.servers.offered();
                if accepted.borrow_and_update().as_ref() == Some(&offered) {
                    return true;
                }
                tokio::select! {
                    Ok(()) = accepted.changed() => {}
                    _ = status.changed() => {}
                }
            }
            false
        };
        reloaded.registered = timeout(SETTLE, settled).await.unwrap_or(false);
        self.servers.publish(&self.status);
        let status = self.status.borrow();
        let down = status.mcp.iter().filter(|server| server.state == "down");
        reloaded
            .obstacles
            .extend(down.map(|server| format!("{}: {}", server.name, server.last_failure)));
        reloaded
    }
}
