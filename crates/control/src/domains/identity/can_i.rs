//! [`Inquiry`]: takes a credential through the steps that decide what it may do, without doing anything.
//!
//! Each step calls the code that enforces it. `palyra can-i` and `palyra policy explain` both get their answers here.

use palyra_policy::Action;
use palyra_proto::access::v1 as wire;
use palyra_state::names::{BUNDLE_CAPABILITIES, INSTALL};
use palyra_state::policy::Resource;
use palyra_state::rights::permissions::DEPLOY;
use palyra_state::rights::{Permission, Right, Rights, TRUSTED_LABELS};
use palyra_state::rollouts::Selection;
use palyra_state::{
    Actor, Code, Fingerprint, Id, Read, Reject, access, approvals, backup, bundles, ports, teams,
};

use crate::base::caller::{Access, ForTeams};
use crate::base::selector::name_or_id;
use crate::components::evaluator::{Evaluator, Usage};
use crate::domains::work::rollouts::selection::selected;

/// The steps of a decision, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Credential,
    Right,
    Team,
    Ownership,
    Policy,
    Approval,
}

impl Step {
    fn as_str(self) -> &'static str {
        match self {
            Step::Credential => "credential",
            Step::Right => "right",
            Step::Team => "team",
            Step::Ownership => "ownership",
            Step::Policy => "policy",
            Step::Approval => "approval",
        }
    }
}

/// The outcome of an [`Inquiry`].
pub(crate) enum Answer {
    /// No step refuses. The text says what may still narrow the right, and may be empty.
    Allowed(String),
    /// A second person must agree, for the reason in the text.
    NeedsApproval(String),
    Refused(Refusal),
}

/// The refusal of one step.
pub(crate) struct Refusal {
    pub(crate) step: Step,
    pub(crate) reason: String,
    reject: Reject,
}

impl Step {
    /// Returns a function that turns an enforcer's rejection into this step's refusal.
    fn refusal(self) -> impl Fn(Reject) -> Refusal {
        move |reject| Refusal {
            step: self,
            reason: reject.message(),
            reject,
        }
    }
}

impl Answer {
    pub(crate) fn into_wire(self) -> wire::RightDecision {
        let decision = |decision: &str, step: Option<Step>, reason| wire::RightDecision {
            decision: decision.to_owned(),
            step: step.map(Step::as_str).unwrap_or_default().to_owned(),
            reason,
            ..wire::RightDecision::default()
        };
        match self {
            Answer::Allowed(note) => decision("allowed", None, note),
            Answer::NeedsApproval(reason) => decision("needs_approval", Some(Step::Approval), reason),
            Answer::Refused(refusal) => wire::RightDecision {
                code: refusal.reject.code(),
                next: refusal.reject.next(),
                ..decision("refused", Some(refusal.step), refusal.reason)
            },
        }
    }
}

/// Finds the credential of an operator (`ann`) or of a token (`ann/ci`).
pub(crate) fn find_credential(view: &dyn Read, text: &str) -> Result<Rights, Reject> {
    let (name, token) = text.split_once('/').unwrap_or((text, ""));
    let operator =
        access::operator(view, name).filter(|found| found.status() == access::OperatorStatus::Active);
    let operator = operator.ok_or_else(|| Reject::new(Code::NoSuchOperator, [&name]))?;
    if token.is_empty() {
        return Ok(Rights::of_record(view, operator, Fingerprint::ZERO));
    }
    let mut tokens = access::tokens(view, Some(name)).into_iter();
    let found = tokens.find(|(_, found)| found.name == token);
    let (key, _) = found.ok_or_else(|| Reject::new(Code::NoSuchToken, [&token, &name]))?;
    Ok(Rights::of_record(view, operator, key))
}

/// A credential about which questions are asked.
pub(crate) struct Inquiry<'a> {
    /// The state as the asker may see it.
    pub(crate) view: &'a dyn Read,
    pub(crate) evaluator: &'a Evaluator,
    pub(crate) rights: &'a Rights,
    /// The machine that the questions are about, if any.
    pub(crate) node: Option<Id>,
    pub(crate) now: u64,
}

