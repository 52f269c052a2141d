//! Tests that the approval policy makes a large rollout wait for a second person, and that nothing gets around it.

use palyra_state::access::{RemoveOperator, Role};
use palyra_state::approvals::{self, Approval, ApprovalState, Decide, Policy, SetPolicy, Withdraw};
use palyra_state::dispatch::Outcome;
use palyra_state::limits::{DAY, HOUR, MINUTE};
use palyra_state::rollouts::{Pace, State};
use palyra_state::{Actor, Command};

use super::{Fleet, pace};
use crate::kit::{World, commands, operator, rollouts as kit};
use crate::script::parse;

fn set_policy(world: &World, rollouts_above: Option<i32>) -> SetPolicy {
    let policy = Policy {
        rollouts_above,
        ..approvals::policy(&world.state)
    };
    SetPolicy { policy }
}

impl Fleet {
    /// Adds the operator `bob`, and requires a second person above this many targets.
    pub(crate) fn guarded(mut self, above: i32) -> Fleet {
        self.world
            .accept(operator("root"), commands::add_operator("bob", Role::Operator));
        self.require_above(above);
        self
    }

    pub(super) fn require_above(&mut self, above: i32) {
        self.world
            .accept(operator("root"), set_policy(&self.world, Some(above)));
    }

    fn approval(&self) -> Approval {
        approvals::approval(&self.world.state, self.it().approval_id.unwrap()).unwrap()
    }

    pub(crate) fn allow(&mut self) {
        self.world
            .accept(operator("bob"), commands::allow(self.approval().id));
        self.lead();
    }

    fn remove_approver(&mut self) {
        let remove = RemoveOperator {
            name: "bob".to_owned(),
            ..RemoveOperator::default()
        };
        self.world.accept(operator("root"), remove);
    }

    #[track_caller]
    fn refuse_retry(&mut self, code: &str) {
        let retry = kit::command(&mut self.world, "retry");
        self.world.refuse(code, operator("root"), retry);
    }
}

/// Two nodes, and a rollout on both that awaits its approval.
fn awaiting() -> Fleet {
    let mut fleet = Fleet::of(2).guarded(1);
    fleet.start("echo", pace(|it| it.until_ms = DAY));
    assert_eq!(
        (fleet.it().state(), &*fleet.states()),
        (State::AwaitingApproval, "pending pending")
    );
    fleet
}

#[test]
fn setting_needs_level_5_and_is_kept_unless_it_is_given() {
    let mut world = World::born();
    let command = Command::from(set_policy(&world, Some(3)));
    assert!(world.run(operator("root"), command).reply.is_err());
    world.raise_level(5);
    for (given, stored, rows) in [
        (Some(0), Some(0), 1),
        (Some(0), Some(0), 0),
        (None, Some(0), 0),
        (Some(-1), None, 1),
    ] {
        let applied = world.accept(operator("root"), set_policy(&world, given));
        assert_eq!(
            (approvals::policy(&world.state).rollouts_above, applied.rows.len()),
            (stored, rows)
        );
    }
}

#[test]
fn small_rollout_needs_no_approval_unless_it_follows_its_selector() {
    let mut fleet = Fleet::of(2).guarded(2);
    fleet.start("echo", Pace::unlimited());
    assert_eq!(fleet.states(), "running running");
    let mut start = kit::start(&mut fleet.world, "echo", Pace::unlimited());
    start.follows = true;
    fleet.world.accept(operator("root"), start);
    fleet.lead();
    assert_eq!(fleet.it().state(), State::AwaitingApproval);
}

