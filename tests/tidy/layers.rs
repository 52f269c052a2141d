//! Enforces the layers of docs/ARCHITECTURE.md: dependencies between crates, and owners of libraries.
//!
//! The tests read `cargo metadata`, so a new dependency between crates cannot go unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package};

/// Our crates, and the crates of ours that each may depend on, not counting dev-dependencies.
const LAYERS: &[(&str, &[&str])] = &[
    ("palyra-fault", &[]),
    ("palyra-host", &[]),
    ("palyra-proto", &[]),
    ("palyra-types", &[]),
    ("palyra-version", &[]),
    ("palyra-state", &["palyra-fault", "palyra-types"]),
    ("palyra-pki", &[]),
    ("palyra-policy", &[]),
    ("palyra-platform", &["palyra-fault"]),
    ("palyra-storage", &["palyra-fault", "palyra-platform"]),
    (
        "palyra-console",
        &["palyra-calendar", "palyra-host", "palyra-proto", "palyra-types"],
    ),
    (
        "palyra-egress",
        &["palyra-fault", "palyra-host", "palyra-types", "palyra-pki"],
    ),
    ("palyra-audit", &["palyra-state"]),
    ("palyra-backup", &["palyra-pki"]),
    ("palyra-bundle", &["palyra-fault", "palyra-host", "palyra-types"]),
    ("palyra-calendar", &["palyra-host"]),
    ("palyra-search", &["palyra-state"]),
    ("palyra-openai", &["palyra-proto"]),
    ("palyra-quic", &["palyra-proto"]),
    ("palyra-json", &["palyra-proto", "palyra-pki"]),
    (
        "palyra-replica",
        &[
            "palyra-fault",
            "palyra-state",
            "palyra-storage",
            "palyra-platform",
            "palyra-proto",
        ],
    ),
    (
        "palyra-control",
        &[
            "palyra-backup",
            "palyra-audit",
            "palyra-bundle",
            "palyra-host",
            "palyra-openai",
            "palyra-calendar",
            "palyra-proto",
            "palyra-fault",
            "palyra-state",
            "palyra-replica",
            "palyra-platform",
            "palyra-pki",
            "palyra-policy",
        ],
    ),
    (
        "palyra-server",
        &[
            "palyra-version",
            "palyra-json",
            "palyra-openai",
            "palyra-search",
            "palyra-backup",
            "palyra-audit",
            "palyra-bundle",
            "palyra-console",
            "palyra-fault",
            "palyra-control",
            "palyra-state",
            "palyra-proto",
            "palyra-pki",
            "palyra-replica",
            "palyra-platform",
            "palyra-storage",
            "palyra-quic",
            "palyra-host",
        ],
    ),
    (
        "palyra-client",
        &["palyra-proto", "palyra-pki", "palyra-quic", "palyra-host"],
    ),
    (
        "palyra-capability",
        &["palyra-bundle", "palyra-host", "palyra-pki", "palyra-types"],
    ),
    (
        "palyra-runner",
        &["palyra-bundle", "palyra-capability", "palyra-host"],
    ),
    (
        "palyra-worker",
        &[
            "palyra-capability",
            "palyra-client",
            "palyra-types",
            "palyra-pki",
            "palyra-proto",
            "palyra-host",
        ],
    ),
    (
        "palyra-node",
        &[
            "palyra-capability",
            "palyra-runner",
            "palyra-bundle",
            "palyra-client",
            "palyra-egress",
            "palyra-types",
            "palyra-worker",
            "palyra-pki",
            "palyra-proto",
            "palyra-host",
        ],
    ),
    (
        "palyra-output",
        &[
            "palyra-client",
            "palyra-host",
            "palyra-json",
            "palyra-node",
            "palyra-proto",
        ],
    ),
    (
        "palyra-agent",
        &[
            "palyra-runner",
            "palyra-version",
            "palyra-client",
            "palyra-host",
            "palyra-node",
            "palyra-output",
            "palyra-pki",
            "palyra-proto",
        ],
    ),
    (
        "palyra-cli",
        &[
            "palyra-version",
            "palyra-types",
            "palyra-audit",
            "palyra-bundle",
            "palyra-agent",
            "palyra-json",
            "palyra-output",
            "palyra-openai",
            "palyra-calendar",
            "palyra-backup",
            "palyra-client",
            "palyra-node",
            "palyra-worker",
            "palyra-host",
            "palyra-state",
            "palyra-pki",
            "palyra-proto",
        ],
    ),
    (
        "palyra-discord",
        &[
            "palyra-version",
            "palyra-client",
            "palyra-host",
            "palyra-pki",
            "palyra-proto",
        ],
    ),
    (
        "palyra-testkit",
        &["palyra-client", "palyra-types", "palyra-pki", "palyra-proto"],
    ),
    (
        "palyra-bench",
        &[
            "palyra-testkit",
            "palyra-jepsen-switch",
            "palyra-bundle",
            "palyra-node",
            "palyra-client",
            "palyra-egress",
            "palyra-state",
            "palyra-pki",
            "palyra-proto",
        ],
    ),
];

