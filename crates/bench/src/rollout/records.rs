//! Checks that the cluster has kept the rollouts' targets and journal rows, and older records ([`Earlier`]).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use palyra_client::Client;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::dispatch::v1::{DispatchInfo, GetRequest};
use palyra_proto::journal::v1::{ListRowsRequest, Row, RowClass, VerifyRequest};
use palyra_proto::rollout::v1::{ListRolloutTargetsRequest, TargetInfo};

use super::work::{self, Finished, INPUT};
use crate::report::Report;

/// The largest page of a list.
const PAGE: u32 = 1_000;

/// The numbers of a rollout's targets that ended as expected.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Expected {
    /// Online nodes that ran the job once, and whose result is stored.
    pub(super) succeeded: u32,
    /// Offline nodes that were skipped without a job.
    skipped: u32,
}

/// Reads all targets of a rollout, and counts those that ended as expected.
pub(super) async fn targets(client: &Client, rollout: &Finished, online: &[String]) -> Result<Expected> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let request = ListRolloutTargetsRequest {
            rollout: rollout.info.id.clone(),
            page: Some(Page { after, limit: PAGE }),
            ..Default::default()
        };
        let response = client.list_rollout_targets(request).await?;
        all.extend(response.targets);
        after = response.page.unwrap_or_default().next;
        if after.is_empty() {
            return Ok(count_expected(&all, online));
        }
    }
}

fn count_expected(targets: &[TargetInfo], online: &[String]) -> Expected {
    let online: BTreeSet<&String> = online.iter().collect();
    let distinct: BTreeMap<&String, &TargetInfo> = targets.iter().map(|it| (&it.device_id, it)).collect();
    let mut counts = Expected::default();
    for (device_id, it) in distinct {
        if online.contains(device_id) {
            let has_result = it.result.as_ref().is_some_and(|result| result.output == INPUT);
            counts.succeeded += u32::from(it.state == "succeeded" && it.tries == 1 && has_result);
        } else {
            counts.skipped += u32::from(it.state == "skipped" && it.tries == 0);
        }
    }
    counts
}

