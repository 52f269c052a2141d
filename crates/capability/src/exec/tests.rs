//! Tests running and stopping real programs.

use std::path::PathBuf;

use super::*;
use crate::testing::Fifo;

fn sh(script: &str) -> Program {
    let args = vec!["-c".to_owned(), script.to_owned()];
    Program {
        path: PathBuf::from("/bin/sh"),
        args,
        working_dir: None,
        env: vec![],
        data_paths: vec![],
        settings: None,
    }
}

async fn outcome(program: &Program, input: &[u8], limit: Duration) -> Outcome {
    let (_keep, mut stop) = watch::channel(None);
    run(job(program, input, limit), &mut stop, |_| {}).await
}

fn job<'a>(program: &'a Program, input: &'a [u8], limit: Duration) -> Run<'a> {
    Run {
        input,
        deadline: Instant::now() + LONG,
        timeout: limit,
        grace: Duration::from_millis(500),
        max_output: 1000,
        extra_env: &[("PALYRA_DISPATCH_ID", "x")],
        ..Run::of(&crate::reload(), program, Path::new("/"))
    }
}

fn failure(outcome: Outcome) -> (String, String) {
    let Outcome::Failed { code, message, .. } = outcome else {
        panic!("{outcome:?}")
    };
    (code, message)
}

const LONG: Duration = Duration::from_secs(30);

#[tokio::test]
async fn program_reads_json_from_stdin_and_writes_json_to_stdout() {
    let end = outcome(&sh("cat"), b"{\"a\":1}", LONG).await;
    assert_eq!(end, Outcome::Succeeded(b"{\"a\":1}".to_vec()));
    assert_eq!(
        outcome(&sh("echo 5; exec <&-"), &[b' '; 200_000], LONG).await,
        Outcome::Succeeded(b"5".to_vec())
    );
}

#[tokio::test]
async fn failed_program_reports_its_exit_code_and_stderr() {
    let (code, message) = failure(outcome(&sh("echo oh no >&2; exit 3"), b"", LONG).await);
    assert_eq!(code, "program_failed");
    assert!(
        message.contains("exit code 3") && message.contains("oh no"),
        "{message}"
    );
    let (code, message) = failure(outcome(&sh("kill -9 $$"), b"", LONG).await);
    assert!(
        code == "program_failed" && message.contains("signal 9"),
        "{message}"
    );
    let missing = Program {
        path: PathBuf::from("/nowhere"),
        ..sh("")
    };
    let (code, message) = failure(outcome(&missing, b"", LONG).await);
    assert!(
        code == "program_not_started" && message.contains("cannot be found"),
        "{message}"
    );
    let dir = tempfile::tempdir().unwrap();
    let script = crate::testing::script(dir.path(), "script", "echo 1");
    std::fs::write(&script, "#!/bin/sh\r\necho 1\r\n").unwrap();
    let windows = Program {
        path: script,
        ..sh("")
    };
    let (_, message) = failure(outcome(&windows, b"", LONG).await);
    assert!(message.contains("interpreter \"/bin/sh\\r\""), "{message}");
}

#[tokio::test]
async fn job_fails_if_its_output_is_invalid_or_too_large() {
    let (code, message) = failure(outcome(&sh("printf '\"\\377\"'"), b"", LONG).await);
    assert!(
        code == "output_not_json" && message.contains("UTF-8"),
        "{message}"
    );
    let (code, _) = failure(outcome(&sh("while :; do echo 1234567890; done"), b"", LONG).await);
    assert_eq!(code, "output_too_large");
    let (_, message) = failure(outcome(&sh("yes longline | head -c 100000 >&2; exit 1"), b"", LONG).await);
    assert!(message.len() < 3000);
}

