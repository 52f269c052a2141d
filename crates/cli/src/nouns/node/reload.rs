//! `palyra node reload`: reloads this machine's agent through its socket, or other nodes with a job.

use clap::Args;
use palyra_agent::agent::DataDir;
use palyra_node::capability::RELOAD;
use palyra_types::labels::Selector;

use super::invoke::{self, Invoke};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;

/// The options of `palyra node reload`.
#[derive(Debug, Args)]
pub(crate) struct Reload {
    /// The node's name, id, or id prefix. Default: this machine's agent
    #[arg(conflicts_with_all = ["labels", "all"])]
    node: Option<String>,
    /// Reload all nodes with these labels or facts, as a rollout
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Reload all nodes, as a rollout
    #[arg(long, conflicts_with = "labels")]
    all: bool,
    #[command(flatten)]
    folder: DataDir,
}

pub(super) async fn run(global: &Global, reload: Reload) -> Result {
    if reload.node.is_none() && reload.labels.is_empty() && !reload.all {
        return palyra_agent::reload::run(global.out(), &reload.folder).await;
    }
    let session = global.open()?;
    let job = Invoke::of(RELOAD, reload.node, reload.labels, reload.all);
    let done = invoke::run(global, &session.client, job).await;
    session.close().await;
    // Other errors name the capability too, such as a denial by the access policy.
    let lacks = format!("has no capability {RELOAD}");
    if done
        .as_ref()
        .is_err_and(|failure| failure.words().contains(&lacks))
    {
        note(&format!(
            "an agent from an earlier release has no {RELOAD}; on its machine, run: palyra node restart"
        ));
    }
    done
}
