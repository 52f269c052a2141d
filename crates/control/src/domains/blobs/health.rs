//! The warnings about blobs in the cluster status. They have only counts, so a viewer may see them.

use palyra_state::blobs::{self, size_text};
use palyra_state::shares::Pool;

use crate::control::Control;

/// The codes of the warnings about blobs that no replica has, and about a replica that lacks some.
const MISSING: &str = "E2510";
const LACKING: &str = "E2511";
/// The status warns when the blobs take this percentage of their quota.
const QUOTA_WARNING: u64 = 90;

impl Control {
    /// Returns warnings about lost blobs, replicas that lack copies, and a nearly full quota.
    pub(crate) async fn blob_warnings(&self) -> Vec<String> {
        let (stored, usage) = self.replica().look(|state| {
            let usage =
                [Pool::BlobBytes, Pool::BlobReferences].map(|it| (it, it.used(state, 0), it.capacity(state)));
            (blobs::totals(state).blobs, usage)
        });
        if stored == 0 {
            return Vec::new();
        }
        let answers = self.blob_copies(&[]).await;
        let reports = || (answers.iter()).filter_map(|it| Some((&it.name, it.copies.as_ref()?.report)));
        // Reports can be of different ages. A blob is missing only if every replica says so.
        let missing = reports().map(|(_, report)| report.missing).min().unwrap_or(0);
        let mut warnings = Vec::new();
        if missing > 0 {
            let place = if reports().count() == answers.len() {
                "replica"
            } else {
                "responding replica"
            };
            warnings.push(format!(
                "{MISSING}: no {place} has the bytes of {missing} of {stored} blobs; upload the files again, or copy \
                 them into a replica's blob directory: palyra blob ls --missing"
            ));
        }
        for (name, report) in reports().filter(|(_, report)| report.lacking > missing) {
            let next = if report.is_full {
                "it cannot store them, so check its disk"
            } else {
                "it is fetching them from other replicas"
            };
            let lacking = report.lacking - missing;
            warnings.push(format!(
                "{LACKING}: {name} lacks {lacking} of {stored} blobs; {next}: palyra blob ls --degraded"
            ));
        }
        for (pool, used, quota) in usage
            .into_iter()
            .filter(|(_, used, quota)| used * 100 >= quota * QUOTA_WARNING)
        {
            let amount = match pool {
                Pool::BlobBytes => format!("{} of the quota of {}", size_text(used), size_text(quota)),
                _ => format!("{used} of the quota of {quota} references"),
            };
            warnings.push(format!(
                "E2504: blobs take {amount}; remove some, or raise the quota: palyra blob quota --help"
            ));
        }
        warnings
    }
}
