//! `--isolation` and `--prefer-local`: the options that runs, grants, schedules and tasks share to choose a worker.
//!
//! An older replica would ignore these fields, so the CLI checks the cluster's feature level before it sends them.

use clap::Args;
use palyra_client::Client;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::worker::v1::{ClaimedCapability, ListWorkersRequest};
use palyra_types::{Feature, Isolation};

use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::output::note;
use crate::shared::pages::ALL;

/// The options that restrict or order the workers of a run.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Placement {
    /// The weakest isolation to accept: process (the whole process sandbox) or wasm (a Wasm component inside it). The
    /// run waits for a worker that offers it. Default: the worker policy's minimum
    #[arg(long, alias = "min-isolation", value_name = "LEVEL", value_parser = parse_isolation)]
    isolation: Option<Isolation>,
    /// Prefer a worker on a replica's machine. If none fits, any other worker that fits is used
    #[arg(long)]
    prefer_local: bool,
}

impl Placement {
    /// Returns a request with only these options set.
    pub(crate) fn request(&self) -> StartRequest {
        StartRequest {
            min_isolation: self.isolation.map_or("", Isolation::as_str).to_owned(),
            prefer_local: self.prefer_local,
            ..StartRequest::default()
        }
    }

    /// Fails if an option is set although the command starts no run.
    pub(crate) fn forbid(&self) -> Result {
        if *self == Placement::default() {
            return Ok(());
        }
        Err(Failure::usage(
            "--isolation and --prefer-local choose the worker of a tool; a job on a node has no sandbox",
            "omit them, or name a tool with --tool",
        ))
    }
}

/// Parses an isolation level, in any letter case and in its usual spellings.
pub(crate) fn parse_isolation(text: &str) -> std::result::Result<Isolation, String> {
    let letters = text.chars().filter(|c| c.is_alphanumeric());
    match letters.collect::<String>().to_lowercase().as_str() {
        "none" | "any" => Ok(Isolation::None),
        "process" | "sandbox" | "processsandbox" => Ok(Isolation::Process),
        "wasm" | "webassembly" | "wasi" => Ok(Isolation::Wasm),
        _ => Err(format!("{text:?} is not an isolation level; use process or wasm")),
    }
}

/// The name of the isolation that a worker claims for a tool; empty if it claims none.
pub(crate) fn claimed(tool: &ClaimedCapability) -> &'static str {
    Isolation::of_claim(tool.isolation).map_or("unknown", Isolation::as_str)
}

/// Checks that the cluster can honour a run's options, and warns if no worker offers its isolation.
pub(crate) async fn check(client: &Client, run: &StartRequest) -> Result {
    super::terms::check_facts(client, run).await?;
    if run.min_isolation.is_empty() {
        return if run.prefer_local {
            features::require(client, Feature::Isolation, "--prefer-local").await
        } else {
            Ok(())
        };
    }
    features::require(client, Feature::Isolation, "--isolation").await?;
    if let Some(offered) = offers(client).await {
        warn_unless_offered(&offered, &run.tool, &run.min_isolation);
    }
    Ok(())
}

/// The tools that admitted workers offer; `None` if they cannot be listed, which must not stop the command.
pub(crate) async fn offers(client: &Client) -> Option<Vec<ClaimedCapability>> {
    let listed = ALL.all(async |page| {
        let request = ListWorkersRequest {
            page: Some(page),
            ..ListWorkersRequest::default()
        };
        let answer = client.list_workers(request).await?;
        Ok((answer.workers, answer.page, answer.read.into()))
    });
    let attested = listed
        .await
        .ok()?
        .0
        .into_iter()
        .filter_map(|worker| worker.attestation);
    let admitted = attested.filter(|attested| attested.policy_version != 0);
    Some(admitted.flat_map(|attested| attested.capabilities).collect())
}

/// Prints a warning unless a worker offers the tool with at least this isolation.
pub(crate) fn warn_unless_offered(offered: &[ClaimedCapability], tool: &str, level: &str) {
    let required = Isolation::parse(level).unwrap_or(Isolation::None) as u32;
    if !offered
        .iter()
        .any(|it| it.name == tool && it.isolation >= required)
    {
        note(&format!(
            "warning: no worker offers {tool} with the isolation {level}, so its runs wait until one does or their \
             deadline passes; see `palyra worker ls -o wide`"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_is_read_in_any_case_and_spelling_and_never_guessed() {
        for text in [
            "process",
            " Process\r",
            "PROCESS-SANDBOX",
            "process_sandbox",
            "sandbox",
        ] {
            assert_eq!(parse_isolation(text), Ok(Isolation::Process), "{text}");
        }
        for text in ["wasm", "WASM", "WebAssembly", "web-assembly"] {
            assert_eq!(parse_isolation(text), Ok(Isolation::Wasm), "{text}");
        }
        for text in ["", "-", "vm", "container", "wasm2", "process,wasm"] {
            assert!(
                parse_isolation(text).unwrap_err().contains("process or wasm"),
                "{text}"
            );
        }
    }
}
