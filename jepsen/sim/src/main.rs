//! `jepsen-sim` deterministically simulates a whole cluster: one to five replicas with the real state machine, Raft and
//! encodings, on simulated time, disks, network and clocks. A seed always produces the same run.
//!
//! `jepsen-sim --seeds 1..400` runs each seed in its own process, and repeats every fiftieth in a fresh process to
//! check determinism. `jepsen-sim --seed 132 --trace` replays one seed and prints every event. `jepsen-sim --shrink
//! 132` looks for a smaller run that fails in the same way.

mod agents;
mod archive;
mod breaks;
mod bus;
mod case;
mod chance;
mod change;
mod check_names;
mod clients;
mod cluster;
mod commands;
mod connections;
mod deployments;
mod disk;
mod enrol;
mod faults;
mod fork;
mod health;
mod history;
mod judge;
mod keys;
mod late_retry;
mod lease;
mod ledger;
mod line;
mod load;
mod memory;
mod nemesis;
mod notes;
mod notify;
mod oracle;
mod papers;
mod planted;
mod provider;
mod raft;
mod reach;
mod readers;
mod receivers;
mod recorder;
mod replacement;
mod revocation;
mod rollouts;
mod routines;
mod run;
mod runs;
mod schedules;
mod seeds;
mod setup;
mod shrink;
mod spares;
mod tasks;
mod watchers;
mod workers;
mod world;

use std::collections::BTreeSet;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use tokio::task::LocalSet;

use breaks::Break;
use case::Case;
use faults::Kind;
use load::Workload;
use seeds::Many;
use setup::Setup;
use world::World;

/// Runs simulated clusters under faults and checks their behaviour.
///
/// Exit codes: 0 passed, 1 a property was violated or a seed did not replay, 2 a range of 100 or more seeds missed
/// required coverage, 254 usage error, 255 the harness itself failed.
#[derive(Parser)]
#[command(name = "jepsen-sim", version)]
struct Args {
    /// Inclusive range of seeds to run, such as 1..400
    #[arg(long, value_name = "FROM..TO", conflicts_with_all = ["seed", "shrink"])]
    seeds: Option<String>,
    /// One seed to replay
    #[arg(long, value_name = "N", conflicts_with = "shrink")]
    seed: Option<u64>,
    /// Shrink a failing seed: look for a smaller run that fails in the same way
    #[arg(long, value_name = "N")]
    shrink: Option<u64>,
    /// Print every event of the replayed seed
    #[arg(long, requires = "seed", conflicts_with_all = ["seeds", "shrink"])]
    trace: bool,
    /// Virtual duration of the faults, such as 15s or 800ms. Default: chosen by each seed
    #[arg(long, value_name = "TIME", value_parser = case::duration)]
    horizon: Option<Duration>,
    /// Restrict each seed's faults to these kinds, such as kill,power,halves; or none
    #[arg(long, value_name = "FAULTS")]
    only: Option<String>,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Stop at the first seed that fails
    #[arg(long, requires = "seeds", conflicts_with_all = ["seed", "shrink"])]
    first: bool,
    /// The client workload
    #[arg(long, value_name = "NAME", default_value = "mix")]
    workload: Workload,
    /// Add a deliberate defect to the simulated disk or clients; the checks must detect it
    #[arg(long = "break", value_name = "NAME")]
    broken: Option<Break>,
    /// Enable a mutant (a deliberate bug in the product); the checks must detect it. See `jepsen list mutants`
    #[arg(long, value_name = "NAME")]
    planted: Option<String>,
    /// Output format
    #[arg(short, long, value_name = "FORM", default_value = "text")]
    output: Output,
    /// Also write the verdict to this file as JUnit XML
    #[arg(long, value_name = "FILE", requires = "seeds", conflicts_with_all = ["seed", "shrink"])]
    junit: Option<PathBuf>,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Human-readable text, with the verdict on the last line
    Text,
    /// One JSON object
    Json,
}

// Disabled in unit tests, because they run on many threads and call this allocator directly.
#[cfg(not(test))]
#[global_allocator]
static MEMORY: memory::Memory = memory::Memory;

/// Exit code for a usage error.
const USAGE: u8 = 254;
/// Exit code for a failure of the harness itself.
const HARNESS: u8 = 255;

fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => {
            let code = if error.use_stderr() { USAGE } else { 0 };
            // If standard error is closed, there is nowhere to report the failure.
            let _ = error.print();
            return ExitCode::from(code);
        }
    };
    if let Some(code) = planted::plant(args.planted.as_deref()) {
        return code;
    }
    let only = match args.only.as_deref().map(case::kinds).transpose() {
        Ok(only) => only,
        Err(error) => return usage(&format!("--only: {error}")),
    };
    fork::warm_up();
    if matches!(
        args.workload,
        Workload::Schedule | Workload::Notify | Workload::Deployment | Workload::Archive | Workload::Spare
    ) {
        fork::allow_long_seeds();
    }
    let case = |seed| case_of(&args, only.clone(), seed);
    if let Some(seed) = args.seed {
        let started = Instant::now();
        let line = simulate(&case(seed), args.trace);
        let failed = !line.starts_with("ok");
        match args.output {
            Output::Text => println!("{line}"),
            Output::Json => println!("{}", Many::new(&args, &case).alone(seed, line, started)),
        }
        return ExitCode::from(u8::from(failed));
    }
    if let Some(seed) = args.shrink {
        return shrink::run(&case(seed), args.jobs);
    }
    match args.seeds.as_deref().map(range) {
        Some(Some((from, to))) => Many::new(&args, &case).run(from, to),
        Some(None) => usage("--seeds wants FROM..TO, both ends included: --seeds 1..400"),
        None => usage("say --seeds FROM..TO, --seed N or --shrink N"),
    }
}

fn usage(what: &str) -> ExitCode {
    eprintln!("{what}; jepsen-sim --help tells the rest");
    ExitCode::from(USAGE)
}

fn case_of(args: &Args, only: Option<BTreeSet<Kind>>, seed: u64) -> Case {
    Case {
        seed,
        workload: args.workload,
        only,
        horizon: args.horizon,
        broken: args.broken,
    }
}

fn range(text: &str) -> Option<(u64, u64)> {
    let (from, to) = text.split_once("..")?;
    let (from, to) = (from.parse().ok()?, to.trim_start_matches('=').parse().ok()?);
    (from <= to).then_some((from, to))
}

/// Simulates one case in this process and returns its result line.
fn simulate(case: &Case, trace: bool) -> String {
    chance::seed(case.seed);
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return format!("FAIL no runtime: {error}"),
    };
    // Stay inside the runtime until the end, because outside it the simulated clock would show real time.
    let _entered = runtime.enter();
    let setup = Setup::draw(case);
    let world: &'static World = Box::leak(Box::new(World::new(trace, case.broken, &setup)));
    palyra_platform::install(world);
    std::panic::set_hook(Box::new(move |info| world.panicked(info.to_string())));
    // Skip the destructors, because the process is about to exit.
    let (runtime, local) = (ManuallyDrop::new(runtime), ManuallyDrop::new(LocalSet::new()));
    let ran = catch_unwind(AssertUnwindSafe(|| {
        local.block_on(&runtime, run::whole(world, setup, case.workload))
    }));
    let Ok(cluster) = ran else {
        return format!("FAIL the simulation itself panicked: {:?}", world.panics());
    };
    let (ok, fail, info) = if cluster.load.rollouts {
        rollouts::tally(&cluster)
    } else {
        cluster.history.borrow().tally()
    };
    let facts = format!(
        "seed={} digest={:016x} virtual_ms={} ok={ok} fail={fail} info={info} faults={} messages={} reached={}",
        case.seed,
        world.digest(),
        world.elapsed_ms(),
        world.strikes(),
        cluster.bus.messages(),
        world.reached().encode()
    );
    let problems = cluster.problems();
    // The result must be one line, even if a panic message has several.
    match problems.first().map(|first| first.replace('\n', " ")) {
        None => format!("ok {facts}"),
        Some(first) => format!(
            "FAIL {first} ({} problems) checks={} {facts}",
            problems.len(),
            check_names::checks(&problems)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_range_includes_its_first_and_last_seed() {
        assert_eq!(range("1..400"), Some((1, 400)));
        assert_eq!(range("1..=400"), Some((1, 400)));
        assert_eq!(range("5..4"), None);
        assert_eq!(range("5"), None);
    }
}
