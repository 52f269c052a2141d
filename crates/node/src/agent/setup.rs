//! [`Setup`]: merges and validates `node.toml`, capability files and options before the agent starts.
//!
//! A [`Fault`] in a capability file disables that part. It stops only an agent that has never run with these files, so
//! that a typo is found at once but never costs a machine. Invariant: [`check_with`] rejects whatever a start would
//! reject or disable, so a running agent is never stopped for a configuration that its successor cannot use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use palyra_capability::{self as capability, Action, Capability, FILE_GET, FILE_PUT, Fault};
use palyra_host::error::{Error, Kind, Result};
use palyra_proto::node::v1 as wire;
use palyra_runner::Settings;
use palyra_types::limits::{BOUND_PER_DEVICE, LABELS, NAME_MAX};
use palyra_types::names::SSH_PORT;

use crate::agent::connection::link;
use crate::config::lost_after::lost_after;
use crate::config::options::Options;
use crate::config::transport::Choice;
use crate::data_dir::{DataDir, NodeConfig};
use crate::jobs::builtin::platform;

/// The error code for a directory that holds no node.
const NO_NODE: &str = "N0101";

/// The agent's validated configuration.
pub(crate) struct Setup {
    pub(crate) owners: NodeConfig,
    pub(crate) capabilities: Vec<Capability>,
    /// The templates of the MCP servers' tools.
    pub(crate) servers: Vec<Capability>,
    /// The entries and files that are left out.
    pub(crate) faults: Vec<Fault>,
    pub(crate) choice: Choice,
    pub(crate) is_metered: bool,
    pub(crate) transfer_rate: palyra_client::blob::Rate,
    /// The registration request, without the device id and the capabilities.
    pub(crate) registration: wire::RegisterRequest,
}

impl Setup {
    /// Reads the capability files of the agent in `data`, and checks every value. It leaves out the faulty parts that
    /// the caller `tolerates`.
    ///
    /// Errors name the file and the line, or the option.
    pub(crate) fn read(
        data: &Path,
        owners: NodeConfig,
        options: &Options,
        tolerates: Tolerance<'_>,
    ) -> Result<Setup> {
        let files: Vec<PathBuf> = owners
            .capabilities
            .iter()
            .filter(|file| !options.capabilities.contains(file))
            .chain(&options.capabilities)
            .cloned()
            .collect();
        let (mut entries, mut faults) = capability::load_usable(&files);
        drop_unsafe_copies(data, &owners, options, &mut entries, &mut faults);
        if let Some(fault) = faults.iter().find(|fault| !tolerates(fault)) {
            return Err(fault.error.clone());
        }
        // A signed file could not withdraw an option, so a machine with choices has this port only if they list it.
        let has_choices = || Settings::of(data).is_some_and(|settings| settings.choices().is_some());
        if let Some(address) = options.ssh.as_ref().filter(|_| !has_choices()) {
            let invalid = |why| Error::new(Kind::Usage, "N0302", why, "correct the option --ssh");
            let port = capability::port::listed(SSH_PORT, address).map_err(invalid)?;
            // An entry in a file takes precedence, even a faulty one, because it may limit the duration.
            let is_same = |fault: &Fault| [SSH_PORT, &port.name].contains(&&*fault.name.to_lowercase());
            if entries.iter().all(|entry| entry.name != port.name) && !faults.iter().any(is_same) {
                entries.push(port);
            }
        }
        let (servers, capabilities): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .partition(|entry| entry.mcp_server().is_some());
        let away = options.lost_after.as_deref().or(owners.lost_after.as_deref());
        let registration = wire::RegisterRequest {
            request_id: String::new(),
            device_id: String::new(),
            platform: platform(),
            agent_version: crate::base::version::version(),
            capabilities: Vec::new(),
            labels: labels(&owners, options)?,
            lost_after_ms: lost_after(away)?,
            max_concurrency: limit("concurrency", owners.concurrency, BOUND_PER_DEVICE)?,
            queue_limit: limit("queue_limit", owners.queue_limit, capability::MAX_QUEUE)?,
        };
        crate::upgrade::trial_time(&owners)?;
        crate::bundles::services::max_postpone(&owners)?;
        crate::roles::egress::upstream(&owners, &|_| None)?;
        let choice = Choice::of(options.transport.as_ref(), owners.transport.as_ref())?;
        let is_metered = link::is_metered(options.link.as_deref().or(owners.link.as_deref()), choice)?;
        link::check_service(is_metered, options.worker.is_some() || owners.worker.is_some())?;
        let rate = options.transfer_rate.as_ref().or(owners.transfer_rate.as_ref());
        Ok(Setup {
            transfer_rate: crate::agent::transfers::rate(rate.map(String::as_str))?,
            choice: match choice {
                Choice::Auto if is_metered => Choice::Grpc,
                choice => choice,
            },
            is_metered,
            owners,
            capabilities,
            servers,
            faults,
            registration,
        })
    }

