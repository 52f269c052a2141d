//! Test kit for rollouts. It builds the commands that the leader and the nodes would send for the newest rollout.

use bytes::Bytes;
use palyra_state::dispatch::{self, Complete, Dispatch, Failure, Outcome};
use palyra_state::rollouts::{
    self, Advance, Amount, Assigned, Batch, Cancel, Candidate, Counts, Enlist, Hours, Membership, NodeResult,
    Output, Pace, Pause, PerLabel, Prune, Release, Report, Reported, ResultAnswer, Resume, Retry, Review,
    Rollout, Selection, Start, Sweep, Target, Totals, limits,
};
use palyra_state::{Accepted, Actor, Command, Digest, Feature, Id, Reply, cluster, nodes, policy};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command, id};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "rollouts",
    errors: ("E20", "Rollouts"),
    command: |world, name, _| command(world, name),
    histories: 0,
    step,
    samples,
    cases: include_str!("rollouts.txt"),
    rights: &[
        "rollout: rollouts rollout_selections rollout_inputs targets rollouts.start",
        "resumed_rollout: rollouts.resume rollouts.retry",
        "data: rollout_totals rollout_names rollout_outputs rollout_batches rollout_unreported target_groups",
        "immediate: rollouts.pause rollouts.cancel",
        "system: rollouts.enlist rollouts.release rollouts.report rollouts.advance rollouts.prune",
    ],
};

const BY_OPERATORS: [&str; 5] = ["start", "pause", "resume", "cancel", "retry"];
const BY_REPLICAS: [&str; 5] = ["enlist", "release", "report", "advance", "prune"];

pub fn newest(world: &World) -> Rollout {
    let all = rollouts::all(&world.state).into_iter();
    all.max_by_key(|it| (it.created_at, it.id)).unwrap_or_default()
}

pub fn amount(text: &str) -> Amount {
    Amount {
        value: text.trim_end_matches('%').parse().unwrap(),
        is_percent: text.ends_with('%'),
    }
}

/// Builds the start of a rollout on all nodes.
pub fn start(world: &mut World, capability: &str, pace: Pace) -> Start {
    Start {
        rollout_id: world.id(&format!("rollout-{}", world.index)),
        capability: capability.to_owned(),
        input: Bytes::from_static(b"{\"version\":2}"),
        pace,
        ..Start::default()
    }
}

/// Builds the next batch of a selection of all nodes.
pub fn enlist(world: &World, it: &Rollout) -> Enlist {
    let page = nodes::nodes(&world.state, it.selected_to, limits::TARGET_BATCH);
    let nodes: Vec<Id> = page.iter().map(|node| node.device_id).collect();
    Enlist {
        rollout_id: it.id,
        selected_to: nodes.get(limits::TARGET_BATCH - 1).copied(),
        nodes,
    }
}

pub fn overlap(rollout_id: Id, unless: &str) -> rollouts::Overlap {
    let unless = unless.to_owned();
    rollouts::Overlap { rollout_id, unless }
}

/// Builds a release of every queued target, which the access policy allows.
pub fn release(world: &World, rollout_id: Id) -> Release {
    let queued = rollouts::queued(&world.state, rollout_id, None, limits::JOB_BATCH);
    let candidate = |device_id| Candidate {
        device_id,
        attributes: crate::kit::policy::target(world, device_id).map(|target| target.attributes),
        allowed: true,
        ..Candidate::default()
    };
    let it = rollouts::rollout(&world.state, rollout_id).unwrap_or_default();
    let input = |it: &Rollout| rollouts::input(&world.state, it.id);
    let overlaps = |other: &Rollout| other.capability == it.capability && input(other) != input(&it);
    let review = cluster::has(&world.state, Feature::OrderedChanges).then(|| Review {
        overlapping: rollouts::all(&world.state)
            .into_iter()
            .filter(overlaps)
            .map(|it| overlap(it.id, ""))
            .collect(),
        started: rollouts::totals(&world.state).started,
        role: it.principal(&world.state).role,
        brings_check: false,
    });
    Release {
        review,
        rollout_id,
        candidates: queued.into_iter().map(candidate).collect(),
        policy_version: policy::head(&world.state).version,
    }
}

/// The rollout's dispatches that are assigned to their nodes.
pub fn assigned(world: &World, rollout_id: Id) -> Vec<Dispatch> {
    let targets = rollouts::targets(&world.state, rollout_id, None, usize::MAX).into_iter();
    let jobs = targets.filter_map(|target| dispatch::dispatch(&world.state, target.dispatch_id?));
    jobs.filter(|job| job.state().is_bound()).collect()
}

pub fn result(job: &Dispatch, outcome: Outcome) -> NodeResult {
    let error = (outcome != Outcome::Succeeded).then(|| Failure {
        code: "exit_status".to_owned(),
        message: "exit 1".to_owned(),
    });
    let complete = Complete {
        dispatch_id: job.id,
        epoch: job.epoch,
        outcome: outcome as i32,
        result: Bytes::from_static(b"{\"ok\":true}"),
        error,
        ..Complete::default()
    };
    NodeResult {
        device_id: job.device_id,
        complete,
    }
}

