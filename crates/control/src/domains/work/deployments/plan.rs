//! [`Plan`]: which revision each node should get. The leader's loop, the previews and the status all ask it, so they
//! agree. The module `need` says what keeps a node from that revision.
//!
//! Invariant: a node gets the last completed revision until the latest one is running its last wave.

use std::sync::OnceLock;

use palyra_bundle::Report;
use palyra_state::deployments::{self, Deployment, Revision, Set};
use palyra_state::names::KEYS;
use palyra_state::policy::Principal;
use palyra_state::rollouts::{self, Candidate, Rollout, State, Target, TargetState};
use palyra_state::{Code, Id, Read, Reject, facts, nodes, teams};

use super::need::aim;
use super::wanted::Wanted;
use crate::components::evaluator::Evaluator;
pub(crate) use crate::components::evaluator::Scene;
use crate::control::Control;
use crate::domains::work::rollouts::selection::Matcher;
use crate::domains::work::rollouts::{preview, rights};

impl Control {
    pub(crate) fn scene<'a>(&self, view: &'a dyn Read, evaluator: &'a Evaluator) -> Scene<'a> {
        Scene {
            view,
            evaluator,
            now: self.now_ms(view),
            wall_ms: self.wall_time_estimate(),
            retry_ms: u64::try_from(self.timings().suspect_for.as_millis()).unwrap_or(u64::MAX),
            notice_ms: self.notice_ms(),
            blobs: self.blob_store(),
        }
    }
}

/// A revision with its rollout.
pub(super) struct Release {
    pub(super) wanted: Wanted,
    pub(super) rollout: Rollout,
}

impl Release {
    /// The node's part in the rollout. A node that is no target yet gets a pending one.
    pub(super) fn target(&self, view: &dyn Read, device_id: Id) -> Target {
        rollouts::target(view, self.rollout.id, device_id).unwrap_or(Target {
            device_id,
            ..Target::default()
        })
    }
}

/// Another deployment of the same bundle.
struct Rival {
    /// Its name, as the caller may see it.
    name: String,
    matcher: Matcher,
    /// Its rollouts that have begun, with their selectors.
    begun: Vec<(Matcher, Rollout)>,
}

impl Rival {
    fn new(view: &dyn Read, deployment: Deployment) -> Rival {
        let whole = view.whole();
        let begun = deployment
            .rollouts(whole)
            .into_iter()
            .filter(|rollout| rollout.has_begun);
        Rival {
            begun: begun
                .map(|rollout| (Matcher::of(&rollouts::selection(whole, rollout.id)), rollout))
                .collect(),
            matcher: Matcher::new(&deployment.selector, deployment.teams.as_ref()),
            name: teams::shown(view.teams(), deployment.teams.as_ref(), deployment.name),
        }
    }

    fn could_change(&self, view: &dyn Read, evaluator: &Evaluator, id: Id) -> bool {
        if !self.matcher.matches(view, id) {
            return false;
        }
        self.begun
            .iter()
            .filter(|(matcher, _)| matcher.matches(view, id))
            .filter_map(|(_, rollout)| rights::decide(view, evaluator, rollout, &rollout.principal(view), id))
            .any(|(_, decision)| decision.allowed)
    }
}

/// A deployment with the revisions that can reach nodes.
pub(crate) struct Plan {
    pub(super) deployment: Deployment,
    pub(super) latest: Release,
    /// The last completed revision, if that is another one and has not been stopped.
    earlier: Option<Release>,
    rivals: Vec<Rival>,
    /// The selectors of the deployments of owners' choices, unless this is one.
    of_choices: Vec<Matcher>,
    /// The number and the rollout of each stored revision, the oldest first. Read on first use, as revisions are large.
    history: OnceLock<Vec<(u32, Id)>>,
}

