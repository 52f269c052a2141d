//! Applies the commands of deployments, and their reactions to rollouts, secrets and restores.

use prost::Message as _;

use super::{Action, Deployment, Pinned, Revision, Set, Spec, all, limits, revision};
use crate::access::Owner;
use crate::actor::Actor;
use crate::bundles::{self, Content, INSTALL};
use crate::ids::{Digest, Id};
use crate::limits::REASON_MAX;
use crate::policy::{self, PolicyDecision, Principal};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::rights::{self, Kind};
use crate::rollouts::{self, RevisionLink, Rollout, Selection, Start, State};
use crate::tables::{DEPLOYMENTS, REVISIONS, Text};
use crate::txn::Txn;
use crate::{Feature, access, check, cluster, ownership, shares, vault};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Set(command) => set(txn, command),
        Action::Pause(command) => pause(txn, find(txn, &command.name, &command.reason)?, &command.reason),
        Action::Resume(command) => {
            let found = find(txn, &command.name, &command.reason)?;
            resume(txn, found, &command.reason, command.policy_decision.as_deref())
        }
        Action::Retry(command) => {
            let found = find(txn, &command.name, &command.reason)?;
            retry(txn, &found, &command.reason, command.policy_decision.as_deref())
        }
        Action::Remove(command) => {
            let found = find(txn, &command.name, &command.reason)?;
            remove(txn, &found, &command.reason)
        }
    }?;
    let count = u32::from(txn.has_news());
    Ok(Reply::Counted(Counted { count }))
}

fn find(r: &dyn Read, name: &str, reason: &str) -> Result<Deployment, Reject> {
    check::text("the reason", reason, REASON_MAX)?;
    super::deployment(r, name).ok_or_else(|| Reject::new(Code::NoSuchDeployment, [&check::quoted(name)]))
}

fn caller(txn: &Txn<'_>) -> Result<Principal, Reject> {
    Ok(access::owner::caller(txn)?.0)
}

fn content(r: &dyn Read, spec: &Spec) -> Result<Content, Reject> {
    let found = bundles::bundle(r, &spec.bundle, &spec.version).map(|bundle| bundle.content);
    found.ok_or_else(|| Reject::new(Code::NoSuchBundle, [&check::quoted(&spec.label())]))
}

/// The current versions of the secrets that the bundle's services use. A deployment of teams gets only theirs.
#[must_use]
pub fn pins(r: &dyn Read, spec: &Spec, content: &Content) -> Vec<Pinned> {
    let secrets = vault::secrets_of_bundle(r, &content.name).into_iter();
    secrets.filter_map(|secret| pin(secret, spec, content)).collect()
}

/// The secret's current version, if the deployment delivers it.
fn pin(secret: vault::Secret, spec: &Spec, content: &Content) -> Option<Pinned> {
    let live = secret.live()?;
    let set_at = live.set_at;
    let scope = live.binding.service.clone()?;
    let is_of_team = spec.teams.as_ref().is_none_or(|teams| teams.has(&scope.team));
    if !is_of_team || !content.secrets.contains(&scope.credential) {
        return None;
    }
    Some(Pinned {
        name: secret.name,
        serial: secret.serial,
        version: secret.current,
        scope,
        set_at,
    })
}

fn validate(
    r: &dyn Read,
    Set {
        name, spec, reason, ..
    }: &Set,
) -> Result<(), Reject> {
    check::text("the reason", reason, REASON_MAX)?;
    let is_early_for_keys =
        spec.bundle == palyra_types::names::KEYS && !cluster::has(r, Feature::OwnerChoices);
    if !check::is_short_name(name) || name.len() > limits::NAME {
        let name = check::quoted(name);
        let most = limits::NAME;
        let cause = format_args!("{name} is not up to {most} lower-case letters, digits, '.', '_' and '-'");
        return Err(check::invalid("the name", &cause));
    } else if spec.bundle == bundles::AGENT || is_early_for_keys {
        let cause = format_args!("{} has a command of its own, and cannot be deployed", spec.bundle);
        return Err(check::invalid("the bundle", &cause));
    } else if spec.encoded_len() > limits::SPEC_BYTES {
        let cause = format_args!(
            "they have {} bytes; the limit is {}",
            spec.encoded_len(),
            limits::SPEC_BYTES
        );
        return Err(check::invalid("the settings", &cause));
    }
    Ok(())
}

