//! `palyra-bench deployment`: what a converged deployment costs, and what a revision costs beside a plain rollout.
//!
//! The plain rollout runs while no deployment exists. A deployment examines every node whose facts change, which would
//! otherwise count as a cost of the rollout.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use palyra_client::Client;
use palyra_proto::bundle::v1::GetBundleRequest;
use palyra_proto::deployment::v1 as wire;
use palyra_proto::rollout::v1::{GetRolloutRequest, RolloutSpec, StartRolloutRequest};
use palyra_state::names::INSTALL;
use palyra_testkit::{Cluster, applied, process};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::meter::{self, Costs, Meter};
use super::work::{JOB_TIMEOUT, ROLLOUT_TIMEOUT};
use crate::report::Report;
use crate::sim::fleet::{Fleet, Kind};
use crate::sim::pair::identities;
use crate::{Keep, fleet, say, usage};

/// The most CPU time of a revision, relative to a plain rollout.
const OF_ROLLOUT: f64 = 1.3;
/// The name of the bundle and of its deployment.
const NAME: &str = "bench";

/// Arguments of `palyra-bench deployment`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, default_value = "10000", value_parser = clap::value_parser!(u32).range(4..=50_000))]
    nodes: u32,
    /// Number of rounds, each with a plain rollout and a revision
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=10))]
    rounds: u32,
    /// How long to count the log entries of the idle fleet, without and with the deployment, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    steady: u64,
    /// How long to measure the idle cluster before each measurement, and to keep measuring after it, in seconds. The
    /// default includes the leader's last pass over the nodes of a revision, which may come 15 seconds later
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = clap::value_parser!(u64).range(1..=600))]
    quiet: u64,
    /// Heartbeat interval, in seconds. It is long so that idle sessions do not hide the cost of the work
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = clap::value_parser!(u64).range(1..=600))]
    heartbeat: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let nodes = args.nodes;
    let mut report = Report::new("deployment");
    usage::allow_files(u64::from(nodes))?;
    let cluster = Cluster::temporary(fleet::settings(nodes, Some(args.heartbeat))?).await?;
    push_versions(&cluster, &cluster.dir().join("bundle"), 2 * args.rounds + 1).await?;
    let identities = identities(&cluster, usize::try_from(nodes)?).await?;
    say(&format!("attaching {nodes} nodes"));
    let kind = Kind {
        installs: true,
        ..Kind::over("grpc")
    };
    let fleet = Fleet::start(&cluster, &identities, kind, fleet::ATTACH).await?;
    let client = cluster.client()?;
    install(&client, 1, nodes).await?;
    let before = idle_entries(&client, &args).await?;

    let meter = Meter::new(&cluster, Duration::from_secs(args.quiet));
    let mut sides = [Costs::new("plain rollout", nodes), Costs::new("revision", nodes)];
    for round in 1..=args.rounds {
        if round > 1 {
            let request = wire::DeploymentRequest {
                name: NAME.to_owned(),
                ..Default::default()
            };
            client.remove_deployment(request).await?;
        }
        meter
            .measure(&mut sides[0], install(&client, 2 * round, nodes))
            .await?;
        revise(&client, 2 * round, nodes).await?;
        meter
            .measure(&mut sides[1], revise(&client, 2 * round + 1, nodes))
            .await?;
    }
    let converged = idle_entries(&client, &args).await?;

    report.fact("nodes", nodes);
    report.fact("rounds", args.rounds);
    report.fact("steady_seconds", args.steady);
    report.fact("idle_entries_without_deployment", before);
    report.fact("idle_entries_with_deployment", converged);
    report.promise(
        "a converged deployment causes no log entry",
        converged <= before,
        format!(
            "{converged} entries in {} s, and {before} before the deployment",
            args.steady
        ),
    );
    let [rollout, revision] = meter::summarise(&sides, true, &mut report);
    let text = format!("a revision takes at most {OF_ROLLOUT} times the CPU time of a plain rollout");
    revision.compare(&rollout, "revision_to_rollout", (&text, OF_ROLLOUT), &mut report);
    report.note(super::CPU_NOTE);
    drop(fleet);
    keep.end(cluster).await?;
    Ok(report)
}

