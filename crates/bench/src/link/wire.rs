//! [`Wire`]: a network namespace for one machine, routed to the replicas through a switch that delays and drops frames.
//!
//! The link carries only IPv4, without ARP, so the switch's counters are the machine's whole traffic.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use palyra_jepsen_switch::frame::HEADER;
use palyra_jepsen_switch::{Rule, Switch, Tap};
use palyra_testkit::process::{command, run};
use tokio::process::Command;

/// Counts the replicas' answers to a new connection: SYN-ACK on TCP, and long headers on QUIC.
const RULES: &str = "add table ip link; add counter ip link handshakes; \
    add chain ip link input { type filter hook input priority 0; }; \
    add rule ip link input tcp flags & (syn | ack) == (syn | ack) counter name handshakes; \
    add rule ip link input meta l4proto udp @th,64,1 1 counter name handshakes";

/// One machine's namespace and its link.
pub(super) struct Wire {
    namespace: String,
    switch: Switch,
    rule: Rule,
}

async fn shell(script: &str) -> Result<String> {
    run(Command::new("sh").args(["-e", "-c", script])).await
}

/// Lets the replicas of [`crate::netns::Net`] reach the machines.
pub(super) async fn route(replicas: u64) -> Result<()> {
    let routes =
        format!("for id in $(seq {replicas}); do ip -n r$id route add 10.78.0.0/16 via 10.77.0.254; done");
    shell(&format!("echo 1 >/proc/sys/net/ipv4/ip_forward; {routes}"))
        .await
        .map(drop)
}

impl Wire {
    /// Creates the namespace of machine `number`. `loss` is the percentage of frames lost in each direction.
    pub(super) async fn lay(number: u8, round_trip: Duration, loss: f64) -> Result<Wire> {
        let (namespace, net) = (format!("m{number}"), format!("10.78.{number}"));
        shell(&format!("ip netns add {namespace}")).await?;
        let switch = Switch::start(number.into())?;
        switch.attach(Tap::here(&namespace)?);
        switch.attach(Tap::open(&Path::new("/run/netns").join(&namespace), "eth0")?);
        let end = |ip: &str, device: &str, own: u8, other: u8| {
            format!(
                "{ip} link set {device} addrgenmode none 2>/dev/null || true\n\
                 {ip} link set {device} address 02:00:00:00:00:0{own} up\n\
                 {ip} addr add {net}.{own}/24 dev {device}\n\
                 {ip} neigh add {net}.{other} lladdr 02:00:00:00:00:0{other} dev {device}\n"
            )
        };
        let inside = format!("ip -n {namespace}");
        let script = format!(
            "{}{}{inside} route add default via {net}.1\nip netns exec {namespace} nft '{RULES}'",
            end("ip", &namespace, 1, 2),
            end(&inside, "eth0", 2, 1)
        );
        shell(&script).await.context("the machine's link can't be made")?;
        let rule = Rule {
            delay: round_trip / 2,
            loss,
            ..Rule::default()
        };
        let wire = Wire {
            namespace,
            switch,
            rule,
        };
        wire.set_signal(true)?;
        Ok(wire)
    }

    /// Restores the link, or drops everything without a sign.
    pub(super) fn set_signal(&self, has_signal: bool) -> Result<()> {
        let rule = || Rule {
            cut: !has_signal,
            ..self.rule
        };
        let set = self.switch.set(0, 1, rule()).and(self.switch.set(1, 0, rule()));
        set.map_err(|why| anyhow!(why))
    }

    /// Builds a command that runs on the machine, without the proxy of the caller's environment.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = command(
            program,
            &["ip", "netns", "exec", &self.namespace].map(str::to_owned),
        );
        for name in ["HTTPS_PROXY", "https_proxy"] {
            command.env_remove(name);
        }
        command
    }

    /// Returns the IP bytes of both directions so far, including lost packets.
    pub(super) fn bytes(&self) -> u64 {
        let total = self.switch.total();
        total.bytes - total.frames * HEADER as u64
    }

    /// Returns how many handshake packets the machine has received.
    pub(super) async fn handshake_packets(&self) -> Result<u64> {
        let listed = run(self
            .command(Path::new("nft"))
            .arg("list counter ip link handshakes"))
        .await?;
        let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
        Ok(words.nth(1).context("nft lists no packets")?.parse()?)
    }
}
