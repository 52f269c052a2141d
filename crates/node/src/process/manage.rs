//! `palyra-agent manage`: makes an agent unprivileged, and adds the root runner and the standard capabilities.
//!
//! Invariants: everything that can be checked is checked before the agent stops; if the agent does not start
//! afterwards, the files and the owner of its directory are restored; running the command again changes nothing.

mod owner;

use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::User;
use palyra_capability::sys::protected::{account, check_owner};
use palyra_capability::{
    self as capability, Action, Capability, FILE_GET, FILE_PUT, choices, health, standard,
};
use palyra_host::error::{Error, Kind, Result};
use palyra_host::files::{self, Folder, Mode};
use palyra_host::systemd::{call, systemd_quote};
use palyra_runner::{
    DEFINITIONS, NO_SYSTEMD, SETTINGS, SOCKET, Settings, UNITS, WITHOUT_SYSTEMD, has_systemd,
    with_definitions,
};

pub use self::owner::Owner;
use crate::base::status::AgentStatus;
use crate::bundles::Keys;
use crate::config::systemd::Unit;
use crate::data_dir::DataDir;
use crate::process::service::StartConfig;

const SOCKET_UNIT: &str = "palyra-runner.socket";

/// What the owner offers to the cluster through [`manage`].
pub struct Offered {
    /// The units for the standard capabilities. With any list, the machine also gets the checks.
    pub units: Option<Vec<String>>,
    /// Ports, each as `NAME=ADDRESS`.
    pub ports: Vec<String>,
    /// The directory for `file.get` and `file.put`. If it is missing, it is created for the agent's user.
    pub files: Option<PathBuf>,
    /// The key that may replace all these choices. They are then stored in the list of trusted keys.
    pub owner: Option<Owner>,
}

impl Offered {
    /// Checks all that does not depend on the machine.
    ///
    /// Errors: N1320.
    pub fn check(&self) -> Result<()> {
        owner::add_offered(&mut palyra_bundle::Choices::default(), self)
    }
}

/// A file with its new text, or with `None` if it is deleted.
type Change = (PathBuf, Option<String>);

/// The result of [`manage`].
pub struct Managed {
    /// The user as whom the agent runs.
    pub user: String,
    /// The capabilities that ran as another user before, and now run as `user`.
    pub demoted: Vec<String>,
    /// The list of trusted keys, if it had the owner's choices already, so that they were left as they are.
    pub kept_choices: Option<PathBuf>,
    /// The running agent.
    pub agent: AgentStatus,
}

fn refusal(why: impl std::fmt::Display, next: impl Into<String>) -> Error {
    Error::new(
        Kind::Precondition,
        "N1320",
        format!("{why}; nothing was changed"),
        next,
    )
}

/// Checks that this user and machine can have a runner.
///
/// Errors: N1320.
pub fn check_machine() -> Result<()> {
    if !has_systemd() {
        return Err(refusal(NO_SYSTEMD, WITHOUT_SYSTEMD));
    } else if !nix::unistd::geteuid().is_root() {
        return Err(refusal(
            "only root can install the root runner",
            "repeat the command with sudo",
        ));
    }
    Ok(())
}

/// Whether systemd knows a unit of this name.
#[must_use]
pub fn has_unit(name: &str) -> bool {
    call("systemctl", &["cat", "--", name]).is_ok()
}

/// Removes the runner of the agent in `data`, if it has one. Its definitions and bundles stay.
pub(crate) fn remove(data: &DataDir, unit: &Unit) -> Result<()> {
    if Settings::of(data.dir()).is_none_or(|settings| settings.unit != unit.name) {
        return Ok(());
    }
    drop(call("systemctl", &["stop", SOCKET_UNIT]));
    drop(call("systemctl", &["disable", SOCKET_UNIT]));
    unit_files(Path::new(""), unit)
        .iter()
        .try_for_each(|(path, _)| put(path, None))?;
    palyra_host::reserve::Reserve::of(Path::new(palyra_runner::UNITS)).remove();
    put(Path::new(SETTINGS), None)
}

