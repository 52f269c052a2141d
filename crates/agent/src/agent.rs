//! The commands that pair, run, start, stop and install the agent on this machine.
//!
//! The agent itself is in `palyra_node`.

pub mod join;
#[cfg(target_os = "linux")]
pub mod manage;
mod status;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_client::Class;
use palyra_node::egress::ProxyConfig;
use palyra_node::run::WorkerConfig;
use palyra_node::service::{self, AgentStatus, STOP_WAIT, StartConfig};
use palyra_node::{Options, PairConfig, Paired, RunConfig};
use palyra_output::failure::{Failure, Result};
use palyra_output::time::{Moment, parse_duration};
use palyra_output::{Out, hint, note, table};
use serde::Serialize;

pub use self::status::status;
use super::options::{Offer, Relaunch};
use super::proof::{PairingProgress, Proof, TicketFile, identity};
use crate::Global;
use crate::log::log_to_stderr;

/// The default time that a pairing waits for an operator's approval.
const PAIR_WAIT: Duration = Duration::from_secs(30 * 60);
/// How long the agent may take to start.
const START_WAIT: Duration = Duration::from_secs(15);
/// How long to wait for the agent to exit before explaining the delay.
const TELL_AFTER: Duration = Duration::from_secs(5);
/// The error code of a node that is already paired.
const PAIRED_ALREADY: &str = "N0105";
const DATA_DIR_HELP: &str = if cfg!(windows) {
    "The node's data directory. Default: %ProgramData%\\palyra-node for an administrator, \
     else %LocalAppData%\\palyra\\node"
} else {
    "The node's data directory. Default: ~/.local/share/palyra/node"
};

/// The option that selects an agent by its data directory.
#[derive(Debug, Clone, Args)]
pub struct DataDir {
    #[arg(long, value_name = "DIR", env = "PALYRA_NODE_DIR", help = DATA_DIR_HELP)]
    data_dir: Option<PathBuf>,
}

impl DataDir {
    /// Adds this `--data-dir` to the commands in a hint.
    fn hint(&self, text: &str) -> String {
        hint::localised(&hint::with_data_dir(text, self.data_dir.as_deref()))
    }

    /// Without `--data-dir`, selects the service's agent if the default directory has none.
    #[must_use]
    pub fn existing(&self) -> DataDir {
        let found = || Some(palyra_node::data_dir::existing_dir()).filter(|dir| *dir != self.dir());
        DataDir {
            data_dir: self.data_dir.clone().or_else(found),
        }
    }

    /// The directory as an absolute path, so that it is also valid in a background process.
    pub fn dir(&self) -> PathBuf {
        let dir = self
            .data_dir
            .clone()
            .unwrap_or_else(palyra_node::data_dir::default_dir);
        std::path::absolute(&dir).unwrap_or(dir)
    }
}

/// The options of `palyra node pair`.
#[derive(Debug, Args)]
pub struct Pair {
    #[command(flatten)]
    folder: DataDir,
    #[command(flatten)]
    proof: Proof,
    /// The name for this node, in which {serial} and {mac} are filled in. Default: the machine's host name
    #[arg(long)]
    name: Option<String>,
    /// Pair again even if the data directory has an identity. The machine gets a new device id
    #[arg(long)]
    replace: bool,
    /// The transport of the agent. `websocket` also applies to the pairing. Default: auto
    #[arg(long, value_name = "TRANSPORT", value_parser = crate::options::TRANSPORTS)]
    transport: Option<String>,
    /// The kind of link of the agent: `metered` saves traffic. Default: standard
    #[arg(long, value_name = "LINK", value_parser = ["standard", "metered"], ignore_case = true)]
    link: Option<String>,
}

/// The options of `palyra node run`.
#[derive(Debug, Args)]
pub struct Run {
    #[command(flatten)]
    folder: DataDir,
    #[command(flatten)]
    proof: Proof,
    /// The name for this node, if it pairs now. {serial} and {mac} are filled in. Default: the machine's host name
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    offer: Offer,
    /// Internal: marks an agent that `palyra node start` launched
    #[arg(long, hide = true)]
    detached: bool,
}

impl Run {
    /// The node's data directory.
    pub fn dir(&self) -> PathBuf {
        self.folder.dir()
    }
}

/// The options of `palyra node start` and `restart`.
#[derive(Debug, Args)]
pub struct Start {
    #[command(flatten)]
    folder: DataDir,
    #[command(flatten)]
    again: Relaunch,
    #[command(flatten)]
    first: PairFirst,
}

/// The options with which `start` and `install` pair a machine that is not paired yet.
#[derive(Debug, Args)]
struct PairFirst {
    #[command(flatten)]
    proof: Proof,
    /// The name for this node, if it pairs now. {serial} and {mac} are filled in. Default: the machine's host name
    #[arg(long)]
    name: Option<String>,
}

