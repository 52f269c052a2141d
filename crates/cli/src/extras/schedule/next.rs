//! `palyra schedule next`: prints upcoming occurrences in the schedule's time zone.

use clap::Args;
use palyra_calendar::Expression;
use palyra_client::wall_ms;
use palyra_proto::schedule::v1::ScheduleInfo;
use serde::Serialize;

use super::mistaken;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, Source, clock, note};

/// The options of `palyra schedule next`.
#[derive(Debug, Args)]
pub(crate) struct Next {
    /// A schedule's name, or a quoted cron expression
    #[arg(value_name = "NAME|CRON")]
    pub(super) name: String,
    /// The time zone. Default: the schedule's zone, or UTC
    #[arg(long)]
    zone: Option<String>,
    /// Show occurrences after this time. If it has no UTC offset, the schedule's time zone or --zone applies
    #[arg(long, value_name = "TIME")]
    after: Option<String>,
    /// The number of occurrences to show
    #[arg(short = 'n', long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
    count: u16,
}

impl Next {
    pub(super) fn is_expression(&self) -> bool {
        self.name
            .trim()
            .contains(|one: char| one.is_whitespace() || "@*".contains(one))
    }
}

/// Resolves the zone `local` to its IANA name, because a replica does not know this machine's zone.
pub(super) fn zone_name(typed: Option<&str>) -> Result<String> {
    let typed = typed.unwrap_or_default();
    if !typed.eq_ignore_ascii_case("local") {
        return Ok(typed.to_owned());
    }
    let name = clock::zone_named(typed)
        .map_err(mistaken)?
        .iana_name()
        .map(str::to_owned);
    name.ok_or_else(|| {
        mistaken("this machine's time zone has no name: give one such as Europe/Prague".to_owned())
    })
}

#[derive(Serialize)]
struct OccurrenceView {
    at: Moment,
    local: String,
    weekday: String,
    odd: Option<&'static str>,
}

impl Record for OccurrenceView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("SLOT").cell(|row, _| row.local.clone()),
        column("DAY").cell(|row, _| row.weekday.clone()),
        column("WHEN").cell(|row, now| row.at.to_text(now)),
        text("NOTE").cell(|row, _| row.odd.unwrap_or_default().to_owned()),
    ];

    fn key(&self) -> String {
        self.local.clone()
    }
}

pub(super) fn show(global: &Global, options: &Next, schedule: Option<ScheduleInfo>) -> Result {
    let it = schedule.unwrap_or_else(|| ScheduleInfo {
        rhythm: options.name.clone(),
        ..Default::default()
    });
    // A task may start even though one of its tools is unusable, or an earlier task waits for an approval.
    if it.state == "paused" || (it.task.is_none() && ["unapproved", "blocked"].contains(&it.state.as_str())) {
        note(&format!(
            "{} is {}; these occurrences will not start while it is in that state",
            it.name, it.state
        ));
    }
    let rhythm = Expression::parse(
        &it.rhythm,
        &zone_name(options.zone.as_deref().or(Some(&it.zone)))?,
    )
    .map_err(mistaken)?;
    for text in palyra_calendar::notes(rhythm.text(), rhythm.zone_name()) {
        note(&format!("warning: {text}"));
    }
    let after = options.after.as_ref().map_or(Ok(Moment(wall_ms())), |text| {
        clock::parse_in_zone(text, rhythm.zone())
    });
    let slots = rhythm
        .after(after.map_err(mistaken)?.0)
        .take(options.count.into())
        .map_while(|slot| {
            let at = rhythm.local(slot)?;
            Some(OccurrenceView {
                at: Moment(slot),
                local: at.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
                weekday: at.strftime("%a").to_string(),
                odd: rhythm.oddity(slot),
            })
        });
    global.out().list(&slots.collect::<Vec<_>>(), Source::default())
}
