//! `palyra version`: prints the versions of this program and of the replicas.

use std::time::Duration;

use palyra_proto::cluster::v1::StatusResponse;
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::table::facts;

/// The timeout for fetching the replicas' versions.
const ASK: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct Versions {
    version: &'static str,
    commit: &'static str,
    replicas: Vec<ReplicaVersion>,
}

#[derive(Serialize)]
struct ReplicaVersion {
    id: u64,
    name: String,
    version: String,
}

/// Prints this program's version, and the replicas' versions if a cluster is reachable.
pub(crate) async fn version(global: &Global) -> Result {
    let mut replicas = Vec::new();
    if let Ok(session) = global.open() {
        let status = match session.client.clone().with_base_timeout(ASK).status().await {
            Ok(status) => status,
            Err(error) => {
                note(&format!("cannot get the replicas' versions: {}", error.message));
                StatusResponse::default()
            }
        };
        let live = status
            .replicas
            .into_iter()
            .filter(|replica| replica.status != "removed");
        replicas.extend(live.map(|replica| ReplicaVersion {
            id: replica.id,
            name: replica.name,
            version: replica.version,
        }));
        session.close().await;
    }
    let versions = Versions {
        version: env!("CARGO_PKG_VERSION"),
        commit: palyra_version::COMMIT,
        replicas,
    };
    let mut text = format!("palyra {}\n", versions.version);
    let pairs: Vec<(&str, String)> = versions
        .replicas
        .iter()
        .map(|replica| (replica.name.as_str(), replica.version.clone()))
        .collect();
    text += &facts(&pairs);
    global.out().plain(&versions, &text)
}
