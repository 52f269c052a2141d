//! Takes back what an open change has loaded into nftables.
//!
//! Loading a file of rules leaves the tables that it does not name. So the earlier file alone would leave a new table
//! in place, which may be the one that cuts the machine off. Flushing all rules would remove it, but also those of
//! other programs, such as a container engine.
//!
//! Invariant: a table is deleted only if a reload for this bundle has changed it since the last accepted change.

use std::collections::BTreeMap;

use palyra_host::systemd::call;

/// The units that load rules from files. Today's iptables keeps its rules in nftables too.
pub(super) const UNITS: [&str; 4] = [
    "nftables.service",
    "netfilter-persistent.service",
    "iptables.service",
    "ip6tables.service",
];

/// The digests of tables, by family and name. That of a table which does not exist is empty.
type Tables = BTreeMap<String, String>;

/// Runs `reload`. `earlier` has the tables that the unit has touched in the open change, as they were, and gains those
/// that this reload touches. The ones among them that are not as they were are built again from the present files.
pub(super) fn reload_cleanly(
    earlier: &mut Tables,
    reload: &dyn Fn() -> Result<(), String>,
) -> Result<(), String> {
    let before = list_tables();
    reload()?;
    let (Some(before), Some(after)) = (before, list_tables()) else {
        return Ok(());
    };
    let mut leftovers = Vec::new();
    for (table, digest) in &after {
        match earlier.get(table) {
            Some(original) if original != digest => leftovers.push(table),
            None if before.get(table) != Some(digest) => {
                earlier.insert(table.clone(), before.get(table).cloned().unwrap_or_default());
            }
            _ => {}
        }
    }
    if leftovers.is_empty() {
        return Ok(());
    }
    let deletions = Vec::from_iter(leftovers.iter().map(|table| format!("delete table {table}")));
    call("nft", &[&deletions.join("; ")]).map_err(|error| error.message)?;
    reload()
}

/// The kernel's tables, without what traffic changes.
fn list_tables() -> Option<Tables> {
    let listing = call("nft", &["--stateless", "list", "ruleset"]);
    let listing = listing.inspect_err(|error| tracing::warn!("{}", error.message.escape_debug()));
    Some(tables_in(&listing.ok()?))
}

/// Splits a listing, in which only the first and the last line of each table are not indented.
fn tables_in(listing: &str) -> Tables {
    let mut tables = Tables::new();
    for text in format!("\n{listing}").split("\ntable ").skip(1) {
        if let Some((table, body)) = text.split_once(" {") {
            let objects = body.trim_end().split("\n\t}");
            let lasting = String::from_iter(objects.filter(|object| !is_changing_set(object)));
            tables.insert(table.to_owned(), palyra_bundle::digest(lasting.as_bytes()));
        }
    }
    tables
}

/// Whether an object of a table is a set whose elements come with traffic, or expire.
fn is_changing_set(object: &str) -> bool {
    object
        .lines()
        .filter(|line| line.starts_with("\t\tflags ") || line.starts_with("\t\ttimeout "))
        .any(|line| line.contains("dynamic") || line.contains("timeout"))
}

#[cfg(test)]
mod tests {
    use super::tables_in;

    #[test]
    fn digest_of_a_table_depends_on_its_rules_and_not_on_its_place() {
        let filter = "table inet filter {\n\tchain input {\n\t\tcomment \"table ip x {\"\n\t}\n}";
        let egress = "table ip egress { # progname firewalld\n}";
        let both = tables_in(&format!("{filter}\n{egress}"));
        assert_eq!(Vec::from_iter(both.keys()), ["inet filter", "ip egress"]);
        assert_eq!(both, tables_in(&format!("{egress}\n{filter}")));
        assert_ne!(tables_in(filter), tables_in(&filter.replace("input", "output")));
        assert!(tables_in("").is_empty());
    }

    #[test]
    fn elements_count_unless_traffic_or_time_changes_them() {
        let with = |flags: &str, address: &str| {
            let set = format!("\tset blocked {{\n\t\tflags {flags}\n\t\telements = {{ {address} }}\n\t}}");
            tables_in(&format!("table ip filter {{\n{set}\n}}"))
        };
        assert_ne!(with("interval", "192.0.2.1"), with("interval", "192.0.2.2"));
        for flags in ["dynamic", "interval,timeout"] {
            assert_eq!(with(flags, "192.0.2.1"), with(flags, "192.0.2.2"));
        }
    }
}
