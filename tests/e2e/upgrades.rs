//! Upgrades of real agents from the cluster: waves, releases that fail in many ways, and later starts.
//!
//! A test release is a shell script, which usually executes the development build of `palyra-agent`.

use std::os::unix::fs::PermissionsExt as _;

use palyra_tests::cluster::binary;
use palyra_tests::lab::{Lab, Outcome, wait_for};
use palyra_tests::skip;
use serde_json::Value;

/// The version of the installed program.
const INSTALLED: &str = env!("CARGO_PKG_VERSION");
/// The script of a release that works.
const WORKS: &str = r#"exec "$AGENT" "$@""#;
const CRASHES: &str = "echo 'cannot load libtill' >&2; kill -SEGV $$";
const HANGS: &str = "trap '' TERM; while :; do sleep 1; done";
const OPTIONS: &str = "--trusted-keys keys.toml --allow-writable-keys --capabilities own.toml -l role=till";
/// The job `hold` and the check [`HELD_CHECK`] run for as long as the data directory has the file `hold`.
const CAPABILITIES: &str = r#"
[[capability]]
name = "hold"
program = "/bin/sh"
args = ["-c", "echo >>held; while [ -e hold ]; do /bin/sleep 0.1; done; echo true"]
effect = "once"
timeout = "5m"

[[capability]]
name = "restart"
program = "/bin/sh"
args = ["-c", "../installed restart --data-dir . -o json"]
effect = "once"
"#;
const HELD_CHECK: &str = r#"upgrade_timeout = "40s"
upgrade_check = ["/bin/sh", "-c", "echo >>checked; while [ -e hold ]; do sleep 0.1; done; [ ! -e broken ]"]"#;

struct Fleet {
    lab: Lab,
    names: Vec<String>,
}

impl Fleet {
    /// Starts a cluster with `count` agents in the foreground. Returns `None` without `ssh-keygen`.
    fn new(count: usize) -> Option<Fleet> {
        let lab = Lab::new(1);
        if lab.sh("ssh-keygen -q -t ed25519 -N '' -f signer").code != 0 {
            skip("there is no ssh-keygen");
            return None;
        }
        lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
        lab.ok("pairing key create tills --uses 30 --approve --file tills.key");
        let names = (1..=count).map(|number| format!("till-{number}")).collect();
        let mut fleet = Fleet { lab, names };
        let entry = guide("## Let a machine", "toml");
        let key = fleet.lab.sh("cat signer.pub").ok();
        fleet.write(
            "keys.toml",
            &entry.replace("ssh-ed25519 AAAA... releases@example.com", &key),
        );
        fleet.write("own.toml", CAPABILITIES);
        for name in fleet.names.clone() {
            fleet.run(&name);
        }
        fleet.await_versions(&[(INSTALLED, count)]);
        fleet.configure("upgrade_timeout = \"20s\"");
        Some(fleet)
    }

