//! [`Inspector`]: notices that the files of a bundle, its system files or its units differ from what was installed.
//!
//! The agent only reports that. A deployment repairs it by installing the version again.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::time::{Duration, Instant};

use palyra_bundle::life::{Answer, Profile};
use palyra_bundle::{CAPABILITIES_FILE, Installed, Manifest, platform};
use palyra_runner::{Settings, counterpart};

use super::driver::millis;
use crate::runner_client;

/// The ratio of rest to work, so that a bundle with many files costs little.
const REST: u32 = 1_000;
/// The rest for each file at most, so that a moment of overload does not leave a small bundle unwatched.
const REST_PER_FILE: Duration = Duration::from_millis(100);
/// How often the contents are read although no size or time has changed.
const THOROUGH: Duration = Duration::from_secs(24 * 3_600);

/// How often the root runner compares the system files if the agent cannot see the times of one.
const HIDDEN_EVERY: Duration = Duration::from_secs(60);

/// Remembers the last reading of the bundle's contents, and of its system files.
#[derive(Default)]
pub(super) struct Inspector {
    contents: Option<Reading>,
    system_files: Option<Reading>,
}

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
        let difference = difference.or_else(|| self.compare_contents(&copies, stamp));
        Answer::Inspected {
            profile: Some(Profile::of(manifest, &own.digest)),
            difference: difference.or_else(|| self.compare_system_files(own, manifest)),
            rest_ms: millis(rest),
        }
    }

    fn compare_contents(&mut self, copies: &[Installed], stamp: u64) -> Option<String> {
        self.contents
            .take_if(|last| last.stamp != stamp || last.at.elapsed() >= THOROUGH);
        let reading = self.contents.get_or_insert_with(|| {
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

    fn compare_system_files(&mut self, own: &Installed, manifest: &Manifest) -> Option<String> {
        if manifest.system_files.is_empty() {
            return None;
        }
        let mut hasher = DefaultHasher::new();
        (&own.digest, own.config.digest()).hash(&mut hasher);
        let mut period = THOROUGH;
        for file in &manifest.system_files {
            if !stamp_file(Path::new(&file.path), &mut hasher) {
                period = HIDDEN_EVERY;
            }
        }
        let stamp = hasher.finish();
        // A repair may have restored a file whose times the agent cannot see.
        self.system_files
            .take_if(|last| last.stamp != stamp || last.at.elapsed() >= period || last.difference.is_some());
        if self.system_files.is_none() {
            let difference = runner_client::compare(own)
                .unwrap_or_else(|cause| Some(format!("its system files cannot be compared: {cause}")));
            self.system_files = Some(Reading {
                stamp,
                at: Instant::now(),
                difference,
            });
        }
        self.system_files.as_ref()?.difference.clone()
    }
}

/// Hashes the size and the times of a file. Returns false if they cannot be read.
fn stamp_file(path: &Path, hasher: &mut DefaultHasher) -> bool {
    path.hash(hasher);
    let Ok(found) = path.symlink_metadata() else {
        return false;
    };
    (found.len(), found.modified().ok()).hash(hasher);
    // Unlike the time of the last modification, no program can set this one.
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt as _;
        (found.ctime(), found.ctime_nsec()).hash(hasher);
    }
    true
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
            stamp_file(&path, &mut hasher);
        }
    }
    (hasher.finish(), count)
}
