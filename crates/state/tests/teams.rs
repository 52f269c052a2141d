//! Tests of teams: the gate, the lens, and the work that stops when a person or a machine leaves a team.

use palyra_state::access::{self, CreateToken, Role};
use palyra_state::bundles::{self, INSTALL};
use palyra_state::rights::Kind;
use palyra_state::rollouts::{self, Pace};
use palyra_state::teams::{self, Lens, Restrict, Restriction};
use palyra_state::{Actor, Command, deployments, dispatch, identity, nodes, pairing};

use crate::kit::deployments::{push, secret, set};
use crate::kit::labels::label;
use crate::kit::teams::{assign, of, restrict};
use crate::kit::{self, World, commands, keys, operator, replica};
use crate::rights::{cluster_at, is_live, listed, make, play};
use crate::rollouts::fleet::Fleet;
use crate::script::parse;

/// Puts `n0` into the north, and adds the operators `tim` of the north and `sue` of the south.
fn divide(world: &mut World) {
    let script = "root teams.assign device=n0 team=north
                  root access.add_operator name=tim role=operator cert=tim
                  root teams.restrict name=tim team=north
                  root access.add_operator name=sue role=operator cert=sue
                  root teams.restrict name=sue team=south";
    play(world, script);
}

/// Connected nodes: `n0` in the north, `n1` in the south, and `n2` in no team.
fn regions() -> Fleet {
    let mut fleet = Fleet::of(3);
    divide(&mut fleet.world);
    play(&mut fleet.world, "root teams.assign device=n1 team=south");
    fleet
}

#[track_caller]
fn refuse(world: &mut World, code: &str, line: &str) {
    let (actor, command, _) = parse(world, line);
    world.refuse(code, actor, command);
}

fn token(name: &str, teams: &str, work_only: bool) -> CreateToken {
    let teams = of(teams);
    CreateToken {
        restriction: Restriction { teams, work_only }.if_any(),
        ..commands::create_token(name, 60_000)
    }
}

fn with_token(name: &str, token: &str) -> Actor {
    Actor::Operator {
        name: name.to_owned(),
        fingerprint: access::token_key(token.as_bytes()),
    }
}

#[test]
fn device_of_another_team_is_refused_like_one_that_does_not_exist() {
    let mut fleet = regions();
    for command in [
        "dispatch.submit id=job capability=echo",
        "identity.revoke_device",
        "nodes.cordon",
        "ports.open",
    ] {
        let mut refusal = |device: &str| {
            let (tim, command, _) = parse(&mut fleet.world, &format!("tim {command} device={device}"));
            let text = fleet.world.run(tim, command).reply.unwrap_err().to_string();
            text.replace(&fleet.world.id(device).to_string(), "ID")
        };
        let absent = refusal("nobody");
        assert_eq!([refusal("n1"), refusal("n2")], [absent.clone(), absent]);
    }
    play(&mut fleet.world, "tim nodes.cordon device=n0");
}

#[test]
fn commands_for_the_whole_cluster_are_closed_to_teams() {
    let mut world = regions().world;
    for command in [
        "pairing.mint_code code=it method=ticket",
        "approvals.create_grant grant=it run=run tool=sum approval=asked",
    ] {
        refuse(&mut world, "E3100", &format!("tim {command}"));
    }
    refuse(&mut world, "E3104", "root teams.restrict name=root team=north");
    refuse(&mut world, "E3103", "root teams.assign team=north/west");
}

#[test]
fn lens_hides_the_records_and_counts_of_other_teams() {
    let mut fleet = regions();
    let script = "tim dispatch.submit id=own device=n0 capability=echo
                  sue dispatch.submit id=foreign device=n1 capability=echo";
    play(&mut fleet.world, script);
    fleet.start("echo", Pace::unlimited());
    let own = fleet.world.id("own");
    let foreign = fleet.world.id("foreign");
    let lens = Lens::new(fleet.world.state.clone(), of("north").unwrap());
    let shown = Vec::from_iter(nodes::nodes(&lens, None, 10).iter().map(|node| node.device_id));
    assert_eq!(shown, [fleet.device(0)]);
    assert!(dispatch::dispatch(&lens, own).is_some() && dispatch::dispatch(&lens, foreign).is_none());
    // The admin's rollout has a job on `n0` too, but belongs to the cluster.
    assert_eq!((nodes::totals(&lens).nodes, dispatch::totals(&lens).open), (1, 1));
    assert!(rollouts::all(&lens).is_empty());
    assert_eq!(teams::all(&lens).len(), 1);
}

