//! Runs a real agent (`palyra node run`) and reads the log in which its programs record each execution.
//!
//! A program logs its dispatch id first, so an interrupted execution is also counted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use palyra_client::Client;
use palyra_proto::node::v1::{GetNodeRequest, NodeInfo};
use palyra_testkit::{Cluster, Process, pairing, retry, write_file};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

/// Timeout for an agent to pair and come online.
const ONLINE: Duration = Duration::from_secs(60);

/// The job's program. It sleeps briefly, so that faults hit some running jobs.
const PROGRAM: &str = "#!/bin/sh\nprintf '%s\\n' \"$PALYRA_DISPATCH_ID\" >>\"$BENCH_LOG\"\nsleep 0.2\ncat\n";

/// The names of the agent's two test capabilities: one runs at most once, the other is idempotent.
pub(super) const CAPABILITIES: [&str; 2] = ["bench.once", "bench.idempotent"];

/// An agent process and its files.
pub(super) struct Machine {
    /// The agent's device id.
    pub(super) device_id: String,
    /// The transport that the agent is configured to use.
    pub(super) transport: &'static str,
    log: PathBuf,
    agent: Process,
}

impl Machine {
    /// Pairs an agent by ticket and waits until it is online.
    pub(super) async fn start(
        cluster: &Cluster,
        client: &Client,
        transport: &'static str,
    ) -> Result<Machine> {
        let name = format!("agent-{transport}");
        let folder = cluster.dir().join(&name);
        let (log, program) = (folder.join("runs"), folder.join("program"));
        std::fs::create_dir_all(&folder)?;
        std::fs::write(&log, "")?;
        write_file(&program, PROGRAM, 0o755)?;
        let mut command = command(cluster, client, &name, &capabilities_of(&program)).await?;
        command.args(["--transport", transport]).env("BENCH_LOG", &log);
        let (agent, node) = start(cluster, client, &name, &mut command).await?;
        Ok(Machine {
            device_id: node.device_id,
            transport,
            log,
            agent,
        })
    }

    /// Fails if the agent has exited.
    pub(super) fn check(&mut self) -> Result<()> {
        check(&mut self.agent)
    }

    /// Returns how many times the program started for each dispatch id.
    pub(super) fn runs(&self) -> Result<BTreeMap<String, u32>> {
        let text =
            std::fs::read_to_string(&self.log).with_context(|| format!("no {}", self.log.display()))?;
        Ok(count(&text))
    }
}

/// Builds the command of an agent with a new ticket. `capabilities` is the text of its capabilities file.
pub(crate) async fn command(
    cluster: &Cluster,
    client: &Client,
    name: &str,
    capabilities: &str,
) -> Result<Command> {
    let dir = cluster.dir().join(name);
    let (file, ticket) = (dir.join("capabilities.toml"), dir.join("ticket"));
    std::fs::create_dir_all(&dir)?;
    std::fs::write(&file, capabilities)?;
    write_file(&ticket, &pairing::mint_ticket(client, "").await?, 0o600)?;
    let mut command = Command::new(&cluster.programs.palyra);
    command.args(["node", "run", "--name", name]);
    command.arg("--data-dir").arg(dir.join("data"));
    command.arg("--ticket-file").arg(ticket);
    command.arg("--capabilities").arg(file);
    Ok(command)
}

/// Starts an agent, approves its pairing request, and waits until it is online.
pub(crate) async fn start(
    cluster: &Cluster,
    client: &Client,
    name: &str,
    command: &mut Command,
) -> Result<(Process, NodeInfo)> {
    let mut agent = cluster.spawn(name, command)?;
    approve(client, name, &mut agent).await?;
    Ok((agent, online(client, name).await?))
}

fn check(agent: &mut Process) -> Result<()> {
    match agent.exited()? {
        Some(status) => bail!("an agent has exited with {status}; see {}", agent.log.display()),
        None => Ok(()),
    }
}

fn count(log: &str) -> BTreeMap<String, u32> {
    let mut runs = BTreeMap::new();
    for line in log.lines().filter(|line| !line.is_empty()) {
        *runs.entry(line.to_owned()).or_default() += 1;
    }
    runs
}

fn capabilities_of(program: &Path) -> String {
    let effects = ["once", "idempotent"];
    let entries = CAPABILITIES.iter().zip(effects).map(|(name, effect)| {
        format!(
            "[[capability]]\nname = \"{name}\"\nprogram = {:?}\ntimeout = \"30s\"\neffect = \"{effect}\"\n\
             concurrency = 32\nenv = [\"BENCH_LOG\"]\n",
            program.display().to_string()
        )
    });
    entries.collect()
}

async fn approve(client: &Client, name: &str, agent: &mut Process) -> Result<()> {
    let until = Instant::now() + ONLINE;
    loop {
        check(agent)?;
        if let Some(request) = pairing::pending_request(client, name).await? {
            return pairing::approve(client, request.id).await;
        }
        ensure!(
            Instant::now() < until,
            "{name} does not ask to be paired; see logs/{name}.log"
        );
        sleep(Duration::from_millis(100)).await;
    }
}

async fn online(client: &Client, name: &str) -> Result<NodeInfo> {
    let online = retry(ONLINE, Duration::from_millis(100), || async {
        let node = node(client, name).await?;
        ensure!(node.status == "online", "it is {}", node.status);
        Ok(node)
    });
    online
        .await
        .with_context(|| format!("{name} does not come online (see logs/{name}.log)"))
}

/// Fetches a node by name or id.
pub(crate) async fn node(client: &Client, name: &str) -> Result<NodeInfo> {
    let request = GetNodeRequest {
        device_id: name.to_owned(),
        ..Default::default()
    };
    let found = client.get_node(request).await?.node;
    found.ok_or_else(|| anyhow!("the answer holds no node {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_executions_are_counted_per_job_id() {
        let runs = count("a\nb\na\n\n");
        assert_eq!((runs["a"], runs["b"], runs.len()), (2, 1, 2));
    }

    #[test]
    fn generated_capabilities_file_contains_program_path_and_effect() {
        let table: toml::Table = capabilities_of(Path::new("/x/pro\"gram")).parse().unwrap();
        let all = table["capability"].as_array().unwrap();
        assert_eq!(all.len(), 2);
        assert_eq!(all[0]["effect"].as_str(), Some("once"));
        assert_eq!(all[1]["program"].as_str(), Some("/x/pro\"gram"));
    }
}