    /// Returns the capabilities of the owner's choices, and describes those that cannot be offered. A signed file may
    /// have changed the choices since this configuration was read, so they are read again. Blocks on the disk.
    pub(crate) fn chosen(&self, data: &Path, options: &Options) -> (Vec<Capability>, Vec<String>) {
        let mut entries = [self.capabilities.as_slice(), &self.servers].concat();
        let mut faults = self.faults.clone();
        let of_files = BTreeSet::from_iter(entries.iter().map(|entry| entry.name.clone()));
        if let Some(settings) = Settings::of(data) {
            settings.add_chosen(&mut entries, &mut faults);
        }
        if entries.len() > of_files.len() {
            drop_unsafe_copies(data, &self.owners, options, &mut entries, &mut faults);
        }
        entries.retain(|entry| !of_files.contains(&entry.name));
        let new_faults = faults[self.faults.len()..].iter().map(describe_fault);
        let obstacles = new_faults.chain(entries.iter().filter_map(obstacle)).collect();
        (entries, obstacles)
    }

    /// Lists the capabilities that are left out or whose program cannot be started, each with the reason.
    pub(crate) fn obstacles(&self) -> Vec<String> {
        let faults = self.faults.iter().map(describe_fault);
        faults
            .chain(self.capabilities.iter().filter_map(obstacle))
            .collect()
    }

    /// The settings with which the agent reaches its cluster. A reload does not apply them.
    pub(crate) fn connection(&self) -> (Choice, Option<String>) {
        (self.choice, self.owners.proxy.clone())
    }

    /// Whether this configuration has left out the same part, so that reading the files again loses nothing.
    pub(crate) fn has_fault(&self, fault: &Fault) -> bool {
        self.faults.iter().any(|known| known.name == fault.name)
    }
}

fn describe_fault(fault: &Fault) -> String {
    format!("{}: {}: {}", fault.name, fault.error.code, fault.error.message)
}

/// The capability's name and the reason, if its program cannot be started.
pub(crate) fn obstacle(capability: &Capability) -> Option<String> {
    let why = match &capability.action {
        Action::Program(program) => palyra_runner::obstacle(capability, program)?,
        Action::OpenUrl => crate::jobs::open_url::opener().err()?,
        Action::Builtin(_)
        | Action::Port(_)
        | Action::Probe(_)
        | Action::Copy { .. }
        | Action::McpServer(_)
        | Action::McpTool { .. } => {
            return None;
        }
    };
    Some(format!("{}: {why}", capability.name))
}

/// Decides whether the agent may run without a faulty part.
pub(crate) type Tolerance<'a> = &'a dyn Fn(&Fault) -> bool;

/// Turns `file.get` and `file.put` into faults if they would expose protected paths.
fn drop_unsafe_copies(
    data: &Path,
    owners: &NodeConfig,
    options: &Options,
    entries: &mut Vec<Capability>,
    faults: &mut Vec<Fault>,
) {
    let unread = faults
        .iter()
        .find(|fault| ![FILE_GET, FILE_PUT].contains(&fault.name.as_str()))
        .cloned();
    let machine = crate::jobs::files::Machine {
        data,
        owners,
        options,
        entries: entries.iter().collect(),
    };
    let exposed = entries.iter().filter_map(|entry| {
        // The programs of an entry that was left out are unknown, so they cannot be protected.
        let unprotected = unread
            .as_ref()
            .filter(|_| matches!(entry.action, Action::Copy { writes: true, .. }))
            .map(|fault| Error {
                message: format!("it is off until {} is corrected", fault.name),
                ..fault.error.clone()
            });
        let name = entry.name.clone();
        let error = machine.check(entry).err().or(unprotected)?;
        Some(Fault {
            name,
            error,
            is_absence: false,
        })
    });
    let exposed = Vec::from_iter(exposed);
    entries.retain(|entry| exposed.iter().all(|fault| fault.name != entry.name));
    faults.extend(exposed);
}

/// The faults with which an agent starts. After its first start, which opens the ledger, nobody may be there to correct
/// a fault.
pub(crate) fn tolerance_at_start(data: &DataDir, options: &Options) -> impl Fn(&Fault) -> bool + use<> {
    let has_run = data.ledger_dir().exists()
        && crate::config::options::remembered(data.dir())
            .is_ok_and(|last| last.capabilities == options.capabilities);
    move |fault| has_run || fault.is_absence
}

/// Validates the configuration that an agent would read with these options, without changing anything. If the data
/// directory does not exist yet, only the options are validated.
///
/// Errors: those that would stop the agent at startup, except problems with its identity.
pub fn check(data_dir: &Path, options: &Options) -> Result<()> {
    check_with(data_dir, options, &|fault| fault.is_absence)
}

