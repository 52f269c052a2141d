//! Golden encodings of every record and command, one hex line each. Logs and state outlive the binary, so these bytes
//! must never change. A new field adds a line, and the old lines must still decode.
//!
//! `UPDATE_EXPECT=1` adds lines for new names. It never rewrites a line: that needs a manual edit and a reason.

mod approvals;
mod authorities;
mod backup;
mod certificates;
mod dispatches;
mod egress;
mod levels;
mod ownership;
mod placement;
mod policy;
mod records;
mod replies;
mod retention;
mod rights;
mod runs;
mod shares;
mod time;
mod vault;
mod workers;

use std::collections::BTreeMap;
use std::path::Path;

use crate::kit::{self, World, certificate, commands, fingerprint};
use palyra_state::{
    Actor, Command, Envelope, access, ca, cluster, decode, dispatch, identity, journal, nodes, pairing,
    reply, state_hash, tables,
};
use records::{id, records, text};

pub(crate) use levels::released_commands;

#[test]
fn commands_and_records_encode_to_their_golden_bytes() {
    let path = Path::new(".").join("tests/golden.txt");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let mut golden: BTreeMap<String, String> = text
        .lines()
        .map(|line| line.split_once(' ').expect(line))
        .map(|(name, hex)| (name.to_owned(), hex.to_owned()))
        .collect();
    let found = samples();
    let mut missing = Vec::new();
    for (name, bytes) in &found {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        match golden.get(name) {
            Some(old) => assert_eq!(*old, hex, "the bytes of {name} changed"),
            None => missing.push((name.clone(), hex)),
        }
    }
    for name in golden.keys() {
        assert!(
            found.contains_key(name),
            "{name} is golden, but no sample makes it any more"
        );
    }
    if std::env::var("UPDATE_EXPECT").is_ok() {
        golden.extend(missing);
        let text: String = golden
            .iter()
            .map(|(name, hex)| format!("{name} {hex}\n"))
            .collect();
        std::fs::write(&path, text).unwrap();
        return;
    }
    assert!(
        missing.is_empty(),
        "no golden line for {missing:?}; UPDATE_EXPECT=1 adds it"
    );
}

fn samples() -> BTreeMap<String, Vec<u8>> {
    let mut all = records();
    approvals::records(&mut all);
    approvals::commands(&mut all);
    approvals::shapes(&mut all);
    backup::samples(&mut all);
    placement::samples(&mut all);
    rights::samples(&mut all);
    ownership::samples(&mut all);
    time::samples(&mut all);
    retention::samples(&mut all);
    egress::samples(&mut all);
    workers::records(&mut all);
    workers::commands(&mut all);
    workers::shapes(&mut all);
    all.extend(command_samples());
    all.extend(shape_samples());
    runs::records(&mut all);
    policy::samples(&mut all);
    shares::samples(&mut all);
    kit::labels::samples(&mut all);
    kit::schemas::samples(&mut all);
    kit::inventory::samples(&mut all);
    kit::replacement::samples(&mut all);
    kit::files::samples(&mut all);
    vault::samples(&mut all);
    for extra in kit::EXTRAS {
        (extra.samples)(&mut all);
    }
    for name in Command::ALL {
        assert!(
            all.contains_key(&format!("command.{name}")),
            "{name} has no sample"
        );
    }
    all
}

#[test]
fn commands_survive_encoding_round_trip() {
    for (name, envelope) in envelopes() {
        assert_eq!(decode(&envelope.encode()), Ok(envelope), "{name}");
    }
}

