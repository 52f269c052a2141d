//! Machines that the harness pretends to be: real keys, real pairing, real certificates, without an agent.
//!
//! Never here: what they do then. For real agents see [`crate::hosts`].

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
    /// Its device id.
    pub device_id: String,
    /// Its name.
    pub name: String,
    /// What it connects with.
    pub identity: Identity,
    /// The same as a credential.
    pub credential: Credential,
}

/// Pairs a machine by a ticket that the first operator mints and approves, at the replicas that are up. For
/// preparations: nothing is harmed meanwhile, so an error is the harness's or the product's.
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
