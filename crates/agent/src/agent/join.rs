//! The machine's side of guided setup, which `palyra worker join` and `palyra egress join` share.
//!
//! Invariant: before the owner's answer, no secret is spent, no cluster is contacted and no agent is stopped.

use std::path::Path;

use clap::Args;
use palyra_client::Class;
use palyra_node::egress::ProxyConfig;
use palyra_node::pair::{PairMethod, unfinished};
use palyra_node::run::WorkerConfig;
use palyra_node::service::{self, STOP_WAIT};
use palyra_node::{DataDir, Options, PairConfig, PairEvent, PairUi, RunConfig, SavedRole};
use palyra_output::failure::{Failure, Result};
use palyra_output::{agreed, interactive, note, table};
use palyra_pki::Ticket;
use palyra_pki::keys::MAX_DESCRIPTION;

use super::{PAIR_WAIT, Run, endpoints, log_to_stderr, patiently};
use crate::Global;
use crate::grouped;
use crate::proof::PairingProgress;

/// The options that say how to join.
#[derive(Debug, Args)]
pub struct Mode {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Save this role for the agent's service and exit, instead of running in the foreground
    #[arg(long)]
    service: bool,
}

impl Mode {
    /// Fails if the owner can neither be asked nor passed `--yes`.
    pub fn require_answer(&self) -> Result {
        if self.yes || interactive() {
            return Ok(());
        }
        let message =
            "this command asks before it trusts a cluster, and there is no terminal; nothing was done";
        Err(Failure::usage(message, "to join without a question, add --yes"))
    }
}

/// The role in which the machine joins.
pub struct Role {
    /// `worker` or `egress`.
    pub noun: &'static str,
    /// The encoded description of the machine's software, for the admin.
    pub description: Vec<u8>,
    /// The lines that show the owner what the machine will offer.
    pub facts: Vec<(&'static str, String)>,
    /// The worker's settings, if the role is a worker.
    pub worker: Option<WorkerConfig>,
    /// The proxy's settings, if the role is an egress proxy.
    pub proxy: Option<ProxyConfig>,
}

impl Role {
    fn to_saved(&self) -> SavedRole {
        match self.proxy.clone() {
            Some(ProxyConfig {
                listen,
                advertise,
                roots,
            }) => SavedRole::Egress {
                listen,
                advertise,
                roots,
            },
            None => SavedRole::Worker {
                config: self.worker.as_ref().and_then(|worker| worker.file.clone()),
            },
        }
    }
}

impl PairUi for Role {
    fn event(&self, event: PairEvent) {
        match event {
            PairEvent::Proved { sas, .. } => note(&format!(
                "\ncheck digits  {}\nwaiting for the admin, who must see the same digits",
                grouped(&sas.replace(' ', ""))
            )),
            event => PairingProgress::default().event(event),
        }
    }

