//! Finds a capability's program and its working directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use palyra_bundle::{Installed, Manifest};

use super::{Action, Capability};
use crate::sys::program::{complete, how_to_execute, is_executable};

pub(super) fn find_program(program: &Path, folder: &Path) -> std::result::Result<PathBuf, String> {
    let shown = program.display();
    let found = if program.is_absolute() {
        program.to_path_buf()
    } else if program.components().count() > 1 {
        folder.join(program)
    } else {
        let path = std::env::var_os("PATH").unwrap_or_default();
        look_up(program, &path)
            .ok_or_else(|| format!("program {shown} is not in PATH; give its absolute path"))?
    };
    // Do not resolve symlinks: some programs depend on the name they are called by (busybox, virtual environments).
    let found = std::path::absolute(complete(found)).map_err(|error| format!("program {shown}: {error}"))?;
    std::fs::metadata(&found).map_err(|error| format!("program {shown}: {error}"))?;
    if !is_executable(&found) {
        return Err(format!(
            "program {shown} is not an executable file; {}",
            how_to_execute(&found)
        ));
    }
    Ok(found)
}

/// Finds an executable file in `path`, which has the form of the variable `PATH`.
pub fn look_up(name: &Path, path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path)
        .map(|dir| complete(dir.join(name)))
        .find(|candidate| is_executable(candidate))
}

pub(super) fn find_folder(dir: &Path, folder: &Path) -> std::result::Result<PathBuf, String> {
    let found = crate::sys::canonicalize(folder.join(dir).as_path())
        .map_err(|e| format!("working_dir {}: {e}", dir.display()))?;
    if found.is_dir() {
        Ok(found)
    } else {
        Err(format!("working_dir {} is not a directory", dir.display()))
    }
}

/// Tells a bundle's program where its settings are, and gives a probe the port that a setting has.
pub fn give_settings(entry: &mut Capability, manifest: &Manifest, copy: &Installed) {
    if let Action::Program(program) = &mut entry.action {
        program.settings = (!manifest.settings.is_empty()).then(|| copy.settings_file());
    } else if let Action::Probe(probe) = &mut entry.action {
        probe.resolve(&manifest.settings, &copy.config);
    }
}
