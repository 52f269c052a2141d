//! Tests that a grant starts only the run that its approver saw, and that `no_approve` tokens cannot approve.

use palyra_state::access::{self, CreateToken, Role};
use palyra_state::approvals::{
    self, Approval, CreateGrant, Decide, Grant, GrantState, Policy, Scope, SetPolicy,
};
use palyra_state::dispatch::Effect;
use palyra_state::runs::{self, Limits, Manifest, ManifestEntry, StartRun};
use palyra_state::schedules::Target;
use palyra_state::tasks::Kind;
use palyra_state::workers::Evidence;
use palyra_state::{Actor, Command, Digest, Id, limits, pairing};

use crate::kit::{World, commands, id_at, models, operator, replica, schedules, tasks};

/// A run with every option set.
pub(crate) fn run(run_id: Id) -> StartRun {
    let file = ManifestEntry {
        path: "sales.csv".to_owned(),
        digest: Digest::of(b"1,2"),
        size: 3,
        stored: true,
        executable: false,
    };
    StartRun {
        run_id,
        tool: "sum".to_owned(),
        params: r#"{"column": 2}"#.into(),
        inputs: Some(Manifest { entries: vec![file] }),
        scope: Some(runs::Scope {
            root: "data".to_owned(),
            allowed: vec!["out".to_owned()],
            read_only: vec!["in".to_owned()],
        }),
        limits: Some(Limits {
            memory_bytes: 512 << 20,
            ..Limits::default()
        }),
        effect: Effect::Idempotent.into(),
        max_attempts: 2,
        timeout_ms: 20 * limits::HOUR,
        min_evidence: Evidence::Supervisor.into(),
        labels: [("site".to_owned(), "brno".to_owned())].into(),
        ..StartRun::default()
    }
}

