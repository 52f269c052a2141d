//! Short runs on real processes: one that passes, one that must not, and two in which the harness is killed.
//!
//! They need `palyrad` and `palyra` next to the test binaries or in `PALYRA_BIN`, and the last two need namespaces.
//! Otherwise they report that they were skipped.
#![allow(clippy::unwrap_used)]

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

fn jepsen(store: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command
        .args(["run", "--workload", "registry", "--store"])
        .arg(store)
        .args(arguments);
    command
}

/// Reports a skip directly on stdout, bypassing output capture, so that it is counted.
fn skipped(why: &str) {
    let _ = writeln!(std::io::stdout(), "skipped: jepsen run: {why}");
}

/// Returns whether this machine can run the harness, and reports a skip if not.
fn is_able() -> bool {
    let told = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["doctor", "-o", "json"])
        .output()
        .unwrap();
    if told.status.code() != Some(0) {
        let told = String::from_utf8_lossy(&told.stdout);
        skipped(&format!("jepsen doctor says: {}", told.replace('\n', " ")));
    }
    told.status.code() == Some(0)
}

fn object(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().last().unwrap_or_default();
    serde_json::from_str(line).unwrap_or_else(|_| panic!("{text}{}", String::from_utf8_lossy(&output.stderr)))
}

#[test]
fn register_workload_stays_linearizable_while_replicas_are_killed() {
    if !is_able() {
        return;
    }
    let store = tempfile::tempdir().unwrap();
    let run = |time: &str| {
        let words = ["--nemesis", "kill", "--seed", "11", "--rate", "120", "-o", "json"];
        let output = jepsen(store.path(), &words).args(["--time", time]).output();
        output.unwrap()
    };
    let mut output = run("24s");
    // On a busy machine, too few operations may succeed for a verdict. Retry with more time.
    if output.status.code() == Some(2) {
        output = run("60s");
    }
    let told = object(&output);
    assert_eq!(
        (output.status.code(), &told["valid"]),
        (Some(0), &Value::Bool(true)),
        "{told}"
    );
    for field in ["workload", "nemesis", "seed", "ops", "faults", "checks"] {
        assert!(!told[field].is_null(), "{field}");
    }
    assert!(told["faults"]["installed"].as_u64() >= Some(1));
    let kept = told["store"].as_str().unwrap();
    let again = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["check", kept, "-o", "json"])
        .output()
        .unwrap();
    assert_eq!(
        object(&again)["checks"],
        told["checks"],
        "the same verdict a second time"
    );

    let blind = ["--nemesis", "noop", "--time", "9s", "--seed", "12", "-o", "json"];
    let output = jepsen(store.path(), &blind).output().unwrap();
    let told = object(&output);
    assert_eq!(
        (output.status.code(), &told["valid"]),
        (Some(2), &Value::Null),
        "{told}"
    );
    assert!(told.to_string().contains("nothing shows that noop happened"));
}

#[test]
fn killing_the_harness_leaves_no_processes_or_mounts_behind() {
    let store = tempfile::tempdir().unwrap();
    let run = ["--nemesis", "pause", "--time", "60s", "--seed", "13"];
    ends_with(jepsen(store.path(), &run), store.path(), Signal::SIGKILL);

    let store = tempfile::tempdir().unwrap();
    let file = store.path().join("mine.toml");
    let about = "title = \"t\"\nsource = \"s\"\nstory = \"s\"\nours = \"o\"\n";
    let stage =
        "[[stage]]\nlevel = \"run\"\nworkload = \"registry\"\nnemesis = [\"pause\"]\ntime = \"60s\"\n";
    std::fs::write(&file, format!("{about}{stage}")).unwrap();
    let mut scenario = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    scenario.arg("scenario").arg(&file);
    scenario.arg("--store").arg(store.path());
    ends_with(scenario, store.path(), Signal::SIGTERM);
}

/// Starts a harness with `store`, signals it once the replicas run, and checks that nothing of the run is left.
fn ends_with(mut harness: Command, store: &Path, with: Signal) {
    if !is_able() {
        return;
    }
    let ground = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["doctor", "-o", "json"])
        .output()
        .unwrap();
    let ground = object(&ground)["ground"].clone();
    if ground == "loopback" {
        skipped("this machine allows no namespaces");
        return;
    }
    let mark = store.display().to_string();
    let mut harness = harness
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // Wait until the replicas are running in the inner process's PID namespace.
    let inner = wait_for(|| inner_of(&mark));
    let namespace = std::fs::read_link(format!("/proc/{inner}/ns/pid")).unwrap();
    wait_for(|| (members_of(&namespace) >= 4).then_some(0));
    kill(Pid::from_raw(i32::try_from(harness.id()).unwrap()), with).unwrap();
    harness.wait().unwrap();
    wait_for(|| (members_of(&namespace) == 0).then_some(0));
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(
        !mounts.contains(&mark) && !mounts.contains("jepsen /run"),
        "no mount of it is left here"
    );
}

/// Polls `look` until it returns a value. Panics after two minutes.
fn wait_for(mut look: impl FnMut() -> Option<u32>) -> u32 {
    let until = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < until, "it did not come to be");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn processes() -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Finds the harness's inner process: it has `mark` in its arguments and is in another PID namespace.
fn inner_of(mark: &str) -> Option<u32> {
    let own = std::fs::read_link("/proc/self/ns/pid").unwrap();
    processes().into_iter().find(|pid| {
        let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words = String::from_utf8_lossy(&words).into_owned();
        let namespace = std::fs::read_link(format!("/proc/{pid}/ns/pid"));
        words.contains("jepsen\0run")
            && words.contains(mark)
            && namespace.is_ok_and(|namespace| namespace != own)
    })
}

fn members_of(namespace: &Path) -> usize {
    let of =
        |pid: &u32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|found| found == namespace);
    processes().iter().filter(|pid| of(pid)).count()
}
