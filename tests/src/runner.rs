//! The test harness of the `e2e` and `released` programs. It runs each [`Test`] in turn and reports its duration.
//!
//! Most tests share one cluster of real processes. The standard harness does not suit them: it runs tests on several
//! threads and never drops shared state, so the processes would be left running.
//!
//! | arguments | effect |
//! |---|---|
//! | none | runs the quick tests |
//! | `NAME...` | runs the quick tests whose names contain one of the words |
//! | `--ignored` | selects the slow tests instead |
//! | `--include-ignored` | selects both kinds |
//! | `--list` | prints the names of all tests |

use std::fs::File;
use std::io::Write;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::LocalBoxFuture;

use crate::cluster::Cluster;

/// Timeout for an asynchronous test. A synchronous test cannot be interrupted, and has timeouts of its own.
const LIMIT: Duration = Duration::from_secs(180);

/// The environment variable that names the directory in which parallel runners claim tests.
const CLAIMS: &str = "PALYRA_TESTS_CLAIMS";

/// The environment variable that tells a parallel runner its number and the number of runners, as `1/4`.
const PART: &str = "PALYRA_TESTS_PART";

/// The name of the running test.
static CURRENT: Mutex<&str> = Mutex::new("");

/// One test. The macro [`tests!`](crate::tests) builds a list of them.
pub struct Test {
    /// The path of the test function, such as `pairing::ticket_pairs_node`.
    pub name: &'static str,
    /// Whether the test runs only with `--ignored` or `--include-ignored`.
    pub is_slow: bool,
    /// The test function.
    pub body: Body,
}

