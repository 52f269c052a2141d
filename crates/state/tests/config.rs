//! Tests of `config.apply`: atomicity, rights, concurrent changes, and which set may prune which object.

use palyra_state::access::Role;
use palyra_state::config::{Change, STEPS, Step};
use palyra_state::ownership::{self, Kind};
use palyra_state::{
    Actor, Envelope, Id, decode, egress, identity, limits, models, notify, pairing, policy, schedules,
};

use crate::kit::config::{
    apply, budget, key, label, planned, project, prune_project, pruning, remove_project,
};
use crate::kit::{self, World, commands, operator};

fn cluster() -> World {
    let mut world = World::born();
    world.raise_level(5);
    world.pair("n1");
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    world
}

fn root() -> Actor {
    operator("root")
}

fn owned(world: &World) -> Vec<String> {
    let name =
        |it: ownership::Owned| format!("{}:{}", it.set, it.label().map_or(&*it.name, |(_, label)| label));
    ownership::all_owned(&world.state).into_iter().map(name).collect()
}

#[test]
fn refused_step_undoes_the_steps_before_it() {
    let mut world = cluster();
    let steps = vec![budget(&world, 5), project(&world, "Not A Name")];
    assert!(world.run(root(), apply("git", steps)).reply.is_err());
    assert!(models::budgets(&world.state).is_empty() && owned(&world).is_empty());
}

#[test]
fn steps_write_their_own_rows_and_one_for_the_set() {
    let mut world = cluster();
    let steps = vec![project(&world, "p"), budget(&world, 5)];
    let rows = world.accept(root(), apply("git", steps)).rows;
    let actions: Vec<_> = rows.iter().map(|row| row.action.as_str()).collect();
    assert_eq!(actions, ["project.set", "budget.set", "config.applied"]);
    assert_eq!(owned(&world), ["git:p", "git:b"]);
    let again = vec![project(&world, "p"), budget(&world, 5)];
    assert!(world.accept(root(), apply("git", again)).rows.is_empty());
}

#[test]
fn each_step_needs_the_role_of_its_own_command() {
    let mut world = cluster();
    let (ann, node) = (operator("ann"), world.id("n1"));
    let too_low = palyra_state::Code::RoleTooLow.to_string();
    let steps = vec![label(&world, node, "site=oslo"), project(&world, "p")];
    world.refuse(&too_low, ann.clone(), apply("git", steps.clone()));
    world.accept(root(), apply("git", steps));
    let release = Step {
        change: None,
        release: vec!["p".to_owned()],
        ..project(&world, "p")
    };
    world.refuse(&too_low, ann, apply("hers", vec![release.clone()]));
    world.accept(root(), apply("his", vec![release]));
    assert_eq!(owned(&world), ["git:site"]);
}

#[test]
fn operator_takes_only_own_keys_and_schedules_out_of_a_set() {
    let too_low = palyra_state::Code::RoleTooLow.to_string();
    for creator in ["root", "ann"] {
        let mut world = cluster();
        let tick = Change::SetSchedule(kit::schedules::set(&mut world, "n1"));
        let steps = vec![
            key(&mut world, "k"),
            planned(&world, Kind::Schedule, "tick", tick),
        ];
        world.accept(operator(creator), apply("git", steps.clone()));
        for step in steps {
            let release = Step {
                expected: palyra_state::config::version(&world.state, step.kind(), &step.name),
                release: vec![step.name.clone()],
                change: None,
                ..step
            };
            if creator == "root" {
                world.refuse(&too_low, operator("ann"), apply("hers", vec![release.clone()]));
            }
            world.accept(operator(creator), apply("other", vec![release]));
        }
        assert!(owned(&world).is_empty());
    }
}

#[test]
fn step_is_refused_if_its_object_changed_after_planning() {
    let mut world = cluster();
    let node = world.id("n1");
    let (stale_budget, stale_label) = (budget(&world, 5), label(&world, node, "site=oslo"));
    world.accept(root(), kit::models::budget(|_| {}));
    world.accept(root(), kit::labels::label(node, "site=brno"));
    world.refuse("E2803", root(), apply("git", vec![stale_budget]));
    world.refuse("E2803", root(), apply("git", vec![stale_label]));
}

#[test]
fn set_prunes_neither_an_adopted_object_nor_a_namesake_nor_that_of_another_set() {
    let mut world = cluster();
    world.accept(root(), kit::models::project("adopted", "ann"));
    let steps = vec![
        project(&world, "adopted"),
        project(&world, "p"),
        project(&world, "q"),
    ];
    world.accept(root(), apply("git", steps));
    let planned_earlier = prune_project(&world, "p");
    world.accept(root(), remove_project("p"));
    world.accept(root(), kit::models::project("p", "root"));
    world.refuse("E2803", root(), apply("git", vec![planned_earlier]));
    world.refuse(
        "E2803",
        root(),
        apply("git", vec![prune_project(&world, "adopted")]),
    );
    world.refuse("E2801", root(), apply("other", vec![prune_project(&world, "q")]));
    world.refuse("E2801", root(), apply("other", vec![project(&world, "q")]));
    world.accept(root(), apply("git", vec![prune_project(&world, "q")]));
    assert_eq!(
        (models::projects(&world.state).len(), owned(&world).len()),
        (2, 0)
    );
}

