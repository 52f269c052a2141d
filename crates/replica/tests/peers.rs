//! Tests how the peer service handles bad input: foreign clusters, wrong identities, removed replicas, and stalled,
//! repeated or incomplete streams.
#![allow(clippy::unwrap_used)]

mod kit;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use kit::{Without, World, get, run, set};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_replica::{PeerError, PeerService, ProposeError, Refusal};
use palyra_state::Envelope;
use palyra_storage::{Engine, Family};
use prost::Message;

fn origin(cluster: u128, from: u64, to: u64) -> wire::Origin {
    wire::Origin {
        cluster_id: Bytes::copy_from_slice(&cluster.to_be_bytes()),
        from,
        to,
    }
}

fn request(from: u64, to: u64, body: wire::request::Body) -> Bytes {
    request_in(kit::CLUSTER, from, to, body)
}

fn request_in(cluster: u128, from: u64, to: u64, body: wire::request::Body) -> Bytes {
    let request = wire::Request {
        origin: Some(origin(cluster, from, to)),
        body: Some(body),
    };
    request.encode_to_vec().into()
}

fn refusal<T>(result: Result<T, PeerError>) -> Option<Refusal> {
    match result {
        Err(PeerError::Refused { refusal, .. }) => Some(refusal),
        _ => None,
    }
}

#[test]
fn removed_replica_is_rejected_on_existing_connection() {
    run(25, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let removed = world.other_than(leader);
        let forwarded = request(removed, leader, propose(&world.envelope(set(5))));
        let service = world.replicas[&leader].peer_service();
        service.handle_call(removed, forwarded.clone()).await.unwrap();
        world.replicas[&leader].set_peer_handler(Arc::new(Without(removed)));
        let refused = service.handle_call(removed, forwarded).await;
        assert_eq!(refusal(refused), Some(Refusal::Removed));
        let limit = Duration::from_secs(1);
        let asked = world.replicas[&removed]
            .call_peer(leader, "any", Bytes::new(), limit)
            .await;
        assert_eq!(refusal(asked), Some(Refusal::Removed));
        // The removed replica sees this as an unavailable leader.
        let envelope = world.envelope(set(6));
        let error = world.replicas[&removed].propose_within(envelope, limit).await;
        assert!(
            matches!(error, Err(ProposeError::Unavailable { .. })),
            "{error:?}"
        );
        assert_eq!(get(&world.replicas[&leader].view()), 5);
    });
}

#[test]
fn leader_limits_bytes_of_pending_forwarded_commands() {
    run(26, || async {
        let mut world = World::new();
        world.in_flight_bytes = 1;
        world.bootstrap(3).await;
        let leader = world.leader().await;
        let other = world.other_than(leader);
        let service = world.replicas[&leader].peer_service();
        // The isolated leader cannot commit, so accepted commands stay pending.
        world.bus.isolate(leader);
        let first = request(other, leader, propose(&world.envelope(set(5))));
        let held = service.clone();
        let held = platform::scope_sync(leader, || {
            platform::spawn(async move { held.handle_call(other, first).await })
        });
        tokio::task::yield_now().await;
        let next = request(other, leader, propose(&world.envelope(set(6))));
        let answer = service.handle_call(other, next).await.unwrap();
        let answer = wire::Response::decode(answer).unwrap();
        let not_leader = wire::propose_response::Outcome::NotLeader(0);
        let refused = wire::ProposeResponse {
            outcome: Some(not_leader),
        };
        assert_eq!(answer.body, Some(wire::response::Body::Propose(refused)));
        assert!(!held.is_finished());
        // Capacity is freed once the pending command is decided.
        world.bus.heal();
        held.await.unwrap().unwrap();
        let index = world.set(other, 7).await;
        world.converged(index).await;
    });
}

fn commands(from: u64, to: u64, envelopes: impl IntoIterator<Item = Bytes>) -> Result<Bytes, PeerError> {
    let commands = (1..).zip(envelopes);
    let message = wire::ForwardRequest {
        origin: Some(origin(kit::CLUSTER, from, to)),
        commands: commands
            .map(|(number, envelope)| wire::Forwarded {
                number,
                envelope,
                traceparent: String::new(),
            })
            .collect(),
    };
    Ok(message.encode_to_vec().into())
}

