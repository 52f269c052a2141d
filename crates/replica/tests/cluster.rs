//! Three replicas on a bus: elections, forwarding, reads, the feed, membership, snapshots, freshness.
#![allow(clippy::unwrap_used)]

mod kit;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kit::{PATIENCE, World, death, get, run, set, until};
use palyra_platform as platform;
use palyra_replica::{
    FeedItem, MemberError, OpenError, PeerError, PeerHandler, ProposeError, ReadError, Refusal, Role,
};
use palyra_state::{Actor, Code, Cursor, Envelope, cluster};

#[test]
fn any_replica_accepts_writes_and_serves_reads() {
    run(1, || async {
        let mut world = World::bootstrapped(3).await;
        for value in 1..=30 {
            let at = value % 3 + 1;
            let index = world.set(at, value).await;
            let reader = &world.replicas[&((value + 1) % 3 + 1)];
            assert!(reader.read_barrier().await.unwrap() >= index);
            assert_eq!(get(&reader.view()), value);
        }
        let last = world.set(2, 77).await;
        world.converged(last).await;
        assert_eq!(world.replicas[&3].status().members.voters, [1, 2, 3].into());
    });
}

#[test]
fn followers_forward_concurrent_commands_to_both_new_and_old_version_leaders() {
    run(31, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let other = world.other_than(leader);
        for old in [false, true] {
            if old {
                world.bus.make_old(leader);
                // An open stream stays open, so the second round uses a follower that has none yet.
            }
            let from = if old { 6 - leader - other } else { other };
            let commands: Vec<Envelope> = (1..=700).map(|value| world.envelope(set(value))).collect();
            let replica = world.replicas[&from].clone();
            let answers = commands.into_iter().map(|envelope| {
                let replica = replica.clone();
                async move { replica.propose(envelope).await.unwrap() }
            });
            let answers = futures::future::join_all(answers).await;
            let indexes: std::collections::BTreeSet<u64> = answers.iter().map(|one| one.index).collect();
            assert_eq!(indexes.len(), 700, "each has an entry of its own");
            assert!(answers.iter().all(|one| one.reply.is_ok() && !one.duplicate));
            world.converged(*indexes.last().unwrap()).await;
        }
    });
}

#[test]
fn followers_start_an_election_early_when_the_leader_process_exits() {
    for seed in 0..10 {
        run(seed, || async {
            let mut world = World::bootstrapped(3).await;
            let leader = world.leader().await;
            // The exit is noticed both right after a write and after a long time without one.
            platform::sleep(Duration::from_millis(seed.pow(5))).await;
            let died = platform::now();
            world.kill(leader);
            let next = world.leader().await;
            world.set(next, 5).await;
            let patience = palyra_replica::Timing::default().election_max;
            assert!(died.elapsed() < patience / 2, "seed {seed}: {:?}", died.elapsed());
        });
    }
}

#[test]
fn follower_reports_a_change_for_a_new_leader_and_not_for_a_write() {
    run(4, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let follower = world.replicas[&world.other_than(leader)].clone();
        let index = world.set(leader, 1).await;
        world.converged(index).await;
        let change = platform::spawn(async move {
            follower.changed(Duration::from_secs(3_600)).await;
            platform::now()
        });
        for value in 2..10 {
            world.set(leader, value).await;
        }
        platform::sleep(Duration::from_secs(1)).await;
        let died = platform::now();
        world.kill(leader);
        let changed_at = change.await.unwrap();
        assert!((died..died + PATIENCE).contains(&changed_at));
    });
}

#[test]
fn leader_survives_losing_link_to_one_follower() {
    run(3, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let lost = leader % 3 + 1;
        world.bus.reject(leader, lost);
        let term = world.replicas[&leader].status().term;
        for value in 0..50 {
            world.set(leader, value).await;
            platform::sleep(Duration::from_millis(100)).await;
        }
        let status = world.replicas[&leader].status();
        assert_eq!((status.term, world.replicas[&leader].leads()), (term, true));
    });
}

#[test]
fn retried_command_returns_stored_reply_without_reapplying() {
    run(2, || async {
        let mut world = World::bootstrapped(3).await;
        let envelope = world.envelope(set(5));
        let first = world.replicas[&2].propose(envelope.clone()).await.unwrap();
        let rows = palyra_state::meta(&world.replicas[&2].view()).journal_rows;
        let again = world.replicas[&3].propose(envelope).await.unwrap();
        assert_eq!(first.reply, again.reply);
        assert!(again.index > first.index);
        assert!(!first.duplicate && again.duplicate, "who asks again is told so");
        assert_eq!(palyra_state::meta(&world.replicas[&3].view()).journal_rows, rows);
        // A rejected command is also committed, and its rejection is the reply.
        let envelope = Envelope::new(world.request(), Actor::System, cluster::MintJoinToken::default());
        let refused = world.replicas[&2].propose(envelope).await.unwrap();
        assert_eq!(refused.reply.unwrap_err().kind(), Code::NotAllowed);
    });
}

