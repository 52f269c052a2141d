//! [`Losses`]: the secrets and deployments that a change of its labels or team would take from a machine.
//!
//! Apply refuses such a change unless the caller could also give them, and replicas name them before the change.

use std::collections::BTreeMap;

use palyra_types::rights::permissions::DEPLOY;

use crate::deployments::{self, Deployment};
use crate::ids::Id;
use crate::labels::Selector;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rights::{Rights, TRUSTED_LABELS};
use crate::teams::{self, Teams};
use crate::txn::Txn;
use crate::vault::{self, Recipient, Secret};
use crate::{Feature, cluster, identity};

/// The secrets and deployments that a machine would lose.
#[derive(Debug, Default)]
pub struct Losses {
    /// The secrets that the machine would have to delete.
    pub secrets: Vec<Secret>,
    /// The deployments that would no longer select the machine.
    pub deployments: Vec<Deployment>,
}

impl Losses {
    /// Finds the device's losses if it had the operator labels and the team of `after`.
    #[must_use]
    pub fn of(r: &dyn Read, device_id: Id, after: &Recipient) -> Losses {
        let r = r.whole();
        let before = Recipient::of(r, device_id);
        Losses {
            secrets: vault::secrets_lost(r, &before, after),
            deployments: deployments_lost(r, device_id, &before, after),
        }
    }

    /// Describes each loss to a reader with these teams, as in `the secret shop-brno (password of shop)`.
    #[must_use]
    pub fn describe(&self, limit: Option<&Teams>) -> Vec<String> {
        let secrets = self
            .secrets
            .iter()
            .map(|secret| format!("the secret {}", secret_text(secret, limit)));
        let deployments = self.deployments.iter().map(|deployment| {
            let name = teams::shown(limit, deployment.teams.as_ref(), deployment.name.clone());
            format!("the deployment {name}")
        });
        secrets.chain(deployments).collect()
    }
}

fn secret_text(secret: &Secret, limit: Option<&Teams>) -> String {
    let scope = secret.service().cloned().unwrap_or_default();
    let text = format!(
        "{} ({} of the services of {})",
        secret.name, scope.credential, scope.bundle
    );
    teams::shown(limit, Teams::of([scope.team]).as_ref(), text)
}

fn deployments_lost(r: &dyn Read, device_id: Id, before: &Recipient, after: &Recipient) -> Vec<Deployment> {
    let mut all = deployments::all(r);
    if all.is_empty() {
        return all;
    }
    let labels_before = super::labelling::selectable_with(r, device_id, before.labels.clone());
    let labels_after = super::labelling::selectable_with(r, device_id, after.labels.clone());
    all.retain(|deployment| {
        selects(deployment, &labels_before, &before.team) && !selects(deployment, &labels_after, &after.team)
    });
    all
}

/// Whether the deployment's latest revision selects the machine, which may be revoked.
#[must_use]
pub fn is_selected_by(r: &dyn Read, device_id: Id, deployment: &Deployment) -> bool {
    selects(
        deployment,
        &super::selectable(r, device_id),
        &teams::of_device(r, device_id),
    )
}

fn selects(deployment: &Deployment, labels: &BTreeMap<String, String>, team: &str) -> bool {
    let is_in_team = deployment.teams.as_ref().is_none_or(|teams| teams.has(team));
    // Only a valid selector is stored. The empty one does not parse, and means all nodes.
    is_in_team
        && Selector::stored(&deployment.selector)
            .unwrap_or_default()
            .matches(labels)
}

/// Refuses a change that takes a secret or a deployment from a machine, unless the actor could give it back.
pub(crate) fn check_losses(txn: &Txn<'_>, device_id: Id, after: &Recipient) -> Result<(), Reject> {
    let Some(rights) = Rights::of_actor(txn, txn.actor).filter(|_| cluster::has(txn, Feature::NamedRights))
    else {
        return Ok(());
    };
    let limit = rights.teams();
    let may_take_secrets = rights.may(txn, TRUSTED_LABELS);
    let may_take_deployments = limit.is_none() && rights.may(txn, DEPLOY.on_all());
    if may_take_secrets && may_take_deployments {
        return Ok(());
    }
    let machine = || identity::device(txn, device_id).unwrap_or_default().name;
    let before = Recipient::of(txn, device_id);
    if !may_take_secrets && let Some(secret) = vault::secrets_lost(txn, &before, after).first() {
        let secret = secret_text(secret, limit.as_ref());
        return Err(Reject::new(Code::SecretTakenByLabel, [&secret, &machine()]));
    }
    if may_take_deployments {
        return Ok(());
    }
    let may_change = |deployment: &Deployment| {
        limit
            .as_ref()
            .is_none_or(|own| own.covers(deployment.teams.as_ref()))
            && rights.may(txn, DEPLOY.on(&deployment.bundle))
    };
    let mut lost = deployments_lost(txn, device_id, &before, after).into_iter();
    match lost.find(|deployment| !may_change(deployment)) {
        Some(deployment) => {
            let name = teams::shown(limit.as_ref(), deployment.teams.as_ref(), deployment.name.clone());
            Err(Reject::new(Code::DeploymentLeftByLabel, [&name, &machine()]))
        }
        None => Ok(()),
    }
}
