//! Runs a three-member etcd cluster ([`Etcd`]) for comparison, with its certificates and clients.
//!
//! All connections use mutual TLS with P-256, like Palyra's. Only the listen and trust settings differ from etcd's
//! defaults. The members exit with this process, even if it is killed.

mod client;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_testkit::process::Watchdog;
use palyra_testkit::replica::free_ports;
use palyra_testkit::{Process, retry, write_file};
use tokio::process::Command;
use tokio::time::Instant;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use super::papers::Papers;
pub(crate) use client::{Client, KeepAlive};

/// Timeout for three new members to elect a leader.
const READY: Duration = Duration::from_secs(60);
const MEMBERS: u16 = 3;

/// A running etcd cluster. Its directory is deleted on drop.
pub(crate) struct Etcd {
    dir: tempfile::TempDir,
    ports: u16,
    members: BTreeMap<u16, Process>,
    version: String,
    _watchdog: Watchdog,
}

impl Etcd {
    /// Starts three new members in a directory under `parent`.
    pub(crate) async fn start(parent: &Path) -> Result<Etcd> {
        let version = version().await?;
        let dir = tempfile::Builder::new().prefix("etcd-").tempdir_in(parent)?;
        make_certificates(dir.path())?;
        let mut etcd = Etcd {
            ports: free_ports(28_000..32_000, 8)?,
            members: BTreeMap::new(),
            version,
            _watchdog: Watchdog::start(dir.path(), false)?,
            dir,
        };
        for member in 1..=MEMBERS {
            etcd.start_member(member)?;
        }
        etcd.ready().await?;
        Ok(etcd)
    }

    /// Returns etcd's version.
    pub(crate) fn version(&self) -> &str {
        &self.version
    }

    fn client_url(&self, member: u16) -> String {
        format!("https://127.0.0.1:{}", self.ports + 2 * member)
    }

    fn peer_url(&self, member: u16) -> String {
        format!("https://127.0.0.1:{}", self.ports + 2 * member + 1)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts or restarts a member.
    pub(crate) fn start_member(&mut self, member: u16) -> Result<()> {
        let cluster: Vec<String> = (1..=MEMBERS)
            .map(|one| format!("m{one}={}", self.peer_url(one)))
            .collect();
        let (client, peer) = (self.client_url(member), self.peer_url(member));
        let mut command = Command::new("etcd");
        command.arg("--name").arg(format!("m{member}"));
        command.arg("--data-dir").arg(self.file(&format!("m{member}")));
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args([
            "--initial-cluster",
            &cluster.join(","),
            "--initial-cluster-state",
            "new",
        ]);
        for prefix in ["--", "--peer-"] {
            command.arg(format!("{prefix}client-cert-auth"));
            for (flag, file) in [
                ("trusted-ca-file", "ca.pem"),
                ("cert-file", "own.pem"),
                ("key-file", "own.key"),
            ] {
                command.arg(format!("{prefix}{flag}")).arg(self.file(file));
            }
        }
        command.args(["--logger", "zap", "--log-level", "warn"]);
        let process = Process::spawn(&mut command, &self.file(&format!("m{member}.log")))?;
        process.write_pid(self.dir.path(), &format!("m{member}"))?;
        self.members.insert(member, process);
        Ok(())
    }

    /// Process ids of the members that run.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.values().map(|member| member.pid).collect()
    }

    /// Kills a member with SIGKILL. Returns the time of the kill.
    pub(crate) async fn kill(&mut self, member: u16) -> Result<Instant> {
        let process = self.members.remove(&member);
        process.context("the member does not run")?.kill().await
    }

    /// Returns the current leader.
    pub(crate) async fn leader(&self) -> Result<u16> {
        for &member in self.members.keys() {
            let (own, leader) = self.client(member).await?.ids().await?;
            if own == leader {
                return Ok(member);
            }
        }
        bail!("no member of etcd leads")
    }

    /// Transfers leadership to another member.
    pub(crate) async fn move_leader(&self, from: u16, to: u16) -> Result<()> {
        let (id, _) = self.client(to).await?.ids().await?;
        self.client(from).await?.move_leader(id).await
    }

    /// Waits until every member accepts writes.
    pub(crate) async fn ready(&self) -> Result<()> {
        for member in 1..=MEMBERS {
            let log = self.file(&format!("m{member}.log"));
            let put = retry(READY, Duration::from_millis(100), || self.try_put(member)).await;
            put.with_context(|| format!("etcd accepts no writes (see {})", log.display()))?;
        }
        Ok(())
    }

    async fn try_put(&self, member: u16) -> Result<()> {
        self.client(member)
            .await?
            .put("ready".to_owned(), String::new())
            .await
    }

    /// Opens a new connection to member `number`. Numbers above 3 wrap around.
    pub(crate) async fn client(&self, number: u16) -> Result<Client> {
        let member = number.saturating_sub(1) % MEMBERS + 1;
        let read = |name: &str| std::fs::read(self.file(name));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.pem")?))
            .identity(Identity::from_pem(read("own.pem")?, read("own.key")?));
        let endpoint = Channel::from_shared(self.client_url(member))?.tls_config(tls)?;
        let channel = endpoint.timeout(Duration::from_secs(15)).connect().await?;
        Ok(Client(tonic::client::Grpc::new(channel)))
    }

    /// Kills all members.
    pub(crate) async fn stop(mut self) -> Result<()> {
        for member in self.members.values_mut() {
            member.kill().await?;
        }
        Ok(())
    }
}

async fn version() -> Result<String> {
    let output = Command::new("etcd").arg("--version").output().await.context(
        "etcd does not start: install it (Debian's package etcd-server), or leave out --against etcd",
    )?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = said.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    Ok(version.unwrap_or("of an unknown version").to_owned())
}

fn make_certificates(dir: &Path) -> Result<()> {
    let papers = Papers::make()?;
    std::fs::write(dir.join("ca.pem"), papers.authority)?;
    std::fs::write(dir.join("own.pem"), papers.own)?;
    write_file(&dir.join("own.key"), &papers.key, 0o600)
}
