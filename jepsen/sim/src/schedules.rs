//! The `schedule` workload: 1,000 schedules run through leader changes, clock jumps and a stop of all replicas.
//!
//! It injects its own faults instead of the seed's plan, because its checks must know the majority's clock: at most one
//! clock differs from it. The jobs' node is offline, so jobs end at their deadlines and occurrences overlap.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_jepsen_check::schedule::{Account, CHECKS, Entry, Fate};
use palyra_platform as platform;
use palyra_state::schedules::{self, Fire, Firing, Set, Spec, Target};
use palyra_state::{Actor, Id, MemRead, dispatch, limits};
use tokio::task::spawn_local;

use crate::cluster::Cluster;
use crate::faults::Kind;
use crate::world::EPOCH_MS;
use crate::{chance, commands, history, nemesis, oracle, run};

const SCHEDULES: u64 = 1_000;
const LEADER_CHANGES: u64 = 50;
/// How long all replicas are stopped. It is over twice the longest schedule interval, so every schedule misses a run.
const STOP_MS: u64 = 130_000;
/// The size of a simultaneous jump of all clocks, which is later reverted.
const JUMP_MS: i64 = 20_000;
/// Time allowed for a healed cluster to handle the due occurrences.
const CALM_MS: u64 = 15_000;

/// The wall clock that a majority of the replicas share.
#[derive(Default)]
struct Clock {
    /// The clock's offset from true time, in milliseconds.
    shift: Cell<i64>,
    /// The highest time that the clock has shown.
    latest: Cell<u64>,
    /// For each log index, the value of `latest` when a replica was first seen to have applied that index.
    seen: RefCell<BTreeMap<u64, u64>>,
}

impl Clock {
    /// Brings `latest` up to date.
    fn read(&self, cluster: &Cluster) -> u64 {
        let now = (EPOCH_MS + cluster.world.elapsed_ms()).saturating_add_signed(self.shift.get());
        self.latest.set(self.latest.get().max(now));
        self.latest.get()
    }

    async fn observe(self: Rc<Self>, cluster: Rc<Cluster>) {
        loop {
            for id in cluster.members() {
                if let Some(index) = cluster.look(id, |view| view.index()).await {
                    let mut seen = self.seen.borrow_mut();
                    if seen.range(index..).next().is_none() {
                        seen.insert(index, self.read(&cluster));
                    }
                }
            }
            sleep(20).await;
        }
    }

    fn seen_at(&self, index: u64) -> u64 {
        self.seen
            .borrow()
            .range(index..)
            .next()
            .map_or(self.latest.get(), |(_, at)| *at)
    }
}

async fn sleep(ms: u64) {
    platform::sleep(Duration::from_millis(ms)).await;
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, node: Id) {
    for id in cluster.members() {
        let _ = cluster.insist(commands::announce_level(id)).await;
    }
    let raise = palyra_state::cluster::RaiseFeatureLevel {
        level: limits::FEATURE_LEVEL,
    };
    let _ = cluster.insist(commands::envelope(Actor::System, raise)).await;
    let clock = Rc::new(Clock::default());
    spawn_local(clock.clone().observe(cluster.clone()));
    let all = (0..SCHEDULES).map(|number| create(cluster, number, node, clock.read(cluster)));
    let mut accounts: BTreeMap<_, _> = join_all(all).await.into_iter().collect();
    let stop = strike(cluster, &clock, &accounts).await;
    cluster.relieve(true);
    let until = clock.read(cluster);
    sleep(CALM_MS).await;

    let states = run::final_states(cluster).await;
    clock.read(cluster);
    let mut problems = oracle::agreement(&states);
    problems.extend(
        cluster
            .world
            .panics()
            .iter()
            .map(|panic| format!("panic: {panic}")),
    );
    if let Some((_, state)) = states.first() {
        enter(cluster, state, &clock, &mut accounts);
        for (name, account) in &accounts {
            let found = account.check(&stop, until).into_iter();
            problems.extend(found.map(|(check, what)| format!("{check}: {name}: {what}")));
        }
        CHECKS.iter().for_each(|check| cluster.world.reach(check));
    }
    for problem in problems {
        cluster.problem(problem);
    }
}

async fn create(cluster: &Cluster, number: u64, device_id: Id, wall_ms: u64) -> (String, Account) {
    let (name, every) = (format!("s{number}"), 1_000 * chance::between(10, 60));
    let first = (wall_ms / every + 1) * every;
    let job = dispatch::Submit {
        device_id,
        capability: commands::ONCE.to_owned(),
        timeout_ms: chance::between(1_000, 25_000),
        ..Default::default()
    };
    let spec = Spec {
        rhythm: format!("@every {}s", every / 1_000),
        zone: "UTC".to_owned(),
        overlap: (number % 3) as i32,
        start_within: if chance::percent(20) { 30_000 } else { limits::HOUR },
        pause_after: 0,
        target: Some(Target::Job(job)),
        rollout: None,
        task: None,
    };
    let set = Set {
        name: name.clone(),
        spec,
        wall_ms,
        next_at: first,
        ..Set::default()
    };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), set))
        .await;
    (
        name,
        Account {
            first,
            every,
            entries: Vec::new(),
        },
    )
}