#[test]
fn work_stops_for_good_when_its_maker_loses_the_team_or_its_machine_leaves() {
    let mut base = cluster_at(6);
    divide(&mut base);
    for kind in [Kind::Job, Kind::Schedule] {
        for [loss, regain] in [
            ["root teams.restrict team=south", "root teams.restrict team=north"],
            ["root teams.assign team=south", "root teams.assign team=north"],
            ["root teams.assign team=", "root teams.assign team=north"],
        ] {
            let mut world = base.clone();
            let case = format!("{kind:?} after {loss}");
            let id = make(&mut world, "tim", kind);
            let wider = play(&mut world, "root teams.restrict team=north,south,west").unwrap();
            assert!(listed(&wider).is_empty() && is_live(&mut world, kind), "{case}");
            play(&mut world, "root teams.restrict team=north");
            assert_eq!(listed(&play(&mut world, loss).unwrap()), [(kind, id)], "{case}");
            play(&mut world, regain);
            assert!(!is_live(&mut world, kind), "{case}");
        }
    }
}

#[test]
fn move_leaves_the_work_of_those_who_still_reach_the_machine() {
    let mut world = cluster_at(6);
    divide(&mut world);
    play(&mut world, "root teams.restrict team=north,south");
    for who in ["tim", "root"] {
        let mut world = world.clone();
        make(&mut world, who, Kind::Job);
        assert_eq!(
            listed(&play(&mut world, "root teams.assign team=south").unwrap()),
            []
        );
        assert!(is_live(&mut world, Kind::Job));
        let job = world.id("it");
        let lens = Lens::new(world.state, of("south").unwrap());
        assert!(
            dispatch::dispatch(&lens, job).is_none(),
            "the new team reads no earlier job"
        );
    }
}

#[test]
fn rollout_of_a_team_reaches_only_its_nodes_and_lets_go_of_one_that_leaves() {
    let mut fleet = regions();
    let mut start = kit::rollouts::start(&mut fleet.world, "echo", Pace::unlimited());
    fleet.world.refuse("E3106", operator("tim"), start.clone());
    start.selection.teams = of("north,south");
    fleet.world.refuse("E3102", operator("tim"), start.clone());
    start.selection.teams = of("north");
    fleet.world.accept(operator("tim"), start);
    // The kit's leader offers every node.
    fleet.lead();
    assert_eq!(fleet.states(), "running");
    let cancel = kit::rollouts::command(&mut fleet.world, "cancel");
    assert!(fleet.world.run(operator("sue"), cancel).reply.is_err());
    let job = fleet.job(0).id;
    let moved = play(&mut fleet.world, "root teams.assign team=south").unwrap();
    assert_eq!(listed(&moved), [(Kind::Rollout, fleet.it().id.to_string())]);
    let job = dispatch::dispatch(&fleet.world.state, job).unwrap();
    assert!(job.cancel.is_some() || job.state().is_terminal());
}

#[test]
fn token_inherits_or_narrows_the_limit_and_ends_with_its_last_team() {
    let mut world = regions().world;
    world.refuse("E3102", operator("tim"), token("wide", "south", false));
    play(&mut world, "root teams.restrict team=north,south");
    world.accept(operator("tim"), token("same", "", false));
    world.accept(operator("tim"), token("narrow", "south", false));
    play(&mut world, "tim/token:same nodes.cordon device=n0");
    refuse(&mut world, "E0301", "tim/token:narrow nodes.cordon device=n0");
    refuse(&mut world, "E0301", "tim/token:same nodes.cordon device=n2");
    play(
        &mut world,
        "root teams.restrict team=north\n root teams.restrict team=",
    );
    play(&mut world, "tim/token:same nodes.cordon device=n2");
    let (narrow, cordon, _) = parse(&mut world, "tim/token:narrow nodes.cordon device=n1");
    assert!(world.run(narrow, cordon).reply.is_err());
}

#[test]
fn caller_who_is_limited_to_work_neither_enrols_nor_revokes() {
    let mut world = regions().world;
    world.accept(operator("root"), token("ci", "", true));
    let key = keys::create(&mut world, "tills");
    let commands: [Command; 3] = [
        key.into(),
        commands::revoke(&mut world, "n0").into(),
        commands::mint(&mut world, "code", "ticket").into(),
    ];
    for command in commands {
        world.refuse("E3101", with_token("root", "ci"), command);
    }
    play(
        &mut world,
        "root/token:ci dispatch.submit id=job device=n2 capability=echo",
    );

    let mut key = keys::create(&mut world, "it");
    key.team = "north".to_owned();
    world.accept(operator("tim"), key);
    let work_only = Restrict {
        work_only: Some(true),
        ..restrict("tim", "north")
    };
    let stopped = listed(&world.accept(operator("root"), work_only));
    assert_eq!(stopped, [(Kind::EnrolmentKey, world.id("it").to_string())]);
}

