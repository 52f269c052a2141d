//! Handlers for deployments. `plan` decides what each node should get, for these calls and for `loops::rollouts`.
//!
//! Calls that count nodes do so on a blocking thread.

pub(crate) mod authors;
mod delivery;
mod describe;
mod health;
pub(crate) mod holders;
pub(crate) mod monitor;
pub(crate) mod need;
pub(crate) mod plan;
pub(crate) mod preview;
mod revisions;
pub(crate) mod spec;
mod status;
mod wanted;

pub(crate) use delivery::secrets_to_rotate;
use palyra_platform as platform;
use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::{self, Deployment, Set, Spec};
use palyra_state::policy::{self, Principal};
use palyra_state::{Actor, Code, Command, Id, Read, Reject, Reply, limits};
pub(crate) use status::{DeploymentState, state_of};

use self::plan::{Plan, Scene};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::{Control, Written};

type Change = Result<wire::DeploymentChange, Error>;

pub(super) fn find(view: &dyn Read, typed: &str) -> Result<Deployment, Error> {
    let name = name_of(typed);
    let shown = String::from_iter(name.chars().take(limits::SHORT_NAME_MAX));
    deployments::deployment(view, &name)
        .ok_or_else(|| Reject::new(Code::NoSuchDeployment, [&format!("{shown:?}")]).into())
}

fn principal_of(view: &dyn Read, actor: &Actor) -> Result<Principal, Reject> {
    Principal::of(view, actor).ok_or_else(|| Reject::new(Code::NoSuchOperator, [actor]))
}

/// Shows what `set` would do to the nodes. `changed` says whether it would make a revision.
fn preview_set(scene: &Scene<'_>, set: &Set, actor: &Actor, changed: bool) -> Change {
    let plan = if changed {
        Plan::draft(scene.view, set, principal_of(scene.view, actor)?)
    } else {
        Plan::of(scene.view, find(scene.view, &set.name)?)?
    };
    Ok(wire::DeploymentChange {
        deployment: Some(status::info(scene, &plan)),
        warnings: if changed {
            preview::warnings(scene, &plan)
        } else {
            Vec::new()
        },
        departures: preview::departures(scene.view, &set.name, &set.spec),
        notes: preview::downloads(scene, &plan),
        write: None,
        changed,
    })
}

/// Shows what a resume would do to the nodes.
fn preview_resume(scene: &Scene<'_>, deployment: Deployment, actor: &Actor) -> Change {
    let mut plan = Plan::of(scene.view, deployment)?;
    let (state, _) = state_of(&plan.deployment, &plan.latest.rollout);
    let mut change = wire::DeploymentChange {
        deployment: Some(status::info(scene, &plan)),
        changed: state.is_halted(),
        ..wire::DeploymentChange::default()
    };
    if change.changed {
        plan.resume(principal_of(scene.view, actor)?);
        change.warnings = preview::warnings(scene, &plan);
    }
    Ok(change)
}

/// Describes all deployments, without their settings.
fn list(scene: &Scene<'_>) -> Result<Vec<wire::DeploymentInfo>, Error> {
    let mut all = Vec::new();
    for deployment in deployments::all(scene.view) {
        let mut info = status::info(scene, &Plan::of(scene.view, deployment)?);
        if let Some(spec) = &mut info.spec {
            spec.settings.clear();
            spec.overrides.clear();
        }
        all.push(info);
    }
    Ok(all)
}

/// The spec that a rollback goes to. Without a number, it is that of the last completed revision that differs.
fn earlier_spec(view: &dyn Read, deployment: &Deployment, number: u32) -> Result<(u32, Spec), Error> {
    let all = deployments::revisions(view, &deployment.name);
    let latest = all.last().map(|revision| revision.spec.clone());
    let completed = all
        .iter()
        .find(|revision| revision.number == deployment.completed && number == 0);
    if completed
        .zip(all.last())
        .is_some_and(|(old, new)| old.spec == new.spec && old.secrets != new.secrets)
    {
        let cause = "the latest revision changed only secrets, which a rollback leaves alone";
        return Err(Error::invalid(
            "revision",
            cause,
            "an admin runs `palyra secret use NAME --version N`",
        ));
    }
    let found = all.into_iter().rfind(|revision| match number {
        0 => revision.completed_at != 0 && Some(&revision.spec) != latest.as_ref(),
        _ => revision.number == number,
    });
    let cause = match number {
        0 => format!("{} has no other completed revision", deployment.name),
        _ => format!("{} has no revision {number}", deployment.name),
    };
    let next = format!(
        "see `palyra deployment history {0}`, or correct it with `palyra deployment set {0}`",
        deployment.name
    );
    found
        .map(|revision| (revision.number, revision.spec))
        .ok_or_else(|| Error::invalid("revision", cause, next))
}

