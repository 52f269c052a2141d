//! `palyra team`: lists teams, and moves devices between them.

use clap::{Args, Subcommand};
use palyra_proto::access::v1::{ListTeamsRequest, TeamInfo};
use palyra_proto::bulk::v1::BulkRequest;

use crate::shared::bulk::{self, Selection};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::teams;

/// The subcommands of `palyra team`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the teams, with their machines and people
    #[command(visible_alias = "list", after_help = "Example:\n  palyra team ls")]
    Ls,
    /// Move machines into a team, which may be new. Their former team's work on them stops
    #[command(
        visible_alias = "add",
        after_help = "Example:\n  palyra team assign north till-1 till-2\n  palyra team assign south -l site=brno"
    )]
    Assign {
        /// The team's name
        #[arg(value_name = "TEAM", value_parser = teams::parse_name)]
        to: String,
        #[command(flatten)]
        which: Devices,
    },
    /// Take machines out of their team. The team's work on them stops
    #[command(after_help = "Example:\n  palyra team unassign till-1\n  palyra team unassign --team north")]
    Unassign(Devices),
}

/// The devices that a command moves.
#[derive(Debug, Args)]
pub(crate) struct Devices {
    /// The machines, each given by name, id or id prefix
    #[arg(required_unless_present = bulk::SELECTED, conflicts_with = bulk::SELECTED)]
    device: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Move a selection without asking
    #[arg(short, long)]
    yes: bool,
}

const COLUMNS: &[Field<TeamInfo>] = &[
    column("NAME").cell(|team, _| team.name.clone()),
    column("DEVICES").cell(|team, _| team.devices.to_string()),
    column("ONLINE").cell(|team, _| team.online.to_string()),
    text("OPERATORS").cell(|team, _| team.operators.join(", ")),
    wide("CREATED").cell(|team, now| Moment(team.created_at_ms).by(&team.created_by, now)),
];

/// Runs a subcommand of `palyra team`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    let out = global.out();
    teams::require(client, true).await?;
    let move_devices = async |action: bulk::Action, to: String, which: Devices| {
        let yes = which.yes || !which.device.is_empty();
        let request = BulkRequest {
            to_team: Some(to),
            ..which.selection.request(which.device, &which.reason)?
        };
        action.run(global, client, request, yes).await
    };
    match verb {
        Verb::Ls => {
            let answer = client.list_teams(ListTeamsRequest::default()).await?;
            out.messages(&answer.teams, COLUMNS, answer.read.into())?;
            if answer.teams.is_empty() && out.format.is_table() {
                note("there are no teams yet; to create one: palyra team assign NAME NODE");
            }
        }
        Verb::Assign { to, which } => move_devices(bulk::ASSIGN, to, which).await?,
        Verb::Unassign(which) => move_devices(bulk::UNASSIGN, String::new(), which).await?,
    }
    session.close().await;
    Ok(())
}