impl Deployment {
    /// Whether the latest revision is in effect, and equals the one that this spec would give now.
    #[must_use]
    pub fn is_as(&self, r: &dyn Read, spec: &Spec) -> bool {
        let found = revision(r, &self.name, self.latest).zip(content(r, spec).ok());
        found.is_some_and(|(old, content)| {
            // A version may have gained a signature, which a machine with another list of keys needs.
            let has_head = rollouts::input(r, self.latest_rollout) == Some(content.install_input().into());
            old.spec == *spec
                && old.secrets == pins(r, spec, &content)
                && has_head
                && self.active(r).is_some()
        })
    }
}

fn set(txn: &mut Txn<'_>, command: &Set) -> Result<(), Reject> {
    validate(txn, command)?;
    let name = &command.name;
    let spec = &command.spec;
    let deployment = super::deployment(txn, name).unwrap_or_else(|| Deployment {
        name: name.clone(),
        bundle: spec.bundle.clone(),
        teams: spec.teams.clone(),
        ..Deployment::default()
    });
    if deployment.teams != spec.teams {
        let teams = deployment
            .teams
            .map_or("the whole fleet".to_owned(), |teams| format!("the teams {teams}"));
        return Err(Reject::new(Code::TeamsFixed, [name, &teams]));
    }
    if !bundles::is_visible(txn, spec.teams.as_ref(), &spec.bundle) {
        let [of, own] = [bundles::teams(txn, &spec.bundle), deployment.teams].map(Option::unwrap_or_default);
        let cause = format!("it belongs to {of}, so {own} could not see it");
        return Err(check::invalid("the bundle", &cause));
    }
    if deployment.bundle != spec.bundle {
        return Err(Reject::new(
            Code::DeploymentOfOtherBundle,
            [name, &deployment.bundle],
        ));
    }
    if deployment.is_as(txn, spec) {
        return Ok(());
    } else if command
        .expected
        .is_some_and(|expected| expected != deployment.latest)
    {
        return Err(Reject::new(Code::DeploymentChanged, [name, &deployment.latest]));
    }
    // The next author keeps the settings that they leave out, and would install them with their own rights.
    let decision = command.policy_decision.as_deref();
    policy::check_continuation(txn, decision, format_args!("change deployment {name}"))?;
    revise_as_caller(txn, deployment, spec, &command.reason)
}

fn revise_as_caller(
    txn: &mut Txn<'_>,
    deployment: Deployment,
    spec: &Spec,
    reason: &str,
) -> Result<(), Reject> {
    let author = caller(txn)?;
    let mut others = all(txn);
    others.retain(|other| other.name != deployment.name);
    let own = others.iter().filter(|other| other.operator == author.operator);
    // A superseded rollout stays open until its running jobs end.
    let ending = rollouts::open(txn)
        .iter()
        .filter(|rollout| rollout.standing.is_some() && rollout.state() == State::Stopping)
        .filter(|rollout| rollout.owner.operator == author.operator)
        .count();
    if others.len() >= limits::DEPLOYMENTS {
        return Err(Reject::new(
            Code::TooManyDeployments,
            [&"the cluster", &limits::DEPLOYMENTS],
        ));
    } else if own.count().max(ending) >= limits::OF_OPERATOR {
        return Err(Reject::new(
            Code::TooManyDeployments,
            [&author.operator, &limits::OF_OPERATOR],
        ));
    }
    shares::charge_job(txn)?;
    let pause = deployment.paused.clone();
    revise(txn, deployment, spec, author, reason, &pause)
}

/// Adds a revision, which supersedes the latest one unless that is complete.
/// The operators whose change of a secret a new revision of the deployment would be the first to complete.
fn unfinished_rotators(txn: &Txn<'_>, deployment: &Deployment) -> Vec<String> {
    if deployment.latest == deployment.completed {
        return Vec::new();
    }
    revision(txn, &deployment.name, deployment.latest).map_or(Vec::new(), |latest| latest.rotated_by)
}