impl Inquiry<'_> {
    /// Whether the credential is admitted to a call. The call's handler may still refuse its objects.
    pub(crate) fn about_call(&self, access: Access) -> Answer {
        match self.admit(access.permission, access.teams) {
            Ok(()) => Answer::Allowed(String::new()),
            Err(refusal) => Answer::Refused(refusal),
        }
    }

    /// Whether the credential has a right: on one object, or else on any.
    pub(crate) fn about_right(&self, right: Right, object: Option<&str>, is_for_teams: bool) -> Answer {
        let steps = || {
            self.before_policy(right, object, is_for_teams)?;
            let note = self.policy(right, object)?;
            Ok(self
                .approval(right, object)
                .map_or(Answer::Allowed(note), Answer::NeedsApproval))
        };
        steps().unwrap_or_else(Answer::Refused)
    }

    /// The steps that come before the access policy.
    pub(crate) fn before_policy(
        &self,
        right: Right,
        object: Option<&str>,
        is_for_teams: bool,
    ) -> Result<(), Refusal> {
        let permission = Permission::of(right);
        let for_teams = if is_for_teams {
            ForTeams::View
        } else {
            ForTeams::Closed
        };
        self.admit(object.map_or(permission, |name| permission.on(name)), for_teams)?;
        if right == Right::Jobs && object.is_some_and(|name| BUNDLE_CAPABILITIES.contains(&name)) {
            self.admit(DEPLOY.on_all(), for_teams)?;
        }
        self.team_of_node()?;
        match (right, object) {
            (Right::Deploy, Some(bundle)) => self.team_of_bundle(bundle),
            (Right::Push, Some(bundle)) => {
                let view = self.view.whole();
                let decided = bundles::check_name_for_teams(view, self.rights, bundle);
                decided.map_err(Step::Team.refusal())?;
                let owner = bundles::check_owner(view, &self.actor(), bundle);
                owner.map(drop).map_err(Step::Ownership.refusal())
            }
            _ => Ok(()),
        }
    }

    fn actor(&self) -> Actor {
        Actor::Operator {
            name: self.rights.operator().name.clone(),
            fingerprint: self.rights.credential(),
        }
    }

    fn admit(&self, permission: Permission<'_>, teams: ForTeams) -> Result<(), Refusal> {
        let view = self.view.whole();
        self.check_credential(view).map_err(Step::Credential.refusal())?;
        let decided = Access::decide(view, self.rights, permission, teams);
        decided.map_err(|reject| {
            let step = if reject.kind() == Code::NotForTeams {
                Step::Team
            } else {
                Step::Right
            };
            step.refusal()(reject.naming_credential(view, self.rights.credential()))
        })
    }

    fn check_credential(&self, view: &dyn Read) -> Result<(), Reject> {
        let operator = self.rights.operator();
        backup::check_open_to(view, &operator.name)?;
        operator.check_access(self.now)?;
        match self.rights.token() {
            Some(_) => access::check_token(view, self.rights.credential(), &operator.name, self.now),
            None => Ok(()),
        }
    }

    fn team_of_node(&self) -> Result<(), Refusal> {
        let Some((id, own)) = self.node.zip(self.rights.teams()) else {
            return Ok(());
        };
        teams::check_device(self.view.whole(), Some(&own), id).map_err(|reject| Refusal {
            reason: format!(
                "the machine {} is not in the teams {own}",
                name_or_id(self.view, id)
            ),
            ..Step::Team.refusal()(reject)
        })
    }

    fn team_of_bundle(&self, bundle: &str) -> Result<(), Refusal> {
        // The asker's view hides whether another team has a bundle of this name.
        let exists = bundles::owner(self.view, bundle).is_some();
        if !exists || bundles::is_visible(self.view.whole(), self.rights.teams().as_ref(), bundle) {
            return Ok(());
        }
        Err(Refusal {
            reason: format!("the bundle {bundle} belongs to another team"),
            ..Step::Team.refusal()(Reject::new(Code::NoSuchBundle, [&bundle]))
        })
    }

    /// Asks the access policy. Without a machine, one that it allows is enough. Returns a note for the asker.
    fn policy(&self, right: Right, object: Option<&str>) -> Result<String, Refusal> {
        if right == Right::Label && !self.rights.may(self.view, TRUSTED_LABELS) {
            return match self.evaluator.in_force() {
                true => Err(Step::Policy.refusal()(Reject::new(Code::LabelNeedsAdmin, []))),
                false => Ok("except where a service's secret relies on the label or the name".to_owned()),
            };
        }
        let (action, name) = match (right, object) {
            _ if !self.evaluator.in_force() => return Ok(String::new()),
            (Right::Deploy, _) => (Action::Invoke, INSTALL),
            (Right::Jobs, Some(name)) => (Action::Invoke, name),
            (Right::Runs, Some(name)) => (Action::Run, name),
            (Right::Connect, Some(name)) => (Action::Connect, name),
            (Right::Jobs | Right::Runs | Right::Connect, None) => {
                let noun = right.object_noun().unwrap_or_default();
                return Ok(format!("the access policy decides for each {noun}"));
            }
            _ => return Ok(String::new()),
        };
        self.judge_machines(&Usage {
            principal: self.rights.principal(self.view),
            action,
            name: name.to_owned(),
        })
    }

    fn judge_machines(&self, usage: &Usage) -> Result<String, Refusal> {
        let machines = match self.node {
            Some(id) => vec![id],
            None => {
                let all = Selection {
                    teams: self.rights.teams(),
                    ..Selection::default()
                };
                selected(self.view, &all).map(|(id, _)| id).collect()
            }
        };
        let mut allowed = 0;
        let mut first_denial = None;
        for node in machines.iter().filter_map(|id| Resource::of(self.view, *id)) {
            let decision = self.evaluator.decide(usage, &node);
            if decision.allowed {
                allowed += 1;
            } else if first_denial.is_none() {
                first_denial = Some((node.name, decision.reason()));
            }
        }
        match first_denial {
            Some((node, reason)) if allowed == 0 => Err(self.denial(usage, &node, &reason)),
            Some(_) => Ok(format!(
                "only on {allowed} of {} machines; the access policy refuses work and revisions that reach the others",
                machines.len()
            )),
            None if allowed == 0 => {
                Ok("no machine has connected, so the access policy was not asked".to_owned())
            }
            None => Ok(String::new()),
        }
    }

    fn denial(&self, usage: &Usage, node: &str, reason: &str) -> Refusal {
        let (verb, flag) = match usage.action {
            Action::Run => ("run", "--tool"),
            Action::Connect => ("connect to", "--port"),
            _ => ("invoke", "--capability"),
        };
        let place = if self.node.is_some() { node } else { "any machine" };
        let request = format!("{verb} {} on {place}", usage.name);
        let flags = format!("{flag} {} --node {node}", usage.name);
        let version = self.evaluator.version;
        let reject = Reject::new(
            Code::AccessDenied,
            [&version, &usage.principal, &request, &reason, &flags],
        );
        Step::Policy.refusal()(reject)
    }

    /// The reason why a second person must agree, if one must.
    pub(crate) fn approval(&self, right: Right, object: Option<&str>) -> Option<String> {
        match right {
            Right::Runs => {
                Some("each run needs an approval, unless an earlier decision covers it".to_owned())
            }
            Right::Deploy => approvals::rollout_needs_approval(self.view, 0, true)
                .then(|| "each revision waits for a second person".to_owned()),
            Right::Connect => {
                let who = self.rights.principal(self.view);
                let needed =
                    ports::approval_for(self.view, &who, self.node.unwrap_or_default(), object?, self.now);
                needed.err().map(|reject| reject.message())
            }
            _ => None,
        }
    }
}
