//! Test kit for connections to ports, and their approvals.

use palyra_state::access::{CreateToken, Token};
use palyra_state::approvals::{self, Approval, Decide, Policy, PortAccess, SetPolicy};
use palyra_state::journal::{CloseStream, OpenStream, Stream};
use palyra_state::limits::HOUR;
use palyra_state::ports::{Abandon, Connection, Cut, RequestAccess};
use palyra_state::schedules::Occurrence;
use palyra_state::{Actor, Command, Id};

use super::{Arguments, Extra};
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "ports",
    errors: ("E30", "Connections to ports"),
    command,
    histories: 4,
    step,
    samples,
    cases: include_str!("ports.txt"),
    rights: &[
        "connection: connections journal.open_stream",
        "port_access: ports.request_access",
        "immediate: ports.cut",
        "system: ports.abandon",
    ],
};

/// `ports.open`, `ports.close`, `ports.guard` and `ports.allow` stand for commands of other domains.
fn command(world: &mut World, name: &str, arguments: Arguments<'_>) -> Command {
    let given = |key, usual| {
        arguments
            .iter()
            .find(|argument| argument.0 == key)
            .map_or(usual, |argument| argument.1)
    };
    let id = world.id(given("id", "it"));
    let device = world.id(given("device", "n0"));
    let port = given("port", "ssh");
    let opened = open(id, device, port);
    let reason = "done".to_owned();
    match name {
        "ports.open" => opened.into(),
        "ports.close" => CloseStream {
            stream: opened.stream,
            operator: "root".to_owned(),
            reason,
            ..Default::default()
        }
        .into(),
        "ports.guard" => SetPolicy {
            policy: Policy {
                connections: Some(port.to_owned()),
                ..approvals::policy(&world.state)
            },
        }
        .into(),
        "ports.allow" => Decide {
            approval_id: id,
            allow: true,
            ..Default::default()
        }
        .into(),
        "ports.request_access" => request(id, device, port).into(),
        "ports.cut" => Cut { id, reason }.into(),
        _ => Abandon { ids: vec![id] }.into(),
    }
}

fn open(id: Id, device_id: Id, port: &str) -> OpenStream {
    let stream = Stream {
        unit: String::new(),
        id,
        device_id,
        run_id: None,
        port: port.to_owned(),
        has_record: true,
    };
    OpenStream {
        stream,
        replica_id: 1,
        source: "192.0.2.7:4000".to_owned(),
    }
}

fn request(approval_id: Id, device: Id, port: &str) -> RequestAccess {
    RequestAccess {
        approval_id,
        devices: vec![device],
        ports: vec![port.to_owned()],
        duration_ms: HOUR,
        reason: "repair".to_owned(),
    }
}

fn step(world: &mut World, chance: u8) {
    let (by, name, port) = match chance % 16 {
        5 | 6 => (operator("root"), "ports.open", "web"),
        7 => (operator("root"), "ports.cut", "web"),
        8 => (Actor::System, "ports.close", "web"),
        9 => (Actor::System, "ports.abandon", "web"),
        10 => (operator("root"), "ports.guard", "ssh"),
        11 => (operator("root"), "ports.request_access", "ssh"),
        _ => return,
    };
    let command = command(
        world,
        name,
        &[
            ("id", ["port0", "port1"][usize::from(chance / 128)]),
            ("port", port),
        ],
    );
    world.run(by, command);
}

fn samples(all: &mut Samples) {
    let id = Id::from_bytes([7; 16]);
    add_command(all, request(id, id, "ssh").into());
    add_command(
        all,
        Cut {
            id,
            reason: "done".to_owned(),
        }
        .into(),
    );
    add_command(all, Abandon { ids: vec![id] }.into());
    add(
        all,
        "connection",
        &Connection {
            opened: open(id, id, "ssh"),
            at: 1,
            is_cut: true,
            is_revoked: true,
            ..Default::default()
        },
    );
    let access = PortAccess {
        devices: vec![id],
        ports: vec!["ssh".to_owned()],
        duration_ms: 2,
        ..Default::default()
    };
    add(
        all,
        "approval.of_connections",
        &Approval {
            access: Some(Box::new(access)),
            ..Default::default()
        },
    );
    add(
        all,
        "approval_policy.connections",
        &Policy {
            connections: Some("ssh".to_owned()),
            ..Default::default()
        },
    );
    add(
        all,
        "token.connect",
        &Token {
            connect: true,
            ..Default::default()
        },
    );
    add(
        all,
        "field.create_token_connect",
        &CreateToken {
            connect: true,
            ..Default::default()
        },
    );
    add(
        all,
        "occurrence.only_absent",
        &Occurrence {
            only_absent: true,
            ..Default::default()
        },
    );
}
