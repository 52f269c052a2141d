//! The values of services' secrets, in files that only root can read. systemd passes them on as credentials.
//!
//! Invariant: a value is on the disk before the configuration that names it, and is deleted once none does.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use palyra_bundle::Config;
use palyra_host::files::{self, Folder, Mode};

use super::{SOCKET, STORE, store};

fn directory(bundle: &str) -> PathBuf {
    Path::new(STORE).join(".secrets").join(bundle)
}

/// The file with the value of a source.
pub(super) fn file(bundle: &str, source: &str) -> PathBuf {
    directory(bundle).join(source)
}

/// Stores the values of a checked configuration. Without a value, the machine must have it already.
pub(super) fn save(bundle: &str, config: &Config, values: &BTreeMap<String, String>) -> Result<(), String> {
    for (credential, source) in &config.secrets {
        let path = file(bundle, source);
        let write = |value: &String| {
            for dir in [directory(""), directory(bundle)] {
                files::make_dir(&dir, 0o700, Folder::Data)?;
                // The agent's group may look at the times of the files, to notice an edit.
                chown(&dir, None, Some(fs::metadata(SOCKET)?.gid()))?;
                fs::set_permissions(&dir, fs::Permissions::from_mode(0o710))?;
                files::sync_parent(&dir)?;
            }
            match fs::read(&path).is_ok_and(|it| it == value.as_bytes()) {
                true => files::sync_parent(&path),
                false => files::replace(&path, value.as_bytes(), Mode::Secret, Folder::Data),
            }
        };
        match values.get(source) {
            Some(value) => write(value).map_err(|error| format!("{}: {error}", path.display()))?,
            None if path.exists() => {}
            None => {
                return Err(format!(
                    "the cluster has sent no value for the secret {credential}"
                ));
            }
        }
    }
    Ok(())
}

/// Deletes the values that neither the bundle's configuration nor a unit needs.
pub(super) fn collect(bundle: &str, is_used: &dyn Fn(&Path) -> bool) {
    let Ok(report) = store().report(bundle) else {
        return;
    };
    for entry in fs::read_dir(directory(bundle)).into_iter().flatten().flatten() {
        let is_named = report.secrets.iter().any(|it| entry.file_name() == it.as_str());
        if !is_named && !is_used(&entry.path()) {
            let _ = fs::remove_file(entry.path()).and_then(|()| files::sync_parent(&entry.path()));
        }
    }
}