#[test]
fn forwarding_stream_survives_a_bad_command_but_closes_on_a_bad_message() {
    run(32, || async {
        let mut world = World::bootstrapped(3).await;
        let leader = world.leader().await;
        let other = world.other_than(leader);
        let service = world.replicas[&leader].peer_service();
        let good = Bytes::from(world.envelope(set(5)).encode());
        let message = commands(other, leader, [Bytes::from_static(b"\xff"), good.clone()]);
        let mut answers = service.handle_forward(other, stream::iter([message]).boxed());
        let mut outcomes = std::collections::BTreeMap::new();
        while let Some(reply) = answers.next().await {
            for answer in wire::ForwardReply::decode(reply.unwrap()).unwrap().answers {
                outcomes.insert(answer.number, answer.response.unwrap().outcome.unwrap());
            }
        }
        use wire::propose_response::Outcome;
        assert!(matches!(outcomes[&1], Outcome::NotLeader(0)));
        assert!(matches!(outcomes[&2], Outcome::Committed(_)));

        let stranger = 6 - leader - other;
        let many = std::iter::repeat_n(good.clone(), 257);
        for (wrong, expected) in [
            (commands(stranger, leader, [good.clone()]), Refusal::Impostor),
            (commands(other, stranger, [good.clone()]), Refusal::WrongReplica),
            (commands(other, leader, many), Refusal::Malformed),
            (Ok(Bytes::from_static(b"\xff")), Refusal::Malformed),
        ] {
            let mut answers = service.handle_forward(other, stream::iter([wrong]).boxed());
            assert_eq!(refusal(answers.next().await.unwrap()), Some(expected));
            assert!(answers.next().await.is_none());
        }
    });
}

fn propose(envelope: &Envelope) -> wire::request::Body {
    wire::request::Body::Propose(wire::ProposeRequest {
        envelope: envelope.encode().into(),
    })
}

/// Builds the leader's messages to the follower in a cluster of two.
struct FakeLeader {
    leader: u64,
    follower: u64,
    term: u64,
    /// The index of the follower's last entry when this helper was created.
    last: u64,
}

impl FakeLeader {
    async fn of(world: &World) -> FakeLeader {
        let leader = world.leader().await;
        let follower = world.other_than(leader);
        let status = world.replicas[&follower].status();
        FakeLeader {
            leader,
            follower,
            term: status.term,
            last: status.last_log,
        }
    }

    fn id(&self, index: u64) -> wire::LogId {
        wire::LogId {
            term: self.term,
            replica: self.leader,
            index,
        }
    }

    fn vote(&self) -> wire::Vote {
        wire::Vote {
            term: self.term,
            replica: self.leader,
            committed: true,
        }
    }

    fn origin(&self) -> wire::Origin {
        origin(kit::CLUSTER, self.leader, self.follower)
    }

    /// Builds an append request with blank entries after the follower's last entry.
    fn append(&self, indexes: &[u64], commit: Option<u64>) -> Bytes {
        let entry = |index: &u64| {
            let blank = wire::entry::Payload::Blank(wire::Blank {});
            let entry = wire::Entry {
                log_id: Some(self.id(*index)),
                payload: Some(blank),
            };
            Bytes::from(entry.encode_to_vec())
        };
        let append = wire::AppendRequest {
            origin: Some(self.origin()),
            vote: Some(self.vote()),
            prev: Some(self.id(self.last)),
            entries: indexes.iter().map(entry).collect(),
            leader_commit: commit.map(|index| self.id(index)),
            ..wire::AppendRequest::default()
        };
        append.encode_to_vec().into()
    }

    /// Builds an empty snapshot that covers the log up to `index`.
    fn snapshot(&self, index: u64) -> [Bytes; 2] {
        const SHA256_OF_NOTHING: [u8; 32] = [
            0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24,
            0x27, 0xae, 0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
        ];
        let header = wire::SnapshotHeader {
            origin: Some(self.origin()),
            vote: Some(self.vote()),
            meta: Some(wire::SnapshotMeta {
                last: Some(self.id(index)),
                membership: None,
            }),
            format: 1,
            resume: None,
        };
        let trailer = wire::SnapshotTrailer {
            count: 0,
            sha256: Bytes::from_static(&SHA256_OF_NOTHING),
        };
        [
            frame(wire::snapshot_frame::Frame::Header(header)),
            frame(wire::snapshot_frame::Frame::Trailer(trailer)),
        ]
    }
}

