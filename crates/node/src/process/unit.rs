//! Installs the agent to start at boot: as a systemd unit, or as a script if systemd is not running.
//!
//! Invariants: a file is recorded before it is written, so `uninstall` removes exactly that file; a file that `install`
//! did not create is never replaced or removed.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use palyra_capability::sys::protected::default_keys;
use palyra_host::error::{Error, Kind, Result};
use palyra_host::files::{Folder, make_dir};
use palyra_host::systemd::systemd_quote;
use palyra_worker::files::write_atomic;

use crate::bundles::Keys;
use crate::config::options::Options;
use crate::config::run::STOP_WAIT;
use crate::config::systemd::Unit;
use crate::data_dir::DataDir;
use crate::data_dir::installed::{AT_BOOT, BOOT_SCRIPT};
use crate::process::service::{Installed, RECORD, Removed, Scope, StartConfig, installed};

/// The unit's name, here and in the Debian package.
const NAME: &str = "palyra-node.service";
const USER_TARGET: &str = "default.target";
const SYSTEM_TARGET: &str = "multi-user.target";
/// Exit codes after which systemd must not restart the agent, because the error is permanent (such as revocation).
const FINAL_EXIT_CODES: &str = "2 3 5 7 11";
const FIRST_LINE: &str = "# Made by `palyra node install`; remove it with `palyra node uninstall`.\n";

/// Writes a systemd unit that starts the agent at boot. Without systemd, writes a script into the data directory, for
/// an init system or a cron `@reboot` line. Idempotent.
///
/// Errors: the directory does not exist, permission is denied, or an unrelated file has the same path.
pub fn install(config: &StartConfig, scope: Scope) -> Result<Installed> {
    let data = DataDir::open(&config.data_dir)?;
    let systemd = palyra_runner::has_systemd();
    let packaged = Unit::system(Unit::NAMES[1]);
    // A second unit for the package's directory would race with the package's own at every boot.
    if scope == Scope::System && Unit::all_for(data.dir()).contains(&packaged) {
        let next = format!("systemctl enable {0} && systemctl restart {0}", packaged.name);
        return store_options(&data, config, &packaged).map(|path| Installed { path, systemd, next });
    }
    install_at(&data, config, scope, systemd.then(|| unit_dir(scope)))
}

pub(super) fn unit_dir(scope: Scope) -> PathBuf {
    let base = || PathBuf::from(std::env::var_os("HOME").unwrap_or_else(|| "/root".into())).join(".config");
    match scope {
        Scope::System => PathBuf::from("/etc/systemd/system"),
        Scope::User => std::env::var_os("XDG_CONFIG_HOME")
            .map_or_else(base, PathBuf::from)
            .join("systemd/user"),
    }
}

fn install_at(data: &DataDir, config: &StartConfig, scope: Scope, dir: Option<PathBuf>) -> Result<Installed> {
    let made = match &dir {
        Some(dir) => {
            let user = if scope == Scope::User { "--user " } else { "" };
            // Without lingering, systemd stops user units at logout and starts them only at the next login.
            let linger = if scope == Scope::User { " && loginctl enable-linger" } else { "" };
            let next =
                format!("systemctl {user}daemon-reload && systemctl {user}enable --now palyra-node{linger}");
            Installed {
                path: dir.join(NAME),
                systemd: true,
                next,
            }
        }
        None => Installed {
            path: data.dir().join(BOOT_SCRIPT),
            systemd: false,
            next: "no systemd here: have your init, or cron's @reboot, run that file with sh when the machine starts"
                .to_owned(),
        },
    };
    check_place(data, &made.path)?;
    if let Some(dir) = &dir {
        make_dir(dir, 0o755, Folder::Config).map_err(|error| Error::io("make", dir, &error))?;
    }
    let text = if made.systemd {
        unit(data, config, scope)
    } else {
        start_script(data, config)
    };
    data.write_json(RECORD, &made, 0o644)?;
    write_atomic(&made.path, text.as_bytes(), 0o644)?;
    forget_options(&made.path);
    Ok(made)
}

