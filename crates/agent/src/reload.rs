//! `reload`: makes this machine's agent read its capability files again, and prints what changed.

use palyra_output::failure::Result;
use palyra_output::{Out, table};

use crate::agent::DataDir;

/// Reloads the agent in `folder`.
pub async fn run(out: Out, folder: &DataDir) -> Result {
    let done = palyra_node::service::reload(&folder.existing().dir()).await?;
    let is_same = done.added.is_empty() && done.changed.is_empty() && done.removed.is_empty();
    let registered = match done.registered {
        true => "yes",
        false => "not yet; the agent registers its capabilities as soon as it can",
    };
    let facts = [
        (
            "reloaded",
            if is_same { "nothing has changed" } else { "" }.to_owned(),
        ),
        ("added", done.added.join(" ")),
        ("changed", done.changed.join(" ")),
        ("removed", done.removed.join(" ")),
        ("cannot be run", done.obstacles.join("\n")),
        ("registered", registered.to_owned()),
    ];
    out.plain(&done, &table::facts(&facts))
}
