//! Tests of who owns a record: a token is not its operator, and whoever continues work answers for it.

use palyra_state::access::{self, Role};
use palyra_state::blobs;
use palyra_state::bundles::{Push, Remove};
use palyra_state::pairing::{self, CreateKey, ExtendKey};
use palyra_state::policy::Principal;
use palyra_state::{Actor, Reply, limits};

use crate::kit::{World, bundles, commands, operator};

fn world() -> World {
    let mut world = World::born();
    world.raise_level(limits::FEATURE_LEVEL);
    world
}

fn remove(version: &str) -> Remove {
    Remove {
        name: "app".to_owned(),
        version: version.to_owned(),
    }
}

/// Creates a token of `root`, and returns it as an actor.
fn token(world: &mut World, name: &str, role: Role) -> Actor {
    token_from(world, operator("root"), name, role)
}

fn token_from(world: &mut World, parent: Actor, name: &str, role: Role) -> Actor {
    let mut create = commands::create_token(name, limits::DAY);
    create.role = role.into();
    world.accept(parent, create);
    let mut tokens = access::tokens(&world.state, Some("root")).into_iter();
    let (fingerprint, _) = tokens.find(|(_, token)| token.name == name).unwrap();
    Actor::Operator {
        name: "root".to_owned(),
        fingerprint,
    }
}

/// Revokes a token of `root`, and returns what that stopped.
fn revoke(world: &mut World, name: &str) -> Vec<String> {
    let Ok(Reply::Stopped(stopped)) = world
        .accept(operator("root"), commands::revoke_token("root", name))
        .reply
    else {
        return Vec::new();
    };
    stopped
        .records
        .iter()
        .map(|record| format!("{} {}", record.kind().outcome(), record.kind().as_str()))
        .collect()
}

#[test]
fn token_changes_only_the_versions_that_it_pushed() {
    let mut world = world();
    let root = operator("root");
    let ci = token(&mut world, "ci", Role::Operator);
    world.accept(root.clone(), commands::add_operator("bob", Role::Operator));
    for (who, label) in [(&root, "app@1"), (&ci, "app@2")] {
        let push = bundles::uploaded(&mut world, who, label, "a");
        world.accept(who.clone(), push);
    }
    world.refuse("E2562", ci.clone(), remove("1"));
    world.refuse(
        "E2562",
        ci.clone(),
        Push {
            owner: "bob".to_owned(),
            ..bundles::push("app@2", "a")
        },
    );
    let rows = world.accept(ci, remove("2")).rows;
    assert!(
        !rows.is_empty() && rows.iter().all(|row| row.detail("token") == "ci"),
        "{rows:?}"
    );
}

#[test]
fn token_uses_only_its_own_uploads() {
    let mut world = world();
    let callers = [
        operator("root"),
        token(&mut world, "a", Role::Operator),
        token(&mut world, "b", Role::Operator),
    ];
    let digest = bundles::uploaded(&mut world, &callers[1], "app@1", "a")
        .content
        .head
        .digest;
    let may_use = |world: &World| {
        let who = callers
            .each_ref()
            .map(|caller| Principal::of(&world.state, caller).unwrap());
        who.map(|who| blobs::may_hold(&world.state, &who, digest))
    };
    assert_eq!(may_use(&world), [true, true, false]);
    bundles::uploaded(&mut world, &callers[2], "app@1", "a");
    assert_eq!(may_use(&world), [true; 3]);
    revoke(&mut world, "b");
    world.advance(1);
    let namesake = token(&mut world, "b", Role::Operator);
    assert!(!blobs::may_hold(
        &world.state,
        &Principal::of(&world.state, &namesake).unwrap(),
        digest
    ));
}

#[test]
fn revoking_the_token_that_extended_a_key_suspends_the_key() {
    let mut world = world();
    let ci = token(&mut world, "ci", Role::Operator);
    let admin = token(&mut world, "admin", Role::Admin);
    let mut create = |who: &Actor, name: &str| {
        let key_id = world.id(name);
        let name = name.to_owned();
        let sealed = "sealed".into();
        world.accept(
            who.clone(),
            CreateKey {
                key_id,
                name,
                sealed,
                uses: 1,
                ..Default::default()
            },
        );
        ExtendKey {
            key_id,
            uses: 9,
            ttl_ms: 0,
        }
    };
    let foreign = create(&operator("root"), "foreign");
    let own = create(&ci, "own");
    world.accept(ci.clone(), own);
    world.refuse("E2111", ci, foreign);
    world.accept(admin, foreign);
    world.accept(operator("root"), ExtendKey { uses: 10, ..foreign });
    assert_eq!(revoke(&mut world, "admin"), ["suspended extended_key"]);
    assert!(pairing::key(&world.state, foreign.key_id).unwrap().suspended);
}