impl PairFirst {
    /// Pairs if a secret was given and the machine is not paired, and returns the agent's start configuration. The
    /// second value is `None` if no secret was given.
    async fn run(
        self,
        global: &Global,
        folder: &DataDir,
        again: Relaunch,
        wait: Duration,
    ) -> Result<(StartConfig, Option<TicketFile>)> {
        let ((method, file), data_dir) = (self.proof.method_for_start(&folder.dir())?, folder.dir());
        if method.resumes() {
            return Ok((start_config(folder, again, wait)?, None));
        }
        let is_paired = palyra_node::DataDir::create(&data_dir)?.record()?.is_some();
        let config = start_config(folder, again, wait)?;
        if !is_paired {
            // Pairing spends the secret or one use of a key, so validate the options first.
            palyra_node::check(&data_dir, &config.options)?;
        } else if method.key_file().is_none() {
            note("already paired; using the identity and name in this data directory");
            return Ok((config, Some(file)));
        }
        palyra_node::network::use_transport(config.options.transport.as_deref())?;
        let pairing = PairConfig {
            data_dir,
            name: filled(self.name)?,
            method,
            wait: global.timeout.unwrap_or(PAIR_WAIT),
            replace: false,
        };
        palyra_node::pair(pairing, &PairingProgress::default())
            .await
            .map_err(|error| file.explain(error))?;
        Ok((config, Some(file)))
    }
}

/// The options of `palyra node stop`.
#[derive(Debug, Args)]
pub struct Stop {
    #[command(flatten)]
    folder: DataDir,
    /// Allow stopping the agent from one of its own jobs. The node then stays offline until someone starts it locally
    #[arg(long)]
    force: bool,
}

/// The options of `palyra node install`.
#[derive(Debug, Args)]
pub struct Install {
    #[command(flatten)]
    folder: DataDir,
    #[command(flatten)]
    again: Relaunch,
    #[command(flatten)]
    first: PairFirst,
    /// Install a system-wide service instead of a user service. Requires root
    #[arg(long)]
    system: bool,
    /// How long the agent may take to start
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", default_value = "15s")]
    start_timeout: Duration,
    /// Internal: only checks the options and the key that the copies of an image will use
    #[arg(long, hide = true)]
    check_for_image: bool,
}

impl Install {
    /// The files that the options name are in the image, so they are not read.
    fn check_for_image(self) -> Result {
        if let Some(template) = &self.first.name {
            palyra_node::check_name_template(template)?;
        }
        let (method, _) = self.first.proof.method()?;
        if !method.resumes() && method.key_file().is_none() {
            let message =
                "an image needs an enrolment key, and this text is incomplete or is a ticket for one machine";
            return Err(Failure::usage(message, "palyra pairing key create NAME --uses N"));
        }
        let options = Options {
            capabilities: Vec::new(),
            trusted_keys: None,
            ..self.again.given()
        };
        // There is no such directory, so only the options are checked.
        Ok(palyra_node::check(&self.folder.dir().join("no-image"), &options)?)
    }
}

#[derive(Serialize)]
struct PairedView {
    device_id: String,
    cluster_id: String,
    certificate_fingerprint: String,
    certificate_not_after: Moment,
}

fn print_paired(out: Out, paired: Paired, next: &str) -> Result {
    let view = PairedView {
        device_id: paired.device_id,
        cluster_id: paired.cluster_id,
        certificate_fingerprint: paired.fingerprint,
        certificate_not_after: Moment(paired.not_after_ms),
    };
    let facts = [
        ("paired", view.device_id.clone()),
        ("cluster", view.cluster_id.clone()),
        ("certificate", view.certificate_fingerprint.clone()),
        ("next", next.to_owned()),
    ];
    out.plain(&view, &table::facts(&facts))
}

