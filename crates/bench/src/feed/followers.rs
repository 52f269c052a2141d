//! Runs many feed subscribers at once, each with its own connection, spread over all replicas.
//!
//! Each subscriber must receive every row once and in order, even if its client switches replicas.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use palyra_client::{Client, Event, wall_ms};
use palyra_proto::journal::v1::{Cursor, StreamEventsRequest};
use palyra_testkit::Cluster;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{WAIT, WHOLE, place};
use crate::report::Report;
use crate::spread::{self, Spread};

/// The running subscribers.
pub(super) struct Followers {
    running: JoinSet<Result<Followed>>,
    /// The cursor at which the subscribers stop.
    end: watch::Sender<Option<Cursor>>,
}

/// The rows that one subscriber received.
#[derive(Default)]
struct Followed {
    /// Positions of the rows, in ascending order.
    told: Vec<(u64, u32)>,
    delay: Spread,
}

impl Followers {
    /// Starts `count` subscribers at the cursor `after`.
    pub(super) fn start(cluster: &Cluster, count: u32, after: Option<Cursor>) -> Result<Followers> {
        let (end, _) = watch::channel(None);
        let mut running = JoinSet::new();
        let mut ids = cluster.ids();
        for _ in 0..count {
            ids.rotate_left(1);
            running.spawn(follow(cluster.client_of(&ids)?, after, end.subscribe()));
        }
        Ok(Followers { running, end })
    }

    /// Waits until all subscribers reach `end`, which is `rows` rows after their start.
    pub(super) async fn finish(mut self, end: Cursor, rows: usize, report: &mut Report) -> Result<()> {
        let count = self.running.len();
        if count == 0 {
            return Ok(());
        }
        self.end.send_replace(Some(end));
        let (mut delay, mut wrong) = (Spread::new(), 0);
        let all = async {
            while let Some(done) = self.running.join_next().await {
                let done = done.context("a follower has panicked")??;
                delay.add(&done.delay);
                // Ignore rows after `end`: the subscriber may have read them before it was told where to stop.
                let told = done.told.iter().filter(|at| **at <= place(&end));
                wrong += usize::from(told.count() != rows);
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(WHOLE, all)
            .await
            .context("a follower does not come to the journal's end")??;
        let columns: Vec<&str> = [&["what"][..], &spread::COLUMNS[..]].concat();
        let name = json!(format!("leader's clock to each of {count} followers"));
        report.row("delay", &columns, [vec![name], delay.cells()].concat());
        report.promise(
            "every follower is told every row once, in order",
            wrong == 0,
            format!("{wrong} of {count} were told more or fewer than {rows}"),
        );
        Ok(())
    }
}

async fn follow(
    client: Client,
    after: Option<Cursor>,
    mut end: watch::Receiver<Option<Cursor>>,
) -> Result<Followed> {
    let request = StreamEventsRequest {
        after,
        ..Default::default()
    };
    let mut events = client.events(request, Some(WAIT));
    let mut followed = Followed::default();
    loop {
        let until = *end.borrow_and_update();
        let last = followed.told.last().copied();
        if until.is_some_and(|end| last >= Some(place(&end))) {
            return Ok(followed);
        }
        tokio::select! {
            event = events.next() => match event? {
                Event::Rows(rows) => {
                    let now = wall_ms();
                    for row in rows {
                        let at = place(&row.cursor.unwrap_or_default());
                        let last = followed.told.last();
                        ensure!(last.is_none_or(|last| *last < at), "a follower was told {at:?} after {last:?}");
                        followed.told.push(at);
                        followed.delay.record(Duration::from_millis(now.saturating_sub(row.at_ms)));
                    }
                }
                Event::Gap { first, .. } => bail!("rows before {first:?} were trimmed: a shorter run is needed"),
                Event::Moved { .. } | Event::Lost { .. } | Event::CaughtUp { .. } => {}
            },
            changed = end.changed() => changed.context("the run was broken off")?,
        }
    }
}
