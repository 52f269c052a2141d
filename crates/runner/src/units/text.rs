//! The text of a service's unit.
//!
//! Invariants: a unit has only this file's settings, and the signer's words in quotes; it runs the runner's own copy of
//! the files, as a user that nothing else has. The unit of a container starts as root, so none of the signer's
//! variables or programs is in its own settings.

use std::fs;
use std::os::unix::fs::MetadataExt;

use palyra_bundle::{Installed, Manifest, Service};
use palyra_host::systemd::systemd_quote;

use crate::containers::{self, Container};
use crate::services::{DIRECTORY, credentials_dir, label, with_credentials};
use crate::{Settings, secrets, system};

/// systemd's own limit for a start, in seconds.
const START_TIMEOUT: u64 = 90;
/// The limit for the start of a container, in seconds. It may have to unpack its image again.
const CONTAINER_START_TIMEOUT: u64 = 30 * 60;
/// The limit for a `save.command`, in seconds. Changes of its bundle wait meanwhile.
const SAVE_TIMEOUT: u64 = 10 * 60;
/// The start of the line that sets `HOME`. A service's own `env` follows it, and so takes precedence.
const HOME: &str = "Environment=HOME=";

pub(super) fn of(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
) -> Result<String, String> {
    let start = if service.is_container() {
        let first_id = containers::first_id(&label(&copy.name, &service.name))?;
        container_lines(copy, manifest, service, first_id)?
    } else {
        program_lines(settings, copy, manifest, service)?
    };
    Ok(with_common_lines(start, copy, service))
}

/// The name of the unit that runs `save.command` for the service with this label.
pub(super) fn save_unit(label: &str) -> String {
    format!("palyra-save-{label}.service")
}

/// The unit that runs `command` once, as `user` and with all that the service of that name has.
pub(super) fn of_save_command(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    command: &Service,
    user: &str,
) -> Result<String, String> {
    let label = label(&copy.name, &command.name);
    let mut lines = program_lines(settings, copy, manifest, command)?;
    // The end of this unit must not delete the service's runtime directory.
    lines.retain(|line| !line.starts_with("RuntimeDirectory=") && !line.starts_with("Type="));
    let own_credentials = format!("/run/credentials/{}", save_unit(&label));
    for line in &mut lines {
        *line = line.replace(&credentials_dir(&label), &own_credentials);
    }
    lines.extend([
        format!("Type=oneshot\nTimeoutStartSec={SAVE_TIMEOUT}s\nUser={user}"),
        format!("CacheDirectory={DIRECTORY}/{label}\nCacheDirectoryMode=0700"),
        format!("Environment=PALYRA_SAVE_DIR=/var/cache/{DIRECTORY}/{label}"),
    ]);
    Ok(format!("[Service]\n{}\n", lines.join("\n")))
}

fn with_common_lines(start: Vec<String>, copy: &Installed, service: &Service) -> String {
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
    lines.push("StartLimitIntervalSec=0\n\n[Service]".to_owned());
    lines.extend(start);
    lines.extend(service.memory_bytes().map(|bytes| format!("MemoryMax={bytes}")));
    lines.extend(
        service
            .cpu_percent()
            .map(|percent| format!("CPUQuota={percent}%")),
    );
    lines.extend([
        format!("SyslogIdentifier={}", label(&copy.name, &service.name)),
        "Restart=always\nRestartSec=2s\nTimeoutStopSec=30s\n\n[Install]\nWantedBy=multi-user.target\n"
            .to_owned(),
    ]);
    sealed(&lines.join("\n"))
}

fn program_lines(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
) -> Result<Vec<String>, String> {
    let label = label(&copy.name, &service.name);
    let mut command = vec![systemd_quote(system::program(service, &copy.dir)?.as_os_str())];
    let arguments = service
        .args
        .iter()
        .map(|argument| with_credentials(argument, &label, service));
    command.extend(arguments.map(|argument| quote(&argument)));
    let own = service
        .env
        .iter()
        .map(|(name, value)| format!("{name}={}", with_credentials(value, &label, service)));
    // Only a command line expands variables, so only there is a dollar sign doubled.
    let variables = own
        .chain(variables(copy, manifest, service))
        .map(|variable| quote(&variable).replace("$$", "$"));
    let mut lines = vec!["Type=exec".to_owned()];
    lines.extend(waits(copy, manifest, service));
    lines.extend([
        format!("ExecStart={}", command.join(" ")),
        identity(copy),
        written(copy, service),
        format!("{HOME}/var/lib/{DIRECTORY}/{label}"),
        format!("Environment={}", Vec::from_iter(variables).join(" ")),
    ]);
    lines.extend(credentials(copy, service));
    lines.extend([
        "DynamicUser=yes".to_owned(),
        format!("SupplementaryGroups={}", service.groups.join(" ")),
        format!("StateDirectory={DIRECTORY}/{label}\nStateDirectoryMode=0700"),
        format!("RuntimeDirectory={DIRECTORY}/{label}"),
        format!(
            "InaccessiblePaths={}",
            quote(&format!("-{}", settings.data_dir.display()))
        ),
    ]);
    Ok(lines)
}

