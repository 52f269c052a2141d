//! The navigation: every page of the console, in the groups of `palyra --help`.
//!
//! To add a page, add its row to [`GROUPS`] and its route to `pages.rs`.

/// A navigation entry, as (path, label, shortcut key pressed after `g`). Paths and keys are unique.
pub(crate) type Area = (&'static str, &'static str, char);

/// The navigation entries under their headings. The first group has no heading.
#[rustfmt::skip]
pub(crate) const GROUPS: &[(&str, &[Area])] = &[
    ("", &[
        ("", "Overview", 'o'),
        ("search", "Search", 'f'),
    ]),
    ("Machines", &[
        ("nodes", "Nodes", 'n'),
        ("devices", "Devices", 'd'),
        ("labels", "Labels", 'b'),
        ("keys", "Enrolment keys", 'k'),
    ]),
    ("Work", &[
        ("approvals", "Approvals", 'a'),
        ("jobs", "Jobs", 'j'),
        ("rollouts", "Rollouts", 'u'),
        ("bundles", "Bundles", 'v'),
        ("runs", "Runs", 'r'),
        ("workers", "Workers", 'w'),
        ("leases", "Leases", 'l'),
        ("browsers", "Browsers", 'e'),
    ]),
    ("Egress and secrets", &[
    ]),
    ("Cluster", &[
        ("cluster", "Replicas", 'c'),
        ("security", "Security", 's'),
        ("journal", "Journal", 'h'),
    ]),
    ("Models", &[
        ("tasks", "Tasks", 't'),
        ("memory", "Memory", 'm'),
        ("providers", "Providers", 'p'),
        ("budgets", "Budgets", 'g'),
    ]),
];