impl Control {
    /// Runs `body` on a blocking thread, with the latest view of this replica.
    async fn in_scene<T: Send + 'static>(&self, body: impl FnOnce(&Scene<'_>) -> T + Send + 'static) -> T {
        let control = self.clone();
        platform::blocking(move || {
            let view = control.replica().view();
            body(&control.scene(&view, &control.policies().evaluator(&view)))
        })
        .await
    }

    async fn deployment_change(&self, name: String, written: Written, warnings: Vec<String>) -> Change {
        self.applied(written.receipt).await?;
        let changed = matches!(written.reply, Reply::Counted(counted) if counted.count > 0);
        let info = self.in_scene(move |scene| {
            let deployment = deployments::deployment(scene.view, &name)?;
            Some(Plan::of(scene.view, deployment).map(|plan| status::info(scene, &plan)))
        });
        let mut write = written.info;
        write.unchanged = !changed;
        Ok(wire::DeploymentChange {
            deployment: info.await.transpose()?,
            warnings,
            departures: Vec::new(),
            notes: Vec::new(),
            write: Some(write),
            changed,
        })
    }

    /// Shows what `command` would do to the nodes, if `set` has its spec. Fails as the command would.
    async fn preview_deployment(&self, caller: &Caller, command: Command, set: Set) -> Change {
        let reply = self.handle().preview(&self.replica().view(), caller, command)?;
        let changed = matches!(reply, Reply::Counted(counted) if counted.count > 0);
        let actor = caller.actor();
        self.in_scene(move |scene| preview_set(scene, &set, &actor, changed))
            .await
    }

    /// Refuses a revision that would inherit a change from an author whom the access policy denies.
    async fn check_inherited(
        &self,
        caller: &Caller,
        name: String,
        spec: Spec,
        stated: wire::StatedParts,
    ) -> Result<(), Error> {
        if !self.replica().look(policy::head).in_force {
            return Ok(());
        }
        let actor = caller.actor();
        let checked = self.evaluate(move |view, evaluator| {
            let is_unchanged =
                deployments::deployment(view, &name).is_some_and(|stored| stored.is_as(view, &spec));
            if is_unchanged {
                return Ok(());
            }
            authors::check_inherited(
                view,
                evaluator,
                (&name, &spec),
                &principal_of(view, &actor)?,
                &stated,
            )
        });
        Ok(checked.await?)
    }

    /// Proposes the command that `make` builds from the present state. `stated` is `None` if its spec inherits nothing.
    async fn revise_deployment(
        &self,
        caller: &Caller,
        (request_id, is_dry_run): (&str, bool),
        stated: Option<wire::StatedParts>,
        make: impl FnOnce(&dyn Read) -> Result<Set, Error>,
    ) -> Change {
        let id = self.request_id(request_id)?;
        self.handle().require_level(&Set::default().into()).await?;
        let set = make(&self.read(None).await?.0)?;
        if let Some(stated) = stated {
            self.check_inherited(caller, set.name.clone(), set.spec.clone(), stated)
                .await?;
        }
        let judged = self.judged(&caller.actor(), set.clone()).await;
        let preview = self.preview_deployment(caller, judged.into(), set.clone()).await;
        if is_dry_run {
            return preview;
        }
        // The preview may fail only because an earlier attempt of this request took effect.
        let name = set.name.clone();
        let warnings = preview.map(|change| change.warnings).unwrap_or_default();
        let written = Box::pin(self.propose_governed(id, caller.actor(), set)).await?;
        self.deployment_change(name, written, warnings).await
    }

    /// Creates a deployment, or gives it a new revision. Refuses a setting that the bundle does not accept.
    pub async fn set_deployment(&self, caller: &Caller, request: wire::SetDeploymentRequest) -> Change {
        // Released clients copy from the revision that they expect, and do not say what.
        let stated = request
            .stated
            .or(request.expected_revision.map(|_| wire::StatedParts::default()));
        let make = |view: &dyn Read| {
            Ok(Set {
                reason: request.reason,
                expected: request.expected_revision,
                ..spec::set_of(view, &request.spec.unwrap_or_default())?
            })
        };
        Box::pin(self.revise_deployment(caller, (&request.request_id, request.dry_run), stated, make)).await
    }

    /// Makes a revision that is equal to an earlier one.
    pub async fn rollback_deployment(
        &self,
        caller: &Caller,
        request: wire::RollbackDeploymentRequest,
    ) -> Change {
        let make = |view: &dyn Read| {
            let deployment = find(view, &request.name)?;
            let (number, spec) = earlier_spec(view, &deployment, request.revision)?;
            let colon = if request.reason.is_empty() { "" } else { ": " };
            Ok(Set {
                name: deployment.name,
                spec,
                reason: format!("back to revision {number}{colon}{}", request.reason),
                expected: request.expected_revision,
                policy_decision: None,
            })
        };
        Box::pin(self.revise_deployment(caller, (&request.request_id, request.dry_run), None, make)).await
    }

    /// The id, the deployment's name and the reason of a request that has no dry run.
    fn deployment_request(&self, request: wire::DeploymentRequest) -> Result<(Id, String, String), Error> {
        if request.dry_run {
            return Err(Error::invalid(
                "dry_run",
                "only a resume has a dry run",
                "leave it out",
            ));
        }
        Ok((
            self.request_id(&request.request_id)?,
            name_of(&request.name),
            request.reason,
        ))
    }

    /// Pauses a deployment. Jobs that have started continue.
    pub async fn pause_deployment(&self, caller: &Caller, request: wire::DeploymentRequest) -> Change {
        let (id, name, reason) = self.deployment_request(request)?;
        let command = deployments::Pause {
            name: name.clone(),
            reason,
        };
        let written = Box::pin(self.propose(id, caller.actor(), command)).await?;
        self.deployment_change(name, written, Vec::new()).await
    }

    /// Removes a deployment. The machines keep what they have.
    pub async fn remove_deployment(&self, caller: &Caller, request: wire::DeploymentRequest) -> Change {
        let (id, name, reason) = self.deployment_request(request)?;
        let command = deployments::Remove {
            name: name.clone(),
            reason,
        };
        let written = Box::pin(self.propose(id, caller.actor(), command)).await?;
        self.deployment_change(name, written, Vec::new()).await
    }

    /// Tries again on the nodes that have failed or are stuck.
    pub async fn retry_deployment(&self, caller: &Caller, request: wire::DeploymentRequest) -> Change {
        let (id, name, reason) = self.deployment_request(request)?;
        let command = deployments::Retry {
            name: name.clone(),
            reason,
            policy_decision: None,
        };
        let written = Box::pin(self.propose_governed(id, caller.actor(), command)).await?;
        self.deployment_change(name, written, Vec::new()).await
    }

    /// Resumes a deployment. The warnings name the nodes that will go back, as they may after a restore.
    pub async fn resume_deployment(&self, caller: &Caller, request: wire::DeploymentRequest) -> Change {
        let id = self.request_id(&request.request_id)?;
        let deployment = find(&self.read(None).await?.0, &request.name)?;
        let name = deployment.name.clone();
        if let Some(spec) = self.replica().look(|state| authors::stopped_spec(state, &name)) {
            let nothing = wire::StatedParts::default();
            self.check_inherited(caller, name.clone(), spec, nothing).await?;
        }
        let actor = caller.actor();
        let preview = self
            .in_scene(move |scene| preview_resume(scene, deployment, &actor))
            .await?;
        if request.dry_run {
            return Ok(preview);
        }
        let command = deployments::Resume {
            name: name.clone(),
            reason: request.reason,
            policy_decision: None,
        };
        let written = Box::pin(self.propose_governed(id, caller.actor(), command)).await?;
        self.deployment_change(name, written, preview.warnings).await
    }

    /// Lists the deployments, with the numbers of their nodes.
    pub async fn list_deployments(
        &self,
        _: &Caller,
        request: wire::ListDeploymentsRequest,
    ) -> Result<wire::ListDeploymentsResponse, Error> {
        let read = self.read(request.read).await?.1;
        Ok(wire::ListDeploymentsResponse {
            deployments: self.in_scene(list).await?,
            read: Some(read),
        })
    }

    /// Returns a deployment with its revisions and nodes.
    pub async fn get_deployment(
        &self,
        _: &Caller,
        request: wire::GetDeploymentRequest,
    ) -> Result<wire::GetDeploymentResponse, Error> {
        let read = Some(self.read(request.read).await?.1);
        let found = self.in_scene(move |scene| {
            let plan = Plan::of(scene.view, find(scene.view, &request.name)?)?;
            describe::describe(scene, &plan, &request)
        });
        Ok(wire::GetDeploymentResponse { read, ..found.await? })
    }
}