/// Returns the journal rows about a subject, from the time `since_ms`.
async fn rows(client: &Client, subject: &str, since_ms: u64) -> Result<Vec<Row>> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let request = ListRowsRequest {
            subject: vec![subject.to_owned()],
            page: Some(Page { after, limit: PAGE }),
            query: Some(Query {
                since_ms,
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = client.list_rows(request).await?;
        all.extend(response.rows);
        after = response.page.unwrap_or_default().next;
        if after.is_empty() {
            return Ok(all);
        }
    }
}

/// Returns whether a rollout's rows record its start, the selection of every target, the start and the result of every
/// job, and its end.
fn are_complete(rows: &[Row], targets: u32, jobs: u32) -> bool {
    let of = |action: &'static str| rows.iter().filter(move |row| row.action == action);
    let sum = |action, detail: &str| -> u32 {
        let numbers = of(action).filter_map(|row| row.detail.get(detail)?.parse::<u32>().ok());
        numbers.sum()
    };
    // A result that was not part of a batch has a row of its own.
    let is_end = |row: &&Row| row.detail.get("event").is_some_and(|event| event == "finished");
    let alone: u32 = of("rollout.job").filter(is_end).map(|_| 1).sum();
    of("rollout.started").count() == 1
        && sum("rollout.selected", "added") == targets
        && sum("rollout.released", "started") == jobs
        && sum("rollout.reported", "results") + alone == jobs
        && of("rollout.finished").count() == 1
}

/// Checks that every target and journal row of these rollouts, each with `size` targets, can still be read.
pub(super) async fn check(
    client: &Client,
    size: u32,
    rollouts: &[Finished],
    online: &[String],
    report: &mut Report,
) -> Result<()> {
    let succeeded = u32::try_from(online.len())?;
    let skipped = size - succeeded;
    let (mut with_results, mut with_rows, mut row_count) = (0, 0, 0);
    for rollout in rollouts {
        let found = targets(client, rollout, online).await?;
        with_results += usize::from(found == Expected { succeeded, skipped } && rollout.grouped == size);
        let rows = rows(client, &rollout.info.id, rollout.info.created_at_ms).await?;
        with_rows += usize::from(are_complete(&rows, size, succeeded));
        row_count += rows.len();
    }
    let all = rollouts.len();
    report.promise(
        &format!("rollouts of {size} keep every target: {succeeded} with a result, {skipped} skipped"),
        with_results == all,
        format!("{with_results} of {all} rollouts"),
    );
    report.promise(
        &format!("rollouts of {size} keep journal rows that account for every target"),
        with_rows == all,
        format!("{with_rows} of {all} rollouts, in {row_count} rows"),
    );
    Ok(())
}

/// Records from before the rollouts: a single job, its journal rows, and the extent of each class of rows.
pub(super) struct Earlier {
    job: DispatchInfo,
    rows: Vec<Row>,
    classes: Vec<RowClass>,
}

async fn classes(client: &Client) -> Result<Vec<RowClass>> {
    let retention = client.journal_retention().await?.retention;
    Ok(retention.unwrap_or_default().classes)
}

impl Earlier {
    /// Runs a single job on a node, and notes what the cluster holds.
    pub(super) async fn record(client: &Client, device_id: &str) -> Result<Earlier> {
        let job = work::single_job(client, device_id).await?;
        ensure!(job.result == INPUT, "the single job is {}", job.state);
        let rows = rows(client, &job.id, job.submitted_at_ms).await?;
        let mut classes = classes(client).await?;
        classes.retain(|class| class.rows > 0);
        ensure!(
            !rows.is_empty() && !classes.is_empty(),
            "the journal has no rows about the single job"
        );
        Ok(Earlier { job, rows, classes })
    }

    /// Checks that the cluster still holds all of it.
    pub(super) async fn check(&self, client: &Client, report: &mut Report) -> Result<()> {
        let request = GetRequest {
            id: self.job.id.clone(),
            ..Default::default()
        };
        let found = client.get_dispatch(request).await;
        let job = found.map(|response| response.dispatch.unwrap_or_default());
        let rows = rows(client, &self.job.id, self.job.submitted_at_ms).await?;
        let state = job
            .as_ref()
            .map_or_else(ToString::to_string, |job| job.state.clone());
        report.promise(
            "an earlier single job keeps its result and its journal rows",
            job.is_ok_and(|job| job.result == INPUT) && rows == self.rows,
            format!("{state}, {} of {} rows", rows.len(), self.rows.len()),
        );
        let now = classes(client).await?;
        let is_kept = |old: &&RowClass| {
            let mut same = now.iter().filter(|new| new.name == old.name);
            same.any(|new| new.rows >= old.rows && new.oldest_at_ms == old.oldest_at_ms)
        };
        let kept: u64 = self.classes.iter().filter(is_kept).map(|class| class.rows).sum();
        let all: u64 = self.classes.iter().map(|class| class.rows).sum();
        let is_intact = client.verify_journal(VerifyRequest::default()).await?.intact;
        let chain = if is_intact { "intact" } else { "broken" };
        report.promise(
            "no earlier journal row is trimmed",
            kept == all && is_intact,
            format!("{kept} of {all} rows are in untrimmed classes; the hash chain is {chain}"),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_proto::rollout::v1::TargetResult;

    #[test]
    fn repeated_or_wrong_targets_are_not_counted() {
        let target = |device_id: &str, state: &str, tries, output: &'static str| TargetInfo {
            device_id: device_id.to_owned(),
            state: state.to_owned(),
            tries,
            result: Some(TargetResult {
                output: output.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let all = [
            target("a", "succeeded", 1, INPUT),
            target("a", "succeeded", 1, INPUT),
            target("b", "succeeded", 1, "{}"),
            target("c", "succeeded", 2, INPUT),
            target("d", "skipped", 0, ""),
            target("offline", "skipped", 0, ""),
            target("left", "pending", 0, ""),
        ];
        let counts = count_expected(&all, &["a", "b", "c", "d"].map(str::to_owned));
        assert_eq!((counts.succeeded, counts.skipped), (1, 1));
    }

    #[test]
    fn journal_check_fails_if_any_row_is_missing() {
        let rows = [
            ("started", "name", 0),
            ("selected", "added", 6),
            ("selected", "added", 4),
            ("released", "started", 3),
            ("reported", "results", 3),
            ("finished", "name", 0),
        ];
        let rows = rows.map(|(verb, detail, number)| Row {
            action: format!("rollout.{verb}"),
            detail: [(detail.to_owned(), number.to_string())].into(),
            ..Default::default()
        });
        assert!(are_complete(&rows, 10, 3));
        for missing in 0..rows.len() {
            let mut rest = rows.to_vec();
            rest.remove(missing);
            assert!(!are_complete(&rest, 10, 3), "row {missing}");
        }
    }
}
