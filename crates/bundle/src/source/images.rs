//! Finds the saved image of each service, and checks it against the bundle's platform and the service's entry.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::listing::{Found, Remarks};
use crate::image::import::{Layout, Variant, variants};
use crate::{Error, FileEntry, Manifest, Mode, Result, Service, code};

/// The places at which the saved images may be. They are packed in another form.
pub(super) fn paths(
    manifest: &Manifest,
    dir: &Path,
    platforms: &BTreeMap<String, Vec<&str>>,
) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for directory in platforms.values().flatten() {
        all.extend(
            manifest
                .containers()
                .map(|service| dir.join(directory).join(&service.image)),
        );
    }
    all
}

/// Adds the images of one platform to its files, and returns the platform. That is the `listed` one, or else that of
/// the images.
pub(super) fn add(
    manifest: &Manifest,
    listed: Option<&str>,
    directories: &[PathBuf],
    found: &mut Found,
    remarks: &mut Remarks,
) -> Result<String> {
    let mut platform = listed.map(str::to_owned);
    let mut layout = Layout::default();
    for service in manifest.containers() {
        let mut paths = directories.iter().map(|directory| directory.join(&service.image));
        let path = paths.find(|path| path.exists());
        let path = path.ok_or_else(|| unreadable(service, "no such file or directory exists"))?;
        let saved = variants(&path).map_err(|why| unreadable(service, &why))?;
        let image = choose(saved, platform.as_deref(), service)?;
        check_defaults(service, &image, remarks)?;
        layout
            .add(&service.name, &image)
            .map_err(|why| unreadable(service, &why))?;
        platform = Some(image.platform);
    }
    for (path, size, location) in layout.into_files().map_err(|why| Error::new(code::SOURCE, why))? {
        let file = FileEntry {
            path,
            size,
            digest: crate::digest(&[]),
            mode: Mode::Plain,
        };
        found.0.push((file, location));
    }
    Ok(platform.unwrap_or_default())
}

fn refusal(service: &Service, why: &str, next: &str) -> Error {
    Error {
        code: code::SOURCE,
        message: format!(
            "the image {:?} of the service {:?}: {why}",
            service.image, service.name
        ),
        next: next.to_owned(),
    }
}

fn unreadable(service: &Service, why: &str) -> Error {
    let next =
        "save one image with `podman save -o FILE IMAGE` or `docker save -o FILE IMAGE`, and name that file";
    refusal(service, why, next)
}

fn choose(mut saved: Vec<Variant>, platform: Option<&str>, service: &Service) -> Result<Variant> {
    let mut offered = Vec::from_iter(saved.iter().map(|image| image.platform.clone()));
    offered.sort();
    offered.dedup();
    let has_one_platform = offered.len() == 1;
    let offered = offered.join(" and ");
    saved.retain(|image| image.platform.starts_with("linux-"));
    saved.retain(|image| platform.is_none_or(|wanted| wanted == image.platform));
    if saved.len() == 1 {
        return Ok(saved.remove(0));
    }
    if saved.len() > 1 && (has_one_platform || platform.is_some()) {
        return Err(unreadable(service, "it has several images for one platform"));
    }
    let why = match platform {
        Some(wanted) => format!("it is for {offered}, and the bundle's platform is {wanted}"),
        None => format!("it is for {offered}"),
    };
    let next = "list each platform with its architecture in [platforms], as in linux-aarch64 = \".\", and save an \
                image for it: podman pull --platform linux/arm64 IMAGE";
    Err(refusal(service, &why, next))
}

fn check_defaults(service: &Service, image: &Variant, remarks: &mut Remarks) -> Result<()> {
    let defaults = image.defaults();
    if service.command(&defaults).is_empty() {
        let next = "give the service `args` with the program and its arguments";
        return Err(refusal(service, "it names no command", next));
    }
    let user = service.user.as_ref().or(defaults.user.as_ref());
    let is_too_high = |id: &str| id.parse::<u64>().is_ok_and(|id| id > u64::from(u16::MAX));
    if let Some(user) = user.filter(|user| user.split(':').any(is_too_high)) {
        let why = format!("it would run as {user}, and a container has only the ids up to 65535");
        return Err(refusal(service, &why, "give the service a `user` with lower ids"));
    }
    if defaults.supported_stop_signal().is_none() {
        remarks.warnings.insert(format!(
            "the image of the service {} asks to be stopped with {:?}, and gets SIGTERM instead",
            service.name,
            defaults.stop_signal.as_deref().unwrap_or_default()
        ));
    }
    for volume in defaults.volumes.iter().flat_map(BTreeMap::keys) {
        let mut mounted = service.state.iter().chain(service.mounts.keys());
        if !mounted.any(|path| Path::new(volume).starts_with(path) || Path::new(path).starts_with(volume)) {
            remarks.warnings.insert(format!(
                "the image of the service {} keeps data in {volume:?}, which each start empties; to keep them, set \
                 `state` to that directory",
                service.name
            ));
        }
    }
    Ok(())
}
