//! Puts replicas in separate network namespaces, joined by a bridge, so that nftables can partition one of them.
//!
//! The program first re-executes itself under `unshare -n -m`. The host's network is never changed, and the kernel
//! removes everything when the process exits.

use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::sync::mpsc;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use palyra_testkit::Network;
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Environment variable that marks the re-executed process inside the namespaces.
const INSIDE: &str = "PALYRA_BENCH_INSIDE";
/// Addresses: the bridge has .254, replica N has .N.
const SUBNET: &str = "10.77.0";

/// Re-executes this program in new namespaces. Returns `Ok` only inside them.
pub(crate) fn enter() -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    ensure!(
        nix::unistd::geteuid().is_root(),
        "`link` and `revoke --partitioned` make network namespaces, which only root may; run this as root"
    );
    for tool in ["unshare", "ip", "nft"] {
        let mut command = std::process::Command::new(tool);
        command
            .arg("--version")
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        ensure!(
            command.status().is_ok(),
            "network namespaces need the program `{tool}`; apt-get install util-linux iproute2 nftables"
        );
    }
    let error = std::process::Command::new("unshare")
        .args(["-n", "-m", "--propagation", "private", "--"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    Err(error).context("unshare does not start")
}

/// A handle to the replicas' network namespaces.
pub(crate) struct Net;

fn name(id: u64) -> String {
    format!("r{id}")
}

impl Net {
    /// Creates a bridge and `count` namespaces connected to it.
    pub(crate) async fn build(count: u64) -> Result<Net> {
        let mut script = String::from("set -e\nip link set lo up\nmkdir -p /run/netns\n");
        // Mount a private /run/netns, so that the host's stays unchanged.
        script += "mount -t tmpfs none /run/netns\n";
        script += &format!(
            "ip link add br0 type bridge\nip addr add {SUBNET}.254/24 dev br0\nip link set br0 up\n"
        );
        for id in 1..=count {
            let ns = name(id);
            script += &format!(
                "ip netns add {ns}\nip link add v{id} type veth peer name eth0 netns {ns}\n\
                 ip link set v{id} master br0 up\nip -n {ns} link set lo up\n\
                 ip -n {ns} addr add {SUBNET}.{id}/24 dev eth0\nip -n {ns} link set eth0 up\n"
            );
        }
        palyra_testkit::process::run(Command::new("sh").args(["-c", &script]))
            .await
            .context("the namespaces can't be made")?;
        Ok(Net)
    }

    /// The replicas' addresses and namespaces.
    pub(crate) const NETWORK: Network = Network::Namespaces(|id| {
        let prefix = ["ip", "netns", "exec", &name(id)].map(str::to_owned);
        (format!("{SUBNET}.{id}"), prefix.into())
    });

    /// Partitions a replica: drops all of its traffic except loopback.
    pub(crate) async fn cut(&self, id: u64) -> Result<()> {
        let chain = |hook: &str, way: &str| {
            format!(
                "chain {hook} {{ type filter hook {hook} priority 0; policy drop; {way} \"lo\" accept; }}"
            )
        };
        let rules = format!(
            "table inet cut {{\n{}\n{}\n}}\n",
            chain("input", "iif"),
            chain("output", "oif")
        );
        nft(id, &rules).await
    }

    /// Removes the replica's partition.
    pub(crate) async fn heal(&self, id: u64) -> Result<()> {
        nft(id, "delete table inet cut").await
    }

    /// Starts a thread with its own runtime inside the replica's network namespace.
    pub(crate) fn inside(&self, id: u64) -> Result<Inside> {
        let path = format!("/run/netns/{}", name(id));
        let namespace = std::fs::File::open(&path).with_context(|| format!("no namespace {path}"))?;
        let (tell, told) = mpsc::channel();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        std::thread::Builder::new()
            .name(format!("inside-{}", name(id)))
            .spawn(move || {
                let entered = setns(&namespace, CloneFlags::CLONE_NEWNET).context("setns");
                let runtime = entered.and_then(|()| {
                    Ok(tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()?)
                });
                match runtime {
                    Ok(runtime) => {
                        let _ = tell.send(Ok(runtime.handle().clone()));
                        runtime.block_on(stopped.cancelled());
                    }
                    Err(error) => drop(tell.send(Err(error))),
                }
            })?;
        let handle = told
            .recv()
            .map_err(|_| anyhow!("the thread inside {path} ended"))??;
        Ok(Inside {
            handle,
            _stop: stop.drop_guard(),
        })
    }
}

/// A single-threaded runtime whose sockets belong to one network namespace.
pub(crate) struct Inside {
    handle: Handle,
    _stop: DropGuard,
}

impl Inside {
    /// Runs a future to completion inside the namespace.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        self.handle
            .spawn(work)
            .await
            .context("a task inside a namespace has panicked")
    }
}

async fn nft(id: u64, rules: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, rules)?;
    let mut command = Command::new("ip");
    command
        .args(["netns", "exec", &name(id), "nft", "-f"])
        .arg(file.path());
    palyra_testkit::process::run(&mut command).await.map(drop)
}
