//! The services that are containers: their unpacked images, their user ids, and the words that start them.
//! `containers/container.sh` does the work, and needs neither the runner nor the agent.
//!
//! ```text
//! .containers/BUNDLE.SERVICE.IMAGE/   the unpacked image, for as long as a version has it
//! .container-ids/N                    a link whose target is the label of the service that has the Nth range of ids
//! BUNDLE/VERSION_N/.palyra-container  the script
//! ```
//!
//! Invariants: no id of a container is one of the machine's or of another service; Podman gets an image's settings only
//! as values of the options here; nobody but root can reach an unpacked image, which may have set-id and device files.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use palyra_bundle::image::{IMAGES, Image};
use palyra_bundle::{Installed, Manifest, Mounted, Service, with_settings};
use palyra_capability::look_up;
use palyra_host::files::{self, Folder};
use palyra_host::systemd::call;

use crate::serve::PATH;
use crate::services::{DIRECTORY, credentials_dir, label, with_credentials};
use crate::{STORE, data, store, units};

const SCRIPT: &str = include_str!("containers/container.sh");
/// The script's private directory.
const WORK: &str = "/run/palyra-container";
/// The ids from here on are above those of users, of `/etc/subuid` and of systemd's containers.
const FIRST_ID: u32 = 0x7000_0000;
const IDS_EACH: u32 = 65_536;
const RANGES: u32 = 4_000;
/// Podman's store and the unpacked image exist together for a moment, and one driver also copies each layer.
const COPIES_WHILE_UNPACKING: u64 = 3;
/// The room that unpacking leaves for the running services, in bytes.
const MARGIN: u64 = 64 << 20;

/// One service of an installed version, with its image.
pub(super) struct Container<'a> {
    copy: &'a Installed,
    service: &'a Service,
    image: Image,
}

fn stores() -> PathBuf {
    Path::new(STORE).join(".containers")
}

