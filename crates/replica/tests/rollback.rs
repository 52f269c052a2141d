//! Tests that a replica stops when it was rolled back, contradicted by the leader, removed, or has diverged.
#![allow(clippy::unwrap_used)]

mod kit;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kit::medium::{Medium, copy_of};
use kit::{PATIENCE, Without, World, get, run, set, until};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_replica::{OpenError, Replica, Role, StopReason};
use palyra_storage::{Batch, Family};
use prost::Message;

/// Long enough for every replica to report its progress to the others.
const TOLD: Duration = Duration::from_secs(3);

async fn stop_reason(replica: &Replica) -> StopReason {
    let mut known = replica.stop_reason();
    let found = platform::timeout(PATIENCE, known.wait_for(Option::is_some)).await;
    let found = found.expect("it takes part").unwrap();
    found.clone().unwrap()
}

/// Stops a replica, copies its disk, and starts it again.
async fn copy(world: &mut World, id: u64) -> Arc<dyn Medium> {
    world.kill(id);
    let copy = copy_of(&world.disks[&id]);
    world.boot(id).await;
    copy
}

/// Replaces a stopped replica's disk and starts the replica. Returns the previous disk.
async fn put_back(world: &mut World, id: u64, disk: Arc<dyn Medium>) -> Arc<dyn Medium> {
    let before = world.disks.insert(id, disk).unwrap();
    world.boot(id).await;
    before
}

#[test]
fn replica_refuses_to_run_on_an_outdated_copy_of_its_disk() {
    run(40, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let reverted = leader % 3 + 1;
        let old = copy(&mut world, reverted).await;
        let index = world.set(leader, 7).await;
        world.converged(index).await;

        world.kill(reverted);
        let newest = put_back(&mut world, reverted, old.clone()).await;
        let why = stop_reason(&world.replicas[&reverted]).await;
        assert!(
            matches!(why, StopReason::Behind { had, .. } if had >= index),
            "{why:?}"
        );
        // At its next start the replica remembers the rollback, even though no peer is running.
        for id in 1..=3 {
            world.kill(id);
        }
        world.boot(reverted).await;
        let why = stop_reason(&world.replicas[&reverted]).await;
        assert!(
            matches!(why, StopReason::Behind { witness, .. } if witness == reverted),
            "{why:?}"
        );

        world.kill(reverted);
        put_back(&mut world, reverted, newest).await;
        for id in (1..=3).filter(|id| *id != reverted) {
            world.boot(id).await;
        }
        let index = world.set(reverted, 8).await;
        world.converged(index).await;
    });
}

#[test]
fn rolled_back_replica_cannot_help_elect_a_leader_that_lacks_a_committed_write() {
    run(41, || async {
        let mut world = World::bootstrapped(3).await;
        let has_it = world.leader().await;
        let [reverted, away] = [has_it % 3 + 1, (has_it + 1) % 3 + 1];
        let old = copy(&mut world, reverted).await;
        world.kill(away);
        world.set(has_it, 7).await;
        world.kill(reverted);
        put_back(&mut world, reverted, old).await;
        stop_reason(&world.replicas[&reverted]).await;
        world.boot(away).await;
        // The two remaining replicas would form a majority that lacks the write.
        world.kill(has_it);
        let alone = world.replicas[&away].clone();
        let write = world.envelope(set(666));
        assert!(
            alone
                .propose_within(write, Duration::from_secs(20))
                .await
                .is_err()
        );
        world.boot(has_it).await;
        assert!(world.replicas[&away].read_barrier().await.is_ok());
        assert_eq!(get(&world.replicas[&away].view()), 7);
    });
}

#[test]
fn peers_still_detect_a_rolled_back_replica_after_they_restart() {
    run(42, || async {
        let mut world = World::bootstrapped(3).await;
        let old = copy(&mut world, 3).await;
        let index = world.set(1, 7).await;
        world.converged(index).await;
        platform::sleep(TOLD).await;
        for id in 1..=3 {
            world.kill(id);
        }
        world.disks.insert(3, old);
        for id in 1..=3 {
            world.boot(id).await;
        }
        let why = stop_reason(&world.replicas[&3]).await;
        assert!(matches!(why, StopReason::Behind { .. }), "{why:?}");
        world.kill(3);
        let index = world.set(1, 8).await;
        world.converged(index).await;
    });
}

