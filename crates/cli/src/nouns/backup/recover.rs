//! `palyra cluster recover`: rebuilds a cluster from the remaining data directories, after confirming the data loss.

use std::path::PathBuf;

use clap::Args;
use palyra_backup::offline::{Request, Survey, level_note};

use super::file::place_text;
use super::offline;
use super::restore::{NewCluster, report};
use super::sources::SourceOptions;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::confirm;
use crate::shared::output::table::{Style, column, draw, facts};

/// The records that recovery invalidates, because the lost replicas may have run or used them.
const ENDED: &str = "open tasks and runs, jobs that may run only once, grants and pairing codes";

/// The options of `palyra cluster recover`.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The remaining data directories, or copies of them. Their replicas must be stopped
    #[arg(required = true, value_name = "DIR")]
    folders: Vec<PathBuf>,
    #[command(flatten)]
    new: NewCluster,
    /// The key encryption key file. Needed if the directories contain no key and their kek.command cannot run here,
    /// or if the log archive has a newer key. It can be repeated
    #[arg(long, value_name = "FILE")]
    kek: Vec<PathBuf>,
    #[command(flatten)]
    stores: SourceOptions,
    /// Accept the data loss without asking for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn run(global: &Global, recover: &Recover) -> Result {
    let target = recover.new.target(global)?;
    let kek = Some(offline::read_keks(&recover.kek)?).filter(|keys| !keys.is_empty());
    let sources = recover.stores.sources(None)?;
    let folders = recover.folders.iter().map(|dir| {
        dir.canonicalize()
            .map_err(|error| Failure::file("find", dir, &error))
    });
    let survey: Survey = offline::ask(&Request::Survey(folders.collect::<Result<_>>()?))?;
    let text = survey_text(
        &survey,
        target.hold,
        sources.log.as_ref().or(survey.archive.as_ref()),
    );
    if target.data_dir.is_none() {
        let next = "Nothing was written. To recover, repeat with --data-dir DIR and without --dry-run.";
        return global.out().plain(&survey, &format!("{text}\n{next}\n"));
    }
    if global.output.is_table() {
        global.out().plain(&survey, &(text + "\n"))?;
    }
    let lost = loss(&survey);
    if !recover.yes {
        confirm(
            &format!("These directories will be fenced. Lost: {lost}. Invalidated: {ENDED}"),
            "the same command",
        )?;
    }
    let restored = offline::ask(&Request::Recover(survey.clone(), target.clone(), kek, sources))?;
    report(global, &recover.new, &target, restored, lost, Some(&survey))
}

fn loss(survey: &Survey) -> String {
    // Count only applied entries, because later ones may come from a former leader and may have been overwritten.
    let index = survey.folders.first().map_or(0, |best| best.applied_index);
    match (survey.may_lose_writes, survey.known_lost_entries) {
        (false, _) => "no acknowledged write, unless these directories are outdated copies".to_owned(),
        (true, 0) => format!("any write after index {index} that only the missing replicas have"),
        (true, known) => format!("writes after index {index}: at least {known} log entries"),
    }
}

/// Says how the recovery finds the revocations that only the missing replicas had. Empty if it has no way.
fn archive_text(survey: &Survey, archive: Option<&String>) -> String {
    match archive {
        Some(store) if survey.may_lose_writes => {
            format!("{store} will be replayed; if it is unreadable or incomplete, the cluster starts held")
        }
        Some(store) => format!("{store} will be replayed; if it is incomplete, the cluster starts held"),
        None if survey.from_standby && survey.may_lose_writes => {
            "none, so the last revocations may be lost, and the cluster starts held".to_owned()
        }
        None => String::new(),
    }
}

fn survey_text(survey: &Survey, is_held: bool, archive: Option<&String>) -> String {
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
    if let Some(best) = usable.first() {
        let place = place_text(best.last_index, best.last_at_ms);
        lines.push(("best", format!("{}: {place}", best.replica)));
    }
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
    lines.push(("archive", archive_text(survey, archive)));
    lines.push(("ended", ENDED.to_owned()));
    let level = usable.first().and_then(|best| {
        let restored = palyra_state::cluster::restored_level(best.feature_level, is_held);
        level_note(best.feature_level, restored, palyra_types::limits::FEATURE_LEVEL)
    });
    lines.extend(level.map(|note| ("note", note)));
    if survey.has_majority {
        lines.push((
            "advice",
            "these directories are a majority: unless they are outdated copies, start them instead"
                .to_owned(),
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
