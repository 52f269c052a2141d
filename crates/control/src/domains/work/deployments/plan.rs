//! [`Plan`]: which revision each node should get, and what keeps it from that. The leader's loop, the previews and the
//! status all ask this module, so they agree.
//!
//! Invariants: a node gets the last completed revision until the latest one is running its last wave; a node has a
//! revision only if its own facts say so; a revision is tried a bounded number of times on each node.

use palyra_bundle::{Config, Rules};
use palyra_state::bundles::{self, Content};
use palyra_state::deployments::{self, Deployment, Pinned, Revision, Set, limits};
use palyra_state::policy::Principal;
use palyra_state::rollouts::{self, Candidate, Readiness, Rollout, State, Target, TargetState, reasons};
use palyra_state::teams;
use palyra_state::{Digest, Id, Read, nodes, vault};

use crate::components::evaluator::Evaluator;
pub(crate) use crate::components::evaluator::Scene;
use crate::control::Control;
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::selection::{Matcher, trusted_name};
use crate::domains::work::rollouts::{preview, rights};

/// Each retry waits this many times longer than the one before it.
const BACKOFF: u64 = 4;

impl Control {
    pub(crate) fn scene<'a>(&self, view: &'a dyn Read, evaluator: &'a Evaluator) -> Scene<'a> {
        Scene {
            view,
            evaluator,
            now: self.now_ms(view),
            wall_ms: self.wall_time_estimate(),
            retry_ms: u64::try_from(self.timings().suspect_for.as_millis()).unwrap_or(u64::MAX),
            notice_ms: self.notice_ms(),
        }
    }
}

/// A revision with its bundle. It never changes.
pub(crate) struct Wanted {
    pub(super) revision: Revision,
    /// Empty if the bundle was removed, which it can be once the revision is stopped.
    pub(super) content: Content,
    rules: Rules,
    matcher: Matcher,
}

impl Wanted {
    pub(super) fn new(view: &dyn Read, revision: Revision) -> Wanted {
        let spec = &revision.spec;
        let content = bundles::bundle(view, &spec.bundle, &spec.version)
            .unwrap_or_default()
            .content;
        Wanted {
            rules: Rules::decode(&content.settings),
            matcher: Matcher::new(&spec.selector, spec.teams.as_ref()),
            content,
            revision,
        }
    }

    /// The node's configuration, and the secrets in it.
    ///
    /// Errors: what the node lacks, and how to supply it.
    pub(super) fn config(&self, view: &dyn Read, id: Id) -> Result<(Config, Vec<&Pinned>), String> {
        let (spec, mut pins) = (&self.revision.spec, Vec::new());
        let needs_labels = !spec.overrides.is_empty() || !self.content.secrets.is_empty();
        let machine = needs_labels.then(|| vault::Recipient::of(view, id));
        let machine = machine.unwrap_or_default();
        let mut config = Config {
            settings: spec.settings_of(id, &machine.labels),
            ..Config::default()
        };
        if let Some(name) = self.rules.missing(&config.settings) {
            return Err(format!(
                "no value of the setting {name} applies; run `palyra deployment set NAME --set {name}=VALUE`"
            ));
        }
        for credential in &self.content.secrets {
            // The present scope must allow it too, so that an admin's change takes effect at once.
            let is_own = |it: &&Pinned| {
                it.scope.credential == *credential
                    && it.scope.reaches(&machine)
                    && vault::may_hold(view, (&it.name, it.serial), &spec.bundle, &machine).is_some()
            };
            let pin = self.revision.secrets.iter().find(is_own).ok_or_else(|| {
                format!(
                    "no secret for the credential {credential} matches the operator labels; an admin labels the \
                     node, or runs `palyra secret set NAME --bundle {} --credential {credential} --label NAME=VALUE{}`",
                    spec.bundle,
                    spec.teams.as_ref().map_or("", |_| " --team TEAM")
                )
            })?;
            let (name, version) = (&pin.name, pin.version);
            let source = palyra_bundle::source(name, pin.serial, pin.set_at);
            let is_live = vault::secret(view, name)
                .is_some_and(|it| it.version(version).is_some_and(|it| it.destroyed_at == 0));
            if !is_live && !self.reported(view, id).report.secrets.contains(&source) {
                return Err(format!(
                    "version {version} of the secret {name} is destroyed; an admin sets a new one"
                ));
            }
            config.secrets.insert(credential.clone(), source);
            pins.push(pin);
        }
        Ok((config, pins))
    }