/// A change to the sample run, and the name that the error message uses for the changed part.
type Change = (&'static str, fn(&mut StartRun));
const CHANGES: [Change; 15] = [
    ("parameters", |run| run.params = r#"{"column":99}"#.into()),
    ("input files", |run| run.inputs = None),
    ("input files", |run| {
        run.inputs.as_mut().unwrap().entries[0].digest = Digest::of(b"3,4")
    }),
    ("input files", |run| {
        run.inputs.as_mut().unwrap().entries[0].executable = true
    }),
    ("network", |run| run.limits.as_mut().unwrap().network = true),
    ("scope", |run| {
        run.scope.as_mut().unwrap().allowed.push("etc".to_owned())
    }),
    ("limits", |run| run.limits = None),
    ("worker requirements", |run| run.labels.clear()),
    ("worker requirements", |run| run.min_isolation = 1),
    ("worker requirements", |run| run.prefer_local = true),
    ("worker requirements", |run| {
        run.min_evidence = Evidence::SelfReported.into()
    }),
    ("effect or attempts", |run| run.max_attempts = 3),
    ("effect or attempts", |run| run.effect = Effect::Once.into()),
    ("deadline", |run| run.timeout_ms += 1),
    ("parameters, network", |run| {
        (run.params, run.limits.as_mut().unwrap().network) = ("1".into(), true)
    }),
];

fn world_at(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    world
}

/// Builds a request for a grant that is bound to `run`, or unbound if `run` is `None`.
fn request(world: &World, run: Option<StartRun>) -> CreateGrant {
    let run_id = id_at(1, world.index);
    CreateGrant {
        grant_id: id_at(2, world.index),
        approval_id: id_at(3, world.index),
        run_id,
        tool: "sum".to_owned(),
        summary: "column 1, harmless".to_owned(),
        run: run.map(|run| Box::new(StartRun { run_id, ..run })),
        ..CreateGrant::default()
    }
}

fn ask(world: &mut World, run: Option<StartRun>) -> Grant {
    let request = request(world, run);
    world.accept(operator("ann"), request.clone());
    approvals::grant(&world.state, request.grant_id).unwrap()
}

fn allow(approval_id: Id, scope: Scope) -> Decide {
    Decide {
        approval_id,
        allow: true,
        scope: scope.into(),
        ..Decide::default()
    }
}

fn allowed(world: &mut World, run: Option<StartRun>, scope: Scope) -> Grant {
    let grant = ask(world, run);
    world.accept(operator("root"), allow(grant.approval_id, scope));
    grant
}

fn approval(world: &World, id: Id) -> Approval {
    approvals::approval(&world.state, id).unwrap()
}

fn set_policy(world: &World, forbid_unbound: Option<bool>) -> SetPolicy {
    SetPolicy {
        policy: Policy {
            forbid_unbound,
            ..approvals::policy(&world.state)
        },
    }
}

#[test]
fn grant_for_a_specific_run_cannot_start_a_different_run() {
    let mut world = world_at(5);
    let grant = allowed(&mut world, Some(run(Id::ZERO)), Scope::Once);
    for (part, change) in CHANGES {
        let mut other = run(grant.run_id);
        change(&mut other);
        let refusal = world.run(operator("ann"), other).reply.unwrap_err();
        assert_eq!(
            (refusal.code().as_str(), refusal.args[1].as_str()),
            ("E0930", part)
        );
    }
    let same = StartRun {
        params: "{\"column\":2}\n".into(),
        timeout_ms: limits::HOUR,
        ..run(grant.run_id)
    };
    world.accept(operator("ann"), same);
}

#[test]
fn grant_treats_omitted_run_options_as_equal_to_their_defaults() {
    let mut world = world_at(5);
    let bare = StartRun {
        tool: "sum".to_owned(),
        ..StartRun::default()
    };
    let grant = allowed(&mut world, Some(bare.clone()), Scope::Once);
    let spelled = StartRun {
        run_id: grant.run_id,
        inputs: Some(Manifest::default()),
        scope: Some(runs::Scope::default()),
        limits: Some(Limits::default()),
        max_attempts: 1,
        timeout_ms: limits::RUN_TIMEOUT,
        ..bare
    };
    world.accept(operator("ann"), spelled);
}

#[test]
fn approval_prompt_summarises_the_requested_run() {
    let mut world = world_at(5);
    let padded = format!("{}{{\"name\": \"a\u{202e}b\"}}", " ".repeat(limits::SUMMARY_MAX));
    let grant = ask(
        &mut world,
        Some(StartRun {
            params: padded.into(),
            ..run(Id::ZERO)
        }),
    );
    let asked = approval(&world, grant.approval_id);
    let expected = format!(
        "one run, without a network; limits: memory=512m; deadline: 20h; attempts: 2 (idempotent); \
         evidence: supervisor; workspace: data (rw: \"out\", ro: \"in\"); labels: \"site=brno\"; \
         input: \"sales.csv\" (3 bytes, sha256 {}); parameters: {{\"name\":\"a\\u202eb\"}}",
        Digest::of(b"1,2")
    );
    assert_eq!(
        (asked.prompt.summary, asked.note.as_str()),
        (expected, "column 1, harmless")
    );
}

#[test]
fn invalid_run_does_not_create_an_approval_request() {
    let mut world = world_at(5);
    let changes: [fn(&mut StartRun); 4] = [
        |run| run.timeout_ms = limits::RUN_TIMEOUT_MAX + 1,
        |run| run.max_attempts = limits::RUN_ATTEMPTS_MAX + 1,
        |run| run.scope.as_mut().unwrap().allowed.push("../x".to_owned()),
        |run| run.tool = "other".to_owned(),
    ];
    for change in changes {
        let mut bad = run(Id::ZERO);
        change(&mut bad);
        assert!(
            world
                .run(operator("ann"), request(&world, Some(bad)))
                .reply
                .is_err()
        );
    }
    assert_eq!(approvals::totals(&world.state).approvals, 0);
}

#[test]
fn reusable_approval_covers_runs_that_differ_only_in_parameters_or_inputs() {
    let mut world = world_at(5);
    allowed(&mut world, Some(run(Id::ZERO)), Scope::Timeboxed);
    assert!(!ask(&mut world, None).covered, "an unbound grant");
    for (part, change) in CHANGES {
        let mut other = run(Id::ZERO);
        change(&mut other);
        let grant = ask(&mut world, Some(other));
        assert_eq!(
            grant.covered,
            matches!(part, "parameters" | "input files"),
            "{part}"
        );
        if grant.covered {
            world.refuse("E0930", operator("ann"), run(grant.run_id));
        }
    }
}

#[test]
fn policy_that_requires_run_specific_grants_also_applies_to_older_grants() {
    let mut world = world_at(4);
    let pending = ask(&mut world, None);
    let active = allowed(&mut world, None, Scope::Timeboxed);
    let too_new: [Command; 2] = [
        request(&world, Some(run(Id::ZERO))).into(),
        set_policy(&world, Some(true)).into(),
    ];
    for command in too_new {
        assert_eq!(command.feature_level(), 5);
    }
    world.raise_level(5);
    let covered = ask(&mut world, Some(run(Id::ZERO)));
    assert_eq!(covered.state(), GrantState::Active);

    world.accept(operator("root"), set_policy(&world, Some(true)));
    // An older client sends the policy without the field.
    world.accept(operator("root"), set_policy(&world, None));
    world.refuse("E0931", operator("ann"), request(&world, None));
    world.refuse("E0931", operator("root"), allow(pending.approval_id, Scope::Once));
    for grant in [&active, &covered] {
        world.refuse("E0931", operator("ann"), run(grant.run_id));
    }
    let bound = allowed(&mut world, Some(run(Id::ZERO)), Scope::Once);
    world.accept(operator("ann"), run(bound.run_id));

    world.accept(operator("root"), set_policy(&world, Some(false)));
    world.accept(operator("ann"), run(active.run_id));
}

#[test]
fn grant_created_for_a_task_can_be_used_only_by_that_task() {
    for asked_at in [4, 5] {
        let mut world = world_at(asked_at);
        world.accept(operator("root"), models::command("set_provider", 0));
        world.accept(operator("ann"), tasks::start(&world));
        world.accept(Actor::System, tasks::command(&world, "claim"));
        world.accept(Actor::System, tasks::append(&world, Kind::Approval));
        if asked_at == 4 {
            world.raise_level(5);
        }
        world.accept(operator("root"), set_policy(&world, Some(true)));
        let run_id = tasks::newest(&world).work.unwrap();
        let grant = approvals::grant_of_run(&world.state, run_id).unwrap();
        assert_eq!(grant.binding.is_some(), asked_at == 5);
        world.accept(operator("root"), allow(grant.approval_id, Scope::Once));
        let same = StartRun {
            run_id,
            tool: "sum".to_owned(),
            params: "[1,2]".into(),
            ..StartRun::default()
        };
        world.refuse("E0932", operator("ann"), same);
        world.accept(Actor::System, tasks::append(&world, Kind::Run));
        assert!(runs::run(&world.state, run_id).is_some());
    }
}

#[test]
fn approval_prompt_for_a_schedule_shows_the_deadline_limits_and_labels() {
    for asked_at in [4, 5] {
        let mut world = world_at(asked_at);
        let mut set = schedules::set(&mut world, "unused");
        set.spec.target = Some(Target::Run(StartRun {
            inputs: None,
            ..run(Id::ZERO)
        }));
        world.accept(operator("ann"), set);
        let approval_id = schedules::tick(&world).approval_id.unwrap();
        let summary = approval(&world, approval_id).prompt.summary;
        for shown in ["deadline: 20h", "memory=512m", "site=brno"] {
            assert_eq!(summary.contains(shown), asked_at == 5, "{summary}");
        }
        if asked_at == 4 {
            world.raise_level(5);
        }
        world.accept(operator("root"), set_policy(&world, Some(true)));
        world.accept(operator("root"), allow(approval_id, Scope::Once));
        world.accept(Actor::System, schedules::fire(&world, limits::MINUTE));
        assert_eq!(schedules::tick(&world).started, 1);
    }
}

#[test]
fn runs_awaiting_approval_use_a_storage_quota_until_they_are_decided() {
    let mut world = world_at(5);
    world.checked = false;
    let large = StartRun {
        params: "1".repeat(limits::RUN_PARAMS).into(),
        ..run(Id::ZERO)
    };
    let fit = limits::APPROVAL_RUNS_SHARE / limits::RUN_PARAMS as u64 - 1;
    let first = (0..fit)
        .map(|_| ask(&mut world, Some(large.clone())))
        .collect::<Vec<_>>()
        .remove(0);
    world.refuse("E0933", operator("ann"), request(&world, Some(large.clone())));
    world.accept(operator("root"), request(&world, Some(large.clone())));
    assert!(
        approval(&world, first.approval_id)
            .prompt
            .summary
            .starts_with("CUT SHORT")
    );
    assert_eq!(
        approvals::run_of_approval(&world.state, first.approval_id)
            .unwrap()
            .params,
        large.params
    );

    world.accept(operator("root"), allow(first.approval_id, Scope::Once));
    assert_eq!(approvals::run_of_approval(&world.state, first.approval_id), None);
    ask(&mut world, Some(large.clone()));
    world.accept(
        operator("ann"),
        StartRun {
            run_id: first.run_id,
            ..large
        },
    );
}

#[test]
fn restricted_token_and_its_child_tokens_can_start_runs_but_not_approve_them() {
    let mut world = world_at(5);
    let holder = |secret: &str| Actor::Operator {
        name: "root".to_owned(),
        fingerprint: access::token_key(secret.as_bytes()),
    };
    let admin = |create| CreateToken {
        role: Role::Admin.into(),
        ..create
    };
    let agent = CreateToken {
        no_approve: true,
        ..admin(commands::create_token("agent", limits::HOUR))
    };
    assert_eq!(Command::from(agent.clone()).feature_level(), 5);
    let issuer = CreateToken {
        issue_credentials: true,
        ..agent.clone()
    };
    assert!(world.run(operator("root"), issuer).reply.is_err());
    world.accept(operator("root"), agent);
    world.accept(
        holder("agent"),
        admin(commands::create_token("child", limits::HOUR)),
    );
    world.accept(
        holder("child"),
        admin(commands::create_sign_in("link", limits::HOUR)),
    );
    world.accept(replica(1), commands::open_session("link", "cookie"));
    world.accept(
        holder("cookie"),
        admin(commands::create_token("grandchild", limits::HOUR)),
    );
    let mint = commands::mint(&mut world, "code", "ticket");
    world.accept(holder("agent"), mint);
    let prove = commands::prove(&mut world, "pairing", "code", None, "n1");
    world.accept(replica(1), prove);

    for secret in ["agent", "child", "cookie", "grandchild"] {
        let asked = request(&world, Some(run(Id::ZERO)));
        world.accept(holder(secret), asked.clone());
        let decisions: [Command; 5] = [
            allow(asked.approval_id, Scope::Once).into(),
            Decide {
                approval_id: asked.approval_id,
                ..Decide::default()
            }
            .into(),
            commands::approve(&mut world, "pairing", "n1").into(),
            pairing::Reject::default().into(),
            set_policy(&world, None).into(),
        ];
        for decision in decisions {
            world.refuse("E0934", holder(secret), decision);
        }
        world.accept(operator("ann"), allow(asked.approval_id, Scope::Once));
        world.accept(holder(secret), run(asked.run_id));
    }
    world.accept(operator("root"), commands::create_token("plain", limits::HOUR));
    let approve = commands::approve(&mut world, "pairing", "n1");
    world.accept(holder("plain"), approve);
}

#[test]
fn restricted_token_cannot_withdraw_requests_of_other_operators() {
    let mut world = world_at(5);
    let agent = CreateToken {
        no_approve: true,
        role: Role::Operator.into(),
        ..commands::create_token("agent", limits::HOUR)
    };
    world.accept(operator("root"), agent);
    let agent = Actor::Operator {
        name: "root".to_owned(),
        fingerprint: access::token_key(b"agent"),
    };
    let anns = ask(&mut world, None);
    let revoke = |grant_id| approvals::RevokeGrant {
        grant_id,
        reason: "no".to_owned(),
        cancel_run: false,
    };
    let withdraw = approvals::Withdraw {
        approval_id: anns.approval_id,
        reason: "no".to_owned(),
    };
    world.refuse("E0934", agent.clone(), withdraw);
    world.refuse("E0934", agent.clone(), revoke(anns.id));
    let own = request(&world, None);
    world.accept(agent.clone(), own.clone());
    world.accept(agent, revoke(own.grant_id));
}

#[test]
fn queued_run_is_cancelled_when_its_approver_is_removed() {
    let mut world = world_at(5);
    world.accept(operator("root"), commands::add_operator("bob", Role::Operator));
    let grant = ask(&mut world, None);
    world.accept(operator("bob"), allow(grant.approval_id, Scope::Once));
    let start = StartRun {
        run_id: grant.run_id,
        tool: "sum".to_owned(),
        ..StartRun::default()
    };
    world.accept(operator("ann"), start);
    let removed = world
        .run(operator("root"), crate::kit::shares::remove("bob"))
        .reply;
    let Ok(palyra_state::Reply::Stopped(stopped)) = removed else {
        panic!("{removed:?}")
    };
    let listed: Vec<_> = stopped
        .records
        .iter()
        .map(|it| (it.kind().as_str(), it.id.clone()))
        .collect();
    assert_eq!(listed, [("run", grant.run_id.to_string())]);
    let run = runs::run(&world.state, grant.run_id).unwrap();
    assert_eq!(run.state(), runs::RunState::Cancelled);
}
