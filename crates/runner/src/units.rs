//! The systemd units for the services of bundles.
//!
//! Invariants: a unit has only this file's settings, and the signer's words in quotes; it runs the runner's own copy of
//! the files, as a user that nothing else has; only a unit whose text changes is stopped.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_bundle::{Installed, Service, explain};
use palyra_capability::look_up;
use palyra_host::files::{self, Folder, Mode};
use palyra_host::systemd::{call, systemd_quote};
use tokio::runtime::Handle;

use super::serve::PATH;
use super::{Activate, Settings, UNITS, secrets};
use crate::services::{DIRECTORY, Postponement, label, unit};

/// Finds the service's program, for a bundle whose files are in `dir`.
fn program(service: &Service, dir: &Path) -> Result<PathBuf, String> {
    let (name, dirs) = match service.own_program() {
        Some(path) => (path, dir.as_os_str()),
        None => (service.program.as_str(), PATH.as_ref()),
    };
    look_up(Path::new(name), dirs).ok_or_else(|| {
        format!(
            "the service {}: {} is not an executable file",
            service.name, service.program
        )
    })
}

/// Checks that the machine has the service's program and groups.
pub(super) fn check(service: &Service, dir: &Path) -> Result<(), String> {
    let is_missing = |group: &&String| call("getent", &["group", group]).is_err();
    match service.groups.iter().find(is_missing) {
        Some(group) => Err(format!(
            "the service {}: the machine has no group {group}",
            service.name
        )),
        None => program(service, dir).map(drop),
    }
}

fn text(
    settings: &Settings,
    bundle: &Installed,
    has_settings: bool,
    service: &Service,
) -> Result<String, String> {
    let quote = |word: &str| systemd_quote(word.as_ref());
    let program = systemd_quote(program(service, &bundle.dir)?.as_os_str());
    let command = Vec::from_iter(
        [program]
            .into_iter()
            .chain(service.args.iter().map(|it| quote(it))),
    )
    .join(" ");
    let (name, version, label) = (&bundle.name, &bundle.version, label(&bundle.name, &service.name));
    let own = [
        format!("PALYRA_BUNDLE_VERSION={version}"),
        format!("PALYRA_LOCK=/run/{DIRECTORY}/{label}"),
    ];
    let variables = service
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .chain(own)
        .chain(has_settings.then(|| format!("PALYRA_SETTINGS={}", bundle.settings_file().display())));
    // Only a command line expands variables, so only there is a dollar sign doubled.
    let variables = Vec::from_iter(variables.map(|it| quote(&it).replace("$$", "$"))).join(" ");
    let (dir, groups) = (bundle.dir.display(), service.groups.join(" "));
    let hidden = quote(&format!("-{}", settings.data_dir.display()));
    let credential = |it: &String| {
        let file = secrets::file(name, bundle.config.secrets.get(it)?);
        Some(format!("LoadCredential={it}:{}\n", file.display()))
    };
    let (credentials, config) = (
        String::from_iter(service.secrets.iter().filter_map(credential)),
        bundle.config.digest(),
    );
    let written = written(bundle, service);
    Ok(sealed(&format!(
        "[Unit]\nDescription={name} {version}: {}\nAfter=network.target\nStartLimitIntervalSec=0\n\n\
         [Service]\nType=exec\nExecStart={command}\nWorkingDirectory={dir}\nX-Configuration={config}\n\
         {written}Environment={variables}\n{credentials}\
         DynamicUser=yes\nSupplementaryGroups={groups}\nStateDirectory={DIRECTORY}/{label}\nStateDirectoryMode=0700\n\
         RuntimeDirectory={DIRECTORY}/{label}\nInaccessiblePaths={hidden}\nSyslogIdentifier={label}\n\
         Restart=always\nRestartSec=2s\nTimeoutStopSec=30s\n\n\
         [Install]\nWantedBy=multi-user.target\n",
        service.name
    )))
}

