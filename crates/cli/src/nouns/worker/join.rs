//! `palyra worker join` and `measure`: describe this machine's worker, and offer it to a cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_agent::agent;
use palyra_agent::agent::join::{self, Role};
use palyra_node::DataDir;
use palyra_node::run::WorkerConfig;
use palyra_worker::config::Config;
use palyra_worker::files::write_atomic;
use prost::Message as _;

use super::{policy, run, trust};
use crate::nouns::setup::Description;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;

/// The starter's own tool, which needs no network.
const ECHO: (&str, &str) = ("echo.sh", "#!/bin/sh\n# Returns its parameters.\nexec cat\n");

/// The options of `palyra worker join`.
#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The worker's configuration file. A starter is written if it is missing. Default: the file of the last start,
    /// the [worker] table in node.toml, or worker.toml in the data directory
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The cluster has an egress proxy: the starter uses it, and offers http.fetch and, with Chromium, the browser
    #[arg(long)]
    egress: bool,
    #[command(flatten)]
    mode: join::Mode,
    #[command(flatten)]
    node: agent::Run,
}

/// The options of `palyra worker measure`.
#[derive(Debug, Args)]
pub(crate) struct Measure {
    /// The worker's configuration file. Default: as for `palyra worker join`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    folder: agent::DataDir,
}

/// Prepares and tests the worker, then joins the cluster and runs.
pub(super) async fn join(global: &Global, ask: Join) -> Result {
    ask.mode.require_answer()?;
    let data = DataDir::create(&ask.node.dir())?;
    let file = locate(&data, ask.config)?;
    if let Some(file) = file.as_deref().filter(|file| !file.exists()) {
        write_starter(file, ask.egress)?;
        note(&format!("wrote the starter configuration {}", file.display()));
    }
    let config = palyra_node::worker::configuration(&data, file.as_deref())?;
    let description = describe(&config)?;
    palyra_node::worker::test_sandbox(&data, config)?;
    let own = description.policy.clone().unwrap_or_default();
    let mut network = trust::network(&description, "the cluster's proxies");
    if ask.egress && !description.egress {
        network += "\nto use the cluster's proxy, set egress = true in the configuration";
    }
    let path = file.clone().unwrap_or_else(|| data.dir().join("node.toml"));
    let role = Role {
        noun: "worker",
        facts: vec![
            ("tools", trust::tools(&description, &own)),
            ("network", network),
            ("sandbox", "tested on this machine".to_owned()),
            ("configuration", path.display().to_string()),
        ],
        description: for_pairing(description),
        worker: Some(WorkerConfig { file, warden: None }),
        proxy: None,
    };
    join::run(&global.agent(), ask.node, role, ask.mode).await
}

/// Encodes a description for the pairing request. If the input schemas do not fit, `worker add` asks for them later.
fn for_pairing(mut description: Description) -> Vec<u8> {
    if description.encoded_len() > palyra_pki::keys::MAX_DESCRIPTION {
        description.policy.iter_mut().for_each(policy::remove_schemas);
        description.omits_schemas = true;
    }
    description.encode_to_vec()
}

/// Prints the description of the worker that would start from the files on disk.
pub(super) fn measure(global: &Global, ask: Measure) -> Result {
    let config = match ask.config {
        Some(file) => palyra_node::worker::read(&ask.folder.dir(), &file)?,
        None => {
            let data = DataDir::open(&ask.folder.dir())?;
            palyra_node::worker::configuration(&data, locate(&data, None)?.as_deref())?
        }
    };
    describe(&config)?.print(global)
}

/// The worker's configuration file, which may not exist yet. `None` stands for `[worker]` in `node.toml`.
fn locate(data: &DataDir, given: Option<PathBuf>) -> Result<Option<PathBuf>> {
    Ok(match given.or(palyra_node::remembered(data.dir())?.worker) {
        Some(file) => Some(std::path::absolute(file)?),
        None if data.config()?.worker.is_some() => None,
        None => Some(data.dir().join("worker.toml")),
    })
}

/// The existing file that `join` would use in the data directory `dir`, unless `node.toml` has a `[worker]` table.
pub(super) fn joined_with(dir: &Path) -> Option<PathBuf> {
    let data = DataDir::open(dir).ok()?;
    let has_table = data.config().ok()?.worker.is_some();
    locate(&data, None)
        .ok()?
        .filter(|file| !has_table && file.exists())
}

fn write_starter(file: &Path, egress: bool) -> Result {
    let (name, script) = ECHO;
    let tool = file.with_file_name(name);
    if tool.exists() && std::fs::read(&tool)? != script.as_bytes() {
        let message = format!("the starter configuration would replace {}", tool.display());
        return Err(Failure::usage(
            message,
            "choose another directory: --config DIR/worker.toml",
        ));
    }
    let mut text = format!(
        "# This worker's tools. docs/guides/workers.md describes every setting.\n\
         # After a change, an admin runs: palyra worker upgrade NAME\n\
         slots = 2\negress = {egress}\n\n\
         [[tools]]\nname = \"echo\"\nauthority = \"starter\"\ncommand = [\"./{name}\"]\n"
    );
    if egress {
        text += "\n[[tools]]\nbuiltin = \"http.fetch\"\n";
        if palyra_worker::builtin::has_chromium() {
            text += "\n[[tools]]\nbuiltin = \"browser\"\n";
        }
    }
    write_atomic(&tool, script.as_bytes(), 0o755)?;
    Ok(write_atomic(file, text.as_bytes(), 0o644)?)
}

fn describe(config: &Config) -> Result<Description> {
    let mut policy = policy::parse(&run::measure(config)?.1)?;
    policy.leases_per_worker = config.slots;
    let tools = || config.tools.iter();
    Ok(Description {
        build: policy.builds.concat(),
        policy: Some(policy),
        ports: tools()
            .filter_map(|tool| Some((tool.name.clone(), tool.port?.into())))
            .collect(),
        unfiltered: tools()
            .filter(|tool| !tool.seccomp)
            .map(|tool| tool.name.clone())
            .collect(),
        egress: config.egress.is_on(),
        direct_network: config.allow_network && !config.egress.is_on(),
        omits_schemas: false,
    })
}