impl<'a> Container<'a> {
    pub(super) fn of(copy: &'a Installed, service: &'a Service) -> Result<Container<'a>, String> {
        let image = Image::read(&copy.dir, &service.name)?;
        Ok(Container { copy, service, image })
    }

    fn label(&self) -> String {
        label(&self.copy.name, &self.service.name)
    }

    pub(super) fn store(&self) -> PathBuf {
        stores().join(format!("{}.{:.16}", self.label(), self.image.id))
    }

    fn script(&self) -> PathBuf {
        self.copy.dir.join(".palyra-container")
    }

    /// Writes the script, unless the version has the one of this release.
    pub(super) fn write_script(&self) -> Result<(), String> {
        let path = self.script();
        if fs::read(&path).is_ok_and(|present| present == SCRIPT.as_bytes()) {
            return Ok(());
        }
        let written = store()
            .reserve()
            .replace(&path, SCRIPT.as_bytes(), 0o644, Folder::Data);
        written.map_err(|error| format!("{}: {error}", path.display()))
    }

    /// The script's command line up to the arguments that only `run` has.
    fn script_words(&self, verb: &str, first_id: u32) -> Vec<String> {
        vec![
            "/bin/sh".to_owned(),
            self.script().display().to_string(),
            verb.to_owned(),
            self.store().display().to_string(),
            self.copy.dir.join(IMAGES).display().to_string(),
            self.service.name.clone(),
            first_id.to_string(),
        ]
    }

    /// Unpacks the image unless it is intact, and restarts a service that has lost its files.
    pub(super) fn load(&self) -> Result<(), String> {
        check_machine()?;
        if !self.store().exists() {
            let needed = self
                .image
                .size
                .saturating_mul(COPIES_WHILE_UNPACKING)
                .saturating_add(MARGIN);
            data::require_room(&self.copy.name, Path::new(STORE), needed)
                .map_err(|error| format!("its image cannot be unpacked: {error}"))?;
        }
        self.write_script()?;
        let words = self.script_words("load", first_id(&self.label())?);
        let arguments = Vec::from_iter(["--mount"].into_iter().chain(words.iter().map(String::as_str)));
        let output = call("unshare", &arguments).map_err(|error| {
            tracing::warn!("{}", error.message.escape_debug());
            let cause = error.message.lines().last().unwrap_or_default();
            let cause = cause.split_once("` failed: ").map_or(cause, |(_, cause)| cause);
            format!(
                "Podman cannot unpack its image: {}",
                palyra_host::text::shorten(cause)
            )
        })?;
        if !output.is_empty() && units::uses(&self.copy.name, &self.store()) {
            let unit = crate::services::unit(&self.label());
            call("systemctl", &["try-restart", "--no-block", &unit]).map_err(|error| error.message)?;
        }
        Ok(())
    }

    /// The command line of the service's unit. `variables` are those that Palyra gives every service.
    pub(super) fn command(&self, manifest: &Manifest, variables: &[String], first_id: u32) -> Vec<String> {
        let Container { service, image, .. } = self;
        let user = service.user.as_ref().or(image.defaults.user.as_ref());
        let mut words = self.script_words("run", first_id);
        words.push(self.label());
        words.push(user.cloned().unwrap_or_default());
        words.push(
            service
                .state
                .as_deref()
                .unwrap_or("")
                .trim_end_matches('/')
                .to_owned(),
        );
        words.extend(service.devices.iter().cloned());
        words.push("--".to_owned());
        words.extend(
            self.volumes(manifest)
                .iter()
                .map(|volume| format!("--volume={volume}")),
        );
        words.extend(
            self.environment(manifest, variables)
                .iter()
                .map(|variable| format!("--env={variable}")),
        );
        words.extend(
            manifest
                .services
                .iter()
                .map(|other| format!("--add-host={}:127.0.0.1", other.name)),
        );
        let directory = image.defaults.working_dir.iter().filter(|path| !path.is_empty());
        words.extend(directory.map(|path| format!("--workdir={path}")));
        // Podman reads no options after the root directory.
        words.extend(["--rootfs".to_owned(), format!("{WORK}/root")]);
        let mut filled = (*service).clone();
        filled.args = service
            .args
            .iter()
            .map(|argument| self.fill(argument, manifest))
            .collect();
        words.extend(filled.command(&image.defaults));
        words
    }

    /// Replaces the settings and the names of credentials in one of the signer's texts.
    fn fill(&self, text: &str, manifest: &Manifest) -> String {
        let text = with_credentials(text, &self.label(), self.service);
        with_settings(&text, &|name| self.copy.config.setting(&manifest.settings, name))
    }

    /// A container sees the directories of a service at their usual paths, so templates and variables work unchanged.
    fn volumes(&self, manifest: &Manifest) -> Vec<String> {
        let label = self.label();
        let dir = self.copy.dir.display();
        let mut all = vec![
            format!("{dir}:{dir}:ro"),
            format!("/run/{DIRECTORY}/{label}:/run/{DIRECTORY}/{label}"),
            format!("{WORK}/credentials:{}:ro", credentials_dir(&label)),
            format!("{WORK}/credentials:/run/secrets:ro"),
        ];
        if !manifest.settings.is_empty() {
            all.push(format!("{0}:{0}:ro", self.copy.settings_file().display()));
        }
        for (target, source) in self.service.mounted() {
            all.push(match source {
                Mounted::Credential(name) => format!("{WORK}/credentials/{name}:{target}:ro"),
                Mounted::Path(path) => format!("{dir}/{path}:{target}:ro"),
            });
        }
        all
    }

    /// A later variable replaces an earlier one.
    fn environment(&self, manifest: &Manifest, variables: &[String]) -> Vec<String> {
        let label = self.label();
        let mut all = self.image.defaults.env.clone().unwrap_or_default();
        // Podman would take the value of a bare name from the machine.
        all.retain(|variable| {
            variable
                .split_once('=')
                .is_some_and(|(name, _)| !name.trim().is_empty())
        });
        all.extend([
            format!("STATE_DIRECTORY=/var/lib/{DIRECTORY}/{label}"),
            format!("RUNTIME_DIRECTORY=/run/{DIRECTORY}/{label}"),
            format!("CREDENTIALS_DIRECTORY={}", credentials_dir(&label)),
        ]);
        let own = self.service.env.iter();
        all.extend(own.map(|(name, value)| format!("{name}={}", self.fill(value, manifest))));
        all.extend_from_slice(variables);
        all
    }

    /// The signal that stops the container.
    pub(super) fn stop_signal(&self) -> &'static str {
        self.image.defaults.supported_stop_signal().unwrap_or("SIGTERM")
    }
}

