//! Compatibility tests: bytes that a released replica wrote (`tests/golden.txt`) must decode and re-encode unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use palyra_proto::peer::v1 as wire;
use palyra_state::Id;
use palyra_storage::{Batch, Disk, Engine, Family, MemEngine};

use crate::store::codec;
use crate::store::log::LogStore;
use crate::store::machine::Machine;
use crate::store::meta::{self, Identity};
use crate::store::snapshot::{Cursor, FORMAT, Receiver, frames};

/// Returns the golden records whose names start with `kind`, keyed by the rest of the name.
pub(crate) fn golden(kind: &str) -> BTreeMap<&'static str, Bytes> {
    let lines = include_str!("../tests/golden.txt").lines();
    let named = lines.filter_map(|line| line.strip_prefix(kind)?.split_once(' '));
    named.map(|(name, hex)| (name, bytes(hex))).collect()
}

fn bytes(hex: &str) -> Bytes {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("two digits");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn engine() -> Arc<dyn Engine> {
    Arc::new(MemEngine::open(&Disk::new("golden")).expect("a new disk"))
}

#[test]
fn log_entries_from_a_released_version_round_trip() {
    let entries = golden("log.");
    assert_eq!(entries.len(), 4);
    for (name, frame) in entries {
        let entry = codec::unseal_entry(&frame).expect(name);
        assert_eq!(codec::seal_entry(&entry), frame, "{name}: {entry:?}");
    }
}

#[test]
fn raft_metadata_from_a_released_version_round_trips() {
    let (old, new) = (engine(), engine());
    let mut batch = Batch::new();
    let records = golden("meta.");
    for (name, frame) in &records {
        batch.put(Family::Meta, *name, frame.clone());
    }
    old.write(batch).expect("a healthy disk");

    let cluster_id = Id::parse("01MAMB7WAGCVPVNRBXXA2PJE0S").expect("an id");
    let identity = Identity {
        cluster_id,
        replica_id: 2,
    };
    assert_eq!(meta::identity(&*old).expect("an identity"), Some(identity));
    meta::claim(&*new, identity).expect("an empty engine");
    let mut batch = Batch::new();
    meta::put_vote(
        &mut batch,
        &meta::load_vote(&*old).expect("a record").expect("a vote"),
    );
    let committed = meta::load_committed(&*old).expect("a record").expect("an entry");
    meta::put_committed(&mut batch, &committed);
    meta::put_applied(&mut batch, &meta::load_applied(&*old).expect("a record"));
    new.write(batch).expect("a healthy disk");
    for (name, frame) in records {
        assert_eq!(
            new.get(Family::Meta, name.as_bytes()).expect("healthy"),
            Some(frame),
            "{name}"
        );
    }
}

#[test]
fn data_directory_with_a_newer_feature_level_is_rejected() {
    let identity = meta::Identity {
        cluster_id: palyra_state::Id::from_bytes([7; 16]),
        replica_id: 1,
    };
    let (engine, known) = (engine(), palyra_state::limits::FEATURE_LEVEL);
    for level in [known, known + 1] {
        engine
            .write(meta::identity_batch(identity, level))
            .expect("a healthy disk");
        assert_eq!(meta::claim(&*engine, identity).is_ok(), level == known);
    }
}

#[test]
fn divergence_marker_is_stored_in_the_existing_log_id_format() {
    let (engine, mut batch) = (engine(), Batch::new());
    let frame = golden("meta.")["committed"].clone();
    batch.put(Family::Meta, &b"committed"[..], frame.clone());
    batch.put(Family::Meta, &b"diverged"[..], frame);
    engine.write(batch).expect("a healthy disk");
    let committed = meta::load_committed(&*engine)
        .expect("a record")
        .expect("an entry");
    assert_eq!(
        meta::diverged_at(&*engine).expect("a record"),
        Some(committed.index)
    );
}

fn machine() -> Machine {
    let engine = engine();
    let log = LogStore::open(engine.clone()).expect("an empty log");
    Machine::open(engine, log).expect("an empty state")
}

/// One replica sends a state with two records, and another receives it.
#[tokio::test]
async fn snapshot_frames_match_the_bytes_of_a_released_version() {
    let state = golden("state.");
    let sender = machine();
    let generation = sender.new_generation();
    sender.receive(
        generation,
        state.iter().map(|(key, value)| (bytes(key), value.clone())),
    );
    let header = wire::SnapshotHeader {
        origin: None,
        vote: Some(wire::Vote {
            term: 4,
            replica: 2,
            committed: true,
        }),
        meta: None,
        format: FORMAT,
        resume: None,
    };
    let view = sender.engine().snapshot().expect("a healthy disk");
    let sent: Vec<Bytes> = frames(header, view, generation, 1024, Cursor::start(generation))
        .collect()
        .await;
    let released: Vec<Bytes> = golden("snapshot.").into_values().collect();
    assert_eq!(sent, released);

    let mut receiver = Receiver::new(machine());
    assert_eq!(receiver.take(released[1].clone()).await, Ok(false));
    assert_eq!(
        receiver.take(released[2].clone()).await,
        Ok(true),
        "count and digest fit"
    );
}
