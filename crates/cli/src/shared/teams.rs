//! The options and messages about teams that several commands share.

use clap::Args;
use palyra_client::Client;
use palyra_types::Feature;

use crate::shared::failure::Result;
use crate::shared::features;
use crate::shared::output::note;

/// The options that limit a new operator or token.
#[derive(Debug, Args)]
pub(crate) struct Restriction {
    /// See and change only the machines and work of these teams. Can be repeated
    #[arg(long = "team", alias = "teams", value_name = "TEAM", value_delimiter = ',', value_parser = parse_name)]
    pub(crate) teams: Vec<String>,
    /// Run work, but do not enrol, revoke or remove machines
    #[arg(long)]
    pub(crate) work_only: bool,
}

impl Restriction {
    pub(crate) fn is_given(&self) -> bool {
        self.work_only || !self.teams.is_empty()
    }
}

/// Refuses an empty name, because an unset shell variable must not remove a limit. The cluster checks the rest.
pub(crate) fn parse_name(typed: &str) -> std::result::Result<String, &'static str> {
    match typed.trim() {
        "" => Err("the name is empty; list the teams with: palyra team ls"),
        name => Ok(name.to_lowercase()),
    }
}

/// Fails if a request uses teams, and a replica would ignore that and act on the whole cluster.
pub(crate) async fn require(client: &Client, is_used: bool) -> Result {
    if !is_used {
        return Ok(());
    }
    features::require(client, Feature::Teams, "a limit to teams or to work").await
}

/// Says which teams a command has created, so that a mistyped name is noticed.
pub(crate) fn note_new(names: &[String]) {
    for name in names {
        note(&format!(
            "the team {name} is new; to see all teams: palyra team ls"
        ));
    }
}

/// Adds the teams to the description of some nodes.
pub(crate) fn within(nodes: String, teams: &[String]) -> String {
    match teams {
        [] => nodes,
        _ => format!("{nodes} in {}", teams.join(", ")),
    }
}

/// The labelled lines that describe the limits of an operator or token. They are empty if it has none.
pub(crate) fn facts(teams: &[String], work_only: bool) -> [(&'static str, String); 2] {
    let work = if work_only {
        "cannot enrol, revoke or remove machines"
    } else {
        ""
    };
    [("teams", teams.join(", ")), ("work only", work.to_owned())]
}

/// The limits of an operator or token, for a table's cell.
pub(crate) fn cell(teams: &[String], work_only: bool) -> String {
    let words = teams
        .iter()
        .map(String::as_str)
        .chain(work_only.then_some("work only"));
    Vec::from_iter(words).join(", ")
}
