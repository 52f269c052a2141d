//! Tests that every list, queue and payload has a limit, at which the state refuses or prunes instead of growing.

use std::collections::BTreeMap;

use crate::kit::{self, World, certificate, commands, id_at, operator, replica};
use bytes::Bytes;
use palyra_state::access::{self, AddOperator};
use palyra_state::identity::{self, NewCertificate};
use palyra_state::journal::{self, Rows};
use palyra_state::pairing::{self, CodeStatus};
use palyra_state::{
    Actor, Command, Envelope, Fingerprint, Meta, Read as _, Writes, ca, cluster, dispatch, invariants,
    limits, meta, nodes, tables,
};
use prost::Message;

#[test]
fn number_of_open_pairing_codes_is_limited() {
    let mut world = World::born();
    for number in 0..limits::CODES_OPEN {
        let mint = commands::mint(&mut world, &format!("c{number}"), "pin");
        world.accept(operator("root"), mint);
    }
    let mint = commands::mint(&mut world, "one-more", "pin");
    world.refuse("E0410", operator("root"), mint.clone());
    // Expired codes do not count towards the limit.
    world.advance(limits::CODE_TTL);
    world.accept(operator("root"), mint);
    assert_eq!(pairing::open_codes(&world.state, world.at).len(), 1);
}

