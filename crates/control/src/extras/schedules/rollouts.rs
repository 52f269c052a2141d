//! Schedules of rollouts: checks at creation, and the details that only such a schedule has.

use palyra_calendar::Expression;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::schedule::v1 as wire;
use palyra_state::rollouts::{self, Pace, Start, State};
use palyra_state::schedules::{Schedule, Spec};
use palyra_state::{Read, approvals, duration};

use crate::base::error::Error;
use crate::domains::work::rollouts::{pacing, preview, spec, window};

/// How many of a new schedule's occurrences are checked against its rollout's pace.
const CHECKED: usize = 16;

/// Builds the rollout that each occurrence starts. Refuses one that cannot take effect between two occurrences.
pub(super) fn template(
    view: &dyn Read,
    asked: &RolloutSpec,
    rhythm: &Expression,
    wall_ms: u64,
) -> Result<Start, Error> {
    if !asked.nodes.is_empty() {
        let next = "give the nodes a label with `palyra node label NODE NAME=VALUE`, and select them by it";
        return Err(Error::invalid(
            "nodes",
            "a schedule cannot name its rollout's nodes",
            next,
        ));
    }
    crate::base::files::refuse_stored(&asked.files)?;
    let start = spec::start_of(view, asked)?;
    let occurrences: Vec<u64> = rhythm.after(wall_ms).take(CHECKED + 1).collect();
    for (at, next) in occurrences.iter().zip(occurrences.iter().skip(1)) {
        check_pace(&start.pace, *at, start.pace.until_ms.min(next - at))?;
    }
    Ok(start)
}

/// Refuses a pace that would leave targets out, for an occurrence at the wall time `at` with this time limit.
fn check_pace(pace: &Pace, at: u64, limit: u64) -> Result<(), Error> {
    let ends = format!("an occurrence's rollout would end after {}", duration(limit));
    if !pace.waves.is_empty() && pace.soak_ms >= limit {
        let cause = format!("{ends}, during its first soak time of {}", duration(pace.soak_ms));
        return Err(Error::invalid(
            "soak_ms",
            cause,
            "shorten --soak, or run the schedule less often",
        ));
    }
    let opens_late = |hours: &&rollouts::Hours| window::opens_in(hours, at).is_ok_and(|wait| wait >= limit);
    match pace.hours.as_ref().filter(opens_late) {
        None => Ok(()),
        Some(hours) => {
            let cause = format!("{ends}, before the window {} opens", window::describe(hours));
            Err(Error::invalid(
                "window",
                cause,
                "use a --cron expression whose times lie in the window",
            ))
        }
    }
}

/// The warnings about the rollout of a schedule whose next occurrence is at `next_at`.
pub(crate) fn warnings(view: &dyn Read, spec: &Spec, next_at: u64, notice_ms: u64) -> Vec<String> {
    let Some(start) = &spec.rollout else {
        return Vec::new();
    };
    let rhythm =
        (start.pace.hours.as_ref()).and_then(|_| super::expression_of(&spec.rhythm, &spec.zone).ok());
    let period = rhythm.and_then(|rhythm| Some(rhythm.after(next_at).next()? - next_at));
    let limit = period.map(|period| period.min(start.pace.until_ms));
    let mut warnings = preview::lasting_warnings(view, start, notice_ms);
    warnings.extend(limit.and_then(|limit| pacing::window_warning(&start.pace, next_at, limit)));
    warnings
}

/// The fields that describe a schedule's rollout.
pub(super) fn info(view: &dyn Read, start: &Start) -> wire::ScheduleInfo {
    let nodes = match start.selection.selector.as_str() {
        "" => "all nodes",
        selector => selector,
    };
    let note = approvals::policy(view).rollouts_above.map(|limit| {
        let which = match start.follows {
            true => "each occurrence".to_owned(),
            false => format!("each occurrence with more targets than {limit}"),
        };
        format!("{which} waits for a second person's approval: palyra approval ls --subject rollout")
    });
    wire::ScheduleInfo {
        kind: "rollout".to_owned(),
        target: format!("{} on {nodes}", start.capability),
        input: String::from_utf8_lossy(&start.input).into_owned(),
        capability: start.capability.clone(),
        timeout_ms: start.pace.timeout_ms,
        rollout: Some(RolloutSpec {
            input: Default::default(),
            ..spec::spec_of(start)
        }),
        notes: note.into_iter().collect(),
        ..wire::ScheduleInfo::default()
    }
}

/// The schedule's state, with its cause and remedy, if its current rollout waits for a person.
pub(super) fn problem(view: &dyn Read, it: &Schedule) -> Option<(&'static str, (String, String))> {
    let current = rollouts::rollout(view, it.current?)?;
    let name = &current.name;
    match current.state() {
        State::Paused => {
            let problem =
                format!("its rollout {name} is paused, and will pause the schedule at its time limit");
            Some(("blocked", (problem, format!("palyra rollout get {name}"))))
        }
        State::AwaitingApproval => {
            let problem = format!("its rollout {name} waits for a second person's approval");
            Some((
                "unapproved",
                (
                    problem,
                    format!("palyra approval describe {}", current.approval_id?),
                ),
            ))
        }
        _ => None,
    }
}
