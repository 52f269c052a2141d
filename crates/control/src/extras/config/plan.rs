//! Makes the plan for a request, by applying each object to a draft of the state in the order of their dependencies.
//!
//! Planning continues after a problem, so that one response has all of them. An obstacle is a problem that stops only
//! the write, such as a role that is too low for a change. A dry run with only obstacles also returns its changes, so
//! that an operator can look for drift. Invariant: a plan with a problem of either kind has no steps and no digest.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use palyra_proto::config::v1 as wire;
use palyra_proto::config::v1::object::Spec;
use palyra_state::access::{self, Operator};
use palyra_state::config::{self, Draft, Step};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::ownership::{self, Kind, Owned};
use palyra_state::rights::permissions::{CONFIGURE, RESULTS};
use palyra_state::rights::{self, areas};
use palyra_state::teams::{Lens, Teams};
use palyra_state::{Actor, Class, Code, Digest, Fingerprint, Id, Read, Reject, deployments, limits};
use prost::Message as _;

use super::export::current;
use super::object_name;
use super::prepare::{self, Context, FollowUp, Prepared};
use crate::base::error::Error;
use crate::base::refusals::with_names;
use crate::base::{convert, selector};
use crate::control::handle::Handle;

/// The fields that the state machine's refusals mean by their first argument.
const FIELDS: [(&str, &str); 16] = [
    ("--ephemeral", "ephemeral_ms"),
    ("--ttl", "ttl_ms"),
    ("--uses", "uses"),
    ("a label", "labels"),
    ("a model's name", "models"),
    ("model", "model"),
    ("project", "project"),
    ("the list of members", "members"),
    ("the list of models", "models"),
    ("the longest validity", "max_timebox_ms"),
    ("the name", "name"),
    ("the policy", "text"),
    ("the recovery window", "recovery_ms"),
    ("the time to start within", "start_within_ms"),
    ("the timeout", "timeout_ms"),
    ("the URL", "url"),
];

/// The kinds of object that can belong to a team.
const OF_TEAMS: [Kind; 4] = [Kind::Deployment, Kind::EnrolmentKey, Kind::Labels, Kind::Schedule];

/// The outcome of planning.
pub(super) struct Plan {
    /// The response of a dry run.
    pub(super) response: wire::ApplyConfigResponse,
    /// The steps of the log entry.
    pub(super) steps: Vec<Step>,
    /// For each of the response's changes, the work that follows it.
    pub(super) follow_ups: Vec<Option<FollowUp>>,
}

/// An object as the state knows it.
struct Subject {
    kind: Kind,
    /// The object's name; for labels, the device id.
    name: String,
    /// The names of the labels.
    labels: Vec<String>,
}

impl Subject {
    /// The names of the object's ownership records.
    fn parts(&self) -> Vec<String> {
        match Id::parse(&self.name).filter(|_| self.kind == Kind::Labels) {
            Some(id) => self
                .labels
                .iter()
                .map(|label| ownership::label_name(id, label))
                .collect(),
            None => vec![self.name.clone()],
        }
    }

    fn current(&self, view: &dyn Read) -> Option<wire::Object> {
        current(view, self.kind, &self.name, &self.labels)
    }
}

/// Why an object cannot be applied, and the position of the object that it repeats.
type Failure = (Error, Option<u32>);

struct Planner<'a> {
    context: Context<'a>,
    draft: Draft<'a>,
    /// The teams to which the caller is limited. Everything that the plan says comes from [`Planner::seen`].
    teams: Option<Teams>,
    /// Whether the caller may read every object, and so may learn how it differs from the request.
    may_export: bool,
    request: &'a wire::ApplyConfigRequest,
    /// The ownership names that the request has, each with its object's position.
    declared: BTreeMap<(Kind, String), u32>,
    changes: Vec<(wire::Change, Option<FollowUp>)>,
    problems: Vec<wire::Problem>,
    obstacles: Vec<wire::Problem>,
    /// An admin, as whom the draft runs the steps that are denied to the caller.
    admin: OnceCell<Option<Actor>>,
    steps: Vec<Step>,
}

