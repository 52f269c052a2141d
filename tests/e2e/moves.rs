//! Replicas that restart at a different address, one at a time or all at once.
//!
//! The three replicas move between five port ranges, including ranges that another replica used, and finish at their
//! original addresses.

use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_tests::cluster::{Cluster, binary};
use palyra_tests::lab::wait_for;

use crate::faults::caught_up;

/// Configures a stopped replica to use port range `to`, counted from 1.
fn give_place(cluster: &Cluster, id: u64, to: u64) {
    let path = format!("{}/palyrad.toml", cluster.folder(id));
    let text = std::fs::read_to_string(&path).unwrap();
    let port = format!("base_port = {}", cluster.port(to, 0));
    let lines = text.lines().map(|line| match line.starts_with("base_port = ") {
        true => port.as_str(),
        false => line,
    });
    std::fs::write(&path, lines.collect::<Vec<_>>().join("\n")).unwrap();
}

/// Waits until each given replica is reachable at its new port range, and all replicas have caught up.
async fn settled(cluster: &Cluster, places: &[(u64, u64)]) {
    cluster
        .becomes("the new addresses in the log", |status| {
            places.iter().all(|(id, place)| {
                let there = format!("127.0.0.1:{}", cluster.port(*place, 4));
                let mut replicas = status.replicas.iter();
                replicas.any(|replica| replica.id == *id && replica.peer_addr == there && replica.reachable)
            })
        })
        .await;
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_with_new_address_rejoins() {
    let cluster = &mut Cluster::bootstrap(3);
    let leader = cluster.client().status().await.unwrap().leader_id;
    cluster.terminate(leader);
    give_place(cluster, leader, 4);
    cluster.start_replica(leader);
    settled(cluster, &[(leader, 4)]).await;

    // The leader changes while a replica is down, so that replica remembers the wrong leader.
    let leader = cluster.client().status().await.unwrap().leader_id;
    let [away, other] = [1, 2].map(|step| (leader + step - 1) % 3 + 1);
    cluster.terminate(away);
    let _ = cluster
        .palyra(&["cluster", "transfer-leader", "--to", &format!("r{other}")])
        .ok();
    give_place(cluster, away, 5);
    cluster.start_replica(away);
    settled(cluster, &[(away, 5)]).await;

    for id in 1..=3 {
        cluster.terminate(id);
        give_place(cluster, id, id);
        cluster.start_replica(id);
        settled(cluster, &[(id, id)]).await;
    }
}

/// A replica that was started with `--peers`. The cluster's watchdog kills it if the test does not.
struct WithPeers(Child);

impl WithPeers {
    fn start(cluster: &Cluster, id: u64, places: [u64; 2]) -> WithPeers {
        let peers = places.map(|place| format!("127.0.0.1:{}", cluster.port(place, 4)));
        let child = Command::new(binary("palyrad"))
            .args(["run", "--config", &format!("{}/palyrad.toml", cluster.folder(id))])
            .args(["--peers", &peers.join(",")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        std::fs::write(cluster.path().join("told.pid"), child.id().to_string()).unwrap();
        WithPeers(child)
    }

    fn stop(mut self) {
        kill(
            Pid::from_raw(i32::try_from(self.0.id()).unwrap()),
            Signal::SIGTERM,
        )
        .unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for WithPeers {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_can_change_address_with_peers_flag() {
    let cluster = &mut Cluster::bootstrap(3);
    // Replica 3 takes replica 1's address, so a peer that dials replica 1 there gets the wrong certificate.
    for places in [[4, 5, 1], [1, 2, 3]] {
        for id in 1..=3 {
            cluster.terminate(id);
        }
        for (id, place) in (1..).zip(places) {
            give_place(cluster, id, place);
        }
        cluster.start_replica(2);
        cluster.start_replica(3);
        wait_for("advice in the log", || cluster.log(2).contains("--peers"));
        let told = WithPeers::start(cluster, 1, [places[1], places[2]]);
        let all: Vec<(u64, u64)> = (1..).zip(places).collect();
        settled(cluster, &all).await;
        told.stop();
        cluster.start_replica(1);
        caught_up(cluster).await;
    }
}
