//! Connects to a context, and inspects each voter before and after the load. Nothing here changes the cluster.
//!
//! Other users keep writing, so the voters may never rest at one log index. A voter has caught up when it serves a
//! linearizable read.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::future::join_all;
use palyra_client::{Client, Contexts};
use palyra_jepsen_check::{Check, Violation};
use palyra_pki::Credential;
use palyra_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use palyra_proto::cluster::v1::{StatusRequest, StatusResponse};
use palyra_proto::common::v1::{Consistency, Page, ReadOptions};
use palyra_proto::node::v1::ListDevicesRequest;
use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_testkit::{Identity, replica};
use tokio::time::{Instant, sleep};

use super::checks::CONVERGES;
use crate::cli::{Unable, Usage};
use crate::cluster::Cluster;
use crate::run::Run;

/// Timeout for a call with retries. It outlasts an election and the restart of a replica.
const RETRIED_CALL: Duration = Duration::from_secs(20);
/// Timeout for one attempt at one voter.
const CALL: Duration = Duration::from_secs(5);

/// Why a voter is not ready.
enum Problem {
    /// The harness could not observe the voter.
    Unreachable(String),
    /// The voter responded, and does not work.
    Unhealthy(String),
}

/// The state of the cluster after the faults.
pub(super) struct Recovery {
    /// Whether every voter has caught up.
    pub(super) check: Check,
    /// The highest Raft term, if any voter served a read and so knows the current term.
    pub(super) term: Option<u64>,
}

fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from)
}

fn usage(error: palyra_client::Error) -> Usage {
    Usage(format!("{}; next: {}", error.message, error.next))
}

/// Loads a context from the directory in which `palyra` keeps it.
pub(super) fn connect(name: &str) -> Result<(Credential, Client)> {
    let home = palyra_client::context::home(
        path_variable("PALYRA_HOME"),
        path_variable("XDG_CONFIG_HOME"),
        path_variable("HOME"),
    )
    .map_err(usage)?;
    let contexts = Contexts::load(&home).map_err(usage)?;
    let (_, context) = contexts.select(Some(name)).map_err(usage)?;
    let credential = context.credential(&home).map_err(usage)?;
    let client = replica::client(&credential, context.endpoints.iter().cloned())?;
    Ok((credential, client.with_timeout(RETRIED_CALL)))
}

fn not_ready(context: &str, cause: &str) -> Unable {
    Unable(format!(
        "the test did not start: {cause}; see: palyra --context {context} cluster status"
    ))
}

/// Returns the status that lists the replicas.
pub(super) async fn first_status(context: &str, client: &Client) -> Result<StatusResponse> {
    let status = client
        .status()
        .await
        .map_err(|error| not_ready(context, &error.to_string()))?;
    Ok(status)
}

/// Returns the Raft term. Fails unless every voter works, because a further fault could cost the cluster its quorum.
pub(super) async fn require_ready(context: &str, cluster: &Cluster) -> Result<u64> {
    ensure!(
        !cluster.replicas().is_empty(),
        not_ready(context, "the status lists no voters")
    );
    let mut highest = 0;
    for result in inspect_all(cluster).await? {
        match result {
            Ok(term) => highest = highest.max(term),
            Err(Problem::Unreachable(cause) | Problem::Unhealthy(cause)) => bail!(not_ready(context, &cause)),
        }
    }
    Ok(highest)
}

/// Waits up to `limit` until every voter works.
pub(super) async fn await_recovery(run: &Run, limit: Duration) -> Result<Recovery> {
    let deadline = Instant::now() + limit;
    let mut results = inspect_all(&run.cluster).await?;
    while results.iter().any(Result::is_err) && Instant::now() < deadline {
        sleep(Duration::from_millis(500)).await;
        results = inspect_all(&run.cluster).await?;
    }
    let mut term = None;
    let mut unreachable = Vec::new();
    let mut violations = Vec::new();
    for result in results {
        match result {
            Ok(reported) => term = term.max(Some(reported)),
            Err(Problem::Unreachable(cause)) => unreachable.push(cause),
            Err(Problem::Unhealthy(what)) => {
                violations.push(Violation {
                    what,
                    time: run.record.clock().nanos(),
                    events: Vec::new(),
                });
            }
        }
    }
    let check = if violations.is_empty() && !unreachable.is_empty() {
        Check::unknown(CONVERGES, unreachable.join("; "))
    } else {
        Check::of(CONVERGES, violations)
    };
    Ok(Recovery { check, term })
}

async fn inspect_all(cluster: &Cluster) -> Result<Vec<Result<u64, Problem>>> {
    let operator = cluster.operator_identity()?;
    let inspections = cluster
        .replicas()
        .into_iter()
        .map(|id| inspect(cluster, &operator, id));
    Ok(join_all(inspections).await)
}

/// Returns the Raft term of a voter that works.
async fn inspect(cluster: &Cluster, operator: &Identity, id: u64) -> Result<u64, Problem> {
    let name = cluster.describe(id);
    let door = cluster.door(id, operator);
    let request = ListDevicesRequest {
        read: Some(ReadOptions {
            consistency: Consistency::Linearizable.into(),
            min_index: 0,
        }),
        page: Some(Page {
            after: String::new(),
            limit: 1,
        }),
        ..Default::default()
    };
    // The read comes first, so that the term in the status is at least as new as the read.
    let listed = door
        .call(CALL, |channel| async move {
            FleetServiceClient::new(channel).list_devices(request).await
        })
        .await;
    let status = door
        .call(CALL, |channel| async move {
            ClusterServiceClient::new(channel).status(StatusRequest {}).await
        })
        .await
        .map_err(|miss| Problem::Unreachable(format!("{name} does not respond: {miss}")))?;
    if let Some(diverged) = status.replicas.iter().find(|replica| replica.diverged_index != 0) {
        return Err(Problem::Unhealthy(format!(
            "the state of {} differs from the majority's at log index {}",
            diverged.name, diverged.diverged_index
        )));
    }
    let listed = listed.map_err(|miss| Problem::Unhealthy(format!("{name} serves no reads: {miss}")))?;
    let served_by = listed.read.map_or(0, |read| read.served_by);
    if served_by != id {
        return Err(Problem::Unreachable(format!(
            "the address of {name} leads to replica {served_by}"
        )));
    }
    Ok(status.term)
}
