//! Converts approvals and grants to wire messages for operators. Expiry is judged by this replica's clock.

use palyra_proto::approval::v1 as wire;
use palyra_state::Read;
use palyra_state::approvals::{
    self as records, Approval, ApprovalState, Grant, GrantScope, Policy, PromptOption, Scope, Subject,
};
use palyra_state::vault::Usage;

/// The text that tells the approver what a grant allows if it is not bound to specific run parameters.
const UNBOUND: &str = "any parameters, any network, any scope, limits and input files";

/// Builds the wire form of an approval for lists, which leaves out the run's details.
pub(crate) fn approval_info(view: &dyn Read, record: Approval, now: u64) -> wire::ApprovalInfo {
    let prompt = prompt_info(view, &record);
    let status = records::approval_status(&record, now);
    let allowed = record.state() == ApprovalState::Allowed;
    wire::ApprovalInfo {
        id: record.id.to_string(),
        subject: record.subject().as_str().to_owned(),
        subject_id: record.subject_id.to_string(),
        state: status.as_str().to_owned(),
        requested_at_ms: record.requested_at,
        expires_at_ms: record.expires_at,
        decided_at_ms: record.decided_at,
        scope: if allowed {
            record.scope().as_str().to_owned()
        } else {
            String::new()
        },
        valid_until_ms: record.valid_until,
        covered: record.covered,
        standing: record.standing,
        prompt: Some(prompt),
        digest: record
            .digest()
            .map(|digest| digest.to_string())
            .unwrap_or_default(),
        rollout: record.rollout.map(|scope| scope.name).unwrap_or_default(),
        requested_by: record.requested_by,
        decided_by: record.decided_by,
        requested_by_token: record.requested_by_token,
        decided_by_token: record.decided_by_token,
        reason: record.reason,
        session: record.session,
        tool: record.tool,
    }
}

fn usage_info(usage: &Usage) -> String {
    let plain = if usage.plain { " (also over http://)" } else { "" };
    format!("{} at {}{plain}", usage.name, usage.hosts.join(", "))
}

fn digest_of(binding: Option<&GrantScope>) -> String {
    binding
        .map(|bound| bound.digest().to_string())
        .unwrap_or_default()
}

fn prompt_info(view: &dyn Read, record: &Approval) -> wire::Prompt {
    let prompt = &record.prompt;
    let is_unbound = record.subject() == Subject::Grant
        && record.binding.is_none()
        && records::task_of_session(view, &record.session).is_none();
    let (summary, note) = if is_unbound {
        (UNBOUND, &prompt.summary)
    } else {
        (prompt.summary.as_str(), &record.note)
    };
    let option = |option: &PromptOption| wire::PromptOption {
        decision: if option.allow { "allow" } else { "deny" }.to_owned(),
        scope: option.scope().as_str().to_owned(),
        id: option.id.clone(),
        label: match (option.scope(), is_unbound) {
            (Scope::Once, _) => option.label.clone(),
            (_, true) => format!("{}, with any parameters and any network", option.label),
            (_, false) => format!(
                "{}, with any parameters and input files, and the rest as shown",
                option.label
            ),
        },
    };
    wire::Prompt {
        options: prompt.options.iter().map(option).collect(),
        title: prompt.title.clone(),
        risk: prompt.risk().as_str().to_owned(),
        // Append the requester's note to the summary, because older clients show only the summary.
        summary: match note.as_str() {
            "" => summary.to_owned(),
            note => format!("{summary}; requester's note, not enforced: {note}"),
        },
        note: note.clone(),
        secrets: record.secrets.iter().map(usage_info).collect(),
        terms: Vec::new(),
    }
}

pub(crate) fn grant_info(view: &dyn Read, record: Grant, now: u64) -> wire::GrantInfo {
    let status = records::grant_status(view, &record, now);
    wire::GrantInfo {
        id: record.id.to_string(),
        run_id: record.run_id.to_string(),
        approval_id: record.approval_id.to_string(),
        state: status.as_str().to_owned(),
        created_at_ms: record.created_at,
        expires_at_ms: record.expires_at,
        used_at_ms: record.used_at,
        ended_at_ms: record.ended_at,
        covered: record.covered,
        digest: digest_of(record.binding.as_deref()),
        tool: record.tool,
        session: record.session,
        requested_by: record.requested_by,
        ended_by: record.ended_by,
        reason: record.reason,
    }
}

pub(crate) fn policy_info(policy: Policy) -> wire::ApprovalPolicy {
    wire::ApprovalPolicy {
        four_eyes: policy.four_eyes,
        forbid_unbound: Some(policy.forbid_unbound()),
        rollouts_above: Some(policy.rollouts_above.unwrap_or(-1)),
        connections: Some(
            policy
                .connections
                .unwrap_or(palyra_state::names::NO_PORTS.to_owned()),
        ),
        timeout_ms: policy.timeout,
        max_timebox_ms: policy.max_timebox,
        set_at_ms: policy.set_at,
        set_by: policy.set_by,
    }
}
