//! `palyra worker run`: runs this machine as a worker. The worker itself is in `palyra_worker`.
//!
//! The warden (watchdog process) must start before this process has any other thread, because namespaces and Landlock
//! apply only to the thread that sets them up.

use std::path::PathBuf;

use clap::Args;
use palyra_agent::agent;
use palyra_node::DataDir;
use palyra_node::run::WorkerConfig;

use serde::Serialize;

use super::policy;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::{Format, table};

/// The options of `palyra worker run`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    node: agent::Run,
    /// The worker's configuration file. Default: the [worker] table in node.toml, or else as for `palyra worker join`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the digests of this worker's software, and exit. With -o toml, print a worker policy that admits it
    #[arg(long)]
    digests: bool,
}

/// The options of `palyra worker warden`.
#[derive(Debug, Args)]
pub(crate) struct Warden {
    /// Run as the init process (PID 1) of the sandbox
    #[arg(long)]
    pub(crate) init: bool,
    /// Run as this built-in tool, inside the sandbox
    #[arg(long, value_name = "NAME", conflicts_with = "init")]
    pub(crate) builtin: Option<String>,
}

/// The digests that a worker on this machine would attest.
#[derive(Debug, Serialize)]
pub(super) struct DigestsView {
    evidence: String,
    image: String,
    build: String,
    artifact: String,
    supervisor: String,
    tools: Vec<String>,
}

/// Runs the worker until it is stopped.
pub(crate) async fn run(global: &Global, mut run: Run) -> Result {
    run.config = run.config.or_else(|| super::join::joined_with(&run.node.dir()));
    if run.digests {
        return digests(global, &run);
    }
    let file = run.config.map(|path| std::path::absolute(&path).unwrap_or(path));
    agent::run(
        &global.agent(),
        run.node,
        Some(WorkerConfig { file, warden: None }),
        None,
    )
    .await
}

fn digests(global: &Global, run: &Run) -> Result {
    let config = match &run.config {
        Some(file) => palyra_node::worker::read(&run.node.dir(), file)?,
        None => palyra_node::worker::configuration(&DataDir::open(&run.node.dir())?, None)?,
    };
    let (view, policy) = measure(&config)?;
    if global.out().format == Format::Toml {
        return global.out().write(&policy);
    }
    let facts = [
        ("evidence", view.evidence.clone()),
        ("image", view.image.clone()),
        ("build", view.build.clone()),
        ("artifact", view.artifact.clone()),
        ("supervisor", view.supervisor.clone()),
        ("tools", view.tools.join(" ")),
    ];
    global.out().plain(&view, &table::facts(&facts))
}

/// Measures the worker. Returns its digests, and the text of a policy that admits it.
pub(super) fn measure(config: &palyra_worker::config::Config) -> Result<(DigestsView, String)> {
    let measured = palyra_worker::tools::measure(config)?;
    let digests = measured.digests;
    let level = match config.evidence {
        palyra_worker::config::Level::SelfReported => "self-reported",
        palyra_worker::config::Level::Supervisor => "supervisor",
        palyra_worker::config::Level::Hardware => "hardware",
    };
    let view = DigestsView {
        evidence: level.to_owned(),
        image: hex::encode(digests.image),
        build: hex::encode(digests.build),
        artifact: hex::encode(digests.artifact),
        supervisor: digests.supervisor.map(hex::encode).unwrap_or_default(),
        tools: config
            .tools
            .iter()
            .map(|tool| format!("{}@{}", tool.name, tool.authority))
            .collect(),
    };
    let policy = policy::that_admits(&policy::Measured {
        image: &view.image,
        build: &view.build,
        artifact: &view.artifact,
        supervisor: &view.supervisor,
        evidence: &view.evidence,
        tools: &config.tools,
        sdk_protocol: config.sdk_protocol,
        wit_abi: &measured.wit_abi,
        slots: config.slots,
    })?;
    Ok((view, policy))
}
