//! `palyra-bench salt`: the time to run a trivial program on every machine, compared with Salt (`peer`).
//!
//! Both systems run real agents and the same program, and are timed from the start of their CLI to its exit. The run
//! has its own network namespace with only a loopback device, so Salt can reach no other host. It also has its own
//! process namespace, so none of the processes that Salt forks outlives it.

pub(crate) mod footprint;
mod peer;

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_client::Client;
use palyra_proto::rollout::v1::{ListRolloutTargetsRequest, ListRolloutsRequest};
use palyra_testkit::{Cluster, Output, Process, Settings, write_file};
use serde_json::json;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::failover::agent;
use crate::report::Report;
use crate::versus::median;
use crate::{Keep, say};
use peer::Salt;

/// Environment variable that marks the re-executed process inside the namespaces.
const INSIDE: &str = "PALYRA_BENCH_SALT_INSIDE";
/// How many times faster than Salt Palyra must be.
const TIMES_FASTER: f64 = 70.0;
/// The wait before each command, so that the previous system's agents have finished cleaning up.
const PAUSE: Duration = Duration::from_secs(2);
const CAPABILITY: &str = "bench.trivial";
const LABEL: &str = "role=bench";

/// Arguments of `palyra-bench salt`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of agents of each system
    #[arg(long, default_value = "25", value_parser = clap::value_parser!(u32).range(1..=200))]
    agents: u32,
    /// Number of alternating rounds, after one that is not counted
    #[arg(long, default_value = "9", value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("salt");
    let bin = match peer::install().await {
        Ok(bin) => bin,
        Err(error) => {
            report.fact(
                "skipped",
                format!("Salt {} cannot be installed: {error:#}", peer::VERSION),
            );
            return Ok(report);
        }
    };
    enter()?;
    let cluster = Cluster::temporary(Settings::new()).await?;
    let (client, program) = (cluster.client()?, Program::create(cluster.dir())?);
    say(&format!("starting {} agents and as many minions", args.agents));
    let agents = start_agents(&cluster, &client, &program, args.agents).await?;
    let salt = Salt::start(bin, cluster.dir().join("salt"), args.agents, "127.0.0.1", &[]).await?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..=args.rounds {
        let mut invoke = cluster.palyra();
        invoke.args(["node", "invoke", "-l", LABEL, CAPABILITY]);
        let run = program.time(&mut invoke, args.agents).await?;
        check_rollout(&client, &run, args.agents).await?;
        let peer = program
            .time(&mut salt.run_on_all(&program.path), args.agents)
            .await?;
        salt.check(&peer.output, &peer.result)?;
        say(&format!(
            "round {round}: Palyra {:.0} ms, Salt {:.0} ms",
            run.ms, peer.ms
        ));
        if round > 0 {
            let row = vec![
                json!(round),
                json!(run.ms),
                json!(peer.ms),
                json!(peer.ms / run.ms),
            ];
            report.row("rounds", &["round", "palyra_ms", "salt_ms", "times_faster"], row);
            ours.push(run.ms);
            theirs.push(peer.ms);
        }
    }
    let (ours, theirs) = (median(ours), median(theirs));
    report.fact("agents", args.agents);
    report.fact("salt_version", peer::VERSION);
    report.fact("palyra_median_ms", ours);
    report.fact("salt_median_ms", theirs);
    report.fact("times_faster", theirs / ours);
    report.promise(
        &format!("a program runs on all agents at least {TIMES_FASTER} times faster than with Salt"),
        theirs / ours >= TIMES_FASTER,
        format!("{:.1} times", theirs / ours),
    );
    salt.stop().await?;
    drop(agents);
    keep.end(cluster).await?;
    Ok(report)
}

/// Re-executes this program in new namespaces. Returns `Ok` only inside them.
fn enter() -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    // The shell stays as process 1, to collect the processes that Salt orphans.
    let script = "ip link set lo up && \"$@\"; exit $?";
    let error = std::process::Command::new("unshare")
        .args([
            "--map-root-user",
            "--net",
            "--pid",
            "--kill-child",
            "--mount-proc",
        ])
        .args(["sh", "-c", script, "sh"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    Err(error).context("unshare does not start; apt-get install util-linux iproute2")
}

/// The program that both systems run. It logs its execution, and prints a number that changes for each command.
struct Program {
    path: PathBuf,
    number: PathBuf,
    log: PathBuf,
}

/// One timed command.
struct Run {
    ms: f64,
    output: Output,
    /// The program's output on every machine.
    result: String,
}

impl Program {
    fn create(dir: &Path) -> Result<Program> {
        let path = dir.join("trivial");
        let script = "#!/bin/sh\necho >>\"$0.log\"\nread -r number <\"$0.number\"\necho \"$number\"\n";
        write_file(&path, script, 0o755)?;
        Ok(Program {
            number: path.with_extension("number"),
            log: path.with_extension("log"),
            path,
        })
    }

    /// Times a command. Fails unless the program has run exactly `count` times when the command exits.
    async fn time(&self, command: &mut Command, count: u32) -> Result<Run> {
        let result = (100_000_000 + crate::sim::below(900_000_000)).to_string();
        std::fs::write(&self.number, format!("{result}\n"))?;
        std::fs::write(&self.log, "")?;
        sleep(PAUSE).await;
        let began = Instant::now();
        let output = Output::of(command).await?;
        let ms = began.elapsed().as_secs_f64() * 1e3;
        let runs = std::fs::metadata(&self.log)?.len();
        let Output { out, err, .. } = &output;
        ensure!(
            runs == u64::from(count),
            "the program ran {runs} times instead of {count}:\n{out}{err}"
        );
        Ok(Run { ms, output, result })
    }
}

async fn start_agents(
    cluster: &Cluster,
    client: &Client,
    program: &Program,
    count: u32,
) -> Result<Vec<Process>> {
    let path = program.path.display().to_string();
    let capabilities =
        format!("[[capability]]\nname = \"{CAPABILITY}\"\nprogram = {path:?}\neffect = \"once\"\n");
    let mut agents = Vec::new();
    for number in 0..count {
        let name = format!("agent-{number:03}");
        let mut command = agent::command(cluster, client, &name, &capabilities).await?;
        let (process, _) = agent::start(cluster, client, &name, command.args(["--label", LABEL])).await?;
        agents.push(process);
    }
    Ok(agents)
}

/// Fails unless the CLI printed the result and succeeded, and the newest rollout has that result from `count` nodes.
async fn check_rollout(client: &Client, run: &Run, count: u32) -> Result<()> {
    let Output { code, out, err } = &run.output;
    let result = &run.result;
    ensure!(
        *code == 0 && out.contains(result),
        "palyra exited with {code}, expected {result}:\n{out}{err}"
    );
    let rollouts = client
        .list_rollouts(ListRolloutsRequest::default())
        .await?
        .rollouts;
    let request = ListRolloutTargetsRequest {
        rollout: rollouts.first().context("palyra started no rollout")?.id.clone(),
        states: vec!["succeeded".to_owned()],
        ..Default::default()
    };
    let targets = client.list_rollout_targets(request).await?.targets;
    let results = targets.iter().filter_map(|target| target.result.as_ref());
    let right = results
        .filter(|it| it.output.trim_ascii() == result.as_bytes())
        .count();
    ensure!(
        right == usize::try_from(count)?,
        "{right} of {count} nodes returned {result}"
    );
    Ok(())
}