#[test]
fn writes_resume_within_2500_ms_of_leader_crash() {
    let mut worst = Duration::ZERO;
    for seed in 10..20 {
        run(seed, || async {
            let mut world = World::bootstrapped(3).await;
            world.set(1, 1).await;
            let leader = world.leader().await;
            let survivor = world.other_than(leader);
            world.kill(leader);
            let died = platform::now();
            let index = world.set(survivor, 2).await;
            worst = worst.max(platform::now() - died);
            world.boot(leader).await;
            world.converged(index).await;
            assert_eq!(get(&world.replicas[&leader].view()), 2);
        });
    }
    assert!(
        worst <= Duration::from_millis(2_500),
        "the next write took {worst:?}"
    );
}

#[test]
fn isolated_leader_serves_neither_writes_nor_reads() {
    run(3, || async {
        let mut world = World::bootstrapped(3).await;
        world.set(1, 1).await;
        let old = world.leader().await;
        world.bus.isolate(old);
        let lonely = world.replicas[&old].clone();
        let write = world.envelope(set(666));
        let patience = Duration::from_secs(3);
        let error = lonely.propose_within(write, patience).await.unwrap_err();
        assert!(
            matches!(error, ProposeError::Unknown | ProposeError::Unavailable { .. }),
            "{error:?}"
        );
        let read = lonely.read_barrier_within(patience).await.unwrap_err();
        assert!(matches!(read, ReadError::Unavailable { .. }));
        let other = world.other_than(old);
        let index = world.set(other, 2).await;
        assert!(
            lonely.quorum_age().unwrap() > Duration::from_secs(2),
            "{:?}",
            lonely.quorum_age()
        );
        world.bus.heal();
        world.converged(index).await;
        let now = lonely.read_barrier().await.unwrap();
        assert!(now >= index);
        assert_eq!(get(&lonely.view()), 2);
        until(&lonely, |status| {
            status
                .quorum_age
                .is_some_and(|age| age < Duration::from_millis(500))
        })
        .await;
    });
}

#[test]
fn time_since_quorum_contact_grows_only_on_an_isolated_replica() {
    run(4, || async {
        let mut world = World::bootstrapped(3).await;
        world.set(1, 1).await;
        for replica in world.replicas.values() {
            until(replica, |status| {
                status
                    .quorum_age
                    .is_some_and(|age| age < Duration::from_millis(400))
            })
            .await;
        }
        let leader = world.leader().await;
        let follower = world.other_than(leader);
        world.bus.isolate(follower);
        let cut = platform::now();
        platform::sleep(Duration::from_secs(4)).await;
        let age = world.replicas[&follower].quorum_age().unwrap();
        assert!(age >= platform::now() - cut, "{age:?} is younger than the cut");
        let others = world.replicas.iter().filter(|(id, _)| **id != follower);
        for (_, replica) in others {
            assert!(replica.quorum_age().unwrap() < Duration::from_millis(400));
        }
    });
}

#[test]
fn journal_feed_is_complete_and_identical_on_all_replicas() {
    run(5, || async {
        let mut world = World::bootstrapped(3).await;
        let mut feeds: Vec<_> = world
            .replicas
            .values()
            .map(|replica| replica.feed(Cursor::default()))
            .collect();
        let mut last = 0;
        for value in 1..=20 {
            last = world.set(value % 3 + 1, value).await;
        }
        let mut seen = Vec::new();
        for feed in &mut feeds {
            let mut rows = Vec::new();
            while feed.cursor().index < last {
                match platform::timeout(PATIENCE, feed.next()).await.unwrap().unwrap() {
                    FeedItem::Rows(more) => rows.extend(more),
                    FeedItem::Gap { first } => panic!("a gap before {first:?}"),
                }
            }
            assert!(rows.windows(2).all(|pair| pair[0].cursor() < pair[1].cursor()));
            seen.push(rows);
        }
        assert!(seen[0].len() >= 20);
        assert_eq!(seen[0], seen[1]);
        assert_eq!(seen[0], seen[2]);
    });
}

