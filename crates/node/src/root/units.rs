//! The systemd units for the services of bundles.
//!
//! Invariants: a unit has only this file's settings, and the signer's words in quotes; it runs the runner's own copy of
//! the files, as a user that nothing else has; only a unit whose text changes is restarted.

use std::fs;
use std::path::{Path, PathBuf};

use palyra_bundle::{Installed, Service};
use palyra_host::files::{self, Folder, Mode};

use super::serve::PATH;
use super::{Settings, UNITS};
use crate::bundles::explain;
use crate::bundles::services::{DIRECTORY, label, unit};
use crate::capability::look_up;
use crate::process::systemd::call;
use crate::process::unit::systemd_quote;

/// Finds the service's program, for a bundle whose files are in `dir`.
pub(super) fn program(service: &Service, dir: &Path) -> Result<PathBuf, String> {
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

fn text(settings: &Settings, bundle: &Installed, service: &Service) -> Result<String, String> {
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
        .chain(own);
    // Only a command line expands variables, so only there is a dollar sign doubled.
    let variables = Vec::from_iter(variables.map(|it| quote(&it).replace("$$", "$"))).join(" ");
    let (dir, groups) = (bundle.dir.display(), service.groups.join(" "));
    let hidden = quote(&format!("-{}", settings.data_dir.display()));
    Ok(format!(
        "# Made by the Palyra root runner, which replaces this file. Use `systemctl edit` for your own settings.\n\
         [Unit]\nDescription={name} {version}: {}\nAfter=network.target\nStartLimitIntervalSec=0\n\n\
         [Service]\nType=exec\nExecStart={command}\nWorkingDirectory={dir}\nEnvironment={variables}\n\
         DynamicUser=yes\nSupplementaryGroups={groups}\nStateDirectory={DIRECTORY}/{label}\nStateDirectoryMode=0700\n\
         RuntimeDirectory={DIRECTORY}/{label}\nInaccessiblePaths={hidden}\nSyslogIdentifier={label}\n\
         Restart=always\nRestartSec=2s\nTimeoutStopSec=30s\n\n\
         [Install]\nWantedBy=multi-user.target\n",
        service.name
    ))
}

/// The names and texts of the bundle's present units.
fn present(bundle: &str) -> Vec<(String, String)> {
    let pattern = unit(&label(bundle, "*"));
    let (prefix, suffix) = pattern.split_once('*').unwrap_or_default();
    let entries = fs::read_dir(UNITS).into_iter().flatten().flatten();
    let names = entries.filter_map(|it| it.file_name().into_string().ok());
    let names = names.filter(|it| it.starts_with(prefix) && it.ends_with(suffix));
    let read = |name: &str| fs::read_to_string(Path::new(UNITS).join(name)).unwrap_or_default();
    names.map(|name| (name.clone(), read(&name))).collect()
}

/// Whether a unit of the bundle runs the files in `dir`.
pub(super) fn uses(bundle: &str, dir: &Path) -> bool {
    let line = format!("WorkingDirectory={}\n", dir.display());
    present(bundle).iter().any(|(_, text)| text.contains(&line))
}

/// Makes the units of the bundle `name` those of `copy`, or removes them.
pub(super) fn install(settings: &Settings, name: &str, copy: Option<&Installed>) -> Result<(), String> {
    let systemctl = |words: &[&str]| call("systemctl", words).map(drop).map_err(|error| error.message);
    let (present, mut wanted) = (present(name), Vec::new());
    if let Some(copy) = copy {
        for service in &copy.head().map_err(|error| explain(&error))?.manifest().services {
            wanted.push((unit(&label(name, &service.name)), text(settings, copy, service)?));
        }
    }
    // The units that go stop first, because a new one may need their ports.
    let surplus = Vec::from_iter(
        present
            .iter()
            .filter(|old| wanted.iter().all(|new| new.0 != old.0)),
    );
    for (unit, _) in &surplus {
        systemctl(&["disable", "--now", unit])?;
        fs::remove_file(Path::new(UNITS).join(unit)).map_err(|error| format!("{unit}: {error}"))?;
    }
    let link = |unit: &str| Path::new(UNITS).join("multi-user.target.wants").join(unit);
    wanted.retain(|new| !present.contains(new) || !link(&new.0).exists());
    for (unit, text) in &wanted {
        let mode = Mode::Initial(0o644);
        let written = files::replace(&Path::new(UNITS).join(unit), text.as_bytes(), mode, Folder::Any);
        written.map_err(|error| format!("{unit}: {error}"))?;
        systemctl(&["enable", "--no-reload", unit])?;
        files::sync_parent(&link(unit)).map_err(|error| format!("{unit}: {error}"))?;
    }
    if !surplus.is_empty() || !wanted.is_empty() {
        systemctl(&["daemon-reload"])?;
    }
    let restart = Vec::from_iter(
        ["restart"]
            .into_iter()
            .chain(wanted.iter().map(|it| it.0.as_str())),
    );
    if wanted.is_empty() {
        Ok(())
    } else {
        systemctl(&restart)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_the_signer_stay_in_their_settings() {
        let settings: Settings = toml::from_str(include_str!("../../tests/golden/runner.toml")).unwrap();
        let bundle = Installed {
            name: "till".to_owned(),
            version: "4.2".parse().unwrap(),
            digest: String::new(),
            dir: "/store/till/4.2_1".into(),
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
        let text = text(&settings, &bundle, &service).unwrap();
        for line in [
            r#"ExecStart="/bin/sh" ";" "+/bin/id" "a\" \"b\\" "%%h $$HOME""#,
            r#"Environment="PRICE=$$5 100%%\" User=root" "PALYRA_BUNDLE_VERSION=4.2""#,
            "DynamicUser=yes",
        ] {
            assert!(text.lines().any(|it| it.starts_with(line)), "{line}: {text}");
        }
    }
}
