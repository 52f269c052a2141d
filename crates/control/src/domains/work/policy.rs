//! Handlers that set, dry-run, remove, read and explain the Cedar access policy.
//!
//! A policy text is validated before it is proposed. These calls are authorised by rights only, not by the policy.

pub(crate) mod enforce;
mod replay;

use palyra_policy::{Action, Decision, Policy};
use palyra_proto::policy::v1 as wire;
use palyra_state::names::INSTALL;
use palyra_state::policy::{self, Resource, Revision};
use palyra_state::rights::permissions::{CONFIGURE, READ};
use palyra_state::rights::{self, Right, Rights, areas};
use palyra_state::{Actor, Code, Digest, Id, Read, Reject, Reply, identity, limits};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector;
use crate::components::evaluator::{Evaluator, Usage};
use crate::control::{Control, Written};
use crate::domains::identity::can_i::{Inquiry, find_credential};

/// The maximum number of warnings in one response.
const WARNINGS: usize = 32;

const _: () = assert!(palyra_policy::TEXT_MAX == limits::POLICY_TEXT);

impl Control {
    /// Returns the current access policy or an earlier version. Fails with [`Code::NoAccessPolicy`].
    pub async fn get_access_policy(
        &self,
        _caller: &Caller,
        request: wire::GetAccessPolicyRequest,
    ) -> Result<wire::GetAccessPolicyResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let newest = policy::head(&view).version;
        let (version, which) = match request.version {
            0 => (newest, "in force".to_owned()),
            version => (version, format!("of version {version}")),
        };
        let found = policy::revision(&view, version).filter(|found| !found.text.is_empty());
        let found = found.ok_or_else(|| Reject::new(Code::NoAccessPolicy, [&which]))?;
        let policy = wire::PolicyVersion {
            text: found.text.clone(),
            ..version_info(found, newest)
        };
        Ok(wire::GetAccessPolicyResponse {
            policy: Some(policy),
            read: Some(read),
        })
    }

    /// Lists the retained policy versions, newest first, without their texts.
    pub async fn list_policy_versions(
        &self,
        _caller: &Caller,
        request: wire::ListPolicyVersionsRequest,
    ) -> Result<wire::ListPolicyVersionsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let newest = policy::head(&view).version;
        let versions = policy::history(&view).into_iter().rev();
        Ok(wire::ListPolicyVersionsResponse {
            versions: versions.map(|found| version_info(found, newest)).collect(),
            read: Some(read),
        })
    }

    /// Returns the Cedar schema that this replica validates policies against.
    #[allow(clippy::unused_async, reason = "all calls have one shape")]
    pub async fn get_policy_schema(
        &self,
        _caller: &Caller,
        _request: wire::GetPolicySchemaRequest,
    ) -> Result<wire::GetPolicySchemaResponse, Error> {
        Ok(wire::GetPolicySchemaResponse {
            schema: palyra_policy::SCHEMA.to_owned(),
        })
    }

    /// Validates an access policy and activates it, or in a dry run replays the journal against it.
    ///
    /// Fails with [`Error::Invalid`] for an invalid policy, or with [`Code::AccessPolicyChanged`].
    pub async fn set_access_policy(
        &self,
        caller: &Caller,
        request: wire::SetAccessPolicyRequest,
    ) -> Result<wire::SetAccessPolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = policy::Set {
            text: text_of(&request.text),
            expected_version: request.expected_version,
            reason: request.reason,
        };
        self.barrier().await?;
        let (text, dry_run) = (command.text.clone(), request.dry_run);
        let now = self.replica().look(|state| self.now_ms(state));
        let evaluated = self.evaluate(move |view, in_force| {
            let (policy, warnings) = checked(view, &text)?;
            Ok::<_, Error>(wire::SetAccessPolicyResponse {
                version: in_force.version,
                rules: policy.rule_count() as u32,
                warnings,
                replay: dry_run.then(|| replay::replay(view, &Evaluator::new(0, Some(Ok(policy))), now)),
                write: None,
            })
        });
        let mut response = evaluated.await?;
        if !dry_run {
            let written = self.propose(request_id, caller.actor(), command).await?;
            response.version = self.version_of(&written)?;
            response.write = Some(written.info);
        } else if let Some(expected) = command
            .expected_version
            .filter(|expected| *expected != response.version)
        {
            return Err(Reject::new(Code::AccessPolicyChanged, [&response.version, &expected]).into());
        }
        Ok(response)
    }

    /// Removes the access policy without evaluating it, so that a bad policy can always be removed.
    ///
    /// Fails with [`Code::NoAccessPolicy`] or [`Code::AccessPolicyChanged`].
    pub async fn remove_access_policy(
        &self,
        caller: &Caller,
        request: wire::RemoveAccessPolicyRequest,
    ) -> Result<wire::RemoveAccessPolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = policy::Remove {
            expected_version: request.expected_version,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::RemoveAccessPolicyResponse {
            version: self.version_of(&written)?,
            write: Some(written.info),
        })
    }

    pub(crate) fn version_of(&self, written: &Written) -> Result<u64, Error> {
        match &written.reply {
            Reply::PolicySet(set) => Ok(set.version),
            _ => Err(self.unexpected_reply("a change of a policy")),
        }
    }

    /// Returns the policy decision for a hypothetical job or run.
    ///
    /// Fails unless exactly one capability or tool is named, and for an unknown principal or node.
    pub async fn explain_policy(
        &self,
        caller: &Caller,
        request: wire::ExplainPolicyRequest,
    ) -> Result<wire::ExplainPolicyResponse, Error> {
        let (_, read) = self.read(request.read).await?;
        let actor = caller.actor();
        let explained = self.evaluate(move |view, evaluator| explain(view, evaluator, &actor, &request));
        Ok(wire::ExplainPolicyResponse {
            read: Some(read),
            ..explained.await?
        })
    }
}