    fn run(&mut self, name: &str) -> u32 {
        let line =
            format!("palyra-agent run --data-dir {name} --name {name} --ticket-file tills.key {OPTIONS}");
        self.lab.spawn(name, line)
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.lab.path().join(file), text).unwrap();
    }

    fn configure(&self, settings: &str) {
        for name in &self.names {
            self.write(&format!("{name}/node.toml"), settings);
        }
    }

    /// Packs and signs `release/palyra-agent`.
    fn pack(&self, version: &str, key: &str) {
        self.write(
            "release/bundle.toml",
            &format!("name = \"palyra-agent\"\nversion = \"{version}\"\n"),
        );
        self.lab.ok(format!(
            "bundle pack release --key {key} --out palyra-agent_{version}.bundle"
        ));
    }

    fn script(&self, script: &str) {
        self.lab.sh("mkdir -p release").ok();
        let agent = binary("palyra-agent");
        self.write(
            "release/palyra-agent",
            &format!("#!/bin/sh\nAGENT='{}'\n{script}\n", agent.display()),
        );
        let executable = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(self.lab.path().join("release/palyra-agent"), executable).unwrap();
    }

    fn push(&self, version: &str) {
        self.pack(version, "signer");
        self.lab.ok(format!("bundle push palyra-agent_{version}.bundle"));
    }

    fn release(&self, version: &str, script: &str) {
        self.script(script);
        self.push(version);
    }

    /// Runs `palyra node upgrade` on all nodes, and cancels the rollout if it pauses.
    fn upgrade(&self, arguments: &str) -> Outcome {
        let outcome = self.lab.run(format!(
            "node upgrade -l role=till {arguments} --soak 0s --name up --yes"
        ));
        self.lab.run("rollout cancel up");
        outcome
    }

    /// Asserts that the rollout pauses after one failed target, for this reason.
    #[track_caller]
    fn fails(&self, arguments: &str, reason: &str) {
        let outcome = self.lab.run(format!(
            "node upgrade -l role=till {arguments} --soak 0s --name up --yes"
        ));
        if self.names.len() > 1 {
            outcome.exits(7, "paused");
            let rest = self.names.len() - 1;
            self.lab
                .run("rollout get up")
                .exits(0, &format!("{rest} pending"));
        }
        self.lab
            .run("rollout results up --state failed -o jsonl")
            .exits(0, reason);
        self.lab.run("rollout cancel up");
    }

    /// Waits until all nodes are online, with this many of each version.
    #[track_caller]
    fn await_versions(&self, wanted: &[(&str, usize)]) {
        self.lab.until("node ls --status online", |list| {
            let nodes = list["items"].as_array().unwrap();
            let count = |version: &str| {
                nodes
                    .iter()
                    .filter(|node| node["agent_version"] == version)
                    .count()
            };
            wanted.iter().all(|(version, wanted)| count(version) == *wanted)
        });
    }

    /// Waits until a file in the first node's data directory has this many lines.
    #[track_caller]
    fn await_lines(&self, file: &str, count: usize) {
        let path = self.lab.path().join("till-1").join(file);
        wait_for(file, || {
            std::fs::read(&path).is_ok_and(|bytes| bytes.len() >= count)
        });
    }

    fn status(&self) -> Value {
        self.lab.json("node status --data-dir till-1")["agent"].take()
    }

    /// A release that crashes and one that cannot connect each stop at the first wave.
    fn bad_releases_stop_at_the_first_wave(&self) {
        let all = [("1.2.0", self.names.len())];
        self.release("1.3.0", CRASHES);
        self.fails(
            "1.3.0",
            "version 1.2.0 runs again*1.3.0 exited (ended by signal 11)*cannot load libtill",
        );
        self.await_versions(&all);
        if self.lab.sh("unshare -rn true").code == 0 {
            self.release("1.4.0", r#"exec unshare -rn "$AGENT" "$@""#);
        } else {
            skip(
                "an agent without a network, because this user cannot make namespaces; a hanging one stands in",
            );
            self.release("1.4.0", HANGS);
        }
        self.configure("upgrade_timeout = \"5s\"");
        // The node is away for longer than the rollout's silence timeout, which must not decide the target.
        self.fails("1.4.0 --silence-timeout 1s", "1.4.0 did not connect within 5s");
        self.await_versions(&all);
        self.configure("upgrade_timeout = \"20s\"");
    }
}

