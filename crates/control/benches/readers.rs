//! Instruction counts for one step of a feed and for an admission check, on the in-memory engine.
//!
//! `./tests/run --full` runs these benchmarks and compares the counts with `tests/budgets.txt`. The state comes from
//! `crates/state/tests/kit/large.rs`, and only the body of each benchmark function is counted. An admission reads two
//! clocks, at one system call each, and follows the same code path for any clock value.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]
// The benchmark macros generate public items, and code that opens files when `perf` does the counting.
#![allow(missing_docs, unreachable_pub, clippy::disallowed_types)]

#[path = "../../state/tests/kit/mod.rs"]
mod kit;

use std::hint::black_box;
use std::mem::ManuallyDrop;
use std::path::PathBuf;
use std::sync::Arc;

use gungraun::{Callgrind, LibraryBenchmarkConfig, library_benchmark, library_benchmark_group, main};
use kit::{World, large};
use palyra_control::{Caller, Control, ControlConfig, Keys, Limits, Timings};
use palyra_pki::{
    Authority, Kek, KeyPair, PeerIdentity, Role as CertificateRole, Root, SpiffeId, TrustDomain,
};
use palyra_replica::testing::Bus;
use palyra_replica::{Feed, FeedItem, Replica, ReplicaConfig};
use palyra_state::rights::permissions;
use palyra_state::{Cursor, cluster, journal};
use palyra_storage::{Batch, Disk, Engine as _, Family, MemEngine};
use tokio::runtime::{Builder, Runtime};

/// The number of rows that the feed returns per step.
const PAGE: usize = 256;

/// The file that caches the state while the benchmarks run.
fn file() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_TARGET_TMPDIR"), "/counted-readers-state"))
}

/// A single-threaded runtime, whose tasks run only inside `block_on`.
fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Opens a replica with the state of `world`, without starting it.
async fn opened(world: &World) -> Replica {
    let engine = MemEngine::open(&Disk::new("r1")).unwrap();
    let pairs: Vec<(&[u8], &[u8])> = world.state.iter().collect();
    for pairs in pairs.chunks(1_000) {
        let mut batch = Batch::new();
        for (key, value) in pairs {
            // State keys are prefixed with the generation, which is 0 if the engine has none recorded.
            let key = [&[0; 4], *key].concat();
            batch.put(Family::State, key, value.to_vec());
        }
        engine.write(batch).unwrap();
    }
    let cluster_id = cluster::cluster(&world.state).unwrap().cluster_id;
    let config = ReplicaConfig::new(1, cluster_id);
    Replica::open(config, Arc::new(engine), Bus::new().transport(1))
        .await
        .unwrap()
}

/// Returns a feed whose reader has not yet seen the newest `rows` rows.
fn follower(rows: usize) -> ManuallyDrop<Feed> {
    let world = large::kept(&file());
    let last = journal::last_rows(&world.state, rows + 1);
    let seen = last.first().map_or_else(Cursor::default, journal::Row::cursor);
    let runtime = runtime();
    let replica = runtime.block_on(opened(&world));
    let feed = ManuallyDrop::new(replica.feed(seen));
    std::mem::forget((replica, runtime, world, last));
    kit::large::settle();
    feed
}

#[library_benchmark(setup = follower)]
#[bench::page(2 * PAGE)]
#[bench::row(1)]
#[bench::nothing(0)]
fn feed_step(mut feed: ManuallyDrop<Feed>) -> Option<FeedItem> {
    black_box(&mut feed).try_next()
}

/// The control plane of a running single-replica cluster, and the identity of the caller.
struct Calling {
    control: Control,
    peer: PeerIdentity,
}

/// Returns a deterministic generator of pseudo-random bytes.
fn repeatable() -> impl FnMut(&mut [u8]) {
    let mut word: u64 = 0x9E37_79B9_7F4A_7C15;
    move |out| {
        for byte in out {
            word ^= word << 13;
            word ^= word >> 7;
            word ^= word << 17;
            *byte = word.to_be_bytes()[0];
        }
    }
}

fn keys(cluster_id: &str, domain: &TrustDomain) -> Keys {
    let mut rng = repeatable();
    let kek = Kek::generate(&mut rng);
    let root = Root::create(cluster_id, domain, kit::T0, &mut rng).unwrap();
    let key = KeyPair::generate(&mut rng).unwrap();
    let signed = root
        .sign_authority(&key.make_csr().unwrap(), 1, kit::T0, &mut rng)
        .unwrap();
    let authority = Authority::new(signed.der, key).unwrap();
    Keys { authority, kek }
}

fn calling(role: CertificateRole, name: &str) -> &'static Calling {
    let mut world = large::kept(&file());
    let born = cluster::cluster(&world.state).unwrap();
    let domain = TrustDomain::new(&born.trust_domain).unwrap();
    let id = match role {
        CertificateRole::Node => world.id(name).to_string(),
        _ => name.to_owned(),
    };
    let peer = PeerIdentity {
        id: SpiffeId::new(domain.clone(), role, &id).unwrap(),
        fingerprint: kit::fingerprint(name).to_bytes(),
        serial: "07".to_owned(),
        not_before_ms: 0,
        not_after_ms: u64::MAX,
        spki_sha256: kit::key(name).to_bytes(),
    };
    let runtime = runtime();
    let control = runtime.block_on(async {
        let replica = opened(&world).await;
        let config = ControlConfig {
            replica_id: 1,
            cluster_id: born.cluster_id,
            trust_domain: domain.clone(),
            version: "counted".to_owned(),
            pinned_level: None,
            timings: Timings::default(),
            limits: Limits::default(),
        };
        replica.start();
        replica.initialize().await.unwrap();
        // A view has a log index only after the first entry is applied.
        replica.applied().wait_for(|index| *index > 0).await.unwrap();
        let control = Control::start(config, replica, keys(&born.cluster_id.to_string(), &domain));
        while control.check_fresh().is_err() {
            tokio::task::yield_now().await;
        }
        // The session watchdog caches the replica's kind, and signals nothing. Other tasks can outlast one pause.
        for _ in 0..4 {
            tokio::time::sleep(Timings::default().heartbeat_interval / 2).await;
        }
        control
    });
    std::mem::forget((runtime, world));
    kit::large::settle();
    Box::leak(Box::new(Calling { control, peer }))
}

#[library_benchmark]
#[bench::known(calling(CertificateRole::Node, "node-0003"))]
fn admit_node(calling: &'static Calling) -> Caller {
    let Calling { control, peer } = black_box(calling);
    control.admit_node(peer).unwrap()
}

#[library_benchmark]
#[bench::known(calling(CertificateRole::Operator, "operator-07"))]
fn admit_operator(calling: &'static Calling) -> Caller {
    let Calling { control, peer } = black_box(calling);
    control.admit_operator(peer, permissions::JOBS).unwrap()
}

library_benchmark_group!(
    name = readers,
    setup = large::keep(&large::large(), &file()),
    benchmarks = [feed_step, admit_node, admit_operator]
);

main!(
    config = LibraryBenchmarkConfig::default().tool(Callgrind::with_args(["--cache-sim=no"])),
    library_benchmark_groups = readers
);