fn revise(
    txn: &mut Txn<'_>,
    mut deployment: Deployment,
    spec: &Spec,
    author: Principal,
    reason: &str,
    pause: &str,
) -> Result<(), Reject> {
    let content = content(txn, spec)?;
    let name = deployment.name.clone();
    let number = deployment.latest + 1;
    let new = Revision {
        number,
        spec: spec.clone(),
        secrets: pins(txn, spec, &content),
        rollout_id: txn.new_id(&format!("deployment {name} {number}")),
        author,
        created_at: txn.now,
        completed_at: 0,
        reason: reason.to_owned(),
        rotated_by: unfinished_rotators(txn, &deployment),
    };
    let detail = [
        ("revision", number.to_string()),
        ("bundle", spec.label()),
        ("selector", spec.selector.clone()),
        ("spec_sha256", Digest::of(&spec.encode_to_vec()).to_string()),
        ("author", new.author.to_string()),
        ("reason", reason.to_owned()),
    ];
    txn.emit("deployment.revised", &name, detail);
    if deployment.latest != deployment.completed {
        rollouts::expire_for(
            txn,
            deployment.latest_rollout,
            &format!("revision {number} has superseded it"),
        );
    }
    if let Some(oldest) = number
        .checked_sub(limits::REVISIONS)
        .filter(|oldest| *oldest != deployment.completed)
    {
        txn.delete(&REVISIONS, (Text(&name), oldest));
    }
    deployment.latest = number;
    deployment.latest_rollout = new.rollout_id;
    deployment.selector.clone_from(&spec.selector);
    deployment.operator.clone_from(&new.author.operator);
    txn.put(&DEPLOYMENTS, name.as_str(), &deployment);
    txn.put(&REVISIONS, (Text(&name), number), &new);
    let start = Start {
        rollout_id: new.rollout_id,
        name: format!("{name}-r{number}"),
        ..spec.start(&content)
    };
    let of = RevisionLink {
        deployment: name,
        revision: number,
        ..RevisionLink::default()
    };
    rollouts::start_standing(txn, &start, new.author, of, pause)
}

impl Spec {
    /// The rollout that installs `content` as this spec asks. It has neither an id nor a name.
    #[must_use]
    pub fn start(&self, content: &Content) -> Start {
        Start {
            capability: INSTALL.to_owned(),
            input: content.install_input().into(),
            selection: Selection {
                selector: self.selector.clone(),
                teams: self.teams.clone(),
                ..Selection::default()
            },
            follows: true,
            pace: self.pace.clone(),
            bundle: self.label(),
            ..Start::default()
        }
    }
}

/// Makes a revision the last completed one, and ends the rollout of the one before it.
pub(crate) fn on_complete(txn: &mut Txn<'_>, of: &RevisionLink, rollout_id: Id) {
    let name = of.deployment.as_str();
    let number = of.revision;
    let Some((mut deployment, mut done)) = super::deployment(txn, name).zip(revision(txn, name, number))
    else {
        return;
    };
    if let Some(earlier) = deployment.completed_rollout.replace(rollout_id) {
        rollouts::expire_for(txn, earlier, &format!("revision {number} is complete"));
        if deployment.completed + limits::REVISIONS <= deployment.latest {
            txn.delete(&REVISIONS, (Text(name), deployment.completed));
        }
    }
    deployment.completed = number;
    done.completed_at = txn.now;
    txn.put(&DEPLOYMENTS, name, &deployment);
    txn.put(&REVISIONS, (Text(name), number), &done);
    let detail = [
        ("deployment", name.to_owned()),
        ("revision", number.to_string()),
        ("bundle", done.spec.label()),
    ];
    txn.emit("rollout.completed", rollout_id, detail);
}