/// The order in which objects are applied. An object may depend on those with a lower rank.
fn rank(spec: &Spec) -> u8 {
    match spec {
        Spec::AccessPolicy(_) => 0,
        Spec::WorkerPolicy(_) | Spec::DevicePolicy(_) | Spec::Egress(_) => 1,
        // The four-eyes rule refuses a new key that approves, but a cluster may have one from before the rule.
        Spec::ApprovalPolicy(it) if it.four_eyes => 4,
        Spec::ApprovalPolicy(_) => 2,
        Spec::EnrolmentKey(_) => 3,
        Spec::Provider(_) | Spec::Project(_) | Spec::Labels(_) => 5,
        Spec::Budget(_) => 6,
        Spec::Schedule(_) | Spec::Receiver(_) | Spec::Deployment(_) => 7,
    }
}

fn any_admin(view: &dyn Read) -> Option<Actor> {
    let admin = access::operators(view)
        .into_iter()
        .find(Operator::is_lasting_admin)?;
    Some(Actor::Operator {
        name: admin.name,
        fingerprint: Fingerprint::ZERO,
    })
}

/// Plans a request whose set has a valid name. It may block.
pub(super) fn make(
    handle: &Handle,
    view: &dyn Read,
    actor: &Actor,
    mut request: wire::ApplyConfigRequest,
    wall_ms: u64,
) -> Plan {
    let mut objects: Vec<_> = (0u32..).zip(std::mem::take(&mut request.objects)).collect();
    // The order of the request must not change the plan, or its digest.
    objects.sort_by_cached_key(|(_, object)| {
        object
            .spec
            .as_ref()
            .map(|spec| (rank(spec), prepare::subject(spec)))
    });
    let now = handle.now_ms(view);
    let mut planner = Planner {
        context: Context {
            handle,
            actor,
            may_set_receivers: rights::may(view, actor, CONFIGURE.on(areas::RECEIVERS)),
            reason: format!("configuration set {}", request.set),
            now,
            wall_ms,
            evaluator: OnceCell::new(),
        },
        draft: Draft::new(view.whole(), now, actor),
        teams: view.teams().cloned(),
        may_export: view.teams().is_none() && rights::may(view, actor, RESULTS),
        request: &request,
        declared: BTreeMap::new(),
        changes: Vec::new(),
        problems: Vec::new(),
        obstacles: Vec::new(),
        admin: OnceCell::new(),
        steps: Vec::new(),
    };
    for (index, object) in objects {
        planner.object(index, object);
    }
    // After a problem, the draft lacks changes that a removal may depend on.
    let prunable = if planner.problems.is_empty() {
        planner.prune()
    } else {
        Vec::new()
    };
    planner.finish(prunable)
}