fn version_info(revision: Revision, newest: u64) -> wire::PolicyVersion {
    let digest = Digest::of(revision.text.as_bytes()).to_string();
    let (status, sha256) = match revision.text.as_str() {
        "" => ("removal", String::new()),
        _ if revision.version == newest => ("active", digest),
        _ => ("superseded", digest),
    };
    wire::PolicyVersion {
        version: revision.version,
        status: status.to_owned(),
        text: String::new(),
        sha256,
        set_at_ms: revision.set_at,
        set_by: revision.set_by,
        reason: revision.reason,
    }
}

/// Returns a policy's text as it is stored, whichever editor saved it.
pub(crate) fn text_of(typed: &str) -> String {
    typed.trim_start_matches('\u{feff}').replace("\r\n", "\n")
}

/// Like [`validate`], with the error that a caller gets.
pub(crate) fn checked(view: &dyn Read, text: &str) -> Result<(Policy, Vec<String>), Error> {
    let next = "correct it; `palyra policy schema` shows what rules can name";
    validate(view, text).map_err(|cause| Error::invalid("policy", cause, next))
}

/// Parses a policy and returns it with its warnings. Also checks that the entities that it names exist, because a
/// `forbid` rule with a misspelt name would have no effect.
fn validate(view: &dyn Read, text: &str) -> Result<(Policy, Vec<String>), String> {
    let policy = Policy::parse(text)?;
    let mut warnings = policy.validate()?;
    for (kind, id) in policy.entities() {
        let entity = format!("{kind}::{:?}", format!("{id:.130}"));
        let known = match kind.as_str() {
            "Node" => match Id::parse(&id).filter(|parsed| parsed.to_string() == id) {
                Some(id) => identity::device(view, id).is_some(),
                None => {
                    return Err(format!(
                        "{entity} needs a whole device id in capitals; for a name, use resource.name"
                    ));
                }
            },
            "Operator" | "Token" if id.contains('/') != (kind == "Token") => {
                return Err(format!(
                    r#"{entity} never matches; write Operator::"NAME" or Token::"OPERATOR/NAME""#
                ));
            }
            "Operator" | "Token" => {
                find_credential(view, &id).is_ok_and(|found| found.principal(view).to_string() == id)
            }
            _ => true,
        };
        if !known {
            warnings.push(format!("{entity} matches nothing in this cluster today"));
        }
    }
    warnings.truncate(WARNINGS);
    Ok((policy, warnings))
}

/// Validates a policy, and returns its warnings. If it is a new one, they include what it would have denied.
pub(crate) fn warnings(view: &dyn Read, text: &str, now: u64) -> Result<Vec<String>, Error> {
    let ((parsed, mut warnings), head) = (checked(view, text)?, policy::head(view));
    if policy::revision(view, head.version).is_none_or(|it| it.text != text) {
        let denied = replay::replay(view, &Evaluator::new(0, Some(Ok(parsed))), now).denied;
        warnings.extend((denied > 0).then(|| {
            let next = "palyra policy set -f FILE --dry-run";
            format!("this policy would have denied {denied} of the last week's requests: {next}")
        }));
    }
    Ok(warnings)
}

