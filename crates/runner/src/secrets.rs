//! The values of services' secrets and their filled templates, in files that only root can read. systemd passes them
//! on as credentials.
//!
//! Invariant: a value is on the disk before the configuration that names it, and is deleted once none does.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use palyra_bundle::output::Mask;
use palyra_bundle::{Config, Installed, Manifest, Service, Template, Variable, secret_of};
use palyra_host::files::{self, Folder};

use super::{SOCKET, STORE, logs, store, units};
use crate::services::{DIRECTORY, credentials_dir, label};

fn directory(bundle: &str) -> PathBuf {
    Path::new(STORE).join(".secrets").join(bundle)
}

/// An empty file whose time of modification is [`masked_since`]. Changing that time needs no space.
fn deletion_marker(bundle: &str) -> PathBuf {
    directory(&format!(".{bundle}.deleted"))
}

/// When a value was last deleted. Older output may have a secret that [`mask`] does not know.
pub(super) fn masked_since(bundle: &str) -> SystemTime {
    let found = fs::metadata(deletion_marker(bundle)).or_else(|_| fs::metadata(directory(bundle)));
    found.and_then(|found| found.modified()).unwrap_or(UNIX_EPOCH)
}

/// The time of [`masked_since`], if it was in the future when it was set.
pub(super) fn masked_since_if_ahead(bundle: &str) -> Option<SystemTime> {
    let marker = fs::metadata(deletion_marker(bundle)).ok()?;
    marker
        .modified()
        .ok()
        .filter(|_| marker.mtime() > marker.ctime() + 1)
}

/// Records that the output so far may have a value which is being deleted. If the clock has been set back, some of
/// that output is dated in the future.
pub(super) fn mark_deletion(bundle: &str) {
    set_masked_since(bundle, logs::end_of_output(bundle).max(SystemTime::now()));
}

/// If the marker cannot be written, the time of the directory stands in for it, which every deletion changes.
fn set_masked_since(bundle: &str, time: SystemTime) {
    let path = deletion_marker(bundle);
    let marked = files::open_append(&path, Folder::Data)
        .and_then(|file| file.set_modified(time).and_then(|()| file.sync_all()));
    if marked.is_err() {
        let _ = fs::remove_file(path);
    }
}

/// The names of the bundle's files. A value has that of its source, and a filled template has any other.
fn names(bundle: &str) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(directory(bundle)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn filled_file(copy: &Installed, service: &Service, template: &Template) -> PathBuf {
    let origin = format!(
        "{} {} {} {}",
        copy.dir.display(),
        copy.config.digest(),
        service.name,
        template.file
    );
    directory(&copy.name).join(format!("filled-{}", palyra_bundle::digest(origin.as_bytes())))
}

/// The name and the file of each credential of a service.
pub(super) fn credentials<'a>(copy: &Installed, service: &'a Service) -> Vec<(&'a str, PathBuf)> {
    let mut all = Vec::new();
    for name in &service.secrets {
        if let Some(source) = copy.config.secrets.get(name) {
            all.push((name.as_str(), directory(&copy.name).join(source)));
        }
    }
    for template in &service.templates {
        all.push((template.name(), filled_file(copy, service, template)));
    }
    all
}

/// Stores the values of a checked configuration. Without a value, the machine must have it already.
pub(super) fn save(bundle: &str, config: &Config, values: &BTreeMap<String, String>) -> Result<(), String> {
    let since = masked_since(bundle);
    for (credential, source) in &config.secrets {
        let path = directory(bundle).join(source);
        match values.get(source) {
            Some(value) => write(&path, value).map_err(|error| format!("{}: {error}", path.display()))?,
            None if path.exists() => {}
            None => {
                return Err(format!(
                    "the cluster has sent no value for the secret {credential}"
                ));
            }
        }
    }
    set_masked_since(bundle, since);
    Ok(())
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    for dir in [&directory(""), files::folder_of(path)] {
        files::make_dir(dir, 0o700, Folder::Data)?;
        // The agent's group may look at the times of the files, to notice an edit.
        chown(dir, None, Some(fs::metadata(SOCKET)?.gid()))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o710))?;
        files::sync_parent(dir)?;
    }
    if fs::read(path).is_ok_and(|present| present == text.as_bytes()) {
        return files::sync_parent(path);
    }
    store()
        .reserve()
        .replace(path, text.as_bytes(), 0o600, Folder::Data)
}

