//! `palyra journal retention`: shows and sets how many rows the journal keeps, and for how long.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Client, wall_ms};
use palyra_proto::journal::v1::{Retention, SetRetentionRequest};
use palyra_types::limits::{JOURNAL_AGE_RANGE, JOURNAL_ROWS_RANGE};
use serde::Serialize;

use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::confirm;
use crate::shared::output::time::{Moment, millis, parse_limit, span};

/// The subcommands of `palyra journal retention`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the retention settings, and the age of the oldest row in each class of journal rows
    #[command(visible_aliases = ["get", "describe"], after_help = "Example:\n  palyra journal retention show")]
    Show,
    /// Change the retention settings. An omitted option keeps its value
    #[command(after_help = "Example:\n  palyra journal retention set --max-age 800d --routine-rows 1000000")]
    Set(Set),
}

/// The options of `palyra journal retention set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The maximum age of any row, from 1d to 3660d. Audit rows are kept this long. Default: 400d
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_age,
        required_unless_present_any = ["routine_rows", "automatic_rows"]
    )]
    max_age: Option<Duration>,
    /// How many routine rows to keep (jobs, runs, model calls, nodes going online or offline). Default: 200000
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(JOURNAL_ROWS_RANGE))]
    routine_rows: Option<u64>,
    /// How many rows to keep in each of these classes: certificate renewals, uses of secrets, grants, denied calls,
    /// rollouts' targets, connections. Default: 500000
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(JOURNAL_ROWS_RANGE))]
    automatic_rows: Option<u64>,
    /// Do not ask for confirmation when a lower setting will delete rows
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

fn parse_age(text: &str) -> std::result::Result<Duration, String> {
    let (min, max) = JOURNAL_AGE_RANGE.into_inner();
    let age = Some(parse_limit(text)?).filter(|age| JOURNAL_AGE_RANGE.contains(&millis(*age)));
    age.ok_or_else(|| format!("the value must be from {} to {}", span(min), span(max)))
}

/// The journal's retention settings, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RetentionView {
    max_age_ms: u64,
    routine_rows: u64,
    automatic_rows: u64,
    classes: Vec<ClassView>,
}

#[derive(Debug, Clone, Serialize)]
struct ClassView {
    name: String,
    rows: u64,
    oldest_at: Moment,
}

impl From<Retention> for RetentionView {
    fn from(retention: Retention) -> RetentionView {
        let classes = retention.classes.into_iter().map(|class| ClassView {
            name: class.name,
            rows: class.rows,
            oldest_at: Moment(class.oldest_at_ms),
        });
        RetentionView {
            max_age_ms: retention.max_age_ms,
            routine_rows: retention.routine_rows,
            automatic_rows: retention.automatic_rows,
            classes: classes.collect(),
        }
    }
}

impl ClassView {
    fn text(&self) -> String {
        match self.rows {
            0 => format!("{}: no rows", self.name),
            rows => format!(
                "{}: {rows} rows, oldest {}",
                self.name,
                self.oldest_at.to_text(wall_ms())
            ),
        }
    }
}

impl RetentionView {
    /// The journal line of `palyra cluster status`.
    pub(crate) fn summary(&self) -> String {
        self.classes
            .iter()
            .take(2)
            .map(ClassView::text)
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn facts(&self) -> Vec<(&'static str, String)> {
        let held = (
            "held",
            self.classes
                .iter()
                .map(ClassView::text)
                .collect::<Vec<_>>()
                .join("\n"),
        );
        if self.max_age_ms == 0 {
            let rows = format!(
                "{} of all classes together, until the cluster is at feature level 5",
                self.routine_rows
            );
            return vec![("rows", rows), held];
        }
        vec![
            ("max age", span(self.max_age_ms)),
            ("routine rows", self.routine_rows.to_string()),
            ("automatic rows", self.automatic_rows.to_string()),
            held,
        ]
    }
}

pub(super) async fn run(global: &Global, client: &Client, verb: Option<Verb>) -> Result {
    let answer = client.journal_retention().await?;
    let before = RetentionView::from(answer.retention.unwrap_or_default());
    let Some(Verb::Set(set)) = verb else {
        return global.out().one(&before, answer.read.into(), &before.facts());
    };
    let request = SetRetentionRequest {
        request_id: global.request_id(),
        max_age_ms: set.max_age.map_or(0, millis),
        routine_rows: set.routine_rows.unwrap_or(0),
        automatic_rows: set.automatic_rows.unwrap_or(0),
    };
    if set.dry_run.is_on {
        return dry_run::show(global, client, Change::Retention(request)).await;
    }
    let is_lower = (1..before.max_age_ms).contains(&request.max_age_ms)
        || (1..before.routine_rows).contains(&request.routine_rows)
        || (1..before.automatic_rows).contains(&request.automatic_rows);
    if is_lower && !set.yes {
        confirm(
            "the rows beyond the lower limit will be removed permanently",
            "the same command with --yes",
        )?;
    }
    let answer = client.set_journal_retention(request).await?;
    let after = RetentionView::from(answer.retention.unwrap_or_default());
    global.out().one(&after, answer.write.into(), &after.facts())
}