#[test]
fn malformed_or_unknown_command_fails_to_decode() {
    let (_, envelope) = envelopes().into_iter().next().unwrap();
    let bytes = envelope.encode();
    assert!(decode(&bytes[..bytes.len() - 1]).is_err());
    assert!(decode(&[]).is_err());
    // An unknown field number must decode as a missing command, not as an empty one.
    let mut later = Envelope::new(
        envelope.request_id,
        Actor::System,
        pairing::Expire {
            codes: Vec::new(),
            requests: Vec::new(),
        },
    )
    .encode();
    let at = later.len() - 4;
    assert_eq!(later[at], (13 << 3) | 2, "the command's field");
    later[at] = (14 << 3) | 2;
    assert!(decode(&later).is_err(), "an action that the domain does not have");
    let unknown_role = access::SetRole {
        name: "a".to_owned(),
        role: 9,
    };
    assert!(decode(&Envelope::new(envelope.request_id, Actor::System, unknown_role).encode()).is_err());
    assert!(decode(&vec![0; palyra_state::limits::ENVELOPE_MAX + 1]).is_err());
}

fn command_samples() -> BTreeMap<String, Vec<u8>> {
    let mut samples = envelopes();
    let base = &samples["command.cluster.update_replica_addresses"];
    let with_level = cluster::UpdateReplicaAddresses {
        replica_id: 2,
        addresses: commands::addresses("r2"),
        feature_level: 2,
        max_staleness_ms: 0,
    };
    let with_level = Envelope::new(base.request_id, base.actor.clone(), with_level);
    let base = &samples["command.cluster.admit_replica"];
    let mut by_second_root = commands::admit(2, "r2");
    by_second_root.root = 2;
    by_second_root.certificate.authority_number = 2;
    let by_second_root = Envelope::new(base.request_id, base.actor.clone(), by_second_root);
    samples.insert(
        "command.cluster.admit_replica.by_root_2".to_owned(),
        by_second_root,
    );
    samples.insert(
        "command.cluster.update_replica_addresses.with_level".to_owned(),
        with_level,
    );
    let base = &samples["command.cluster.update_replica_addresses"];
    let with_staleness = cluster::UpdateReplicaAddresses {
        replica_id: 2,
        addresses: commands::addresses("r2"),
        feature_level: 0,
        max_staleness_ms: 5,
    };
    let with_staleness = Envelope::new(base.request_id, base.actor.clone(), with_staleness);
    samples.insert(
        "command.cluster.update_replica_addresses.with_staleness".to_owned(),
        with_staleness,
    );
    let base = &samples["command.nodes.register"];
    let mut world = World::new();
    let with_lost_after = nodes::Register {
        lost_after: 5,
        ..commands::register(&mut world, "n1")
    };
    let with_lost_after = Envelope::new(base.request_id, base.actor.clone(), with_lost_after);
    samples.insert(
        "command.nodes.register.with_lost_after".to_owned(),
        with_lost_after,
    );
    let base = &samples["command.nodes.detach_replica"];
    let with_times = nodes::DetachReplica {
        replica_id: 1,
        limit: 2,
        up_to_epoch: 3,
        reason: text("lost"),
        suspect_for: 4,
        silent_for: 5,
    };
    let with_times = Envelope::new(base.request_id, base.actor.clone(), with_times);
    samples.insert("command.nodes.detach_replica.with_times".to_owned(), with_times);
    dispatches::fields(&mut samples);
    let base = &samples["command.identity.renew_certificate"];
    let counted = identity::RenewCertificate {
        device_id: id(3),
        certificate: certificate("n1"),
        counter: 3,
        source: text("192.0.2.7"),
    };
    let counted = Envelope::new(base.request_id, base.actor.clone(), counted);
    samples.insert("command.identity.renew_certificate.counted".to_owned(), counted);
    samples
        .into_iter()
        .map(|(name, envelope)| (name, envelope.encode()))
        .collect()
}

