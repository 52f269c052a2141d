//! The root runner's own copies of bundles: those with a `user` or services, the agent's, and lists of trusted keys.
//!
//! Invariants: the runner checks signatures, digests and the order of versions itself; a list of keys replaces the
//! present one only if both lists accept its signatures, and never a newer one.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::{
    AGENT, CAPABILITIES_FILE, Error, Failure, HEAD_MAX, Head, KEYS, KEYS_FILE, Trust, Verified, code,
    platform,
};
use palyra_host::files::{self, Folder, Mode};

use super::{Activate, Request, STORE, Settings, serve, store, units};
use crate::bundles::explain;
use crate::capability::{self, Action};
use crate::sys::protected::check_owner;

/// Checks that the owner's list, as it is now, lets the bundle's signers act as root.
pub(super) fn verify(settings: &Settings, head: palyra_bundle::Result<Head>) -> Result<Verified, String> {
    with_list(settings, |trust| trust.verify_for_root(&head?))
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

/// Makes one change to the store at a time, and then deletes the versions that no job or service uses.
fn change(step: impl FnOnce() -> Result<String, String>) -> Result<(), String> {
    let lock = fs::create_dir_all(STORE)
        .and_then(|()| files::open_append(&Path::new(STORE).join(".lock"), Folder::Any));
    let _turn = lock
        .and_then(|it| it.lock().map(|()| it))
        .map_err(|error| format!("{STORE}: {error}"))?;
    let name = step()?;
    store().collect(&name, &|dir| {
        units::uses(&name, dir) || File::open(dir).is_ok_and(|it| it.try_lock().is_err())
    });
    Ok(())
}

pub(super) fn install(settings: &Settings, head_size: u64, from: &mut dyn Read) -> Result<(), String> {
    let mut head = Vec::new();
    from.take(head_size.min(HEAD_MAX))
        .read_to_end(&mut head)
        .map_err(|error| error.to_string())?;
    change(|| {
        let new = match Head::decode(&head) {
            // Services run without privileges, so they need only their own grant.
            Ok(head) if !head.manifest().services.is_empty() => {
                with_list(settings, |trust| trust.verify(&head))?
            }
            head => verify(settings, head)?,
        };
        let mut accept = |new: &Verified, dir: &Path| match new.name.as_str() {
            KEYS => replace_keys(&settings.trusted_keys, new, dir),
            AGENT => try_runner(&dir.join(AGENT))
                .map_err(|why| unusable(format!("it does not work as the runner: {why}"))),
            _ => check_definitions(settings, new, dir).map_err(unusable),
        };
        store()
            .import(&new, &platform(), from, &mut accept)
            .map_err(|error| explain(&error))?;
        tracing::info!("installed {}", new.id());
        Ok(new.name.clone())
    })
}

fn unusable(message: String) -> Error {
    Error {
        code: "N1272",
        message,
        next: "correct that on the machine, or in a new version".to_owned(),
    }
}

/// Checks that the runner could start a bundle's services, and each of its programs that has a `user`.
fn check_definitions(settings: &Settings, new: &Verified, dir: &Path) -> Result<(), String> {
    new.services.iter().try_for_each(|it| units::check(it, dir))?;
    let file = Vec::from_iter((!new.capabilities.is_empty()).then(|| dir.join(CAPABILITIES_FILE)));
    for it in capability::load(&file).map_err(|error| error.message)? {
        if let (Action::Program(program), Some(user)) = (&it.action, &it.user)
            && let Some(why) = program
                .obstacle()
                .or(settings.check_program(program, &user.name).err())
        {
            return Err(format!("{}: {why}", it.name));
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

/// Needs no signatures, because it starts only the version that the runner has accepted last, or the healthy one before
/// it. A machine can therefore go back even if its list of keys is damaged.
pub(super) fn activate(settings: &Settings, request: &Activate) -> Result<(), String> {
    let Activate {
        name,
        digest,
        is_healthy,
        ..
    } = request;
    let is_wanted = |it: &palyra_bundle::Installed| Some(&it.digest) == digest.as_ref();
    let current = || {
        match store().trial(name)?.map(|it| is_wanted(&it)) {
            Some(false) => drop(store().end_trial(name, Some(Failure::cancelled()))?),
            Some(true) if *is_healthy => drop(store().end_trial(name, None)?),
            _ => {}
        }
        store().current(name)
    };
    change(
        || match current().map_err(|error| explain(&error))?.filter(is_wanted) {
            None if digest.is_some() => Err(format!(
                "the root runner lacks this version of {name}; install it again"
            )),
            copy => units::install(settings, request, copy.as_ref()).map(|()| name.clone()),
        },
    )
}

pub(super) fn remove(settings: &Settings, name: &str) -> Result<(), String> {
    palyra_bundle::check_name(name)?;
    if [AGENT, KEYS].contains(&name) {
        return Err(format!("{name} cannot be removed; install a newer version"));
    }
    change(|| {
        units::install(settings, &Activate::none(name, Duration::ZERO), None)?;
        store()
            .remove(name)
            .map(|_| name.to_owned())
            .map_err(|error| explain(&error))
    })
}

fn replace_keys(list: &Path, new: &Verified, dir: &Path) -> palyra_bundle::Result<()> {
    let refuse = |why: &str| Error {
        next: "pack a newer version, signed by the present and the new keys".to_owned(),
        ..Error::new(
            code::TRUST,
            format!("the trusted keys are unchanged, because {why}"),
        )
    };
    match store().highest(KEYS)? {
        // The owner may have edited the list since, so a repeated installation leaves it alone.
        Some(highest) if highest == new.version => return Ok(()),
        Some(highest) if highest > new.version => {
            return Err(refuse("an older list could bring back a withdrawn key"));
        }
        _ => {}
    }
    let file = dir.join(KEYS_FILE);
    // This proves that somebody has the new keys, so a mistyped key cannot lock everyone out.
    let proof = Trust::read(&file)?.verify_for_root(new.head());
    proof.map_err(|error| refuse(&format!("the new list refuses its own bundle: {}", error.message)))?;
    let written =
        fs::read(&file).and_then(|text| files::replace(list, &text, Mode::Initial(0o644), Folder::Any));
    written.map_err(|error| Error::io("write", list, &error))
}
