//! Replaces the owner's list of trusted keys and other choices with a signed one.
//!
//! Invariants: a list replaces the present one only if both accept its signatures and name the same audience, and never
//! a newer one; a list that is refused changes no choice.

use std::fs;
use std::os::unix::fs::lchown;
use std::path::Path;

use palyra_bundle::{Choices, Error, KEYS, KEYS_FILE, Trust, Verified, code};
use palyra_capability::sys::protected::{account, check_owner};
use palyra_host::files::{self, Folder, Mode};

use super::{Settings, store};

/// Replaces the list with the one in `dir`, whose bundle `new` the present list has accepted.
pub(super) fn replace(settings: &Settings, new: &Verified, dir: &Path) -> palyra_bundle::Result<()> {
    let refuse = |why: &str| Error {
        next: "pack a newer version, signed by the present and the new keys".to_owned(),
        ..Error::new(
            code::TRUST,
            format!("the trusted keys are unchanged, because {why}"),
        )
    };
    match store().highest(KEYS)? {
        // The owner may have edited the list since, so a repeated installation leaves it alone.
        Some(highest) if highest == new.version => {
            // A directory can vanish, as from a tmpfs.
            if let Some(choices) = settings.choices() {
                make_shared(&choices.directories, &settings.unit);
            }
            return Ok(());
        }
        Some(highest) if highest > new.version => {
            return Err(refuse("an older list could bring back a withdrawn key"));
        }
        _ => {}
    }
    let list = &settings.trusted_keys;
    let file = dir.join(KEYS_FILE);
    let next = Trust::read(&file)?;
    // This proves that somebody has the new keys, so a mistyped key cannot lock everyone out.
    let proof = next.verify_for_root(new.head());
    proof.map_err(|error| refuse(&format!("the new list refuses its own bundle: {}", error.message)))?;
    let present = Trust::read(list)?;
    Choices::check_successor(present.choices(), next.choices(), &new.version).map_err(|why| refuse(&why))?;
    if let Some(choices) = next.choices() {
        palyra_capability::choices::text(choices).map_err(|why| refuse(&why))?;
        make_shared(&choices.directories, &settings.unit);
    }
    let written =
        fs::read(&file).and_then(|text| files::replace(list, &text, Mode::Initial(0o644), Folder::Any));
    written.map_err(|error| Error::io("write", list, &error))
}

/// Creates the missing directories for the agent's `user`. A failure must not hold up the withdrawal of a key, so it is
/// only logged. The agent then reports the directory as missing.
fn make_shared(directories: &[String], user: &str) {
    // Another user could redirect the path. All are checked first, because one may lie in another.
    let is_safe = |directory: &&Path| {
        let existing = directory.ancestors().find(|path| path.exists());
        existing.is_some_and(|path| path != *directory && check_owner(path, "root").is_ok())
    };
    let mut missing = Vec::from_iter(directories.iter().map(Path::new).filter(is_safe));
    missing.sort();
    let Ok(agent) = account(user) else { return };
    // The innermost comes first, so that root never works below a directory that the agent owns.
    for directory in missing.into_iter().rev() {
        let made = files::make_dir(directory, 0o755, Folder::Any)
            .and_then(|()| lchown(directory, Some(agent.uid.as_raw()), Some(agent.gid.as_raw())));
        if let Err(error) = made {
            tracing::warn!("cannot create {}: {error}", directory.display());
        }
    }
}
