//! Lists the code that reads jobs' stored results, which may have a service's output that is only for operators.
//!
//! A new reader must use `palyra_state::bundles::service_output`, or get a row here that says why it need not.

use std::collections::BTreeMap;

/// The calls that return a result as it is stored.
const READS: [&str; 4] = [
    "dispatch::result(",
    "records::result(",
    "rollouts::output(",
    "whole_dispatch(&",
];

/// Each file below `crates` with such calls, and their number.
const READERS: &[(&str, usize)] = &[
    // It reads only the error.
    ("control/src/domains/work/deployments/describe.rs", 1),
    // `viewer::redact` removes the output from the replies of these.
    ("control/src/domains/work/deployments/health.rs", 1),
    ("control/src/domains/work/dispatch.rs", 4),
    ("control/src/domains/work/dispatch/info.rs", 1),
    ("control/src/domains/work/dispatch/logs.rs", 1),
    ("control/src/domains/work/rollouts/jobs.rs", 1),
    // It reads an operator's result, a log tail and an error.
    ("control/src/domains/work/rollouts/results.rs", 3),
    // These remove the output.
    ("control/src/extras/tasks/driver.rs", 1),
    ("search/src/document.rs", 1),
    ("state/src/domains/bundles/service_output.rs", 1),
    // It reads only the size.
    ("state/src/invariants/dispatches.rs", 1),
];

#[test]
fn every_reader_of_stored_results_is_listed() {
    let sources = crate::files(&[".rs"]);
    let mut found = BTreeMap::new();
    for (path, text) in &sources {
        let reads: usize = READS.iter().map(|call| text.matches(call).count()).sum();
        if let Some(path) = path.to_str().unwrap().strip_prefix("crates/")
            && path.contains("/src/")
            && reads > 0
        {
            found.insert(path, reads);
        }
    }
    assert_eq!(found, READERS.iter().copied().collect());
}
