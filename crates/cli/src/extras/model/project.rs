//! `palyra project`: operators and tokens whose model calls are counted together.

use clap::Subcommand;
use palyra_proto::model::v1::{ProjectInfo, SetProjectRequest};

use super::{removal, show_change};
use crate::shared::describe;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};

/// The subcommands of `palyra project`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a project, or replace its members
    #[command(
        visible_alias = "create",
        after_help = "Example:\n  palyra project set support --member ann,bob/chatbot"
    )]
    Set {
        /// The project's name
        name: String,
        /// A member: OPERATOR or OPERATOR/TOKEN. Can be repeated. Members may call models even with the viewer role
        #[arg(
            long = "member",
            value_name = "PRINCIPAL",
            required = true,
            value_delimiter = ','
        )]
        members: Vec<String>,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// List projects
    #[command(visible_alias = "list", after_help = "Example:\n  palyra project ls")]
    Ls,
    /// Show one project with its members
    #[command(after_help = "Example:\n  palyra project describe support")]
    Describe {
        /// The project's name
        name: String,
    },
    /// Delete a project. Fails if a budget refers to it, or if it has memory items
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra project rm support")]
    Rm {
        /// The project's name
        name: String,
    },
}

const COLUMNS: &[Field<ProjectInfo>] = &[
    column("NAME").cell(|project, _| project.name.clone()),
    text("MEMBERS").cell(|project, _| project.members.join(",")),
];

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Set {
            name,
            members,
            dry_run,
        } => {
            let request = SetProjectRequest {
                request_id: global.request_id(),
                name: name.clone(),
                members,
            };
            if dry_run.is_on {
                dry_run::show(global, client, Change::Project(request)).await?;
            } else {
                show_change(global, "project", &name, client.set_project(request).await?)?;
            }
        }
        Verb::Rm { name } => show_change(
            global,
            "removed",
            &name,
            client.remove_project(removal(global, &name)).await?,
        )?,
        Verb::Describe { name } => {
            let answer = client.list_projects().await?;
            let found = describe::find("project", &name, &answer.projects, |it| it.name.clone())?;
            let facts = [("name", found.name.clone()), ("members", found.members.join(","))];
            global.out().message(found, answer.read.into(), &facts)?;
        }
        Verb::Ls => {
            let answer = client.list_projects().await?;
            global
                .out()
                .messages(&answer.projects, COLUMNS, answer.read.into())?;
        }
    }
    session.close().await;
    Ok(())
}
