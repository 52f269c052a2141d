//! `palyra node mediation`: allows or denies the jobs that wait for consent on this machine.

use clap::Subcommand;
use palyra_node::capability::OPEN_URL;
use palyra_node::mediation::{Pending, decide, list};
use palyra_output::failure::Result;
use palyra_output::table::{Field, column, harmless, text, wide};
use palyra_output::time::Moment;
use palyra_output::{Out, Record, Source, note, view};
use serde::Serialize;

use super::agent::DataDir;

/// The subcommands of `palyra node mediation`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the jobs that wait for consent on this machine
    #[command(visible_alias = "list", after_help = "Example:\n  palyra node mediation ls")]
    Ls(DataDir),
    /// Allow a waiting job to run
    #[command(after_help = "Example:\n  palyra node mediation allow 01J9ZM")]
    Allow {
        /// The job's id, or a prefix of it
        id: String,
        #[command(flatten)]
        folder: DataDir,
    },
    /// Deny a waiting job
    #[command(after_help = "Example:\n  palyra node mediation deny 01J9ZM")]
    Deny {
        /// The job's id, or a prefix of it
        id: String,
        #[command(flatten)]
        folder: DataDir,
    },
}

view! {
    /// A job that waits for consent, for output.
    #[derive(Debug, Clone, Serialize)]
    struct QuestionView from pending: Pending {
        id: String,
        capability: String,
        description: String,
        input: String = pending.payload,
        since: Moment = Moment(pending.since_ms),
        deadline_at: Moment = Moment(pending.deadline_at_ms),
    }
}

impl Record for QuestionView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("CAPABILITY").cell(|row, _| row.capability.clone()),
        text("INPUT").cell(|row, _| row.input.clone()),
        column("ASKED").cell(|row, now| row.since.to_text(now)),
        column("LAPSES").cell(|row, now| row.deadline_at.to_text(now)),
        column("ID").cell(|row, _| row.id.clone()),
        wide("DESCRIPTION").cell(|row, _| row.description.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

/// Runs a subcommand of `palyra node mediation`.
pub(crate) async fn run(out: Out, verb: Verb) -> Result {
    let (id, folder, allow) = match verb {
        Verb::Ls(folder) => {
            let pending = list(&folder.existing().dir()).await?;
            let items: Vec<QuestionView> = pending.into_iter().map(QuestionView::from).collect();
            out.list(&items, Source::default())?;
            // A table shortens its cells, which could hide the end of a host name.
            for row in items
                .iter()
                .filter(|row| row.capability == OPEN_URL && out.format.is_table())
            {
                note(&harmless(&format!("{} opens {}", row.id, row.input)));
            }
            return Ok(());
        }
        Verb::Allow { id, folder } => (id, folder, true),
        Verb::Deny { id, folder } => (id, folder, false),
    };
    let view = QuestionView::from(decide(&folder.existing().dir(), &id, allow).await?);
    let word = if allow { "allowed" } else { "denied" };
    out.plain(&view, &format!("{word}: {} ({})\n", view.capability, view.id))
}