/// Workspace members outside the product. They may depend on anything, but no product crate may depend on them.
const OUTSIDE: &[&str] = &[
    "palyra-tests",
    "palyra-tidy",
    "palyra-jepsen",
    "palyra-jepsen-check",
    "palyra-jepsen-faultfs",
    "palyra-jepsen-install",
    "palyra-jepsen-sim",
    "palyra-jepsen-skew",
    "palyra-jepsen-switch",
];

/// Members that may not depend on our crates: a checker that shared code with the product would share its bugs.
const STRANGERS: &[&str] = &[
    // So that the checks of the text need not wait for the product to compile.
    "palyra-tidy",
    "palyra-jepsen-check",
    "palyra-jepsen-faultfs",
    "palyra-jepsen-skew",
    "palyra-jepsen-switch",
];

/// Restricted libraries, and the only crates that may depend on them, including in tests.
const OWNERS: &[(&str, &[&str])] = &[
    ("rocksdb", &["palyra-storage"]),
    ("openraft", &["palyra-replica", "palyra-jepsen-sim"]),
    ("rusqlite", &["palyra-search"]),
    ("croner", &["palyra-calendar"]),
    ("bincode", &["palyra-replica"]),
    // The bench creates certificates for etcd, and the tests create them for mocks of outside systems.
    (
        "rcgen",
        &["palyra-pki", "palyra-bench", "palyra-server", "palyra-tests"],
    ),
    ("cedar-policy", &["palyra-policy"]),
    ("opaque-ke", &["palyra-pki"]),
    ("axum", &["palyra-server", "palyra-cli"]),
    ("quinn", &["palyra-quic", "palyra-server", "palyra-client"]),
];

/// Forbidden direct dependencies: pure crates get no runtime, and the harness gets no server internals.
const BANNED: &[(&str, &[&str])] = &[
    (
        "palyra-state",
        &[
            "tokio",
            "tonic",
            "rand",
            "getrandom",
            "tracing",
            "rocksdb",
            "futures",
        ],
    ),
    ("palyra-pki", &["tokio", "tonic", "tracing"]),
    ("palyra-platform", &["tonic", "rocksdb", "openraft"]),
    ("palyra-control", &["tonic", "quinn", "axum", "hyper", "rocksdb"]),
    ("palyra-jepsen", &["palyra-server", "palyra-control"]),
];

fn metadata() -> Metadata {
    MetadataCommand::new().exec().unwrap()
}

/// Returns one line for each package that these arguments of `cargo tree` select, with its features.
fn tree(arguments: &str) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = std::process::Command::new(cargo)
        .args(["tree", "--locked", "--prefix", "none", "--format", "{p} {f}"])
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().replace(" (*)", "")
}

fn members(metadata: &Metadata) -> BTreeMap<String, &Package> {
    metadata
        .workspace_packages()
        .into_iter()
        .map(|package| (package.name.to_string(), package))
        .collect()
}

#[test]
fn every_workspace_member_is_in_layer_table() {
    let metadata = metadata();
    let known: BTreeSet<String> = LAYERS
        .iter()
        .map(|(name, _)| *name)
        .chain(OUTSIDE.iter().copied())
        .map(String::from)
        .collect();
    let found: BTreeSet<String> = members(&metadata).into_keys().collect();
    assert_eq!(
        known, found,
        "a member is missing from the table of layers, or the table names one too many"
    );
}

#[test]
fn dependencies_follow_layer_table() {
    let metadata = metadata();
    let members = members(&metadata);
    for (name, allowed) in LAYERS {
        for dependency in &members[*name].dependencies {
            let ours = dependency.name.starts_with("palyra-");
            if !ours || dependency.kind == DependencyKind::Development {
                continue;
            }
            assert!(
                allowed.contains(&dependency.name.as_str()),
                "{name} must not depend on {}: see the table of layers in docs/ARCHITECTURE.md",
                dependency.name
            );
        }
    }
    for (name, package) in &members {
        for dependency in &package.dependencies {
            let outside = OUTSIDE.contains(&dependency.name.as_str());
            assert!(
                !outside || OUTSIDE.contains(&name.as_str()) || name == "palyra-bench",
                "{name} depends on {}, on which nothing of the product may depend",
                dependency.name
            );
            let ours = dependency.name.starts_with("palyra-");
            assert!(
                !ours || !STRANGERS.contains(&name.as_str()),
                "{name} must know nothing of ours, and depends on {}",
                dependency.name
            );
        }
    }
}