/// The leader treats the response as proof of durability.
#[test]
fn follower_acknowledges_a_snapshot_only_after_its_entries_are_durable() {
    run(30, || async {
        let world = World::bootstrapped(2).await;
        let leader = FakeLeader::of(&world).await;
        let service = world.replicas[&leader.follower].peer_service();
        kit::stall(Some(leader.follower));
        let index = leader.last + 1;
        let append = stream::iter([Ok(leader.append(&[index], Some(index)))]).chain(stream::pending());
        let mut appended = service.handle_append(leader.leader, append.boxed());
        let brief = Duration::from_millis(200);
        assert!(platform::timeout(brief, appended.next()).await.is_err());
        let frames = stream::iter(leader.snapshot(index).map(Ok)).boxed();
        let mut answer = Box::pin(service.handle_snapshot(leader.leader, frames));
        assert!(platform::timeout(brief, &mut answer).await.is_err());
        kit::stall(None);
        answer.await.unwrap();
    });
}

/// A stalled leader of release 0.3 may send its old entry with the commit position of a later term that replaced it.
#[test]
fn follower_ignores_a_commit_from_a_later_leader_than_the_sender() {
    run(31, || async {
        let world = World::bootstrapped(2).await;
        let fake = FakeLeader::of(&world).await;
        world.bus.isolate(fake.leader);
        let follower = &world.replicas[&fake.follower];
        let index = fake.last + 1;
        for (commit_term, is_applied) in [(fake.term + 2, false), (fake.term, true)] {
            let mut request = wire::AppendRequest::decode(fake.append(&[index], Some(index))).unwrap();
            request.leader_commit.as_mut().unwrap().term = commit_term;
            let bodies = stream::iter([Ok(request.encode_to_vec().into())]).boxed();
            let mut answers = follower.peer_service().handle_append(fake.leader, bodies);
            answers.next().await.unwrap().unwrap();
            let applied = follower.wait_applied(index, Duration::from_millis(200)).await;
            assert_eq!(applied, is_applied, "the commit's term is {commit_term}");
        }
    });
}

/// A leader of release 0.4.0 or earlier changes the membership in two entries, and may die after the first.
#[test]
fn new_leader_completes_the_joint_configuration_of_an_older_release() {
    run(32, || async {
        let mut world = World::bootstrapped(3).await;
        let fake = FakeLeader::of(&world).await;
        world.kill(fake.leader);
        let remaining: Vec<u64> = world.replicas.keys().copied().collect();
        let joint = wire::Membership {
            configs: [vec![1, 2, 3], remaining.clone()]
                .map(|ids| wire::Voters { ids })
                .into(),
            replicas: vec![1, 2, 3],
        };
        let entry = wire::Entry {
            log_id: Some(fake.id(fake.last + 1)),
            payload: Some(wire::entry::Payload::Membership(joint)),
        };
        let mut request = wire::AppendRequest::decode(fake.append(&[], None)).unwrap();
        request.entries.push(entry.encode_to_vec().into());
        let bodies = stream::iter([Ok(request.encode_to_vec().into())]).boxed();
        let service = world.replicas[&fake.follower].peer_service();
        service
            .handle_append(fake.leader, bodies)
            .next()
            .await
            .unwrap()
            .unwrap();

        world.set(fake.follower, 5).await;
        let leader = &world.replicas[&world.leader().await];
        assert!(leader.status().members.joint);
        assert_eq!(leader.flatten_membership().await, Ok(true));
        kit::until(leader, |status| {
            !status.members.joint && status.members.voters.iter().eq(&remaining)
        })
        .await;
    });
}

/// The wire does not say which leader authorised a transfer, so the voter infers it from the candidate's term.
#[test]
fn only_a_transfer_from_the_current_leader_overrides_its_lease() {
    run(33, || async {
        let world = World::bootstrapped(3).await;
        let fake = FakeLeader::of(&world).await;
        let candidate = 6 - fake.leader - fake.follower;
        let service = world.replicas[&fake.follower].peer_service();
        for (terms_ahead, is_transfer, is_granted) in [(1, false, false), (2, true, false), (1, true, true)] {
            let asked = wire::request::Body::Vote(wire::VoteRequest {
                vote: Some(wire::Vote {
                    term: fake.term + terms_ahead,
                    replica: candidate,
                    committed: false,
                }),
                last: Some(fake.id(fake.last + 100)),
                leadership_transfer: is_transfer,
            });
            let answer = service
                .handle_call(candidate, request(candidate, fake.follower, asked))
                .await;
            let Some(wire::response::Body::Vote(answer)) =
                wire::Response::decode(answer.unwrap()).unwrap().body
            else {
                panic!("the response is not a vote");
            };
            assert_eq!(
                answer.granted, is_granted,
                "{terms_ahead} terms ahead, transfer: {is_transfer}"
            );
        }
    });
}