fn check_machine() -> Result<(), String> {
    let is_missing = |program: &&str| look_up(Path::new(program), PATH.as_ref()).is_none();
    if let Some(program) = ["podman", "crun"].into_iter().find(is_missing) {
        return Err(format!(
            "a container needs Podman and crun, and the machine lacks {program}; on Debian: apt install podman crun"
        ));
    }
    let is_known = fs::read_to_string("/proc/filesystems").is_ok_and(|all| all.contains("\toverlay\n"));
    if !is_known && call("modprobe", &["overlay"]).is_err() {
        return Err("a container needs the file system overlay, which the machine's kernel lacks".to_owned());
    }
    Ok(())
}

/// The machine's id for root in the container of the service with this label. The range stays reserved for good,
/// because the service's data stay. It follows from the label where it can, so it survives the loss of the links.
pub(super) fn first_id(label: &str) -> Result<u32, String> {
    let dir = Path::new(STORE).join(".container-ids");
    let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
    files::make_dir(&dir, 0o700, Folder::Any).map_err(failed)?;
    let preferred = u32::from_str_radix(&palyra_bundle::digest(label.as_bytes())[..7], 16).unwrap_or(0);
    for range in (0..RANGES).map(|step| (preferred + step) % RANGES) {
        let link = dir.join(range.to_string());
        if !link.is_symlink() {
            match symlink(label, &link) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                made => made.and_then(|()| files::sync_parent(&link)).map_err(failed)?,
            }
        }
        if fs::read_link(&link).map_err(failed)? == Path::new(label) {
            return Ok(FIRST_ID + range * IDS_EACH);
        }
    }
    Err(format!("{} has no range of user ids left", dir.display()))
}

/// The id that a user or group of the machine has inside its container; 0 if it is not a container's.
pub(super) fn inner_id(id: u32) -> u16 {
    let inner = id.checked_sub(FIRST_ID).map(|above| above % IDS_EACH);
    inner.and_then(|inner| inner.try_into().ok()).unwrap_or(0)
}

/// Names a container of `copy` that could not start as it is.
pub(super) fn difference(copy: &Installed, manifest: &Manifest) -> Option<String> {
    manifest.containers().find_map(|service| {
        let container = Container::of(copy, service).ok()?;
        let missing = [container.store(), container.script()]
            .into_iter()
            .find(|path| !path.exists())?;
        Some(format!("{} is missing", missing.display()))
    })
}

/// Deletes the unpacked images that neither a version nor a unit of the bundle has.
pub(super) fn collect(bundle: &str) {
    if store().state(bundle).is_err() {
        return;
    }
    let mut needed = Vec::new();
    for copy in store().copies(bundle) {
        let Ok(head) = copy.head() else { continue };
        let containers = head
            .manifest()
            .containers()
            .flat_map(|service| Container::of(&copy, service));
        needed.extend(containers.map(|container| container.store()));
    }
    for entry in fs::read_dir(stores()).into_iter().flatten().flatten() {
        let is_own = entry
            .file_name()
            .to_string_lossy()
            .starts_with(&label(bundle, ""));
        if is_own && !needed.contains(&entry.path()) && !units::uses(bundle, &entry.path()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