#[test]
fn restricted_libraries_are_used_only_by_allowed_crates() {
    let metadata = metadata();
    for (name, package) in &members(&metadata) {
        for dependency in &package.dependencies {
            for (library, owners) in OWNERS {
                let foreign = dependency.name == *library && !owners.contains(&name.as_str());
                assert!(!foreign, "{name} names {library}, which belongs to {owners:?}");
            }
            for (pure, banned) in BANNED {
                let seen = name == pure
                    && banned.contains(&dependency.name.as_str())
                    && dependency.kind != DependencyKind::Development;
                assert!(!seen, "{pure} must not depend on {}", dependency.name);
            }
        }
    }
}

#[test]
fn pre_releases_and_frozen_formats_are_pinned_exactly() {
    let metadata = metadata();
    for (name, package) in &members(&metadata) {
        for dependency in &package.dependencies {
            if ["openraft", "bincode", "rocksdb", "gungraun"].contains(&dependency.name.as_str()) {
                let exact = dependency.req.to_string().starts_with('=');
                assert!(
                    exact,
                    "{name} must pin {} exactly, not {}",
                    dependency.name, dependency.req
                );
            }
        }
    }
}

/// Building only the simulator must not compile RocksDB: docs/design/decisions/builds.md.
#[test]
fn simulator_does_not_depend_on_rocksdb() {
    assert!(tree("--edges normal,build --package palyra-server").contains("librocksdb-sys"));
    let simulation = tree("--edges normal,build --package palyra-jepsen-sim");
    assert!(simulation.contains("openraft") && !simulation.contains("librocksdb-sys"));
}

/// `palyra-agent` must stay small, and build for targets that the replica's libraries do not support.
#[test]
fn agent_does_not_depend_on_replica_or_operator_libraries() {
    let agent = tree("--edges normal --package palyra-agent");
    assert!(agent.contains("palyra-node"));
    for library in [
        "palyra-state",
        "palyra-backup",
        "palyra-json",
        "jiff",
        "librocksdb-sys",
    ] {
        assert!(!agent.contains(&format!("\n{library} v")), "{library}");
    }
}

/// The runner has root's privileges, so it must stay small enough to audit.
#[test]
fn runner_does_not_depend_on_agent_or_cluster_protocol() {
    let runner = tree("--edges normal --package palyra-runner");
    assert!(runner.contains("palyra-capability"));
    for library in [
        "palyra-node",
        "palyra-client",
        "palyra-worker",
        "palyra-proto",
        "tonic",
    ] {
        assert!(!runner.contains(&format!("\n{library} v")), "{library}");
    }
}

/// `tests/run` excludes these packages, and would recompile every library whose features changed with that.
#[test]
fn excluding_harness_changes_no_features() {
    let all = tree("--workspace");
    let without = tree(
        "--workspace --exclude palyra-bench --exclude palyra-jepsen --exclude palyra-jepsen-faultfs \
         --exclude palyra-jepsen-install --exclude palyra-jepsen-switch",
    );
    for package in without.lines() {
        assert!(all.lines().any(|line| line == package), "{package}");
    }
}

/// With `runtime-stats`, openraft fills 26 MiB of histogram tables in every replica.
#[test]
fn openraft_runtime_stats_feature_is_off() {
    let resolved = metadata().resolve.unwrap();
    let openraft = |node: &&cargo_metadata::Node| node.id.repr.contains("openraft@");
    let node = resolved.nodes.iter().find(openraft).unwrap();
    let on = node
        .features
        .iter()
        .any(|feature| feature.contains("runtime-stats"));
    assert!(!on, "openraft's `runtime-stats` is on");
}

/// The CLI needs `state` to check a new cluster's first entry and an audit export, but not for these.
#[test]
fn cli_takes_shared_values_from_the_types_crate() {
    let files = super::files(&[".rs"]).into_iter();
    let mut problems = Vec::new();
    for (path, text) in files.filter(|(path, _)| path.starts_with("crates/cli")) {
        let names = ["limits", "labels", "access::Role", "Feature"];
        let wrong = names
            .iter()
            .filter(|name| text.contains(&format!("palyra_state::{name}")));
        problems.extend(wrong.map(|name| format!("{}: take {name} from palyra_types", path.display())));
    }
    super::report(problems);
}
