//! The options that define a run. `run start` and `grant create` share them, and a grant is limited to their values.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use palyra_client::Client;
use palyra_proto::common::v1::Query;
use palyra_proto::node::v1::ListNodesRequest;
use palyra_proto::run::v1::{Limits, StartRequest, WorkspaceScope};
use palyra_types::labels::Selector;

use super::files;
use super::placement::Placement;
use crate::shared::failure::{Failure, Result};
use crate::shared::input::read_input;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::values::{one_of, parse_label, parse_size};

/// The maximum size of parameters that the CLI reads. The cluster enforces a smaller limit, with its own error.
const PARAMS_MAX: u64 = 16 * 1024 * 1024;

/// The options of a run that its approver sees.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Terms {
    /// The tool's parameters: JSON, @FILE, or - for standard input. Default: {}
    #[arg(
        long,
        visible_alias = "payload",
        value_name = "JSON",
        allow_hyphen_values = true
    )]
    params: Option<String>,
    /// An input file or directory. Add =NAME to rename it in the run's `in` directory. Can be repeated. An existing
    /// path that contains = is not split
    #[arg(long = "input", value_name = "PATH[=NAME]")]
    inputs: Vec<String>,
    /// The paths that the tool may access: root=NAME (a workspace on the worker), rw=PATH (read and write) or ro=PATH
    /// (read only). Can be repeated
    #[arg(long = "scope", value_name = "KEY=VALUE", value_parser = parse_label)]
    scope: Vec<(String, String)>,
    /// A resource limit, such as memory=512m. Keys: memory, disk, processes, cpu (percent of a core), files. Use
    /// network=true to allow network access. Can be repeated
    #[arg(long = "limit", value_name = "KEY=VALUE", value_parser = parse_label)]
    limits: Vec<(String, String)>,
    /// How long the run may take, including the wait for a worker. Default: 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// Whether the run is safe to repeat. An idempotent run may be retried on another worker. Default: once
    #[arg(long, value_name = "EFFECT", value_parser = one_of(&["once", "idempotent"]))]
    effect: Option<String>,
    /// The maximum number of attempts. Default: 1, or 3 for an idempotent run
    #[arg(long, value_name = "COUNT")]
    attempts: Option<u32>,
    /// The weakest kind of attestation (proof of the worker's software) to accept
    #[arg(long, value_name = "EVIDENCE", value_parser = one_of(&["self-reported", "supervisor", "hardware"]))]
    evidence: Option<String>,
    /// Run only on a worker that has all of these labels, such as role=web,site=brno. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    #[command(flatten)]
    placement: Placement,
}

impl Terms {
    /// Checks all options and reads the input files. The request has no ids yet.
    pub(crate) fn request(&self, tool: &str) -> Result<(StartRequest, Vec<files::Input>)> {
        let mut request = StartRequest {
            tool: tool.to_owned(),
            labels: labels(&self.labels)?,
            params: params(self.params.as_deref())?.into(),
            scope: scope(&self.scope)?,
            limits: limits(&self.limits)?,
            effect: self.effect.clone().unwrap_or_default(),
            max_attempts: self.attempts.unwrap_or(0),
            timeout_ms: self.deadline.map_or(0, millis),
            min_evidence: self.evidence.clone().unwrap_or_default(),
            ..self.placement.request()
        };
        let inputs = files::inputs(&self.inputs)?;
        request.inputs = files::manifest(&inputs);
        Ok((request, inputs))
    }
}

/// The labels that the worker's node must have. Runs support only `key=value` selectors.
pub(crate) fn labels(given: &[Selector]) -> Result<BTreeMap<String, String>> {
    let selector = given.iter().cloned().fold(Selector::default(), Selector::and);
    selector.as_labels().ok_or_else(|| {
        let message = format!("a run cannot select a worker with {selector}");
        Failure::usage(message, "give each label a value: -l role=web,site=brno")
    })
}

/// Refuses a misspelt `fact.NAME`, for which a run would wait in vain. The cluster knows if a node has such a label.
pub(crate) async fn check_facts(client: &Client, run: &StartRequest) -> Result {
    for (labelled, _) in Vec::from_iter(Selector::from(run.labels.clone()).unknown_facts()) {
        let query = Query {
            selector: labelled.to_string(),
            ..Query::default()
        };
        client
            .list_nodes(ListNodesRequest {
                query: Some(query),
                ..Default::default()
            })
            .await?;
    }
    Ok(())
}