#[test]
fn lagging_replica_catches_up_from_snapshot() {
    run(6, || async {
        let mut world = World::new();
        world.compaction.snapshot_every = 30;
        world.compaction.keep = 5;
        world.bootstrap(3).await;
        let follower = 3;
        if world.leader().await == follower {
            world.replicas[&follower].transfer_leader(None).await.unwrap();
        }
        world.kill(follower);
        let mut index = 0;
        for value in 1..=100 {
            index = world.set(1, value).await;
        }
        until(&world.replicas[&world.leader().await], |status| {
            status.purged > 20
        })
        .await;
        let before = world.bus.snapshots();
        world.boot(follower).await;
        world.converged(index).await;
        assert!(world.bus.snapshots() > before, "it caught up without a snapshot");
        assert_eq!(get(&world.replicas[&follower].view()), 100);
        // The installed snapshot survives a power loss, and the log continues after it.
        let index = world.set(follower, 101).await;
        world.converged(index).await;
        world.power_loss(follower, 0);
        world.boot(follower).await;
        world.converged(index).await;
    });
}

#[test]
fn slow_follower_needs_only_one_snapshot() {
    run(24, || async {
        let mut world = World::new();
        world.compaction.snapshot_every = 30;
        world.compaction.keep = 5;
        world.bootstrap(3).await;
        let follower = 3;
        if world.leader().await == follower {
            world.replicas[&follower].transfer_leader(None).await.unwrap();
        }
        world.kill(follower);
        for value in 1..=100 {
            world.set(1, value).await;
        }
        until(&world.replicas[&world.leader().await], |status| {
            status.purged > 20
        })
        .await;
        let before = world.bus.snapshots();
        world.bus.slow_snapshots(Duration::from_secs(1));
        world.boot(follower).await;
        // During the transfer, write far more entries than the log normally keeps.
        let mut index = 0;
        for value in 101..=1_000 {
            index = world.set(1, value).await;
            platform::sleep(Duration::from_millis(10)).await;
        }
        world.converged(index).await;
        assert_eq!(world.bus.snapshots(), before + 1);
        // After the transfer, the log is purged as usual.
        for value in 1_001..=1_100 {
            index = world.set(1, value).await;
        }
        let kept = index - 60;
        until(&world.replicas[&world.leader().await], |status| {
            status.purged > kept
        })
        .await;
    });
}

#[test]
fn raft_log_stays_within_its_byte_limit_with_large_commands() {
    run(23, || async {
        let mut world = World::new();
        world.log_bytes = 12 * 1024 * 1024;
        world.bootstrap(1).await;
        let large = cluster::MintJoinToken {
            secret_key_sealed: Bytes::from(vec![7; 900_000]),
            ..cluster::MintJoinToken::default()
        };
        for _ in 0..40 {
            let envelope = world.envelope(large.clone());
            // The command is rejected, but its entry is still in the log.
            world.replicas[&1]
                .propose(envelope)
                .await
                .unwrap()
                .reply
                .unwrap_err();
        }
        until(&world.replicas[&1], |status| status.purged > 20).await;
    });
}

#[test]
fn replicas_join_as_learners_and_can_be_removed() {
    run(7, || async {
        let mut world = World::bootstrapped(3).await;
        world.boot(4).await;
        world.enlarge(4).await;
        let leader = world.replicas[&world.leader().await].clone();
        until(&leader, |status| {
            status.members.voters == [1, 2, 3, 4].into() && !status.members.joint
        })
        .await;
        assert!(matches!(leader.promote(9).await, Err(MemberError::Impossible(_))));
        assert!(matches!(
            leader.remove(leader.id()).await,
            Err(MemberError::Impossible(_))
        ));
        let follower = world.replicas.values().find(|replica| !replica.leads()).unwrap();
        assert!(matches!(
            follower.add_learner(5).await,
            Err(MemberError::NotLeader { .. })
        ));
        let gone = follower.id();
        leader.remove(gone).await.unwrap();
        until(&leader, |status| {
            !status.members.voters.contains(&gone) && !status.members.joint
        })
        .await;
        assert!(!leader.status().members.learners.contains(&gone));
        world.kill(gone);
        let index = world.set(leader.id(), 3).await;
        world.converged(index).await;
        assert!(!leader.flatten_membership().await.unwrap());
    });
}

#[test]
fn new_leader_is_busy_until_it_has_committed_an_entry() {
    run(34, || async {
        let mut world = World::bootstrapped(3).await;
        let old = world.leader().await;
        let index = world.set(old, 1).await;
        world.converged(index).await;
        // Votes are single calls and arrive at once, but the new leader's first entry travels on a stream.
        for id in 1..=3 {
            world.bus.make_late(id, Duration::from_millis(80));
        }
        world.kill(old);
        let new = world.leader().await;
        // It acts as the leader only once a quorum has answered it.
        let early = loop {
            match world.replicas[&new].remove(old).await {
                Err(MemberError::NotLeader { .. }) => platform::sleep(Duration::from_millis(1)).await,
                answer => break answer,
            }
        };
        assert!(matches!(early, Err(MemberError::Busy(_))), "{early:?}");
        world.set(new, 2).await;
        world.replicas[&new].remove(old).await.unwrap();
    });
}

