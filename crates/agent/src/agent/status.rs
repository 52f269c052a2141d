//! `status`: prints the state of this machine's agent.

use palyra_node::service::{self, AgentStatus, ServiceStatus};
use palyra_output::failure::{Failure, Result};
use palyra_output::time::{Moment, span};
use palyra_output::{Out, hint, link, table};
use serde::Serialize;

use super::DataDir;

#[derive(Serialize)]
struct StatusView {
    #[serde(flatten)]
    status: ServiceStatus,
    #[serde(rename = "proxy_setting")]
    proxy: String,
}

/// Prints the agent's status. Exits with code 7 if it is not running.
pub async fn status(out: Out, folder: DataDir) -> Result {
    let status = service::status(&folder.dir()).await?;
    let proxy = palyra_node::network::describe_proxy(&folder.dir());
    let text = hint::localised(&table::facts(&status_facts(
        &status,
        &proxy,
        service::log_command(&folder.dir()),
    )));
    let view = StatusView { status, proxy };
    out.plain(&view, &text)?;
    view.status.running.then_some(()).ok_or(Failure::Silent(7))
}

fn status_facts(status: &ServiceStatus, proxy: &str, log: Option<String>) -> Vec<(&'static str, String)> {
    let mut facts = vec![(
        "agent",
        if status.running { "running" } else { "stopped" }.to_owned(),
    )];
    if let Some(agent) = &status.agent {
        let session = if agent.replica_id == 0 {
            agent.state.clone()
        } else {
            format!(
                "{} to replica {} ({}) over {}",
                agent.state, agent.replica_id, agent.endpoint, agent.transport
            )
        };
        facts.extend([
            ("process", format!("{}, up {}", agent.pid, span(agent.uptime_ms))),
            ("device", agent.device_id.clone()),
            ("name", agent.name.clone()),
            ("session", session),
            ("way", way_text(agent)),
            ("fallback", agent.fallback.clone()),
        ]);
        facts.extend(link::facts(&agent.link));
        facts.extend([
            (
                "heard",
                Moment(agent.last_heard_at_ms).to_text(palyra_client::wall_ms()),
            ),
            ("running", agent.running.join(" ")),
            ("awaiting consent", agent.mediation.join(" ")),
            ("unreported", agent.unreported.join(" ")),
            ("worker", agent.worker.clone()),
            ("capabilities", agent.capabilities.join(" ")),
            ("MCP servers", crate::check::servers(&agent.mcp)),
            ("trusted keys", agent.trusted_keys.clone()),
            ("bundles", crate::bundles::summary(&agent.bundles)),
            ("cannot be run", agent.obstacles.join("\n")),
            ("reload failed", agent.reload_error.clone()),
            ("input schemas", agent.schema_warning.clone()),
            (
                "certificate",
                format!("{} expires {}", agent.fingerprint, end_text(agent.not_after_ms)),
            ),
            ("renewals", renewals(agent)),
            ("certificate problem", agent.certificate_problem.clone()),
            ("last error", agent.last_error.clone()),
        ]);
    }
    facts.push(("proxy", proxy.to_owned()));
    facts.push(("log", log.unwrap_or(status.log_file.display().to_string())));
    facts.push((
        "installed",
        status
            .installed
            .as_ref()
            .map(|path| path.display().to_string())
            .unwrap_or_default(),
    ));
    facts
}

fn way_text(agent: &AgentStatus) -> String {
    match agent.replica_id {
        0 => String::new(),
        _ => format!("{}{}", agent.way, table::prefixed(" through ", &agent.proxy)),
    }
}

fn renewals(agent: &AgentStatus) -> String {
    match (agent.renewals, agent.renewed_at_ms) {
        (0, 0) => String::new(),
        (count, 0) => format!("{count}, none since the agent's start"),
        (count, at_ms) => format!("{count}, the last {}", end_text(at_ms)),
    }
}

fn end_text(at_ms: u64) -> String {
    Moment(at_ms).to_text(palyra_client::wall_ms())
}