/// Packs and pushes the versions from 1 to `last` of a bundle with one setting.
async fn push_versions(cluster: &Cluster, dir: &Path, last: u32) -> Result<()> {
    std::fs::create_dir_all(dir.join("source"))?;
    palyra_testkit::write_file(&dir.join("source/greet"), "#!/bin/sh\n", 0o755)?;
    process::run(
        Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-f", "key"])
            .current_dir(dir),
    )
    .await?;
    for version in 1..=last {
        let manifest = format!(
            "name = '{NAME}'\nversion = {version}\n[settings]\ngreeting.type = 'string'\n\
             [[capability]]\nname = '{NAME}.greet'\nprogram = './greet'\neffect = 'idempotent'\n"
        );
        std::fs::write(dir.join("source/bundle.toml"), manifest)?;
        for words in [
            format!("bundle pack source --key key --out {version}.bundle"),
            format!("bundle push {version}.bundle"),
        ] {
            process::run(cluster.palyra().args(words.split(' ')).current_dir(dir)).await?;
        }
    }
    Ok(())
}

/// Lets earlier work end, and counts the log entries of a period in which nobody asks for anything. The sample of
/// history, which every cluster records once in five minutes, does not count.
async fn idle_entries(client: &Client, args: &Args) -> Result<u64> {
    sleep(Duration::from_secs(args.quiet)).await;
    say(&format!("counting the log entries of {} s", args.steady));
    let entries = async || -> Result<u64> {
        let samples = client.get_history(Default::default()).await?.periods.len();
        Ok(applied(&client.status().await?) - u64::try_from(samples)?)
    };
    let first = entries().await?;
    sleep(Duration::from_secs(args.steady)).await;
    Ok(entries().await?.saturating_sub(first))
}

/// The nodes and the pace of both sides. The waves are the default of a deployment.
fn pace() -> Result<RolloutSpec> {
    Ok(RolloutSpec {
        all: true,
        waves: vec!["1".to_owned(), "25%".to_owned()],
        timeout_ms: u64::try_from(JOB_TIMEOUT.as_millis())?,
        ..Default::default()
    })
}

/// Installs a version with a plain rollout.
async fn install(client: &Client, version: u32, nodes: u32) -> Result<()> {
    let request = GetBundleRequest {
        name: NAME.to_owned(),
        version: version.to_string(),
        ..Default::default()
    };
    let start = StartRolloutRequest {
        spec: Some(RolloutSpec {
            capability: INSTALL.to_owned(),
            input: client
                .get_bundle(request)
                .await?
                .bundle
                .unwrap_or_default()
                .install_input,
            ..pace()?
        }),
        ..Default::default()
    };
    let started = client.start_rollout(start).await?.rollout;
    succeeded(client, &started.unwrap_or_default().id, nodes).await
}

/// Sets a revision with this version and a new setting, and checks that every node becomes current.
async fn revise(client: &Client, version: u32, nodes: u32) -> Result<()> {
    let request = wire::SetDeploymentRequest {
        spec: Some(wire::DeploymentSpec {
            name: NAME.to_owned(),
            bundle: format!("{NAME}@{version}"),
            rollout: Some(pace()?),
            settings: [("greeting".to_owned(), format!("hello {version}"))].into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let set = client.set_deployment(request).await?.deployment;
    succeeded(client, &set.unwrap_or_default().rollout, nodes).await?;
    let request = wire::GetDeploymentRequest {
        name: NAME.to_owned(),
        ..Default::default()
    };
    let info = client
        .get_deployment(request)
        .await?
        .deployment
        .unwrap_or_default();
    ensure!(
        info.state == "complete" && info.nodes.is_some_and(|counts| counts.current == nodes),
        "the deployment has not converged: {info:?}"
    );
    Ok(())
}

/// Waits until a rollout has succeeded on all nodes.
async fn succeeded(client: &Client, id: &str, nodes: u32) -> Result<()> {
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    let mut known_revision = 0;
    loop {
        let wait = GetRolloutRequest {
            rollout: id.to_owned(),
            wait_ms: 5_000,
            known_revision,
            ..Default::default()
        };
        let info = client.get_rollout(wait).await?.rollout.unwrap_or_default();
        let counts = info.targets.unwrap_or_default();
        if counts.succeeded == nodes {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline && info.ended_at_ms == 0 && info.state != "paused",
            "rollout {} is {}: {counts:?}",
            info.name,
            info.state
        );
        known_revision = info.revision;
    }
}
