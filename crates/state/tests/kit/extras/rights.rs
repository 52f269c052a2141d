//! Test kit for lists of rights, services, transfers, expiry and pipelines. The service `robot` has a pipeline.

use palyra_state::access::{
    self, AddService, ExpireOperator, PipelineIdentity, PipelineSignIn, RecordUse, Role, Terms,
    TransferAutomation, Usage,
};
use palyra_state::limits::{HOUR, MINUTE};
use palyra_state::rights::{AllowList, Origin, Right, RightSet, Stopped, StoppedRecord, Transfer};
use palyra_state::teams::Restrict;
use palyra_state::{Actor, Command, Digest, approvals, identity, notify};

use super::{Arguments, Extra};
use crate::kit::samples::{Samples, add, add_command, add_fields};
use crate::kit::{self, World, commands, operator, replica};

pub const EXTRA: Extra = Extra {
    name: "rights",
    errors: ("E32", "Rights, transfers and pipelines"),
    command,
    histories: 4,
    step,
    samples,
    cases: include_str!("rights.txt"),
    rights: &[
        "member: access.add_service",
        "credential: access.pipeline_sign_in",
        "immediate: access.transfer access.expire_operator",
        "data: id_tokens_of access.record_use",
    ],
};

pub fn list(text: &str) -> Option<AllowList> {
    AllowList::parse(&[text]).unwrap()
}

pub fn pipeline() -> PipelineIdentity {
    PipelineIdentity {
        issuer: "https://ci.example".to_owned(),
        claims: [("repository_id".to_owned(), "4711".to_owned())].into(),
        ca: String::new(),
        token_ttl_ms: 15 * MINUTE,
    }
}

/// Adds an admin that is a service with a pipeline. `expires_at` may be 0.
pub fn add_service(name: &str, expires_at: u64) -> AddService {
    AddService {
        name: name.to_owned(),
        role: Role::Admin.into(),
        restriction: None,
        terms: Some(Terms {
            expires_at: Some(expires_at),
            pipeline: Some(pipeline()),
            ..Terms::default()
        }),
    }
}

pub fn transfer(from: &str, to: &str, changed_since: u64) -> TransferAutomation {
    TransferAutomation {
        name: from.to_owned(),
        transfer: Transfer {
            to: to.to_owned(),
            changed_since,
        },
    }
}

/// The sign-in of a job, whose ID token and new token both follow from the name `job`.
pub fn sign_in(name: &str, job: &str) -> PipelineSignIn {
    PipelineSignIn {
        operator: name.to_owned(),
        identity: pipeline(),
        id_token: Digest::of(job.as_bytes()),
        id_token_valid_for_ms: 5 * MINUTE,
        key: access::token_key(job.as_bytes()),
        subject: "repo:acme/shop".to_owned(),
        repository: "acme/shop".to_owned(),
        commit: "0123abc".to_owned(),
        source: "192.0.2.1".to_owned(),
    }
}

pub fn set_terms(name: &str, terms: Terms) -> Restrict {
    Restrict {
        operator: name.to_owned(),
        terms: Some(terms),
        ..Restrict::default()
    }
}

fn record_use(token: &str) -> RecordUse {
    RecordUse {
        key: access::token_key(token.as_bytes()),
        rights: RightSet::of(Right::Read).bits(),
    }
}

pub fn command(world: &mut World, name: &str, arguments: Arguments<'_>) -> Command {
    let given = |key| {
        arguments
            .iter()
            .find(|pair| pair.0 == key)
            .map_or("", |pair| pair.1)
    };
    let who = given("name");
    match name {
        "access.add_service" if given("expires") == "1h" => add_service(who, world.at + HOUR).into(),
        "access.add_service" => add_service(who, 0).into(),
        "access.transfer" => transfer(who, given("to"), 0).into(),
        "access.expire_operator" => ExpireOperator { name: who.to_owned() }.into(),
        "access.record_use" => record_use(who).into(),
        "access.pipeline_sign_in" => sign_in(who, given("job")).into(),
        _ => panic!("no such command: {name}"),
    }
}

