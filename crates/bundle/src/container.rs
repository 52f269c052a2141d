//! The keys of a [`Service`] that make it a container, and its limits.
//!
//! Invariant: no path of a valid container has a colon or a comma, with which it could add options to a mount.

use serde_json::Value;

use crate::image::{Defaults, IMAGES, INDEX};
use crate::names::is_system_path;
use crate::{Archive, Manifest, Service};

/// The least memory limit, in bytes. Podman itself runs within it while the container starts.
const MEMORY_MIN: u64 = 32 << 20;

/// The source of one of a container's `mounts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mounted<'a> {
    /// The secret or filled template with this name.
    Credential(&'a str),
    /// This file or directory of the bundle.
    Path(&'a str),
}

impl Manifest {
    /// The services that have an image.
    pub fn containers(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(|service| service.is_container())
    }

    /// Whether a service has an image.
    #[must_use]
    pub fn has_containers(&self) -> bool {
        self.containers().next().is_some()
    }
}

impl Defaults {
    /// The signal that stops the image's program, or `None` if Podman's monitor would not pass that on.
    #[must_use]
    pub fn supported_stop_signal(&self) -> Option<&'static str> {
        let wanted = self.stop_signal.as_deref().unwrap_or_default();
        match wanted.to_ascii_uppercase().trim_start_matches("SIG") {
            "" | "TERM" | "15" => Some("SIGTERM"),
            "INT" | "2" => Some("SIGINT"),
            "QUIT" | "3" => Some("SIGQUIT"),
            _ => None,
        }
    }
}

impl Service {
    /// Whether the service has an image in place of a program.
    #[must_use]
    pub fn is_container(&self) -> bool {
        !self.image.is_empty()
    }

    /// A container's program and arguments. As with Docker, `args` replace the image's command, and an `entrypoint`
    /// replaces both its entrypoint and its command.
    #[must_use]
    pub fn command(&self, image: &Defaults) -> Vec<String> {
        let entrypoint = self.entrypoint.as_ref().or(image.entrypoint.as_ref());
        let has_own = self.entrypoint.is_some() || !self.args.is_empty();
        let args = if has_own {
            Some(&self.args)
        } else {
            image.cmd.as_ref()
        };
        entrypoint.into_iter().chain(args).flatten().cloned().collect()
    }

    /// Each path in the container at which something is mounted, with its source.
    pub fn mounted(&self) -> impl Iterator<Item = (&str, Mounted<'_>)> {
        self.mounts.iter().map(|(target, source)| {
            let credential = source.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
            let path = source.trim_start_matches("./").trim_end_matches('/');
            (
                target.as_str(),
                credential.map_or(Mounted::Path(path), Mounted::Credential),
            )
        })
    }

    /// The limit on memory, in bytes. `None` if there is none, or if it is invalid.
    #[must_use]
    pub fn memory_bytes(&self) -> Option<u64> {
        palyra_host::size::parse(&text_of(self.memory.as_ref()?)).filter(|bytes| *bytes >= MEMORY_MIN)
    }

    /// The limit on processor time, in percent of one core. `None` if there is none, or if it is invalid.
    #[must_use]
    pub fn cpu_percent(&self) -> Option<u32> {
        let cores: f64 = text_of(self.cpus.as_ref()?).trim().parse().ok()?;
        (0.01..=1024.0)
            .contains(&cores)
            .then(|| (cores * 100.0).round() as u32)
    }

    pub(crate) fn validate_limits(&self) -> Result<(), String> {
        if self.memory.is_some() && self.memory_bytes().is_none() {
            Err("`memory` must be a size of at least 32M, such as \"256M\"".to_owned())
        } else if self.cpus.is_some() && self.cpu_percent().is_none() {
            Err("`cpus` must be a number of cores from 0.01 to 1024, such as 0.5".to_owned())
        } else {
            Ok(())
        }
    }

    /// Refuses the keys of a container in a service that has a program.
    pub(crate) fn refuse_container_keys(&self) -> Result<(), String> {
        let keys = [
            ("entrypoint", self.entrypoint.is_some()),
            ("user", self.user.is_some()),
            ("state", self.state.is_some()),
            ("mounts", !self.mounts.is_empty()),
            ("devices", !self.devices.is_empty()),
        ];
        match keys.iter().find(|(_, is_set)| *is_set) {
            Some((key, _)) => Err(format!("`{key}` is only for a service with an `image`")),
            None => Ok(()),
        }
    }

    pub(crate) fn validate_container(&self, manifest: &Manifest) -> Result<(), String> {
        let mut paths = self.state.iter().chain(self.mounts.keys());
        if !self.program.is_empty() {
            return Err(
                "it has both `image` and `program`; to replace an image's program, use `entrypoint`"
                    .to_owned(),
            );
        } else if !self.groups.is_empty() || !self.data_paths.is_empty() {
            return Err(
                "a container cannot have `groups` or `data_paths`; for a device, use `devices`".to_owned(),
            );
        } else if let Some(path) = paths.find(|path| !is_system_path(path.trim_end_matches('/'))) {
            return Err(format!(
                "{path:?} in `state` or `mounts` must be an absolute path in the container, such as \"/data\""
            ));
        } else if let Some(path) = self.devices.iter().find(|path| !is_device(path)) {
            return Err(format!("{path:?} in `devices` must be one path below /dev"));
        }
        for text in self.env.values().chain(&self.args) {
            if let Some(name) =
                crate::template::settings_in(text).find(|name| !manifest.settings.0.contains_key(*name))
            {
                return Err(format!(
                    "it uses settings.{name}, which [settings] does not declare"
                ));
            }
        }
        manifest
            .archives
            .iter()
            .try_for_each(|archive| self.validate_files(archive))
    }

    fn validate_files(&self, archive: &Archive) -> Result<(), String> {
        let platform = &archive.platform;
        let index = format!("{IMAGES}/{INDEX}");
        if !platform.starts_with("linux-") || archive.paths().all(|path| path != index) {
            return Err(format!("the files for {platform} have no image"));
        }
        let templates = || self.templates.iter();
        for (_, source) in self.mounted() {
            match source {
                Mounted::Credential(name) => {
                    let is_secret = self.secrets.iter().any(|secret| secret == name);
                    if !is_secret && templates().all(|template| template.name() != name) {
                        return Err(format!(
                            "{{{name}}} in `mounts` is none of its secrets or templates"
                        ));
                    }
                }
                Mounted::Path(path) => {
                    if let Some(template) = templates().find(|template| template.path() == path) {
                        let name = template.name();
                        return Err(format!(
                            "{path:?} in `mounts` is not the filled template; write {{{name}}}"
                        ));
                    }
                    let is_listed = archive
                        .paths()
                        .chain(archive.directories())
                        .any(|own| own == path);
                    if !is_listed || path.contains(',') {
                        return Err(format!(
                            "{path:?} in `mounts` is not among the bundle's files for {platform}; write \
                             \"/PATH/IN/CONTAINER\" = \"PATH/IN/BUNDLE\""
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Compose files write numbers both with and without quotes.
fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn is_device(path: &str) -> bool {
    is_system_path(path) && path.starts_with("/dev/")
}