impl Planner<'_> {
    /// The draft as the caller may see it.
    fn seen(&self) -> Box<dyn Read + '_> {
        let whole: &dyn Read = &self.draft;
        match self.teams.clone() {
            Some(teams) => Box::new(Lens::new(whole, teams)),
            None => Box::new(whole),
        }
    }

    /// Whether the caller may see the object that an ownership record is about.
    fn shows(&self, owned: &Owned) -> bool {
        let (name, labels) = match owned.label() {
            Some((device_id, label)) => (device_id.to_string(), vec![label.to_owned()]),
            None => (owned.name.clone(), Vec::new()),
        };
        self.teams.is_none()
            || (OF_TEAMS.contains(&owned.kind())
                && current(&*self.seen(), owned.kind(), &name, &labels).is_some())
    }

    fn object(&mut self, index: u32, object: wire::Object) {
        let mut change = wire::Change {
            index: Some(index),
            ..wire::Change::default()
        };
        let Some(spec) = object.spec else {
            let next = "set one of the object's fields; a newer kind needs a newer cluster";
            let error = Error::invalid("kind", "it is missing or unknown", next);
            return self.conclude(change, Err((error, None)));
        };
        let (kind, name) = prepare::subject(&spec);
        (change.kind, change.name) = (kind.as_str().to_owned(), name.clone());
        let outcome = self.declare(index, kind, name, &spec).and_then(|subject| {
            self.set(&subject, spec, &mut change)
                .map_err(|error| (error, None))
        });
        self.conclude(change, outcome);
    }

    /// Notes that the request has this object, which keeps it from being pruned. Fails if it has it twice.
    fn declare(&mut self, index: u32, kind: Kind, name: String, spec: &Spec) -> Result<Subject, Failure> {
        if let (Some(teams), Actor::Operator { name, .. }) = (&self.teams, self.context.actor)
            && !OF_TEAMS.contains(&kind)
        {
            return Err((Reject::new(Code::NotForTeams, [name, teams]).into(), None));
        }
        let mut subject = Subject {
            kind,
            name,
            labels: Vec::new(),
        };
        if let Spec::Labels(it) = spec {
            subject.labels = it.labels.keys().map(|label| label.trim().to_owned()).collect();
            let found = prepare::node_of(&*self.seen(), &it.node);
            if found.is_err() {
                self.declare_revoked(index, it.node.trim(), &subject.labels);
            }
            subject.name = found.map_err(|error| (error, None))?.to_string();
        }
        for part in subject.parts() {
            let twice = || Reject::new(Code::ObjectTwice, [&config::describe(kind, &part)]).into();
            if let Some(first) = self
                .declared
                .insert((kind, part.clone()), index)
                .filter(|it| *it != index)
            {
                return Err((twice(), Some(first)));
            }
        }
        Ok(subject)
    }

    /// Keeps the labels of a skipped, revoked device from being pruned. They apply again if it pairs again.
    fn declare_revoked(&mut self, index: u32, node: &str, labels: &[String]) {
        let mut devices = identity::devices_by_name(&self.draft, node, None, limits::PAGE_MAX);
        devices.extend(Id::parse(node).and_then(|id| identity::device(&self.draft, id)));
        for device in devices.iter().filter(|it| it.status() == DeviceStatus::Revoked) {
            for label in labels {
                let part = ownership::label_name(device.id, label);
                self.declared.insert((Kind::Labels, part), index);
            }
        }
    }

    fn set(
        &mut self,
        subject: &Subject,
        spec: Spec,
        change: &mut wire::Change,
    ) -> Result<Option<FollowUp>, Error> {
        let (kind, mut release) = (subject.kind, Vec::new());
        let owners = subject.parts().into_iter();
        let owners = owners.filter_map(|part| ownership::owned(&self.draft, kind, &part));
        for owned in owners.filter(|owned| owned.set != self.request.set && self.shows(owned)) {
            let object = config::describe(kind, &object_name(&self.draft, &owned).name);
            if !self.request.adopt {
                return Err(Reject::new(Code::ObjectOwned, [&object, &owned.set]).into());
            }
            change.warnings.push(format!(
                "{object} leaves the set {}, and no set will prune it",
                owned.set
            ));
            release.push(owned.name);
        }
        let prepared = self.context.set(&*self.seen(), &subject.name, spec)?;
        let follow_up = self.attempt(subject, prepared, release, false, change)?;
        let warnings = prepare::warnings(&*self.seen(), kind, &subject.name, self.context.now);
        change.warnings.extend(warnings);
        if kind == Kind::Deployment {
            change.revision = deployments::deployment(&self.draft, &subject.name).map_or(0, |it| it.latest);
        }
        Ok(follow_up)
    }

    /// Applies a command to the draft, and adds it to the plan if it changes the object. Describes that in `change`.
    fn attempt(
        &mut self,
        subject: &Subject,
        prepared: Prepared,
        release: Vec<String>,
        prunes: bool,
        change: &mut wire::Change,
    ) -> Result<Option<FollowUp>, Error> {
        let mut step = Step {
            kind: subject.kind.into(),
            name: subject.name.clone(),
            expected: config::version(&self.draft, subject.kind, &subject.name),
            prunes,
            release,
            change: prepared.change,
        };
        change.warnings.extend(prepared.warnings);
        change.notes = prepared.notes;
        if let Some(error) = prepared.obstacle {
            self.obstacles.push(self.problem(change, (error, None)));
        }
        let before = subject.current(&self.draft);
        let differs = |after: &dyn Read, has_news: bool| {
            let after = has_news.then(|| subject.current(after))?;
            // Setting an equal schedule or project also changes its owner, or readmits members to its memory.
            let is_exact = !matches!(subject.kind, Kind::Schedule | Kind::Project);
            (is_exact || after != before || !prepared.hidden.is_empty()).then_some(after)
        };
        if let Some(after) = self.run(&step, change, differs)? {
            let action = match (&before, prunes) {
                (_, true) => "remove",
                (None, false) => "create",
                (Some(_), false) => "update",
            };
            action.clone_into(&mut change.action);
            (change.before, change.after, change.hidden) = (before, after, prepared.hidden);
            self.steps.push(step);
            return Ok(prepared.follow_up);
        }
        if step.release.is_empty() {
            "unchanged".clone_into(&mut change.action);
        } else {
            (step.change, step.prunes) = (None, false);
            self.run(&step, change, |_, _| Some(()))?;
            "release".clone_into(&mut change.action);
            (change.before, change.after) = (before.clone(), before);
            self.steps.push(step);
        }
        Ok(None)
    }

    /// Runs a step on the draft as the caller. A denied step runs again as an admin, to find out whether it changes
    /// anything. If it does, the denial is an obstacle. The caller learns only what an export shows.
    fn run<T>(
        &mut self,
        step: &Step,
        change: &wire::Change,
        keep: impl Fn(&dyn Read, bool) -> Option<T>,
    ) -> Result<Option<T>, Reject> {
        let set = self.request.set.as_str();
        let denial = match self.draft.attempt(self.context.actor, set, step, &keep) {
            Err(reject) if reject.class() == Class::Denied && self.may_export => reject,
            other => return other,
        };
        let admin = self.admin.get_or_init(|| any_admin(&self.draft)).as_ref();
        let Some(Ok(kept)) = admin.map(|admin| self.draft.attempt(admin, set, step, &keep)) else {
            return Err(denial);
        };
        // A receiver may differ in the secrets that were not compared, so an apply must not report it as unchanged.
        if kept.is_some() || step.kind() == Kind::Receiver {
            self.obstacles.push(self.problem(change, (denial.into(), None)));
        }
        Ok(kept)
    }

    /// Plans the removal of what the set created and the request lacks. Without `prune`, only returns their names.
    fn prune(&mut self) -> Vec<wire::ObjectName> {
        let mut lacking = ownership::all_owned(&self.draft);
        lacking.retain(|it| {
            let is_declared = self.declared.contains_key(&(it.kind(), it.name.clone()));
            it.set == self.request.set && !is_declared && self.shows(it)
        });
        if !self.request.prune {
            return lacking.iter().map(|it| object_name(&self.draft, it)).collect();
        }
        let mut subjects = BTreeMap::<(Kind, String), Vec<String>>::new();
        for owned in &lacking {
            let name = owned
                .label()
                .map_or_else(|| owned.name.clone(), |(id, _)| id.to_string());
            let labels = subjects.entry((owned.kind(), name)).or_default();
            labels.extend(owned.label().map(|(_, label)| label.to_owned()));
        }
        // In reverse, so that a budget goes before its project.
        for ((kind, name), labels) in subjects.into_iter().rev() {
            let device_id = Id::parse(&name).filter(|_| kind == Kind::Labels);
            let mut change = wire::Change {
                kind: kind.as_str().to_owned(),
                name: device_id.map_or_else(|| name.clone(), |id| selector::name_or_id(&self.draft, id)),
                ..wire::Change::default()
            };
            let prepared = self.context.prune(&*self.seen(), kind, &name, &labels);
            let subject = Subject { kind, name, labels };
            let release = if prepared.change.is_none() {
                subject.parts()
            } else {
                Vec::new()
            };
            let outcome = self.attempt(&subject, prepared, release, true, &mut change);
            self.conclude(change, outcome.map_err(|error| (error, None)));
        }
        Vec::new()
    }

    /// Adds a change to the plan, or its problem.
    fn conclude(&mut self, mut change: wire::Change, outcome: Result<Option<FollowUp>, Failure>) {
        match outcome {
            Ok(follow_up) => self.changes.push((change, follow_up)),
            Err((Error::Rejected(reject), _))
                if reject.kind() == Code::ConfigNodeMissing && self.request.skip_missing_nodes =>
            {
                "skipped".clone_into(&mut change.action);
                change.warnings = vec![reject.message()];
                self.changes.push((change, None));
            }
            Err((Error::Rejected(reject), _)) if self.lacks_refused_project(&reject) => {}
            Err(failure) => self.problems.push(self.problem(&change, failure)),
        }
    }

    fn problem(&self, change: &wire::Change, (error, other_index): Failure) -> wire::Problem {
        let field = field_of(&error, &change.kind);
        let error = match error {
            Error::Rejected(reject) => {
                let reject = reject.naming_credential(&self.draft, self.context.actor.credential());
                with_names(&*self.seen(), reject).into()
            }
            other => other,
        };
        wire::Problem {
            index: change.index,
            kind: change.kind.clone(),
            name: convert::cut(&change.name),
            field,
            error: Some(convert::detail(&error, 0)),
            other_index,
        }
    }

    /// Whether a project is missing only because the request's own project has a problem, which is already reported.
    fn lacks_refused_project(&self, reject: &Reject) -> bool {
        let (Code::NotConfigured, [kind, name]) = (reject.kind(), reject.args.as_slice()) else {
            return false;
        };
        let is_named = |it: &wire::Problem| it.kind == *kind && it.name == name.trim_matches('"');
        kind == "project" && self.problems.iter().any(is_named)
    }

    fn finish(mut self, prunable: Vec<wire::ObjectName>) -> Plan {
        let mut response = wire::ApplyConfigResponse {
            set: self.request.set.clone(),
            ..wire::ApplyConfigResponse::default()
        };
        if self.problems.is_empty() && (self.obstacles.is_empty() || self.request.dry_run) {
            response.prunable = prunable;
        } else {
            self.changes.clear();
        }
        self.problems.append(&mut self.obstacles);
        if self.problems.is_empty() {
            response.digest = self.digest();
        } else {
            self.problems
                .sort_by_key(|problem| problem.index.unwrap_or(u32::MAX));
            // A step that is denied twice, with its command and as a release alone, is one problem.
            self.problems.dedup();
            self.steps.clear();
        }
        self.changes
            .sort_by_key(|(change, _)| change.index.unwrap_or(u32::MAX));
        let (changes, follow_ups) = self.changes.into_iter().unzip();
        (response.changes, response.problems) = (changes, self.problems);
        Plan {
            response,
            steps: self.steps,
            follow_ups,
        }
    }

    /// Hashes what the plan shows of each change, and the versions that it starts from. Commands are left out, because
    /// they hold the time and new keys. So are warnings, whose counts move.
    fn digest(&self) -> String {
        let mut bytes = self.request.set.encode_length_delimited_to_vec();
        let changes = self.changes.iter().map(|(change, _)| change);
        for change in changes.filter(|it| it.before.is_some() || it.after.is_some()) {
            let shown = wire::Change {
                index: None,
                warnings: Vec::new(),
                ..change.clone()
            };
            bytes.extend(shown.encode_length_delimited_to_vec());
        }
        for step in &self.steps {
            bytes.extend(step.expected.to_bytes());
            bytes.extend(step.release.join("\n").encode_length_delimited_to_vec());
        }
        Digest::of(&bytes).to_string()
    }
}