#[test]
fn replicas_that_are_300_ms_apart_keep_their_leader() {
    run(36, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let term = world.replicas[&leader].status().term;
        for id in 1..=3 {
            world.bus.make_late(id, Duration::from_millis(150));
        }
        // Time is virtual. Without writes, only heartbeats keep the leader's lease.
        platform::sleep(Duration::from_secs(60)).await;
        for replica in world.replicas.values() {
            assert_eq!(replica.status().term, term);
            assert!(replica.quorum_age().unwrap() < Duration::from_secs(2));
        }
        world.set(leader, 1).await;
    });
}

#[test]
fn transfer_passes_over_a_dead_replica() {
    run(35, || async {
        let mut world = World::bootstrapped(3).await;
        let index = world.set(1, 1).await;
        world.converged(index).await;
        world.kill(3);
        platform::sleep(Duration::from_secs(1)).await;
        world.replicas[&1].transfer_leader(None).await.unwrap();
        assert_eq!(world.leader().await, 2);

        world.replicas[&2].transfer_leader(Some(3)).await.unwrap();
        assert_eq!(world.leader().await, 1);

        world.kill(2);
        let answer = world.replicas[&1].transfer_leader(Some(3)).await;
        assert!(matches!(answer, Err(MemberError::Busy(_))), "{answer:?}");
    });
}

#[test]
fn leadership_transfer_completes_without_waiting_for_an_election_timeout() {
    run(8, || async {
        let mut world = World::bootstrapped(3).await;
        world.set(1, 1).await;
        let old = world.leader().await;
        let to = world.other_than(old);
        let start = platform::now();
        world.replicas[&old].transfer_leader(Some(to)).await.unwrap();
        until(&world.replicas[&to], |status| status.role == Role::Leader).await;
        assert!(
            platform::now() - start < Duration::from_millis(400),
            "{:?}",
            platform::now() - start
        );
        let index = world.set(old, 2).await;
        world.converged(index).await;
        // A leader that shuts down gracefully transfers leadership first.
        let stopping = world.leader().await;
        world.replicas[&stopping].shutdown().await;
        world.kill(stopping);
        let start = platform::now();
        let rest = *world.replicas.keys().next().unwrap();
        world.set(rest, 3).await;
        assert!(
            platform::now() - start < Duration::from_millis(400),
            "{:?}",
            platform::now() - start
        );
        assert_eq!(death(stopping), None);
    });
}

#[test]
fn data_directory_of_another_replica_is_rejected() {
    run(9, || async {
        let mut world = World::bootstrapped(1).await;
        world.kill(1);
        let disk = world.disks[&1].clone();
        world.disks.insert(2, disk);
        let error = world.try_boot(2).await.unwrap_err();
        assert!(matches!(error, OpenError::NotOurs { .. }), "{error:?}");
        let text = error.to_string();
        assert!(
            text.contains("replica 1 of cluster") && text.contains("replica 2 of cluster"),
            "{text}"
        );
    });
}

struct Echo;

impl PeerHandler for Echo {
    fn handle(&self, from: u64, topic: String, body: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        Box::pin(async move {
            Ok(Bytes::from(format!(
                "{from} {topic} {}",
                String::from_utf8_lossy(&body)
            )))
        })
    }
}

#[test]
fn replica_can_send_an_application_request_to_a_peer() {
    run(21, || async {
        let world = World::bootstrapped(2).await;
        let limit = Duration::from_secs(1);
        let one = &world.replicas[&1];
        let none = one.call_peer(2, "echo", Bytes::new(), limit).await.unwrap_err();
        assert!(
            matches!(
                none,
                PeerError::Refused {
                    refusal: Refusal::Unsupported,
                    ..
                }
            ),
            "{none:?}"
        );
        world.replicas[&2].set_peer_handler(Arc::new(Echo));
        let answer = one
            .call_peer(2, "echo", Bytes::from_static(b"hello"), limit)
            .await
            .unwrap();
        assert_eq!(&answer[..], b"1 echo hello");
        assert!(matches!(
            one.call_peer(1, "echo", Bytes::new(), limit).await,
            Err(PeerError::Unreachable(_))
        ));
        assert!(matches!(
            one.call_peer(9, "echo", Bytes::new(), limit).await,
            Err(PeerError::Unreachable(_))
        ));
    });
}