/// Converts the agent, and writes the definitions that the owner has asked for.
///
/// Errors: N1320, or the agent's files are invalid, or it does not start.
pub async fn manage(config: StartConfig, offered: &Offered) -> Result<Managed> {
    let data = DataDir::open(&config.data_dir)?;
    let unit = find_unit(&data, &config)?;
    let settings = settings_for(&data, &unit)?;
    let present = present_entries(&data, &settings)?;
    let user = &unit.name;
    let kept_choices = settings.choices().map(|_| settings.trusted_keys.clone());
    let mut own_files = unit_files(&config.program, &unit);
    let text = toml::to_string(&settings).map_err(Error::internal)?;
    own_files.push((SETTINGS.into(), text));
    let old = |path: &Path| palyra_host::text::read(path).ok();
    // A reload applies the choices, and keeps an SSH session through the agent open.
    let needs_restart = own_files
        .iter()
        .any(|(path, text)| old(path).as_ref() != Some(text));
    let mut after = Vec::from_iter(own_files.into_iter().map(|(path, text)| (path, Some(text))));
    after.extend(choice_files(&settings, &unit, offered, &present)?);
    after.retain(|(path, text)| old(path) != *text);
    let before = Vec::from_iter(after.iter().map(|(path, _)| (path.clone(), old(path))));
    prepare_user(user, &config, &settings, offered.files.as_deref())?;
    let owner = fs::metadata(data.dir()).map_err(|error| Error::io("read", data.dir(), &error))?;
    let is_converted = account(user).is_ok_and(|agent| agent.uid.as_raw() != owner.uid());
    if is_converted {
        check_no_os_trial(user, owner.uid())?;
    }
    let switch = async |files: &[Change], owner: &str, enables_socket: bool| {
        put_all(files)?;
        unit.reload()?;
        if enables_socket {
            call("systemctl", &["enable", SOCKET_UNIT])?;
        }
        if is_converted {
            unit.systemctl("stop")?;
            call("chown", &["-R", "-h", owner, &data.dir().to_string_lossy()])?;
        }
        if is_converted || needs_restart {
            return unit.start(&data, &config, true).await;
        }
        let running = unit.start(&data, &config, false).await?;
        if files.is_empty() {
            return Ok(running);
        }
        super::reload::reload(data.dir()).await?;
        unit.start(&data, &config, false).await
    };
    let was_enabled = is_socket_enabled(&unit);
    let agent = match switch(&after, &format!("{user}:{user}"), true).await {
        Ok(agent) => agent,
        Err(error) => {
            if !was_enabled {
                drop(call("systemctl", &["disable", "--now", SOCKET_UNIT]));
            }
            // The first error is the one to report, and an agent that was failing before fails again.
            drop(switch(&before, &format!("{}:{}", owner.uid(), owner.gid()), false).await);
            return Err(Error {
                message: format!("the change was undone, because {}", error.message),
                ..error
            });
        }
    };
    unit.systemctl("enable")?;
    // A socket whose file has changed does not listen until it is restarted. Running jobs are not affected.
    call("systemctl", &["restart", SOCKET_UNIT])?;
    let demoted = present
        .into_iter()
        .filter(|entry| is_converted && runs_as_agent(entry));
    Ok(Managed {
        user: user.clone(),
        demoted: demoted.map(|entry| entry.name).collect(),
        kept_choices,
        agent,
    })
}

/// Refuses a new owner for the data during an upgrade, because the other slot's agent could not read its identity.
fn check_no_os_trial(user: &str, present_id: u32) -> Result<()> {
    if !palyra_runner::os::is_open() {
        return Ok(());
    }
    let why = format!("the user {user} has another id than in the slot that this machine may go back to");
    Err(refusal(
        why,
        format!("give {user} the id {present_id} in the image"),
    ))
}

/// Whether the entry's rights are those of the agent's user.
fn runs_as_agent(entry: &Capability) -> bool {
    entry.user.is_none()
        && !matches!(
            entry.action,
            Action::Builtin(_) | Action::Port(_) | Action::Probe(_)
        )
}

