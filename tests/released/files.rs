//! Files of jobs in a cluster that is being upgraded.

use palyra_tests::hands::text;
use palyra_tests::released::{Build, Release, StoredCluster};

/// A current agent with files works below feature level 5, and its files are registered once the level has risen.
pub(crate) fn agent_registers_its_files_after_the_upgrade(_: &Release, stored: &mut StoredCluster) {
    stored.start(1, Build::Released);
    stored.start(2, Build::Current);
    stored.start(3, Build::Current);
    let operator = stored.hands(Build::Current);
    let (exchange, file) = (stored.dir.join("exchange"), stored.dir.join("files.toml"));
    std::fs::create_dir(&exchange).unwrap();
    let entry = format!("[[capability]]\nbuiltin = 'file.put'\ndirectories = [{exchange:?}]");
    std::fs::write(&file, entry).unwrap();
    let file = text(&file);
    let node = operator.agent("node", "node", &["--capabilities", &file]);
    operator.until(&["node", "invoke", "example", "echo"], |_| true);
    let copy = ["node", "cp", &file, "example:copy"];
    let refused = operator.say(&copy);
    assert!(refused.err.contains("E2583"), "{}", refused.err);

    stored.stop(1);
    stored.start(1, Build::Current);
    operator.until(&copy, |_| true);
    assert!(exchange.join("copy").is_file());
    node.stop();
}
