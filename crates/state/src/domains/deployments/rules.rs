//! Applies the commands of deployments, and their reactions to rollouts, secrets and restores.

use prost::Message as _;

use super::{Action, Deployment, Pinned, Revision, Set, Spec, all, deployment, limits, revision};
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
use crate::rollouts::{self, Rollout, Selection, Standing, Start, State};
use crate::tables::{DEPLOYMENTS, REVISIONS, Text};
use crate::txn::Txn;
use crate::{access, check, ownership, shares, vault};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Set(command) => set(txn, command),
        Action::Pause(it) => pause(txn, find(txn, &it.name, &it.reason)?, &it.reason),
        Action::Resume(it) => {
            let found = find(txn, &it.name, &it.reason)?;
            resume(txn, found, &it.reason, it.policy_decision.as_deref())
        }
        Action::Retry(it) => {
            let found = find(txn, &it.name, &it.reason)?;
            retry(txn, &found, &it.reason, it.policy_decision.as_deref())
        }
        Action::Remove(it) => find(txn, &it.name, &it.reason).map(|found| remove(txn, &found, &it.reason)),
    }?;
    let count = u32::from(txn.has_news());
    Ok(Reply::Counted(Counted { count }))
}

fn find(r: &dyn Read, name: &str, reason: &str) -> Result<Deployment, Reject> {
    check::text("the reason", reason, REASON_MAX)?;
    deployment(r, name).ok_or_else(|| Reject::new(Code::NoSuchDeployment, [&check::quoted(name)]))
}

fn caller(txn: &Txn<'_>) -> Result<Principal, Reject> {
    Ok(access::owner::caller(txn)?.0)
}

fn content(r: &dyn Read, spec: &Spec) -> Result<Content, Reject> {
    let found = bundles::bundle(r, &spec.bundle, &spec.version).map(|it| it.content);
    found.ok_or_else(|| Reject::new(Code::NoSuchBundle, [&check::quoted(&spec.label())]))
}

/// The current versions of the secrets that the bundle's services use. A deployment of teams gets only theirs.
#[must_use]
pub fn pins(r: &dyn Read, spec: &Spec, content: &Content) -> Vec<Pinned> {
    let pin = |it: vault::Secret| {
        let (scope, set_at) = it
            .live()
            .map(|live| (live.binding.service.clone(), live.set_at))?;
        let scope = scope.filter(|scope| spec.teams.as_ref().is_none_or(|it| it.has(&scope.team)))?;
        content.secrets.contains(&scope.credential).then_some(Pinned {
            name: it.name,
            serial: it.serial,
            version: it.current,
            scope,
            set_at,
        })
    };
    let secrets = vault::secrets_of_bundle(r, &content.name).into_iter();
    secrets.filter_map(pin).collect()
}

