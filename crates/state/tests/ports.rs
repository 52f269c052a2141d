//! Tests of who may connect to a node's port, and of the record of a connection.

use palyra_state::approvals::{Policy, SetPolicy};
use palyra_state::config::{Apply, Change, Step};
use palyra_state::{Command, journal, limits, ports};

use crate::kit::{self, World};
use crate::rights::cluster_at;
use crate::script::parse;

fn try_line(world: &mut World, line: &str) -> palyra_state::Applied {
    let (actor, command, _) = parse(world, line);
    world.run(actor, command)
}

/// Plays lines of the form `COMMAND` or `COMMAND => CODE`.
#[track_caller]
pub(crate) fn play(world: &mut World, script: &str) {
    for line in script.lines() {
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        world.advance(1);
        let code = try_line(world, command)
            .reply
            .err()
            .map(|reject| format!("{:?}", reject.kind()));
        assert_eq!(code.unwrap_or_default(), expected, "{line}");
    }
}

fn after(script: &str) -> World {
    let mut world = cluster_at(limits::FEATURE_LEVEL);
    play(&mut world, script);
    world
}

fn reason(world: &mut World) -> Option<&'static str> {
    let id = world.id("it");
    ports::connection(&world.state, id)
        .unwrap()
        .reason_to_close(&world.state, world.at)
}

const APPROVED: &str = "root ports.guard port=ssh,web
    ann ports.open => ConnectNeedsApproval
    ann ports.request_access id=asked
    ann ports.open => ConnectNeedsApproval
    ann ports.allow id=asked => OwnAccess
    bob ports.allow id=asked
    ann ports.open";

#[test]
fn only_admins_and_tokens_made_for_it_connect_without_an_access_policy() {
    after(
        "root access.set_role name=bob role=operator
        bob ports.open => ConnectNeedsAdmin
        ann access.create_token name=old role=admin
        ann/token:old ports.open => TokenCannotConnect
        ann/token:old access.create_token name=child role=admin connect=1 => TokenCannotConnect
        ann/token:old access.create_token sign_in=link role=admin
        r1 access.open_session sign_in=link name=cookie
        ann/token:cookie access.create_token name=child role=admin connect=1 => TokenCannotConnect
        ann access.create_token name=new role=admin connect=1
        ann/token:new access.create_token name=child role=admin
        ann/token:child ports.open => TokenCannotConnect
        ann/token:new ports.open port=127.0.0.1:22 => FieldInvalid
        ann/token:new ports.open",
    );
}

#[test]
fn approval_covers_one_principal_its_nodes_its_ports_and_its_duration() {
    let mut world = after(APPROVED);
    play(
        &mut world,
        "bob ports.open id=other => ConnectNeedsApproval
        ann ports.open id=other device=n1 => ConnectNeedsApproval
        ann ports.open id=other port=web => ConnectNeedsApproval
        ann access.create_token name=ci role=admin connect=1
        ann/token:ci ports.open id=other => ConnectNeedsApproval
        ann/token:ci ports.request_access id=own port=web
        bob ports.allow id=own
        ann/token:ci ports.open id=token port=web
        ann ports.open id=other port=web => ConnectNeedsApproval
        ann ports.request_access id=needless port=metrics => FieldInvalid
        bob ports.open id=other port=metrics",
    );
    assert_eq!(reason(&mut world), None);
    world.advance(limits::HOUR);
    assert_eq!(reason(&mut world), Some("approval"));
    play(&mut world, "ann ports.open id=late => ConnectNeedsApproval");
}

#[test]
fn connection_ends_with_its_approval_or_its_approver() {
    for end in [
        "root approvals.withdraw approval=asked",
        "root access.remove_operator name=bob",
    ] {
        assert_eq!(
            reason(&mut after(&format!("{APPROVED}\n{end}"))),
            Some("approval"),
            "{end}"
        );
    }
    assert_eq!(
        reason(&mut after("ann ports.open\n root ports.guard port=all")),
        Some("approval")
    );
}

fn ends(world: &World) -> Vec<String> {
    let rows = journal::last_rows(&world.state, 1_000)
        .into_iter()
        .filter(|row| row.action == "stream.closed");
    rows.map(|row| row.detail("reason").to_owned()).collect()
}

#[test]
fn each_connection_has_one_end_in_the_journal() {
    assert_eq!(
        ends(&after(
            "ann ports.open\n r1 ports.close\n system ports.abandon\n r1 ports.close"
        )),
        ["done"]
    );
    assert_eq!(
        ends(&after("ann ports.open\n system ports.abandon\n r1 ports.close")),
        ["replica_lost"]
    );
}

#[test]
fn restore_ends_connections_and_their_approvals() {
    let mut world = after(APPROVED);
    kit::backup::restore(&mut world, false);
    assert_eq!(ends(&world), ["restored"]);
    play(&mut world, "ann ports.open => ConnectNeedsApproval");
}

#[test]
fn new_fields_need_level_6_also_inside_a_configuration() {
    for line in [
        "ann ports.open",
        "root ports.guard",
        "ann access.create_token name=ci role=admin connect=1",
    ] {
        let reject = try_line(&mut cluster_at(5), line).reply.unwrap_err();
        assert!(reject.message().contains("level 6"), "{line}: {reject:?}");
    }
    let policy = Policy {
        connections: Some("ssh".to_owned()),
        ..Default::default()
    };
    let steps = vec![Step {
        change: Some(Change::SetApprovalPolicy(SetPolicy { policy })),
        ..Default::default()
    }];
    assert_eq!(
        Command::from(Apply {
            steps,
            ..Default::default()
        })
        .feature_level(),
        6
    );
}