/// Samples of on-disk formats other than messages: table tags, key layouts, enum numbers and the two hashes.
fn shape_samples() -> BTreeMap<String, Vec<u8>> {
    let mut samples: BTreeMap<String, Vec<u8>> = tables::ALL
        .iter()
        .map(|(tag, name)| (format!("table.{name}"), vec![*tag]))
        .collect();
    let (one, other) = (id(1), id(2));
    let keys = [
        ("number", tables::REPLICAS.key(258u64)),
        ("id", tables::DEVICES.key(one)),
        ("digest", tables::CERTIFICATES.key(fingerprint("n1"))),
        ("text", tables::OPERATORS.key("alice")),
        ("cursor", tables::JOURNAL.key((258u64, 3u32))),
        ("request", tables::REQUESTS_SEEN.key((one, other))),
        (
            "request_by_age",
            tables::REQUESTS_BY_AGE.key((258u64, one, other)),
        ),
        (
            "certificate_of",
            tables::CERTIFICATES_OF.key((1u32, tables::Text("alice"), fingerprint("alice"))),
        ),
        ("session_of", tables::SESSIONS_OF.key((258u64, one))),
        ("node_due", tables::NODES_DUE.key((258u64, one))),
        ("node_by_status", tables::NODES_BY_STATUS.key((3u32, one))),
        ("by_state", tables::DISPATCHES_BY_STATE.key((8u32, one))),
        ("authority", tables::AUTHORITIES.key((258u64, 3u32))),
        ("member_ack", tables::MEMBER_ACKS.key((1u32, "alice"))),
        (
            "issued",
            tables::ISSUED.key(((258u64, 3u32, 4u64), fingerprint("n1"))),
        ),
        (
            "waiting",
            tables::WAITING.key(((one, tables::Text("echo")), (258u64, 259u64, other))),
        ),
    ];
    samples.extend(keys.map(|(name, key)| (format!("key.{name}"), key)));
    for (name, numbers) in enums() {
        let text: String = numbers
            .iter()
            .map(|(text, number)| format!("{text}={number} "))
            .collect();
        samples.insert(format!("enum.{name}"), text.into_bytes());
    }
    // Journal verification and replica comparison break if the computation of these hashes ever changes.
    let mut world = World::born();
    let node = world.pair("n1");
    let attach = commands::attach(&mut world, "n1", 1, &[]);
    world.accept(node, attach);
    let last = journal::last_rows(&world.state, 1);
    samples.insert("hash.journal_row".to_owned(), last[0].hash.to_bytes().to_vec());
    samples.insert(
        "hash.state".to_owned(),
        state_hash(&world.state).to_string().into_bytes(),
    );
    samples
}

/// The variant numbers of every enum that is stored on disk.
fn enums() -> Vec<(&'static str, Vec<(String, i32)>)> {
    fn numbers<E: TryFrom<i32> + std::fmt::Debug>() -> Vec<(String, i32)> {
        let known = |number: i32| {
            E::try_from(number)
                .ok()
                .map(|variant| (format!("{variant:?}"), number))
        };
        (0..64).filter_map(known).collect()
    }
    vec![
        ("replica_status", numbers::<cluster::ReplicaStatus>()),
        ("role", numbers::<access::Role>()),
        ("operator_status", numbers::<access::OperatorStatus>()),
        ("device_status", numbers::<identity::DeviceStatus>()),
        ("certificate_kind", numbers::<identity::CertificateKind>()),
        ("certificate_status", numbers::<identity::CertificateStatus>()),
        ("method", numbers::<pairing::Method>()[..2].to_vec()),
        ("method_from_level_5", numbers::<pairing::Method>().split_off(2)),
        ("code_status", numbers::<pairing::CodeStatus>()),
        ("request_status", numbers::<pairing::RequestStatus>()),
        ("attempt_outcome", numbers::<reply::AttemptOutcome>()),
        ("renewal_outcome", numbers::<reply::RenewalOutcome>()),
        ("effect", numbers::<nodes::Effect>()),
        ("node_status", numbers::<nodes::NodeStatus>()),
        ("condition_kind", numbers::<nodes::ConditionKind>()),
        ("truth", numbers::<nodes::Truth>()),
        ("how", numbers::<nodes::How>()),
        ("dispatch_state", numbers::<dispatch::State>()),
        ("outcome", numbers::<dispatch::Outcome>()),
        ("ca_phase", numbers::<ca::Phase>()),
        ("authority_status", numbers::<ca::AuthorityStatus>()),
        ("priority", numbers::<dispatch::Priority>()),
        ("run_state", numbers::<palyra_state::runs::RunState>()),
        ("lease_state", numbers::<palyra_state::runs::LeaseState>()),
        ("end_reason", numbers::<palyra_state::runs::EndReason>()),
        ("run_outcome", numbers::<palyra_state::runs::Outcome>()),
        ("held_state", numbers::<palyra_state::runs::HeldState>()),
    ]
}