/// Checks that writing `path` neither overwrites an unrelated file nor orphans an earlier installation.
fn check_place(data: &DataDir, path: &Path) -> Result<()> {
    let conflict = |message, next| Err(Error::new(Kind::Conflict, "N0112", message, next));
    let before = installed(data)?;
    let other = before
        .as_ref()
        .filter(|before| before.path != path && before.path.exists());
    if let Some(other) = other {
        // Refuse a second installation, because it would overwrite the record that is needed to uninstall the first.
        let message = format!("it is installed already, at {}", other.path.display());
        return conflict(message, "run `palyra node uninstall`, then retry");
    }
    let is_made_here = || std::fs::read_to_string(path).is_ok_and(|text| text.starts_with(FIRST_LINE));
    if path.exists() && !(before.is_some() && is_made_here()) {
        let message = format!(
            "{} exists and was not created for this data directory",
            path.display()
        );
        return conflict(message, "remove it yourself if nobody needs it, then retry");
    }
    Ok(())
}

/// Makes the unit start its program with these options from now on, and returns the file that says so.
pub(super) fn store_options(data: &DataDir, config: &StartConfig, unit: &Unit) -> Result<PathBuf> {
    let mut config = config.clone();
    config.program = unit.command_line().first().map_or(config.program, PathBuf::from);
    let line = command_line(
        data,
        &config,
        config.options.noun(),
        "run",
        &config.options,
        systemd_quote,
    );
    let (path, protection) = (unit.drop_in("options"), protection(data, &config, unit.scope));
    let text =
        format!("# Made by `palyra node restart`.\n[Service]\nExecStart=\nExecStart={line}\n{protection}");
    let dir = palyra_host::files::folder_of(&path);
    let made = make_dir(dir, 0o755, Folder::Config).map_err(|error| Error::io("make", dir, &error));
    made.and_then(|()| write_atomic(&path, text.as_bytes(), 0o644))
        .map_err(|error| {
            let message = format!(
                "the unit {} keeps the agent's options, and {}",
                unit.name, error.message
            );
            Error::new(Kind::Precondition, "N1322", message, "repeat the command as root")
        })?;
    unit.reload().map(|()| path)
}

/// Removes the file of [`store_options`], which would override a unit that is written later.
fn forget_options(unit: &Path) {
    let _ = std::fs::remove_file(unit.with_extension("service.d").join("options.conf"));
}