/// Pairs this machine with a cluster.
pub async fn pair(global: &Global, pair: Pair) -> Result {
    let (method, file) = pair.proof.method()?;
    let wait = global.timeout.unwrap_or(PAIR_WAIT);
    let options = Options {
        transport: pair.transport,
        link: pair.link,
        ..Options::default()
    };
    if options != Options::default() {
        palyra_node::check(&pair.folder.dir(), &options)?;
        palyra_node::network::use_transport(options.transport.as_deref())?;
    }
    let config = PairConfig {
        data_dir: pair.folder.dir(),
        name: filled(pair.name)?,
        method,
        wait,
        replace: pair.replace,
    };
    let before = identity(&pair.folder.dir());
    let of_service = pair.folder.existing().dir();
    if of_service != config.data_dir {
        note(&format!(
            "warning: this pairs a second node in {}; for the machine's service, add --data-dir {}",
            config.data_dir.display(),
            of_service.display()
        ));
    }
    let paired = palyra_node::pair(config, &PairingProgress::default())
        .await
        .map_err(|error| file.explain(error))?;
    if let Some((old, new)) = before
        .zip(identity(&pair.folder.dir()))
        .filter(|(old, new)| old.device_id != new.device_id)
    {
        note(&format!(
            "this machine is now the device {}. Its earlier device {} keeps its name and its jobs until an operator \
             runs: palyra device revoke {} --reason replaced",
            new.name, old.name, old.device_id
        ));
    }
    palyra_node::remember_too(&pair.folder.dir(), options)?;
    let unit = service::unit_for(&pair.folder.dir());
    let next = unit.map_or(pair.folder.hint("palyra node start"), |unit| {
        format!("sudo systemctl enable --now {unit}")
    });
    print_paired(global.out(), paired, &next)
}

/// Runs the agent until it is stopped. Pairs first if a secret is given and the node is not paired yet. Without
/// `worker` and `proxy`, the agent takes the role that `join --service` has saved.
pub async fn run(
    global: &Global,
    run: Run,
    mut worker: Option<WorkerConfig>,
    mut proxy: Option<ProxyConfig>,
) -> Result {
    log_to_stderr();
    let data_dir = run.folder.dir();
    if worker.is_none() && proxy.is_none() {
        (worker, proxy) = join::saved_role(&data_dir)?;
    }
    let options = Options {
        worker: worker.as_ref().and_then(|worker| worker.file.clone()),
        ..run.offer.options()
    };
    let (method, file) = run.proof.method_for_start(&data_dir)?;
    let mut replicas = palyra_node::replicas_at(&method.endpoints(), &endpoints(global))?;
    if !method.resumes() {
        if identity(&data_dir).is_none() {
            // A pairing secret works only once, so validate the options before spending it.
            palyra_node::check(&data_dir, &options)?;
        }
        palyra_node::network::use_transport(options.transport.as_deref())?;
        let config = PairConfig {
            data_dir: data_dir.clone(),
            name: filled(run.name)?,
            method,
            wait: global.timeout.unwrap_or(PAIR_WAIT),
            replace: false,
        };
        match palyra_node::pair(config, &PairingProgress::default()).await {
            Ok(paired) => {
                print_paired(
                    global.out(),
                    paired,
                    "an operator can now see this node: palyra node ls",
                )?;
                // The pairing has just stored the current replica addresses.
                replicas.clear();
            }
            Err(error) if error.code == PAIRED_ALREADY => {
                note("already paired; running with the identity and name in this data directory");
            }
            Err(error) => return Err(file.explain(error)),
        }
    }
    let config = RunConfig {
        data_dir,
        options,
        replicas,
        worker,
        proxy,
        detached: run.detached,
    };
    palyra_node::run(config)
        .await
        .map_err(|error| file.explain(error))?;
    Ok(())
}

/// The value of `--name`, with this machine's serial number and MAC address filled in.
fn filled(name: Option<String>) -> Result<Option<String>> {
    Ok(name.as_deref().map(palyra_node::fill_name).transpose()?)
}

/// The replica addresses given with `--endpoint`.
fn endpoints(global: &Global) -> Vec<String> {
    let named = global.endpoint.iter().flat_map(|list| list.split(','));
    let named = named.map(|address| address.trim().to_owned());
    named.filter(|address| !address.is_empty()).collect()
}

fn start_config(folder: &DataDir, again: Relaunch, wait: Duration) -> Result<StartConfig> {
    let program = std::env::current_exe().map_err(|error| {
        Failure::local(
            Class::Internal,
            format!("cannot find the path of this program: {error}"),
            "mount /proc, or keep the agent in the foreground: palyra node run",
        )
    })?;
    let data_dir = folder.dir();
    let options = again.options(&data_dir)?;
    if options.worker.is_some() && hint::is_standalone() {
        let next = "use palyra for a worker; or, to run as a plain node, add --forget worker";
        return Err(crate::program::lacks("this node last ran as a worker", next));
    }
    Ok(StartConfig {
        options,
        data_dir,
        program,
        replicas: Vec::new(),
        wait,
    })
}

fn print_started(out: Out, agent: &AgentStatus, folder: &DataDir) -> Result {
    let facts = [
        ("running", format!("process {}", agent.pid)),
        ("device", agent.device_id.clone()),
        ("state", agent.state.clone()),
        ("proxy", palyra_node::network::describe_proxy(&folder.dir())),
        ("last error", agent.last_error.clone()),
        ("trusted keys", agent.trusted_keys.clone()),
        ("cannot be run", agent.obstacles.join("\n")),
        ("next", folder.hint("palyra node status")),
    ];
    out.plain(agent, &table::facts(&facts))
}