    pub(super) fn reported(&self, view: &dyn Read, id: Id) -> Reported {
        Reported::of(view, id, &self.revision.spec.bundle)
    }

    /// Whether the node has this revision with the configuration that has this digest.
    fn is_on(&self, view: &dyn Read, id: Id, config: &str) -> bool {
        let Reported { version, report } = self.reported(view, id);
        version == self.revision.spec.version.parse().ok() && report.config == config && !report.is_altered
    }
}

/// See [`Target::aim`].
fn aim(it: &Rollout, config: &str) -> u64 {
    let retries = it.standing.as_ref().map_or(0, |of| of.retries);
    let [a, b, c, d, e, f, g, h, ..] = Digest::of(format!("{config} {retries}").as_bytes()).to_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// What a selected node needs to have a revision.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// It has the revision.
    Nothing,
    /// Its turn has not come, or its job is running.
    Patience,
    /// It should get another turn now.
    Turn,
    /// It gets another turn later, after a failure or because it is cordoned.
    Time,
    /// It has failed before the revision was complete, so only an operator retries it.
    Decision,
    /// It has used all its tries.
    Retry,
    /// It cannot get the revision, for this cause.
    Help(String),
    /// This other deployment selects it too.
    Settlement(String),
}

type Claims = Vec<(Matcher, Rollout)>;

/// A deployment with the revisions that can reach nodes.
pub(crate) struct Plan {
    pub(super) it: Deployment,
    pub(super) latest: (Wanted, Rollout),
    /// The last completed revision, if that is another one and has not been stopped.
    earlier: Option<(Wanted, Rollout)>,
    /// The other deployments of the bundle: each one's selector, and its rollouts that have begun with theirs.
    rivals: Vec<(String, Matcher, Claims)>,
}

impl Plan {
    pub(crate) fn of(view: &dyn Read, it: Deployment) -> Plan {
        let latest = deployments::revision(view, &it.name, it.latest).unwrap_or_default();
        let deleted = || Rollout {
            state: State::Cancelled.into(),
            ..Rollout::default()
        };
        let rollout = rollouts::rollout(view, it.latest_rollout).unwrap_or_else(deleted);
        Plan::with(view, it, (Wanted::new(view, latest), rollout))
    }

    fn with(view: &dyn Read, it: Deployment, latest: (Wanted, Rollout)) -> Plan {
        let earlier = it
            .rollouts(view)
            .into_iter()
            .find(|it| it.is_complete() && it.id != latest.1.id);
        let load = |it: Rollout| Some((Wanted::new(view, deployments::revision_of(view, &it)?), it));
        // A deployment that the caller may not see is a rival too. A team cannot hold back one of the whole fleet.
        let (whole, others) = (view.whole(), deployments::all(view.whole()).into_iter());
        let rivals = others.filter(|other| other.bundle == it.bundle && other.name != it.name);
        let has_teams = latest.0.revision.spec.teams.is_some();
        let rivals = rivals.filter(|other| has_teams || other.teams.is_none());
        let claims = |other: Deployment| {
            let begun = other.rollouts(whole).into_iter().filter(|it| it.has_begun);
            let begun = begun.map(|it| (Matcher::of(&rollouts::selection(whole, it.id)), it));
            (
                teams::shown(view.teams(), other.teams.as_ref(), other.name),
                Matcher::new(&other.selector, other.teams.as_ref()),
                begun.collect(),
            )
        };
        Plan {
            earlier: earlier.and_then(load),
            rivals: rivals.map(claims).collect(),
            it,
            latest,
        }
    }

    /// The plan of a rollout's deployment; `None` for any other rollout.
    pub(crate) fn behind(view: &dyn Read, it: &Rollout) -> Option<Plan> {
        Some(Plan::of(
            view,
            deployments::deployment(view, &it.standing.as_ref()?.deployment)?,
        ))
    }

