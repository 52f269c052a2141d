//! Gets the input schemas of the node's capabilities stored in the cluster.
//!
//! Small schemas travel with the registration, so they are stored before the node is online. If a session then shows
//! that the cluster has other schemas, [`Reporter`] sends them again. Invariants: a message never has more than the
//! node's share; a failed report never ends the session; while a schema is missing, the agent's status says why.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_client::Connection;
use palyra_client::error::Failure;
use palyra_proto::node::v1::{RegisterRequest, ReportSchemasRequest};
use palyra_types::limits::{SCHEMA_MAX, SCHEMAS_SHARE};
use palyra_types::schemas::{address, digest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::base::CALL;
use crate::base::status::AgentStatus;

/// The most bytes of schemas in a registration, which a slow link must not delay.
const WITH_REGISTRATION: usize = 32 * 1024;
/// The first and the longest backoff after a report that did not store everything.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(120));
const FEATURE_MISSING: &str = "E0115";
const TOO_OLD: &str = "not stored until every replica is upgraded (feature level 5): palyra cluster status";

const _: () = assert!(palyra_host::schema::MAX == SCHEMA_MAX);

/// Returns the registration to send: without its schemas if they are large.
pub(crate) fn light(mut registration: RegisterRequest) -> RegisterRequest {
    let sizes = registration.capabilities.iter().map(|it| it.input_schema.len());
    if sizes.sum::<usize>() > WITH_REGISTRATION {
        for capability in &mut registration.capabilities {
            capability.input_schema.clear();
        }
    }
    registration
}

/// The schemas by capability. Those beyond the node's share are empty; earlier capabilities have priority.
fn within_share(registration: &RegisterRequest) -> BTreeMap<String, String> {
    let (mut all, mut share) = (BTreeMap::new(), SCHEMAS_SHARE);
    let described = registration
        .capabilities
        .iter()
        .filter(|it| !it.input_schema.is_empty());
    for capability in described {
        let text = Some(&capability.input_schema).filter(|text| text.len() <= share);
        let text = text.cloned().unwrap_or_default();
        share -= text.len();
        all.insert(capability.name.clone(), text);
    }
    all
}

/// The warning about capabilities whose schemas are not stored; empty if there are none.
fn omitted(names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!(
        "not stored for {}: a node has room for {} KiB of schemas, or the cluster's room is used up",
        names.join(", "),
        SCHEMAS_SHARE / 1024
    )
}

/// Shows a warning in the status, and logs it if it is new. Empty text removes the warning.
fn warn(status: &watch::Sender<AgentStatus>, warning: &str) {
    if status.borrow().schema_warning == warning {
        return;
    }
    if !warning.is_empty() {
        tracing::warn!("the capabilities work, but their input schemas are {warning}");
    }
    status.send_modify(|status| warning.clone_into(&mut status.schema_warning));
}

/// Owns the task that reports schemas over the current session's connection.
#[derive(Default)]
pub(crate) struct Reporter(JoinSet<()>);

impl Reporter {
    /// Reports the schemas unless `stored` is their digest. It is empty if the replica is too old for schemas.
    pub(crate) fn start(
        &mut self,
        connection: &Connection,
        registration: &RegisterRequest,
        stored: &[u8],
        status: &watch::Sender<AgentStatus>,
    ) {
        self.stop();
        let schemas = within_share(registration);
        let unsent = schemas.iter().filter(|(_, text)| text.is_empty());
        let unsent: Vec<String> = unsent.map(|(name, _)| name.clone()).collect();
        let addresses = schemas.iter().map(|(name, text)| (name.clone(), address(text)));
        if stored.is_empty() {
            return warn(status, if schemas.is_empty() { "" } else { TOO_OLD });
        }
        if digest(&addresses.collect()).to_bytes() == *stored {
            return warn(status, &omitted(&unsent));
        }
        let device_id = registration.device_id.clone();
        let request = ReportSchemasRequest { device_id, schemas };
        self.0
            .spawn(report(connection.clone(), request, unsent, status.clone()));
    }

    /// Stops reporting, and releases the connection.
    fn stop(&mut self) {
        self.0 = JoinSet::new();
    }
}

/// Sends the request until the cluster has stored every schema but those of `unsent`.
async fn report(
    connection: Connection,
    request: ReportSchemasRequest,
    unsent: Vec<String>,
    status: watch::Sender<AgentStatus>,
) {
    let mut backoff = BACKOFF.0;
    loop {
        match timeout(
            palyra_client::link::stretch(3 * CALL),
            connection.report_schemas(request.clone()),
        )
        .await
        {
            Ok(Ok(answer)) => {
                warn(&status, &omitted(&answer.omitted));
                if answer.omitted.iter().all(|name| unsent.contains(name)) {
                    return;
                }
            }
            Ok(Err(Failure::Answered(error))) if error.code == FEATURE_MISSING => warn(&status, TOO_OLD),
            Ok(Err(Failure::Answered(error))) => warn(&status, &format!("not stored yet: {}", error.message)),
            Ok(Err(Failure::Lost { .. })) | Err(_) => {
                warn(&status, "not stored yet: the replica did not respond")
            }
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF.1);
    }
}