fn step(world: &mut World, chance: u8) {
    let variant = usize::from(chance) + world.index as usize;
    let root = operator("root");
    let (actor, command): (Actor, Command) = match chance % 32 {
        2 => (
            root,
            add_service("robot", [0, world.at + HOUR][variant % 2]).into(),
        ),
        3 | 9 | 10 => {
            let [from, to] = [["root", "robot"], ["robot", "root"], ["tim", "robot"]][variant % 3];
            (
                root,
                transfer(from, to, [0, world.at - MINUTE][variant % 2]).into(),
            )
        }
        4 => (
            replica(1),
            sign_in("robot", &format!("job-{}", variant % 8)).into(),
        ),
        5 => {
            let terms = Terms {
                allow: list(["read,jobs=echo", "schedule,jobs,deploy,devices"][variant % 2]),
                ..Terms::default()
            };
            (root, set_terms(["tim", "robot"][variant / 2 % 2], terms).into())
        }
        6 => {
            let removal = access::RemoveOperator {
                name: "robot".to_owned(),
                reason: String::new(),
                transfer: Some(transfer("robot", "root", [0, world.at - MINUTE][variant % 2]).transfer),
            };
            (root, removal.into())
        }
        7 => {
            // The robot rarely outlives its hour.
            world.run(root, add_service("visitor", world.at + MINUTE));
            let name = ["robot", "visitor"][variant % 2].to_owned();
            (Actor::System, ExpireOperator { name }.into())
        }
        8 => {
            world.run(root, commands::create_token("lasting", 2 * HOUR));
            (replica(1), record_use("lasting").into())
        }
        _ => return,
    };
    world.run(actor, command);
}

fn samples(all: &mut Samples) {
    let name = || "robot".to_owned();
    add_command(all, add_service("robot", 7).into());
    add_command(all, transfer("ann", "robot", 7).into());
    add_command(all, ExpireOperator { name: name() }.into());
    add_command(all, record_use("ci").into());
    add_command(all, sign_in("robot", "job").into());
    let allow = || list("read,deploy=shop");
    let terms = || {
        Some(Terms {
            allow: allow(),
            all_rights: true,
            expires_at: Some(7),
            pipeline: Some(PipelineIdentity {
                ca: "PEM".to_owned(),
                ..pipeline()
            }),
        })
    };
    add_fields! { all "rights":
        "operator" access::Operator { allow: allow(), expires_at: 7, is_service: true, pipeline: Some(pipeline()) },
        "token" access::Token { allow: allow(), is_of_pipeline: true, usage: Some(Usage { rights: 5, since: 7 }) },
        "add_operator" access::AddOperator { terms: terms() },
        "restrict" Restrict { terms: terms() },
        "remove_operator" access::RemoveOperator { transfer: Some(transfer("ann", "robot", 7).transfer) },
        "create_token" access::CreateToken { allow: allow() },
        "origin" Origin { continued_at: 6, handed_by: name(), handed_at: 7, former_owners: vec![name()] },
        "stopped_record" StoppedRecord { changed_at: 7 },
        "stopped" Stopped { transferred: vec![StoppedRecord::default()], transferred_count: 2 },
        "device" identity::Device { has_trusted_name: Some(false), paired_by_token: name() },
        "approval" approvals::Approval { requested_by_token: name(), decided_by_token: name(), upheld_by: name() },
        "receiver" notify::Receiver { last_rows: Some(notify::LastRows { index: 6, until: 7 }) },
    }
    let mut world = World::born();
    world.raise_level(7);
    world.accept(operator("root"), add_service("robot", kit::T0 + HOUR));
    world.accept(replica(1), sign_in("robot", "job"));
    let rows = world
        .state
        .iter()
        .filter(|(key, _)| (0x15..=0x17).contains(&key[0]));
    let bytes = rows.flat_map(|(key, value)| [key.to_vec(), value.to_vec()].concat());
    all.insert("key.rights".to_owned(), bytes.collect());
}
