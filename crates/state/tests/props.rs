//! Property tests on random histories: invariants hold after each entry, and the same log gives the same state.

#[path = "kit/history/mod.rs"]
pub(crate) mod history;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use crate::kit::{EXTRAS, World, id_at};
use history::{Step, command, fleet, step};
use palyra_state::{
    Code, Command, Envelope, MemRead, Position, Reject, Reply, Row, apply, decode, invariants, journal,
    limits, state_hash,
};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message as _;

/// Commands that are idempotent by nature, so apply runs them again instead of deduplicating them.
const SWEEPS: [&str; 15] = [
    "approvals.expire",
    "egress.use_secret",
    "fleet.lapse",
    "fleet.recheck",
    "fleet.reap",
    "nodes.detach",
    "nodes.detach_many",
    "nodes.lapse",
    "nodes.detach_replica",
    "dispatch.expire",
    "dispatch.wake",
    "pairing.expire",
    "leases.expire",
    "leases.renew",
    "policy.permit",
];

/// Plays a history on a fresh cluster; every step is checked by `World::apply`.
pub(crate) fn play(steps: &[Step]) -> World {
    play_in(fleet(), steps)
}

/// Like [`play`], but checks the invariants only for later entries, which is many times faster.
pub(crate) fn play_unchecked(steps: &[Step]) -> World {
    let mut world = fleet();
    world.checked = false;
    world = play_in(world, steps);
    world.checked = true;
    world
}

fn play_in(mut world: World, steps: &[Step]) -> World {
    // Half of the histories run at the newest feature level.
    if steps.len().is_multiple_of(2) {
        world.raise_level(limits::FEATURE_LEVEL);
    }
    if steps.len() % 4 == 2 {
        history::proxies::begin_leases(&mut world);
    }
    world.effective.clear(); // commands of the setup do not count as coverage
    if steps.len().is_multiple_of(16) {
        crate::kit::journal::run_all(&mut world);
    }
    if steps.len() % 4 == 2 {
        crate::kit::shares::prepare(&mut world);
    }
    if steps.len() % 16 == 6 {
        history::policies::begin(&mut world);
    }
    let mut sent: Vec<Sent> = Vec::new();
    for step in steps {
        world.advance(step.wait);
        if step.back {
            world.at -= 20_000; // the next leader's clock is behind
        }
        if step.again && !sent.is_empty() {
            let back = usize::from(step.two) * 4 % sent.len();
            let last = sent.len() - 1;
            send_again(&mut world, &mut sent[last - back]);
            continue;
        }
        if let Some((actor, command)) = history::vaults::command(&mut world, step) {
            world.run(actor, command);
        }
        crate::kit::labels::step(&mut world, step.actor);
        crate::kit::schemas::step(&mut world, step.actor);
        crate::kit::inventory::step(&mut world, step.actor);
        crate::kit::replacement::step(&mut world, step.actor);
        crate::kit::files::step(&mut world, step.actor);
        for extra in EXTRAS.iter().filter(|extra| steps.len() % 8 == extra.histories) {
            (extra.step)(&mut world, step.kind);
        }
        let (actor, command) = command(&mut world, step);
        let request_id = id_at(world.at, (3 << 40) + world.index);
        let envelope = Envelope::new(request_id, actor, command);
        let applied = world.apply(&envelope);
        assert!(!applied.duplicate, "an answer to what was never asked");
        sent.push(Sent {
            remembered: remembers(&world, &envelope),
            answer: applied.reply,
            envelope,
        });
    }
    world
}

/// A request that was applied, with its reply.
struct Sent {
    envelope: Envelope,
    answer: Result<Reply, Reject>,
    /// Whether the request was in the deduplication table right after it was applied.
    remembered: bool,
}

/// Whether a retry would now be deduplicated. Does not change the state.
fn remembers(world: &World, envelope: &Envelope) -> bool {
    let next = Position {
        term: 1,
        index: world.index + 1,
    };
    apply(&world.state, next, world.at, envelope, &envelope.encode()).duplicate
}

