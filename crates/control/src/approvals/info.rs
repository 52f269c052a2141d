//! Approvals and grants as operators see them, in the state that they have by this replica's clock.

use palyra_proto::approval::v1 as wire;
use palyra_state::Read;
use palyra_state::approvals::{self as records, Approval, ApprovalState, Grant, Policy, Prompt};
use palyra_state::vault::Usage;

pub(crate) fn approval_info(record: Approval, now: u64) -> wire::ApprovalInfo {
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
        prompt: Some(prompt_info(record.prompt, &record.secrets)),
        requested_by: record.requested_by,
        decided_by: record.decided_by,
        reason: record.reason,
        session: record.session,
        tool: record.tool,
    }
}

fn usage_info(usage: &Usage) -> String {
    let plain = if usage.plain { " (also over http://)" } else { "" };
    format!("{} at {}{plain}", usage.name, usage.hosts.join(", "))
}

fn prompt_info(prompt: Prompt, secrets: &[Usage]) -> wire::Prompt {
    let risk = prompt.risk().as_str().to_owned();
    let options = prompt.options.into_iter().map(|option| wire::PromptOption {
        decision: if option.allow { "allow" } else { "deny" }.to_owned(),
        scope: option.scope().as_str().to_owned(),
        id: option.id,
        label: option.label,
    });
    wire::Prompt {
        options: options.collect(),
        title: prompt.title,
        risk,
        summary: prompt.summary,
        secrets: secrets.iter().map(usage_info).collect(),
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
        timeout_ms: policy.timeout,
        max_timebox_ms: policy.max_timebox,
        set_at_ms: policy.set_at,
        set_by: policy.set_by,
    }
}
