//! Pins the encoding of the calls between control planes to the bytes in `tests/peers.txt`.
//!
//! `UPDATE_EXPECT=1` adds lines for new messages. It never changes a line, because older replicas must still decode it.
#![allow(clippy::disallowed_methods)]

use palyra_proto::backup::v1::ArchiveStatus;
use palyra_state::Id;

use std::collections::BTreeMap;

use super::*;
use crate::components::blob_store::AskCopies;
use crate::components::outputs::AskOutput;
use crate::components::outputs::Line;
use crate::components::outputs::Progress;
use crate::components::peer_messages::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/peers.txt");

fn level_7() -> [([&'static str; 2], Call, Answer); 4] {
    let file = AskFile {
        directory: "/d".to_owned(),
        name: "n".to_owned(),
    };
    let status = ArchiveStatus {
        index: 1,
        ..Default::default()
    };
    [
        (
            ["call.await_archive", "answer.await_archive"],
            Call::AwaitArchive(AwaitArchive { index: 1, wait_ms: 2 }),
            Answer::Archival(1),
        ),
        (
            ["call.archive_status", "answer.archive_status"],
            Call::ArchiveStatus(AskStatus {}),
            Answer::ArchiveStatus(status),
        ),
        (
            ["call.sees_file", "answer.sees_file"],
            Call::SeesFile(file),
            Answer::SeesFile(true),
        ),
        (
            ["call.silent_sessions", "answer.silent_sessions"],
            Call::SilentSessions(1),
            Answer::SilentSessions(2),
        ),
    ]
}

fn addresses() -> Addresses {
    let address = Address {
        replica_id: 1,
        peer: "a:1".to_owned(),
    };
    Addresses {
        replicas: vec![address],
    }
}

fn calls() -> impl Iterator<Item = (&'static str, Call)> {
    let id = Id::from_bytes([7; 16]);
    let output = AskOutput {
        dispatch_id: id,
        attempt: 1,
        line: 2,
        wait_ms: 3,
    };
    let digest = Digest {
        sessions: 1,
        attaching: vec![id],
        more_attaching: true,
        has_backlog: false,
    };
    let seen = Seen {
        devices: vec![id],
        epochs: vec![9],
    };
    let enforce = Enforce {
        index: 1,
        subject: "a".to_owned(),
        wait_ms: 2,
    };
    [
        ("call.enforce", Call::Enforce(enforce)),
        ("call.status", Call::Status(AskStatus {})),
        ("call.hand_over", Call::HandOver(HandOver { to: 3 })),
        ("call.take_vote", Call::TakeVote(TakeVote { replica_id: 3 })),
        ("call.digest", Call::Digest(digest)),
        (
            "call.last_uses",
            Call::LastUses(AskLastUses {
                keys: vec![palyra_state::Fingerprint::from_bytes([7; 32])],
            }),
        ),
        ("call.probe_target", Call::ProbeTarget(Box::default())),
        ("call.kek", Call::Kek(AskKek { id: "a".to_owned() })),
        (
            "call.report",
            Call::Report(AskReport {
                links: true,
                metrics: true,
                log: true,
                level: Some("info".to_owned()),
                ttl_ms: 1,
                actor: "a".to_owned(),
            }),
        ),
        (
            "call.dial",
            Call::Dial(Box::new(AskDial {
                device_id: id,
                epoch: 9,
                dial: palyra_proto::stream::v1::Dial::default(),
            })),
        ),
        ("call.copies", Call::Copies(AskCopies { digests: vec![7] })),
        ("call.seen", Call::Seen(seen)),
        ("call.output", Call::Output(output.clone())),
        ("call.run_output", Call::RunOutput(output)),
        ("call.addresses", Call::Addresses(addresses())),
    ]
    .into_iter()
    .chain(level_7().map(|([name, _], call, _)| (name, call)))
}

fn answers() -> impl Iterator<Item = (&'static str, Answer)> {
    let problem = || HandedOver {
        problem: "no".to_owned(),
    };
    let digest = DigestTaken {
        silent: vec![Silent {
            replica_id: 1,
            silent_for_ms: 2,
        }],
        unheard: Vec::new(),
    };
    let piece = Piece {
        lines: vec![Line {
            attempt: 1,
            line: 2,
            text: "a".to_owned(),
        }],
        progress: Some(Progress {
            attempt: 1,
            percent: Some(2),
            message: "b".to_owned(),
            age_ms: 3,
        }),
        known: true,
    };
    let enforced = Enforced {
        done: true,
        stale: true,
    };
    [
        ("answer.enforced", Answer::Enforced(enforced)),
        ("answer.status", Answer::Status(status())),
        ("answer.handed_over", Answer::HandedOver(problem())),
        ("answer.vote_taken", Answer::VoteTaken(problem())),
        ("answer.digest", Answer::Digest(digest)),
        (
            "answer.last_uses",
            Answer::LastUses(LastUses { at_ms: vec![0, 5] }),
        ),
        ("answer.kek", Answer::Kek(KekText { text: "a".to_owned() })),
        ("answer.report", Answer::Report(Box::default())),
        ("answer.target_probed", Answer::TargetProbed("no".to_owned())),
        ("answer.copies", Answer::Copies(Box::default())),
        ("answer.dialled", Answer::Dialled(true)),
        ("answer.dialled_within", Answer::DialledWithin(5_000)),
        (
            "answer.seen",
            Answer::Seen(SeenAges {
                ages: vec![0, 5],
                links: Vec::new(),
            }),
        ),
        ("answer.output", Answer::Output(piece)),
        ("answer.addresses", Answer::Addresses(addresses())),
    ]
    .into_iter()
    .chain(level_7().map(|([_, name], _, answer)| (name, answer)))
}

fn status() -> OwnStatus {
    OwnStatus {
        role: "leader".to_owned(),
        last_log_index: 1,
        applied_index: 2,
        snapshot_index: 3,
        contact_age_ms: 4,
        version: "0.1.0".to_owned(),
        state_hash: "ff".to_owned(),
        wall_ms: 5,
        sessions: 6,
        max_staleness_ms: 7,
        draining: true,
        attaches_waiting: 8,
        renewal_entries: 9,
        leases_renewed: 10,
        disk_free_inodes: 0,
        disk_inodes: 0,
        renewals_refused: 11,
        ..OwnStatus::default()
    }
}

/// A frame encodes any variant, but decodes only those whose tags it lists.
#[test]
fn every_peer_message_can_be_decoded() {
    for (name, call) in calls() {
        let frame = CallFrame { call: Some(call) };
        assert!(CallFrame::decode(&*frame.encode_to_vec()) == Ok(frame), "{name}");
    }
    for (name, answer) in answers() {
        let frame = AnswerFrame { answer: Some(answer) };
        let decoded = AnswerFrame::decode(&*frame.encode_to_vec());
        assert!(decoded == Ok(frame), "{name}");
    }
}

#[test]
fn peer_messages_match_golden_bytes() {
    let calls = calls().map(|(name, call)| (name, CallFrame { call: Some(call) }.encode_to_vec()));
    let answers = answers().map(|(name, answer)| {
        let answer = Some(answer);
        (name, AnswerFrame { answer }.encode_to_vec())
    });
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let today = calls.chain(answers);
    let today: BTreeMap<&str, String> = today.map(|(name, bytes)| (name, hex(&bytes))).collect();
    let text = std::fs::read_to_string(FILE).expect("the file is there");
    let golden: BTreeMap<&str, String> = text
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(name, hex)| (name, hex.to_owned()))
        .collect();
    for (name, hex) in &golden {
        assert_eq!(today.get(name), Some(hex), "{name}");
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let lines = today.iter().map(|(name, hex)| format!("{name} {hex}\n"));
        std::fs::write(FILE, lines.collect::<String>()).expect("the file can be written");
        return;
    }
    assert_eq!(today, golden, "UPDATE_EXPECT=1 adds what is new");
}