/// Gives each deployment of the bundle a revision with the current secrets. It has the author and the pause of the
/// revision before it, so a rotation neither lends an admin's rights to a change, nor sets a failed one in motion.
pub(crate) fn on_secret_changed(txn: &mut Txn<'_>, bundle: &str, secret: &str) -> Result<(), Reject> {
    for deployment in all(txn)
        .into_iter()
        .filter(|deployment| deployment.bundle == bundle)
    {
        let Some((rollout, old)) =
            deployment
                .active(txn)
                .zip(revision(txn, &deployment.name, deployment.latest))
        else {
            continue;
        };
        if old.secrets == pins(txn, &old.spec, &content(txn, &old.spec)?) {
            continue;
        }
        let reason = format!("{} changed the secret {secret}", caller(txn)?);
        // If the spec has passed its waves before, the secret has caused the failures, and this may be the correction.
        let is_proved = || {
            revision(txn, &deployment.name, deployment.completed).is_some_and(|done| done.spec == old.spec)
        };
        let is_corrected = deployment.paused.is_empty() && rollout.new_failures() > 0 && is_proved();
        let pause = if rollout.awaits_nodes || is_corrected {
            ""
        } else {
            &rollout.reason
        };
        let author = Actor::Operator {
            name: rollout.owner.operator.clone(),
            fingerprint: Digest::of(b"rollout"),
        };
        let name = deployment.name.clone();
        txn.nested(&author, |txn| {
            rights::act_for(txn, Kind::Rollout, rollout.id);
            revise(txn, deployment, &old.spec, rollout.principal(txn), &reason, pause)
        })?;
        record_rotator(txn, &name, old.number + 1)?;
    }
    Ok(())
}

fn record_rotator(txn: &mut Txn<'_>, name: &str, number: u32) -> Result<(), Reject> {
    let rotator = caller(txn)?.operator;
    if cluster::has(txn, Feature::NamedRights)
        && let Some(mut new) = revision(txn, name, number)
        && !new.rotated_by.contains(&rotator)
    {
        new.rotated_by.push(rotator);
        txn.put(&REVISIONS, (Text(name), number), &new);
    }
    Ok(())
}

fn pause(txn: &mut Txn<'_>, deployment: Deployment, reason: &str) -> Result<(), Reject> {
    let colon = if reason.is_empty() { "" } else { ": " };
    hold(
        txn,
        deployment,
        &format!("paused by {}{colon}{reason}", caller(txn)?),
    )
}

fn hold(txn: &mut Txn<'_>, mut deployment: Deployment, reason: &str) -> Result<(), Reject> {
    if !deployment.paused.is_empty() {
        return Ok(());
    }
    reason.clone_into(&mut deployment.paused);
    txn.put(&DEPLOYMENTS, deployment.name.as_str(), &deployment);
    txn.emit(
        "deployment.paused",
        &deployment.name,
        [("reason", reason.to_owned())],
    );
    let open = deployment.rollouts(txn);
    open.iter()
        .try_for_each(|rollout| rollouts::hold(txn, rollout.id, reason).map(drop))
}

/// The rollouts that the caller may set in motion. Each uses the rights of its author, so another person's earlier
/// revision is left as it is.
fn own_rollouts(
    txn: &Txn<'_>,
    deployment: &Deployment,
    decision: Option<&PolicyDecision>,
) -> Result<Vec<Rollout>, Reject> {
    let caller = caller(txn)?;
    if let Some(latest) = deployment
        .active(txn)
        .filter(|rollout| !may_continue(txn, &caller, rollout))
    {
        return Err(Reject::new(
            Code::DeploymentForeign,
            [&deployment.name, &latest.owner],
        ));
    }
    policy::check_continuation(
        txn,
        decision,
        format_args!("continue deployment {}", deployment.name),
    )?;
    Ok(deployment
        .rollouts(txn)
        .into_iter()
        .filter(|rollout| may_continue(txn, &caller, rollout))
        .collect())
}

fn may_continue(txn: &Txn<'_>, caller: &Principal, rollout: &Rollout) -> bool {
    let since = rights::owned_since(txn, Kind::Rollout, rollout.id, rollout.created_at);
    Owner::of(&rollout.owner, since).yields_to(txn, caller, true)
}