pub fn command(world: &mut World, verb: &str) -> Command {
    let it = newest(world);
    let (rollout_id, reason) = (it.id, "why".to_owned());
    match verb.trim_start_matches("rollouts.") {
        "start" => start(world, "echo", Pace::unlimited()).into(),
        "enlist" => enlist(world, &it).into(),
        "release" => release(world, rollout_id).into(),
        "report" => {
            let jobs = assigned(world, rollout_id).into_iter().take(limits::JOB_BATCH);
            let outcome = |at: usize| [Outcome::Failed, Outcome::Succeeded][usize::from(at > 0)];
            let results = jobs
                .enumerate()
                .map(|(at, job)| result(&job, outcome(at)))
                .collect();
            Report { results }.into()
        }
        "advance" => Advance { rollout_id }.into(),
        "repair" => super::deployments::repair(world, rollout_id, true).into(),
        "prune" => Prune { rollout_id }.into(),
        "pause" => Pause { rollout_id, reason }.into(),
        "resume" => Resume {
            rollout_id,
            reason,
            policy_decision: None,
        }
        .into(),
        "cancel" => Cancel { rollout_id, reason }.into(),
        "retry" => Retry {
            rollout_id,
            reason,
            policy_decision: None,
        }
        .into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Applies one step of a random history, beside the steps of the other domains.
fn step(world: &mut World, chance: u8) {
    let it = newest(world);
    let verb = match chance % 32 {
        0 if !it.state().is_open() || it.id.is_zero() => {
            let pace = Pace {
                max_in_flight: 2,
                until_ms: 100_000,
                ..Pace::unlimited()
            };
            let offered = nodes::nodes(&world.state, None, 1)
                .pop()
                .and_then(|mut node| node.capabilities.pop());
            let start = start(world, &offered.unwrap_or_default().name, pace);
            world.run(operator("root"), start);
            "enlist"
        }
        pick @ 1..=4 => BY_OPERATORS[usize::from(pick)],
        pick @ 5..=8 => BY_REPLICAS[usize::from(pick - 4)],
        9 => "release",
        _ => return,
    };
    let command = command(world, verb);
    let by_operator = BY_OPERATORS.contains(&verb);
    world.run(
        if by_operator {
            operator("root")
        } else {
            Actor::System
        },
        command,
    );
}

fn sample_pace() -> Pace {
    Pace {
        waves: vec![amount("1"), amount("10%")],
        soak_ms: 2,
        check: "healthy".to_owned(),
        max_in_flight: 4,
        per_label: Some(PerLabel {
            key: "site".to_owned(),
            limit: 5,
        }),
        hours: Some(Hours {
            from: 6,
            to: 7,
            zone: "UTC".to_owned(),
        }),
        max_failures: Some(amount("8%")),
        until_ms: 9,
        timeout_ms: 10,
        silence_ms: 11,
    }
}

fn sample_rollout() -> Rollout {
    let counts = Counts {
        pending: 1,
        running: 2,
        succeeded: 3,
        failed: 4,
        unknown: 5,
        skipped: 6,
        offline: 7,
        blocked: 8,
        silent: 9,
        started: 10,
        retriable: 11,
        retried: 12,
        ..Counts::default()
    };
    Rollout {
        id: id(1),
        name: "update-1".to_owned(),
        capability: "update".to_owned(),
        pace: sample_pace(),
        owner: policy::Principal {
            operator: "ann".to_owned(),
            token: "ci".to_owned(),
            role: 1,
        },
        state: 3,
        reason: "why".to_owned(),
        counts,
        wave: 9,
        accepted_failures: 10,
        created_at: 11,
        until_at: 12,
        soak_until: 13,
        ended_at: 14,
        revision: 15,
        follows: true,
        selected_to: Some(id(17)),
        targets_digest: Digest::of(b"targets"),
        sweep: Some(Sweep {
            after: Some(id(19)),
            ..Sweep::default()
        }),
        bytes: 20,
        is_full: true,
        has_begun: true,
        is_cancelled: true,
        is_restored: true,
        is_pruned: true,
        approval_id: Some(id(26)),
        schedule: "nightly".to_owned(),
        input_size: 28,
        expired_paused: true,
        ..Rollout::default()
    }
}

fn record_samples(all: &mut Samples) {
    add(all, "record.rollout", &sample_rollout());
    let target = Target {
        device_id: id(1),
        name: "till-1".to_owned(),
        state: 3,
        reason: "silent".to_owned(),
        is_offline: true,
        group: Some("brno".to_owned()),
        is_blocked: true,
        wave: 8,
        tries: 9,
        dispatch_id: Some(id(10)),
        may_have_run: true,
        is_once: true,
        started_at: 13,
        ended_at: 14,
        silent_at: 15,
        output: Some(Digest::of(b"output")),
        log_tail: Some(Digest::of(b"log")),
        ..Target::default()
    };
    add(all, "record.rollout_target", &target);
    let output = Output {
        bytes: Bytes::from_static(b"{"),
        size: 2,
        error: Some(Failure::default()),
    };
    add(all, "record.rollout_output", &output);
    let job = Dispatch {
        run_timeout_ms: 1,
        rollout: Some(Membership {
            rollout_id: id(2),
            is_check: true,
        }),
        ..Dispatch::default()
    };
    add(all, "record.dispatch.of_rollout", &job);
    let jobs = vec![Assigned {
        dispatch_id: id(2),
        device_id: id(3),
    }];
    add(all, "record.rollout_batch", &Batch { number: 1, jobs });
    let totals = Totals {
        started: 1,
        batches: 2,
        open: vec![id(3)],
    };
    add(all, "record.rollout_totals", &totals);
    let answers = vec![ResultAnswer { reject: None }];
    let reply = Some(Reply::Reported(Reported { answers }));
    add(all, "reply.reported", &Accepted { reply });
    let states = rollouts::State::ALL.map(|it| format!("{}={} ", it.as_str(), it as i32));
    all.insert("enum.rollout_state".to_owned(), states.concat().into_bytes());
    let states = rollouts::TargetState::ALL.map(|it| format!("{}={} ", it.as_str(), it as i32));
    all.insert("enum.target_state".to_owned(), states.concat().into_bytes());
}

/// The fields of feature level 6.
fn ordered_samples(all: &mut Samples) {
    let supersedes = vec![overlap(id(1), "")];
    add(
        all,
        "record.dispatch.superseding",
        &Dispatch {
            supersedes,
            ..Dispatch::default()
        },
    );
    let rollout = Rollout {
        counts: Counts {
            held: 13,
            settling: 14,
            ..Counts::default()
        },
        sweep: Some(Sweep {
            after: None,
            accepts: true,
            only_accepts: true,
        }),
        replaces_up_to: "1.2".to_owned(),
        resumes: 43,
        retries: Some(rollouts::Retries {
            active: 1,
            offline: 2,
            skipped: 3,
        }),
        awaits_nodes: true,
        number: 46,
        ..Rollout::default()
    };
    add(all, "record.rollout.ordered", &rollout);
    let target = Target {
        is_missing: true,
        settles_at: 19,
        lacks_evidence: true,
        failed_in: 21,
        is_superseded: true,
        ..Target::default()
    };
    add(all, "record.rollout_target.ordered", &target);
}

fn ordered_command_samples(all: &mut Samples) {
    let (bundle, replaces_up_to) = ("app@1".to_owned(), "2".to_owned());
    add(
        all,
        "part.rollout_start.ordered",
        &Start {
            bundle,
            replaces_up_to,
            ..Start::default()
        },
    );
    let release = Release {
        candidates: vec![Candidate {
            is_unselected: true,
            is_newer: true,
            is_current: true,
            ..Candidate::default()
        }],
        review: Some(Review {
            overlapping: vec![overlap(id(1), "/a")],
            started: 2,
            role: 3,
            brings_check: true,
        }),
        ..Release::default()
    };
    add(all, "part.rollout_release.ordered", &release);
    add(
        all,
        "part.rollout_retry.judged",
        &Retry {
            policy_decision: Some(Box::default()),
            ..Retry::default()
        },
    );
    add(
        all,
        "part.submit.superseding",
        &dispatch::Submit {
            supersedes: vec![overlap(id(1), "")],
            ..Default::default()
        },
    );
}

fn samples(all: &mut Samples) {
    ordered_samples(all);
    ordered_command_samples(all);
    record_samples(all);
    let rollout_id = id(1);
    let start = Start {
        rollout_id,
        name: "update-1".to_owned(),
        capability: "update".to_owned(),
        input: Bytes::from_static(b"{}"),
        selection: Selection {
            selector: "site=brno".to_owned(),
            nodes: vec![id(2)],
            is_named: true,
            max_targets: 4,
            teams: None,
        },
        follows: true,
        pace: sample_pace(),
        schedule: "nightly".to_owned(),
        ..Start::default()
    };
    add_command(all, start.into());
    let (nodes, selected_to) = (vec![id(2)], Some(id(3)));
    add_command(
        all,
        Enlist {
            rollout_id,
            nodes,
            selected_to,
        }
        .into(),
    );
    let candidates = vec![Candidate {
        device_id: id(2),
        attributes: Some(Digest::of(b"node")),
        allowed: true,
        ..Candidate::default()
    }];
    add_command(
        all,
        Release {
            rollout_id,
            candidates,
            policy_version: 3,
            review: None,
        }
        .into(),
    );
    let results = vec![result(&Dispatch::default(), Outcome::Failed)];
    add_command(all, Report { results }.into());
    for verb in ["advance", "prune", "pause", "resume", "cancel", "retry"] {
        add_command(all, command(&mut World::new(), verb));
    }
}
