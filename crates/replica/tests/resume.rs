//! Tests broken snapshot transfers: they continue where they stopped, never mix two states, and are not kept for ever.
#![allow(clippy::unwrap_used)]

mod kit;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use kit::{PATIENCE, World, run, until};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_replica::{PeerError, PeerService, Refusal};
use palyra_state::cluster;
use palyra_storage::Family;
use prost::Message;
use sha2::{Digest, Sha256};
use wire::snapshot_frame::Frame;

const CHUNK_BYTES: usize = 500;
/// Slightly longer than both sides keep a broken transfer.
const EXPIRY: Duration = Duration::from_secs(660);

/// Creates a cluster led by replica 1, in which the replicas `behind` have just started and need a snapshot.
async fn lagging(voters: u64, behind: &[u64]) -> World {
    let mut world = World::new();
    world.compaction.snapshot_every = 30;
    world.compaction.keep = 5;
    world.compaction.chunk_bytes = CHUNK_BYTES;
    world.log_bytes = 12 * 1024 * 1024;
    world.bootstrap(voters).await;
    assert_eq!(world.leader().await, 1);
    for id in behind {
        world.kill(*id);
    }
    write(&mut world, 1, 150).await;
    until(&world.replicas[&1], |status| status.purged > 100).await;
    world.bus.slow_snapshots(Duration::from_millis(100));
    for id in behind {
        world.boot(*id).await;
    }
    world
}

/// Writes `count` entries through replica `at`, and returns the last index.
async fn write(world: &mut World, at: u64, count: u64) -> u64 {
    let mut index = 0;
    for _ in 0..count {
        index = world.set(at, index + 1).await;
    }
    index
}

/// The bytes of an unbroken transfer of the snapshot that [`lagging`] prepares.
fn snapshot_size(voters: u64) -> usize {
    let size = Cell::new(0);
    run(1, || async {
        let world = lagging(voters, &[3]).await;
        world.converged(world.replicas[&1].status().applied).await;
        size.set(world.bus.snapshot_bytes());
    });
    assert!(size.get() > 20 * CHUNK_BYTES, "only {} bytes", size.get());
    size.get()
}

/// Isolates the replicas `ids` once `bytes` of snapshots have been sent in all.
async fn break_at(world: &World, bytes: usize, ids: &[u64]) {
    let sent = async {
        while world.bus.snapshot_bytes() < bytes {
            platform::sleep(Duration::from_millis(10)).await;
        }
    };
    platform::timeout(PATIENCE, sent).await.unwrap();
    for id in ids {
        world.bus.isolate(*id);
    }
}