fn validate(
    Set {
        name, spec, reason, ..
    }: &Set,
) -> Result<(), Reject> {
    check::text("the reason", reason, REASON_MAX)?;
    if !check::is_short_name(name) || name.len() > limits::NAME {
        let (name, most) = (check::quoted(name), limits::NAME);
        let cause = format_args!("{name} is not up to {most} lower-case letters, digits, '.', '_' and '-'");
        return Err(check::invalid("the name", &cause));
    } else if [bundles::AGENT, palyra_types::names::KEYS].contains(&spec.bundle.as_str()) {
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
    validate(command)?;
    let (name, spec) = (&command.name, &command.spec);
    let it = deployment(txn, name).unwrap_or_else(|| Deployment {
        name: name.clone(),
        bundle: spec.bundle.clone(),
        teams: spec.teams.clone(),
        ..Deployment::default()
    });
    if it.teams != spec.teams {
        let teams = it
            .teams
            .map_or("the whole fleet".to_owned(), |it| format!("the teams {it}"));
        return Err(Reject::new(Code::TeamsFixed, [name, &teams]));
    }
    if !bundles::is_visible(txn, spec.teams.as_ref(), &spec.bundle) {
        let [of, own] = [bundles::teams(txn, &spec.bundle), it.teams].map(Option::unwrap_or_default);
        let cause = format!("it belongs to {of}, so {own} could not see it");
        return Err(check::invalid("the bundle", &cause));
    }
    if it.bundle != spec.bundle {
        return Err(Reject::new(Code::DeploymentOfOtherBundle, [name, &it.bundle]));
    }
    if it.is_as(txn, spec) {
        return Ok(());
    } else if command.expected.is_some_and(|expected| expected != it.latest) {
        return Err(Reject::new(Code::DeploymentChanged, [name, &it.latest]));
    }
    // The next author keeps the settings that they leave out, and would install them with their own rights.
    let decision = command.policy_decision.as_deref();
    policy::check_continuation(txn, decision, format_args!("change deployment {name}"))?;
    revise_as_caller(txn, it, spec, &command.reason)
}

fn revise_as_caller(txn: &mut Txn<'_>, it: Deployment, spec: &Spec, reason: &str) -> Result<(), Reject> {
    let (author, mut others) = (caller(txn)?, all(txn));
    others.retain(|other| other.name != it.name);
    let own = others.iter().filter(|other| other.operator == author.operator);
    // A superseded rollout stays open until its running jobs end.
    let is_ending = |it: &&Rollout| {
        it.standing.is_some() && it.state() == State::Stopping && it.owner.operator == author.operator
    };
    let ending = rollouts::open(txn).iter().filter(is_ending).count();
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
    let pause = it.paused.clone();
    revise(txn, it, spec, author, reason, &pause)
}

/// Adds a revision, which supersedes the latest one unless that is complete.
fn revise(
    txn: &mut Txn<'_>,
    mut it: Deployment,
    spec: &Spec,
    author: Principal,
    reason: &str,
    pause: &str,
) -> Result<(), Reject> {
    let (content, name, number) = (content(txn, spec)?, it.name.clone(), it.latest + 1);
    let new = Revision {
        number,
        spec: spec.clone(),
        secrets: pins(txn, spec, &content),
        rollout_id: txn.new_id(&format!("deployment {name} {number}")),
        author,
        created_at: txn.now,
        completed_at: 0,
        reason: reason.to_owned(),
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
    if it.latest != it.completed {
        rollouts::expire_for(
            txn,
            it.latest_rollout,
            &format!("revision {number} has superseded it"),
        );
    }
    if let Some(oldest) = number
        .checked_sub(limits::REVISIONS)
        .filter(|oldest| *oldest != it.completed)
    {
        txn.delete(&REVISIONS, (Text(&name), oldest));
    }
    (it.latest, it.latest_rollout) = (number, new.rollout_id);
    (it.selector, it.operator) = (spec.selector.clone(), new.author.operator.clone());
    txn.put(&DEPLOYMENTS, name.as_str(), &it);
    txn.put(&REVISIONS, (Text(&name), number), &new);
    let start = Start {
        rollout_id: new.rollout_id,
        name: format!("{name}-r{number}"),
        ..spec.start(&content)
    };
    let of = Standing {
        deployment: name,
        revision: number,
        ..Standing::default()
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
pub(crate) fn on_complete(txn: &mut Txn<'_>, of: &Standing, rollout_id: Id) {
    let (name, number) = (of.deployment.as_str(), of.revision);
    let Some((mut it, mut done)) = deployment(txn, name).zip(revision(txn, name, number)) else {
        return;
    };
    if let Some(earlier) = it.completed_rollout.replace(rollout_id) {
        rollouts::expire_for(txn, earlier, &format!("revision {number} is complete"));
        if it.completed + limits::REVISIONS <= it.latest {
            txn.delete(&REVISIONS, (Text(name), it.completed));
        }
    }
    (it.completed, done.completed_at) = (number, txn.now);
    txn.put(&DEPLOYMENTS, name, &it);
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
    for it in all(txn).into_iter().filter(|it| it.bundle == bundle) {
        let Some((rollout, old)) = it.active(txn).zip(revision(txn, &it.name, it.latest)) else {
            continue;
        };
        if old.secrets == pins(txn, &old.spec, &content(txn, &old.spec)?) {
            continue;
        }
        let reason = format!("{} changed the secret {secret}", caller(txn)?);
        // If the spec has passed its waves before, the secret has caused the failures, and this may be the correction.
        let is_proved = || revision(txn, &it.name, it.completed).is_some_and(|done| done.spec == old.spec);
        let is_corrected = it.paused.is_empty() && rollout.new_failures() > 0 && is_proved();
        let pause = if rollout.awaits_nodes || is_corrected {
            ""
        } else {
            &rollout.reason
        };
        let author = Actor::Operator {
            name: rollout.owner.operator.clone(),
            fingerprint: Digest::of(b"rollout"),
        };
        txn.nested(&author, |txn| {
            rights::act_for(txn, Kind::Rollout, rollout.id);
            revise(txn, it, &old.spec, rollout.principal(txn), &reason, pause)
        })?;
    }
    Ok(())
}

fn pause(txn: &mut Txn<'_>, it: Deployment, reason: &str) -> Result<(), Reject> {
    let colon = if reason.is_empty() { "" } else { ": " };
    hold(txn, it, &format!("paused by {}{colon}{reason}", caller(txn)?))
}

fn hold(txn: &mut Txn<'_>, mut it: Deployment, reason: &str) -> Result<(), Reject> {
    if !it.paused.is_empty() {
        return Ok(());
    }
    reason.clone_into(&mut it.paused);
    txn.put(&DEPLOYMENTS, it.name.as_str(), &it);
    txn.emit("deployment.paused", &it.name, [("reason", reason.to_owned())]);
    let open = it.rollouts(txn);
    open.iter()
        .try_for_each(|it| rollouts::hold(txn, it.id, reason).map(drop))
}

/// The rollouts that the caller may set in motion. Each uses the rights of its author, so another person's earlier
/// revision is left as it is.
fn own_rollouts(
    txn: &Txn<'_>,
    it: &Deployment,
    decision: Option<&PolicyDecision>,
) -> Result<Vec<Rollout>, Reject> {
    let caller = caller(txn)?;
    let is_own = |it: &Rollout| Owner::of(&it.owner, it.created_at).yields_to(txn, &caller, true);
    if let Some(latest) = it.active(txn).filter(|it| !is_own(it)) {
        return Err(Reject::new(Code::DeploymentForeign, [&it.name, &latest.owner]));
    }
    policy::check_continuation(txn, decision, format_args!("continue deployment {}", it.name))?;
    Ok(it.rollouts(txn).into_iter().filter(is_own).collect())
}

fn resume(
    txn: &mut Txn<'_>,
    mut it: Deployment,
    reason: &str,
    decision: Option<&PolicyDecision>,
) -> Result<(), Reject> {
    let mut waiting = own_rollouts(txn, &it, decision)?;
    let was_paused = !std::mem::take(&mut it.paused).is_empty();
    let outdated = (it.completed_rollout).filter(|id| it.is_restored && *id != it.latest_rollout);
    if was_paused {
        it.is_restored = false;
        txn.put(&DEPLOYMENTS, it.name.as_str(), &it);
    }
    // The backup's revision would take newer machines for altered ones, and set them back while they await their wave.
    if let Some(id) = outdated {
        rollouts::expire_for(txn, id, "machines may have got newer revisions since the backup");
        waiting.retain(|it| it.id != id);
    }
    waiting.retain(|it| !it.reason.is_empty());
    for rollout in &waiting {
        rollouts::resume_standing(txn, rollout.id, reason)?;
    }
    if was_paused || !waiting.is_empty() {
        txn.emit("deployment.resumed", &it.name, [("reason", reason.to_owned())]);
    }
    // A resume may have completed the latest revision.
    let it = find(txn, &it.name, reason)?;
    match revision(txn, &it.name, it.latest).filter(|_| it.active(txn).is_none()) {
        Some(stopped) => revise_as_caller(txn, it, &stopped.spec, reason),
        None => Ok(()),
    }
}

fn retry(
    txn: &mut Txn<'_>,
    it: &Deployment,
    reason: &str,
    decision: Option<&PolicyDecision>,
) -> Result<(), Reject> {
    let open = own_rollouts(txn, it, decision)?;
    if !it.paused.is_empty() || it.active(txn).is_none() {
        let state = if it.paused.is_empty() { "stopped" } else { "paused" };
        return Err(Reject::new(Code::DeploymentHalted, [&it.name, &state]));
    }
    txn.emit("deployment.retried", &it.name, [("reason", reason.to_owned())]);
    open.iter()
        .try_for_each(|it| rollouts::retry_standing(txn, it.id, reason).map(drop))
}

fn remove(txn: &mut Txn<'_>, it: &Deployment, reason: &str) {
    for rollout in it.rollouts(txn) {
        rollouts::expire_for(txn, rollout.id, "its deployment was removed");
    }
    for number in (it.latest.saturating_sub(limits::REVISIONS)..=it.latest).chain([it.completed]) {
        txn.delete(&REVISIONS, (Text(&it.name), number));
    }
    txn.delete(&DEPLOYMENTS, it.name.as_str());
    ownership::release(txn, ownership::Kind::Deployment, &it.name);
    txn.emit("deployment.removed", &it.name, [("reason", reason.to_owned())]);
}

/// Pauses every deployment, because machines may have got newer revisions since the backup.
pub(super) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for mut it in all(txn) {
        // Deliberate bug for the fault harness: a restored deployment goes on, and downgrades machines.
        if palyra_fault::planted("deployment-restore-continues") {
            let open = it.rollouts(txn);
            open.iter()
                .for_each(|it| drop(rollouts::resume_standing(txn, it.id, "")));
        } else {
            it.is_restored = true;
            txn.put(&DEPLOYMENTS, it.name.as_str(), &it);
            // Only a missing rollout could fail this.
            let _ = hold(txn, it, reason);
        }
    }
}
