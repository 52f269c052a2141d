//! The navigation: every page of the console, in the groups of `palyra --help`.
//!
//! To add a page, add its row to [`GROUPS`] and its route to `pages.rs`. It is hidden from teams until it is in
//! [`FOR_TEAMS`].

use crate::visit::Visit;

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
        ("health", "Health", '9'),
        ("connections", "Connections", '8'),
        ("devices", "Devices", 'd'),
        ("labels", "Labels", 'b'),
        ("keys", "Enrolment keys", 'k'),
    ]),
    ("Work", &[
        ("approvals", "Approvals", 'a'),
        ("jobs", "Jobs", 'j'),
        ("rollouts", "Rollouts", 'u'),
        ("deployments", "Deployments", '7'),
        ("schedules", "Schedules", 'y'),
        ("bundles", "Bundles", 'v'),
        ("blobs", "Blobs", '1'),
        ("runs", "Runs", 'r'),
        ("workers", "Workers", 'w'),
        ("leases", "Leases", 'l'),
        ("grants", "Grants", '2'),
        ("browsers", "Browsers", 'e'),
    ]),
    ("Egress and secrets", &[
        ("egress", "Egress", 'x'),
        ("secrets", "Secrets", '3'),
    ]),
    ("Cluster", &[
        ("cluster", "Replicas", 'c'),
        ("backups", "Backups", 'z'),
        ("notifications", "Notifications", 'i'),
        ("sets", "Configuration", '4'),
        ("security", "Security", 's'),
        ("policy", "Access policy", '5'),
        ("limits", "Limits", 'q'),
        ("journal", "Journal", 'h'),
        ("diagnosis", "Diagnosis", '6'),
    ]),
    ("Models", &[
        ("tasks", "Tasks", 't'),
        ("memory", "Memory", 'm'),
        ("providers", "Providers", 'p'),
        ("budgets", "Budgets", 'g'),
    ]),
];

/// The first path segments of the pages that exist for a visitor with teams.
#[rustfmt::skip]
const FOR_TEAMS: &[&str] = &[
    "", "nodes", "health", "connections", "devices", "labels", "keys", "approvals", "jobs", "rollouts", "deployments",
    "schedules", "bundles", "security", "journal", "settings", "do",
];

impl Visit<'_> {
    /// Whether the page at this URL, which is relative to the root, exists for the visitor.
    pub(crate) fn has_page(&self, url: &str) -> bool {
        let first = url.split(['/', '?', '#']).next().unwrap_or_default();
        self.is_unlimited() || (FOR_TEAMS.contains(&first) && url != "journal/verify")
    }

    /// The visitor's navigation entries under their headings.
    pub(crate) fn groups(&self) -> Vec<(&'static str, Vec<Area>)> {
        let shown = |areas: &[Area]| areas.iter().copied().filter(|it| self.has_page(it.0)).collect();
        GROUPS
            .iter()
            .map(|(heading, areas)| (*heading, shown(areas)))
            .collect()
    }
}