/// Kills a replica, and returns all records on its disk by generation.
async fn stored(world: &mut World, id: u64) -> BTreeMap<Vec<u8>, BTreeSet<(Vec<u8>, Vec<u8>)>> {
    world.kill(id);
    let mut generations = BTreeMap::<_, BTreeSet<_>>::new();
    let note = &mut |key: &[u8], value: &[u8]| {
        let records = generations.entry(key[..4].to_vec()).or_default();
        records.insert((key[4..].to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    let engine = world.disks[&id].open().await;
    engine.scan(Family::State, &[], &[u8::MAX; 5], note).unwrap();
    generations
}

/// Heals the links, and checks that every replica ends with one generation and the same records. The state hash would
/// not show a mix of two states, because it is itself one of the records.
async fn heal_and_compare(world: &mut World) {
    world.bus.heal();
    let index = write(world, 2, 1).await;
    world.converged(index).await;
    let mut states = BTreeSet::new();
    for id in world.replicas.keys().copied().collect::<Vec<_>>() {
        let generations = stored(world, id).await;
        assert_eq!(generations.len(), 1, "replica {id}");
        states.extend(generations.into_values());
    }
    assert_eq!(states.len(), 1, "the replicas' records differ");
}

#[test]
fn snapshot_that_breaks_twice_is_sent_only_once() {
    let size = snapshot_size(3);
    run(1, || async {
        let mut world = lagging(3, &[3]).await;
        // The follower still waits on the broken stream after the first outage, but not after the second.
        for (thirds, outage) in [(1, 15), (2, 60)] {
            break_at(&world, size * thirds / 3, &[3]).await;
            write(&mut world, 1, 50).await;
            platform::sleep(Duration::from_secs(outage)).await;
            world.bus.heal();
        }
        heal_and_compare(&mut world).await;
        assert_eq!(world.bus.snapshots(), 3);
        let sent = world.bus.snapshot_bytes();
        assert!(
            sent < size + 6 * CHUNK_BYTES,
            "{sent} bytes for a snapshot of {size}"
        );
    });
}

#[test]
fn follower_knows_that_it_is_catching_up_only_while_the_leader_reaches_it() {
    run(1, || async {
        let limit = Duration::from_secs(1);
        let world = lagging(3, &[3]).await;
        break_at(&world, 15 * CHUNK_BYTES, &[3]).await;
        assert!(world.replicas[&3].is_catching_up(limit));
        assert!(!world.replicas[&2].is_catching_up(limit));
        platform::sleep(limit).await;
        assert!(!world.replicas[&3].is_catching_up(limit));
    });
}

#[test]
fn two_followers_resume_the_same_view() {
    let size = snapshot_size(5);
    run(1, || async {
        let mut world = lagging(5, &[3, 4]).await;
        break_at(&world, size, &[3, 4]).await;
        let index = write(&mut world, 1, 50).await;
        platform::sleep(Duration::from_secs(15)).await;
        // The view must outlive the transfer that finishes first.
        world.bus.heal();
        world.bus.isolate(4);
        assert!(world.replicas[&3].wait_applied(index, PATIENCE).await);
        heal_and_compare(&mut world).await;
        let sent = world.bus.snapshot_bytes();
        assert!(
            sent < 2 * size + 6 * CHUNK_BYTES,
            "{sent} bytes for two snapshots of {size}"
        );
    });
}

#[test]
fn new_leader_sends_its_own_snapshot_from_the_beginning() {
    let size = snapshot_size(3);
    run(1, || async {
        let mut world = lagging(3, &[3]).await;
        break_at(&world, size / 2, &[3]).await;
        world.replicas[&1].transfer_leader(Some(2)).await.unwrap();
        let before = world.replicas[&1].status().applied;
        // The former leader releases its view, and purges its log again.
        platform::sleep(Duration::from_secs(60)).await;
        write(&mut world, 2, 50).await;
        until(&world.replicas[&1], |status| status.purged > before).await;
        heal_and_compare(&mut world).await;
        assert!(world.bus.snapshot_bytes() > size / 2 + size);
    });
}

#[test]
fn restarted_or_older_follower_gets_the_whole_snapshot_again() {
    let size = snapshot_size(3);
    for is_old in [false, true] {
        run(1, || async {
            let mut world = lagging(3, &[3]).await;
            if is_old {
                world.bus.make_old(3);
            }
            break_at(&world, size / 2, &[3]).await;
            write(&mut world, 1, 10).await;
            platform::sleep(Duration::from_secs(15)).await;
            if !is_old {
                world.kill(3);
                world.boot(3).await;
            }
            heal_and_compare(&mut world).await;
            assert!(world.bus.snapshot_bytes() >= size / 2 + size);
        });
    }
}

#[test]
fn both_sides_free_a_transfer_that_is_not_resumed() {
    run(1, || async {
        let mut world = lagging(3, &[3]).await;
        break_at(&world, 10 * CHUNK_BYTES, &[3]).await;
        let view = world.replicas[&1].status().applied;
        platform::sleep(Duration::from_secs(120)).await;
        write(&mut world, 1, 50).await;
        assert!(world.replicas[&1].status().purged <= view);
        platform::sleep(EXPIRY - Duration::from_secs(120)).await;
        write(&mut world, 1, 50).await;
        until(&world.replicas[&1], |status| status.purged > view).await;
        assert_eq!(stored(&mut world, 3).await.len(), 1);
    });
}

#[test]
fn byte_limit_of_the_log_releases_the_kept_view() {
    run(1, || async {
        let mut world = lagging(3, &[3]).await;
        break_at(&world, 10 * CHUNK_BYTES, &[3]).await;
        let view = world.replicas[&1].status().applied;
        let large = cluster::MintJoinToken {
            secret_key_sealed: Bytes::from(vec![7; 900_000]),
            ..cluster::MintJoinToken::default()
        };
        for _ in 0..20 {
            let envelope = world.envelope(large.clone());
            // The command is rejected, but its entry is still in the log.
            world.replicas[&1].propose(envelope).await.unwrap();
        }
        until(&world.replicas[&1], |status| status.purged > view).await;
        heal_and_compare(&mut world).await;
        assert_eq!(
            world.bus.snapshots(),
            2,
            "the view from before the purge was sent again"
        );
    });
}

fn origin() -> Option<wire::Origin> {
    Some(wire::Origin {
        cluster_id: Bytes::copy_from_slice(&kit::CLUSTER.to_be_bytes()),
        from: 1,
        to: 2,
    })
}

/// The header of a snapshot that covers the log up to `index`.
fn header(index: u64, resume: Option<&wire::SnapshotPosition>) -> Frame {
    let term = 99;
    let replica = 1;
    Frame::Header(wire::SnapshotHeader {
        origin: origin(),
        vote: Some(wire::Vote {
            term,
            replica,
            committed: true,
        }),
        meta: Some(wire::SnapshotMeta {
            last: Some(wire::LogId { term, replica, index }),
            membership: None,
        }),
        format: 1,
        resume: resume.cloned(),
    })
}

/// A chunk with one pair, whose key and value are both `text`.
fn chunk(text: &'static str) -> Frame {
    let pair = wire::Pair {
        key: text.into(),
        value: text.into(),
    };
    let pairs = Bytes::from(wire::Pairs { pairs: vec![pair] }.encode_to_vec());
    let crc32c = crc32c::crc32c(&pairs);
    Frame::Chunk(wire::SnapshotChunk { pairs, crc32c })
}

/// The trailer of a snapshot that consists of the [`chunk`] of each text.
fn trailer(texts: &[&str]) -> Frame {
    let mut hasher = Sha256::new();
    for text in texts.iter().flat_map(|text| [text, text]) {
        hasher.update((text.len() as u64).to_be_bytes());
        hasher.update(text);
    }
    Frame::Trailer(wire::SnapshotTrailer {
        count: texts.len() as u64,
        sha256: hasher.finalize().to_vec().into(),
    })
}

async fn failed_transfer(service: &PeerService, frames: Vec<Frame>) -> PeerError {
    let bodies = stream::iter(frames)
        .map(|frame| Ok(wire::SnapshotFrame { frame: Some(frame) }.encode_to_vec().into()));
    service.handle_snapshot(1, bodies.boxed()).await.unwrap_err()
}

async fn position(service: &PeerService) -> wire::SnapshotPosition {
    let request = wire::Request {
        origin: origin(),
        body: Some(wire::request::Body::SnapshotPosition(wire::Blank {})),
    };
    let response = service.handle_call(1, request.encode_to_vec().into()).await;
    match wire::Response::decode(response.unwrap()).unwrap().body {
        Some(wire::response::Body::SnapshotPosition(position)) => position,
        other => panic!("{other:?}"),
    }
}

#[test]
fn follower_rejects_the_rest_of_another_view() {
    run(1, || async {
        let mut world = World::bootstrapped(2).await;
        let service = world.replicas[&2].peer_service();
        failed_transfer(&service, vec![header(1_000, None), chunk("a")]).await;
        let earlier = position(&service).await;
        failed_transfer(&service, vec![header(1_000, Some(&earlier)), chunk("b")]).await;
        let reached = position(&service).await;
        assert_eq!((earlier.count, reached.count), (1, 2));

        // A header that names another view or another position adds nothing, and deletes nothing.
        for wrong in [header(1_001, Some(&reached)), header(1_000, Some(&earlier))] {
            let error = failed_transfer(&service, vec![wrong, chunk("c"), trailer(&["a", "b", "c"])]).await;
            assert!(error.to_string().contains("does not continue"), "{error}");
            assert_eq!(position(&service).await, reached);
        }

        // The header fits, but the sender's view differs in a pair from before the break.
        let mixed = vec![
            header(1_000, Some(&reached)),
            chunk("c"),
            trailer(&["A", "b", "c"]),
        ];
        let error = failed_transfer(&service, mixed).await;
        assert!(
            matches!(
                error,
                PeerError::Refused {
                    refusal: Refusal::Malformed,
                    ..
                }
            ),
            "{error}"
        );
        assert_eq!(position(&service).await.count, 0);
        assert_eq!(stored(&mut world, 2).await.len(), 1);
    });
}
