//! Starts the MCP servers of a capability file once, to show which tools an agent would offer. It calls no tool.

use std::collections::BTreeSet;
use std::path::Path;

use futures::future::join_all;
use palyra_capability::{Action, Capability};

use super::process::Process;
use super::tools::{Tool, offer, unmatched};

/// The result of starting one server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspected {
    /// The capabilities that an agent would offer.
    pub offered: Vec<Capability>,
    /// The names of the server's other tools.
    pub not_offered: Vec<String>,
    /// Why the server does not start, or which of the selected tools cannot be offered.
    pub problems: Vec<String>,
    /// The schemas that were shortened, or that no tool is selected.
    pub warnings: Vec<String>,
}

/// Inspects the servers among a node's `entries`. Returns one item for each entry, which is empty if it is no server.
pub async fn inspect(entries: &[Option<&Capability>]) -> Vec<Inspected> {
    let scratch = std::env::temp_dir().join(format!("palyra-check-{}", palyra_client::new_ulid()));
    let lists = join_all(entries.iter().map(|entry| list(*entry, &scratch))).await;
    // The directory exists only if a server used it.
    let _ = std::fs::remove_dir_all(&scratch);
    let builtins = palyra_capability::builtins();
    let fixed = entries.iter().copied().flatten().chain(&builtins);
    let fixed = fixed.filter(|entry| entry.mcp_server().is_none());
    let mut taken: BTreeSet<String> = fixed.map(|entry| entry.name.clone()).collect();
    let inspected = entries
        .iter()
        .zip(lists)
        .map(|(entry, list)| match (entry, list) {
            (Some(template), Some(Ok(tools))) => compare(template, &tools, &mut taken),
            (_, list) => Inspected {
                problems: list.and_then(Result::err).into_iter().collect(),
                ..Inspected::default()
            },
        });
    inspected.collect()
}

async fn list(entry: Option<&Capability>, scratch: &Path) -> Option<Result<Vec<Tool>, String>> {
    let (template, server) = (entry?, entry?.mcp_server()?);
    let process = match Process::start(template, server, &scratch.join(&template.name)) {
        Ok(process) => process,
        Err(why) => return Some(Err(why)),
    };
    let tools = process.ready(server.start_timeout).await;
    process.stop().await;
    Some(tools)
}

fn compare(template: &Capability, tools: &[Tool], taken: &mut BTreeSet<String>) -> Inspected {
    let patterns = template.mcp_server().map_or(&[][..], |server| &server.tools);
    let mut offer = offer(template, patterns, tools, taken);
    if patterns.is_empty() {
        offer
            .warnings
            .push(format!("{}: {}", template.name, super::NO_TOOLS));
    }
    let is_offered = |name: &String| {
        let mut actions = offer.capabilities.iter().map(|capability| &capability.action);
        actions.any(|action| matches!(action, Action::McpTool { tool, .. } if tool == name))
    };
    let names = tools.iter().map(|tool| tool.name.clone());
    Inspected {
        not_offered: names.filter(|name| !is_offered(name)).collect(),
        problems: [unmatched(patterns, tools), offer.problems].concat(),
        offered: offer.capabilities,
        warnings: offer.warnings,
    }
}
