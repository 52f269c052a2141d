//! [`Findings`] remembers which files of the store are intact, for as long as their versions stay the same.

use std::collections::BTreeMap;

use crate::components::archive::{KnownBackup, Versions};

struct Finding {
    version: String,
    is_intact: bool,
}

/// The results of one leader's checks of the store's files.
#[derive(Default)]
pub(super) struct Findings {
    segments: BTreeMap<String, Finding>,
    /// The newest backup.
    pub(super) backup: Option<KnownBackup>,
}

impl Findings {
    /// Records the outcome of reading a segment back.
    pub(super) fn record(&mut self, name: &str, version: String, is_intact: bool) {
        self.segments
            .insert(name.to_owned(), Finding { version, is_intact });
    }

    /// Forgets the files that are gone or have changed.
    pub(super) fn retain(&mut self, listed: &Versions) {
        self.backup
            .take_if(|backup| listed.get(&backup.name) != Some(&backup.version));
        self.segments
            .retain(|name, finding| listed.get(name) == Some(&finding.version));
    }

    /// Forgets a segment, so that it is read again.
    pub(super) fn forget(&mut self, name: &str) {
        self.segments.remove(name);
    }

    /// Whether a segment is intact. `None` if it has not been read.
    pub(super) fn is_intact(&self, name: &str) -> Option<bool> {
        self.segments.get(name).map(|finding| finding.is_intact)
    }

    /// Makes the archive wait for a new backup.
    pub(super) fn give_up_backup(&mut self) {
        if let Some(backup) = &mut self.backup {
            backup.kek_id = None;
        }
    }
}
