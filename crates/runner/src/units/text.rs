//! The text of a service's unit.
//!
//! Invariants: a unit has only this file's settings, and the signer's words in quotes; it runs the runner's own copy of
//! the files, as a user that nothing else has.

use std::fs;
use std::os::unix::fs::MetadataExt;

use palyra_bundle::{Installed, Manifest, Service};
use palyra_host::systemd::systemd_quote;

use crate::services::{DIRECTORY, label, unit};
use crate::{Settings, secrets, system};

/// systemd's own limit for a start, in seconds.
const START_TIMEOUT: u64 = 90;
/// The start of the line that sets `HOME`. A service's own `env` follows it, and so takes precedence.
const HOME: &str = "Environment=HOME=";

pub(super) fn of(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
) -> Result<String, String> {
    let label = label(&copy.name, &service.name);
    let mut command = vec![systemd_quote(system::program(service, &copy.dir)?.as_os_str())];
    command.extend(
        service
            .args
            .iter()
            .map(|argument| quote(&with_templates(argument, &label, service))),
    );
    let mut lines = vec![
        "[Unit]".to_owned(),
        format!("Description={} {}: {}", copy.name, copy.version, service.name),
        "After=network.target".to_owned(),
    ];
    lines.extend(
        service
            .after
            .iter()
            .map(|other| format!("After={}", super::name_of(copy, other))),
    );
    lines.push("StartLimitIntervalSec=0\n\n[Service]\nType=exec".to_owned());
    lines.extend(waits(copy, manifest, service));
    lines.extend([
        format!("ExecStart={}", command.join(" ")),
        identity(copy),
        written(copy, service),
        format!("{HOME}/var/lib/{DIRECTORY}/{label}"),
        format!("Environment={}", variables(copy, manifest, service)),
    ]);
    for (name, file) in secrets::credentials(copy, service) {
        lines.push(format!("LoadCredential={name}:{}", file.display()));
    }
    lines.extend([
        "DynamicUser=yes".to_owned(),
        format!("SupplementaryGroups={}", service.groups.join(" ")),
        format!("StateDirectory={DIRECTORY}/{label}\nStateDirectoryMode=0700"),
        format!("RuntimeDirectory={DIRECTORY}/{label}"),
        format!(
            "InaccessiblePaths={}",
            quote(&format!("-{}", settings.data_dir.display()))
        ),
        format!("SyslogIdentifier={label}"),
        "Restart=always\nRestartSec=2s\nTimeoutStopSec=30s\n\n[Install]\nWantedBy=multi-user.target\n"
            .to_owned(),
    ]);
    Ok(sealed(&lines.join("\n")))
}

fn quote(word: &str) -> String {
    systemd_quote(word.as_ref())
}

/// Replaces `{NAME}` with the path at which the service finds that filled template.
fn with_templates(text: &str, label: &str, service: &Service) -> String {
    let mut text = text.to_owned();
    for template in &service.templates {
        let path = format!("/run/credentials/{}/{}", unit(label), template.name());
        for spelling in [template.name(), template.path(), &template.file] {
            text = text.replace(&format!("{{{spelling}}}"), &path);
        }
    }
    text
}

fn variables(copy: &Installed, manifest: &Manifest, service: &Service) -> String {
    let label = label(&copy.name, &service.name);
    let mut all = Vec::new();
    for (name, value) in &service.env {
        all.push(format!("{name}={}", with_templates(value, &label, service)));
    }
    all.push(format!("PALYRA_BUNDLE_VERSION={}", copy.version));
    all.push(format!("PALYRA_LOCK=/run/{DIRECTORY}/{label}"));
    if !manifest.settings.is_empty() {
        all.push(format!("PALYRA_SETTINGS={}", copy.settings_file().display()));
    }
    // Only a command line expands variables, so only there is a dollar sign doubled.
    Vec::from_iter(all.iter().map(|variable| quote(variable).replace("$$", "$"))).join(" ")
}

/// The lines with which each start of the service waits for the `ready_port` of those before it. They read the
/// kernel's table of sockets, in which `0A` means listening, so they work without the agent.
fn waits(copy: &Installed, manifest: &Manifest, service: &Service) -> Vec<String> {
    let earlier = manifest
        .services
        .iter()
        .filter(|other| service.after.contains(&other.name));
    let mut lines = Vec::new();
    for port in earlier.filter_map(|other| other.ready_port.as_ref()?.number(manifest, &copy.config)) {
        let script = format!(
            "PATH=/usr/bin:/bin; \
             until grep -qs ':{port:04X} 0*:0000 0A' /proc/net/tcp /proc/net/tcp6; do sleep 0.3 || sleep 1; done"
        );
        lines.push(format!("ExecStartPre=/bin/sh -c {}", quote(&script)));
    }
    if let Some(trial) = manifest.trial.as_ref().filter(|_| !lines.is_empty()) {
        lines.push(format!(
            "TimeoutStartSec={}s",
            START_TIMEOUT.max(trial.start_within_ms / 1_000)
        ));
    }
    lines
}

