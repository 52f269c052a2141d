//! `palyra project`: operators and tokens whose model calls are counted together.

use clap::Subcommand;
use palyra_proto::model::v1::SetProjectRequest;
use serde::Serialize;

use super::{removal, show_change};
use crate::failure::Result;
use crate::output::Record;
use crate::output::table::{Column, column, text};
use crate::session::Global;

/// What can be done with projects.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Makes a project, or replaces its members
    #[command(
        visible_alias = "create",
        after_help = "Example:\n  palyra project set support --member ann,bob/chatbot"
    )]
    Set {
        /// What the project is called
        name: String,
        /// An operator, or OPERATOR/TOKEN; several. Members may call models, even viewers
        #[arg(
            long = "member",
            value_name = "PRINCIPAL",
            required = true,
            value_delimiter = ','
        )]
        members: Vec<String>,
    },
    /// Lists projects
    #[command(visible_alias = "list", after_help = "Example:\n  palyra project ls")]
    Ls,
    /// Deletes a project that no budget names
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra project rm support")]
    Rm {
        /// The project
        name: String,
    },
}

#[derive(Serialize)]
struct ProjectView {
    name: String,
    members: Vec<String>,
}

impl Record for ProjectView {
    const COLUMNS: &'static [Column] = &[column("NAME"), text("MEMBERS")];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, _: u64) -> Vec<String> {
        vec![self.name.clone(), self.members.join(",")]
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Set { name, members } => {
            let request = SetProjectRequest {
                request_id: global.request_id(),
                name: name.clone(),
                members,
            };
            show_change(global, "project", &name, client.set_project(request).await?)?;
        }
        Verb::Rm { name } => show_change(
            global,
            "removed",
            &name,
            client.remove_project(removal(global, &name)).await?,
        )?,
        Verb::Ls => {
            let answer = client.list_projects().await?;
            let all: Vec<_> = answer
                .projects
                .into_iter()
                .map(|it| ProjectView {
                    name: it.name,
                    members: it.members,
                })
                .collect();
            global.out().list(&all, answer.read.into())?;
        }
    }
    session.close().await;
    Ok(())
}