impl Plan {
    /// Fails if the latest revision is not stored.
    pub(crate) fn of(view: &dyn Read, deployment: Deployment) -> Result<Plan, Reject> {
        let Some(revision) = deployments::revision(view, &deployment.name, deployment.latest) else {
            let missing = format!("{} with the revision {}", deployment.name, deployment.latest);
            return Err(Reject::new(Code::NoSuchDeployment, [&missing]));
        };
        // The rollout of a stopped revision is deleted for its age.
        let rollout = rollouts::rollout(view, deployment.latest_rollout).unwrap_or_else(|| Rollout {
            state: State::Cancelled.into(),
            ..Rollout::default()
        });
        let wanted = Wanted::new(view, revision);
        Ok(Plan::with(view, deployment, Release { wanted, rollout }))
    }

    fn with(view: &dyn Read, deployment: Deployment, latest: Release) -> Plan {
        let mut open = deployment.rollouts(view).into_iter();
        let completed = open.find(|rollout| rollout.is_complete() && rollout.id != latest.rollout.id);
        let earlier = completed.and_then(|rollout| {
            let wanted = Wanted::new(view, deployments::revision_of(view, &rollout)?);
            Some(Release { wanted, rollout })
        });
        // A deployment that the caller may not see is a rival too. A team cannot hold back one of the whole fleet.
        let has_teams = latest.wanted.revision.spec.teams.is_some();
        let all = deployments::all(view.whole());
        let of_choices = all
            .iter()
            .filter(|other| other.bundle == KEYS && deployment.bundle != KEYS)
            .filter(|other| has_teams || other.teams.is_none())
            .map(|other| Matcher::new(&other.selector, other.teams.as_ref()))
            .collect();
        let rivals = all
            .into_iter()
            .filter(|other| other.bundle == deployment.bundle && other.name != deployment.name)
            .filter(|other| has_teams || other.teams.is_none())
            .map(|other| Rival::new(view, other))
            .collect();
        Plan {
            deployment,
            latest,
            earlier,
            rivals,
            of_choices,
            history: OnceLock::new(),
        }
    }

    /// The plan of a rollout's deployment; `None` for any other rollout.
    pub(crate) fn behind(view: &dyn Read, rollout: &Rollout) -> Option<Plan> {
        let deployment = deployments::deployment(view, &rollout.standing.as_ref()?.deployment)?;
        Plan::of(view, deployment).ok()
    }

    /// The plan as it would be after `set`, which may create the deployment.
    pub(crate) fn draft(view: &dyn Read, set: &Set, author: Principal) -> Plan {
        let mut deployment = deployments::deployment(view, &set.name).unwrap_or_default();
        deployment.name.clone_from(&set.name);
        deployment.bundle.clone_from(&set.spec.bundle);
        deployment.latest += 1;
        let revision = Revision {
            number: deployment.latest,
            spec: set.spec.clone(),
            ..Revision::default()
        };
        let mut wanted = Wanted::new(view, revision);
        wanted.revision.secrets = deployments::pins(view, &set.spec, &wanted.content);
        let rollout = preview::rollout_of(&set.spec.start(&wanted.content), author, 0);
        Plan::with(view, deployment, Release { wanted, rollout })
    }

    /// Makes this the plan after a resume by `caller`.
    pub(super) fn resume(&mut self, caller: Principal) {
        self.deployment.paused.clear();
        let Release { wanted, rollout } = &mut self.latest;
        if rollout.state() >= State::Stopping {
            *rollout = preview::rollout_of(&wanted.revision.spec.start(&wanted.content), caller, 0);
        }
    }

    /// The rollouts of the revisions before `number`, the newest first.
    pub(super) fn rollouts_before(&self, view: &dyn Read, number: u32) -> impl Iterator<Item = Id> {
        let history = self.history.get_or_init(|| {
            let revisions = deployments::revisions(view, &self.deployment.name);
            revisions
                .iter()
                .map(|revision| (revision.number, revision.rollout_id))
                .collect()
        });
        history
            .iter()
            .rev()
            .filter(move |(older, _)| *older < number)
            .map(|(_, id)| *id)
    }

