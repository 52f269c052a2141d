//! The root runner's own copies of bundles: those with a `user`, services or system files, the agent's, and lists of
//! trusted keys.
//!
//! Invariant: the runner checks signatures, digests and the order of versions itself.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::life::switch;
use palyra_bundle::{
    AGENT, CAPABILITIES_FILE, Delivery, Error, Files, HEAD_MAX, Head, Installed, KEYS, Trust, Verified, code,
    explain, platform,
};
use palyra_capability::sys::protected::check_owner;
use palyra_capability::{self as capability, Action};

use super::steps::{self, Refusal};
use super::{Activate, Request, Settings, data, guard, keys, secrets, serve, store, system, system_files};
use crate::containers::Container;

/// Checks that the owner's list, as it is now, lets the bundle's signers act as root.
pub(super) fn verify(settings: &Settings, head: palyra_bundle::Result<Head>) -> Result<Verified, String> {
    with_list(settings, |trust| trust.verify_for_root(&head?))
}

/// Checks that the owner's list, as it is now, lets the bundle's signers have its services and system files.
pub(super) fn verify_services(
    settings: &Settings,
    head: palyra_bundle::Result<Head>,
) -> Result<Verified, String> {
    with_list(settings, |trust| trust.verify(&head?))
}

fn with_list(
    settings: &Settings,
    verify: impl FnOnce(Trust) -> palyra_bundle::Result<Verified>,
) -> Result<Verified, String> {
    check_owner(&settings.trusted_keys, "root")?;
    Trust::read(&settings.trusted_keys)
        .and_then(verify)
        .map_err(|error| explain(&error))
}

/// Takes a version. No service changes until the agent activates it.
pub(super) fn install(
    settings: &Settings,
    head_size: u64,
    delivery: &Delivery,
    from: &mut dyn Read,
) -> Result<(), Refusal> {
    let mut head = Vec::new();
    from.take(head_size.min(HEAD_MAX))
        .read_to_end(&mut head)
        .map_err(|error| error.to_string())?;
    let head = Head::decode(&head)?;
    let name = head.manifest().name.clone();
    steps::change(&name, |found| {
        // Services and system files have their own grants.
        let has_units = !head.manifest().services.is_empty() || !head.manifest().system_files.is_empty();
        let new = if has_units {
            verify_services(settings, Ok(head))?
        } else {
            verify(settings, Ok(head))?
        };
        steps::perform(
            settings,
            &Activate::none(&name, Duration::ZERO),
            found,
            switch::before_import(found),
        )?;
        let copy = store().stage(
            &new,
            &platform(),
            Files::Contents(from),
            Some(delivery.config.clone()),
        )?;
        let reserved = steps::fill_reserves(has_units);
        if found.state.copies().all(|known| known.release != copy.release) {
            reserved
                .map_err(|error| no_room(format!("no space can be set aside for the way back: {error}")))?;
        }
        if switch::needs_room(&found.state, &copy, new.restores_data()) {
            data::check_room(&name).map_err(no_room)?;
        }
        let staged = store().installed(&name, &copy);
        match name.as_str() {
            KEYS => {}
            AGENT => try_runner(&staged.dir.join(AGENT))
                .map_err(|why| unusable(format!("it does not work as the runner: {why}")))?,
            _ => {
                secrets::save(&name, &delivery.config, &delivery.values).map_err(unusable)?;
                check_definitions(settings, &new, &staged).map_err(unusable)?;
            }
        }
        store().seal(&new, &copy)?;
        system::restore_modes(&staged, &new)?;
        // A list takes effect at once, so only its record follows, which can be written even on a full disk.
        if name == KEYS {
            keys::replace(settings, &new, &staged.dir)?;
        }
        store().update(&name, |state| state.install(copy, new.trial.is_some()))?;
        // After a rehearsal, the time for unpacking an image must not count towards the guard's.
        if guard::is_armed(&name) {
            guard::restart(&name)?;
        }
        tracing::info!("installed {}", new.id());
        Ok(())
    })
}

fn no_room(message: String) -> Error {
    Error {
        code: code::FULL,
        message: format!("{message}; nothing was stopped"),
        next: "correct that on the machine, then install the bundle again".to_owned(),
    }
}

fn unusable(message: String) -> Error {
    Error {
        code: "N1272",
        message,
        next: "correct that on the machine, in a setting or in a new version".to_owned(),
    }
}

/// Checks that the runner could write a bundle's system files, and start its services and each of its programs that has
/// a `user`. This unpacks the images of its containers.
fn check_definitions(settings: &Settings, new: &Verified, staged: &Installed) -> Result<(), String> {
    for service in &new.services {
        system::check(staged, new, service).map_err(|why| format!("the service {}: {why}", service.name))?;
        if let Some(command) = service.as_save_command() {
            let found = system::program(&command, &staged.dir);
            found.map_err(|why| format!("`save.command` of the service {}: {why}", service.name))?;
        }
    }
    let has_root = verify(settings, Ok(new.head().clone())).is_ok();
    system_files::check(settings, staged, new, has_root)?;
    for service in new.containers() {
        let loaded = Container::of(staged, service).and_then(|container| container.load());
        loaded.map_err(|why| format!("the service {}: {why}", service.name))?;
    }
    if new.capabilities.is_empty() {
        return Ok(());
    }
    for entry in capability::load(&[staged.dir.join(CAPABILITIES_FILE)]).map_err(|error| error.message)? {
        if let (Action::Program(program), Some(user)) = (&entry.action, &entry.user)
            && let Some(why) = program
                .obstacle()
                .or(settings.check_program(program, &user.name).err())
        {
            return Err(format!("{}: {why}", entry.name));
        }
    }
    Ok(())
}

/// Sends a harmless request to a new runner. One that cannot respond could not install its own successor either.
fn try_runner(program: &Path) -> io::Result<()> {
    let (mut own, other) = UnixStream::pair()?;
    own.set_read_timeout(Some(serve::PATIENCE))?;
    writeln!(
        own,
        "{}",
        serde_json::to_string(&Request::Cancel("trial".to_owned()))?
    )?;
    let mut child = serve::command(program, "").stdin(OwnedFd::from(other)).spawn()?;
    let mut response = String::new();
    let _ = (
        own.take(4096).read_to_string(&mut response),
        child.kill(),
        child.wait(),
    );
    response
        .contains(r#""outcome":"succeeded""#)
        .then_some(())
        .ok_or(io::Error::other("it gave no response"))
}