#[test]
fn removal_by_hand_ends_the_ownership_of_every_kind() {
    let mut world = cluster();
    let node = world.id("n1");
    let mut rules = egress::SetPolicy::default();
    rules.allowlist.ports = vec![443];
    let text = policy::Set {
        text: "permit(principal, action, resource);".to_owned(),
        ..policy::Set::default()
    };
    let tick = kit::schedules::set(&mut world, "n1");
    let steps = vec![
        key(&mut world, "k"),
        label(&world, node, "site=oslo,role=web"),
        planned(&world, Kind::Schedule, "tick", Change::SetSchedule(tick)),
        planned(&world, Kind::Egress, "", Change::SetEgress(rules)),
        planned(&world, Kind::AccessPolicy, "", Change::SetAccessPolicy(text)),
    ];
    world.accept(root(), apply("git", steps));
    assert_eq!(owned(&world).len(), 6);
    world.accept(root(), policy::Remove::default());
    world.accept(root(), egress::SetPolicy::default());
    let (name, reason) = ("tick".to_owned(), String::new());
    world.accept(root(), schedules::Remove { name, reason });
    let revoke = kit::keys::revoke(&mut world, "k", false);
    world.accept(root(), revoke);
    world.accept(root(), kit::labels::label(node, "site-"));
    assert_eq!(owned(&world), ["git:role"]);
    let remove = identity::RemoveDevice {
        device_id: node,
        revoke: true,
        ..identity::RemoveDevice::default()
    };
    world.accept(root(), remove);
    assert!(owned(&world).is_empty());
}

#[test]
fn step_resumes_a_suspended_receiver_only_if_it_was_planned_on_that_state() {
    let mut world = cluster();
    let step = |world: &World| {
        let set = notify::Set {
            replace: true,
            ..kit::notify::set("ops")
        };
        apply(
            "git",
            vec![planned(world, Kind::Receiver, "ops", Change::SetReceiver(set))],
        )
    };
    world.accept(root(), commands::add_operator("bob", Role::Admin));
    world.accept(operator("bob"), step(&world));
    let planned_earlier = step(&world);
    let (actor, demote, _) = crate::script::parse(&mut world, "root access.set_role name=bob role=operator");
    world.accept(actor, demote);
    world.refuse("E2803", root(), planned_earlier);
    world.accept(root(), step(&world));
    let it = kit::notify::ops(&world);
    assert_eq!((it.state(), it.owner.as_str()), (notify::State::Active, "root"));

    world.accept(root(), kit::notify::command(&world, "set_paused"));
    world.accept(root(), step(&world));
    assert_eq!(kit::notify::ops(&world).state(), notify::State::Paused);
}

#[test]
fn limit_of_the_cluster_does_not_advise_a_smaller_request() {
    let mut world = cluster();
    let named = |number: usize| {
        let name = format!("b{number}");
        let set = kit::models::budget(|it| it.name.clone_from(&name));
        planned(&world, Kind::Budget, &name, Change::SetBudget(set))
    };
    let (budgets, steps) = (Vec::from_iter((0..257).map(named)), vec![named(0); STEPS + 1]);
    let [budgets, steps] = [budgets, steps].map(|it| world.run(root(), apply("git", it)).reply.unwrap_err());
    assert!(budgets.next().ends_with("for the whole cluster"), "{budgets}");
    assert_eq!(steps.next(), "send fewer in one request");
}

#[test]
fn key_lifetime_counts_from_its_creation() {
    let mut world = cluster();
    let create = key(&mut world, "k");
    world.accept(root(), apply("git", vec![create]));
    let extend = Change::ExtendKey(kit::keys::extend(&mut world, "k", 0, 2 * limits::DAY));
    let step = planned(&world, Kind::EnrolmentKey, "k", extend);
    world.advance(12_345);
    world.accept(root(), apply("git", vec![step]));
    let key = pairing::key_by_name(&world.state, "k").unwrap();
    assert_eq!(key.expires_at - key.created_at, 2 * limits::DAY);
}

#[test]
fn set_keeps_its_objects_through_a_restore() {
    let mut world = cluster();
    let node = world.id("n1");
    let steps = vec![
        project(&world, "p"),
        key(&mut world, "k"),
        label(&world, node, "site=oslo"),
    ];
    world.accept(root(), apply("git", steps));
    kit::backup::restore(&mut world, true);
    assert_eq!(owned(&world), ["git:p", "git:k", "git:site"]);
    world.accept(root(), apply("git", vec![pruning(label(&world, node, "site-"))]));
    assert_eq!(owned(&world), ["git:p", "git:k"]);
}

#[test]
fn oversized_misnamed_or_unknown_command_is_refused() {
    let mut world = cluster();
    let step = project(&world, "p");
    let too_many = palyra_state::Code::TooMany.to_string();
    world.refuse(&too_many, root(), apply("git", vec![step.clone(); STEPS + 1]));
    world.refuse("E2800", root(), apply("a b", vec![step.clone()]));
    for newer in [
        Step {
            kind: 99,
            ..step.clone()
        },
        Step { change: None, ..step },
    ] {
        let envelope = Envelope::new(Id::ZERO, root(), apply("git", vec![newer]));
        assert!(decode(&envelope.encode()).is_err());
    }
    let mut old = World::born();
    old.raise_level(4);
    let missing = palyra_state::Code::FeatureMissing.to_string();
    old.refuse(&missing, root(), apply("git", vec![project(&old, "p")]));
}
