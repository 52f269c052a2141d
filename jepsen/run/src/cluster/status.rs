//! Records what each replica's `cluster status` says while the clients work, for `palyra_jepsen_check::status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use palyra_jepsen_check::status::{Claim, STATUS};
use palyra_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use palyra_proto::cluster::v1::{StatusRequest, StatusResponse};
use serde_json::json;
use tokio::time::sleep;

use super::Leader;
use crate::door::Door;
use crate::run::Run;

/// The pause between two rounds. Each status asks every other replica, so a short one would add much load.
const PAUSE: Duration = Duration::from_secs(2);
/// Call timeout. A replica waits for one second for a silent peer.
const CALL: Duration = Duration::from_secs(2);
/// The codes E1510 to E1519 are the warnings about a replica's state, disk, files and clock.
const ABOUT_REPLICAS: &str = "E151";

/// Asks every member for the status until the clients stop.
///
/// # Errors
/// When the first operator's credential cannot be loaded.
pub async fn follow_status(run: Arc<Run>) -> Result<()> {
    let identity = run.cluster.operator_identity()?;
    let mut doors: BTreeMap<u64, Door> = BTreeMap::new();
    while run.is_loading() {
        let members = run.cluster.replicas();
        doors.retain(|id, _| members.contains(id));
        for id in members {
            doors.entry(id).or_insert_with(|| run.cluster.door(id, &identity));
        }
        futures::future::join_all(doors.iter().map(|(id, door)| record(&run, *id, door))).await;
        tokio::select! {
            () = sleep(PAUSE) => {},
            () = run.load_ended() => {},
        }
    }
    Ok(())
}

async fn record(run: &Run, id: u64, door: &Door) {
    let send = |channel| async move { ClusterServiceClient::new(channel).status(StatusRequest {}).await };
    let status = door.call(CALL, send).await.ok();
    let value = json!({"replica": format!("r{id}"), "status": status.as_ref().map(claim)});
    run.record.fault(STATUS, value);
    if let Some(status) = status
        && run.cluster.is_existing()
        && status.leader_id == id
    {
        let term = status.term;
        if run.leaders.note_reported(Leader { replica: id, term }) {
            run.record
                .fault("leader", json!({"replica": format!("r{id}"), "term": term}));
        }
    }
}

fn claim(status: &StatusResponse) -> Claim {
    Claim {
        voters: status.voters,
        tolerated: status.failures_tolerated,
        has_leader: status.leader_id != 0,
        warns: status
            .warnings
            .iter()
            .any(|warning| warning.starts_with(ABOUT_REPLICAS)),
    }
}