/// Retries a request, which must get the same reply or be refused as too old. A request that was not stored for
/// deduplication, such as one refused for a closed session, is decided again, and the new reply counts from then on.
fn send_again(world: &mut World, sent: &mut Sent) {
    let envelope = &sent.envelope;
    let again = world.apply(envelope);
    let name = envelope.command.name();
    // From feature level 4, periodic cleanup commands are not deduplicated, even if they were first sent at level 3.
    let is_raised = palyra_state::cluster::cluster(&world.state).is_some_and(|born| born.feature_level >= 4);
    let by_operator = matches!(envelope.actor, palyra_state::Actor::Operator { .. });
    sent.remembered &= !is_raised || by_operator || !SWEEPS.contains(&name);
    if again.duplicate {
        assert_eq!(
            again.reply, sent.answer,
            "a retry of {name} was answered otherwise"
        );
    } else if sent.remembered || (sent.answer.is_ok() && !SWEEPS.contains(&name)) {
        let refusal = again.reply.as_ref().map_err(Reject::kind);
        assert_eq!(refusal, Err(Code::RequestTooOld), "{name} was applied again");
    } else {
        sent.answer = again.reply.clone();
        sent.remembered = remembers(world, envelope);
    }
    let next = world.apply(envelope);
    assert!(
        !again.duplicate || next.duplicate,
        "an answer was forgotten at once"
    );
}

/// Applies a log to a state.
fn replay(state: &mut MemRead, log: &[(u64, Vec<u8>)], from: u64) {
    for ((at, bytes), index) in log.iter().zip(from..) {
        let envelope = decode(bytes).unwrap();
        let applied = apply(state, Position { term: 1, index }, *at, &envelope, bytes);
        state.absorb(&applied.writes);
    }
}