/// Like [`check`], with these faults allowed.
pub(crate) fn check_with(data_dir: &Path, options: &Options, tolerates: Tolerance<'_>) -> Result<()> {
    let data = match DataDir::open(data_dir) {
        Ok(data) => Some(data),
        Err(error) if error.code == NO_NODE => None,
        Err(error) => return Err(error),
    };
    let owners = data
        .as_ref()
        .map(DataDir::config)
        .transpose()?
        .unwrap_or_default();
    let described = match &options.worker {
        Some(file) => Some(palyra_worker::config::Config::read(file)?),
        None => owners.worker.clone(),
    };
    let setup = Setup::read(data_dir, owners, options, tolerates)?;
    crate::network::use_proxy(data.as_ref(), &setup.owners, setup.choice)?;
    if let Some(described) = described {
        palyra_worker::tools::measure(&described)?;
    }
    Ok(())
}

/// Validates a limit from `node.toml`. Returns 0 if it is not set.
fn limit(name: &str, asked: Option<u32>, most: u32) -> Result<u32> {
    match asked {
        None => Ok(0),
        Some(asked) if (1..=most).contains(&asked) => Ok(asked),
        Some(asked) => Err(Error::new(
            Kind::Usage,
            "N0610",
            format!("`{name} = {asked}` in node.toml must be between 1 and {most}"),
            "correct the file, then: palyra node restart",
        )),
    }
}

fn labels(owners: &NodeConfig, options: &Options) -> Result<BTreeMap<String, String>> {
    let mut labels = owners.labels.clone();
    labels.extend(options.labels.clone());
    let long = |text: &String| text.len() > NAME_MAX || text.chars().any(char::is_control);
    let bad = labels
        .iter()
        .find(|(name, value)| name.is_empty() || long(name) || long(value));
    let why = match bad {
        Some((name, _)) => {
            format!("the label {name:?} and its value must be one line of at most {NAME_MAX} bytes")
        }
        None if labels.len() > LABELS => {
            format!("{} labels; at most {LABELS} are allowed", labels.len())
        }
        None => return Ok(labels),
    };
    Err(Error::new(
        Kind::Usage,
        "N0305",
        why,
        "correct `labels` in node.toml, or the --label option",
    ))
}

/// Converts a capability for registration. The program and its arguments are private and are left out.
pub(crate) fn announce(capability: &Capability) -> wire::Capability {
    // The cluster treats a reboot like any `once` job, so only the description mentions it.
    let mut description = capability.description.clone();
    if capability.reboots {
        description = format!("(reboots the machine) {description}")
            .trim_end()
            .to_owned();
        description.truncate(description.floor_char_boundary(palyra_capability::MAX_DESCRIPTION));
    }
    wire::Capability {
        name: capability.name.clone(),
        effect: capability.effect.as_str().to_owned(),
        timeout_ms: u64::try_from(capability.timeout.as_millis()).unwrap_or(u64::MAX),
        max_concurrency: capability.concurrency,
        local_mediation: capability.local_mediation,
        description,
        queue_limit: capability.queue_limit,
        max_attempts: capability.retry.attempts,
        backoff_ms: u64::try_from(capability.retry.backoff.as_millis()).unwrap_or(u64::MAX),
        retry_on: capability.retry.on.clone(),
        input_schema: capability.input_schema.clone(),
        files: crate::jobs::files::announce(&capability.files),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_check_rejects_settings_that_would_stop_the_agent_from_starting() {
        let dir = tempfile::tempdir().unwrap();
        let typo = dir.path().join("typo.toml");
        std::fs::write(&typo, "[[capability]]\ncolour = 1\n").unwrap();
        let data = dir.path().join("home");
        let capabilities = Options {
            capabilities: vec![typo],
            ..Options::default()
        };
        assert_eq!(
            check(&data, &capabilities).unwrap_err().code,
            "N0302",
            "also before there is a folder"
        );
        assert!(!data.exists());
        DataDir::create(&data).unwrap();
        check(&data, &Options::default()).unwrap();
        let with = |change: fn(&mut Options)| {
            let mut options = Options::default();
            change(&mut options);
            check(&data, &options).unwrap_err().code
        };
        assert_eq!(
            with(|o| drop(o.labels.insert(String::new(), "x".to_owned()))),
            "N0305"
        );
        assert_eq!(with(|o| o.transport = Some("pigeon".to_owned())), "N0701");
        assert_eq!(with(|o| o.lost_after = Some("soon".to_owned())), "N0510");
        assert_eq!(with(|o| o.worker = Some("/nowhere.toml".into())), "N0001");
        std::fs::write(data.join("node.toml"), "concurrency = 0\n").unwrap();
        assert_eq!(check(&data, &Options::default()).unwrap_err().code, "N0610");
    }
}
