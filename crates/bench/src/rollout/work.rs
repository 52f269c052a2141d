//! The two ways to run `echo` on many nodes that the benchmark compares: single jobs, and a rollout.
//!
//! Both wait for the end and fetch the results, as the CLI does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_client::{Client, new_ulid};
use palyra_proto::dispatch::v1::DispatchInfo;
use palyra_proto::rollout::v1 as wire;
use palyra_testkit::Cluster;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::load::Job;

/// The input of every job. A simulated node returns it as the result.
pub(super) const INPUT: &str = "{\"bench\":true}";
/// The number of single jobs in flight. So many let the replicas commit them in batches, which is their cheapest way.
const IN_FLIGHT: usize = 256;
/// The timeout of a job. It is long because the nodes share the machine with the replicas.
pub(super) const JOB_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a rollout may take.
pub(super) const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(900);

/// A rollout that has finished.
pub(crate) struct Finished {
    /// The rollout in its final state.
    pub(crate) info: wire::RolloutInfo,
    /// The number of targets in its groups of results.
    pub(super) grouped: u32,
}

/// Runs one job and waits for its end.
pub(crate) async fn single_job(client: &Client, device_id: &str) -> Result<DispatchInfo> {
    let job = Job {
        device_id: device_id.to_owned(),
        capability: "echo".to_owned(),
        payload: INPUT.to_owned(),
        deadline: JOB_TIMEOUT,
    };
    let response = client.invoke(job.request(&new_ulid(), JOB_TIMEOUT)).await?;
    response.dispatch.context("the response has no job")
}

/// Runs one job on each node, through all replicas. Returns how many succeeded with the right result.
pub(super) async fn single_jobs(cluster: &Cluster, device_ids: &[String]) -> Result<u32> {
    let clients = cluster.ids().into_iter().map(|id| cluster.client_of(&[id]));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let device_ids: Arc<[String]> = device_ids.into();
    let mut callers = JoinSet::new();
    for (first, client) in clients.into_iter().cycle().take(IN_FLIGHT).enumerate() {
        let device_ids = Arc::clone(&device_ids);
        callers.spawn(async move {
            let mut succeeded = 0;
            for device_id in device_ids.iter().skip(first).step_by(IN_FLIGHT) {
                let job = single_job(&client, device_id).await?;
                succeeded += u32::from(job.state == "succeeded" && job.result == INPUT);
            }
            anyhow::Ok(succeeded)
        });
    }
    callers.join_all().await.into_iter().sum()
}

/// Runs `count` rollouts, one after another.
pub(super) async fn rollouts(client: Client, count: u32) -> Result<Vec<Finished>> {
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(rollout(&client).await?);
    }
    Ok(all)
}

/// Runs a rollout on all nodes, without waves or limits. Cancels it once only offline targets remain, which skips them.
pub(crate) async fn rollout(client: &Client) -> Result<Finished> {
    let start = wire::StartRolloutRequest {
        spec: Some(wire::RolloutSpec {
            capability: "echo".to_owned(),
            input: INPUT.into(),
            all: true,
            timeout_ms: u64::try_from(JOB_TIMEOUT.as_millis())?,
            ..Default::default()
        }),
        ..Default::default()
    };
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    let mut latest = client.start_rollout(start).await?.rollout;
    let info = loop {
        let info = latest.context("the response has no rollout")?;
        let counts = info.targets.unwrap_or_default();
        if info.ended_at_ms != 0 {
            break info;
        }
        ensure!(
            Instant::now() < deadline,
            "rollout {} is still {} after {ROLLOUT_TIMEOUT:?}: {counts:?}",
            info.name,
            info.state
        );
        let is_stalled = counts.running == 0 && counts.offline > 0 && counts.pending == counts.offline;
        latest = if info.state == "running" && is_stalled {
            let cancel = wire::RolloutRequest {
                rollout: info.id,
                ..Default::default()
            };
            client.cancel_rollout(cancel).await?.rollout
        } else {
            let wait = wire::GetRolloutRequest {
                rollout: info.id,
                wait_ms: 5_000,
                known_revision: info.revision,
                ..Default::default()
            };
            client.get_rollout(wait).await?.rollout
        };
    };
    let group = wire::GroupRolloutResultsRequest {
        rollout: info.id.clone(),
        ..Default::default()
    };
    let groups = client.group_rollout_results(group).await?.groups;
    let grouped = groups.iter().map(|group| group.count).sum();
    Ok(Finished { info, grouped })
}
