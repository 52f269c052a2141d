//! Checks, on seeded random histories of the real state machine, that an updated index equals a rebuilt one.

use bytes::Bytes;
use palyra_state::cluster::{Addresses, Genesis, RaiseFeatureLevel, UpdateReplicaAddresses};
use palyra_state::identity::NewCertificate;
use palyra_state::memory::{Embedding, Forget, Remember, SetModel, StoreVectors, Sweep};
use palyra_state::models::{Offer, Provider, SetProvider};
use palyra_state::{Actor, Command, Digest, Envelope, MemRead, Position, limits};

use super::*;
use crate::extras::memory::index::tests::generator;

const SCOPE: &str = "operator:root";
const START: u64 = 1_800_000_000_000;

fn certificate(name: &'static str) -> NewCertificate {
    NewCertificate {
        der: name.into(),
        spki: Digest::of(name.as_bytes()),
        serial: name.into(),
        not_before: START,
        not_after: START + limits::DAY,
        ..NewCertificate::default()
    }
}

fn root() -> Actor {
    Actor::Operator {
        name: "root".to_owned(),
        fingerprint: certificate("root").fingerprint(),
    }
}

#[derive(Default)]
struct History {
    state: MemRead,
    entries: u64,
}

impl History {
    fn new() -> History {
        let mut history = History::default();
        let addresses = Addresses {
            peer: "r1:1".to_owned(),
            node: "r1:2".to_owned(),
            enrol: "r1:3".to_owned(),
            ..Addresses::default()
        };
        let genesis = Genesis {
            cluster_id: Id::from_key(b"cluster"),
            trust_domain: "palyra.test".to_owned(),
            root_cert_der: "root CA".into(),
            root_key_sealed: "key".into(),
            replica_name: "r1".to_owned(),
            addresses: addresses.clone(),
            authority_cert_der: "intermediate CA".into(),
            replica_certificate: certificate("r1"),
            operator_name: "root".to_owned(),
            operator_certificate: certificate("root"),
        };
        history.apply(Actor::System, genesis);
        let level = limits::FEATURE_LEVEL;
        let upgrade = UpdateReplicaAddresses {
            replica_id: 1,
            addresses,
            feature_level: level,
            max_staleness_ms: 0,
        };
        history.apply(Actor::Replica { id: 1 }, upgrade);
        history.apply(Actor::System, RaiseFeatureLevel { level });
        let offer = |name: &str| Offer {
            name: name.to_owned(),
            upstream: name.to_owned(),
        };
        let provider = Provider {
            name: "p".to_owned(),
            models: vec![offer("a"), offer("b")],
            timeout_ms: 1_000,
            step: 1,
            ..Provider::default()
        };
        history.apply(root(), SetProvider { provider });
        history
    }

    fn apply(&mut self, actor: Actor, command: impl Into<Command>) {
        self.entries += 1;
        let (index, at) = (self.entries, START + self.entries);
        let request_id = Id::from_bytes((u128::from(at) << 80).to_be_bytes());
        let envelope = Envelope::new(request_id, actor, command);
        let applied = palyra_state::apply(&self.state, Position { term: 1, index }, at, &envelope, &[]);
        applied.reply.unwrap();
        self.state.absorb(&applied.writes);
    }

    /// Applies a random command. With `may_empty`, it may be one that deletes the whole scope.
    fn step(&mut self, random: &mut dyn FnMut(usize) -> usize, may_empty: bool) {
        let scope = memory::scope(&self.state, SCOPE).unwrap_or_default();
        let ids = memory::ids(&self.state, &scope, None, usize::MAX);
        let live = |id: &Id| memory::item(&self.state, *id, START + self.entries + 1).is_some();
        let chosen = ids.get(random(ids.len() + 1)).copied().filter(live);
        let forget = |id: Option<Id>| Forget {
            id,
            all: id.is_none(),
            ..Forget::default()
        };
        match random(40) {
            0 if may_empty => self.apply(root(), forget(None)),
            1 => {
                let model = ["", "a", "b"][random(3)].to_owned();
                self.apply(root(), SetModel { model });
            }
            2..5 => self.apply(Actor::System, Sweep {}),
            5..13 if chosen.is_some() => self.apply(root(), forget(chosen)),
            13..20 => {
                let embedding = |id: &Id| Embedding {
                    id: *id,
                    bytes: Bytes::from(vec![1, random(256) as u8]),
                };
                let store = StoreVectors {
                    generation: memory::totals(&self.state).generation,
                    vectors: ids.iter().take(100).step_by(2).map(embedding).collect(),
                    problem: None,
                };
                self.apply(Actor::System, store);
            }
            _ => {
                let item = Remember {
                    key: ["", "", "one", "two"][random(4)].to_owned(),
                    text: format!("disk web-{} {}", random(9), random(9)),
                    ttl_ms: [0, 0, 20][random(3)],
                    ..Remember::default()
                };
                self.apply(root(), item);
            }
        }
    }

    /// Builds the index directly from the items, without [`Mirror`].
    fn rebuilt(&self) -> Index {
        let (mut index, state) = (Index::default(), &self.state);
        let scope = memory::scope(state, SCOPE).unwrap_or_default();
        for id in memory::ids(state, &scope, None, usize::MAX) {
            let item = memory::item(state, id, 0).unwrap();
            index.insert(id, &format!("{} {}", item.key, item.text), item.expires_at);
            let vector = memory::vector(state, id, memory::totals(state).generation);
            index.set_vector(id, &vector.unwrap_or_default().bytes);
        }
        index
    }
}

#[test]
fn incrementally_updated_index_equals_a_rebuilt_one() {
    for seed in 0..3 {
        let (mut history, mut mirror, mut random) = (History::new(), Mirror::default(), generator(seed));
        for round in 0..60 {
            for _ in 0..=random(6) {
                history.step(&mut random, true);
            }
            let was_current = mirror.is_current(&history.state, SCOPE);
            assert!(
                !was_current || mirror.index == history.rebuilt(),
                "seed {seed}, round {round}"
            );
            mirror.catch_up(&history.state, SCOPE);
            assert_eq!(mirror.index, history.rebuilt(), "seed {seed}, round {round}");
        }
    }
}

#[test]
fn index_catches_up_after_more_changes_than_the_state_lists() {
    let (mut history, mut mirror, mut random) = (History::new(), Mirror::default(), generator(7));
    for _ in 0..100 {
        history.step(&mut random, false);
    }
    mirror.catch_up(&history.state, SCOPE);
    let scope = |state: &MemRead| memory::scope(state, SCOPE).unwrap();
    while scope(&history.state).version <= mirror.version + memory::CHANGES_KEPT
        || memory::totals(&history.state).embedded == 0
    {
        history.step(&mut random, false);
    }
    assert_eq!(scope(&history.state).serial, mirror.serial);
    mirror.catch_up(&history.state, SCOPE);
    assert_eq!(mirror.index, history.rebuilt());
}
