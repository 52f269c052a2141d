//! [`OfflineMarks`]: counts how often the cluster marks a node of a fleet as offline.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use anyhow::{Result, ensure};
use palyra_client::Step;
use palyra_proto::journal::v1::TailRequest;
use palyra_testkit::Cluster;
use tokio::task::JoinSet;

use crate::presence::end_of_journal;
use crate::sim::fleet::Fleet;

/// A follower of the journal. It runs throughout, because a large storm writes more rows than the journal keeps.
pub(super) struct OfflineMarks {
    count: Arc<AtomicU32>,
    follower: JoinSet<Result<()>>,
}

impl OfflineMarks {
    /// Starts counting at the present end of the journal.
    pub(super) async fn follow(cluster: &Cluster, fleet: &Fleet) -> Result<OfflineMarks> {
        let client = cluster.client()?;
        let request = TailRequest {
            after: end_of_journal(&client).await?,
            action_prefix: "node.offline".to_owned(),
            follow: true,
            ..Default::default()
        };
        let ours = HashSet::<_>::from_iter(fleet.device_ids.clone());
        let count = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&count);
        let mut follower = JoinSet::new();
        follower.spawn(async move {
            let mut feed = client.follow(request, None);
            loop {
                match feed.next().await? {
                    Step::Rows(rows) => {
                        let marked = rows.iter().filter(|row| ours.contains(&row.subject));
                        counter.fetch_add(u32::try_from(marked.count())?, Relaxed);
                    }
                    step => ensure!(
                        !matches!(step, Step::Gap(_) | Step::End),
                        "rows of the journal were missed"
                    ),
                }
            }
        });
        Ok(OfflineMarks { count, follower })
    }

    /// Returns the count since the last call. Fails if rows were missed.
    pub(super) fn take(&mut self) -> Result<u32> {
        self.follower.try_join_next().transpose()?.transpose()?;
        Ok(self.count.swap(0, Relaxed))
    }
}