    /// The plan as it would be after `set`.
    pub(crate) fn draft(view: &dyn Read, set: &Set, author: Principal) -> Plan {
        let mut it = deployments::deployment(view, &set.name).unwrap_or_default();
        (it.name, it.bundle, it.latest) = (set.name.clone(), set.spec.bundle.clone(), it.latest + 1);
        let mut wanted = Wanted::new(
            view,
            Revision {
                spec: set.spec.clone(),
                ..Revision::default()
            },
        );
        wanted.revision.secrets = deployments::pins(view, &set.spec, &wanted.content);
        let rollout = preview::rollout_of(&set.spec.start(&wanted.content), author, 0);
        Plan::with(view, it, (wanted, rollout))
    }

    /// Makes this the plan after a resume by `caller`.
    pub(super) fn resume(&mut self, caller: Principal) {
        self.it.paused.clear();
        if self.latest.1.state() >= State::Stopping {
            self.latest.1 = preview::rollout_of(
                &self.latest.0.revision.spec.start(&self.latest.0.content),
                caller,
                0,
            );
        }
    }

    fn wanted_by(&self, it: &Rollout) -> Option<&Wanted> {
        let mut both = [&self.latest].into_iter().chain(&self.earlier);
        both.find(|(_, own)| own.id == it.id).map(|(wanted, _)| wanted)
    }

    /// Whether the rollout is for this node. The earlier revision is only for nodes that the latest one selects too.
    pub(crate) fn selects(&self, view: &dyn Read, it: &Rollout, id: Id) -> bool {
        let is_earlier = it.id != self.latest.1.id;
        self.latest.0.matcher.matches(view, id)
            && (!is_earlier || self.wanted_by(it).is_some_and(|it| it.matcher.matches(view, id)))
    }

    /// Another deployment that could change the node. One that is not approved or not allowed there blocks nothing.
    fn rival(&self, view: &dyn Read, evaluator: &Evaluator, id: Id) -> Option<&str> {
        let reaches = |(matcher, it): &(Matcher, Rollout)| {
            let decided = || rights::decide(view, evaluator, it, &it.principal(view), id);
            matcher.matches(view, id) && decided().is_some_and(|it| it.1.allowed)
        };
        let mut all = self.rivals.iter();
        let found = all.find(|(_, matcher, claims)| matcher.matches(view, id) && claims.iter().any(reaches));
        found.map(|(name, ..)| name.as_str())
    }

    /// Why the last completed revision serves no late node and repairs none; `None` if it does, or is the latest.
    pub(super) fn gap(&self) -> Option<String> {
        let (number, reason) = (
            self.it.completed,
            self.earlier.as_ref().map_or("stopped", |it| &it.1.reason),
        );
        let is_idle =
            ![0, self.it.latest].contains(&number) && !reason.is_empty() && self.it.paused.is_empty();
        is_idle.then(|| format!("revision {number} no longer serves late nodes ({reason})"))
    }

    /// Whether the node should get the deployment's other revision first, or instead.
    pub(crate) fn must_wait(&self, view: &dyn Read, it: &Rollout, target: &Target) -> bool {
        let (Some((_, earlier)), (_, latest)) = (&self.earlier, &self.latest) else {
            return false;
        };
        let goes_straight = latest.state() == State::Running && latest.is_in_last_wave();
        if it.id == earlier.id {
            return goes_straight;
        }
        let is_due = || match rollouts::target(view, earlier.id, target.device_id) {
            Some(own) => own.state() <= TargetState::Running,
            None => self.selects(view, earlier, target.device_id),
        };
        !goes_straight && target.tries == 0 && earlier.state() == State::Running && is_due()
    }

    /// Adds a deployment's findings to a target that is about to start.
    pub(crate) fn judge(
        &self,
        view: &dyn Read,
        evaluator: &Evaluator,
        it: &Rollout,
        candidate: &mut Candidate,
    ) {
        let id = candidate.device_id;
        let Some(wanted) = self.wanted_by(it).filter(|_| self.selects(view, it, id)) else {
            return candidate.is_unselected = true;
        };
        candidate.has_conflict = self.rival(view, evaluator, id).is_some();
        match wanted.config(view, id).map(|(config, _)| config.digest()) {
            Ok(config) => {
                (candidate.is_current, candidate.aim) = (wanted.is_on(view, id, &config), aim(it, &config))
            }
            Err(_) => candidate.is_unconfigured = true,
        }
    }