#[test]
fn only_a_second_person_starts_the_rollout_that_the_approval_shows() {
    let mut fleet = awaiting();
    let (asked, it) = (fleet.approval(), fleet.it());
    for shown in [
        "capability: echo",
        "targets: 2",
        "--until 24h",
        "all nodes",
        r#"{"version":2}"#,
        &it.targets_digest.to_string(),
    ] {
        assert!(
            asked.prompt.summary.contains(shown),
            "{shown}: {}",
            asked.prompt.summary
        );
    }
    let (root, create, _) = parse(&mut fleet.world, "root access.create_token name=ci role=admin");
    fleet.world.accept(root.clone(), create);
    let token = parse(&mut fleet.world, "root/token:ci access.set_role").0;
    for requester in [root, token] {
        fleet.world.refuse("E2070", requester, commands::allow(asked.id));
    }
    for verb in ["retry", "resume", "pause"] {
        let command = kit::command(&mut fleet.world, verb);
        fleet.world.refuse("E2004", operator("root"), command);
    }
    // A node that pairs while the approval is pending is not a target.
    fleet.world.pair("late");
    fleet.world.accept(Actor::System, kit::enlist(&fleet.world, &it));
    fleet.allow();
    assert_eq!(fleet.states(), "running running");
}

#[test]
fn rollout_and_its_pending_approval_end_together() {
    let base = awaiting();
    let (approval_id, reason) = (base.approval().id, "not today".to_owned());
    let deny = Decide {
        allow: false,
        ..commands::allow(approval_id)
    };
    let expire = approvals::Expire {
        approvals: vec![approval_id],
        grants: Vec::new(),
    };
    let advance = kit::command(&mut base.world.clone(), "advance");
    let cancel = kit::command(&mut base.world.clone(), "cancel");
    let cases: [(u64, Actor, Command, ApprovalState, State); 6] = [
        (
            0,
            operator("bob"),
            deny.into(),
            ApprovalState::Denied,
            State::Cancelled,
        ),
        (
            0,
            operator("root"),
            Withdraw { approval_id, reason }.into(),
            ApprovalState::Withdrawn,
            State::Cancelled,
        ),
        (
            HOUR,
            Actor::System,
            expire.clone().into(),
            ApprovalState::Expired,
            State::Cancelled,
        ),
        (
            0,
            operator("bob"),
            cancel,
            ApprovalState::Withdrawn,
            State::Cancelled,
        ),
        (
            DAY,
            Actor::System,
            advance,
            ApprovalState::Withdrawn,
            State::Failed,
        ),
        (
            DAY,
            Actor::System,
            expire.into(),
            ApprovalState::Expired,
            State::Failed,
        ),
    ];
    for (after, actor, command, closed, ended) in cases {
        let mut fleet = base.clone();
        fleet.world.advance(after);
        fleet.world.accept(actor, command);
        assert_eq!((fleet.approval().state(), fleet.it().state()), (closed, ended));
        fleet.refuse_retry("E2004");
    }
    let mut restored = base;
    crate::kit::backup::restore(&mut restored.world, true);
    assert_eq!(restored.approval().state(), ApprovalState::Withdrawn);
}

#[test]
fn removing_the_approver_cancels_the_rollout_in_the_same_entry() {
    let mut fleet = awaiting();
    fleet.allow();
    fleet.remove_approver();
    assert!(
        fleet.it().is_cancelled && fleet.it().reason.contains("approver"),
        "{:?}",
        fleet.it()
    );
    fleet.finish(&[0, 1], Outcome::Cancelled);
    fleet.refuse_retry("E2071");
}

#[test]
fn retry_of_an_approved_rollout_keeps_its_time_limit_and_its_approver() {
    let mut failed = awaiting();
    failed.allow();
    failed.finish(&[0, 1], Outcome::Failed);
    let until_at = failed.it().until_at;

    let mut retried = failed.clone();
    retried.wait(MINUTE);
    retried.tell("retry");
    assert_eq!(
        (&*retried.states(), retried.it().until_at),
        ("running running", until_at)
    );
    retried.remove_approver();
    assert!(retried.it().is_cancelled);

    let mut late = failed.clone();
    late.wait(DAY);
    late.refuse_retry("E2071");
    failed.remove_approver();
    failed.refuse_retry("E2071");
}

#[test]
fn rollout_from_before_the_setting_cannot_be_retried_under_it() {
    let mut fleet = Fleet::of(2);
    fleet.start("echo", Pace::unlimited());
    fleet.finish(&[0, 1], Outcome::Failed);
    fleet.require_above(1);
    fleet.refuse_retry("E2071");
    fleet.require_above(2);
    fleet.tell("retry");
    assert_eq!(fleet.states(), "running running");
}