#[test]
fn cluster_restored_from_disk_copies_starts_only_with_the_restored_flag() {
    run(43, || async {
        let mut world = World::bootstrapped(3).await;
        let mut copies = Vec::new();
        for id in 1..=3 {
            copies.push(copy(&mut world, id).await);
            let index = world.set(1, id).await;
            world.converged(index).await;
            platform::sleep(TOLD).await;
        }
        for id in 1..=3 {
            world.kill(id);
        }
        for (id, copy) in (1..).zip(copies) {
            world.disks.insert(id, copy);
        }
        for id in 1..=3 {
            world.boot(id).await;
        }
        // The newest copy remembers progress that the older copies lack.
        stop_reason(&world.replicas[&1]).await;
        stop_reason(&world.replicas[&2]).await;
        for (restored, value) in [(true, 2), (false, 9)] {
            world.restored = restored;
            for id in 1..=3 {
                world.kill(id);
            }
            // Start the newest copy first, so that the two older copies cannot form a majority without it.
            for id in [3, 1] {
                world.boot(id).await;
            }
            world.leader().await;
            world.boot(2).await;
            assert!(world.replicas[&2].read_barrier().await.is_ok());
            assert_eq!(get(&world.replicas[&2].view()), value);
            let index = world.set(1, 9).await;
            world.converged(index).await;
            platform::sleep(TOLD).await;
        }
    });
}

#[test]
fn replica_stops_if_a_restored_majority_contradicts_its_committed_entries() {
    run(44, || async {
        let mut world = World::bootstrapped(3).await;
        let has_it = world.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != has_it).collect();
        platform::sleep(TOLD).await;
        let copies: Vec<_> = others.iter().map(|id| copy_of(&world.disks[id])).collect();
        let index = world.set(has_it, 7).await;
        world.converged(index).await;
        for id in 1..=3 {
            world.kill(id);
        }
        world.restored = true;
        for (id, copy) in others.iter().zip(copies) {
            put_back(&mut world, *id, copy).await;
        }
        world.set(others[0], 8).await;
        world.restored = false;
        world.boot(has_it).await;
        let why = stop_reason(&world.replicas[&has_it]).await;
        assert_eq!(why, StopReason::Overruled { index });
        let status = world.replicas[&has_it].status();
        assert!(status.last_log >= index && status.applied >= index, "{status:?}");
        assert_eq!(kit::death(has_it), None, "it ends in good order");
    });
}

#[test]
fn replica_fails_to_open_if_its_applied_state_is_ahead_of_its_log() {
    run(45, || async {
        let mut world = World::bootstrapped(1).await;
        let index = world.set(1, 7).await;
        world.kill(1);
        let engine = world.disks[&1].open().await;
        let mut cut = Batch::new();
        cut.delete_range(Family::Log, index.to_be_bytes().to_vec(), vec![u8::MAX; 9]);
        engine.write(cut).unwrap();
        drop(engine);
        let refused = world.try_boot(1).await;
        assert!(matches!(refused, Err(OpenError::Damaged(_))), "{refused:?}");
    });
}

#[test]
fn rollback_of_running_replica_is_detected() {
    run(46, || async {
        let world = World::bootstrapped(3).await;
        let reverted = world.leader().await % 3 + 1;
        // The progress that the replica reported before its machine was rolled back.
        let standing = wire::Standing {
            term: 1,
            replica: 1,
            index: 1_000_000,
        };
        for witness in (1..=3).filter(|id| *id != reverted) {
            let said = wire::Request {
                origin: Some(wire::Origin {
                    cluster_id: Bytes::copy_from_slice(&kit::CLUSTER.to_be_bytes()),
                    from: reverted,
                    to: witness,
                }),
                body: Some(wire::request::Body::Recall(wire::RecallRequest {
                    standing: Some(standing),
                })),
            };
            let service = world.replicas[&witness].peer_service();
            let said = said.encode_to_vec().into();
            service.handle_call(reverted, said).await.unwrap();
        }
        let why = stop_reason(&world.replicas[&reverted]).await;
        assert!(
            matches!(why, StopReason::Behind { had: 1_000_000, .. }),
            "{why:?}"
        );
    });
}

#[test]
fn replica_rejoins_after_all_its_known_peers_were_replaced() {
    run(47, || async {
        let mut world = World::bootstrapped(3).await;
        world.kill(3);
        for id in [4, 5] {
            world.boot(id).await;
            world.enlarge(id).await;
        }
        for gone in [1, 2] {
            if world.leader().await == gone {
                world.replicas[&gone].transfer_leader(Some(4)).await.unwrap();
            }
            // A new leader changes the membership only after it has committed an entry.
            let leader = world.leader().await;
            world.set(leader, gone).await;
            world.replicas[&leader].remove(gone).await.unwrap();
        }
        world.kill(1);
        world.kill(2);
        world.boot(3).await;
        let index = world.set(4, 7).await;
        world.converged(index).await;
    });
}

