//! Golden samples of approvals and grants. Struct literals list every field, so that new fields cannot be missed.

use std::collections::BTreeMap;

use palyra_state::approvals::{
    Approval, ApprovalState, CreateGrant, Decide, Expire, Grant, GrantOfRun, GrantScope, GrantState, Policy,
    Prompt, PromptOption, RevokeGrant, Risk, RunSize, Scope, SetPolicy, Subject, Totals, Withdraw,
};
use palyra_state::{Accepted, Actor, Answer, Command, Envelope, Reply, Seen, access, decode, reply, tables};

use super::records::{add, id, text};
use crate::kit::fingerprint;

#[allow(clippy::too_many_lines, reason = "one list")]
pub(super) fn records(all: &mut BTreeMap<String, Vec<u8>>) {
    let approval = Approval {
        access: None,
        id: id(1),
        subject: Subject::Grant as i32,
        subject_id: id(2),
        prompt: Prompt {
            title: text("anna asks to run resize"),
            risk: Risk::High as i32,
            summary: text("thumbnails"),
            options: vec![PromptOption {
                id: text("allow-session"),
                label: text("Allow"),
                allow: true,
                scope: Scope::Session as i32,
            }],
        },
        state: ApprovalState::Allowed as i32,
        requested_by: text("operator/anna"),
        requested_at: 3,
        expires_at: 4,
        decided_by: text("operator/bob"),
        decided_at: 5,
        reason: text("go"),
        scope: Scope::Session as i32,
        valid_until: 6,
        session: text("monday"),
        tool: text("resize"),
        covered: 7,
        standing: true,
        over_at: 8,
        secrets: Vec::new(),
        rollout: None,
        binding: None,
        note: String::new(),
        teams: None,
        ..Default::default()
    };
    add(all, "record.approval", &approval);
    let grant = Grant {
        id: id(2),
        run_id: id(3),
        tool: text("resize"),
        session: text("monday"),
        requested_by: text("anna"),
        approval_id: id(1),
        state: GrantState::Revoked as i32,
        created_at: 4,
        expires_at: 5,
        ended_by: text("operator/bob"),
        reason: text("no"),
        covered: true,
        secrets: Vec::new(),
        used_at: 6,
        ended_at: 7,
        binding: None,
    };
    add(all, "record.grant", &grant);
    bound_records(all, approval, grant);
    add(all, "record.approval_policy", &policy());
    add(all, "record.grant_of_run", &GrantOfRun { grant_id: id(2) });
    let totals = Totals {
        pending: 1,
        approvals: 2,
        grants: 3,
    };
    add(all, "record.approval_totals", &totals);
    let created = reply::GrantCreated {
        grant_id: id(2),
        state: GrantState::Active as i32,
        approval_id: id(1),
        expires_at: 3,
    };
    let answer = Some(Answer::Reply(Accepted {
        reply: Some(Reply::GrantCreated(created)),
    }));
    let seen = Seen {
        command: text("command"),
        index: 1,
        answer,
        age: 0,
        is_automatic: false,
        page: Vec::new(),
    };
    add(all, "reply.grant_created", &seen);
}

/// Adds samples of the fields that approvals of rollouts, schedules of rollouts and times to deliver use.
fn rollout_records(all: &mut BTreeMap<String, Vec<u8>>) {
    use palyra_state::{Digest, approvals::RolloutScope, dispatch, rollouts, schedules};
    let scope = RolloutScope {
        name: text("update-1"),
        capability: text("update"),
        input: Digest::of(b"{}"),
        pace: rollouts::Pace::unlimited(),
        follows: true,
        targets: 7,
        targets_digest: Digest::of(b"targets"),
        schedule: text("nightly"),
        ..RolloutScope::default()
    };
    let rollout = Some(Box::new(scope));
    add(
        all,
        "record.approval_of_rollout",
        &Approval {
            rollout,
            ..Approval::default()
        },
    );
    add(
        all,
        "record.approval_policy_rollouts",
        &Policy {
            rollouts_above: Some(50),
            ..policy()
        },
    );
    add(
        all,
        "field.schedule_rollout",
        &schedules::Spec {
            rollout: Some(Box::default()),
            ..Default::default()
        },
    );
    add(
        all,
        "field.submit_deliver_within",
        &dispatch::Submit {
            deliver_within_ms: 1,
            ..Default::default()
        },
    );
    add(
        all,
        "field.dispatch_deliver_by",
        &dispatch::Dispatch {
            deliver_by: 1,
            ..Default::default()
        },
    );
}