/// Starts the agent in the background.
pub async fn start(global: &Global, start: Start) -> Result {
    let folder = start.folder.clone();
    let (config, file) = start_of(global, start).await?;
    // Provisioning tools repeat their command, so with a secret it is not an error that the agent already runs.
    if file.is_some()
        && let Some(agent) = service::status(&config.data_dir).await?.agent
    {
        note(&folder.hint("the agent already runs; to apply other options: palyra node restart"));
        return print_started(global.out(), &agent, &folder);
    }
    let started = service::start(config).await;
    let started = started.map_err(|error| file.unwrap_or_default().explain(error))?;
    print_started(global.out(), &started, &folder)
}

/// Stops the agent and starts it again.
pub async fn restart(global: &Global, mut start: Start) -> Result {
    start.folder = start.folder.existing();
    let folder = start.folder.clone();
    let (config, file) = start_of(global, start).await?;
    let restarted = patiently(service::restart(config, global.timeout.unwrap_or(STOP_WAIT))).await;
    let restarted = restarted.map_err(|error| file.unwrap_or_default().explain(error))?;
    print_started(global.out(), &restarted, &folder)?;
    if restarted.state == "restarting" {
        note("the agent restarts when this job has finished");
    }
    Ok(())
}

async fn start_of(global: &Global, start: Start) -> Result<(StartConfig, Option<TicketFile>)> {
    let replicas = palyra_node::replicas_at(&start.first.proof.enrol, &endpoints(global))?;
    let wait = global.timeout.unwrap_or(START_WAIT);
    let (config, file) = start.first.run(global, &start.folder, start.again, wait).await?;
    Ok((StartConfig { replicas, ..config }, file))
}

/// Waits for the agent to exit, and explains the delay if that takes long.
async fn patiently<T>(ending: impl Future<Output = T>) -> T {
    tokio::pin!(ending);
    tokio::select! {
        ended = &mut ending => return ended,
        () = tokio::time::sleep(TELL_AFTER) => {}
    }
    note("the agent is waiting for its programs to exit");
    ending.await
}

#[derive(Serialize)]
struct Stopped {
    stopped: bool,
    pid: Option<u32>,
}

/// Stops the agent.
pub async fn stop(global: &Global, stop: Stop) -> Result {
    let dir = stop.folder.dir();
    if !stop.force {
        service::check_outside_job(&dir)?;
    }
    let pid = patiently(service::stop(&dir, global.timeout.unwrap_or(STOP_WAIT))).await?;
    let text = pid.map_or_else(
        || "no agent was running\n".to_owned(),
        |pid| format!("stopped: process {pid}\n"),
    );
    global.out().plain(
        &Stopped {
            stopped: pid.is_some(),
            pid,
        },
        &text,
    )
}

#[derive(Serialize)]
struct InstalledView {
    path: PathBuf,
    systemd: bool,
    next: String,
}

/// Installs the agent as a service that starts at boot.
pub async fn install(global: &Global, install: Install) -> Result {
    if install.check_for_image {
        return install.check_for_image();
    }
    service::check_install()?;
    let first = install
        .first
        .run(global, &install.folder, install.again, install.start_timeout);
    let (config, _) = first.await?;
    if let Err(error) = palyra_node::check(&config.data_dir, &config.options) {
        // Only warn: the problem may be fixed before the next boot.
        note(&format!(
            "the agent would fail to start with the current files: {error}"
        ));
    }
    let scope = if install.system {
        service::Scope::System
    } else {
        service::Scope::User
    };
    palyra_node::network::keep_proxy(&config.data_dir)?;
    let mut done = service::install(&config, scope)?;
    done.next = install.folder.hint(&done.next);
    let view = InstalledView {
        path: done.path,
        systemd: done.systemd,
        next: done.next,
    };
    let facts = [
        ("installed", view.path.display().to_string()),
        ("next", view.next.clone()),
    ];
    global.out().plain(&view, &table::facts(&facts))
}

#[derive(Serialize)]
struct Uninstalled {
    removed: Option<PathBuf>,
    next: String,
}

/// Removes the service that [`install`] created.
pub fn uninstall(out: Out, folder: &DataDir) -> Result {
    let Some(mut done) = service::uninstall(&folder.dir())? else {
        let nothing = Uninstalled {
            removed: None,
            next: String::new(),
        };
        return out.plain(&nothing, "nothing was installed\n");
    };
    done.next = folder.hint(&done.next);
    let facts = [
        ("removed", done.path.display().to_string()),
        ("next", done.next.clone()),
    ];
    let view = Uninstalled {
        removed: Some(done.path),
        next: done.next,
    };
    out.plain(&view, &table::facts(&facts))
}
