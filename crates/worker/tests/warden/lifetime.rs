//! Tests that a tool cannot outlive its lease, even if the supervisor or the warden dies or hangs.

use std::io::Read;
use std::process::{Command, ExitCode, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_worker::warden::execute::Exit;
use palyra_worker::warden::spec::{Order, Spec, Term, ahead_ms, boot_ms};
use palyra_worker::warden::supervise::Warden;

use crate::kit::{Lease, program, read, runtime, term, until};

pub(crate) const TESTS: &[crate::Test] = tests![
    tool_is_killed_at_lease_deadline,
    renewal_extends_deadline,
    clock_jump_pauses_tool_until_renewal,
    stop_sends_sigterm_before_sigkill,
    expired_lease_does_not_start,
    tool_dies_with_supervisor,
    deadline_holds_while_supervisor_is_frozen,
    tool_dies_with_warden,
    deadline_holds_while_warden_is_frozen,
];

/// A script that ignores signals and keeps writing the time since boot to `out/beat`.
const BEAT: &str = "trap '' TERM INT HUP; while :; do read up rest < /proc/uptime; echo $up > out/beat.new\n\
                    mv out/beat.new out/beat; done";

/// Returns the time of the test tool's last heartbeat, in milliseconds since boot.
fn last_beat(lease: &Lease) -> u64 {
    let text = read(&lease.out("beat"));
    let (seconds, hundredths) = text.trim().split_once('.').unwrap_or(("0", "0"));
    seconds.parse::<u64>().unwrap_or(0) * 1000 + hundredths.parse::<u64>().unwrap_or(0) * 10
}

fn tool_is_killed_at_lease_deadline() {
    let mut lease = Lease::new(BEAT).ending_in(1500);
    let ended = lease.run();
    assert!(
        matches!(&ended.how, Exit::Killed { why, .. } if why == "deadline") && ended.gone,
        "{ended:?}"
    );
    let (last, end) = (last_beat(&lease), lease.spec.term.kill_at_ms);
    let after = i128::from(last) - i128::from(end);
    println!("  the last sign of life was {} ms before the end", -after);
    assert!(last > 0, "it never ran");
    // The tool must stop within 100 ms of its deadline, because that is the smallest safety margin of a lease.
    assert!(after < 100, "it lived {after} ms beyond its end");
}

fn renewal_extends_deadline() {
    let mut lease = Lease::new("while [ ! -e in/go ]; do :; done; echo 1").ending_in(1000);
    let (renewals, go) = (lease.term.clone(), lease.resources.work().join("in/go"));
    let first = lease.spec.term.kill_at_ms;
    let ended = runtime().block_on(async {
        let steer = async {
            renewals.send_replace(term(60_000));
            while boot_ms() < first + 100 {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            std::fs::write(go, "").unwrap();
        };
        tokio::join!(lease.go(), steer).0
    });
    assert_eq!(ended.how, Exit::Exited(0));
}

fn clock_jump_pauses_tool_until_renewal() {
    let script = "while [ ! -e in/go ]; do read up rest < /proc/uptime; echo $up > out/beat.new\n\
                  mv out/beat.new out/beat; done; echo 1";
    let mut lease = Lease::new(script);
    let (renewals, renew) = (lease.term.clone(), lease.control.renew.clone());
    let (beat, go) = (lease.out("beat"), lease.resources.work().join("in/go"));
    let goes_on = || {
        let before = read(&beat);
        std::thread::sleep(std::time::Duration::from_millis(50));
        read(&beat) != before
    };
    let ended = runtime().block_on(async {
        let steer = async {
            while !beat.exists() {
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
            until("the tool runs", goes_on);
            // Simulate a wall clock that has jumped forward by one second since the renewal.
            renewals.send_replace(Term {
                ahead_max_ms: ahead_ms() - 1_000,
                ..term(60_000)
            });
            renew.notified().await;
            until("the tool waits", || !goes_on());
            renewals.send_replace(term(60_000));
            // Yield, so that the supervisor can forward the renewal.
            while !goes_on() {
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
            std::fs::write(go, "").unwrap();
        };
        tokio::join!(lease.go(), steer).0
    });
    assert_eq!(ended.how, Exit::Exited(0));
}

fn stop_sends_sigterm_before_sigkill() {
    let mut lease =
        Lease::new("trap 'echo \"\\\"ended\\\"\"; exit 0' TERM; echo up >&2; while :; do sleep 0.01; done");
    lease.stop.send_replace(Some("cancelled".to_owned()));
    let ended = lease.run();
    assert!(
        matches!(&ended.how, Exit::Killed { why, message } if why == "stopped" && message == "cancelled"),
        "{ended:?}"
    );
    let mut lease = Lease::new(BEAT);
    lease.stop.send_replace(Some("cancelled".to_owned()));
    assert!(lease.run().gone, "who ignores SIGTERM is killed");
}

fn expired_lease_does_not_start() {
    let mut lease = Lease::new("echo > out/ran").ending_in(0);
    let ended = lease.run();
    assert!(
        matches!(&ended.how, Exit::Refused { code, .. } if code == "lease_over"),
        "{ended:?}"
    );
    assert!(!lease.out("ran").exists());
}

/// The entry point of a child process that acts as a supervisor: starts a warden and waits.
pub(crate) fn supervise(spec: &str) -> ExitCode {
    let spec: Spec = serde_json::from_str(spec).unwrap();
    runtime().block_on(async {
        let mut warden = Warden::start(&program(), &spec).await.unwrap();
        let early = Term {
            kill_at_ms: 0,
            ..spec.term
        };
        warden.tell(Order::Extend(early)).await;
        while warden.event().await.is_some() {}
    });
    ExitCode::SUCCESS
}

struct Supervisor(std::process::Child);

impl Supervisor {
    fn start(lease: &Lease) -> Self {
        let spec = serde_json::to_string(&lease.spec).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["supervise", &spec])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let child = command.spawn().unwrap();
        until("the first beat", || last_beat(lease) > 0);
        Self(child)
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
    }

    /// Kills the supervisor and waits until every process that inherited its stdout has exited.
    fn end(mut self) {
        let _ = self.0.kill();
        self.0.wait().unwrap();
        let mut rest = String::new();
        self.0.stdout.take().unwrap().read_to_string(&mut rest).unwrap();
    }
}

/// Whether the tool has stopped: its heartbeat is unchanged after 50 ms and its cgroups are empty.
fn nothing_runs(lease: &Lease) -> bool {
    let before = last_beat(lease);
    std::thread::sleep(std::time::Duration::from_millis(50));
    before == last_beat(lease) && lease.members().is_empty()
}

fn tool_dies_with_supervisor() {
    let lease = Lease::new(BEAT);
    let supervisor = Supervisor::start(&lease);
    supervisor.signal(Signal::SIGKILL);
    until("the end of the tool", || nothing_runs(&lease));
    supervisor.end();
}

fn deadline_holds_while_supervisor_is_frozen() {
    let lease = Lease::new(BEAT).ending_in(2000);
    let supervisor = Supervisor::start(&lease);
    supervisor.signal(Signal::SIGSTOP);
    until("the end of the lease", || boot_ms() > lease.spec.term.kill_at_ms);
    until("the end of the tool", || nothing_runs(&lease));
    let after = i128::from(last_beat(&lease)) - i128::from(lease.spec.term.kill_at_ms);
    println!("  the last sign of life was {} ms before the end", -after);
    assert!(after < 100, "it lived {after} ms beyond its end");
    supervisor.signal(Signal::SIGCONT);
    supervisor.end();
}

/// Sends a signal to the wardens of this process once the tool of the lease runs.
async fn signal_warden(beat: std::path::PathBuf, signal: Signal) {
    while !beat.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    let own = std::process::id();
    let children = read(std::path::Path::new(&format!("/proc/{own}/task/{own}/children")));
    for pid in children.split_whitespace() {
        let line = read(std::path::Path::new(&format!("/proc/{pid}/cmdline")));
        if line.contains("warden") {
            kill(Pid::from_raw(pid.parse().unwrap()), signal).unwrap();
        }
    }
}

fn deadline_holds_while_warden_is_frozen() {
    let mut lease = Lease::new(BEAT).ending_in(2000);
    let (beat, end) = (lease.out("beat"), lease.spec.term.kill_at_ms);
    let ended = runtime().block_on(async {
        let thaw = async {
            signal_warden(beat.clone(), Signal::SIGSTOP).await;
            while boot_ms() < end + 200 {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            signal_warden(beat, Signal::SIGCONT).await;
        };
        tokio::join!(lease.go(), thaw).0
    });
    assert!(ended.gone, "{ended:?}");
    let after = i128::from(last_beat(&lease)) - i128::from(end);
    assert!(after < 100, "it lived {after} ms beyond its end");
}

fn tool_dies_with_warden() {
    let mut lease = Lease::new(BEAT);
    let ended = runtime().block_on(async {
        let murder = signal_warden(lease.out("beat"), Signal::SIGKILL);
        tokio::join!(lease.go(), murder).0
    });
    assert!(
        ended.how == Exit::Lost && !ended.gone,
        "nobody vouches for it: {ended:?}"
    );
    until("the end of the tool", || nothing_runs(&lease));
    lease.resources.clean().unwrap();
}