#[test]
fn follower_rejects_entries_with_non_consecutive_indexes() {
    run(27, || async {
        let world = World::bootstrapped(2).await;
        let fake = FakeLeader::of(&world).await;
        let (leader, follower, last) = (fake.leader, fake.follower, fake.last);
        for indexes in [[last + 2, last + 3], [last + 1, last + 3], [last + 1, last + 1]] {
            let bodies = stream::iter([Ok(fake.append(&indexes, None))]);
            let service = world.replicas[&follower].peer_service();
            let mut answers = service.handle_append(leader, Box::pin(bodies));
            let answer = answers.next().await.unwrap();
            assert_eq!(refusal(answer), Some(Refusal::Malformed), "{indexes:?}");
        }
        assert_eq!(world.replicas[&follower].status().last_log, last);
    });
}

fn vote(replica: u64) -> wire::Vote {
    wire::Vote {
        term: 99,
        replica,
        committed: true,
    }
}

fn snapshot(origin: wire::Origin, vote: wire::Vote, last_term: u64) -> Bytes {
    let last = wire::LogId {
        term: last_term,
        replica: vote.replica,
        index: 1_000,
    };
    frame(wire::snapshot_frame::Frame::Header(wire::SnapshotHeader {
        origin: Some(origin),
        vote: Some(vote),
        meta: Some(wire::SnapshotMeta {
            last: Some(last),
            membership: None,
        }),
        format: 1,
        resume: None,
    }))
}

fn frame(frame: wire::snapshot_frame::Frame) -> Bytes {
    wire::SnapshotFrame { frame: Some(frame) }.encode_to_vec().into()
}

fn chunk() -> Bytes {
    let pair = wire::Pair {
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(b"value"),
    };
    let pairs = Bytes::from(wire::Pairs { pairs: vec![pair] }.encode_to_vec());
    let crc32c = crc32c::crc32c(&pairs);
    frame(wire::snapshot_frame::Frame::Chunk(wire::SnapshotChunk {
        pairs,
        crc32c,
    }))
}

/// Sends a vote, an append and a snapshot as replica `from`, with the given origin and the vote of replica `by`.
async fn say(service: &PeerService, from: u64, origin: &wire::Origin, by: u64) -> [Option<Refusal>; 3] {
    let body = wire::request::Body::Vote(wire::VoteRequest {
        vote: Some(vote(by)),
        ..wire::VoteRequest::default()
    });
    let request = wire::Request {
        origin: Some(origin.clone()),
        body: Some(body),
    };
    let append = wire::AppendRequest {
        origin: Some(origin.clone()),
        vote: Some(vote(by)),
        ..wire::AppendRequest::default()
    };
    let append = stream::iter([Ok(append.encode_to_vec().into())]).boxed();
    let mut answers = service.handle_append(from, append);
    let snapshot = stream::iter([Ok(snapshot(origin.clone(), vote(by), 99))]).boxed();
    [
        refusal(service.handle_call(from, request.encode_to_vec().into()).await),
        refusal(answers.next().await.unwrap()),
        refusal(service.handle_snapshot(from, snapshot).await),
    ]
}

#[test]
fn raft_messages_with_a_wrong_sender_recipient_or_cluster_are_rejected() {
    run(22, || async {
        let world = World::bootstrapped(2).await;
        let service = world.replicas[&2].peer_service();
        let before = world.replicas[&2].status();
        for (origin, from, by, expected) in [
            // The cases: wrong certificate, wrong recipient, wrong cluster, and a message from the receiver itself.
            (origin(kit::CLUSTER, 1, 2), 3, 1, Refusal::Impostor),
            (origin(kit::CLUSTER, 1, 3), 1, 1, Refusal::WrongReplica),
            (origin(7, 1, 2), 1, 1, Refusal::WrongCluster),
            (origin(kit::CLUSTER, 2, 2), 2, 2, Refusal::Impostor),
            // The vote belongs to another replica.
            (origin(kit::CLUSTER, 1, 2), 1, 3, Refusal::Impostor),
        ] {
            let refused = say(&service, from, &origin, by).await;
            assert_eq!(refused, [Some(expected); 3], "{origin:?} from {from} by {by}");
        }
        let malformed = service.handle_call(1, Bytes::from_static(b"\xff\xff")).await;
        assert_eq!(refusal(malformed), Some(Refusal::Malformed));
        let anonymous = wire::Request {
            origin: None,
            body: Some(wire::request::Body::ReadIndex(wire::ReadIndexRequest {})),
        };
        let anonymous = service.handle_call(1, anonymous.encode_to_vec().into()).await;
        assert_eq!(refusal(anonymous), Some(Refusal::Malformed));
        let unknown = wire::Request {
            origin: Some(origin(kit::CLUSTER, 1, 2)),
            body: None,
        };
        let unknown = service.handle_call(1, unknown.encode_to_vec().into()).await;
        assert_eq!(refusal(unknown), Some(Refusal::Malformed));
        let after = world.replicas[&2].status();
        assert_eq!(
            (after.term, after.role),
            (before.term, before.role),
            "none of it reached Raft"
        );
        let read = wire::request::Body::ReadIndex(wire::ReadIndexRequest {});
        service.handle_call(1, request(1, 2, read)).await.unwrap();
    });
}