/// The line of a unit that says when its settings and secrets were written. A service may have read an edited file, so
/// the repair of that file must change the unit too. The agent cannot read a secret, but it can compare this line.
fn written(bundle: &Installed, service: &Service) -> String {
    let sources = service
        .secrets
        .iter()
        .filter_map(|it| bundle.config.secrets.get(it));
    let paths = sources
        .map(|it| secrets::file(&bundle.name, it))
        .chain([bundle.settings_file()]);
    let times = paths.filter_map(|it| fs::metadata(it).ok());
    let times = Vec::from_iter(times.map(|it| format!("{}.{}", it.mtime(), it.mtime_nsec())));
    format!("X-Written={}\n", times.join(" "))
}

/// Puts a comment with the digest of a unit's settings before them, so that the agent can notice an edit.
fn sealed(settings: &str) -> String {
    format!(
        "# Made by the Palyra root runner, which replaces this file. Use `systemctl edit` for your own settings.\n\
         # {}\n{settings}",
        palyra_bundle::digest(settings.as_bytes())
    )
}

/// Whether each service of `copy` has a unit that nobody has edited. It may be from an earlier release of the runner.
pub(super) fn are_intact(copy: &Installed) -> bool {
    let present = present(&copy.name);
    let is_intact = |service: &Service| {
        let text = present.get(&unit(&label(&copy.name, &service.name)));
        text.is_some_and(|text| {
            runs(text, copy)
                && text.contains(&written(copy, service))
                && text.splitn(3, '\n').nth(2).map(sealed).as_ref() == Some(text)
        })
    };
    copy.head()
        .is_ok_and(|head| head.manifest().services.iter().all(is_intact))
}

/// The names and texts of the bundle's present units.
fn present(bundle: &str) -> BTreeMap<String, String> {
    let pattern = unit(&label(bundle, "*"));
    let (prefix, suffix) = pattern.split_once('*').unwrap_or_default();
    let entries = fs::read_dir(UNITS).into_iter().flatten().flatten();
    let names = entries.filter_map(|it| it.file_name().into_string().ok());
    let names = names.filter(|it| it.starts_with(prefix) && it.ends_with(suffix));
    let read = |name: &str| fs::read_to_string(Path::new(UNITS).join(name)).unwrap_or_default();
    names.map(|name| (name.clone(), read(&name))).collect()
}

fn runs(text: &str, copy: &Installed) -> bool {
    let (dir, config) = (copy.dir.display(), copy.config.digest());
    text.contains(&format!("\nWorkingDirectory={dir}\nX-Configuration={config}\n"))
}

/// Whether a unit of the bundle needs this directory, settings file or secret.
pub(super) fn uses(bundle: &str, path: &Path) -> bool {
    let ends = ['\n', '"'].map(|end| format!("{}{end}", path.display()));
    present(bundle)
        .values()
        .any(|text| ends.iter().any(|it| text.contains(it)))
}

fn systemctl(verb: &str, units: &[&str]) -> Result<String, String> {
    if units.is_empty() {
        return Ok(String::new());
    }
    call(
        "systemctl",
        &Vec::from_iter(verb.split(' ').chain(units.iter().copied())),
    )
    .map_err(|error| error.message)
}