/// Resolves the credential of an explain request. Only an admin may ask about another operator's tokens.
fn asked_credential(view: &dyn Read, actor: &Actor, text: &str) -> Result<Rights, Reject> {
    let own = Rights::of_actor(view, actor).ok_or_else(|| Reject::new(Code::NoSuchOperator, [actor]))?;
    if text.is_empty() {
        return Ok(own);
    }
    let name = &own.operator().name;
    let needed = match text.split_once('/') {
        Some((owner, _)) if owner != name => CONFIGURE.on(areas::ACCESS),
        // A caller with teams learns of no other operator.
        None if view.teams().is_some() && text != name => {
            return Err(Reject::new(Code::NoSuchOperator, [&text]));
        }
        _ => READ,
    };
    rights::decide(view, &own, needed)
        .map_err(|reject| reject.naming_credential(view, actor.credential()))?;
    find_credential(view, text)
}

fn action_of(request: &wire::ExplainPolicyRequest) -> Result<(Action, String), Error> {
    match (
        request.capability.trim(),
        request.tool.trim(),
        request.port.trim(),
    ) {
        (name, "", "") if !name.is_empty() => Ok((Action::Invoke, name.to_owned())),
        ("", name, "") if !name.is_empty() => Ok((Action::Run, name.to_owned())),
        ("", "", name) if !name.is_empty() => Ok((Action::Connect, name.to_lowercase())),
        _ => Err(Error::invalid(
            "capability",
            "a request has either a capability or a tool, or else a port",
            "name one of them",
        )),
    }
}

/// The reason why a step other than the access policy stops this usage, if one does.
fn other_obstacle(inquiry: &Inquiry<'_>, usage: &Usage, is_allowed: bool) -> Option<String> {
    if usage.principal.is_read_only() {
        return Some("the role viewer may only read, whatever a policy permits".to_owned());
    }
    if !is_allowed {
        return None;
    }
    let (right, is_for_teams) = match usage.action {
        Action::Run => (Right::Runs, false),
        Action::Connect => (Right::Connect, true),
        _ => (Right::Jobs, true),
    };
    let name = Some(usage.name.as_str());
    let mut checked = inquiry.before_policy(right, name, is_for_teams);
    if usage.name == INSTALL {
        // The policy sees this capability for a deployment too.
        checked = checked.or_else(|_| inquiry.before_policy(Right::Deploy, None, true));
    }
    match checked {
        Err(refusal) => Some(refusal.reason),
        Ok(()) if right == Right::Connect => inquiry.approval(right, name),
        Ok(()) => None,
    }
}

fn explain(
    view: &dyn Read,
    evaluator: &Evaluator,
    actor: &Actor,
    request: &wire::ExplainPolicyRequest,
) -> Result<wire::ExplainPolicyResponse, Error> {
    let (action, name) = action_of(request)?;
    let no_node = |cause| Error::invalid("node", cause, "name a node: `palyra node ls`");
    let node_id = match request.node.trim() {
        "" if action == Action::Invoke => return Err(no_node("a capability needs one")),
        "" if action == Action::Connect => return Err(no_node("a port needs one")),
        "" => None,
        node => Some(selector::node(view, node)?),
    };
    let asked = request.principal.trim().to_ascii_lowercase();
    let rights = asked_credential(view, actor, &asked)?;
    let usage = Usage {
        principal: rights.principal(view),
        action,
        name,
    };
    let found = replay::decide_on(view, evaluator, &usage, node_id);
    let (node, mut decision): (Resource, Decision) = found.ok_or_else(|| match node_id {
        Some(id) => Reject::new(Code::NodeUnknown, [&id]).into(),
        None => no_node("none is named, and no worker offers this tool"),
    })?;
    if request.targets > 1 {
        decision = evaluator.decide_among(&usage, &node, request.targets);
    }
    let mut reason = decision.reason();
    let inquiry = Inquiry {
        view,
        evaluator,
        rights: &rights,
        node: Some(node.id),
        now: palyra_state::meta(view).clock,
    };
    if let Some(obstacle) = other_obstacle(&inquiry, &usage, decision.allowed) {
        decision = Decision::default();
        reason = obstacle;
    }
    // A rule may name the machines and people of any team.
    let shows_rules = view.teams().is_none() && rights::may(view, actor, READ);
    let rule = |name: String| wire::PolicyRule {
        text: evaluator
            .rule_text(&name)
            .filter(|_| shows_rules)
            .unwrap_or_default(),
        name,
    };
    Ok(wire::ExplainPolicyResponse {
        allowed: decision.allowed,
        reason,
        rules: decision.rules.into_iter().map(rule).collect(),
        version: if evaluator.in_force() {
            evaluator.version
        } else {
            0
        },
        principal: usage.principal.to_string(),
        role: usage.principal.role().as_str().to_owned(),
        node_id: node.id.to_string(),
        node_name: node.name,
        labels: node.labels,
        operator_labels: node.operator_labels,
        read: None,
    })
}