#[tokio::test]
async fn hung_program_is_stopped_at_deadline() {
    // The result is the same if the timeout fires before the shell has started.
    let (code, _) = failure(outcome(&sh("exec sleep 1000"), b"", Duration::from_millis(50)).await);
    assert_eq!(code, "timeout");
    let program = sh("exec sleep 1000");
    let mut late = job(&program, b"", LONG);
    late.deadline = Instant::now() + Duration::from_millis(50);
    let (_keep, mut stop) = watch::channel(None);
    let (code, message) = failure(run(late, &mut stop, |_| {}).await);
    assert!(code == "deadline" && message.contains("SIGTERM"), "{message}");
    let (code, _) = failure(outcome(&sh("exit 75"), b"", LONG).await);
    assert_eq!(code, "temporary_failure");
}

#[tokio::test]
async fn program_ignoring_sigterm_is_killed_with_its_children() {
    let mut held = Fifo::new();
    let script = format!(
        "trap '' TERM; exec 3>{}; echo up >&3; sleep 1000 & wait",
        held.path()
    );
    let (cancel, mut stop) = watch::channel(None);
    let program = sh(&script);
    let end = run(job(&program, b"", LONG), &mut stop, |_| {});
    let (end, ()) = tokio::join!(end, async {
        held.opened().await;
        cancel.send_replace(Some(Stop::Cancelled));
    });
    assert!(
        matches!(&end, Outcome::Cancelled { code, message } if code == "stopped" && message.contains("SIGKILL")),
        "{end:?}"
    );
    held.released().await;
}

#[tokio::test]
async fn background_children_are_killed_when_program_exits() {
    let mut held = Fifo::new();
    let script = format!("exec 3>{}; echo up >&3; sleep 1000 & echo true", held.path());
    let end = outcome(&sh(&script), b"", LONG).await;
    assert_eq!(end, Outcome::Succeeded(b"true".to_vec()));
    held.opened().await;
    held.released().await;
}

#[tokio::test]
async fn job_finishes_even_if_a_detached_child_keeps_stdout_open() {
    let mut held = Fifo::new();
    // The script blocks until the test releases it, so its child leaves the process group before the script exits.
    let script = format!(
        "setsid sh -c 'exec 3>{}; echo up >&3; exec sleep 5' & read line <{}; echo true",
        held.path(),
        held.gate()
    );
    let program = sh(&script);
    let end = outcome(&program, b"", LONG);
    let (end, ()) = tokio::join!(end, async {
        held.opened().await;
        held.open_gate().await;
    });
    assert_eq!(end, Outcome::Succeeded(b"true".to_vec()));
}

#[tokio::test]
async fn cancelled_program_receives_sigterm() {
    let (cancel, mut stop) = watch::channel(None);
    let program = sh("sleep 1000");
    let end = run(job(&program, b"", LONG), &mut stop, |_| {
        cancel.send_replace(Some(Stop::Cancelled));
    });
    let end = end.await;
    assert!(
        matches!(&end, Outcome::Cancelled { message, .. } if message.contains("SIGTERM after")),
        "{end:?}"
    );
}

#[tokio::test]
async fn python_writes_no_caches_only_in_a_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let program = Program {
        working_dir: Some(dir.path().to_owned()),
        ..sh("printf ${PYTHONDONTWRITEBYTECODE:-0}")
    };
    for expected in [b"0", b"1"] {
        let end = outcome(&program, b"", LONG).await;
        assert!(
            matches!(&end, Outcome::Succeeded(out) if out == expected),
            "{end:?}"
        );
        std::fs::write(dir.path().join(palyra_bundle::CAPABILITIES_FILE), "").unwrap();
    }
}

#[tokio::test]
async fn job_program_sees_only_the_allowed_environment_variables() {
    let program = Program {
        env: vec!["HOME".to_owned()],
        ..sh("env | cut -d= -f1 | sort | tr '\\n' ' ' | sed 's/.*/\"&\"/'")
    };
    let Outcome::Succeeded(names) = outcome(&program, b"", LONG).await else {
        panic!("failed")
    };
    let names = String::from_utf8(names).unwrap();
    assert!(
        names.contains("HOME") && names.contains("PALYRA_DISPATCH_ID"),
        "{names}"
    );
    assert!(!names.contains("CARGO"), "{names}");
}