/// The field of an object of this kind that an error is about; empty if it is unknown.
fn field_of(error: &Error, kind: &str) -> String {
    let reject = match error {
        Error::Invalid { field: "policy", .. } => return "text".to_owned(),
        Error::Invalid { field, .. } => return (*field).to_owned(),
        Error::Rejected(reject) => reject,
        _ => return String::new(),
    };
    let argument = |at: usize| reject.args.get(at).map_or("", String::as_str);
    match (reject.kind(), kind) {
        (Code::KeyCannotChange, _) if ["ttl", "ephemeral"].contains(&argument(1)) => {
            return format!("{}_ms", argument(1));
        }
        (Code::KeyCannotChange, _) => argument(1),
        (Code::ConfigNodeMissing, "labels") => "node",
        (Code::ConfigNodeMissing, "deployment") => "overrides",
        (Code::NoSuchBundle | Code::DeploymentOfOtherBundle, _) => "bundle",
        (Code::ConfigNodeMissing, _) if argument(0).contains("no node matches") => "selector",
        (Code::ConfigNodeMissing, _) => "device_id",
        (Code::BadKeyName, _) => "name",
        (Code::NoSuchCapability, _) => "capability",
        (Code::NotConfigured, "project") => "members",
        (Code::NotConfigured, "budget") if argument(0) == "operator" => "principal",
        _ => FIELDS
            .iter()
            .find(|(told, _)| *told == argument(0))
            .map_or("", |(_, field)| field),
    }
    .to_owned()
}