/// Returns one envelope for each command, cycling through the kinds of actor.
fn envelopes() -> BTreeMap<String, Envelope> {
    let mut world = World::new();
    let device_id = world.id("n1");
    let actors = [
        Actor::System,
        Actor::Replica { id: 1 },
        Actor::Operator {
            name: text("alice"),
            fingerprint: fingerprint("alice"),
        },
        Actor::Node {
            device_id,
            fingerprint: fingerprint("n1"),
        },
        Actor::Anonymous {
            source: text("192.0.2.7"),
        },
    ];
    let mut commands = cluster_commands(&mut world);
    commands.extend(identity_commands(&mut world));
    commands.extend(pairing_commands(&mut world));
    commands.extend(node_commands(&mut world));
    commands.extend(dispatches::dispatch_commands(&mut world));
    // Only append here: the position in the list determines the request id, and so the golden bytes.
    commands.extend(liveness_commands(&mut world));
    let ids = vec![world.id("d1")];
    commands.push(dispatch::Wake { ids }.into());
    let named = commands.into_iter().enumerate().map(|(at, command)| {
        let name = format!("command.{}", command.name());
        (
            name,
            Envelope::new(id(100 + at as u64), actors[at % actors.len()].clone(), command),
        )
    });
    let mut named: BTreeMap<String, Envelope> = named.collect();
    // These groups have their own number ranges, so appending to another group does not renumber them.
    let ca = (300..).zip(authorities::commands(&mut world));
    let bans = (400..).zip(ban_commands(&mut world));
    let certificates = (500..).zip(certificate_commands(&mut world));
    let runs = (700..).zip(runs::commands());
    let access = [
        commands::recover_admin("alice").into(),
        commands::create_token("ci", 5).into(),
        commands::revoke_token("alice", "ci").into(),
        commands::open_session("link", "cookie").into(),
        commands::company_sign_in("7", "anna@example.com", "cookie").into(),
        commands::restore_operator("anna").into(),
    ];
    let admins = (800..).zip(access);
    let rename = identity::RenameDevice {
        device_id: world.id("n1"),
        name: "web-2".to_owned(),
    };
    let names = (900..)
        .zip([rename.into()])
        .chain((950..).zip(dispatches::cordons(world.id("n1"))));
    let later = runs.chain(admins).chain(names);
    for (at, command) in ca.chain(bans).chain(certificates).chain(later) {
        let envelope = Envelope::new(id(at), actors[at as usize % actors.len()].clone(), command);
        named.insert(format!("command.{}", envelope.command.name()), envelope);
    }
    named
}

fn cluster_commands(world: &mut World) -> Vec<Command> {
    vec![
        commands::genesis(world).into(),
        cluster::MintJoinToken {
            ttl_ms: 1,
            ..commands::mint_token(world, "t", "r2")
        }
        .into(),
        commands::allocate(world, "t", "r2").into(),
        commands::admit(2, "r2").into(),
        cluster::SetReplicaStatus {
            replica_id: 2,
            status: cluster::ReplicaStatus::Voter as i32,
        }
        .into(),
        cluster::UpdateReplicaAddresses {
            replica_id: 2,
            addresses: commands::addresses("r2"),
            feature_level: 0,
            max_staleness_ms: 0,
        }
        .into(),
        cluster::RemoveReplica { replica_id: 2 }.into(),
        cluster::RaiseFeatureLevel { level: 2 }.into(),
        commands::add_operator("alice", access::Role::Admin).into(),
        access::RemoveOperator {
            name: text("alice"),
            reason: text("left"),
            transfer: None,
        }
        .into(),
        access::SetRole {
            name: text("alice"),
            role: access::Role::Admin as i32,
        }
        .into(),
    ]
}