#[test]
fn later_login_owns_what_an_earlier_one_made() {
    let mut world = world();
    let first = token(&mut world, "login-0000aaaa", Role::Operator);
    let push = bundles::uploaded(&mut world, &first, "app@1", "a");
    world.accept(first, push);
    world.advance(1);
    let [second, other] = ["login-0000bbbb", "login-bot"].map(|name| token(&mut world, name, Role::Operator));
    world.refuse("E2562", other, remove("1"));
    world.accept(second, remove("1"));
}

#[test]
fn token_that_a_login_created_is_not_the_person() {
    let mut world = world();
    let login = token(&mut world, "login-0000aaaa", Role::Operator);
    let bot = token_from(&mut world, login.clone(), "bot", Role::Operator);
    let pretender = token_from(&mut world, bot.clone(), "login-0000bbbb", Role::Operator);
    for (who, label) in [(&login, "app@1"), (&bot, "app@2")] {
        let push = bundles::uploaded(&mut world, who, label, "a");
        world.accept(who.clone(), push);
    }
    world.refuse("E2562", bot.clone(), remove("1"));
    world.refuse("E2562", pretender, remove("1"));
    assert_eq!(world.accept(bot, remove("2")).rows[0].detail("token"), "bot");
}

#[test]
fn token_keeps_what_it_made_before_the_upgrade() {
    let mut world = World::born();
    world.raise_level(5);
    let ci = token(&mut world, "ci", Role::Operator);
    let push = bundles::uploaded(&mut world, &ci, "app@1", "a");
    world.accept(ci.clone(), push);
    let upload = bundles::uploaded(&mut world, &ci, "app@2", "a");
    world.advance(1);
    world.raise_level(6);
    world.accept(ci.clone(), upload);
    world.accept(ci, remove("1"));
}

#[test]
fn only_its_owner_or_an_admin_closes_a_connection() {
    crate::ports::play(
        &mut crate::rights::cluster_at(limits::FEATURE_LEVEL),
        "ann ports.open
        ann access.create_token name=ci role=operator connect=1
        ann/token:ci ports.cut => ForeignConnection
        root access.remove_operator name=ann
        root access.add_operator name=ann role=operator cert=ann2
        ann/ann2 ports.cut => ForeignConnection
        bob ports.cut",
    );
}

fn shared_token(name: &str) -> access::CreateToken {
    access::CreateToken {
        shared_ownership: true,
        ..commands::create_token(name, limits::DAY)
    }
}

#[test]
fn token_with_shared_ownership_changes_what_its_operator_owns() {
    let mut world = world();
    world.accept(operator("root"), commands::add_operator("bob", Role::Operator));
    let ci = token(&mut world, "ci", Role::Operator);
    for (who, label) in [
        (ci.clone(), "app@1"),
        (ci.clone(), "app@2"),
        (operator("bob"), "till@1"),
    ] {
        let push = bundles::uploaded(&mut world, &who, label, "a");
        world.accept(who, push);
    }
    let plain = token(&mut world, "plain", Role::Operator);
    world.refuse("E2562", plain, remove("1"));

    world.accept(operator("root"), shared_token("shared"));
    let shared = Actor::Operator {
        name: "root".to_owned(),
        fingerprint: shared_token("shared").key,
    };
    world.accept(shared.clone(), remove("1"));
    let child = token_from(&mut world, shared.clone(), "child", Role::Operator);
    assert!(
        access::token(&world.state, child.credential())
            .unwrap()
            .shared_ownership
    );
    world.accept(child, remove("2"));
    let of_bob = Remove {
        name: "till".to_owned(),
        ..remove("1")
    };
    world.refuse("E2562", shared, of_bob);
}

#[test]
fn token_cannot_gain_shared_ownership_by_creating_another() {
    let mut world = world();
    let ci = token(&mut world, "ci", Role::Operator);
    let refusal = world.run(ci, shared_token("wider")).reply.unwrap_err();
    assert_eq!(refusal.kind(), palyra_state::Code::NotAllowed);
}

#[test]
fn shared_ownership_waits_for_feature_level_7() {
    let mut world = World::born();
    world.raise_level(6);
    world.refuse("E0115", operator("root"), shared_token("shared"));
}