/// The value of one of the copy's credentials, unless it was withdrawn.
pub(super) fn value(copy: &Installed, credential: &str) -> Option<String> {
    fs::read_to_string(directory(&copy.name).join(copy.config.secrets.get(credential)?)).ok()
}

/// Fills a template with the copy's settings and the service's own secrets.
pub(super) fn fill(
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
    template: &Template,
) -> Result<String, String> {
    let path = copy.dir.join(template.path());
    let text = palyra_host::text::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let label = label(&copy.name, &service.name);
    template.render(&text, &|variable| match variable {
        Variable::Setting(name) => copy.config.setting(&manifest.settings, name),
        Variable::Secret(name) if service.secrets.iter().all(|own| own != name) => None,
        Variable::Secret(name) => value(copy, name),
        Variable::StateDirectory => Some(format!("/var/lib/{DIRECTORY}/{label}")),
        Variable::RuntimeDirectory => Some(format!("/run/{DIRECTORY}/{label}")),
        Variable::CredentialsDirectory => Some(credentials_dir(&label)),
        Variable::BundleDirectory => Some(copy.dir.display().to_string()),
    })
}

/// Writes the service's filled templates. One whose secret was withdrawn gets no file, so the service cannot start: an
/// empty value could turn its password off.
pub(super) fn write_templates(
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
) -> Result<(), String> {
    for template in &service.templates {
        let path = filled_file(copy, service, template);
        match fill(copy, manifest, service, template) {
            Ok(text) => write(&path, &text).map_err(|error| format!("{}: {error}", path.display()))?,
            Err(cause) => tracing::warn!("the service {} cannot start: {cause}", service.name),
        }
    }
    Ok(())
}

/// Masks every value that the machine has for the bundle.
pub(super) fn mask(bundle: &str) -> Result<Mask, String> {
    values(bundle).map(Mask::of)
}

/// Masks the values of all bundles that have system files, because any program of the machine may print such a file.
pub(super) fn mask_for_system() -> Result<Mask, String> {
    let mut all = Vec::new();
    for bundle in crate::system_files::owners()? {
        all.extend(values(&bundle)?);
    }
    Ok(Mask::of(all))
}

fn values(bundle: &str) -> Result<Vec<String>, String> {
    let sources = names(bundle).filter(|name| secret_of(name).is_some());
    let values: io::Result<Vec<String>> = sources
        .map(|source| fs::read_to_string(directory(bundle).join(source)))
        .collect();
    values.map_err(|error| format!("cannot mask the secrets of {bundle}: {error}"))
}

/// Deletes the values with these sources, and each filled template that may have one of them.
pub(super) fn delete(bundle: &str, sources: &BTreeSet<String>) -> Result<(), String> {
    let mut unaffected = units::present(bundle);
    unaffected.retain(|_, unit| sources.iter().all(|source| !unit.contains(source)));
    for name in names(bundle) {
        let stays = match secret_of(&name) {
            Some(_) => !sources.contains(&name),
            None => unaffected.values().any(|unit| unit.contains(&name)),
        };
        if stays {
            continue;
        }
        remove(bundle, &name)?;
    }
    Ok(())
}

/// Deletes the files that neither the bundle's configuration nor a unit needs.
pub(super) fn collect(bundle: &str) {
    let Ok(state) = store().state(bundle) else { return };
    let named = state.secrets();
    for name in names(bundle).filter(|name| !named.contains(name)) {
        if !units::uses(bundle, &directory(bundle).join(&name)) {
            let _ = remove(bundle, &name);
        }
    }
}

fn remove(bundle: &str, name: &str) -> Result<(), String> {
    if secret_of(name).is_some() {
        mark_deletion(bundle);
    }
    let path = directory(bundle).join(name);
    let removed = fs::remove_file(&path).and_then(|()| files::sync_parent(&path));
    removed.map_err(|error| format!("{}: {error}", path.display()))
}