#[test]
fn machine_joins_the_team_of_its_key_and_is_not_revoked_with_it_after_a_move() {
    let mut world = regions().world;
    let mut key = keys::create(&mut world, "tills");
    key.team = "west".to_owned();
    world.refuse("E3102", operator("tim"), key.clone());
    key.team = "north".to_owned();
    world.accept(operator("tim"), key.clone());
    key.key_id = world.id("second");
    key.team = "south".to_owned();
    world.refuse("E3105", operator("sue"), key);
    let enrol = keys::enrol(&mut world, "tills", "till");
    world.accept(replica(1), enrol);
    let till = world.id("till");
    assert_eq!(teams::of_device(&world.state, till), "north");
    world.accept(operator("root"), assign(till, "south"));
    let revoke = keys::revoke(&mut world, "tills", true);
    world.accept(operator("tim"), revoke);
    assert_eq!(identity::device(&world.state, till).unwrap().revoked_index, 0);
    let key = pairing::key_by_name(&world.state, "tills").unwrap();
    assert_eq!(key.status(world.at), pairing::KeyStatus::Revoked);
}

#[test]
fn team_changes_neither_a_shared_bundle_nor_that_of_another_team() {
    let mut world = regions().world;
    push(&mut world, "1");
    let own = kit::bundles::uploaded(&mut world, &operator("sue"), "till@1", "a");
    world.accept(operator("sue"), own);
    assert_eq!(bundles::teams(&world.state, "till"), of("south"));
    for label in ["shop@2", "till@2"] {
        let push = kit::bundles::uploaded(&mut world, &operator("tim"), label, "a");
        world.refuse("E3105", operator("tim"), push);
    }
    for label in ["shop@1", "till@1"] {
        let removal = world.run(operator("tim"), kit::bundles::remove(label));
        assert!(removal.reply.is_err());
    }
}

#[test]
fn narrowed_token_cannot_use_the_files_of_another_teams_bundle() {
    let mut world = regions().world;
    let own = kit::bundles::uploaded(&mut world, &operator("sue"), "till@1", "a");
    let digest = own.content.head.digest;
    let not_uploaded = palyra_state::Reject::new(palyra_state::Code::NotUploaded, [&digest]).code();
    world.accept(operator("sue"), own);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    for (team, is_known) in [("north", false), ("south", true)] {
        world.accept(operator("ann"), token(team, team, false));
        let removal = palyra_state::blobs::RemoveBlob {
            digest,
            ..Default::default()
        };
        let reply = world.run(with_token("ann", team), removal).reply;
        assert_eq!(reply.is_err_and(|reject| reject.code() == not_uploaded), is_known);
    }
}

#[test]
fn deployment_of_a_team_gets_only_the_secrets_of_that_team() {
    let mut fleet = regions();
    fleet.offer(INSTALL);
    let north = fleet.device(0);
    let world = &mut fleet.world;
    push(world, "1");
    for team in ["north", "south"] {
        let mut secret = secret(world, team, &format!("site={team}"));
        secret.binding.service.as_mut().unwrap().team = team.to_owned();
        world.accept(operator("root"), secret);
    }
    // The label gives nothing, because the south's secret reaches only the south.
    world.accept(operator("tim"), label(north, "site=south"));
    let mut new = set("shop", "1");
    new.spec.teams = of("north");
    world.accept(operator("tim"), new.clone());
    let pinned = deployments::revision(&world.state, "shop", 1).unwrap().secrets;
    assert_eq!(
        Vec::from_iter(pinned.iter().map(|secret| secret.name.as_str())),
        ["north"]
    );
    new.spec.teams = of("south");
    world.refuse("E3105", operator("sue"), new.clone());
    world.refuse("E3107", operator("root"), new);
}

#[test]
fn company_sign_in_replaces_the_limit_and_stops_what_it_cuts_off() {
    let mut world = regions().world;
    let sign_in = |cookie: &str, teams: &str| access::CompanySignIn {
        role: Some(Role::Operator.into()),
        restriction: token("", teams, false).restriction,
        ..commands::company_sign_in("7", "eve", cookie)
    };
    world.accept(replica(1), sign_in("first", "north"));
    make(&mut world, "eve/token:first", Kind::Job);
    world.accept(replica(1), sign_in("second", "south"));
    refuse(&mut world, "E0301", "eve/token:first nodes.cordon device=n0");
    let job = world.id("it");
    assert!(dispatch::dispatch(&world.state, job).unwrap().cancel.is_some());
}