/// Adds samples of the fields that feature level 5 introduced. They also pin how a grant scope is hashed.
fn bound_records(all: &mut BTreeMap<String, Vec<u8>>, approval: Approval, grant: Grant) {
    rollout_records(all);
    let run = crate::grants::run(id(3));
    let (binding, note) = (Some(Box::new(GrantScope::of(&run))), text("thumbnails"));
    add(
        all,
        "record.approval_bound",
        &Approval {
            binding: binding.clone(),
            note,
            ..approval
        },
    );
    add(all, "record.grant_bound", &Grant { binding, ..grant });
    add(all, "record.approval_run_size", &RunSize { bytes: 5_000 });
    add(
        all,
        "record.approval_policy_bound",
        &Policy {
            forbid_unbound: Some(true),
            ..policy()
        },
    );
    let token = access::Token {
        left_project: true,
        ..Default::default()
    };
    add(all, "record.token_left_project", &token);
    add(
        all,
        "record.token_no_approve",
        &access::Token {
            no_approve: true,
            ..Default::default()
        },
    );
    add(
        all,
        "field.create_token_no_approve",
        &access::CreateToken {
            no_approve: true,
            ..Default::default()
        },
    );
    add(
        all,
        "field.create_grant_run",
        &CreateGrant {
            run: Some(Box::new(run)),
            ..Default::default()
        },
    );
}

fn policy() -> Policy {
    Policy {
        four_eyes: true,
        timeout: 1,
        max_timebox: 2,
        set_at: 3,
        set_by: text("operator/root"),
        forbid_unbound: None,
        rollouts_above: None,
        connections: None,
    }
}

/// Adds one sample envelope for each command.
pub(super) fn commands(samples: &mut BTreeMap<String, Vec<u8>>) {
    let all: [Command; 6] = [
        CreateGrant {
            grant_id: id(2),
            run_id: id(3),
            tool: text("resize"),
            session: text("monday"),
            ttl_ms: 1,
            summary: text("thumbnails"),
            risk: Risk::High as i32,
            approval_id: id(1),
            run: None,
        }
        .into(),
        RevokeGrant {
            grant_id: id(2),
            reason: text("no"),
            cancel_run: true,
        }
        .into(),
        Decide {
            approval_id: id(1),
            allow: true,
            scope: Scope::Timeboxed as i32,
            ttl_ms: 1,
            reason: text("go"),
        }
        .into(),
        Withdraw {
            approval_id: id(1),
            reason: text("enough"),
        }
        .into(),
        Expire {
            approvals: vec![id(1)],
            grants: vec![id(2)],
        }
        .into(),
        SetPolicy { policy: policy() }.into(),
    ];
    for (at, command) in (600..).zip(all) {
        let actor = Actor::Operator {
            name: text("alice"),
            fingerprint: fingerprint("alice"),
        };
        let envelope = Envelope::new(id(at), actor, command);
        let bytes = envelope.encode();
        assert_eq!(decode(&bytes), Ok(envelope.clone()));
        samples.insert(format!("command.{}", envelope.command.name()), bytes);
    }
}

/// Adds samples of enum numbers and key layouts.
pub(super) fn shapes(samples: &mut BTreeMap<String, Vec<u8>>) {
    fn numbers<E: TryFrom<i32> + std::fmt::Debug>() -> Vec<u8> {
        let known = |number: i32| E::try_from(number).ok().map(|it| format!("{it:?}={number} "));
        (0..64).filter_map(known).collect::<String>().into_bytes()
    }
    let mut subjects = numbers::<Subject>();
    let mut later_subjects = subjects.split_off("Pairing=0 Grant=1 Schedule=2 ".len());
    let enums = [
        ("approval_subject", subjects),
        (
            "approval_subject_from_level_6",
            later_subjects.split_off("Rollout=3 ".len()),
        ),
        ("approval_subject_from_level_5", later_subjects),
        ("approval_state", numbers::<ApprovalState>()),
        ("approval_risk", numbers::<Risk>()),
        ("approval_scope", numbers::<Scope>()),
        ("grant_state", numbers::<GrantState>()),
    ];
    samples.extend(enums.map(|(name, numbers)| (format!("enum.{name}"), numbers)));
    let covers = (
        tables::Text("operator/anna"),
        tables::Text("resize"),
        tables::Text("monday"),
        2u32,
    );
    let key = tables::APPROVALS_STANDING.key((covers, (258u64, id(1))));
    samples.insert("key.approval_standing".to_owned(), key);
    let key = tables::GRANTS_LIVE_OF.key((tables::Text("anna"), id(1)));
    samples.insert("key.grant_live_of".to_owned(), key);
}