/// Counts the generations of the state on a disk.
fn generations(engine: &dyn Engine) -> usize {
    let mut found = std::collections::BTreeSet::new();
    let note = &mut |key: &[u8], _: &[u8]| {
        found.insert(key[..4].to_vec());
        std::ops::ControlFlow::Continue(())
    };
    engine.scan(Family::State, &[], &[u8::MAX; 5], note).unwrap();
    found.len()
}

#[test]
fn incomplete_or_corrupt_snapshot_leaves_the_replica_unchanged() {
    run(28, || async {
        let mut world = World::bootstrapped(2).await;
        let service = world.replicas[&2].peer_service();
        let header = || snapshot(origin(kit::CLUSTER, 1, 2), vote(1), 99);
        let mut torn = chunk().to_vec();
        *torn.last_mut().unwrap() ^= 1;
        let wrong_count = wire::SnapshotTrailer {
            count: 2,
            sha256: Bytes::from_static(&[0; 32]),
        };
        let trailer = frame(wire::snapshot_frame::Frame::Trailer(wrong_count));
        let impossible = snapshot(origin(kit::CLUSTER, 1, 2), vote(1), 100);
        // The part that this transfer leaves is deleted when the next snapshot begins.
        let cut = stream::iter([Ok(header()), Ok(chunk())]).boxed();
        let lost = service.handle_snapshot(1, cut).await;
        assert!(matches!(lost, Err(PeerError::Lost(_))), "{lost:?}");
        for frames in [
            vec![chunk()],
            vec![header(), Bytes::from(torn)],
            vec![header(), chunk(), trailer],
            vec![header(), chunk(), header()],
            vec![impossible, chunk()],
        ] {
            let frames = stream::iter(frames.into_iter().map(Ok)).boxed();
            let refused = service.handle_snapshot(1, frames).await;
            assert_eq!(refusal(refused), Some(Refusal::Malformed));
        }
        let index = world.set(1, 5).await;
        world.converged(index).await;
        // No partial snapshot remains on disk.
        world.kill(2);
        assert_eq!(generations(&*world.disks[&2].open().await), 1);
    });
}

#[test]
fn stalled_snapshot_times_out_or_is_cancelled_by_newer_transfer() {
    run(29, || async {
        let world = World::bootstrapped(2).await;
        let service = world.replicas[&2].peer_service();
        let header = || snapshot(origin(kit::CLUSTER, 1, 2), vote(1), 99);
        let begun = move || {
            stream::iter([Ok(header()), Ok(chunk())])
                .chain(stream::pending())
                .boxed()
        };
        let start = platform::now();
        let given_up = service.handle_snapshot(1, begun()).await;
        assert!(matches!(given_up, Err(PeerError::Timeout(_))), "{given_up:?}");
        assert!(platform::now() - start < Duration::from_secs(60));

        let (older, newer) = (service.clone(), service.clone());
        let older = platform::spawn(async move { older.handle_snapshot(1, begun()).await });
        tokio::task::yield_now().await;
        let start = platform::now();
        let frames = stream::iter([Ok(header())]).chain(stream::pending()).boxed();
        let newer = platform::spawn(async move { newer.handle_snapshot(1, frames).await });
        let ended = older.await.unwrap();
        assert!(
            matches!(&ended, Err(PeerError::Lost(why)) if why.contains("newer")),
            "{ended:?}"
        );
        assert_eq!(platform::now(), start, "it did not wait for its own sender");
        newer.abort();
    });
}
