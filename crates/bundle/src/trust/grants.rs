//! [`Grants`]: what the bundles of one entry in the list of trusted keys may do, and the [`Need`]s of a bundle.

use std::path::Path;

use crate::{Error, Manifest, code};

/// The grants of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grants {
    pub(super) root: bool,
    pub(super) services: bool,
    pub(super) containers: bool,
    pub(super) devices: Vec<PathPattern>,
    /// Limits `root` to writing these system files. A program that runs as root could write any other.
    pub(super) paths: Option<Vec<PathPattern>>,
}

impl Grants {
    /// A word for each grant, such as `root` or `paths=/etc/hosts`.
    pub(super) fn words(&self) -> Vec<String> {
        let list = |name: &str, patterns: &[PathPattern]| {
            let texts = Vec::from_iter(patterns.iter().map(|pattern| pattern.0.as_str()));
            format!("{name}={}", texts.join(","))
        };
        let all = [
            self.root.then(|| {
                self.paths
                    .as_ref()
                    .map_or("root".to_owned(), |paths| list("paths", paths))
            }),
            self.services.then(|| "services".to_owned()),
            self.containers.then(|| "containers".to_owned()),
            (!self.devices.is_empty()).then(|| list("devices", &self.devices)),
        ];
        all.into_iter().flatten().collect()
    }
}

/// An absolute path, which may have wildcards. It also covers everything below it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PathPattern(glob::Pattern);

impl PathPattern {
    pub(super) fn parse(text: &str) -> Result<PathPattern, String> {
        let trimmed = if text == "/" {
            text
        } else {
            text.trim_end_matches('/')
        };
        match glob::Pattern::new(trimmed) {
            Ok(pattern) if text.starts_with('/') => Ok(PathPattern(pattern)),
            _ => Err(format!(
                "{text:?} is neither an absolute path nor a pattern such as \"/dev/ttyUSB*\""
            )),
        }
    }

    fn covers(&self, path: &str) -> bool {
        let options = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        Path::new(path)
            .ancestors()
            .any(|path| self.0.matches_path_with(path, options))
    }
}

/// Something that the owner must have granted to a bundle's signers.
#[derive(Debug, Clone, Copy)]
pub(super) enum Need<'a> {
    Services,
    Containers,
    Device(&'a str),
    SystemFile(&'a str),
    Root,
}

impl Need<'_> {
    pub(super) fn all_of(manifest: &Manifest) -> Vec<Need<'_>> {
        let mut all = Vec::new();
        for service in &manifest.services {
            all.push(if service.is_container() {
                Need::Containers
            } else {
                Need::Services
            });
            all.extend(service.devices.iter().map(|path| Need::Device(path)));
        }
        all.extend(
            manifest
                .system_files
                .iter()
                .map(|file| Need::SystemFile(&file.path)),
        );
        all.extend(manifest.runs_as_root().then_some(Need::Root));
        all
    }

    pub(super) fn is_met_by(self, grants: &Grants) -> bool {
        let is_listed = |patterns: &[PathPattern], path| patterns.iter().any(|pattern| pattern.covers(path));
        match self {
            Need::Services => grants.services,
            Need::Containers => grants.containers,
            Need::Device(path) => grants.containers && is_listed(&grants.devices, path),
            Need::SystemFile(path) => {
                grants.root && grants.paths.as_ref().is_none_or(|all| is_listed(all, path))
            }
            Need::Root => grants.root && grants.paths.is_none(),
        }
    }

    /// The error for the bundle `id` if this need is not met.
    pub(super) fn refusal(self, id: &str) -> Error {
        let (code, need, remedy) = match self {
            Need::Services => (code::SERVICES, "has services".to_owned(), "services = true"),
            Need::Containers => (code::SERVICES, "has containers".to_owned(), "containers = true"),
            Need::Device(path) => (
                code::SERVICES,
                format!("uses the device {path}"),
                "it to `devices`",
            ),
            Need::SystemFile(path) => (
                code::ROOT,
                format!("writes {path}"),
                "root = true, and the path to any `paths`,",
            ),
            Need::Root => (
                code::ROOT,
                "needs root".to_owned(),
                "root = true, without `paths`,",
            ),
        };
        Error {
            code,
            message: format!("{id} {need}, which the list of trusted keys does not grant to its signers"),
            next: format!("the machine's owner can add {remedy} in the key's entry"),
        }
    }
}

/// The lines of an entry that grant what this bundle needs, and no more.
pub(super) fn lines_for(manifest: &Manifest) -> String {
    let needs = Need::all_of(manifest);
    let has = |is_wanted: fn(&Need<'_>) -> bool| needs.iter().any(is_wanted);
    let mut lines = String::new();
    if manifest.needs_root() {
        lines += "root = true\n";
    }
    if manifest.needs_root() && !manifest.runs_as_root() {
        let paths = Vec::from_iter(manifest.system_files.iter().map(|file| &file.path));
        lines += &format!("paths = {paths:?}\n");
    }
    if has(|need| matches!(need, Need::Services)) {
        lines += "services = true\n";
    }
    if has(|need| matches!(need, Need::Containers)) {
        lines += "containers = true\n";
    }
    let devices = Vec::from_iter(manifest.services.iter().flat_map(|service| &service.devices));
    if !devices.is_empty() {
        lines += &format!("devices = {devices:?}\n");
    }
    lines
}
