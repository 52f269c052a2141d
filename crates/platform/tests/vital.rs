//! Tests that a panic in a vital task aborts the process. The test runs its own binary as a child that aborts.
#![allow(clippy::unwrap_used)]

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

/// The environment variable that tells the child process to panic.
const VICTIM: &str = "PALYRA_PLATFORM_VICTIM";

#[tokio::test]
async fn victim() {
    if std::env::var_os(VICTIM).is_none() {
        return;
    }
    let core = palyra_platform::spawn(palyra_platform::vital("the core", async {
        tokio::task::yield_now().await;
        panic!("an index that is not there");
    }));
    // An ordinary task's panic would be returned here, and the process would continue.
    let ended: Result<(), _> = core.await;
    println!("survived: {ended:?}");
}

#[test]
fn panic_in_an_essential_task_aborts_the_process_with_a_message() {
    let victim = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "victim", "--nocapture", "--test-threads=1"])
        .env(VICTIM, "1")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&victim.stderr);
    assert_eq!(victim.status.signal(), Some(6), "{said}");
    assert!(
        said.contains("aborting: the core panicked: an index that is not there"),
        "{said}"
    );
}

#[tokio::test]
async fn essential_task_returns_its_value_if_it_does_not_panic() {
    assert_eq!(palyra_platform::vital("the core", async { 7 }).await, 7);
}