    /// The rollout's revision, if it is for this node. The earlier one is only for nodes that the latest selects too.
    pub(super) fn release_for(&self, view: &dyn Read, rollout: &Rollout, id: Id) -> Option<&Release> {
        if !self.latest.wanted.matcher.matches(view, id) {
            return None;
        }
        if rollout.id == self.latest.rollout.id {
            return Some(&self.latest);
        }
        self.earlier
            .as_ref()
            .filter(|earlier| earlier.rollout.id == rollout.id && earlier.wanted.matcher.matches(view, id))
    }

    /// Whether a node has an audience but no signed choices yet, and a deployment will bring it some. Until then it may
    /// trust only its owner's key, and a job would pause the deployment or use up its tries.
    pub(super) fn awaits_choices(&self, view: &dyn Read, id: Id) -> bool {
        if self.of_choices.is_empty() {
            return false;
        }
        let reported = nodes::reported_facts(view, id);
        // A node that has only just connected has not said yet whether it has an audience.
        if reported.values.is_empty() {
            return true;
        }
        let is_selected = self
            .of_choices
            .iter()
            .any(|matcher| matcher.matches(view.whole(), id));
        let has_bundle = reported.bundles().any(|(name, _)| name == self.deployment.bundle);
        // A machine that cannot use one of its choices reports only their state, but trusts their keys.
        let has_choices = reported.bundles().any(|(name, _)| name == KEYS)
            || reported
                .states()
                .any(|(name, state)| name == KEYS && Report::parse(state).highest.is_some());
        is_selected && reported.values.contains_key(facts::AUDIENCE) && !has_choices && !has_bundle
    }

    /// Another deployment that could change the node. One that is not approved or not allowed there blocks nothing.
    pub(super) fn rival(&self, view: &dyn Read, evaluator: &Evaluator, id: Id) -> Option<&str> {
        let found = self
            .rivals
            .iter()
            .find(|rival| rival.could_change(view, evaluator, id))?;
        Some(&found.name)
    }

    /// Why the last completed revision serves no late node and repairs none; `None` if it does, or is the latest.
    pub(super) fn gap(&self) -> Option<String> {
        let number = self.deployment.completed;
        let reason = self
            .earlier
            .as_ref()
            .map_or("stopped", |earlier| &earlier.rollout.reason);
        let is_superseded = number != 0 && number != self.deployment.latest;
        let is_idle = is_superseded && !reason.is_empty() && self.deployment.paused.is_empty();
        is_idle.then(|| format!("revision {number} no longer serves late nodes ({reason})"))
    }

    /// Whether the node should get the deployment's other revision first, or instead.
    pub(crate) fn must_wait(&self, view: &dyn Read, rollout: &Rollout, target: &Target) -> bool {
        let Some(Release { rollout: earlier, .. }) = &self.earlier else {
            return false;
        };
        let latest = &self.latest.rollout;
        let goes_straight = latest.state() == State::Running && latest.is_in_last_wave();
        if rollout.id == earlier.id {
            return goes_straight;
        }
        if goes_straight || target.tries > 0 || earlier.state() != State::Running {
            return false;
        }
        match rollouts::target(view, earlier.id, target.device_id) {
            Some(earlier_target) => earlier_target.state() <= TargetState::Running,
            None => self.release_for(view, earlier, target.device_id).is_some(),
        }
    }

    /// Adds a deployment's findings to a target that is about to start.
    pub(crate) fn judge(
        &self,
        view: &dyn Read,
        evaluator: &Evaluator,
        rollout: &Rollout,
        candidate: &mut Candidate,
    ) {
        let id = candidate.device_id;
        let Some(release) = self.release_for(view, rollout, id) else {
            candidate.is_unselected = true;
            return;
        };
        candidate.has_conflict = self.rival(view, evaluator, id).is_some();
        let config = release.wanted.config(view, id).ok();
        let Some((config, _)) = config.filter(|_| !self.awaits_choices(view, id)) else {
            candidate.is_unconfigured = true;
            return;
        };
        let config = config.digest();
        let reported = release.wanted.reported(view, id);
        candidate.is_current = release.wanted.matches(&reported, &config)
            && self
                .outweighing_failure(view, release, &release.target(view, id), &reported)
                .is_none();
        candidate.aim = aim(rollout, &config);
    }
}
