//! Notifications: each event on real processes, the guide's commands, and a real ntfy server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::skip;
use serde_json::Value;

/// A receiver on loopback that keeps the bodies. It answers requests for `/down` with 503 until it is repaired.
pub(crate) struct Hook {
    url: String,
    /// The bodies, and whether `/down` was repaired.
    shared: Arc<Mutex<(Vec<String>, bool)>>,
}

impl Hook {
    pub(crate) fn start() -> Hook {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let hook = Hook {
            url,
            shared: Arc::default(),
        };
        let shared = Arc::clone(&hook.shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = Hook::answer(&stream, &shared);
            }
        });
        hook
    }

    fn answer(mut stream: &TcpStream, shared: &Mutex<(Vec<String>, bool)>) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let length = head
            .iter()
            .find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.ok_or(std::io::ErrorKind::UnexpectedEof)?];
        reader.read_exact(&mut body)?;
        let (bodies, is_repaired) = &mut *shared.lock().unwrap();
        let body = String::from_utf8(body).unwrap();
        let is_down = head[0].contains("/down");
        // A failover repeats a message, with the same body.
        if !is_down && !bodies.contains(&body) {
            bodies.push(body);
        }
        let status = if is_down && !*is_repaired {
            "503 Service Unavailable"
        } else {
            "200 OK"
        };
        write!(
            stream,
            "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        )
    }

    pub(crate) fn subscribe(&self, lab: &Lab, name: &str, options: &str) {
        lab.ok(format!(
            "notify create {name} --url {}/{name} --loopback {options}",
            self.url
        ));
    }

    pub(crate) fn events(&self) -> Vec<Value> {
        let bodies = self.shared.lock().unwrap().0.clone();
        bodies
            .iter()
            .filter_map(|body| serde_json::from_str(body).ok())
            .collect()
    }

    /// Waits for a message of this type that contains `text`, and returns its `data`.
    #[track_caller]
    pub(crate) fn expect(&self, kind: &str, text: &str) -> Value {
        let is_wanted = |event: &Value| event["type"] == kind && event.to_string().contains(text);
        wait_for(&format!("{kind} with {text:?}"), || {
            self.events().iter().any(is_wanted)
        });
        self.events().into_iter().find(is_wanted).unwrap()["data"].take()
    }

    fn kinds(&self) -> Vec<String> {
        self.events()
            .iter()
            .map(|event| event["type"].as_str().unwrap().to_owned())
            .collect()
    }
}

