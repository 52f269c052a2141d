//! `jepsen mutants`: tests the harness by enabling deliberate bugs (mutants) in the product, one at a time.
//!
//! Each mutant must be caught by its expected check. Being caught only by another check is reported, but does not count
//! as a kill. Runs without any fault are tested too, and must be rejected for lack of coverage.
//!
//! To add a mutant, put `if palyra_fault::planted("its-name") { … }` with a comment `// Planted: …` in the product, add
//! a row to `table`, and run `jepsen mutants --only its-name`. If it survives, the workload, nemesis or check is too
//! weak.
//!
//! Programs with mutants stay in their own `planted` directory. A harness failure is never counted as a verdict.

mod build;
mod by_test;
mod judge;
mod real;
mod report;
mod sim;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;

pub use judge::{Fate, Judged};
pub use report::list;
pub use table::{Level, Mutant, mutants};

use crate::cli::{Form, Usage, duration};

/// Arguments of `jepsen mutants`.
#[derive(Clone, Debug, Args)]
pub struct MutantsArgs {
    /// Test only these mutants, by id or name, such as M6,flush-before-sync
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<String>,
    /// Test only the mutants of this level. Default: all levels
    #[arg(long, value_enum)]
    pub level: Option<Level>,
    /// Maximum number of seeds for each simulated mutant
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub seeds: u64,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub jobs: u64,
    /// How long one run on real processes lasts
    #[arg(long, default_value = "60s", value_parser = duration)]
    pub time: Duration,
    /// Maximum number of runs for each mutant on real processes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub tries: u64,
    /// Directory of programs built with `--features planted`. Default: build them
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
}

/// Tests the mutants. Returns exit code 1 if any was not killed by its expected check.
///
/// # Errors
/// [`Usage`] for invalid arguments; any other error is a harness failure.
pub fn main(args: &MutantsArgs) -> Result<u8> {
    let chosen = chosen(args)?;
    let wants = |level: Level| chosen.iter().any(|mutant| mutant.level == level);
    let programs = build::programs(
        args.binary.as_deref(),
        wants(Level::Sim),
        wants(Level::Real),
        wants(Level::Proxy),
    )?;
    let bundles = wants(Level::Bundle).then(|| build::bundle_tests(args.binary.as_deref()));
    let bundles = bundles.transpose()?;
    let e2e = wants(Level::E2e).then(|| build::e2e_tests(args.binary.as_deref()));
    let e2e = e2e.transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut judged = Vec::new();
    for mutant in &chosen {
        report::begin(args.output, mutant);
        let one = match mutant.level {
            Level::Sim => runtime.block_on(sim::run(mutant, &programs, args))?,
            Level::Real => runtime.block_on(real::run(mutant, &programs, args))?,
            Level::Proxy => by_test::run(mutant, programs.proxy.as_deref())?,
            Level::E2e => by_test::run(mutant, e2e.as_deref())?,
            Level::Bundle => {
                let is_crash = mutant.checks.iter().any(|check| check.starts_with("crashes."));
                let name = if is_crash { "install" } else { "bundle" };
                by_test::run(mutant, bundles.as_ref().map(|dir| dir.join(name)).as_deref())?
            }
        };
        report::one(args.output, &one);
        judged.push(one);
    }
    report::all(args.output, &judged)?;
    Ok(u8::from(!judged.iter().all(Judged::is_killed)))
}

/// Returns the requested mutants, in the order of the mutant table.
fn chosen(args: &MutantsArgs) -> Result<Vec<Mutant>> {
    let known = |word: &String| mutants().any(|mutant| mutant.is(word));
    if let Some(word) = args.only.iter().find(|word| !known(word)) {
        return Err(Usage(format!("there is no mutant {word}; see: jepsen list mutants")).into());
    }
    let level = |mutant: &Mutant| args.level.is_none_or(|level| level == mutant.level);
    let named = |mutant: &Mutant| args.only.is_empty() || args.only.iter().any(|word| mutant.is(word));
    let chosen: Vec<Mutant> = mutants()
        .filter(|mutant| level(mutant) && named(mutant))
        .collect();
    ensure!(
        !chosen.is_empty(),
        Usage("none of these mutants is of that level; see: jepsen list mutants".to_owned())
    );
    Ok(chosen)
}