/// Removes what [`install`] wrote, and its root runner. A running agent keeps running. Returns `None` if nothing was
/// installed.
///
/// Errors: the directory does not exist, permission is denied, or the file was replaced by another one.
pub fn uninstall(data_dir: &Path) -> Result<Option<Removed>> {
    let data = DataDir::open(data_dir)?;
    let Some(made) = installed(&data)? else {
        return Ok(None);
    };
    match std::fs::read_to_string(&made.path) {
        Ok(text) if text.starts_with(FIRST_LINE) => {
            std::fs::remove_file(&made.path).map_err(|error| Error::io("remove", &made.path, &error))?;
        }
        Ok(_) => {
            let message = format!("{} was replaced by another file", made.path.display());
            return Err(Error::new(
                Kind::Conflict,
                "N0112",
                message,
                "remove it yourself if nobody needs it",
            ));
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(Error::io("read", &made.path, &error)),
    }
    let mut next = String::new();
    if made.systemd {
        let user = if made.next.contains("--user") {
            "--user "
        } else {
            ""
        };
        next = format!("systemctl {user}stop palyra-node; systemctl {user}daemon-reload");
        disable(&made.path)?;
        forget_options(&made.path);
        crate::process::manage::remove(&data, &Unit::system(Unit::NAMES[0]))?;
    }
    data.remove(RECORD)?;
    Ok(Some(Removed {
        path: made.path,
        next,
    }))
}

/// Removes the symlinks that `systemctl enable` created for the unit.
fn disable(unit: &Path) -> Result<()> {
    for target in [USER_TARGET, SYSTEM_TARGET] {
        let link = unit.with_file_name(format!("{target}.wants")).join(NAME);
        if std::fs::read_link(&link).is_ok_and(|to| to == unit) {
            std::fs::remove_file(&link).map_err(|error| Error::io("remove", &link, &error))?;
        }
    }
    Ok(())
}

fn unit(data: &DataDir, config: &StartConfig, scope: Scope) -> String {
    let target = if scope == Scope::User {
        USER_TARGET
    } else {
        SYSTEM_TARGET
    };
    // Undo the escaping of `$`, because systemd expands variables only in command lines.
    let folder = systemd_quote(data.dir().as_os_str()).replace("$$", "$");
    let protection = protection(data, config, scope);
    // Programs keep the same privileges as under `palyra node start`, including sudo. `Delegate=yes` lets a worker
    // create cgroups inside the unit's cgroup.
    format!(
        "{FIRST_LINE}[Unit]\nDescription=Palyra node\nAfter=network-online.target\n\
         Wants=network-online.target\nRequiresMountsFor={folder}\nStartLimitIntervalSec=0\n\n\
         [Service]\nType=exec\nExecStart={}\nExecReload={}\nRestart=on-failure\nRestartSec=2\n\
         RestartPreventExitStatus={FINAL_EXIT_CODES}\n\
         KillMode=mixed\nDelegate=yes\n{protection}\
         TimeoutStartSec={}\nTimeoutStopSec={}\n\n[Install]\nWantedBy={target}\n",
        command_line(
            data,
            config,
            config.options.noun(),
            "run",
            &config.options,
            systemd_quote
        ),
        command_line(data, config, "node", "reload", &Options::default(), systemd_quote),
        config.wait.as_secs().max(1),
        STOP_WAIT.as_secs(),
    )
}

/// The line that makes the list of trusted keys read-only for a system unit, which runs as root. Without a list there
/// is none, because the line also gives the programs a mount namespace of their own.
fn protection(data: &DataDir, config: &StartConfig, scope: Scope) -> String {
    let owners = crate::process::manage::config_for_root(data, data.config().unwrap_or_default());
    let keys = Keys::of(data.dir(), &owners, &config.options);
    if scope == Scope::User || !keys.is_configured() {
        return String::new();
    }
    // An editor that replaces a file also removes a mount on it, so the default list's directory is mounted.
    let dir = keys.path().parent().filter(|_| keys.path() == default_keys());
    // With `-`, the unit also starts after the list was deleted.
    let path = format!("-{}", dir.unwrap_or(keys.path()).display());
    format!(
        "ReadOnlyPaths={}\n",
        systemd_quote(path.as_ref()).replace("$$", "$")
    )
}

fn start_script(data: &DataDir, config: &StartConfig) -> String {
    // `palyra node start` has no flag for the worker's config file. It uses the path saved in the data directory.
    let options = Options {
        worker: None,
        ..config.options.clone()
    };
    let wait = config.wait.as_secs().max(1);
    // Use `start` rather than `run`, so that the agent's output goes to its log file.
    let command = command_line(data, config, "node", "start", &options, shell_quote);
    format!("{FIRST_LINE}export {AT_BOOT}=1\nexec {command} --timeout {wait}s\n")
}

fn command_line(
    data: &DataDir,
    config: &StartConfig,
    noun: &str,
    verb: &str,
    options: &Options,
    quote: fn(&OsStr) -> String,
) -> String {
    let dir = data.dir().as_os_str();
    let program = config.program.as_os_str();
    let fixed = [program, noun.as_ref(), verb.as_ref(), "--data-dir".as_ref(), dir];
    let options = options.arguments();
    let words = fixed
        .into_iter()
        .chain(options.iter().map(|option| option.as_os_str()));
    words.map(quote).collect::<Vec<_>>().join(" ")
}

fn shell_quote(word: &OsStr) -> String {
    format!("'{}'", word.to_string_lossy().replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn config(data: &DataDir) -> StartConfig {
        StartConfig {
            data_dir: data.dir().to_path_buf(),
            program: PathBuf::from("/opt/pal yra/palyra"),
            options: Options {
                labels: [("cost".to_owned(), "5%\"$x".to_owned())].into(),
                ..Options::default()
            },
            replicas: vec![],
            wait: Duration::from_secs(20),
        }
    }

    #[test]
    fn no_character_of_a_word_starts_a_line_in_a_unit() {
        let word = String::from_iter((0..128).map(char::from));
        assert!(!systemd_quote(word.as_ref()).contains(char::is_control));
        assert_eq!(systemd_quote("a\rUser=root".as_ref()), r#""a\x0dUser=root""#);
    }

    #[test]
    fn systemd_unit_can_be_installed_reinstalled_and_uninstalled() {
        let (dir, units) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = DataDir::create(dir.path()).unwrap();
        let units = units.path().join("systemd/user");
        let made = install_at(&data, &config(&data), Scope::User, Some(units.clone())).unwrap();
        assert!(
            made.systemd && made.next.contains("--user") && made.next.ends_with("loginctl enable-linger")
        );
        let text = std::fs::read_to_string(&made.path).unwrap();
        let data_dir = data.dir().display();
        let line = format!(
            "ExecStart=\"/opt/pal yra/palyra\" \"node\" \"run\" \"--data-dir\" \"{data_dir}\" \
             \"--label\" \"cost=5%%\\\"$$x\"\n"
        );
        assert!(text.contains(&line), "{text}");
        assert!(
            text.contains("Delegate=yes\nTimeoutStartSec=20\nTimeoutStopSec=75\n"),
            "{text}"
        );
        assert!(
            !text.contains("NoNewPrivileges"),
            "programs may use sudo, as without the unit"
        );
        install_at(&data, &config(&data), Scope::User, Some(units.clone())).unwrap();
        let enabled = units.join("default.target.wants/palyra-node.service");
        std::fs::create_dir(enabled.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(&made.path, &enabled).unwrap();
        let removed = uninstall(data.dir()).unwrap().unwrap();
        assert!(removed.path == made.path && removed.next.contains("--user daemon-reload"));
        assert!(!made.path.exists() && std::fs::symlink_metadata(&enabled).is_err());
        assert_eq!(uninstall(data.dir()).unwrap(), None);
    }

    #[test]
    fn install_writes_a_start_script_if_systemd_is_absent() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let made = install_at(&data, &config(&data), Scope::System, None).unwrap();
        assert!(!made.systemd && made.next.contains("no systemd"));
        let text = std::fs::read_to_string(&made.path).unwrap();
        assert!(
            text.contains("exec '/opt/pal yra/palyra' 'node' 'start'"),
            "{text}"
        );
        assert!(
            text.ends_with("'--label' 'cost=5%\"$x' --timeout 20s\n"),
            "{text}"
        );
        let read = std::process::Command::new("sh")
            .arg("-n")
            .arg(&made.path)
            .status();
        assert!(read.unwrap().success(), "a shell can read it");
    }

    #[test]
    fn install_and_uninstall_never_touch_unrelated_files() {
        let (dir, units) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = DataDir::create(dir.path()).unwrap();
        let path = units.path().join("palyra-node.service");
        std::fs::write(&path, "theirs").unwrap();
        let install = || {
            install_at(
                &data,
                &config(&data),
                Scope::System,
                Some(units.path().to_path_buf()),
            )
        };
        assert_eq!(install().unwrap_err().code, "N0112");
        std::fs::remove_file(&path).unwrap();
        install().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let second = install_at(
            &data,
            &config(&data),
            Scope::User,
            Some(elsewhere.path().to_path_buf()),
        );
        assert_eq!(second.unwrap_err().code, "N0112", "the first would be forgotten");
        std::fs::write(&path, "theirs").unwrap();
        assert_eq!(install().unwrap_err().code, "N0112", "not even where ours was");
        assert_eq!(uninstall(data.dir()).unwrap_err().code, "N0112");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "theirs");
    }

    #[test]
    fn systemd_units_and_manual_agree_on_which_exit_codes_prevent_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(&dir.path().join("a $5%")).unwrap();
        let written = unit(&data, &config(&data), Scope::System);
        let mounts = format!("\nRequiresMountsFor=\"{}%\"\n", data.dir().display());
        assert!(written.contains(&mounts), "{written}");
        let read = |path| std::fs::read_to_string(Path::new("../..").join(path)).unwrap();
        for text in [written, read("packaging/palyra-node.service")] {
            assert!(text.contains(&format!("\nRestartPreventExitStatus={FINAL_EXIT_CODES}\n")));
            assert!(text.contains("\nStartLimitIntervalSec=0\n"));
        }
        let manual = read("docs/reference/exit-codes.md");
        let rows = manual
            .lines()
            .filter_map(|line| line.strip_prefix("| ")?.split_once(" | no |"));
        let codes: Vec<&str> = rows.map(|(code, _)| code).collect();
        assert_eq!(codes.join(" "), format!("0 {FINAL_EXIT_CODES}"));
    }
}
