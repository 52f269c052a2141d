//! Makes the files of a version ready in the agent's store, and checks that the node could offer it. All of this blocks
//! on the disk, and changes nothing that runs.

use palyra_bundle::life::{Answer, Profile};
use palyra_bundle::{Config, Result, Unpacked, Verified, platform};
use palyra_types::limits::BUNDLE_FACTS;

use super::fetch::Fetched;
use super::{Bundles, names, refusal};

/// The most bundles on a machine. One fact is for the agent's own bundle.
const BUNDLES_MAX: usize = BUNDLE_FACTS - 1;

/// Stages a downloaded version. Without a `config`, it carries over the present one.
pub(super) fn fetched(bundles: &Bundles, fetched: &Fetched, config: Option<Config>) -> Result<Answer> {
    let store = &bundles.store;
    // The owner may have withdrawn a key during a long download.
    let new = bundles.keys().read()?.verify(fetched.verified.head())?;
    let others = names(store).filter(|name| *name != new.name && matches!(store.current(name), Ok(Some(_))));
    if others.count() >= BUNDLES_MAX {
        let message = format!("a machine can have at most {BUNDLES_MAX} bundles");
        return Err(refusal(
            "N1272",
            message,
            "palyra bundle uninstall NAME -l SELECTOR",
        ));
    }
    bundles.fill_reserve();
    let copy = fetched.with_files(|files| store.stage(&new, &platform(), files, config))?;
    seal(bundles, &new, copy)
}

/// Stages the kept version for a rollback. The owner's list must still accept it.
pub(super) fn kept(bundles: &Bundles, name: &str, mut kept: Unpacked) -> Result<Answer> {
    let verified = bundles
        .store
        .installed(name, &kept)
        .check(&bundles.keys().read()?, &platform())?;
    kept.config = bundles.store.config_for(&verified, None)?;
    seal(bundles, &verified, kept)
}

fn seal(bundles: &Bundles, new: &Verified, copy: Unpacked) -> Result<Answer> {
    let mut offer = bundles.shared().own.clone();
    offer.reserve_others(&bundles.store, &new.name);
    offer.add(new, &bundles.store.installed(&new.name, &copy).dir)?;
    Ok(Answer::Staged {
        is_rewritten: bundles.store.seal(new, &copy)?,
        profile: Profile::of(new, &copy.release.digest),
        copy: Box::new(copy),
    })
}