#[test]
fn closed_pairing_codes_are_pruned_oldest_first() {
    let mut world = World::born();
    world.checked = false;
    for number in 0..limits::CODES + 40 {
        let mint = commands::mint(&mut world, &format!("c{number}"), "pin");
        let code_id = mint.code_id;
        world.accept(operator("root"), mint);
        world.accept(
            operator("root"),
            pairing::RevokeCode {
                code_id,
                reason: String::new(),
            },
        );
    }
    assert_eq!(pairing::codes(&world.state).len() as u64, limits::CODES);
    let oldest = world.id("c0");
    assert!(pairing::code(&world.state, oldest).is_none());
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn pending_and_stored_pairing_requests_are_limited() {
    let mut world = World::born();
    world.checked = false;
    let ask = |world: &mut World, number: u64| {
        let (code, device) = (format!("c{number}"), format!("n{number}"));
        let mint = commands::mint(world, &code, "ticket");
        world.accept(operator("root"), mint);
        commands::prove(world, &format!("p{number}"), &code, None, &device)
    };
    for number in 0..limits::REQUESTS_PENDING {
        let prove = ask(&mut world, number);
        world.accept(replica(1), prove);
    }
    let prove = ask(&mut world, 9_999);
    world.refuse("E0417", replica(1), prove);
    // Expired requests do not count towards the limit.
    world.advance(limits::REQUEST_TTL);
    for number in 10_000..10_000 + limits::REQUESTS {
        let prove = ask(&mut world, number);
        let pairing_id = prove.pairing_id;
        world.accept(replica(1), prove);
        world.accept(
            operator("root"),
            pairing::Reject {
                pairing_id,
                reason: String::new(),
            },
        );
    }
    assert_eq!(
        pairing::requests(&world.state, None, usize::MAX).len() as u64,
        limits::REQUESTS
    );
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn successful_pairing_is_not_counted_as_a_failed_attempt() {
    let mut world = World::born();
    let mint = commands::mint(&mut world, "c1", "pin");
    let code_id = mint.code_id;
    world.accept(operator("root"), mint);
    let begin = commands::begin(&mut world, "a1", "c1", "n1");
    world.accept(replica(1), begin);
    assert_eq!(pairing::failures(&world.state, world.at), 1);
    let prove = commands::prove(&mut world, "p1", "c1", Some("a1"), "n1");
    world.accept(replica(1), prove);
    assert_eq!(pairing::failures(&world.state, world.at), 0);
    let code = pairing::code(&world.state, code_id).unwrap();
    assert_eq!((code.status(), code.attempts.len()), (CodeStatus::Used, 0));
}

#[test]
fn certificates_per_device_are_limited() {
    let mut world = World::born();
    let node = world.pair("n1");
    let device_id = world.id("n1");
    let renew = |number: usize| identity::RenewCertificate {
        device_id,
        certificate: NewCertificate {
            der: Bytes::from(format!("certificate {number}")),
            spki: kit::key(&format!("{number}")),
            not_after: kit::T0 + 86_400_000,
            ..certificate("n1")
        },
        counter: number as u64,
        source: String::new(),
    };
    for number in 1..limits::CERTIFICATES {
        world.accept(node.clone(), renew(number));
    }
    world.refuse("E0308", node.clone(), renew(99));
    // An expired certificate is evicted to make room, and its key is released.
    world.advance(86_400_000);
    world.accept(node, NewNotAfter(renew(99)).later());
    let subject = device_id.to_string();
    let kept = identity::certificates_of(&world.state, identity::CertificateKind::Node, &subject);
    assert_eq!(kept.len(), limits::CERTIFICATES);
    let owned =
        |number: &usize| identity::device_of_key(&world.state, kit::key(&number.to_string())).is_some();
    assert_eq!(
        (1..limits::CERTIFICATES).filter(owned).count(),
        limits::CERTIFICATES - 2
    );
    assert_eq!(
        identity::device_of_key(&world.state, kit::key("99")),
        Some(device_id)
    );
}

/// Wraps a renewal to extend its certificate's validity by two days.
struct NewNotAfter(identity::RenewCertificate);

impl NewNotAfter {
    fn later(mut self) -> identity::RenewCertificate {
        self.0.certificate.not_after += 2 * 86_400_000;
        self.0
    }
}

#[test]
fn job_queue_of_a_node_is_limited_and_is_emptied_by_expiry_or_revocation() {
    let mut world = World::born();
    let node = world.pair("n1");
    let register = commands::register(&mut world, "n1");
    world.accept(node.clone(), commands::limited(register, [0, 0], [0, 0]));
    world.checked = false;
    for number in 0..limits::OPEN_PER_DEVICE {
        let mut submit = commands::submit(&mut world, &format!("d{number}"), "n1", "echo");
        submit.timeout_ms = u64::from(number + 1) * 1_000;
        world.accept(operator("root"), submit);
    }
    let one_more = commands::submit(&mut world, "one-more", "n1", "echo");
    world.refuse("E0604", operator("root"), one_more);
    let attach = commands::attach(&mut world, "n1", 1, &[]);
    let applied = world.accept(node.clone(), attach);
    assert_eq!(
        applied.rows.len(),
        1 + limits::BOUND_PER_DEVICE as usize,
        "the rest waits"
    );
    // Dispatches expire in deadline order, in batches.
    world.advance(300_000);
    let due = dispatch::due(&world.state, world.at, limits::EXPIRE_BATCH);
    assert_eq!(due.len(), limits::EXPIRE_BATCH);
    let deadline = kit::T0 + 1_000;
    let next = |times| dispatch::next_deadline(&world.state, &times);
    assert_eq!(next(0..u64::MAX), Some(deadline));
    assert_eq!(next(deadline..deadline + 1), Some(deadline));
    assert_eq!(next(0..deadline), None);
    world.accept(Actor::System, dispatch::Expire { ids: due });
    // The other 44 overdue jobs have expired too, instead of being assigned to the freed slots.
    assert_eq!(dispatch::due(&world.state, world.at, 1_000), []);
    let device_id = world.id("n1");
    assert_eq!(
        dispatch::queue_length(&world.state, device_id).bound,
        limits::BOUND_PER_DEVICE
    );
    let revoke = commands::revoke(&mut world, "n1");
    world.accept(operator("root"), revoke);
    assert_eq!(dispatch::totals(&world.state).open, 0);
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn finished_jobs_are_pruned_oldest_first() {
    let mut world = World::born();
    world.pair("n1");
    world.checked = false;
    for number in 0..limits::FINISHED + 20 {
        world.advance(1);
        let submit = commands::submit(&mut world, &format!("d{number}"), "n1", "echo");
        let dispatch_id = submit.dispatch_id;
        world.accept(operator("root"), submit);
        world.accept(
            operator("root"),
            dispatch::Cancel {
                dispatch_id,
                reason: String::new(),
            },
        );
    }
    assert_eq!(dispatch::totals(&world.state).finished, limits::FINISHED);
    let oldest = world.id("d0");
    assert!(dispatch::dispatch(&world.state, oldest).is_none());
    assert!(dispatch::payload(&world.state, oldest).is_none());
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn join_tokens_and_replicas_are_limited() {
    let mut world = World::born();
    for number in 0..limits::JOIN_TOKENS {
        let mint = commands::mint_token(&mut world, &format!("t{number}"), &format!("r{}", number + 2));
        world.accept(operator("root"), mint);
    }
    let mint = commands::mint_token(&mut world, "one-more", "rx");
    world.refuse("E0114", operator("root"), mint.clone());
    for number in 0..limits::REPLICAS - 1 {
        let allocate = commands::allocate(&mut world, &format!("t{number}"), &format!("r{}", number + 2));
        world.accept(replica(1), allocate);
    }
    // A used token frees room for a new token, but the replica limit still applies.
    world.accept(operator("root"), mint);
    let allocate = commands::allocate(&mut world, "one-more", "rx");
    world.refuse("E0113", replica(1), allocate);
    assert_eq!(cluster::replicas(&world.state).len(), limits::REPLICAS);
}

#[test]
fn closing_the_sessions_of_a_lost_replica_skips_nodes_that_reconnected() {
    let mut world = World::born();
    let mut newest = 0;
    for number in 0..7 {
        let name = format!("n{number}");
        let node = world.pair(&name);
        let attach = commands::attach(&mut world, &name, 1, &[]);
        world.accept(node, attach);
        newest = world.index;
    }
    let node = world.node("n0");
    let attach = commands::attach(&mut world, "n0", 1, &[]);
    world.accept(node, attach);
    let batch = nodes::DetachReplica {
        replica_id: 1,
        limit: 4,
        up_to_epoch: newest,
        reason: "lost".to_owned(),
        suspect_for: 0,
        silent_for: 0,
    };
    world.accept(Actor::System, batch.clone());
    assert_eq!(nodes::totals(&world.state).online, 3);
    world.accept(Actor::System, batch);
    let back = world.id("n0");
    assert_eq!(nodes::sessions_of(&world.state, 1, None, 10), [back]);
}

#[test]
fn commands_that_mark_nodes_offline_have_a_batch_size_limit() {
    let mut world = World::born();
    let device_id = world.id("n1");
    let ended = nodes::SessionEnd {
        device_id,
        epoch: 1,
        reason: "silent".to_owned(),
        how: nodes::How::Lost as i32,
        silent_for: 0,
    };
    let many = |count| nodes::DetachMany {
        ends: vec![ended.clone(); count],
        suspect_for: 0,
        lost_after: 0,
    };
    world.accept(replica(1), many(limits::DETACH_BATCH));
    world.refuse("E0907", replica(1), many(limits::DETACH_BATCH + 1));
    let late = |count| nodes::Lapse {
        ids: vec![device_id; count],
        lost_after: 0,
    };
    world.accept(Actor::System, late(limits::LAPSE_BATCH));
    world.refuse("E0907", Actor::System, late(limits::LAPSE_BATCH + 1));
    let long = nodes::SessionEnd {
        reason: "x".repeat(limits::REASON_MAX + 1),
        ..ended.clone()
    };
    let long = nodes::DetachMany {
        ends: vec![long],
        suspect_for: 0,
        lost_after: 0,
    };
    world.refuse("E0906", replica(1), long);
}

/// When many nodes are lost, each log entry cancels the jobs of only a few of them, to keep its size bounded.
#[test]
fn one_log_entry_cancels_the_jobs_of_only_a_few_lost_nodes() {
    let mut world = World::born();
    let names: Vec<String> = (0..3).map(|number| format!("n{number}")).collect();
    for name in &names {
        let node = world.pair(name);
        let attach = commands::attach(&mut world, name, 1, &[]);
        world.accept(node, attach);
        for number in 0..200 {
            let mut submit = commands::submit(&mut world, &format!("d-{name}-{number}"), name, "echo");
            submit.timeout_ms = limits::DEADLINE_MAX;
            world.checked = false;
            world.accept(operator("root"), submit);
        }
    }
    world.checked = true;
    let lost = nodes::DetachReplica {
        replica_id: 1,
        limit: 0,
        up_to_epoch: 0,
        reason: "lost".to_owned(),
        suspect_for: 1_000,
        silent_for: 0,
    };
    world.accept(Actor::System, lost);
    let lapse = |world: &World| nodes::Lapse {
        ids: nodes::due(&world.state, world.at, limits::LAPSE_BATCH),
        lost_after: 1_000,
    };
    world.advance(1_000);
    let late = lapse(&world);
    world.accept(Actor::System, late);
    world.advance(1_000);
    for left in [1, 0] {
        let late = lapse(&world);
        world.accept(Actor::System, late);
        assert_eq!(nodes::due(&world.state, world.at, 10).len(), left);
        assert_eq!(dispatch::totals(&world.state).open, left as u64 * 200);
    }
    assert_eq!(nodes::next_due(&world.state), None);
    assert_eq!(nodes::totals(&world.state).gone, 3);
}

#[test]
fn devices_can_be_paged_and_found_by_id_prefix() {
    let mut world = World::born();
    for number in 0..5 {
        world.pair(&format!("n{number}"));
    }
    let all = identity::devices(&world.state, None, 100);
    assert_eq!(all.len(), 5);
    let rest = identity::devices(&world.state, Some(all[1].id), 2);
    assert_eq!(
        rest.iter().map(|device| device.id).collect::<Vec<_>>(),
        [all[2].id, all[3].id]
    );
    let text = all[3].id.to_string();
    let found = identity::devices_by_prefix(&world.state, &text.to_lowercase(), 10);
    assert_eq!(found.len(), 1);
    assert_eq!(
        identity::devices_by_prefix(&world.state, &text[..10], 10).len(),
        5
    );
    assert!(identity::devices_by_prefix(&world.state, "7Z", 10).is_empty());
}

/// Edits the state's metadata directly, to simulate a condition that would take too long to reach.
fn pretend(world: &mut World, change: impl FnOnce(&mut Meta)) {
    let mut known = meta(&world.state);
    change(&mut known);
    put(world, tables::META.key(()), &known);
}

fn put(world: &mut World, key: Vec<u8>, record: &impl Message) {
    let row = BTreeMap::from([(key, Some(record.encode_to_vec().into()))]);
    world.state.absorb(&row);
    world.checked = false;
}

#[test]
fn journal_stays_within_its_limit_when_one_command_writes_many_rows() {
    let mut world = World::born();
    world.pair("n1");
    world.checked = false;
    for number in 0..limits::OPEN_PER_DEVICE {
        let submit = commands::submit(&mut world, &format!("d{number}"), "n1", "echo");
        world.accept(operator("root"), submit);
    }
    pretend(&mut world, |known| known.journal_rows = limits::JOURNAL_ROWS);
    let revoke = commands::revoke(&mut world, "n1");
    let applied = world.accept(operator("root"), revoke);
    assert!(applied.rows.len() > 1_000);
    let known = meta(&world.state);
    assert_eq!(known.journal_rows, limits::JOURNAL_ROWS - limits::JOURNAL_TRIM);
    assert!(known.journal_trimmed > Default::default());
    // A reader that starts from the beginning now finds a gap.
    assert!(matches!(
        journal::rows_after(&world.state, Default::default(), 1),
        Rows::Gap { .. }
    ));
}

#[test]
fn byte_limit_for_open_jobs_includes_a_fixed_overhead_per_job() {
    let mut world = World::born();
    world.pair("n1");
    let submit = commands::submit(&mut world, "d1", "n1", "echo");
    let size = submit.payload.len() as u64 + limits::DISPATCH_COST;
    let waiting = |open, open_bytes| dispatch::Totals {
        open,
        open_bytes,
        ..Default::default()
    };
    let full = limits::OPEN_BYTES - size + 1;
    for sums in [
        waiting(0, full),
        waiting(limits::OPEN_BYTES / limits::DISPATCH_COST, 0),
        waiting(1, full - limits::DISPATCH_COST),
    ] {
        put(&mut world, tables::DISPATCH_TOTALS.key(()), &sums);
        world.refuse("E0613", operator("root"), submit.clone());
    }
    put(&mut world, tables::DISPATCH_TOTALS.key(()), &waiting(0, full - 1));
    world.accept(operator("root"), submit);
}

#[test]
fn finished_jobs_are_pruned_as_soon_as_they_exceed_their_byte_limit() {
    let mut world = World::born();
    world.pair("n1");
    world.checked = false;
    let cancel = |world: &mut World, number: u64| {
        world.advance(1);
        let mut submit = commands::submit(world, &format!("d{number}"), "n1", "echo");
        submit.payload = Bytes::from(vec![b' '; 1_000]);
        let dispatch_id = submit.dispatch_id;
        world.accept(operator("root"), submit);
        let reason = String::new();
        world.accept(operator("root"), dispatch::Cancel { dispatch_id, reason });
        dispatch_id
    };
    let ids: Vec<_> = (0..200).map(|number| cancel(&mut world, number)).collect();
    // Raise the byte total so that 150 jobs must be pruned, plus one more to make room for the next job.
    let sums = dispatch::Totals {
        finished_bytes: limits::FINISHED_BYTES + 149_500,
        ..dispatch::totals(&world.state)
    };
    put(&mut world, tables::DISPATCH_TOTALS.key(()), &sums);
    cancel(&mut world, 200);
    let kept = |id| dispatch::dispatch(&world.state, id).is_some();
    let gone = ids.iter().take_while(|id| !kept(**id)).count();
    assert_eq!(gone, 151);
    assert!(ids[gone..].iter().all(|id| kept(*id)));
    let sums = dispatch::totals(&world.state);
    assert_eq!(sums.finished, 201 - 151);
    assert!(sums.finished_bytes <= limits::FINISHED_BYTES);
}

#[test]
fn request_deduplication_table_has_a_size_limit() {
    let mut world = World::born();
    let kept = id_at(world.at, 1);
    let mint = commands::mint(&mut world, "c1", "ticket");
    let first = Envelope::new(kept, operator("root"), mint);
    world.apply(&first).reply.unwrap();
    pretend(&mut world, |known| known.requests_seen = limits::DEDUP_MAX);
    let next = commands::mint(&mut world, "c2", "ticket");
    world.accept(operator("root"), next);
    assert!(meta(&world.state).requests_seen <= limits::DEDUP_MAX);
    // The first request has been evicted from the table, so its retry is refused instead of being applied twice.
    let more = commands::mint(&mut world, "c3", "ticket");
    world.accept(operator("root"), more);
    let again = world.apply(&first);
    assert_eq!(again.reply.unwrap_err().code(), "E0901");
}

#[test]
fn error_message_truncates_oversized_input() {
    let mut world = World::born();
    let node = world.pair("n1");
    let long = "\u{1b}[31m".repeat(40_000);
    let mut register = commands::register(&mut world, "n1");
    register.capabilities[0].name = long.clone();
    let add = AddOperator {
        name: long.clone(),
        ..commands::add_operator("x", access::Role::Viewer)
    };
    let set = access::SetRole { name: long, role: 0 };
    let asked: [(Actor, Command); 3] = [
        (node, register.into()),
        (operator("root"), add.into()),
        (operator("root"), set.into()),
    ];
    for (actor, command) in asked {
        let applied = world.run(actor, command);
        let reject = applied.reply.unwrap_err();
        assert!(reject.message().len() < 1_000, "{reject}");
        assert!(!reject.message().contains(char::is_control), "{reject}");
        let written: usize = applied.writes.values().flatten().map(Bytes::len).sum();
        assert!(written < 2_000, "{written} bytes for {reject}");
    }
}

#[test]
fn journal_truncates_the_source_address_of_an_anonymous_caller() {
    let mut world = World::born();
    let mint = commands::mint(&mut world, "c1", "pin");
    world.accept(operator("root"), mint);
    let begin = commands::begin(&mut world, "a1", "c1", "n1");
    let stranger = Actor::Anonymous {
        source: "x".repeat(100_000),
    };
    let applied = world.accept(stranger, begin);
    assert_eq!(applied.rows[0].actor.len(), limits::DETAIL_VALUE);
}

#[test]
fn command_is_refused_until_cluster_reaches_its_feature_level() {
    let mut world = World::born();
    // This command needs only the first feature level, so pretend that the cluster is below that level.
    let mut born = cluster::cluster(&world.state).unwrap();
    born.feature_level = limits::FIRST_FEATURE_LEVEL - 1;
    put(&mut world, tables::CLUSTER.key(()), &born);
    let mint = commands::mint(&mut world, "c1", "pin");
    assert!(cluster::check_level(&world.state, &mint.clone().into()).is_err());
    world.refuse("E0115", operator("root"), mint.clone());
    assert!(pairing::codes(&world.state).is_empty());
    assert_eq!(
        cluster::next_feature_level(&world.state),
        Some(limits::FIRST_FEATURE_LEVEL)
    );
    born.feature_level = limits::FIRST_FEATURE_LEVEL;
    put(&mut world, tables::CLUSTER.key(()), &born);
    assert_eq!(cluster::next_feature_level(&world.state), None);
    world.accept(operator("root"), mint);
}

#[test]
fn ca_with_many_certificates_is_retired_in_steps() {
    let mut world = World::born();
    world.checked = false;
    world.accept(replica(1), commands::rotate_authority(1, 2, 1));
    let expired = (0..=limits::CRL_ENTRIES as u64).map(|number| {
        let fingerprint = Fingerprint::of(&number.to_be_bytes());
        let key = tables::ISSUED.key(((1_u64, 1_u32, world.at), fingerprint));
        (key, Some(Bytes::new()))
    });
    let expired: Writes = expired.collect();
    world.state.absorb(&expired);
    world.advance(11 * limits::DAY);
    let retire = ca::RetireAuthority {
        replica_id: 1,
        number: 1,
    };
    for more in [true, false] {
        world.accept(Actor::System, retire.clone());
        assert_eq!(ca::authority(&world.state, 1, 1).is_some(), more);
    }
    let left = expired.keys().filter(|key| world.state.get(key).is_some());
    assert_eq!(left.count(), 0);
}

#[test]
fn total_size_of_open_jobs_is_limited_per_device() {
    let mut world = World::born();
    world.pair("n1");
    let submit = commands::submit(&mut world, "d1", "n1", "echo");
    let full = limits::OPEN_BYTES_PER_DEVICE - submit.payload.len() as u64;
    let queue = |bytes| dispatch::QueueLength {
        open: 1,
        bound: 0,
        bytes,
    };
    let key = tables::QUEUE_LENGTHS.key(submit.device_id);
    put(&mut world, key.clone(), &queue(full + 1));
    world.refuse("E0617", operator("root"), submit.clone());
    put(&mut world, key, &queue(full));
    world.accept(operator("root"), submit);
}
