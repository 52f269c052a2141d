//! What a service needs from the machine. A version that could not work here is refused before anything stops.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use palyra_bundle::{Installed, Manifest, Mode, Service, platform};
use palyra_capability::look_up;
use palyra_host::files;
use palyra_host::systemd::call;

use crate::serve::PATH;
use crate::services::has_selinux;
use crate::{STORE, secrets};

/// The first systemd that gives a dynamic user a state directory.
const SYSTEMD_FOR_SERVICES: u32 = 235;
/// The first systemd with `LoadCredential=`. An earlier one ignores that line, and starts the service.
const SYSTEMD_FOR_CREDENTIALS: u32 = 247;

/// Finds the service's program, for a bundle whose files are in `dir`.
pub(super) fn program(service: &Service, dir: &Path) -> Result<PathBuf, String> {
    let found = match service.own_program() {
        Some(path) => look_up(Path::new(path), dir.as_os_str()),
        None => look_up(Path::new(&service.program), PATH.as_ref()),
    };
    found.ok_or_else(|| format!("{} is not an executable file", service.program))
}

/// Checks a service of a staged copy, whose secrets have been stored.
pub(super) fn check(copy: &Installed, manifest: &Manifest, service: &Service) -> Result<(), String> {
    let release = call("systemctl", &["--version"]).map_err(|error| error.message)?;
    check_systemd(&release, !secrets::credentials(copy, service).is_empty())?;
    if let Some(group) = service
        .groups
        .iter()
        .find(|group| call("getent", &["group", group]).is_err())
    {
        return Err(format!("the machine has no group {group}"));
    }
    let is_noexec = statvfs(&copy.dir).is_ok_and(|disk| disk.flags().contains(FsFlags::ST_NOEXEC));
    if is_noexec && service.own_program().is_some() {
        return Err(format!(
            "{STORE} is mounted with noexec, so {} cannot be executed. Mount it with exec, or make an interpreter of \
             the machine the service's `program`",
            service.program
        ));
    }
    if !service.is_container() {
        program(service, &copy.dir)?;
    }
    if service.memory.is_some() && !has_memory_controller() {
        tracing::warn!(
            "the kernel enforces no limit on memory, so that of the service {} has no effect",
            service.name
        );
    }
    if service
        .ready_port
        .as_ref()
        .is_some_and(|port| port.number(manifest, &copy.config).is_none())
    {
        return Err("the setting in `ready_port` is not a port from 1 to 65535".to_owned());
    }
    for template in &service.templates {
        secrets::fill(copy, manifest, service, template)?;
    }
    label_for_selinux(copy, service)
}

fn has_memory_controller() -> bool {
    let unified = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    unified.contains("memory") || Path::new("/sys/fs/cgroup/memory").exists()
}

/// `release` is the output of `systemctl --version`, such as `systemd 239 (239-82.el8)`.
fn check_systemd(release: &str, has_credentials: bool) -> Result<(), String> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    match numbers.find_map(|number| number.parse::<u32>().ok()) {
        Some(version) if version < SYSTEMD_FOR_SERVICES => Err(format!(
            "it needs systemd {SYSTEMD_FOR_SERVICES}, and the machine has {version}"
        )),
        Some(version) if version < SYSTEMD_FOR_CREDENTIALS && has_credentials => Err(format!(
            "its secrets and templates need systemd {SYSTEMD_FOR_CREDENTIALS}, and the machine has {version}"
        )),
        _ => Ok(()),
    }
}

/// SELinux lets systemd neither execute nor read an ordinary file in `/var/lib`.
pub(super) fn label_for_selinux(copy: &Installed, service: &Service) -> Result<(), String> {
    if !has_selinux() {
        return Ok(());
    }
    let program = service.own_program().map(|path| ("bin_t", copy.dir.join(path)));
    let credentials = secrets::credentials(copy, service)
        .into_iter()
        .map(|(_, path)| ("etc_t", path));
    for (kind, path) in program
        .into_iter()
        .chain(credentials)
        .filter(|(_, path)| path.exists())
    {
        call("chcon", &["-t", kind, &path.to_string_lossy()]).map_err(|error| {
            format!(
                "SELinux is enforcing, and lets systemd use a file only with the type {kind}: {}",
                error.message
            )
        })?;
    }
    Ok(())
}

/// The directories and files of a copy that a service's user cannot use, each with the mode that it should have.
pub(super) fn wrong_modes(copy: &Installed, manifest: &Manifest) -> Vec<(PathBuf, u32)> {
    let directory = 0o755;
    let plain = Mode::Plain.bits();
    let mut expected = vec![
        (PathBuf::from(STORE), directory),
        (files::folder_of(&copy.dir).to_owned(), directory),
        (copy.settings_file(), plain),
    ];
    expected.extend(copy.own_files().map(|path| (path, plain)));
    if let Ok(archive) = manifest.archive_for(&platform()) {
        expected.extend(archive.directories().map(|path| (copy.dir.join(path), directory)));
        expected.extend(
            archive
                .files
                .iter()
                .map(|file| (copy.dir.join(&file.path), file.mode.bits())),
        );
    }
    expected.retain(|(path, bits)| {
        fs::symlink_metadata(path)
            .is_ok_and(|found| found.permissions().mode() & bits & 0o555 != bits & 0o555)
    });
    expected
}

pub(super) fn restore_modes(copy: &Installed, manifest: &Manifest) -> Result<(), String> {
    for (path, bits) in wrong_modes(copy, manifest) {
        let restored = fs::set_permissions(&path, fs::Permissions::from_mode(bits));
        restored.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_that_would_ignore_a_line_of_the_unit_is_refused() {
        assert!(
            check_systemd("systemd 245 (245.4-4ubuntu3)\n+PAM", true)
                .unwrap_err()
                .contains("has 245")
        );
        assert!(
            check_systemd("systemd 219", false)
                .unwrap_err()
                .contains("needs systemd 235")
        );
        assert_eq!(check_systemd("systemd 239 (239-82.el8)", false), Ok(()));
        assert_eq!(check_systemd("systemd 247~rc2", true), Ok(()));
    }
}