    fn description(&self) -> &[u8] {
        &self.description
    }
}

/// Shows the cluster and the role, asks, and pairs if necessary. Then saves the role for the agent's service, or runs
/// the agent until it is stopped.
pub async fn run(global: &Global, run: Run, role: Role, mode: Mode) -> Result {
    let data_dir = run.folder.dir();
    let data = DataDir::create(&data_dir)?;
    let (method, file) = run.proof.method_for_start(&data_dir)?;
    let options = options(&data_dir, run.offer.options(), &role, &mode)?;
    palyra_node::check(&data_dir, &options)?;
    let is_paired = data.record()?.is_some();
    let mut facts = vec![("cluster", cluster(&data, &method, &role)?)];
    facts.extend(role.facts.clone());
    facts.push(("directory", data_dir.display().to_string()));
    let agent = service::status(&data_dir).await?.agent;
    let replaced = agent.as_ref().filter(|_| !mode.service);
    if let Some(agent) = replaced {
        service::check_outside_job(&data_dir)?;
        facts.push((
            "agent",
            format!("process {} is stopped, and this command replaces it", agent.pid),
        ));
    }
    note(&table::facts(&facts));
    if !mode.yes && !agreed("Do you trust this cluster, and offer it all this?")? {
        return Err(Failure::usage(
            "not confirmed; this machine did not join",
            "run the same command again",
        ));
    }
    if replaced.is_some() {
        patiently(service::stop(&data_dir, STOP_WAIT)).await?;
    }
    let mut replicas = palyra_node::replicas_at(&method.endpoints(), &endpoints(global))?;
    if !is_paired {
        let config = PairConfig {
            data_dir: data_dir.clone(),
            name: super::filled(run.name)?,
            method,
            wait: global.timeout.unwrap_or(PAIR_WAIT),
            replace: false,
        };
        palyra_node::pair(config, &role)
            .await
            .map_err(|error| file.explain(error))?;
        // The pairing has just stored the current replica addresses.
        replicas.clear();
    }
    if mode.service {
        role.to_saved().save(&data)?;
        palyra_node::remember_too(&data_dir, options)?;
        let next = start_command(&run.folder, agent.is_some());
        note(&format!("The agent takes this role at its next start: {next}"));
        return Ok(());
    }
    let noun = role.noun;
    note(&format!(
        "This runs until you press Ctrl-C. For a service, then repeat `palyra {noun} join` with --service."
    ));
    log_to_stderr();
    let config = RunConfig {
        data_dir,
        options,
        replicas,
        worker: role.worker,
        proxy: role.proxy,
        detached: false,
    };
    palyra_node::run(config)
        .await
        .map_err(|error| file.explain(error))?;
    Ok(())
}

/// Returns the agent's options. A paired node keeps the capabilities and labels of its last start.
fn options(data_dir: &Path, given: Options, role: &Role, mode: &Mode) -> Result<Options> {
    let remembered = palyra_node::remembered(data_dir)?;
    if mode.service && role.proxy.is_some() && remembered.worker.is_some() {
        // The service may have the worker's options, which would override the saved role.
        return Err(Failure::usage(
            "this directory belongs to a worker, so its service cannot run a proxy",
            "choose another directory: --data-dir DIR",
        ));
    }
    Ok(Options {
        worker: role.worker.as_ref().and_then(|worker| worker.file.clone()),
        ..given.over(remembered)
    })
}

/// Returns the command that starts the agent's service, or restarts it.
fn start_command(folder: &super::DataDir, is_running: bool) -> String {
    match (service::unit_for(&folder.dir()), is_running) {
        (Some(unit), true) => format!("sudo systemctl restart {unit}"),
        (Some(unit), false) => format!("sudo systemctl enable --now {unit}"),
        (None, true) => folder.hint("palyra node restart"),
        (None, false) => folder.hint("palyra node install"),
    }
}

/// Returns the settings of the worker or of the proxy that `join --service` has saved in this directory.
pub(super) fn saved_role(data_dir: &Path) -> Result<(Option<WorkerConfig>, Option<ProxyConfig>)> {
    Ok(match SavedRole::load(data_dir)? {
        Some(SavedRole::Worker { config }) => {
            let worker = WorkerConfig {
                file: config,
                warden: None,
            };
            (Some(worker), None)
        }
        Some(SavedRole::Egress {
            listen,
            advertise,
            roots,
        }) => {
            let proxy = ProxyConfig {
                listen,
                advertise,
                roots,
            };
            (None, Some(proxy))
        }
        None => (None, None),
    })
}

/// Describes the cluster that the machine will trust. Fails if there is none, or if the machine belongs to another.
fn cluster(data: &DataDir, method: &PairMethod, role: &Role) -> Result<String> {
    let noun = role.noun;
    let invited = match method {
        PairMethod::Ticket(text) => Ticket::parse(text).ok().map(|ticket| ticket.cluster_id),
        _ => None,
    };
    let invited = invited.or(method.key_file().map(|key| key.cluster_id));
    if let Some(record) = data.record()? {
        let (id, device) = (record.cluster_id, record.device_id);
        if let Some(other) = invited.filter(|other| *other != id) {
            let message =
                format!("this machine belongs to cluster {id}, but the ticket is for cluster {other}");
            return Err(Failure::local(
                Class::Conflict,
                message,
                "choose another directory: --data-dir DIR",
            ));
        }
        return Ok(format!(
            "{id}, already paired\nthe admin's command: palyra {noun} add {device}"
        ));
    }
    if let Some(id) = unfinished(data, method)? {
        return Ok(format!("{id}; an interrupted pairing continues"));
    }
    if role.description.len() > MAX_DESCRIPTION {
        let message = "the list of tools is too long for a pairing request";
        let next = "pair with the same ticket first: palyra node pair; then repeat this command";
        return Err(Failure::usage(message, next));
    }
    let at = method.endpoints().join(", ");
    match (method, invited) {
        (_, Some(id)) => Ok(format!("{id} at {at}")),
        (PairMethod::Pin { .. }, _) => Ok(format!("the cluster at {at}, if it proves that it knows the PIN")),
        (PairMethod::Ticket(_), _) => Err(Failure::usage(
            "the ticket cannot be read: characters are missing or changed",
            "copy the whole command again, in one piece",
        )),
        _ => Err(Failure::usage(
            "this machine is not paired, and no ticket was given",
            format!("an admin prints the whole command with: palyra {noun} add NAME"),
        )),
    }
}