fn lab(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

const AGENT: &str = "node run --capabilities capabilities.toml --transport grpc -l role=till";

fn add_till(lab: &mut Lab, name: &str) {
    let check = r#"[[capability]]
        name = "check"
        program = "/bin/sh"
        args = ["-c", "[ -e fixed ] && echo true"]
        effect = "once""#;
    std::fs::write(lab.path().join("capabilities.toml"), check).unwrap();
    lab.pair(name, AGENT);
    lab.await_job_on(name);
}

/// Stops a node's agent with SIGTERM, so that it is offline at once.
fn switch_off(lab: &Lab, name: &str) {
    lab.ok(format!("node stop --data-dir {name}"));
}

#[test]
fn guide_commands_work_as_written() {
    let (lab, hook) = (lab(1), Hook::start());
    std::fs::write(lab.path().join("hook-url.txt"), format!("{}/\n", hook.url)).unwrap();
    let guide = std::fs::read_to_string("../docs/guides/notifications.md").unwrap();
    let port = lab.port(9, 8).to_string();
    for heading in ["# Notifications", "## Notice a cluster", "## Try it"] {
        let (_, rest) = guide
            .split_once(heading)
            .unwrap()
            .1
            .split_once("```sh\n")
            .unwrap();
        let block = rest.split_once("```").unwrap().0.replace("8099", &port);
        lab.sh(block.replace("hook-url.txt", "hook-url.txt --loopback"))
            .ok();
    }
    lab.run("notify create jobs --url-file hook-url.txt --loopback --on job.failed")
        .exits(0, "add rollout.finished");
    hook.expect("receiver.test", "ops");
    lab.sh("cat messages.jsonl").exits(0, "1 of 1 replicas answer");
}

#[test]
fn events_about_nodes_and_work_name_the_machine() {
    let (mut lab, hook) = (lab(1), Hook::start());
    add_till(&mut lab, "till-1");
    hook.subscribe(
        &lab,
        "ops",
        "--on node,job,schedule,rollout,approval -l role=till --offline-after 1s",
    );
    lab.ok("pairing ticket --name stranger --file stranger.ticket");
    lab.spawn(
        "stranger",
        "palyra node run --data-dir stranger --ticket-file stranger.ticket",
    );
    lab.run("node invoke till-1 check --wait");
    lab.ok("rollout start check --all --name update --yes --no-wait");
    let job = hook.expect("job.failed", "Job check on till-1 failed");
    let page = format!(
        ":{}/console/jobs/{}",
        lab.port(1, 0),
        job["items"][0]["id"].as_str().unwrap()
    );
    assert!(job["url"].as_str().unwrap().ends_with(&page), "{job}");
    lab.ok("schedule create nightly --cron @yearly --node till-1 --capability check --pause-after 1");
    lab.ok("schedule run nightly");
    hook.expect("approval.waiting", "stranger asks to be paired");
    hook.expect("rollout.finished", "failed on till-1");
    hook.expect("schedule.failing", "Schedule nightly was paused");
    lab.sh("touch till-1/fixed; palyra schedule resume nightly; palyra schedule run nightly")
        .ok();
    hook.expect("schedule.recovered", "nightly");

    switch_off(&lab, "till-1");
    lab.ok("rollout start check --all --name waiting --yes --no-wait");
    lab.retry("rollout pause waiting --reason lunch");
    hook.expect("rollout.paused", "lunch");
    hook.expect("node.offline", "till-1 is offline");
    lab.spawn("again", format!("palyra {AGENT} --data-dir till-1"));
    hook.expect("node.online", "till-1 is back online");
}

#[test]
fn node_that_stops_offering_a_capability_is_reported_until_it_is_repaired() {
    let (mut site, hook) = (crate::combined::Site::new(1), Hook::start());
    hook.subscribe(&site, "ops", "");
    site.switch_off("n1");
    site.sh("rmdir n1-files").ok();
    site.switch_on("n1");
    hook.expect("node.degraded", "file.put");
    site.sh("mkdir n1-files").ok();
    hook.expect("node.repaired", "n1");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn events_about_the_cluster_begin_and_end() {
    let (mut lab, hook) = (lab(1), Hook::start());
    lab.add_worker();
    hook.subscribe(&lab, "ops", "--on '*' --offline-after 5s");
    hook.subscribe(&lab, "down", "--on cluster.alive --alive-every 1s");
    lab.retry("worker quarantine worker --reason 'odd traffic'");
    lab.run("backup schedule --to $PWD/kept")
        .exits(14, "does not exist");
    hook.expect("worker.quarantined", "odd traffic");
    hook.expect("receiver.failing", "503");
    hook.shared.lock().unwrap().1 = true;
    hook.expect("backup.failing", "kept");
    lab.sh("mkdir kept; palyra backup schedule --to $PWD/kept").ok();
    hook.expect("backup.recovered", "newest backup");
    hook.expect("receiver.recovered", "down");
    assert!(
        !hook.kinds().contains(&"certificate.expiring".to_owned()),
        "{:?}",
        hook.events()
    );
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn last_admin_certificate_is_reported_before_it_expires() {
    let (lab, hook) = (lab(1), Hook::start());
    hook.subscribe(&lab, "ops", "--on certificate.expiring");
    // The first use replaces the old certificate. Any later command would renew the new one in time.
    lab.sh("palyra operator renew --ttl 45s; palyra notify ls").ok();
    hook.expect("certificate.expiring", "palyra operator renew");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn lost_leader_is_one_message_and_its_nodes_are_none() {
    let (mut lab, hook) = (lab(3), Hook::start());
    let tills = ["till-1", "till-2", "till-3"];
    tills.iter().for_each(|name| add_till(&mut lab, name));
    let holder = lab.json("node describe till-1")["session_replica"]
        .as_u64()
        .unwrap();
    if lab.json("cluster status")["leader_id"] != holder {
        lab.retry(format!("cluster transfer-leader --to r{holder}"));
    }
    hook.subscribe(&lab, "ops", "--on node.offline,replica.lost --offline-after 1s");
    lab.kill(holder);
    hook.expect("replica.lost", &format!("Replica r{holder} is lost"));
    tills.iter().for_each(|name| lab.await_job_on(name));
    lab.start_replica(holder);
    hook.expect("replica.back", "3 of 3");
    lab.sh("for n in 2 3; do palyra node stop --data-dir till-$n & done; wait")
        .ok();
    hook.expect("node.offline", "By role: till (2)");
    assert_eq!(hook.kinds(), ["replica.lost", "replica.back", "node.offline"]);
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn real_ntfy_server_shows_title_text_and_link() {
    let mut lab = lab(1);
    let prefix = lab
        .sh(r#"echo "${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/ntfy""#)
        .ok();
    let find = format!("PATH=$PATH:'{prefix}/bin' command -v ntfy");
    if lab.sh(&find).code != 0 && std::env::var("PALYRA_INSTALL_TOOLS").is_ok_and(|value| value == "1") {
        lab.sh(format!(
            "micromamba create -q -y -p '{prefix}' -c conda-forge ntfy"
        ));
    }
    if lab.sh(&find).code != 0 {
        return skip("there is no ntfy (conda-forge: ntfy)");
    }
    let (program, address) = (lab.sh(find).ok(), format!("127.0.0.1:{}", lab.port(9, 7)));
    lab.spawn(
        "ntfy",
        format!("'{program}' serve --config /dev/null --listen-http {address}"),
    );
    wait_for("ntfy", || TcpStream::connect(&address).is_ok());
    add_till(&mut lab, "till-1");
    lab.ok("node rename till-1 'pokladna č. 1 =?UTF-8?B?QQ==?= **@all**'");
    let options = "--loopback --format ntfy --offline-after 1s --console-url https://palyra.example";
    lab.ok(format!(
        "notify create phone --url http://{address}/shops {options}"
    ));
    switch_off(&lab, "till-1");
    let poll = || {
        lab.sh(format!(
            "curl -sf --noproxy '*' 'http://{address}/shops/json?poll=1'"
        ))
    };
    wait_for("the message", || !poll().ok().is_empty());
    let message = poll().json();
    assert_eq!(
        message["title"],
        "pokladna č. 1 =?UTF-8?B?QQ==?= **@all** is offline"
    );
    assert_eq!(message["tags"], serde_json::json!(["warning", "node.offline"]));
    assert!(
        message["click"]
            .as_str()
            .unwrap()
            .starts_with("https://palyra.example/console/nodes/")
    );
    assert!(
        message["message"].as_str().unwrap().starts_with("last seen"),
        "{message}"
    );
}
