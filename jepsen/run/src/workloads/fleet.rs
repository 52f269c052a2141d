//! Pairs simulated machines, which have real keys and certificates but no agent.
//!
//! For real agents see [`crate::machines`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use palyra_pki::Credential;
use palyra_testkit::Identity;
use palyra_testkit::pairing::Pairer;

use crate::cluster::Cluster;
use crate::door;

const CALL: Duration = Duration::from_secs(15);

/// A paired machine.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The machine's device id.
    pub device_id: String,
    /// The machine's name.
    pub name: String,
    /// The identity used to connect.
    pub identity: Identity,
    /// The credential from which `identity` was loaded.
    pub credential: Credential,
}

/// Pairs a machine with a ticket that the first operator mints and approves. For setup only, while no fault is active.
///
/// # Errors
/// When a step fails.
pub async fn pair(cluster: &Cluster, name: &str) -> Result<Machine> {
    let at = *cluster.up().first().context("no replica is up")?;
    let mut pairer = Pairer::new(
        cluster.client_of_all(CALL)?,
        cluster.enrol_address(at),
        Arc::default(),
    );
    let credential = pairer
        .pair(name)
        .await
        .with_context(|| format!("pairing {name} at r{at}"))?;
    let identity = door::identity(&credential)?;
    Ok(Machine {
        device_id: identity.device_id.clone(),
        name: name.to_owned(),
        identity,
        credential,
    })
}