/// Runs few cases by default; set `PROPTEST_CASES=5000` for more. A failure prints the command that replays it.
fn config() -> ProptestConfig {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = number("PROPTEST_RNG_SEED").unwrap_or_else(|| RandomState::new().build_hasher().finish());
    eprintln!("replay: PROPTEST_RNG_SEED={seed} cargo test --workspace --test state props");
    ProptestConfig {
        cases: number("PROPTEST_CASES").map_or(96, |cases| cases as u32),
        rng_seed: RngSeed::Fixed(seed),
        max_shrink_iters: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn state_invariants_hold_after_every_log_entry(steps in prop::collection::vec(step(), 1..240)) {
        let world = play(&steps);
        prop_assert!(invariants::check(&world.state).is_empty());
    }

    #[test]
    fn replaying_the_same_log_gives_the_same_state(
        steps in prop::collection::vec(step(), 1..120),
        cut in any::<prop::sample::Index>(),
    ) {
        let world = play(&steps);
        let mut straight = MemRead::new();
        replay(&mut straight, &world.log, 1);
        prop_assert_eq!(state_hash(&straight), state_hash(&world.state));
        prop_assert_eq!(&straight, &world.state);

        // Take a snapshot at a random index, and apply the rest of the log to it.
        let cut = cut.index(world.log.len());
        let mut early = MemRead::new();
        replay(&mut early, &world.log[..cut], 1);
        let mut restored = MemRead::new();
        let rows = early.iter().map(|(key, value)| (key.to_vec(), Some(value.to_vec().into())));
        restored.absorb(&rows.collect());
        replay(&mut restored, &world.log[cut..], cut as u64 + 1);
        prop_assert_eq!(&restored, &world.state);
    }

    #[test]
    fn journal_verification_detects_a_flipped_bit(
        steps in prop::collection::vec(step(), 20..80),
        at in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let world = play(&steps);
        let tag = palyra_state::tables::JOURNAL.key(())[0];
        let rows: Vec<(Vec<u8>, Vec<u8>)> = world
            .state
            .iter()
            .filter(|(key, _)| key[0] == tag)
            .map(|(key, value)| (key.to_vec(), value.to_vec()))
            .collect();
        let (key, mut value) = rows[at.index(rows.len())].clone();
        let original = Row::decode(value.as_slice()).unwrap();
        let byte = at.index(value.len());
        value[byte] ^= 1 << bit;
        // Skip bit flips that do not change the decoded row, such as those in an unknown field.
        prop_assume!(Row::decode(value.as_slice()).as_ref() != Ok(&original));
        let mut state = world.state.clone();
        state.absorb(&BTreeMap::from([(key, Some(value.into()))]));
        prop_assert!(journal::verify_all(&state).is_err());
    }
}

/// Journal actions that commands write only under certain conditions. The random histories must produce each one.
const ROWS: &[&str] = &[
    "approval.expired",
    "approval.lapsed",
    "approval.opened",
    "grant.activated",
    "grant.denied",
    "grant.expired",
    "grant.revoked",
    "identity.certificate_in_use",
    "identity.clone_suspected",
    "identity.rotation_completed",
    "pairing.code_burned",
    "pairing.code_expired",
    "pairing.proof_failed",
    "pairing.request_expired",
    "node.session_superseded",
    "node.detached",
    "node.offline",
    "node.gone",
    "dispatch.assigned",
    "dispatch.rebound",
    "dispatch.attempt_ended",
    "dispatch.cancelling",
    "dispatch.ready",
    "dispatch.result_late",
    "dispatch.finished succeeded",
    "dispatch.finished failed",
    "dispatch.finished rejected",
    "dispatch.finished timed_out",
    "dispatch.finished cancelled",
    "dispatch.finished session_lost",
    "ca.root_retired",
    "worker.attested",
    "worker.attestation_refused",
    "worker.lifecycle",
    "worker.lost",
    "worker.drained",
    "worker.quarantine_lifted",
    "worker.rechecked",
    "worker.statement_expired",
    "cluster.replica_level",
    "cluster.replica_moved",
    "cluster.replica_staleness",
];

/// Checks the generator itself: random tests would prove little if their commands were refused or had no effect.
#[test]
#[ignore = "takes minutes without optimisation; ./tests/run --full runs it"]
fn random_test_histories_cover_every_command_and_outcome() {
    use proptest::strategy::ValueTree as _;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    // The length of a history selects its domains and its beginning; see `play_in`.
    let counts_and_lengths = [(64, 240), (8, 42), (8, 236), (24, 70)];
    let lengths = counts_and_lengths.map(|(count, length)| vec![length; count]);
    for length in lengths.concat() {
        let steps = prop::collection::vec(step(), length)
            .new_tree(&mut runner)
            .unwrap()
            .current();
        let mut world = play(&steps);
        // Every state must be restorable, and must keep its invariants after the restore.
        crate::kit::backup::restore_and_go_on(&mut world);
        for (name, count) in world.effective {
            *seen.entry(name.to_owned()).or_default() += count;
        }
        for row in journal::last_rows(&world.state, usize::MAX) {
            let name = match row.action.as_str() {
                "dispatch.finished" | "run.finished" => format!("{} {}", row.action, row.detail("state")),
                _ => row.action,
            };
            *seen.entry(name).or_default() += 1;
        }
    }
    // These have their own histories in `time_jumps`, `hold` and `placement`, and end-to-end tests.
    let elsewhere = [
        "cluster.genesis",
        "cluster.reset_time",
        "ca.extend_root",
        "backup.open",
    ];
    let commands = Command::ALL
        .iter()
        .filter(|name| !elsewhere.contains(name) && !crate::kit::placement::COMMANDS.contains(name));
    let wanted = commands.chain(ROWS);
    let missing: Vec<_> = wanted.filter(|name| !seen.contains_key(**name)).collect();
    assert!(
        missing.is_empty(),
        "never happened: {missing:?}\nhappened: {seen:#?}"
    );
}