#[test]
fn peers_without_rollback_detection_do_not_delay_startup() {
    run(48, || async {
        let mut world = World::bootstrapped(3).await;
        for id in 1..=3 {
            world.bus.make_old(id);
            world.kill(id);
        }
        let began = platform::now();
        for id in 1..=3 {
            world.boot(id).await;
        }
        world.set(1, 7).await;
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    });
}

#[test]
fn replica_removed_while_offline_stops_at_startup() {
    run(49, || async {
        let mut world = World::bootstrapped(3).await;
        let removed = world.leader().await % 3 + 1;
        world.kill(removed);
        world.replicas[&world.leader().await]
            .remove(removed)
            .await
            .unwrap();
        for replica in world.replicas.values() {
            replica.set_peer_handler(Arc::new(Without(removed)));
        }
        world.boot(removed).await;
        assert_eq!(stop_reason(&world.replicas[&removed]).await, StopReason::Removed);
        let leader = &world.replicas[&world.leader().await];
        until(leader, |status| status.role == Role::Leader).await;
    });
}

#[test]
fn removed_voter_keeps_running_until_its_removal_commits() {
    run(50, || async {
        let world = World::bootstrapped(2).await;
        let leader = &world.replicas[&world.leader().await];
        let removed = 3 - leader.id();
        leader.set_peer_handler(Arc::new(Without(removed)));
        // Simulated time: the replica asks the leader several times meanwhile.
        platform::sleep(Duration::from_secs(5)).await;
        assert_eq!(*world.replicas[&removed].stop_reason().borrow(), None);
        leader.remove(removed).await.unwrap();
        assert_eq!(stop_reason(&world.replicas[&removed]).await, StopReason::Removed);
    });
}

/// Restarts a replica with a wrong state hash, to simulate an entry that it applied differently.
async fn falsify(world: &mut World, id: u64) {
    let mut meta = palyra_state::meta(&world.replicas[&id].view());
    meta.state_hash = palyra_state::Checksum::of(&id.to_be_bytes());
    world.kill(id);
    let key = [vec![0; 4], palyra_state::tables::META.key(())].concat();
    let mut batch = Batch::new();
    batch.put(Family::State, key, meta.encode_to_vec());
    world.disks[&id].open().await.write(batch).unwrap();
    world.disks[&id].kill();
    world.boot(id).await;
}

#[test]
fn diverged_leader_stops_and_stays_stopped_after_restart() {
    run(60, || async {
        let mut world = World::bootstrapped(3).await;
        let index = world.set(1, 7).await;
        world.converged(index).await;
        world.kill(3);
        falsify(&mut world, 2).await;
        platform::sleep(TOLD).await;
        if world.leader().await == 1 {
            world.replicas[&1].transfer_leader(Some(2)).await.unwrap();
        }
        platform::sleep(TOLD).await;
        assert!(world.replicas[&2].leads(), "one against one decides nothing");

        world.boot(3).await;
        let why = stop_reason(&world.replicas[&2]).await;
        assert!(matches!(why, StopReason::Diverged { .. }), "{why:?}");
        assert_eq!(world.replicas[&2].quorum_age(), None);
        world.set(1, 8).await;
        platform::sleep(TOLD).await;
        assert!(!world.replicas[&2].leads());
        for id in [1, 3] {
            assert_eq!(world.replicas[&id].diverged_at(), None);
            world.kill(id);
        }
        world.power_loss(2, 0);
        world.boot(2).await;
        assert_eq!(stop_reason(&world.replicas[&2]).await, why);
    });
}

#[test]
fn installed_snapshot_is_not_reported_as_divergence() {
    run(61, || async {
        let mut world = World::new();
        world.compaction.snapshot_every = 50;
        world.compaction.keep = 10;
        world.bootstrap(3).await;
        world.kill(3);
        for value in 0..600 {
            if value == 300 {
                world.boot(3).await;
            }
            world.set(1, value).await;
            platform::sleep(Duration::from_millis(20)).await;
        }
        platform::sleep(TOLD).await;
        for replica in world.replicas.values() {
            assert_eq!((get(&replica.view()), replica.diverged_at()), (599, None));
        }
    });
}
