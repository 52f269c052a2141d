//! `palyra cluster recover`: shows what is left of a cluster, says what would be lost, and asks before it acts.

use std::path::PathBuf;

use clap::Args;
use palyra_backup::offline::{Request, Survey};

use super::file::place_text;
use super::offline;
use super::restore::{NewCluster, report};
use crate::failure::{Failure, Result};
use crate::output::confirm;
use crate::output::table::{Style, column, draw, facts};
use crate::session::Global;

/// What is recovered.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The data folders that are left, or copies; no replica may run on them
    #[arg(required = true, value_name = "DIR")]
    folders: Vec<PathBuf>,
    #[command(flatten)]
    new: NewCluster,
    /// Accept the loss without being asked
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn run(global: &Global, recover: &Recover) -> Result {
    let target = recover.new.target(global)?;
    let folders = recover.folders.iter().map(|dir| {
        dir.canonicalize()
            .map_err(|error| Failure::file("find", dir, &error))
    });
    let survey: Survey = offline::ask(&Request::Survey(folders.collect::<Result<_>>()?))?;
    if target.data_dir.is_none() {
        let next = "Nothing was made. To recover, repeat with --data-dir DIR and without --dry-run.";
        return global
            .out()
            .plain(&survey, &format!("{}\n{next}\n", survey_text(&survey)));
    }
    if global.output.is_table() {
        global.out().plain(&survey, &(survey_text(&survey) + "\n"))?;
    }
    let lost = loss(&survey);
    if !recover.yes {
        confirm(
            &format!("These folders will be fenced. Lost: {lost}"),
            "the same command",
        )?;
    }
    let restored = offline::ask(&Request::Recover(survey.clone(), target.clone()))?;
    report(global, &target, restored, lost, Some(&survey))
}

fn loss(survey: &Survey) -> String {
    let index = survey.folders.first().map_or(0, |best| best.last_index);
    match (survey.may_lose_writes, survey.known_lost_entries) {
        (false, _) => "no acknowledged write, unless these folders are older copies".to_owned(),
        (true, 0) => format!("any write after index {index}, which only the missing replicas can have"),
        (true, known) => format!("every write after index {index}: at least {known} log entries"),
    }
}

fn survey_text(survey: &Survey) -> String {
    let columns = [
        "REPLICA",
        "TERM",
        "INDEX",
        "VOTE",
        "APPLIED",
        "STATE HASH",
        "FOLDER",
    ]
    .map(column);
    let (usable, unusable): (Vec<_>, Vec<_>) = survey.folders.iter().partition(|one| one.problem.is_empty());
    let rows = usable.iter().map(|one| {
        vec![
            one.replica.clone(),
            one.term.to_string(),
            one.last_index.to_string(),
            format!("{} in {}", one.vote, one.vote_term),
            one.applied_index.to_string(),
            one.state_hash.chars().take(12).collect(),
            one.path.display().to_string(),
        ]
    });
    let mut lines = vec![("cluster", survey.cluster_id.clone())];
    lines.extend(usable.first().map(|best| {
        (
            "best",
            format!(
                "{}: {}",
                best.replica,
                place_text(best.last_index, best.last_at_ms)
            ),
        )
    }));
    lines.extend(
        unusable
            .iter()
            .map(|one| ("unusable", format!("{}: {}", one.path.display(), one.problem))),
    );
    if !survey.missing.is_empty() {
        lines.push((
            "missing",
            format!(
                "{}: after a recovery, never start them again",
                survey.missing.join(", ")
            ),
        ));
    }
    lines.push(("lost", loss(survey)));
    if survey.has_majority {
        lines.push((
            "advice",
            "these folders are a majority: unless they are older copies, start them instead".to_owned(),
        ));
    }
    format!(
        "{}\n{}",
        draw(
            &columns,
            &rows.collect::<Vec<_>>(),
            Style {
                wide: true,
                color: false,
                room: None
            },
            true
        ),
        facts(&lines)
    )
}