fn identity_commands(world: &mut World) -> Vec<Command> {
    let (device_id, certificate) = (world.id("n1"), certificate("n1"));
    vec![
        commands::revoke(world, "n1").into(),
        identity::RenewCertificate {
            device_id,
            certificate: certificate.clone(),
            counter: 0,
            source: String::new(),
        }
        .into(),
        identity::RevokeOperatorCertificate {
            fingerprint: fingerprint("alice"),
            reason: text("old"),
        }
        .into(),
        identity::RenewOperatorCertificate {
            name: text("alice"),
            certificate,
        }
        .into(),
    ]
}

fn ban_commands(world: &mut World) -> Vec<Command> {
    let device_id = world.id("n1");
    vec![
        identity::RemoveDevice {
            device_id,
            reason: text("sold"),
            revoke: true,
        }
        .into(),
        identity::PurgeDevice {
            device_id,
            reason: text("bought back"),
            force: true,
        }
        .into(),
    ]
}

fn certificate_commands(world: &mut World) -> Vec<Command> {
    let device_id = world.id("n1");
    vec![
        identity::ConfirmCertificate {}.into(),
        identity::RotateDevice {
            device_id,
            reason: text("spring"),
            deadline_ms: 3,
        }
        .into(),
        identity::RecoverDevice {
            device_id,
            certificate: certificate("n1"),
            counter: 3,
            source: text("192.0.2.7"),
            shown: fingerprint("n1"),
        }
        .into(),
        identity::ClearClone {
            device_id,
            reason: text("one machine"),
        }
        .into(),
        identity::SetPolicy { recovery_ms: 1 }.into(),
        cluster::AnnounceCertificate {
            replica_id: 2,
            certificate: fingerprint("r2"),
            not_after: 3,
        }
        .into(),
    ]
}

fn pairing_commands(world: &mut World) -> Vec<Command> {
    let (pairing_id, code_id) = (world.id("p1"), world.id("c1"));
    let mint = commands::mint(world, "c1", "ticket");
    let begin = commands::begin(world, "a1", "c1", "n1");
    let approve = commands::approve(world, "p1", "n1");
    vec![
        pairing::MintCode {
            ttl_ms: 1,
            device_name: text("press"),
            ..mint
        }
        .into(),
        pairing::RevokeCode {
            code_id,
            reason: text("typo"),
        }
        .into(),
        pairing::BeginAttempt {
            code_number: 7,
            method: pairing::Method::Ticket as i32,
            ..begin
        }
        .into(),
        commands::fail(world, "a1", "c1").into(),
        commands::prove(world, "p1", "c1", Some("a1"), "n1").into(),
        pairing::Approve {
            sas: text("123456"),
            reason: text("mine"),
            ..approve
        }
        .into(),
        pairing::Reject {
            pairing_id,
            reason: text("not mine"),
        }
        .into(),
        pairing::MarkCompleted { pairing_id }.into(),
        pairing::Expire {
            codes: vec![code_id],
            requests: vec![pairing_id],
        }
        .into(),
    ]
}

fn node_commands(world: &mut World) -> Vec<Command> {
    vec![
        commands::register(world, "n1").into(),
        commands::attach(world, "n1", 1, &["d1", "d2"]).into(),
        commands::detach(world, "n1", 7).into(),
        nodes::DetachReplica {
            replica_id: 1,
            limit: 2,
            up_to_epoch: 3,
            reason: text("lost"),
            suspect_for: 0,
            silent_for: 0,
        }
        .into(),
    ]
}

fn liveness_commands(world: &mut World) -> Vec<Command> {
    vec![
        nodes::DetachMany {
            ends: vec![nodes::SessionEnd {
                device_id: world.id("n1"),
                epoch: 7,
                reason: text("silent"),
                how: nodes::How::Moving as i32,
                silent_for: 9,
            }],
            suspect_for: 4,
            lost_after: 5,
        }
        .into(),
        nodes::Lapse {
            ids: vec![world.id("n1")],
            lost_after: 6,
        }
        .into(),
    ]
}
