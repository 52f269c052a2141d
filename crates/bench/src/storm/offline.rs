//! [`OfflineMarks`]: counts how often the cluster marks a node of a fleet as offline.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_client::{Event, Events};
use palyra_proto::journal::v1::StreamEventsRequest;
use palyra_testkit::Cluster;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::presence::end_of_journal;
use crate::sim::fleet::Fleet;

/// How long the follower may take to reach the end of the journal.
const CATCH_UP: Duration = Duration::from_secs(120);

/// A follower of the journal. It runs throughout, because a large storm writes more rows than the journal keeps.
pub(super) struct OfflineMarks {
    requests: mpsc::Sender<()>,
    counts: mpsc::Receiver<Result<u32>>,
    /// Dropping it stops the follower.
    _follower: JoinSet<()>,
}

impl OfflineMarks {
    /// Starts counting at the present end of the journal.
    pub(super) async fn follow(cluster: &Cluster, fleet: &Fleet) -> Result<OfflineMarks> {
        let client = cluster.client()?;
        // The cursor of an event feed also passes the rows that the filter leaves out. A filtered `Tail` would resume
        // at the last matching row, which the journal may have trimmed by then.
        let request = StreamEventsRequest {
            after: end_of_journal(&client).await?,
            action_prefix: "node.offline".to_owned(),
            ..Default::default()
        };
        let mut feed = client.events(request, None);
        let devices = HashSet::from_iter(fleet.device_ids.clone());
        let (requests, mut requested) = mpsc::channel(1);
        let (counted, counts) = mpsc::channel(1);
        let mut follower = JoinSet::new();
        follower.spawn(async move {
            loop {
                let count = count_until_requested(&mut feed, &devices, &mut requested).await;
                if counted.send(count).await.is_err() {
                    return;
                }
            }
        });
        Ok(OfflineMarks {
            requests,
            counts,
            _follower: follower,
        })
    }

    /// Returns the count from the last call to the present end of the journal. Fails if rows were missed.
    pub(super) async fn take(&mut self) -> Result<u32> {
        self.requests.send(()).await?;
        timeout(CATCH_UP, self.counts.recv())
            .await
            .context("the follower of the journal did not reach its end")?
            .context("the follower of the journal stopped")?
    }
}

/// Counts the rows about `devices` until a request arrives, and then up to the end of the journal.
async fn count_until_requested(
    feed: &mut Events,
    devices: &HashSet<String>,
    requested: &mut mpsc::Receiver<()>,
) -> Result<u32> {
    let mut count = 0;
    let mut is_requested = false;
    loop {
        let event = tokio::select! {
            biased;
            event = feed.next() => event?,
            Some(()) = requested.recv(), if !is_requested => {
                // Only a new stream reports when it has delivered every row.
                feed.leave("the count is due");
                is_requested = true;
                continue;
            }
        };
        match event {
            Event::Rows(rows) => {
                let marked = rows.iter().filter(|row| devices.contains(&row.subject));
                count += u32::try_from(marked.count())?;
            }
            Event::CaughtUp { .. } if is_requested => return Ok(count),
            Event::Gap { .. } => bail!("rows of the journal were missed"),
            Event::CaughtUp { .. } | Event::Lost { .. } | Event::Moved { .. } => {}
        }
    }
}