/// Injects the workload's faults. Returns the time range in which no replica ran.
async fn strike(cluster: &Rc<Cluster>, clock: &Clock, accounts: &BTreeMap<String, Account>) -> Range<u64> {
    let (world, mut stop, mut shift) = (cluster.world, 0..0, 0);
    let set_clocks = |ms| cluster.members().into_iter().for_each(|id| world.skew(id, ms));
    let (stop_at, jump_at) = (chance::between(5, 15), chance::between(20, 30));
    for round in 0..LEADER_CHANGES {
        if round == stop_at {
            world.struck(Kind::PowerAll);
            for id in cluster.members() {
                cluster.kill(id, true);
            }
            stop.start = clock.read(cluster) + 1;
            sleep(STOP_MS).await;
            stop.end = clock.read(cluster);
            cluster.start_all().await;
        } else if round == jump_at {
            shift = JUMP_MS;
            clock.shift.set(shift);
        } else if round == jump_at + 3 {
            shift = 0;
        } else if round == jump_at + 6 {
            // Update the expected clock only now, because replicas extrapolate the old time for a few seconds.
            clock.read(cluster);
            clock.shift.set(0);
        }
        set_clocks(shift);
        let (victim, ms) = (
            cluster.any_member(),
            chance::below(240_000).cast_signed() - 120_000,
        );
        world.note(format_args!("skew all {shift} ms, r{victim} {ms} ms"));
        world.struck(Kind::Skew);
        world.skew(victim, ms);
        sleep(chance::between(500, 1_500)).await;
        if depose(cluster).await.is_none() {
            cluster.problem("healed, but no other replica leads".into());
            break;
        }
        // Reset the clocks and wait, so that no single clock measurement sees two wrong clocks at once.
        set_clocks(shift);
        sleep(1_100).await;
        repeat_firing(cluster, accounts).await;
    }
    stop
}

/// Waits for a leader other than `old`.
async fn leader(cluster: &Cluster, old: u64) -> Option<u64> {
    for _ in 0..1_200 {
        if let Some(id) = cluster
            .leaders()
            .iter()
            .map(|(life, _)| life.replica())
            .find(|id| *id != old)
        {
            return Some(id);
        }
        sleep(50).await;
    }
    None
}

/// Kills or isolates the leader until another replica is elected.
async fn depose(cluster: &Rc<Cluster>) -> Option<u64> {
    let old = leader(cluster, 0).await?;
    let kind = [Kind::Kill, Kind::Power, Kind::IsolateLeader][chance::below(3) as usize];
    cluster.world.struck(kind);
    match kind {
        Kind::IsolateLeader => nemesis::isolate(cluster, old, 2),
        _ => cluster.kill(old, kind == Kind::Power),
    }
    let new = leader(cluster, old).await;
    cluster.relieve(false);
    cluster.start_all().await;
    new
}

/// Proposes a schedule's last firing again, as a leader with a stale view would.
async fn repeat_firing(cluster: &Cluster, accounts: &BTreeMap<String, Account>) {
    let (at, name) = (cluster.any_member(), format!("s{}", chance::below(SCHEDULES)));
    let Account { first, every, .. } = accounts[&name];
    let found = cluster
        .look(at, move |view| schedules::schedule(view, &name))
        .await;
    let Some(it) = found.flatten().filter(|it| it.settled_at >= first) else {
        return;
    };
    let firing = Firing {
        name: it.name,
        revision: it.revision,
        settled_at: it.settled_at - every,
        occurrence: it.settled_at,
        next_at: it.next_at,
        ..Firing::default()
    };
    let fire = Fire {
        wall_ms: it.settled_at,
        firings: vec![firing],
    };
    if cluster
        .propose(at, commands::envelope(Actor::System, fire))
        .await
        .is_ok()
    {
        cluster.world.reach("firing-repeated");
    }
}

/// Adds the journalled and waiting occurrences to `accounts`, and checks the firings against the submitted jobs.
fn enter(cluster: &Cluster, state: &MemRead, clock: &Clock, accounts: &mut BTreeMap<String, Account>) {
    let (mut jobs, mut fired) = (Vec::new(), Vec::new());
    let mut add = |name: &str, path: &str, entry: Entry| {
        (0..entry.count).for_each(|_| cluster.world.reach(path));
        if let Some(account) = accounts.get_mut(name) {
            account.entries.push(entry);
        }
    };
    for row in history::journal(state) {
        let number = |key| row.detail(key).parse().unwrap_or(0);
        let entry = |count, fate| Entry {
            slot: number("slot"),
            count,
            fate,
            seen_at: clock.seen_at(row.index),
        };
        match row.action.as_str() {
            "dispatch.submitted" => jobs.push((row.index, row.subject.clone())),
            "schedule.queued" => cluster.world.reach("slot-queued"),
            "schedule.fired" => {
                fired.push((row.index, row.detail("work").to_owned()));
                add(&row.subject, "slot-fired", entry(1, Fate::Fired));
            }
            "schedule.skipped" => {
                let fate = Fate::Skipped(row.detail("reason").to_owned());
                add(&row.subject, "slot-skipped", entry(number("count"), fate));
            }
            _ => {}
        }
    }
    for it in schedules::schedules(state, "", usize::MAX) {
        for waiting in it.waiting {
            let entry = Entry {
                slot: waiting.at,
                count: 1,
                fate: Fate::Waiting,
                seen_at: clock.latest.get(),
            };
            add(&it.name, "slot-waiting", entry);
        }
    }
    if jobs != fired {
        let (jobs, fired) = (jobs.len(), fired.len());
        cluster.problem(format!(
            "schedule.once: the {jobs} jobs are not those of the {fired} firings"
        ));
    }
}