pub(crate) fn params(given: Option<&str>) -> Result<Vec<u8>> {
    // `@FILE` and `-` cannot be confused with inline JSON, which never starts with `@` and is never just `-`.
    let (text, origin) = match given {
        None => return Ok(b"{}".to_vec()),
        Some("-") => read_input(Path::new("-"), PARAMS_MAX)?,
        Some(text) => match text.strip_prefix('@') {
            Some(path) => read_input(Path::new(path), PARAMS_MAX)?,
            None => (
                text.trim_start_matches('\u{feff}').to_owned(),
                "--params".to_owned(),
            ),
        },
    };
    match palyra_host::json::parse(text.as_bytes()) {
        Ok(_) => Ok(text.into_bytes()),
        Err(error) => Err(Failure::usage(
            format!("{origin} is not valid JSON: {error}"),
            "parameters are JSON; quote them for the shell: --params '{\"key\":\"value\"}'",
        )),
    }
}

pub(crate) fn scope(given: &[(String, String)]) -> Result<Option<WorkspaceScope>> {
    if given.is_empty() {
        return Ok(None);
    }
    let mut scope = WorkspaceScope::default();
    for (key, value) in given {
        match key.as_str() {
            "root" => scope.root.clone_from(value),
            "rw" => scope.allowed.push(value.clone()),
            "ro" => scope.read_only.push(value.clone()),
            _ => {
                let message = format!("{key:?} is not a key of --scope");
                return Err(Failure::usage(message, "root=NAME, rw=PATH, ro=PATH"));
            }
        }
    }
    Ok(Some(scope))
}

pub(crate) fn limits(given: &[(String, String)]) -> Result<Option<Limits>> {
    if given.is_empty() {
        return Ok(None);
    }
    let mut limits = Limits::default();
    for (key, value) in given {
        let wrong = || {
            let message = format!("{value:?} is not a valid value for --limit {key}");
            let next = "memory=512m, disk=1g, processes=64, cpu=200, files=256, network=true";
            Failure::usage(message, next)
        };
        let small = || value.parse::<u32>().map_err(|_| wrong());
        match key.as_str() {
            "memory" => limits.memory_bytes = parse_size(value).ok_or_else(wrong)?,
            "disk" => limits.disk_bytes = parse_size(value).ok_or_else(wrong)?,
            "processes" => limits.processes = small()?,
            "cpu" => limits.cpu_percent = small()?,
            "files" => limits.open_files = small()?,
            "network" => limits.network = value.parse().map_err(|_| wrong())?,
            _ => return Err(wrong()),
        }
    }
    Ok(Some(limits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        pairs.iter().map(own).collect()
    }

    #[test]
    fn run_limit_and_scope_options_reject_invalid_keys_and_values() {
        let read = limits(&pairs(&[("memory", "512m"), ("cpu", "150"), ("network", "true")]));
        let read = read.unwrap().unwrap();
        assert_eq!(
            (read.memory_bytes, read.cpu_percent, read.network),
            (512 << 20, 150, true)
        );
        for bad in [
            ("memory", "lots"),
            ("cpu", "-1"),
            ("network", "yes"),
            ("disks", "1"),
        ] {
            assert_eq!(limits(&pairs(&[bad])).unwrap_err().exit_code(), 2, "{bad:?}");
        }
        assert_eq!(parse_size("18446744073709551615g"), None);
        let read = scope(&pairs(&[("root", "data"), ("rw", "out"), ("ro", "in")]))
            .unwrap()
            .unwrap();
        assert_eq!(
            (read.root.as_str(), read.allowed.len(), read.read_only.len()),
            ("data", 1, 1)
        );
        assert!(scope(&pairs(&[("wr", "out")])).is_err());
    }

    #[test]
    fn run_parameters_are_validated_as_json_before_they_are_sent() {
        assert_eq!(params(None).unwrap(), b"{}");
        assert_eq!(params(Some("[1]")).unwrap(), b"[1]");
        assert_eq!(params(Some("nope")).unwrap_err().exit_code(), 2);
        assert_eq!(params(Some("@/does/not/exist")).unwrap_err().exit_code(), 8);
    }
}
