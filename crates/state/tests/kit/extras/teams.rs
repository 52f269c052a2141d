//! Test kit for teams. The operator `tim` is limited to some of `north` and `south`.

use palyra_state::access::{self, Role};
use palyra_state::rollouts::{self, Pace};
use palyra_state::teams::{Assign, Restrict, Restriction, Team, Teams};
use palyra_state::{
    Command, Id, approvals, bundles, deployments, dispatch, health, pairing, ports, schedules, vault,
};

use super::{Arguments, Extra};
use crate::kit::samples::{Samples, add, add_command, add_fields, id};
use crate::kit::{self, World, commands, operator};

pub const EXTRA: Extra = Extra {
    name: "teams",
    errors: ("E31", "Teams"),
    command,
    histories: 4,
    step,
    samples,
    cases: include_str!("teams.txt"),
    rights: &[
        "setting: teams device_teams bundle_teams teams.assign",
        "immediate: teams.restrict",
    ],
};

/// The teams in a list with commas.
pub fn of(list: &str) -> Option<Teams> {
    Teams::of(list.split(','))
}

pub fn assign(device_id: Id, team: &str) -> Assign {
    Assign {
        device_id,
        team: team.to_owned(),
        reason: "moved".to_owned(),
    }
}

/// Limits an operator to these teams. An empty list ends the limit.
pub fn restrict(name: &str, list: &str) -> Restrict {
    Restrict {
        operator: name.to_owned(),
        teams: of(list),
        all_teams: list.is_empty(),
        work_only: None,
        reason: "contract".to_owned(),
        terms: None,
    }
}

fn command(world: &mut World, name: &str, arguments: Arguments<'_>) -> Command {
    let given = |key, usual| {
        arguments
            .iter()
            .find(|argument| argument.0 == key)
            .map_or(usual, |argument| argument.1)
    };
    match name {
        "teams.assign" => assign(world.id(given("device", "n0")), given("team", "north")).into(),
        _ => restrict(given("name", "tim"), given("team", "north")).into(),
    }
}

fn step(world: &mut World, chance: u8) {
    let variant = usize::from(chance) + world.index as usize;
    let node = format!("n{}", variant % 4);
    let list = ["north", "south", "", "north,south"][variant / 4 % 4];
    let (by, command): (_, Command) = match chance % 32 {
        17..=20 => (
            "root",
            assign(world.id(&node), ["north", "south", ""][variant % 3]).into(),
        ),
        21 | 22 => {
            world.run(operator("root"), commands::add_operator("tim", Role::Operator));
            ("root", restrict("tim", list).into())
        }
        23 => {
            let job = format!("job-of-tim-{}", world.index);
            ("tim", commands::submit(world, &job, &node, "echo").into())
        }
        24 if !kit::rollouts::newest(world).state().is_open() => {
            let mut start = kit::rollouts::start(world, "echo", Pace::unlimited());
            start.selection.teams = of(list);
            ("tim", start.into())
        }
        _ => return,
    };
    world.run(operator(by), command);
}

fn samples(all: &mut Samples) {
    add_command(all, assign(id(1), "north").into());
    let both = Restrict {
        all_teams: true,
        work_only: Some(true),
        ..restrict("tim", "north,south")
    };
    add_command(all, both.into());
    let team = Team {
        name: "north".to_owned(),
        created_at: 2,
        created_by: "operator/root".to_owned(),
    };
    add(all, "record.team", &team);
    let north = || "north".to_owned();
    let work_only = true;
    let teams = || of("north,south");
    let restriction = || {
        Restriction {
            teams: teams(),
            work_only,
        }
        .if_any()
    };
    add_fields! { all "teams":
        "operator" access::Operator { restriction: restriction() },
        "add_operator" access::AddOperator { restriction: restriction() },
        "company_sign_in" access::CompanySignIn { restriction: restriction() },
        "token" access::Token { restriction: restriction() },
        "create_token" access::CreateToken { restriction: restriction() },
        "origin" palyra_state::rights::Origin { teams: teams() },
        "approval" approvals::Approval { teams: teams() },
        "push" bundles::Push { teams: teams() },
        "deployment" deployments::Deployment { teams: teams() },
        "deployment_spec" deployments::Spec { teams: teams() },
        "dispatch" dispatch::Dispatch { team: north() },
        "silence" health::SilenceRecord { teams: teams() },
        "key" pairing::EnrolmentKey { team: north() },
        "create_key" pairing::CreateKey { team: north() },
        "connection" ports::Connection { team: north() },
        "rollout" rollouts::Rollout { teams: teams() },
        "selection" rollouts::Selection { teams: teams() },
        "schedule" schedules::Schedule { teams: teams() },
        "service_scope" vault::ServiceScope { team: north() },
    }
    let mut world = World::born();
    world.raise_level(6);
    world.pair("n0");
    let device = world.id("n0");
    let mut push = super::bundles::uploaded(&mut world, &operator("root"), "shop@1", "a");
    push.teams = of("north");
    world.accept(operator("root"), assign(device, "north"));
    world.accept(operator("root"), push);
    let tags = [0x1B, 0x1C, 0x1D, 0x8D];
    let rows = world.state.iter().filter(|(key, _)| tags.contains(&key[0]));
    let bytes = rows.flat_map(|(key, value)| [key.to_vec(), value.to_vec()].concat());
    all.insert("key.teams".to_owned(), bytes.collect());
}