/// A test function.
pub enum Body {
    /// Uses the cluster of three replicas that the tests share.
    Shared(for<'a> fn(&'a mut Cluster) -> LocalBoxFuture<'a, ()>),
    /// Starts its own cluster.
    Own(fn() -> LocalBoxFuture<'static, ()>),
}

/// Builds a `&[Test]` from entries of the form `KIND module::function;`.
///
/// `shared` is an `async fn(&mut Cluster)`, and `shared_sync` the same without `async`. `own` is a `fn()` that starts
/// its own cluster, and `own_async` the same with `async`. `slow` is like `own`, but does not run by default.
#[macro_export]
macro_rules! tests {
    (@shared $test:path) => { $crate::runner::Body::Shared(|cluster| Box::pin($test(cluster))) };
    (@shared_sync $test:path) => { $crate::runner::Body::Shared(|cluster| Box::pin(async { $test(cluster) })) };
    (@own_async $test:path) => { $crate::runner::Body::Own(|| Box::pin($test())) };
    (@own $test:path) => { $crate::runner::Body::Own(|| Box::pin(async { $test() })) };
    (@slow $test:path) => { $crate::tests!(@own $test) };
    (@test $kind:ident $first:ident $(:: $rest:ident)*) => {
        $crate::runner::Test {
            name: concat!(stringify!($first) $(, "::", stringify!($rest))*),
            is_slow: matches!(stringify!($kind).as_bytes(), b"slow"),
            body: $crate::tests!(@$kind $first $(:: $rest)*),
        }
    };
    ($($kind:ident $first:ident $(:: $rest:ident)*;)*) => { &[$($crate::tests!(@test $kind $first $(:: $rest)*)),*] };
}

/// Reports that the running test, or a part of it, cannot run on this machine. `tests/run` counts these lines.
pub fn skip(reason: &str) {
    let name = CURRENT.lock().unwrap();
    let _ = writeln!(std::io::stdout(), "skipped: {name}: {reason}");
}

/// Distributes the tests over `copies` processes of this program, since tests mostly wait. With command-line arguments,
/// runs them in this process instead. Returns the exit code, as [`run`] does.
#[must_use]
pub fn share(tests: &[Test], copies: usize) -> i32 {
    if std::env::args().len() > 1 || std::env::var_os(CLAIMS).is_some() {
        return run(tests);
    }
    let claims = tempfile::tempdir().unwrap();
    let this = std::env::current_exe().unwrap();
    let copies: Vec<_> = (0..copies)
        .map(|copy| {
            let mut command = Command::new(&this);
            command.env(CLAIMS, claims.path());
            command.env(PART, format!("{copy}/{copies}")).spawn().unwrap()
        })
        .collect();
    let codes = copies
        .into_iter()
        .map(|mut copy| copy.wait().unwrap().code().unwrap_or(101));
    // Wait for every copy, even after one has failed.
    codes.fold(0, i32::max)
}

/// Claims the test at `index` for this process. Returns false if it is a parallel runner's.
///
/// Tests that share a cluster are dealt out by index, so that each has the same predecessors in every run. The others
/// go to the first runner that reaches them.
fn claim(index: usize, test: &Test) -> bool {
    let (Some(claims), Ok(part)) = (std::env::var_os(CLAIMS), std::env::var(PART)) else {
        return true;
    };
    let (copy, copies) = part.split_once('/').unwrap();
    match test.body {
        Body::Shared(_) => Ok(index % copies.parse::<usize>().unwrap()) == copy.parse(),
        Body::Own(_) => File::create_new(Path::new(&claims).join(test.name)).is_ok(),
    }
}

/// Returns the tests that the command-line arguments select.
///
/// # Errors
/// The first word that matches no test.
pub fn select(tests: &[Test], arguments: impl Iterator<Item = String>) -> Result<Vec<&Test>, String> {
    let (flags, words): (Vec<_>, Vec<_>) = arguments.partition(|argument| argument.starts_with('-'));
    let has = |flag: &str| flags.iter().any(|given| given == flag);
    let is_unknown = |word: &&String| !tests.iter().any(|test| test.name.contains(*word));
    if let Some(word) = words.iter().find(is_unknown) {
        return Err(word.clone());
    }
    let is_selected = |test: &&Test| {
        let is_named = words.is_empty() || words.iter().any(|word| test.name.contains(word));
        is_named && (has("--include-ignored") || test.is_slow == has("--ignored"))
    };
    Ok(tests.iter().filter(is_selected).collect())
}

/// Runs the selected tests in order. Returns the exit code: 0 if all passed, 2 for an unknown name, 101 for a failure.
#[must_use]
pub fn run(tests: &[Test]) -> i32 {
    if std::env::args().any(|argument| argument == "--list") {
        tests.iter().for_each(|test| println!("{}: test", test.name));
        return 0;
    }
    match select(tests, std::env::args().skip(1)) {
        Ok(selected) => execute(&selected),
        Err(word) => {
            println!("no test has {word:?} in its name; --list prints the names");
            2
        }
    }
}

fn execute(tests: &[&Test]) -> i32 {
    if tests.is_empty() {
        println!("no test is selected; --include-ignored also selects the slow ones");
        return 0;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let (begun, mut shared) = (Instant::now(), None);
    let (mut failed, mut passed) = (Vec::new(), 0);
    for (_, test) in tests.iter().enumerate().filter(|(at, test)| claim(*at, test)) {
        *CURRENT.lock().unwrap() = test.name;
        let body = match test.body {
            Body::Shared(body) => body(shared.get_or_insert_with(|| Cluster::bootstrap(3))),
            Body::Own(body) => body(),
        };
        let (begun, body) = (Instant::now(), AssertUnwindSafe(body).catch_unwind());
        let verdict = match runtime.block_on(async { tokio::time::timeout(LIMIT, body).await }) {
            Ok(Ok(())) => "ok",
            Ok(Err(_)) => "FAILED",
            Err(_) => "FAILED: timed out",
        };
        let milliseconds = begun.elapsed().as_millis();
        println!("test {} ... {verdict} ({milliseconds} ms)", test.name);
        match verdict {
            "ok" => passed += 1,
            _ => failed.push(test.name),
        }
    }
    let seconds = begun.elapsed().as_secs();
    println!("{passed} passed, {} failed in {seconds} s", failed.len());
    if failed.is_empty() {
        return 0;
    }
    println!("failed: {}", failed.join(", "));
    if let Some(dir) = shared.as_mut().map(Cluster::keep) {
        println!("the shared cluster's directory is kept: {}", dir.display());
    }
    101
}

#[cfg(test)]
mod tests {
    fn quick() {}
    fn lengthy() {}

    fn selected(line: &str) -> Result<Vec<&'static str>, String> {
        const TESTS: &[super::Test] = crate::tests! { own quick; slow lengthy; };
        let tests = super::select(TESTS, line.split_whitespace().map(str::to_owned))?;
        Ok(tests.iter().map(|test| test.name).collect())
    }

    #[test]
    fn unknown_test_name_is_rejected() {
        assert_eq!(selected("no_such_test"), Err("no_such_test".to_owned()));
    }

    #[test]
    fn slow_tests_run_only_on_request() {
        assert_eq!(selected("").unwrap(), ["quick"]);
        assert_eq!(selected("--ignored").unwrap(), ["lengthy"]);
        assert_eq!(selected("--include-ignored").unwrap(), ["quick", "lengthy"]);
        assert_eq!(selected("--include-ignored length").unwrap(), ["lengthy"]);
    }
}
