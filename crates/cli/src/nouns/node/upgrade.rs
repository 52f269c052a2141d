//! `palyra node upgrade`: a rollout of the capability `agent.upgrade`, with careful defaults.

use clap::Args;
use palyra_bundle::{AGENT, Version};
use palyra_client::Client;
use palyra_node::capability::UPGRADE;
use palyra_proto::rollout::v1::RolloutSpec;

use crate::nouns::bundle::install;
use crate::nouns::rollout::start::RolloutArgs;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;

/// The options of `palyra node upgrade`.
#[derive(Debug, Args)]
#[command(
    mut_arg("waves", |waves| waves.default_value("1,10%,100%")),
    mut_arg("soak", |soak| soak.default_value("1m"))
)]
pub(crate) struct Upgrade {
    /// A version of the bundle palyra-agent, as listed by `palyra bundle ls`. Put it before --node
    #[arg(id = "agent_version", value_name = "VERSION")]
    version: Version,
    /// Go back to VERSION, which the nodes have kept. The cluster needs no bundle for it
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    options: RolloutArgs,
}

/// Starts and follows the rollout.
pub(super) async fn run(global: &Global, client: &Client, upgrade: Upgrade) -> Result {
    let version = upgrade.version.as_str();
    if !upgrade.rollback {
        let started = install::start(global, client, UPGRADE, (AGENT, version), upgrade.options).await;
        return started.inspect_err(|failure| {
            if failure.words().contains("has no bundle") && global.output.is_table() {
                note("note: to go back to a version that the nodes have kept, add --rollback");
            }
        });
    }
    let input = serde_json::json!({ "name": AGENT, "version": version });
    let work = RolloutSpec {
        capability: UPGRADE.to_owned(),
        input: input.to_string().into(),
        ..RolloutSpec::default()
    };
    upgrade.options.start(global, client, work).await
}
