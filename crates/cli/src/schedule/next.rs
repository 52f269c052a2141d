//! `palyra schedule next`: the coming slots, in the schedule's own zone.

use clap::Args;
use palyra_calendar::Expression;
use palyra_client::wall_ms;
use palyra_proto::schedule::v1::ScheduleInfo;
use serde::Serialize;

use super::mistaken;
use crate::failure::Result;
use crate::output::table::{Column, column, text};
use crate::output::time::Moment;
use crate::output::{Record, Source, clock, note};
use crate::session::Global;

/// Which slots are shown.
#[derive(Debug, Args)]
pub(crate) struct Next {
    /// A schedule, or an expression in quotes
    #[arg(value_name = "NAME|CRON")]
    pub(super) name: String,
    /// The time zone; without it the schedule's, or UTC
    #[arg(long)]
    zone: Option<String>,
    /// Begin after this moment, which is in that zone unless it has an offset
    #[arg(long, value_name = "TIME")]
    after: Option<String>,
    /// How many slots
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

/// The name of a zone that was typed: a replica does not know which one is `local`.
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
        mistaken("this machine's time zone has no name: write one like Europe/Prague".to_owned())
    })
}

#[derive(Serialize)]
struct SlotView {
    at: Moment,
    local: String,
    weekday: String,
    odd: Option<&'static str>,
}

impl Record for SlotView {
    const COLUMNS: &'static [Column] = &[column("SLOT"), column("DAY"), column("WHEN"), text("NOTE")];

    fn key(&self) -> String {
        self.local.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.local.clone(),
            self.weekday.clone(),
            self.at.told(now_ms),
            self.odd.unwrap_or_default().to_owned(),
        ]
    }
}

pub(super) fn show(global: &Global, options: &Next, schedule: Option<ScheduleInfo>) -> Result {
    let it = schedule.unwrap_or_else(|| ScheduleInfo {
        rhythm: options.name.clone(),
        ..Default::default()
    });
    if ["paused", "unapproved", "blocked"].contains(&it.state.as_str()) {
        note(&format!(
            "{} is {}, and starts none of these until that ends",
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
            Some(SlotView {
                at: Moment(slot),
                local: at.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
                weekday: at.strftime("%a").to_string(),
                odd: rhythm.oddity(slot),
            })
        });
    global.out().list(&slots.collect::<Vec<_>>(), Source::default())
}