/// The first block of code in this language after a heading of the guide.
fn guide(heading: &str, language: &str) -> String {
    let guide = std::fs::read_to_string("../docs/guides/upgrade-agents.md").unwrap();
    let (_, section) = guide.split_once(heading).unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

#[test]
fn guide_upgrades_three_agents_and_bad_releases_stop() {
    let Some(fleet) = Fleet::new(3) else { return };
    let (lab, pid) = (&fleet.lab, fleet.status()["pid"].take());
    let quick = |heading| guide(heading, "sh").replace("--yes", "--yes --soak 0s --waves 1,100%");
    fleet.script(WORKS);
    fleet.pack("1.2.0", "signer");
    lab.sh(quick("# Upgrade the agents"))
        .exits(0, "till-3*online*1.2.0");
    fleet.await_versions(&[("1.2.0", 3)]);
    assert_eq!(fleet.status()["pid"], pid, "the launcher has left");
    lab.run("node upgrade --all 1.2.0 --dry-run").exits(0, "1m");
    fleet.upgrade("1.2.0").exits(0, r#""changed":false"#);
    fleet.bad_releases_stop_at_the_first_wave();
    let back = guide("## Go back on purpose", "sh").replace("0.4.0", INSTALLED);
    lab.sh(back.replace("--yes", "--yes --soak 0s --waves 100%")).ok();
    fleet.await_versions(&[(INSTALLED, 3)]);
}

#[test]
fn trial_does_not_go_back_to_a_program_that_rejects_the_files() {
    let Some(fleet) = Fleet::new(1) else { return };
    // The fault appears after the old agent's check, which an agent of release 0.3 does not make.
    let file = fleet.lab.path().join("own.toml").display().to_string();
    fleet.release(
        "2",
        &format!("grep -q timeuot {file} || echo 'timeuot = 5' >>{file}\n{WORKS}"),
    );
    fleet.upgrade("2").ok();
    fleet.await_versions(&[("2", 1)]);
    fleet.lab.repeat("doctor", |doctor| doctor.has("E1533"));
}

#[test]
fn agent_is_not_stopped_if_the_installed_program_would_refuse_to_boot() {
    let Some(fleet) = Fleet::new(1) else { return };
    fleet.release("2", WORKS);
    fleet.release("3", WORKS);
    // The installed program checks the files as at a first start, so it stands for one that tolerates no fault.
    fleet.upgrade("2").ok();
    let lab = &fleet.lab;
    lab.sh("echo 'timeuot = 5' >>own.toml; palyra node stop --data-dir till-1")
        .ok();
    lab.sh("PALYRA_AT_BOOT=1 palyra node start --data-dir till-1")
        .ok();
    lab.sh("touch till-1/run/start-with-machine").ok();
    lab.repeat("doctor", |doctor| doctor.has("E1533"));
    fleet.fails("3", "nothing was stopped*the installed version*timeuot");
    lab.ok("node stop --data-dir till-1");
}

#[test]
fn upgrade_stops_no_agent_that_could_not_start_again() {
    let Some(fleet) = Fleet::new(1) else { return };
    let (lab, epoch) = (&fleet.lab, fleet.status()["epoch"].take());
    fleet.release("2", WORKS);
    for (harm, repair, cause) in [
        ("echo 'timeuot = 5' >>own.toml", "sed -i '$d' own.toml", "timeuot"),
        ("mv own.toml moved.toml", "mv moved.toml own.toml", "own.toml"),
        (
            "sed -i.old '1i proxy = \"http://127.0.0.1:9\"' till-1/node.toml",
            "mv till-1/node.toml.old till-1/node.toml",
            "`proxy` in node.toml has changed",
        ),
    ] {
        lab.sh(harm).ok();
        fleet.fails("2", &format!("nothing was stopped*{cause}"));
        lab.sh(repair).ok();
    }
    assert_eq!(fleet.status()["epoch"], epoch);

    // Version 2 stands for an agent that does not know the key `upgrade_check`. `$4` is the directory for `start`.
    let refusal = "echo 'error[N0302]: unknown field `upgrade_check`' >&2; exit 2";
    lab.ok("bundle rm palyra-agent@2");
    let script =
        format!("if [ $2 = start ] && grep -q upgrade_check $4/node.toml; then {refusal}; fi\n{WORKS}");
    fleet.release("2", &script);
    fleet.release("3", WORKS);
    lab.sh("rm tills.key").ok();
    fleet.upgrade("2").ok();
    fleet.upgrade("3").ok();
    fleet.await_versions(&[("3", 1)]);
    fleet.upgrade("2").exits(12, "the node has a newer version");
    fleet.configure(HELD_CHECK);
    fleet.fails("2 --rollback", "N1313*unknown field `upgrade_check`");
    fleet.await_versions(&[("3", 1)]);
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn twenty_agents_upgrade_in_waves_and_survive_bad_releases() {
    let Some(fleet) = Fleet::new(20) else { return };
    fleet.script(WORKS);
    let small = "strip -o real \"$(command -v palyra-agent)\" && [ $(wc -c <real) -lt 48000000 ]";
    if fleet
        .lab
        .sh(format!("{small} && mv real release/palyra-agent"))
        .code
        != 0
    {
        skip("the real program in the bundle, because it is too large; a script executes it");
    }
    fleet.push("1.2.0");
    println!("{}", fleet.upgrade("1.2.0").ok());
    fleet.await_versions(&[("1.2.0", 20)]);
    fleet.bad_releases_stop_at_the_first_wave();
    println!("{}", fleet.lab.ok("node ls"));
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn failed_release_goes_back_with_its_reason() {
    let Some(fleet) = Fleet::new(1) else { return };
    let lab = &fleet.lab;
    fleet.release("2", WORKS);
    fleet.upgrade("2").ok();
    fleet.release("3", r#"exec "$AGENT" "$@" --no-such-option"#);
    fleet.fails("3", "exited (exit code 2)*--no-such-option");
    // The machine type of an ELF file is at offset 18. No emulator is registered for this one.
    let foreign =
        "cp /bin/true release/palyra-agent; printf '\\x4b\\0' | dd of=release/palyra-agent bs=1 seek=18";
    lab.sh(format!("{foreign} conv=notrunc")).ok();
    fleet.push("4");
    fleet.fails("4", "version 4 exited*palyra-agent");
    fleet.configure("upgrade_timeout = \"5s\"");
    fleet.release("5", HANGS);
    fleet.fails("5", "did not connect within 5s");

    // The new version renews the certificate, and then fails the owner's check.
    fleet.configure(HELD_CHECK);
    fleet.release("6", WORKS);
    lab.sh("touch till-1/hold till-1/broken").ok();
    lab.ok("node upgrade --all 6 --soak 0s --name up --yes --no-wait");
    fleet.await_lines("checked", 1);
    lab.ok("device rotate till-1 --wait");
    let renewed = fleet.status()["fingerprint"].take();
    lab.ok("node invoke till-1 echo");
    lab.sh("rm till-1/hold").ok();
    lab.run("rollout get up --wait");
    lab.run("rollout results up -o jsonl")
        .exits(0, "version 6 failed its check: /bin/sh: exit code 1");
    fleet.await_versions(&[("2", 1)]);
    assert_eq!(fleet.status()["fingerprint"], renewed);
    lab.ok("device rotate till-1 --wait");
    assert_eq!(fleet.status()["renewals"], 2);
    assert!(!lab.run("journal tail -o jsonl").has("clone"));

    lab.sh("rm till-1/broken; touch till-1/hold").ok();
    lab.ok("rollout retry up --no-wait");
    fleet.await_lines("checked", 2);
    lab.ok("rollout cancel up");
    fleet.await_versions(&[("2", 1)]);

    fixed_release_waits_for_a_running_job(&fleet);
}

/// The fixed release has a lower version than the bad ones. The file `hold` exists.
fn fixed_release_waits_for_a_running_job(fleet: &Fleet) {
    let lab = &fleet.lab;
    fleet.configure("upgrade_timeout = \"30s\"");
    fleet.release("2.1", WORKS);
    let job = lab.field("node invoke till-1 hold --no-wait", "id");
    fleet.await_lines("held", 1);
    fleet.fails("2.1 --timeout 20s", "raise --timeout");
    fleet.fails("2.1 --timeout 68s", "other jobs left no time");
    lab.ok("node upgrade --all 2.1 --soak 0s --name up --yes --no-wait");
    lab.sh("rm till-1/hold").ok();
    lab.run("rollout get up --wait")
        .exits(0, r#""previous":"2","version":"2.1""#);
    assert_eq!(lab.field(format!("job get {job}"), "state"), "succeeded");
    assert_eq!(lab.sh("ls till-1/upgrades | xargs").ok(), "2 2.1 state.json");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn interrupted_trial_begins_again_at_most_three_times() {
    let Some(mut fleet) = Fleet::new(1) else { return };
    fleet.configure(HELD_CHECK);
    let mut checks = 0;
    for (version, kills) in [("2", 1), ("3", 3)] {
        fleet.release(version, WORKS);
        fleet.write("till-1/hold", "");
        fleet.lab.ok(format!(
            "node upgrade --all {version} --soak 0s --name up --yes --no-wait"
        ));
        for kill in 1..=kills {
            checks += 1;
            fleet.await_lines("checked", checks);
            if kill == 2 {
                fleet
                    .lab
                    .run("node stop --data-dir till-1")
                    .exits(0, "stopped: process");
                wait_for("the launcher", || fleet.lab.exit_code("till-1") == Some(0));
            } else {
                fleet.lab.stop("till-1");
            }
            fleet
                .lab
                .repeat("node status --data-dir till-1", |status| status.code == 7);
            fleet.run("till-1");
        }
        fleet.lab.sh("rm till-1/hold").ok();
        let outcome = fleet.lab.run("rollout get up --wait");
        assert_eq!(outcome.code == 0, kills == 1, "{outcome}");
        checks += 1;
    }
    let results = fleet.lab.run("rollout results up -o jsonl");
    results.exits(
        0,
        "version 2 runs again, because version 3 was interrupted 3 times",
    );
    fleet.await_versions(&[("2", 1)]);
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn later_start_chooses_the_newest_version_that_is_whole() {
    let Some(fleet) = Fleet::new(1) else { return };
    let lab = &fleet.lab;
    let _stop = StopAgent(lab);
    let restart = |program: &str, version: &str| {
        lab.sh(format!("{program} restart --data-dir till-1")).ok();
        fleet.await_versions(&[(version, 1)]);
    };
    restart("palyra node", INSTALLED);
    fleet.release("0.0.9", WORKS);
    fleet.upgrade("0.0.9").exits(12, "the node has a newer version");
    lab.sh("ssh-keygen -q -t ed25519 -N '' -f stranger").ok();
    fleet.pack("9", "stranger");
    lab.ok("bundle push palyra-agent_9.bundle");
    fleet.fails("9", "bundle_refused");
    for version in ["2", "3", "4"] {
        fleet.release(version, WORKS);
        fleet.upgrade(version).ok();
    }
    fleet.fails("2 --rollback", "N1311*is not the kept version (3)");
    fleet.fails(&format!("{INSTALLED} --rollback"), "N1311");
    restart("palyra-agent", "4");
    // A restart from a job goes through the launcher too.
    let epoch = fleet.status()["epoch"].as_u64();
    lab.sh("ln -s \"$(command -v palyra-agent)\" installed").ok();
    lab.ok("node invoke till-1 restart");
    lab.until("node status --data-dir till-1", |now| {
        now["agent"]["epoch"].as_u64() > epoch
    });
    fleet.await_versions(&[("4", 1)]);

    lab.sh("truncate -s 12 till-1/upgrades/4/*/*/palyra-agent").ok();
    restart("palyra-agent", "3");
    lab.sh("cat till-1/logs/agent.log")
        .exits(0, "version 4 cannot start*is damaged");
    fleet.upgrade("4").exits(0, r#""previous":"3","version":"4""#);

    lab.sh("mv keys.toml all.toml; touch keys.toml").ok();
    fleet.fails("3 --rollback", "bundle_refused");
    lab.sh("mv all.toml keys.toml").ok();
    fleet.upgrade("3 --rollback").ok();
    restart("palyra-agent", "3");
    lab.sh("rm till-1/upgrades/3/*/*/palyra-agent").ok();
    restart("palyra-agent", INSTALLED);

    fleet.write("till-1/upgrades/state.json", "{");
    restart("palyra-agent", INSTALLED);
    fleet.fails("4", "state.json*delete*upgrades");
    lab.sh("rm -r till-1/upgrades").ok();
    fleet.upgrade("4").ok();
    restart(&newer_package(lab), &format!("7{}", &INSTALLED[1..]));
    fleet.upgrade("4").exits(12, "the node has a newer version");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn version_that_crashes_at_three_later_starts_is_skipped() {
    let Some(fleet) = Fleet::new(1) else { return };
    let lab = &fleet.lab;
    let _stop = StopAgent(lab);
    let restart = || lab.sh("palyra-agent restart --data-dir till-1");
    let broken = lab.path().join("broken");
    fleet.configure("upgrade_timeout = \"15s\"");
    fleet.release(
        "2",
        &format!("[ ! -e '{}' ] || kill -SEGV $$\n{WORKS}", broken.display()),
    );
    fleet.upgrade("2").ok();
    // Orderly stops do not count, and neither do crashes that a good start follows.
    for _ in 0..2 {
        fleet.write("broken", "");
        (0..2).for_each(|_| assert_ne!(restart().code, 0));
        lab.sh("rm broken").ok();
        restart().ok();
        fleet.await_versions(&[("2", 1)]);
    }
    fleet.write("broken", "");
    (0..3).for_each(|_| assert_ne!(restart().code, 0));
    for _ in 0..2 {
        restart().ok();
        fleet.await_versions(&[(INSTALLED, 1)]);
    }
    lab.sh("cat till-1/logs/agent.log")
        .exits(0, "version 2 cannot start*crashed at 3 starts");
    lab.sh("rm broken").ok();
    fleet.upgrade("2").ok();
    restart().ok();
    fleet.await_versions(&[("2", 1)]);
    fleet.upgrade(INSTALLED).exits(8, "add --rollback");
}

/// Copies `palyra-agent` with a 7 as the first digit of its version, and returns the copy's command.
fn newer_package(lab: &Lab) -> String {
    let mut program = std::fs::read(binary("palyra-agent")).unwrap();
    for at in 0..program.len() {
        if program[at] == INSTALLED.as_bytes()[0] && program[at..].starts_with(INSTALLED.as_bytes()) {
            program[at] = b'7';
        }
    }
    std::fs::write(lab.path().join("newer"), program).unwrap();
    lab.sh("chmod +x newer").ok();
    "./newer".to_owned()
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn worker_refuses_the_upgrade() {
    let Some(mut fleet) = Fleet::new(0) else { return };
    let worker = format!(r#"worker run --config "$REPO/cluster/example/worker.toml" {OPTIONS}"#);
    fleet.lab.pair("worker", &worker);
    fleet.lab.await_job_on("worker");
    fleet.release("2", WORKS);
    fleet.fails("2", "N1310*it is a worker");
}

/// Stops the first node's background agent, which the lab does not know.
struct StopAgent<'a>(&'a Lab);

impl Drop for StopAgent<'_> {
    fn drop(&mut self) {
        self.0.run("node stop --data-dir till-1");
    }
}
