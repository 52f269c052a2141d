//! `palyra inventory diff`: compares a machine's packages at two times.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use palyra_client::Client;
use palyra_proto::inventory::v1::MachineInventory;
use palyra_types::inventory::Manager;
use serde::Serialize;

use super::{get, known, note_if_away, past_time, print_rows};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::table::{Column, column};
use crate::shared::output::time::Moment;
use crate::shared::output::{Format, Out, clock, note};

const COLUMNS: [Column; 5] = [
    column("PACKAGE"),
    column("ARCH"),
    column("CHANGE"),
    column("FROM"),
    column("TO"),
];

/// The options of `palyra inventory diff`.
#[derive(Debug, Args)]
pub(crate) struct Diff {
    /// The node's name, id, or id prefix
    node: String,
    /// The earlier time. Examples: 30d (30 days ago), yesterday, 2026-11-01
    #[arg(long, value_name = "TIME", default_value = "30d")]
    since: String,
    /// The later time. Default: now
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

#[derive(Serialize)]
struct Comparison {
    node: String,
    /// The time of the earlier list. It is later than `--since` if the machine's history begins later.
    since: Moment,
    /// When the machine lost its connection, if that was before the later time.
    offline_since: Moment,
    /// Whether the comparison covers all the time that was asked for.
    complete: bool,
    changes: Vec<Change>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Change {
    package: String,
    arch: String,
    change: &'static str,
    from: String,
    to: String,
}

/// The versions of each package and architecture. rpm keeps several versions of a kernel.
fn versions(machine: &MachineInventory) -> BTreeMap<(&str, &str), BTreeSet<String>> {
    let mut all = BTreeMap::<_, BTreeSet<String>>::new();
    for package in &machine.packages {
        let version = match package.state.as_str() {
            "" => package.version.clone(),
            state => format!("{} ({state})", package.version),
        };
        all.entry((&*package.name, &*package.arch))
            .or_default()
            .insert(version);
    }
    all
}

fn compare(before: &MachineInventory, after: &MachineInventory) -> Vec<Change> {
    let manager = Manager::parse(&after.manager).unwrap_or(Manager::Dpkg);
    let old = versions(before);
    let new = versions(after);
    let none = BTreeSet::new();
    let mut changes = Vec::new();
    for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let had = old.get(key).unwrap_or(&none);
        let has = new.get(key).unwrap_or(&none);
        let from = Vec::from_iter(had.difference(has).map(String::as_str));
        let to = Vec::from_iter(has.difference(had).map(String::as_str));
        let change = match (&from[..], &to[..]) {
            ([], []) => continue,
            ([], _) => "added",
            (_, []) => "removed",
            ([from], [to]) => match manager.compare(without_state(to), without_state(from)) {
                Ordering::Greater => "upgraded",
                Ordering::Less => "downgraded",
                Ordering::Equal => "changed",
            },
            _ => "changed",
        };
        changes.push(Change {
            package: key.0.to_owned(),
            arch: key.1.to_owned(),
            change,
            from: from.join(", "),
            to: to.join(", "),
        });
    }
    changes
}

fn without_state(version: &str) -> &str {
    version.split(' ').next().unwrap_or_default()
}

pub(super) async fn run(client: &Client, out: Out, diff: Diff) -> Result {
    let since = past_time("--since", Some(&diff.since))?;
    let until = past_time("--until", diff.until.as_deref())?;
    if until != 0 && until < since {
        return Err(Failure::usage(
            "--until is before --since",
            "give an earlier --since",
        ));
    }
    let later = get(client, &diff.node, until).await?;
    let after = known(later.machine)?;
    // The last of these times is that of the later list, so one of them has a list.
    let changed = later
        .changes_ms
        .into_iter()
        .filter(|time| (since + 1..=after.since_ms).contains(time));
    let mut earliest = (after.since_ms, after.clone());
    for time in [since].into_iter().chain(changed) {
        let machine = get(client, &after.device_id, time)
            .await?
            .machine
            .unwrap_or_default();
        if machine.unknown.is_empty() {
            earliest = (time, machine);
            break;
        }
    }
    let (time, before) = earliest;
    if time > since {
        let begins = clock::to_text(Moment(time));
        note(&format!(
            "warning: the history of {} reaches back only to {begins}",
            after.node
        ));
    }
    note_if_away(&after);
    let comparison = Comparison {
        changes: compare(&before, &after),
        node: after.node,
        since: Moment(time),
        offline_since: Moment(after.offline_since_ms),
        complete: time == since && after.offline_since_ms == 0,
    };
    if !out.format.is_table() && out.format != Format::Csv {
        return out.one(&comparison, later.read.into(), &[]);
    }
    if comparison.changes.is_empty() {
        note(if comparison.complete {
            "the reported packages are the same at both times"
        } else {
            "no change is known, but the history covers only a part of that time"
        });
    }
    let row = |entry: Change| {
        vec![
            entry.package,
            entry.arch,
            entry.change.to_owned(),
            entry.from,
            entry.to,
        ]
    };
    print_rows(out, &COLUMNS, comparison.changes.into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use palyra_proto::inventory::v1::Package;

    use super::*;

    fn machine(packages: &str) -> MachineInventory {
        let package = |(name, version): (&str, &str)| Package {
            name: name.to_owned(),
            version: version.to_owned(),
            ..Package::default()
        };
        MachineInventory {
            manager: "rpm".to_owned(),
            packages: packages
                .split(' ')
                .filter_map(|pair| pair.split_once('='))
                .map(package)
                .collect(),
            ..MachineInventory::default()
        }
    }

    #[test]
    fn changes_follow_the_order_of_versions_and_keep_parallel_ones_apart() {
        let before = machine("a=1.9 b=1:1 gone=1 kernel=5 same=1");
        let after = machine("a=1.10 b=2 kernel=5 kernel=6 same=1");
        let changes = compare(&before, &after).into_iter();
        let words = Vec::from_iter(
            changes.map(|entry| format!("{} {} {}>{}", entry.package, entry.change, entry.from, entry.to)),
        );
        assert_eq!(
            words,
            [
                "a upgraded 1.9>1.10",
                "b downgraded 1:1>2",
                "gone removed 1>",
                "kernel added >6"
            ]
        );
    }
}
