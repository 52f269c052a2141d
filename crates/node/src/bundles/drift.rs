//! [`Inspector`]: notices that the files of a bundle, or the units of its services, differ from what was installed.
//!
//! The agent only reports that. A deployment repairs it by installing the version again.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::time::{Duration, Instant};

use palyra_bundle::life::{Answer, Profile};
use palyra_bundle::{CAPABILITIES_FILE, Installed, Manifest, platform};
use palyra_runner::{Settings, counterpart};

use super::driver::millis;

/// The ratio of rest to work, so that a bundle with many files costs little.
const REST: u32 = 1_000;
/// The rest for each file at most, so that a moment of overload does not leave a small bundle unwatched.
const REST_PER_FILE: Duration = Duration::from_millis(100);
/// How often the contents are read although no size or time has changed.
const THOROUGH: Duration = Duration::from_secs(24 * 3_600);

/// Remembers the last reading of the contents.
#[derive(Default)]
pub(super) struct Inspector(Option<Reading>);

struct Reading {
    /// The hash of the files' sizes and times.
    stamp: u64,
    at: Instant,
    difference: Option<String>,
}

impl Inspector {
    /// Compares the `own` copy of the agent in `data`, and the root runner's, with their manifest. Blocks.
    pub(super) fn inspect(&mut self, data: &Path, own: &Installed) -> Answer {
        let began = Instant::now();
        let head = match own.head() {
            Ok(head) => head,
            Err(error) => {
                return Answer::Inspected {
                    profile: None,
                    difference: Some(error.message),
                    rest_ms: 0,
                };
            }
        };
        let manifest = head.manifest();
        let mut copies = vec![own.clone()];
        let mut difference = None;
        if manifest.needs_runner() && Settings::of(data).is_some() {
            match counterpart(own, manifest) {
                Ok(copy) => copies.push(copy),
                Err(cause) => difference = Some(cause),
            }
        }
        let (stamp, files) = stamp(&copies, manifest);
        let rest = (began.elapsed() * REST).min(REST_PER_FILE * files);
        Answer::Inspected {
            profile: Some(Profile::of(manifest, &own.digest)),
            difference: difference.or_else(|| self.compare_contents(&copies, stamp)),
            rest_ms: millis(rest),
        }
    }

    fn compare_contents(&mut self, copies: &[Installed], stamp: u64) -> Option<String> {
        self.0
            .take_if(|last| last.stamp != stamp || last.at.elapsed() >= THOROUGH);
        let reading = self.0.get_or_insert_with(|| {
            let error = copies
                .iter()
                .find_map(|copy| copy.check_contents(&platform()).err());
            Reading {
                stamp,
                at: Instant::now(),
                difference: error.map(|error| error.message),
            }
        });
        reading.difference.clone()
    }
}

/// Hashes the sizes and times of the copies' files, and counts them.
fn stamp(copies: &[Installed], manifest: &Manifest) -> (u64, u32) {
    let mut hasher = DefaultHasher::new();
    let mut count = 0;
    let archive = manifest.archive_for(&platform()).ok();
    for copy in copies {
        let listed = archive
            .iter()
            .flat_map(|archive| archive.paths())
            .chain([CAPABILITIES_FILE]);
        for path in listed
            .map(|path| copy.dir.join(path))
            .chain([copy.head_file(), copy.settings_file()])
        {
            count += 1;
            path.hash(&mut hasher);
            let Ok(found) = path.symlink_metadata() else {
                continue;
            };
            (found.len(), found.modified().ok()).hash(&mut hasher);
            // Unlike the time of the last modification, no program can set this one.
            #[cfg(unix)]
            std::os::unix::fs::MetadataExt::ctime(&found).hash(&mut hasher);
        }
    }
    (hasher.finish(), count)
}