/// Makes a revision's rollout use the rights of another operator. The revision keeps its author.
pub(crate) fn hand_over(txn: &mut Txn<'_>, rollout_id: Id, owner: Principal) {
    let mut deployments = all(txn).into_iter();
    if let Some(mut deployment) = deployments.find(|deployment| deployment.latest_rollout == rollout_id) {
        deployment.operator.clone_from(&owner.operator);
        txn.put(&DEPLOYMENTS, deployment.name.as_str(), &deployment);
    }
    rollouts::set_owner(txn, rollout_id, owner);
}

fn resume(
    txn: &mut Txn<'_>,
    mut deployment: Deployment,
    reason: &str,
    decision: Option<&PolicyDecision>,
) -> Result<(), Reject> {
    let mut waiting = own_rollouts(txn, &deployment, decision)?;
    let was_paused = !std::mem::take(&mut deployment.paused).is_empty();
    let outdated = (deployment.completed_rollout)
        .filter(|id| deployment.is_restored && *id != deployment.latest_rollout);
    if was_paused {
        deployment.is_restored = false;
        txn.put(&DEPLOYMENTS, deployment.name.as_str(), &deployment);
    }
    // The backup's revision would take newer machines for altered ones, and set them back while they await their wave.
    if let Some(id) = outdated {
        rollouts::expire_for(txn, id, "machines may have got newer revisions since the backup");
        waiting.retain(|rollout| rollout.id != id);
    }
    waiting.retain(|rollout| !rollout.reason.is_empty());
    for rollout in &waiting {
        rollouts::resume_standing(txn, rollout.id, reason)?;
    }
    if was_paused || !waiting.is_empty() {
        txn.emit(
            "deployment.resumed",
            &deployment.name,
            [("reason", reason.to_owned())],
        );
    }
    // A resume may have completed the latest revision.
    let deployment = find(txn, &deployment.name, reason)?;
    match revision(txn, &deployment.name, deployment.latest).filter(|_| deployment.active(txn).is_none()) {
        Some(stopped) => revise_as_caller(txn, deployment, &stopped.spec, reason),
        None => Ok(()),
    }
}

fn retry(
    txn: &mut Txn<'_>,
    deployment: &Deployment,
    reason: &str,
    decision: Option<&PolicyDecision>,
) -> Result<(), Reject> {
    let open = own_rollouts(txn, deployment, decision)?;
    if !deployment.paused.is_empty() || deployment.active(txn).is_none() {
        let state = if deployment.paused.is_empty() {
            "stopped"
        } else {
            "paused"
        };
        return Err(Reject::new(Code::DeploymentHalted, [&deployment.name, &state]));
    }
    txn.emit(
        "deployment.retried",
        &deployment.name,
        [("reason", reason.to_owned())],
    );
    open.iter()
        .try_for_each(|rollout| rollouts::retry_standing(txn, rollout.id, reason).map(drop))
}

fn remove(txn: &mut Txn<'_>, deployment: &Deployment, reason: &str) -> Result<(), Reject> {
    crate::saved_data::on_deployment_removed(txn, &deployment.name)?;
    for rollout in deployment.rollouts(txn) {
        rollouts::expire_for(txn, rollout.id, "its deployment was removed");
    }
    for number in (deployment.latest.saturating_sub(limits::REVISIONS)..=deployment.latest)
        .chain([deployment.completed])
    {
        txn.delete(&REVISIONS, (Text(&deployment.name), number));
    }
    txn.delete(&DEPLOYMENTS, deployment.name.as_str());
    ownership::release(txn, ownership::Kind::Deployment, &deployment.name);
    txn.emit(
        "deployment.removed",
        &deployment.name,
        [("reason", reason.to_owned())],
    );
    Ok(())
}

/// Pauses every deployment, because machines may have got newer revisions since the backup.
pub(super) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for mut deployment in all(txn) {
        // Deliberate bug for the fault harness: a restored deployment goes on, and downgrades machines.
        if palyra_fault::planted("deployment-restore-continues") {
            let open = deployment.rollouts(txn);
            open.iter()
                .for_each(|rollout| drop(rollouts::resume_standing(txn, rollout.id, "")));
        } else {
            deployment.is_restored = true;
            txn.put(&DEPLOYMENTS, deployment.name.as_str(), &deployment);
            // Only a missing rollout could fail this.
            let _ = hold(txn, deployment, reason);
        }
    }
}