/// Looks for the link, because `systemctl is-enabled` also succeeds for release 0.4.0's socket, which has none.
fn is_socket_enabled(unit: &Unit) -> bool {
    let wants = Path::new(UNITS).join(format!("{}.service.wants", unit.name));
    wants.join(SOCKET_UNIT).is_symlink()
}

fn settings_for(data: &DataDir, unit: &Unit) -> Result<Settings> {
    let options = unit.options();
    let mut owners = config_for_root(data, data.config()?);
    owners
        .capabilities
        .retain(|file| file.exists() && !options.capabilities.contains(file));
    Ok(Settings {
        data_dir: data.dir().to_owned(),
        unit: unit.name.clone(),
        capabilities: [owners.capabilities.clone(), options.capabilities.clone()].concat(),
        trusted_keys: Keys::of(data.dir(), &owners, &options).path().to_owned(),
    })
}

/// Finds the one unit that runs this agent with this program.
fn find_unit(data: &DataDir, config: &StartConfig) -> Result<Unit> {
    let dir = data.dir().to_string_lossy();
    if crate::process::restart::is_inside_job(data)? {
        return Err(refusal(
            "stopping the agent would kill this job",
            "put systemd-run before the command",
        ));
    } else if let Some(other) = Settings::read()
        .ok()
        .filter(|settings| settings.data_dir != data.dir() && settings.data_dir.exists())
    {
        let why = format!("the root runner serves the agent in {}", other.data_dir.display());
        return Err(refusal(why, "run one agent on a machine"));
    }
    let mut all = Unit::all_for(data.dir());
    let Some(unit) = all.pop() else {
        return Err(refusal(
            format!("no system unit runs the agent in {dir}"),
            "sudo palyra node install --system",
        ));
    };
    let program = unit.command_line().into_iter().next().unwrap_or_default();
    if !all.is_empty() {
        let why = "palyra-node.service and palyra-agent.service both run this agent";
        return Err(refusal(
            why,
            format!("remove the first: sudo palyra node uninstall --data-dir {dir}"),
        ));
    } else if fs::canonicalize(&program).ok().as_ref() != Some(&config.program) {
        let next = format!("sudo {program} node manage; upgrade that program first if it is older than 0.4");
        return Err(refusal(
            format!("the unit {} runs another program", unit.name),
            next,
        ));
    }
    check_owner(&config.program, "root").map_err(|why| refusal(why, "install the program as root"))?;
    Ok(unit)
}

/// The entries of the owner and of the installed bundles, without the standard capabilities.
fn present_entries(data: &DataDir, settings: &Settings) -> Result<Vec<Capability>> {
    let mut files = with_definitions(settings.capabilities.clone());
    files.retain(|file| *file != Path::new(DEFINITIONS).join("standard.toml"));
    let mut all = capability::load(&files)?;
    let bundles = crate::bundles::list(data.dir())?
        .into_iter()
        .filter(|bundle| !bundle.version.is_empty());
    let files = Vec::from_iter(bundles.map(|bundle| bundle.dir.join(palyra_bundle::CAPABILITIES_FILE)));
    all.extend(capability::load_usable(&files).0);
    Ok(all)
}

/// Creates the user, and checks that it can reach what the agent needs outside its data directory.
fn prepare_user(user: &str, config: &StartConfig, settings: &Settings, shared: Option<&Path>) -> Result<()> {
    let data = &settings.data_dir;
    if account(user).is_err() {
        add_user(user, data)?;
    }
    let agent = account(user).map_err(|why| refusal(why, "create the user with useradd"))?;
    if let Some(dir) = shared.filter(|dir| !dir.exists()) {
        files::make_dir(dir, 0o755, Folder::Any)
            .and_then(|()| lchown(dir, Some(agent.uid.as_raw()), Some(agent.gid.as_raw())))
            .map_err(|error| Error::io("create", dir, &error))?;
    }
    let files = [settings.files(), vec![settings.trusted_keys.clone()]].concat();
    let read = files
        .iter()
        .filter(|file| file.exists() && !file.starts_with(data))
        .map(|file| ("-r", file.as_path()))
        .chain(shared.map(|dir| ("-w", dir)));
    for (test, path) in read.chain([("-x", config.program.as_path()), ("-x", files::folder_of(data))]) {
        if !can_access(&agent, test, path)? {
            return Err(refusal(
                format!("the user {user} cannot reach {}", path.display()),
                "move it, or correct the permissions on the way to it",
            ));
        }
    }
    Ok(())
}