/// The unit is active only once the container runs. Its main process is then Podman's monitor, which exits with the
/// container's status. The container stays in the unit's cgroup, so the unit's limits apply, and a stop leaves nothing.
fn container_lines(
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
    first_id: u32,
) -> Result<Vec<String>, String> {
    let container = Container::of(copy, service)?;
    let command = container.command(manifest, &variables(copy, manifest, service), first_id);
    let changes = container.store().join("changes");
    let mut lines = vec!["Type=notify\nNotifyAccess=all".to_owned()];
    lines.extend(waits(copy, manifest, service));
    lines.extend([
        format!("TimeoutStartSec={CONTAINER_START_TIMEOUT}s"),
        format!(
            "ExecStart={}",
            Vec::from_iter(command.iter().map(|word| quote(word))).join(" ")
        ),
        format!("ExecStopPost=-/bin/rm -rf {}", systemd_quote(changes.as_os_str())),
        identity(copy),
        written(copy, service),
    ]);
    lines.extend(credentials(copy, service));
    lines.extend([
        format!(
            "RuntimeDirectory={DIRECTORY}/{}",
            label(&copy.name, &service.name)
        ),
        format!(
            "PrivateMounts=yes\nKillMode=mixed\nKillSignal={}",
            container.stop_signal()
        ),
        "DevicePolicy=closed".to_owned(),
    ]);
    lines.extend(
        service
            .devices
            .iter()
            .map(|path| format!("DeviceAllow={path} rwm")),
    );
    Ok(lines)
}

fn quote(word: &str) -> String {
    systemd_quote(word.as_ref())
}

fn credentials(copy: &Installed, service: &Service) -> Vec<String> {
    let all = secrets::credentials(copy, service).into_iter();
    all.map(|(name, file)| format!("LoadCredential={name}:{}", file.display()))
        .collect()
}

/// The variables that Palyra gives every service.
fn variables(copy: &Installed, manifest: &Manifest, service: &Service) -> Vec<String> {
    let mut all = vec![
        format!("PALYRA_BUNDLE_VERSION={}", copy.version),
        format!(
            "PALYRA_LOCK=/run/{DIRECTORY}/{}",
            label(&copy.name, &service.name)
        ),
    ];
    if !manifest.settings.is_empty() {
        all.push(format!("PALYRA_SETTINGS={}", copy.settings_file().display()));
    }
    all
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
    use serde_json::json;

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

    /// The unit of a container whose image has these settings.
    fn container_unit(defaults: &serde_json::Value) -> String {
        let dir = tempfile::tempdir().unwrap();
        let blobs = dir.path().join("_images/blobs/sha256");
        fs::create_dir_all(&blobs).unwrap();
        let blob = |document: serde_json::Value| {
            let digest = palyra_bundle::digest(document.to_string().as_bytes());
            fs::write(blobs.join(&digest), document.to_string()).unwrap();
            json!({"digest": format!("sha256:{digest}"), "annotations": {"org.opencontainers.image.ref.name": "web"}})
        };
        let image = blob(json!({"config": blob(json!({"config": defaults}))}));
        fs::write(
            dir.path().join("_images/index.json"),
            json!({"manifests": [image]}).to_string(),
        )
        .unwrap();
        let manifest =
            Manifest::parse(include_bytes!("../../../bundle/tests/golden/containers.json")).unwrap();
        let copy = Installed {
            name: "till".to_owned(),
            version: "4.2".parse().unwrap(),
            digest: String::new(),
            dir: dir.path().to_owned(),
            config: palyra_bundle::Config::default(),
        };
        let service = &manifest.services[0];
        with_common_lines(
            container_lines(&copy, &manifest, service, 0x7000_0000).unwrap(),
            &copy,
            service,
        )
    }

    #[test]
    fn unit_of_a_container_has_its_limits_and_only_its_devices() {
        let text = container_unit(&json!({"StopSignal": "SIGQUIT"}));
        for line in [
            "MemoryMax=67108864",
            "CPUQuota=50%",
            "DevicePolicy=closed",
            "DeviceAllow=/dev/ttyUSB0 rwm",
            "KillSignal=SIGQUIT",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn settings_of_an_image_cannot_reach_the_unit_or_root() {
        let text = container_unit(&json!({
            "Env": ["LD_PRELOAD=/a\nUser=root", "HOME"],
            "WorkingDir": "/a\" \"--privileged",
            "StopSignal": "SIGTERM\nExecStop=/bin/id",
        }));
        let is_injected = |line: &str| {
            ["Environment", "User", "ExecStop="]
                .iter()
                .any(|key| line.starts_with(key))
        };
        assert!(!text.lines().any(is_injected), "{text}");
        assert!(
            text.contains(r#""--workdir=/a\" \"--privileged" "--rootfs""#),
            "{text}"
        );
        assert!(!text.contains("--env=HOME"), "{text}");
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