    /// What a node needs from a rollout whose turn it has had. It needs nothing once the rollout is not for it.
    pub(crate) fn need_after_turn(&self, scene: &Scene<'_>, it: &Rollout, target: &Target) -> Need {
        let (view, id) = (scene.view, target.device_id);
        let has_newer = || {
            let newer = rollouts::target(view, self.latest.1.id, id).filter(|_| it.id != self.latest.1.id);
            newer.is_some_and(|it| it.tries > 0)
        };
        let wanted = self
            .wanted_by(it)
            .filter(|_| !target.is_superseded && !has_newer());
        match wanted
            .filter(|_| self.selects(view, it, id))
            .map(|wanted| self.need(scene, (wanted, it), target))
        {
            Some(Need::Nothing) | None => Need::Nothing,
            Some(_) if trusted_name(view, id).is_none() => Need::Nothing,
            Some(need) => need,
        }
    }

    /// What a selected node needs. A node that is no target yet has a default one with its id.
    pub(super) fn need(&self, scene: &Scene<'_>, (wanted, it): (&Wanted, &Rollout), target: &Target) -> Need {
        let (view, id) = (scene.view, target.device_id);
        if let Some(rival) = self.rival(view, scene.evaluator, id) {
            return Need::Settlement(rival.to_owned());
        }
        let config = match wanted.config(view, id) {
            Ok((config, _)) => config.digest(),
            Err(cause) => return Need::Help(cause),
        };
        let is_unchecked = target.state() == TargetState::Running || target.reason == reasons::CHECK_FAILED;
        // Deliberate bug for the fault harness: a job's success counts for good, whatever the node reports later.
        let is_assumed =
            target.state() == TargetState::Succeeded && palyra_fault::planted("deployment-drift-ignored");
        if is_assumed || (wanted.is_on(view, id, &config) && !is_unchecked) {
            return Need::Nothing;
        } else if target.state() == TargetState::Running {
            return Need::Patience;
        } else if let Some(obstacle) = obstacle(scene, wanted, it, id) {
            return obstacle;
        }
        let has_waited = |factor: u64| {
            scene.now
                >= target
                    .ended_at
                    .saturating_add(scene.retry_ms.saturating_mul(factor))
        };
        // Deliberate bug for the fault harness: a node is tried without end.
        let is_spent =
            target.tries_at_aim >= limits::TRIES && !palyra_fault::planted("deployment-retries-unbounded");
        match target.state() {
            TargetState::Pending => Need::Patience,
            _ if target.is_failure() && !it.is_complete() => Need::Decision,
            _ if target.aim != aim(it, &config) || target.is_forgiven(scene.now) => Need::Turn,
            TargetState::Succeeded if !has_waited(1) => Need::Time,
            _ if is_spent => Need::Retry,
            TargetState::Skipped | TargetState::Succeeded => Need::Turn,
            _ if has_waited(BACKOFF.pow(target.tries_at_aim.clamp(1, limits::TRIES) - 1)) => Need::Turn,
            _ => Need::Time,
        }
    }
}

/// What the node needs before a turn could start a job on it.
fn obstacle(scene: &Scene<'_>, wanted: &Wanted, it: &Rollout, id: Id) -> Option<Need> {
    let node = nodes::node(scene.view, id)?;
    let (_, decision) = rights::decide(scene.view, scene.evaluator, it, &it.principal(scene.view), id)?;
    let cause = match rollouts::readiness(scene.view, it, &node, wanted.content.declares(&it.pace.check)) {
        _ if !decision.allowed => format!(
            "the access policy denies it to {0}; see `palyra policy explain --as {0} --capability bundle.install \
             --node NODE`",
            it.owner
        ),
        Readiness::Ready | Readiness::Busy => return None,
        Readiness::Skipped(reasons::CORDONED) => return Some(Need::Time),
        _ if node.capability(&it.capability).is_none() => {
            "the machine trusts no signer of bundles; its owner lists one in /etc/palyra/trusted-keys.toml"
                .to_owned()
        }
        _ => format!(
            "the machine does not offer the check {}, or that declares files",
            it.pace.check
        ),
    };
    Some(Need::Help(cause))
}