/// The lines that say which files and which configuration a unit runs.
fn identity(copy: &Installed) -> String {
    format!(
        "WorkingDirectory={}\nX-Configuration={}",
        copy.dir.display(),
        copy.config.digest()
    )
}

/// The line that says when the settings and credentials were written. A service may have read an edited file, so the
/// repair of that file must change the unit too. The agent cannot read a secret, but it can compare this line.
fn written(copy: &Installed, service: &Service) -> String {
    let credentials = secrets::credentials(copy, service)
        .into_iter()
        .map(|(_, path)| path);
    let files = credentials
        .chain([copy.settings_file()])
        .filter_map(|path| fs::metadata(path).ok());
    let times = Vec::from_iter(files.map(|file| format!("{}.{}", file.mtime(), file.mtime_nsec())));
    format!("X-Written={}", times.join(" "))
}

/// Puts a comment with the digest of a unit's settings before them, so that the agent can notice an edit.
fn sealed(settings: &str) -> String {
    format!(
        "# Made by the Palyra root runner, which replaces this file. Use `systemctl edit` for your own settings.\n\
         # {}\n{settings}",
        palyra_bundle::digest(settings.as_bytes())
    )
}

fn unsealed(text: &str) -> &str {
    text.splitn(3, '\n').nth(2).unwrap_or_default()
}

pub(super) fn runs(text: &str, copy: &Installed) -> bool {
    text.contains(&format!("\n{}\n", identity(copy)))
}

/// Whether the `present` unit may stay in place of the `wanted` one. The units of release 0.4 lack `HOME`, which is no
/// reason to restart a service that has passed its trial without it.
pub(super) fn is_equivalent(present: &str, wanted: &str) -> bool {
    let without_home = unsealed(wanted)
        .split_inclusive('\n')
        .filter(|line| !line.starts_with(HOME));
    present == wanted || present == sealed(&String::from_iter(without_home))
}

/// Continues the sentence "the unit ..." if it is not as some release of the runner wrote it for this copy.
pub(super) fn difference(text: &str, copy: &Installed, service: &Service) -> Option<&'static str> {
    if sealed(unsealed(text)) != text {
        Some("was edited")
    } else if !runs(text, copy) {
        Some("runs another version or other settings")
    } else if !text.contains(&format!("{}\n", written(copy, service))) {
        Some("has a settings file or a secret that was changed")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit_of(service: &Service) -> String {
        let settings: Settings = toml::from_str(include_str!("../../tests/golden/runner.toml")).unwrap();
        let manifest = Manifest::parse(include_bytes!("../../../bundle/tests/golden/services.json")).unwrap();
        let copy = Installed {
            name: "till".to_owned(),
            version: "4.2".parse().unwrap(),
            digest: String::new(),
            dir: "/store/till/4.2_1".into(),
            config: palyra_bundle::Config::default(),
        };
        of(&settings, &copy, &manifest, service).unwrap()
    }

    fn shell() -> Service {
        Service {
            name: "web".to_owned(),
            program: "/bin/sh".to_owned(),
            ..Service::default()
        }
    }

    #[test]
    fn words_of_the_signer_stay_in_their_settings() {
        let text = unit_of(&Service {
            args: [";", "+/bin/id", "a\" \"b\\", "%h $HOME"]
                .map(str::to_owned)
                .into(),
            env: [("PRICE".to_owned(), "$$5 100%\" User=root".to_owned())].into(),
            ..shell()
        });
        for line in [
            r#"ExecStart="/bin/sh" ";" "+/bin/id" "a\" \"b\\" "%%h $$HOME""#,
            r#"Environment="PRICE=$$5 100%%\" User=root" "PALYRA_BUNDLE_VERSION=4.2""#,
            "DynamicUser=yes",
        ] {
            assert!(
                text.lines().any(|found| found.starts_with(line)),
                "{line}: {text}"
            );
        }
    }

    #[test]
    fn unit_of_release_0_4_is_left_running() {
        let released = include_str!("../../tests/golden/0.4.service");
        assert!(is_equivalent(released, &unit_of(&shell())));
        assert!(!is_equivalent(
            &released.replace("=always", "=no"),
            &unit_of(&shell())
        ));
    }
}
