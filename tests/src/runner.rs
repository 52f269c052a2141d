//! Runs tests one after the other on a cluster, each with its time, and ends the cluster whatever happens. Several
//! clusters may share the tests: mostly these wait.
//!
//! The standard harness runs tests on several threads and never drops what they share; a cluster of real
//! processes needs the opposite.

use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::LocalBoxFuture;

use crate::cluster::Cluster;

/// No test may take longer.
const LIMIT: Duration = Duration::from_secs(90);

/// Names the folder in which clusters that share the tests claim theirs.
const CLAIMS: &str = "PALYRA_TESTS_CLAIMS";

/// A test: its name, and what it does with the cluster.
pub type Test = (
    &'static str,
    for<'a> fn(&'a mut Cluster) -> LocalBoxFuture<'a, ()>,
);

/// Has so many copies of this program run the tests, each with a cluster of its own. Words on the command line are for
/// one cluster alone: see [`run`], also for the exit code.
#[must_use]
pub fn share(tests: &[Test], clusters: usize) -> i32 {
    if std::env::args().len() > 1 || std::env::var_os(CLAIMS).is_some() {
        return run(tests);
    }
    let claims = tempfile::tempdir().unwrap();
    let this = std::env::current_exe().unwrap();
    let copies: Vec<_> = (0..clusters)
        .map(|_| Command::new(&this).env(CLAIMS, claims.path()).spawn().unwrap())
        .collect();
    let codes = copies
        .into_iter()
        .map(|mut copy| copy.wait().unwrap().code().unwrap_or(101));
    // All are waited for, whatever the first one says.
    codes.fold(0, i32::max)
}

/// Whether no other cluster has begun this test.
fn is_ours(name: &str) -> bool {
    std::env::var_os(CLAIMS).is_none_or(|claims| File::create_new(Path::new(&claims).join(name)).is_ok())
}

/// Runs those whose name contains one of the words on the command line, all without words, in order. Answers
/// the exit code: 0 when each passed, 2 when a word matches no test, 101 otherwise. `--list` prints the names;
/// `--ignored` runs none.
#[must_use]
pub fn run(tests: &[Test]) -> i32 {
    run_named(tests, &std::env::args().skip(1).collect::<Vec<_>>())
}

fn run_named(tests: &[Test], arguments: &[String]) -> i32 {
    if arguments.iter().any(|argument| argument == "--list") {
        for (name, _) in tests {
            println!("{name}: test");
        }
        return 0;
    }
    if arguments.iter().any(|argument| argument == "--ignored") {
        return 0;
    }
    let words: Vec<&String> = arguments
        .iter()
        .filter(|argument| !argument.starts_with('-'))
        .collect();
    let chosen: Vec<&Test> = tests
        .iter()
        .filter(|(name, _)| words.is_empty() || words.iter().any(|word| name.contains(word.as_str())))
        .collect();
    if let Some(word) = words
        .iter()
        .find(|word| !tests.iter().any(|(name, _)| name.contains(word.as_str())))
    {
        println!("no end-to-end test has {word:?} in its name; --list prints the names");
        return 2;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let begun = Instant::now();
    let mut cluster = Cluster::bootstrap(3);
    println!(
        "a cluster of three was born in {} ms",
        begun.elapsed().as_millis()
    );
    let (mut failed, mut held_count) = (Vec::new(), 0);
    for (name, test) in chosen.iter().filter(|(name, _)| is_ours(name)) {
        let begun = Instant::now();
        let outcome = runtime.block_on(async {
            tokio::time::timeout(LIMIT, AssertUnwindSafe(test(&mut cluster)).catch_unwind()).await
        });
        let held = matches!(outcome, Ok(Ok(())));
        println!(
            "test {name} ... {} ({} ms)",
            if held { "ok" } else { "FAILED" },
            begun.elapsed().as_millis()
        );
        if held {
            held_count += 1;
        } else {
            failed.push(*name);
        }
    }
    println!(
        "{held_count} of {} held in {} s",
        held_count + failed.len(),
        begun.elapsed().as_secs()
    );
    if failed.is_empty() {
        return 0;
    }
    println!(
        "failed: {}; the folder stays: {}",
        failed.join(", "),
        cluster.keep().display()
    );
    101
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_mistyped_test_name_fails() {
        assert_eq!(super::run_named(&[], &["no_such_test".to_owned()]), 2);
    }
}
