//! Lists of rights, expiry and the sign-in of pipelines, as apply enforces them.

use palyra_state::access::{self, ExpireOperator, OperatorStatus, Role, Terms};
use palyra_state::limits::{DAY, HOUR, MINUTE};
use palyra_state::{Actor, Command};

use crate::kit::rights::{add_service, list, set_terms, sign_in, transfer};
use crate::kit::{World, commands, operator, replica};

fn world() -> World {
    let mut world = World::born();
    world.raise_level(7);
    world
}

fn token(owner: &str, secret: &str) -> Actor {
    Actor::Operator {
        name: owner.to_owned(),
        fingerprint: access::token_key(secret.as_bytes()),
    }
}

/// A replica of release 0.4.0 would ignore the new fields, and so give more than was asked.
#[test]
fn new_limits_are_refused_below_feature_level_7() {
    let mut world = World::born();
    world.raise_level(6);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    let terms = Terms {
        allow: list("read"),
        ..Terms::default()
    };
    let commands: [Command; 5] = [
        access::CreateToken {
            allow: list("read"),
            ..commands::create_token("ci", HOUR)
        }
        .into(),
        access::AddOperator {
            terms: Some(terms.clone()),
            ..commands::add_operator("bob", Role::Operator)
        }
        .into(),
        set_terms("ann", terms).into(),
        access::RemoveOperator {
            name: "ann".to_owned(),
            reason: String::new(),
            transfer: Some(transfer("ann", "root", 0).transfer),
        }
        .into(),
        add_service("robot", 0).into(),
    ];
    for command in commands {
        let name = command.name();
        let refusal = world.run(operator("root"), command).reply.expect_err(name);
        assert!(
            refusal.message().contains("feature level"),
            "{name}: {}",
            refusal.message()
        );
    }
}

#[test]
fn list_is_enforced_at_the_position_of_the_entry() {
    let mut world = world();
    world.pair("n0");
    let register = commands::register(&mut world, "n0");
    let node = world.node("n0");
    world.accept(node, register);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    world.accept(operator("ann"), commands::create_token("ci", HOUR));
    let before = commands::submit(&mut world, "before", "n0", "echo");
    let after = commands::submit(&mut world, "after", "n0", "echo");
    world.accept(token("ann", "ci"), before);
    let terms = Terms {
        allow: list("read,jobs=other"),
        ..Terms::default()
    };
    world.accept(operator("root"), set_terms("ann", terms));
    world.refuse("E3200", token("ann", "ci"), after);
}

#[test]
fn id_token_is_exchanged_once_even_after_its_operator_was_added_again() {
    let mut world = world();
    world.accept(operator("root"), add_service("robot", 0));
    world.accept(operator("root"), add_service("other", 0));
    world.accept(replica(1), sign_in("robot", "job"));
    let replay = |name: &str| access::PipelineSignIn {
        key: access::token_key(b"second"),
        ..sign_in(name, "job")
    };
    world.refuse("E3203", replica(1), replay("robot"));
    world.refuse("E3203", replica(1), replay("other"));
    let removal = access::RemoveOperator {
        name: "robot".to_owned(),
        ..Default::default()
    };
    world.accept(operator("root"), removal);
    world.accept(operator("root"), add_service("robot", 0));
    world.refuse("E3203", replica(1), replay("robot"));
    world.refuse("E0904", operator("root"), sign_in("robot", "forged"));
}

#[test]
fn token_of_a_pipeline_expires_and_cannot_issue_credentials() {
    let mut world = world();
    world.accept(operator("root"), add_service("robot", 0));
    world.accept(replica(1), sign_in("robot", "job"));
    world.refuse(
        "E0213",
        token("robot", "job"),
        commands::add_operator("eve", Role::Admin),
    );
    world.accept(token("robot", "job"), commands::create_token("child", DAY));
    world.advance(16 * MINUTE);
    for secret in ["job", "child"] {
        let late = world.run(token("robot", secret), commands::create_token("late", HOUR));
        assert!(late.reply.is_err(), "{secret} still works");
    }
}

#[test]
fn operator_is_refused_from_the_expiry_and_removed_only_then() {
    let mut world = with_expiring_operator();
    let expire = || ExpireOperator {
        name: "ann".to_owned(),
    };
    let status = |world: &World| access::operator(&world.state, "ann").unwrap().status();
    world.accept(Actor::System, expire());
    assert_eq!(status(&world), OperatorStatus::Active);
    world.advance(HOUR);
    world.refuse("E3201", operator("ann"), commands::create_token("late", HOUR));
    world.accept(Actor::System, expire());
    assert_eq!(status(&world), OperatorStatus::Removed);
}

/// A world in which the operator `ann` expires in an hour.
fn with_expiring_operator() -> World {
    let mut world = world();
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    let terms = Terms {
        expires_at: Some(world.at + HOUR),
        ..Terms::default()
    };
    world.accept(operator("root"), set_terms("ann", terms));
    world
}

#[test]
fn held_cluster_removes_no_operator_whose_expiry_may_be_outdated() {
    let mut world = with_expiring_operator();
    crate::kit::backup::restore_held(&mut world);
    world.advance(2 * HOUR);
    let expire = ExpireOperator {
        name: "ann".to_owned(),
    };
    world.accept(Actor::System, expire.clone());
    let never = Terms {
        expires_at: Some(0),
        ..Terms::default()
    };
    world.accept(operator("restored"), set_terms("ann", never));
    world.accept(operator("restored"), palyra_state::backup::Open::default());
    world.accept(Actor::System, expire);
    assert_eq!(
        access::operator(&world.state, "ann").unwrap().status(),
        OperatorStatus::Active
    );
}