/// In a new slot of an A/B system, the user gets the id that owns its `home`, if that is free.
fn add_user(user: &str, home: &Path) -> Result<()> {
    let owner = fs::metadata(home).map_or(0, |found| found.uid());
    let id = owner.to_string();
    let home = home.to_string_lossy();
    let mut arguments = vec![
        "--system",
        "--user-group",
        "--shell",
        "/usr/sbin/nologin",
        "--home-dir",
        &home,
    ];
    if matches!(User::from_uid(owner.into()), Ok(None)) {
        arguments.extend(["--uid", &id]);
    }
    arguments.push(user);
    call("useradd", &arguments).map(drop)
}

/// Runs `test OPTION PATH` as this user.
fn can_access(user: &User, option: &str, path: &Path) -> Result<bool> {
    let shell = Path::new("/bin/sh");
    let status = Command::new(shell)
        .args(["-c", r#"test "$@""#, "sh", option])
        .arg(path)
        .uid(user.uid.as_raw())
        .gid(user.gid.as_raw())
        .status()
        .map_err(|error| Error::io("run", shell, &error))?;
    if status.success() {
        return Ok(true);
    }
    // `Command` drops the supplementary groups, which the unit has. setpriv keeps them, but BusyBox systems lack it.
    let name = user.name.as_str();
    let path = path.to_string_lossy();
    let arguments = [
        "--reuid",
        name,
        "--regid",
        name,
        "--init-groups",
        "test",
        option,
        &path,
    ];
    Ok(call("setpriv", &arguments).is_ok())
}

/// The changes to the files that say what the machine offers.
fn choice_files(
    settings: &Settings,
    unit: &Unit,
    offered: &Offered,
    present: &[Capability],
) -> Result<Vec<Change>> {
    if let Some(choices) = settings.choices() {
        return owner::keep_choices(settings, &choices, offered);
    }
    let taken = Vec::from_iter(present.iter().map(|entry| entry.name.clone()));
    let dir = Path::new(DEFINITIONS);
    let mut changes = Vec::new();
    // The thresholds are the owner's, so that file is written once.
    let checks = dir.join("checks.toml");
    if (offered.units.is_some() || offered.owner.is_some()) && !checks.exists() {
        changes.push((checks, Some(health::file(&taken))));
    }
    if let Some(owner) = &offered.owner {
        changes.extend(owner::adopt(
            settings,
            (offered, owner),
            unit.options().ssh.as_deref(),
            &taken,
        )?);
        return Ok(changes);
    }
    if let Some(units) = &offered.units {
        let invalid = |why| Error {
            kind: Kind::Usage,
            ..refusal(why, "list the units as in till,cups")
        };
        let text = standard::file(units, &taken).map_err(invalid)?;
        changes.push((dir.join("standard.toml"), Some(text)));
    }
    changes.extend(offered_files(offered, present)?);
    Ok(changes)
}

/// A file for each port, and one for the directory. They replace those of an earlier run, but no entry of the owner's.
fn offered_files(offered: &Offered, present: &[Capability]) -> Result<Vec<Change>> {
    let invalid = |why: String| Error {
        kind: Kind::Usage,
        ..refusal(why, "for example: --port metrics=9100 --files /srv/exchange")
    };
    let mut all = Vec::new();
    for port in &offered.ports {
        let (name, address) = port.split_once('=').unwrap_or((port, ""));
        let text = choices::port_text(name, address).map_err(invalid)?;
        let name = name.trim().to_lowercase();
        let entry = format!("{}{name}", capability::port::PREFIX);
        all.push((format!("port-{name}"), vec![entry], text));
    }
    if let Some(dir) = &offered.files {
        let text = choices::directories_text(&[dir.to_string_lossy().into_owned()]).map_err(invalid)?;
        all.push((
            "files".to_owned(),
            [FILE_GET, FILE_PUT].map(str::to_owned).into(),
            text,
        ));
    }
    let place = |(file, names, text): (String, Vec<String>, String)| {
        let path = Path::new(DEFINITIONS).join(format!("managed-{file}.toml"));
        match present
            .iter()
            .find(|entry| names.contains(&entry.name) && !path.exists())
        {
            Some(own) => Err(refusal(
                format!("the machine defines {} already", own.name),
                "edit that entry instead",
            )),
            None => Ok((path, Some(format!("# Made by `palyra-agent manage`.\n{text}")))),
        }
    };
    all.into_iter().map(place).collect()
}

fn unit_files(program: &Path, unit: &Unit) -> Vec<(PathBuf, String)> {
    let user = &unit.name;
    let program = systemd_quote(program.as_os_str());
    // The agent's unit starts the socket only through the link of `[Install]`, so `systemctl disable` lasts.
    let socket = format!(
        "[Unit]\nDescription=Palyra root runner\n\n[Socket]\nListenStream={SOCKET}\nSocketMode=0660\n\
         SocketGroup={user}\nAccept=yes\nMaxConnections=512\nTriggerLimitBurst=0\n\n\
         [Install]\nWantedBy={user}.service\n"
    );
    // A shutdown signals only the runner, and waits for a package manager. The log levels keep systemd from logging
    // each run of a check.
    let service = format!(
        "[Unit]\nDescription=Palyra job\nAfter=network.target\nCollectMode=inactive-or-failed\n\n\
         [Service]\nExecStart={program} node runner\nStandardInput=socket\nStandardOutput=journal\n\
         KillMode=mixed\nOOMPolicy=continue\nTimeoutStopSec=25min\nSyslogLevel=notice\nLogLevelMax=notice\n"
    );
    let agent = format!(
        "[Unit]\nAfter={SOCKET_UNIT}\n\n\
         [Service]\nUser={user}\nGroup={user}\nCapabilityBoundingSet=\nNoNewPrivileges=yes\n"
    );
    let dir = Path::new(UNITS);
    // The name sorts after the owner's override.conf, which may have made the agent root.
    let paths = [
        dir.join(SOCKET_UNIT),
        dir.join("palyra-runner@.service"),
        unit.drop_in("zz-managed"),
    ];
    let texts = [socket, service, agent].map(|text| format!("# Made by `palyra-agent manage`.\n{text}"));
    paths.into_iter().zip(texts).collect()
}

fn put_all(files: &[Change]) -> Result<()> {
    for (path, text) in files {
        put(path, text.as_deref())?;
    }
    Ok(())
}

/// Writes a file that everyone may read, or removes it.
fn put(path: &Path, text: Option<&str>) -> Result<()> {
    let result = match text {
        Some(text) => write_public(path, text),
        None if path.exists() => fs::remove_file(path),
        None => Ok(()),
    };
    result.map_err(|error| Error::io("write", path, &error))
}

/// Creates the directories of the configuration, and writes a file that everyone may read.
fn write_public(path: &Path, text: &str) -> std::io::Result<()> {
    for dir in [
        Path::new("/etc/palyra"),
        Path::new(DEFINITIONS),
        files::folder_of(path),
    ] {
        files::make_dir(dir, 0o755, Folder::Any)?;
    }
    files::replace(path, text.as_bytes(), Mode::Initial(0o644), Folder::Any)
}

/// Replaces the paths that root must not take from `node.toml`. Once there is a runner, that file belongs to the
/// agent's user.
pub(crate) fn config_for_root(
    data: &DataDir,
    mut config: crate::data_dir::NodeConfig,
) -> crate::data_dir::NodeConfig {
    if let Some(own) = Settings::of(data.dir()) {
        config.capabilities = own.capabilities;
        config.trusted_keys = Some(own.trusted_keys);
    }
    config
}
