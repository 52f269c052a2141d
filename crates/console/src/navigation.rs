//! The navigation: every page of the console, in the groups of `palyra commands`.
//!
//! To add a page, add its row to [`GROUPS`] and its route to `pages.rs`. It is hidden from teams until it is in
//! [`FOR_TEAMS`].

use crate::visit::Visit;

/// A navigation entry, as (path, label, shortcut key pressed after `g`). Paths and keys are unique.
pub(crate) type Area = (&'static str, &'static str, char);

/// The headings of the groups that are hidden until the cluster uses them.
const UNTRUSTED_TOOLS: &str = "Untrusted tools";
const MODELS: &str = "Models";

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
    (UNTRUSTED_TOOLS, &[
        ("runs", "Runs", 'r'),
        ("workers", "Workers", 'w'),
        ("leases", "Leases", 'l'),
        ("grants", "Grants", '2'),
        ("browsers", "Browsers", 'e'),
        ("egress", "Egress", 'x'),
    ]),
    (MODELS, &[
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

/// One heading of the navigation, with the entries that exist for the visitor.
pub(crate) struct Group {
    pub(crate) heading: &'static str,
    pub(crate) areas: Vec<Area>,
    /// Whether nothing in this group is set up. Its pages and their shortcuts still work, and the settings page links
    /// to them.
    pub(crate) is_unused: bool,
}

impl Group {
    /// Whether the navigation hides this group while the page of the `current` area is open.
    pub(crate) fn is_hidden(&self, current: &str) -> bool {
        self.is_unused && self.areas.iter().all(|(path, _, _)| *path != current)
    }
}

impl Visit<'_> {
    /// Whether the page at this URL, which is relative to the root, exists for the visitor.
    pub(crate) fn has_page(&self, url: &str) -> bool {
        let first = url.split(['/', '?', '#']).next().unwrap_or_default();
        self.is_unlimited() || (FOR_TEAMS.contains(&first) && url != "journal/verify")
    }

    /// The groups of the navigation that have entries for the visitor.
    pub(crate) fn groups(&self) -> Vec<Group> {
        let mut groups = Vec::new();
        for &(heading, areas) in GROUPS {
            let mut areas = areas.to_vec();
            areas.retain(|(path, _, _)| self.has_page(path));
            let is_unused = match heading {
                UNTRUSTED_TOOLS => !self.uses_workers,
                MODELS => !self.uses_models,
                _ => false,
            };
            if !areas.is_empty() {
                groups.push(Group {
                    heading,
                    areas,
                    is_unused,
                });
            }
        }
        groups
    }
}
