//! `palyra-agent manage`: makes an agent unprivileged, and adds the root runner and the standard capabilities.
//!
//! Invariants: everything that can be checked is checked before the agent stops; if the agent does not start
//! afterwards, the files and the owner of its directory are restored; running the command again changes nothing.

use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::User;
use palyra_capability::sys::protected::{account, check_owner};
use palyra_capability::{self as capability, Action, Capability, health, standard};
use palyra_host::error::{Error, Kind, Result};
use palyra_host::files::{self, Folder, Mode};
use palyra_host::systemd::{call, systemd_quote};
use palyra_runner::{
    DEFINITIONS, NO_SYSTEMD, SETTINGS, SOCKET, Settings, UNITS, WITHOUT_SYSTEMD, has_systemd,
    with_definitions,
};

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
}

/// The result of [`manage`].
pub struct Managed {
    /// The user as whom the agent runs.
    pub user: String,
    /// The capabilities that ran as another user before, and now run as `user`.
    pub demoted: Vec<String>,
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
    if Settings::of(data.dir()).is_none_or(|it| it.unit != unit.name) {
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
    let mut files = unit_files(&config.program, &unit);
    files.push((
        SETTINGS.into(),
        toml::to_string(&settings).map_err(Error::internal)?,
    ));
    if let Some(units) = &offered.units {
        files.extend(standard_files(units, &present)?);
    }
    files.extend(offered_files(offered, &present)?);
    prepare_user(user, &config, &settings, offered.files.as_deref())?;
    let owner = fs::metadata(data.dir()).map_err(|error| Error::io("read", data.dir(), &error))?;
    let is_converted = account(user).is_ok_and(|it| it.uid.as_raw() != owner.uid());
    let switch = async |files: &[(PathBuf, Option<String>)], owner: &str, enables_socket: bool| {
        files
            .iter()
            .try_for_each(|(path, text)| put(path, text.as_deref()))?;
        unit.reload()?;
        if enables_socket {
            call("systemctl", &["enable", SOCKET_UNIT])?;
        }
        if is_converted {
            unit.systemctl("stop")?;
            call("chown", &["-R", "-h", owner, &data.dir().to_string_lossy()])?;
        }
        unit.start(&data, &config, is_converted || !files.is_empty())
            .await
    };
    let old = |path: &Path| fs::read_to_string(path).ok();
    files.retain(|(path, text)| old(path).as_ref() != Some(text));
    let before = Vec::from_iter(files.iter().map(|(path, _)| (path.clone(), old(path))));
    let after = Vec::from_iter(files.into_iter().map(|(path, text)| (path, Some(text))));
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
    let demoted = present.into_iter().filter(|it| is_converted && runs_as_agent(it));
    Ok(Managed {
        user: user.clone(),
        demoted: demoted.map(|it| it.name).collect(),
        agent,
    })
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
        .retain(|it| it.exists() && !options.capabilities.contains(it));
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
        .filter(|it| it.data_dir != data.dir() && it.data_dir.exists())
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
    files.retain(|it| *it != Path::new(DEFINITIONS).join("standard.toml"));
    let mut all = capability::load(&files)?;
    let bundles = crate::bundles::list(data.dir())?
        .into_iter()
        .filter(|it| !it.version.is_empty());
    let files = Vec::from_iter(bundles.map(|it| it.dir.join(palyra_bundle::CAPABILITIES_FILE)));
    all.extend(capability::load_usable(&files).0);
    Ok(all)
}

/// Creates the user, and checks that it can reach what the agent needs outside its data directory.
fn prepare_user(user: &str, config: &StartConfig, settings: &Settings, shared: Option<&Path>) -> Result<()> {
    let data = &settings.data_dir;
    if account(user).is_err() {
        let home = data.to_string_lossy();
        call(
            "useradd",
            &[
                "--system",
                "--user-group",
                "--shell",
                "/usr/sbin/nologin",
                "--home-dir",
                &home,
                user,
            ],
        )?;
    }
    let agent = account(user).map_err(|why| refusal(why, "create the user with useradd"))?;
    if let Some(dir) = shared.filter(|it| !it.exists()) {
        files::make_dir(dir, 0o755, Folder::Any)
            .and_then(|()| lchown(dir, Some(agent.uid.as_raw()), Some(agent.gid.as_raw())))
            .map_err(|error| Error::io("create", dir, &error))?;
    }
    let files = [settings.files(), vec![settings.trusted_keys.clone()]].concat();
    let read = files
        .iter()
        .filter(|it| it.exists() && !it.starts_with(data))
        .map(|it| ("-r", it.as_path()))
        .chain(shared.map(|it| ("-w", it)));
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

fn standard_files(units: &[String], present: &[Capability]) -> Result<Vec<(PathBuf, String)>> {
    let taken = Vec::from_iter(present.iter().map(|it| it.name.clone()));
    let invalid = |why| Error {
        kind: Kind::Usage,
        ..refusal(why, "list the units as in till,cups")
    };
    let (dir, text) = (
        Path::new(DEFINITIONS),
        standard::file(units, &taken).map_err(invalid)?,
    );
    // The thresholds are the owner's, so that file is written once.
    let checks = Some((dir.join("checks.toml"), health::file(&taken))).filter(|(path, _)| !path.exists());
    Ok(checks
        .into_iter()
        .chain([(dir.join("standard.toml"), text)])
        .collect())
}

/// A file for each port, and one for the directory. They replace those of an earlier run, but no entry of the owner's.
fn offered_files(offered: &Offered, present: &[Capability]) -> Result<Vec<(PathBuf, String)>> {
    let invalid = |why: String| Error {
        kind: Kind::Usage,
        ..refusal(why, "for example: --port metrics=9100 --files /srv/exchange")
    };
    let mut all = Vec::new();
    for port in &offered.ports {
        let (name, address) = port.split_once('=').unwrap_or((port, ""));
        let entry = capability::port::listed(name.trim(), address).map_err(invalid)?;
        let name = name.trim().to_lowercase();
        let text = format!("[[port]]\nname = {name:?}\naddress = {:?}\n", address.trim());
        all.push((format!("port-{name}"), vec![entry.name], text));
    }
    if let Some(dir) = &offered.files {
        if !dir.is_absolute() {
            return Err(invalid(format!("{} is not an absolute path", dir.display())));
        }
        let (dir, names) = (
            toml::Value::from(&*dir.to_string_lossy()),
            ["file.get", "file.put"],
        );
        let entry = |name| format!("[[capability]]\nbuiltin = {name:?}\ndirectories = [{dir}]\n");
        all.push((
            "files".to_owned(),
            names.map(str::to_owned).into(),
            names.map(entry).join("\n"),
        ));
    }
    let place = |(file, names, text): (String, Vec<String>, String)| {
        let path = Path::new(DEFINITIONS).join(format!("managed-{file}.toml"));
        match present
            .iter()
            .find(|it| names.contains(&it.name) && !path.exists())
        {
            Some(own) => Err(refusal(
                format!("the machine defines {} already", own.name),
                "edit that entry instead",
            )),
            None => Ok((path, format!("# Made by `palyra-agent manage`.\n{text}"))),
        }
    };
    all.into_iter().map(place).collect()
}

fn unit_files(program: &Path, unit: &Unit) -> Vec<(PathBuf, String)> {
    let (user, program) = (&unit.name, systemd_quote(program.as_os_str()));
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

/// Writes a file that everyone may read, or removes it.
fn put(path: &Path, text: Option<&str>) -> Result<()> {
    let write = |text: &str| {
        for dir in [
            Path::new("/etc/palyra"),
            Path::new(DEFINITIONS),
            files::folder_of(path),
        ] {
            files::make_dir(dir, 0o755, Folder::Any)?;
        }
        files::replace(path, text.as_bytes(), Mode::Initial(0o644), Folder::Any)
    };
    let remove = || {
        if path.exists() {
            fs::remove_file(path)
        } else {
            Ok(())
        }
    };
    text.map_or_else(remove, write)
        .map_err(|error| Error::io("write", path, &error))
}

/// Replaces the paths that root must not take from `node.toml`. Once there is a runner, that file belongs to the
/// agent's user.
pub(crate) fn config_for_root(
    data: &DataDir,
    mut config: crate::data_dir::NodeConfig,
) -> crate::data_dir::NodeConfig {
    if let Some(own) = Settings::of(data.dir()) {
        (config.capabilities, config.trusted_keys) = (own.capabilities, Some(own.trusted_keys));
    }
    config
}
