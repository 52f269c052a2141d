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
    AGENT, CAPABILITIES_FILE, Delivery, Error, Failure, HEAD_MAX, Head, KEYS, KEYS_FILE, Trust, Verified,
    code, explain, platform,
};
use palyra_capability::sys::protected::check_owner;
use palyra_capability::{self as capability, Action};
use palyra_host::files::{self, Folder, Mode};

use super::{Activate, Request, STORE, Settings, secrets, serve, store, units};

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

/// Makes one change to the store at a time, and then deletes the versions and secrets that nothing uses.
fn change(name: &str, step: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    palyra_bundle::check_name(name)?;
    let lock = fs::create_dir_all(STORE)
        .and_then(|()| files::open_append(&Path::new(STORE).join(".lock"), Folder::Any));
    let _turn = lock
        .and_then(|it| it.lock().map(|()| it))
        .map_err(|error| format!("{STORE}: {error}"))?;
    let done = step();
    let is_used =
        |path: &Path| units::uses(name, path) || File::open(path).is_ok_and(|it| it.try_lock().is_err());
    store().collect(name, &is_used);
    secrets::collect(name, &is_used);
    done
}

pub(super) fn install(
    settings: &Settings,
    head_size: u64,
    delivery: &Delivery,
    from: &mut dyn Read,
) -> Result<(), String> {
    let mut head = Vec::new();
    from.take(head_size.min(HEAD_MAX))
        .read_to_end(&mut head)
        .map_err(|error| error.to_string())?;
    let head = Head::decode(&head).map_err(|error| explain(&error))?;
    change(&head.manifest().name.clone(), || {
        let new = match head.manifest().services.is_empty() {
            // Services run without privileges, so they need only their own grant.
            false => with_list(settings, |trust| trust.verify(&head))?,
            true => verify(settings, Ok(head))?,
        };
        let mut accept = |new: &Verified, dir: &Path| match new.name.as_str() {
            KEYS => replace_keys(&settings.trusted_keys, new, dir),
            AGENT => try_runner(&dir.join(AGENT))
                .map_err(|why| unusable(format!("it does not work as the runner: {why}"))),
            // The store has checked the configuration by now.
            _ => check_definitions(settings, new, dir)
                .and_then(|()| secrets::save(&new.name, &delivery.config, &delivery.values))
                .map_err(unusable),
        };
        store()
            .with_config(Some(delivery.config.clone()))
            .import(&new, &platform(), from, &mut accept)
            .map_err(|error| explain(&error))?;
        tracing::info!("installed {}", new.id());
        Ok(())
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
        config,
        is_healthy,
        ..
    } = request;
    let is_wanted = |it: &palyra_bundle::Installed| Some(&it.digest) == digest.as_ref();
    let current = || {
        match store()
            .trial(name)?
            .map(|it| is_wanted(&it) && it.config.digest() == *config)
        {
            Some(false) => drop(store().end_trial(name, Some(Failure::cancelled()))?),
            Some(true) if *is_healthy => drop(store().end_trial(name, None)?),
            _ => {}
        }
        store().current(name)
    };
    change(name, || {
        match current().map_err(|error| explain(&error))?.filter(is_wanted) {
            None if digest.is_some() => Err(format!(
                "the root runner lacks this version of {name}; install it again"
            )),
            // The agent has kept a version that needs no runner, and no longer reports these secrets to the cluster.
            None if *is_healthy => {
                units::install(settings, request, None)?;
                let forget = |it: palyra_bundle::Report| match it.secrets.is_empty() {
                    true => Ok(()),
                    false => store().forget(name, &Vec::from_iter(it.secrets)).map(drop),
                };
                store()
                    .report(name)
                    .and_then(forget)
                    .map_err(|error| explain(&error))
            }
            copy => units::install(settings, request, copy.as_ref()),
        }
    })
}

/// Restarts the services without these secrets, at once. An application's lock must not keep a value on the machine.
pub(super) fn forget(settings: &Settings, name: &str, sources: &[String]) -> Result<(), String> {
    change(name, || {
        let change = store().forget(name, sources).map_err(|error| explain(&error))?;
        let installed = units::install(
            settings,
            &Activate::none(name, Duration::ZERO),
            change.current.as_ref(),
        );
        // A service may refuse to start without its secret.
        let is_used = |source: &String| units::uses(name, &secrets::file(name, source));
        installed.or_else(|why| {
            if sources.iter().any(is_used) {
                Err(why)
            } else {
                Ok(())
            }
        })
    })
}

pub(super) fn remove(settings: &Settings, name: &str) -> Result<(), String> {
    if [AGENT, KEYS].contains(&name) {
        return Err(format!("{name} cannot be removed; install a newer version"));
    }
    change(name, || {
        units::install(settings, &Activate::none(name, Duration::ZERO), None)?;
        store().remove(name).map(drop).map_err(|error| explain(&error))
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
