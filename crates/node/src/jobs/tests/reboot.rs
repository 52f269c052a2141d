//! Tests jobs that reboot the machine. A file stands in for the kernel's boot id.

use super::*;

/// Starts a job whose capability declares that it reboots.
fn started(script: &str, more: &str) -> Bench {
    let mut bench = bench(&entry("reboot", script, &format!("reboots = true\n{more}")));
    std::fs::write(bench.dir.path().join("boot_id"), "first\n").unwrap();
    bench.jobs.attached(7);
    bench.jobs.assign(assignment("A", "reboot"));
    bench
}

/// Handles events until the job only waits for the reboot.
async fn until_rebooting(bench: &mut Bench) {
    while bench.jobs.is_busy() {
        let event = bench.events.recv().await.unwrap();
        assert!(!matches!(event, Event::Finished(_)), "{event:?}");
        bench.jobs.event(event);
    }
    assert_eq!(bench.jobs.held(), ["A"]);
}

/// Stops the agent, starts the next one under this boot id, and returns the result that it reports.
async fn restart(mut bench: Bench, boot_id: &str) -> wire::Result {
    bench.jobs.abort().await;
    std::fs::write(bench.dir.path().join("boot_id"), boot_id).unwrap();
    match bench_in(bench.dir, "").jobs.attached(9).pop() {
        Some(Body::Result(result)) => result,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn reboot_succeeds_only_under_another_boot_id() {
    let cases = [
        ("exit 0", "second\n", "succeeded", ""),
        ("kill -TERM $$", "second\n", "succeeded", ""),
        ("exit 143", "second\n", "succeeded", ""),
        ("exit 0", "\u{feff}first\r\n", "failed", "not_rebooted"),
        ("exit 0", "", "failed", "boot_id_unreadable"),
    ];
    for (script, boot_id, outcome, code) in cases {
        let mut bench = started(script, "");
        until_rebooting(&mut bench).await;
        let result = restart(bench, boot_id).await;
        assert_eq!(
            (&*result.outcome, &*result.error_code),
            (outcome, code),
            "{script}"
        );
    }
}

#[tokio::test]
async fn program_that_the_shutdown_interrupts_succeeds_after_the_reboot() {
    let mut bench = started("echo going down >&2; exec sleep 1000", "");
    assert!(matches!(bench.events.recv().await, Some(Event::Output(_))));
    assert_eq!(
        &restart(bench, "second").await.payload[..],
        br#"{"rebooted":true}"#
    );
}

#[tokio::test]
async fn failure_before_the_reboot_stays_a_failure() {
    for (script, more, code) in [
        ("exit 3", "", "program_failed"),
        ("exit 0", "timeout = '2s'", "not_rebooted"),
    ] {
        let mut bench = started(script, more);
        assert_eq!(result_of(&mut bench).await.error_code, code);
        assert_eq!(restart(bench, "second").await.error_code, code);
    }
}

#[tokio::test]
async fn reboot_is_rejected_before_it_runs_if_the_boot_id_is_unreadable() {
    let mut bench = bench(&entry("reboot", "echo x >> runs", "reboots = true"));
    bench.jobs.assign(assignment("A", "reboot"));
    let result = result_of(&mut bench).await;
    assert_eq!(
        (&*result.outcome, &*result.error_code),
        ("rejected", "boot_id_unreadable")
    );
    assert_eq!(runs(&bench.dir.path().join("runs")), 0);
}

#[test]
fn reboot_is_once_and_has_ten_minutes_by_default() {
    let (file, dir) = (
        entry("reboot", "true", "reboots = true"),
        tempfile::tempdir().unwrap(),
    );
    let path = dir.path().join("caps.toml");
    let load = |text: &str| {
        std::fs::write(&path, text).unwrap();
        capability::load(std::slice::from_ref(&path))
    };
    assert_eq!(
        load(&file).unwrap().pop().unwrap().timeout,
        Duration::from_secs(600)
    );
    let error = load(&file.replace("once", "idempotent")).unwrap_err();
    assert!(
        error.message.contains("must have `effect = \"once\"`"),
        "{}",
        error.message
    );
}