/// Makes the units of a bundle those of `copy`, or removes them.
pub(super) fn install(
    settings: &Settings,
    request: &Activate,
    copy: Option<&Installed>,
) -> Result<(), String> {
    let (present, mut wanted) = (present(&request.name), BTreeMap::new());
    if let Some(copy) = copy {
        let head = copy.head().map_err(|error| explain(&error))?;
        for service in &head.manifest().services {
            wanted.insert(
                unit(&label(&copy.name, &service.name)),
                text(settings, copy, !head.manifest().settings.is_empty(), service)?,
            );
        }
    }
    let is_right = |name: &str| match (present.get(name), wanted.get(name), copy) {
        (Some(old), Some(new), Some(copy)) => old == new || (!request.repairs && runs(old, copy)),
        _ => false,
    };
    let outdated = Vec::from_iter(present.keys().map(String::as_str).filter(|it| !is_right(it)));
    // The withdrawal of a secret names no version, and must not start a service that the owner has stopped.
    let is_at_rest =
        |unit: &&str| systemctl("show --value -p ActiveState", &[unit]).is_ok_and(|it| it == "inactive");
    let resting = Vec::from_iter(
        outdated
            .iter()
            .copied()
            .filter(|it| request.digest.is_none() && is_at_rest(it)),
    );
    stop(request, &outdated)?;
    let path = |unit: &str| Path::new(UNITS).join(unit);
    for unit in outdated.iter().filter(|it| !wanted.contains_key(**it)) {
        systemctl("disable", &[unit])?;
        // A service that exits with an error at its stop would stay among the failed units.
        drop(systemctl("reset-failed", &[unit]));
        fs::remove_file(path(unit)).map_err(|error| format!("{unit}: {error}"))?;
    }
    for (unit, text) in wanted.iter().filter(|it| !is_right(it.0)) {
        let written = files::replace(&path(unit), text.as_bytes(), Mode::Initial(0o644), Folder::Any);
        written.map_err(|error| format!("{unit}: {error}"))?;
    }
    let started = Vec::from_iter(
        wanted
            .keys()
            .map(String::as_str)
            .filter(|it| (request.repairs || !is_right(it)) && !resting.contains(it)),
    );
    if !resting.is_empty() {
        call("systemctl", &["daemon-reload"]).map_err(|error| error.message)?;
    }
    // This also makes systemd read the files. Its links must be on the disk, so that a power cut ends in a start.
    systemctl("enable", &started)?;
    let _ = files::sync_parent(&path("multi-user.target.wants/link"));
    started.into_iter().try_for_each(start)
}

/// Stops units once their applications are idle. The locks are free again while they exit, which may need one.
fn stop(request: &Activate, units: &[&str]) -> Result<(), String> {
    if request.wait_ms > 0 && !units.is_empty() {
        let postponement =
            Postponement::new(Some(&request.name), Duration::from_millis(request.wait_ms.into()));
        let _idle = Handle::current().block_on(postponement.wait(|_| ()));
        systemctl("stop --no-block", units)?;
        // systemd responds before it has sent the signals.
        let is_active = || {
            systemctl("show --value -p ActiveState", units)
                .is_ok_and(|it| it.lines().any(|it| it == "active"))
        };
        (0..50)
            .take_while(|_| is_active())
            .for_each(|_| std::thread::sleep(Duration::from_millis(100)));
    }
    systemctl("stop", units).map(drop)
}

fn start(unit: &str) -> Result<(), String> {
    systemctl("start", &[unit]).map(drop).map_err(|error| {
        let cause = match systemctl("show --value -p ExecMainStatus", &[unit]).as_deref() {
            Ok("203") => "its program cannot be executed; check its interpreter and its line ends",
            _ => &error,
        };
        format!("{unit}: {cause}; its log: journalctl -u {unit}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_the_signer_stay_in_their_settings() {
        let settings: Settings = toml::from_str(include_str!("../tests/golden/runner.toml")).unwrap();
        let bundle = Installed {
            name: "till".to_owned(),
            version: "4.2".parse().unwrap(),
            digest: String::new(),
            dir: "/store/till/4.2_1".into(),
            config: palyra_bundle::Config::default(),
        };
        let service = Service {
            name: "web".to_owned(),
            program: "/bin/sh".to_owned(),
            args: [";", "+/bin/id", "a\" \"b\\", "%h $HOME"]
                .map(str::to_owned)
                .into(),
            env: [("PRICE".to_owned(), "$$5 100%\" User=root".to_owned())].into(),
            ..Service::default()
        };
        let text = text(&settings, &bundle, false, &service).unwrap();
        for line in [
            r#"ExecStart="/bin/sh" ";" "+/bin/id" "a\" \"b\\" "%%h $$HOME""#,
            r#"Environment="PRICE=$$5 100%%\" User=root" "PALYRA_BUNDLE_VERSION=4.2""#,
            "DynamicUser=yes",
        ] {
            assert!(text.lines().any(|it| it.starts_with(line)), "{line}: {text}");
        }
    }
}
