//! Notices that the files of a bundle, or the units of its services, differ from what was installed.
//!
//! The agent only reports that. A deployment repairs it by installing the version again.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use palyra_bundle::{CAPABILITIES_FILE, Installed, platform};
use palyra_runner::{counterpart, has_units};
use tokio::time::{Instant, sleep};

use super::{Context, names};

/// The shortest time between two looks at the sizes and times of the files.
const INTERVAL: Duration = Duration::from_secs(10);
/// The ratio of rest to work, so that a bundle with many files costs little.
const REST: u32 = 1_000;
/// How often the contents are read although no size or time has changed.
const THOROUGH: Duration = Duration::from_secs(24 * 3_600);

/// Adds the sizes and times of a copy's files.
fn stamp(copy: &Installed, hasher: &mut DefaultHasher) {
    let Ok(head) = copy.head() else { return };
    let archive = head.manifest().archive_for(&platform()).ok();
    let listed = archive
        .iter()
        .flat_map(|it| it.paths())
        .chain([CAPABILITIES_FILE]);
    for path in listed.map(|it| copy.dir.join(it)).chain([copy.settings_file()]) {
        let found = path.symlink_metadata().ok();
        (path, found.as_ref().map(|it| (it.len(), it.modified().ok()))).hash(hasher);
        // Unlike the time of the last modification, no program can set this one.
        #[cfg(unix)]
        found
            .map(|it| std::os::unix::fs::MetadataExt::ctime(&it))
            .hash(hasher);
    }
}

/// Checks the contents of the bundles whose stamps are not `known`, and returns how long the stamps took. Blocks.
fn look(context: &Context, known: &mut BTreeMap<String, u64>) -> Duration {
    let (store, mut took) = (&context.bundles.store, Duration::ZERO);
    for own in names(store).filter_map(|name| store.current(&name).ok()?) {
        let (began, mut hasher) = (Instant::now(), DefaultHasher::new());
        let other = counterpart(&context.data, &own);
        let are_units_intact = other.as_ref().is_none_or(|it| it.as_ref().is_some_and(has_units));
        let copies = || [&own].into_iter().chain(other.iter().flatten());
        copies().for_each(|it| stamp(it, &mut hasher));
        are_units_intact.hash(&mut hasher);
        took += began.elapsed();
        if known.insert(own.name.clone(), hasher.finish()) != Some(hasher.finish()) || !are_units_intact {
            let is_intact = are_units_intact && copies().all(|it| it.check_contents(&platform()).is_ok());
            context.bundles.set_altered(&own.name, !is_intact);
        }
    }
    took
}

/// Checks the bundles whenever their files have changed, until the agent stops.
pub(super) async fn watch(context: Arc<Context>) {
    let (mut known, mut read_at, mut took) = (BTreeMap::new(), Instant::now(), Duration::ZERO);
    let weak = Arc::downgrade(&context);
    drop(context);
    loop {
        sleep((took * REST).clamp(INTERVAL, THOROUGH / 24)).await;
        let Some(context) = weak.upgrade() else { return };
        if read_at.elapsed() >= THOROUGH {
            (known, read_at) = (BTreeMap::new(), Instant::now());
        }
        let _turn = Arc::clone(&context.bundles.turn).lock_owned().await;
        let looked = tokio::task::spawn_blocking(move || (look(&context, &mut known), known));
        (took, known) = looked.await.unwrap_or_default();
    }
}
