//! Keeps log filters working that name a module of an earlier release.

/// The modules that moved: each line has the old path and the new one, without `palyra_`.
const MOVED: &str = "\
    control::access control::domains::identity::access
    control::admit control::domains::identity::admit
    control::ca control::domains::identity::ca
    control::certificates control::domains::identity::certificates
    control::debug control::domains::cluster::debug
    control::dispatch control::domains::work::dispatch
    control::drain control::domains::nodes::drain
    control::endpoints control::domains::nodes::endpoints
    control::join control::domains::cluster::join
    control::models control::extras::models
    control::pairing control::domains::identity::pairing
    control::policy control::domains::work::policy
    control::removal control::domains::cluster::removal
    control::revocation control::domains::identity::revocation
    control::sessions control::domains::nodes::sessions
    control::tasks control::extras::tasks
    control::workers control::domains::work::workers
    control::workers::care control::domains::work::workers::monitor
    node::connection node::agent::connection
    node::connection node::network
    node::connection::network node::network
    node::egress node::roles::egress
    node::egress::dial worker::egress::dial
    node::feed node::agent::connection::feed
    node::jobs::runner node::jobs::executor
    node::ledger node::jobs::ledger
    node::link node::identity::credentials
    node::pair node::identity::pair
    node::root runner
    node::run node::process::run
    node::schemas node::agent::schemas
    node::service node::process::service
    node::session node::agent::connection::session
    node::socket node::process::socket
    node::streams node::agent::streams
    node::work node::jobs::executor
    node::worker node::roles::worker
    node::worker worker
    node::worker::cgroup worker::sandbox::cgroup
    node::worker::desk worker::manager
    node::worker::proof worker::attestation
    node::worker::trial worker::sandbox::self_test
    replica::core replica::raft::core
    replica::orphan replica::raft::failover
    replica::recall replica::safety::rollback
    server::lapsed server::data_dir::expired_ca
    server::own server::services::registration";

/// Repeats each directive of a filter for the modules that its target meant before they moved. The additions come
/// first, so that a directive for the new name wins.
#[must_use]
pub fn with_moved_modules(filter: &str) -> String {
    let below = |path: &str, parent: &str| {
        let rest = path.strip_prefix(parent)?;
        (rest.is_empty() || rest.starts_with("::")).then(|| rest.to_owned())
    };
    let mut directives = Vec::new();
    for directive in filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix("palyra_"))
    {
        let (target, level) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        for (old, new) in MOVED.lines().filter_map(|line| line.trim().split_once(' ')) {
            // A module that left its crate is also selected through its old parents.
            let has_left = below(old, target).is_some() && !new.contains("::");
            if let Some(rest) = below(target, old).or_else(|| has_left.then(String::new)) {
                directives.push(format!("palyra_{new}{rest}{level}"));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_names_also_select_the_new_modules() {
        for (filter, added) in [
            (
                "warn,palyra_control::ca::keep=debug",
                "palyra_control::domains::identity::ca::keep=debug,",
            ),
            ("palyra_node=trace", "palyra_runner=trace,palyra_worker=trace,"),
            ("palyra_node::root::serve=off", "palyra_runner::serve=off,"),
            ("palyra_node::work", "palyra_node::jobs::executor,"),
            ("info,palyra_control=debug,palyra_node::runs=off", ""),
        ] {
            assert_eq!(with_moved_modules(filter), format!("{added}{filter}"));
        }
    }

    #[test]
    fn every_new_module_exists() {
        for (_, new) in MOVED.lines().filter_map(|line| line.trim().split_once(' ')) {
            let (name, module) = new.split_once("::").unwrap_or((new, "lib"));
            let path = format!("../{name}/src/{}", module.replace("::", "/"));
            assert!(
                ["", ".rs"]
                    .iter()
                    .any(|end| std::fs::exists(path.clone() + end).unwrap()),
                "{new}"
            );
        }
    }
}
