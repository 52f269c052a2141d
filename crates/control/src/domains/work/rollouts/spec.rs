//! Converts between the wire's `RolloutSpec` and the command that starts a rollout.

use std::collections::BTreeSet;

use bytes::Bytes;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_state::rollouts::{self, Amount, Hours, Pace, PerLabel, Selection, Start, limits};
use palyra_state::{Code, Read, Reject, duration, facts};

use super::text::{self, trim};
use crate::base::error::Error;
use crate::base::{files, json, selector, teams};

/// Builds the command for a spec, with defaults filled in and node names resolved. The caller sets the id and the name.
///
/// Refuses options that are invalid or contradict each other. Whether the selected nodes suit the spec is not checked.
pub(crate) fn start_of(view: &dyn Read, spec: &RolloutSpec) -> Result<rollouts::Start, Error> {
    let start = Start {
        capability: trim(&spec.capability).to_owned(),
        input: input_of(&spec.input)?,
        selection: selection_of(view, spec)?,
        follows: spec.follow_selector,
        pace: pace_of(spec)?,
        files: files::inputs_of(&spec.files)?,
        ..Start::default()
    };
    start.validate()?;
    let Pace {
        soak_ms, until_ms, ..
    } = start.pace;
    if !start.pace.waves.is_empty() && soak_ms >= until_ms {
        let (soak, until) = (duration(soak_ms), duration(until_ms));
        let cause = format!("the time limit of {until} would pass during the first soak time of {soak}");
        return Err(Error::invalid(
            "soak_ms",
            cause,
            "shorten --soak, or raise --until",
        ));
    }
    Ok(start)
}

/// The spec that [`start_of`] turns into this command. Named nodes are given by their ids.
pub(crate) fn spec_of(start: &rollouts::Start) -> RolloutSpec {
    let (selection, pace) = (&start.selection, &start.pace);
    let (hours, per_label) = (pace.hours.as_ref(), pace.per_label.as_ref());
    let range = |hours: &Hours| format!("{}-{}", text::clock(hours.from), text::clock(hours.to));
    RolloutSpec {
        capability: start.capability.clone(),
        input: start.input.clone(),
        selector: selection.selector.clone(),
        all: selection.selector.is_empty() && selection.nodes.is_empty() && !selection.is_named,
        nodes: selection.nodes.iter().map(ToString::to_string).collect(),
        follow_selector: start.follows,
        waves: pace.waves.iter().map(ToString::to_string).collect(),
        soak_ms: pace.soak_ms,
        check: pace.check.clone(),
        max_in_flight: pace.max_in_flight,
        per_label: per_label.map_or_else(String::new, |it| format!("{}={}", it.key, it.limit)),
        window: hours.map(range).unwrap_or_default(),
        zone: hours.map(|it| it.zone.clone()).unwrap_or_default(),
        max_failures: pace.max_failures.map(|it| it.to_string()).unwrap_or_default(),
        until_ms: pace.until_ms,
        timeout_ms: pace.timeout_ms,
        silence_ms: pace.silence_ms,
        files: files::refs(&start.files),
        teams: teams::names(selection.teams.as_ref()),
    }
}

fn input_of(input: &Bytes) -> Result<Bytes, Error> {
    let limit = palyra_state::limits::PAYLOAD;
    if input.is_empty() {
        Ok(Bytes::from_static(b"{}"))
    } else if input.len() > limit {
        Err(Reject::new(Code::PayloadTooLarge, [&input.len(), &limit]).into())
    } else {
        json::check("input", input).map(|()| input.clone())
    }
}

fn selection_of(view: &dyn Read, spec: &RolloutSpec) -> Result<Selection, Error> {
    const NEXT: &str = "choose the nodes with exactly one of -l SELECTOR, --all and --node NAME";
    let typed = trim(&spec.selector);
    let given = [!typed.is_empty(), spec.all, !spec.nodes.is_empty()];
    match given.into_iter().filter(|is_given| *is_given).count() {
        0 => return Err(Error::invalid("selector", "no nodes are chosen", NEXT)),
        1 => {}
        _ => {
            return Err(Error::invalid(
                "selector",
                "the nodes are chosen in two ways",
                NEXT,
            ));
        }
    }
    if spec.follow_selector && !spec.nodes.is_empty() {
        let next = "use -l SELECTOR or --all, or leave out --follow-selector";
        return Err(Error::invalid(
            "follow_selector",
            "named nodes have no selector to follow",
            next,
        ));
    }
    if spec.nodes.len() > limits::NAMED_NODES {
        let cause = format!(
            "{} nodes are named; the limit is {}",
            spec.nodes.len(),
            limits::NAMED_NODES
        );
        return Err(Error::invalid(
            "nodes",
            cause,
            "label the nodes, and use -l SELECTOR",
        ));
    }
    if typed.len() > limits::SELECTOR {
        let cause = format!("it has {} bytes; the limit is {}", typed.len(), limits::SELECTOR);
        return Err(Error::invalid("selector", cause, "give the nodes a common label"));
    }
    if !typed.is_empty() {
        super::selection::check(view, typed, "try it: palyra node ls -l SELECTOR")?;
    }
    let teams = teams::of_record(view, &spec.teams)?;
    let find = |node: &String| {
        let id = selector::node(view, trim(node))?;
        palyra_state::teams::check_device(view, teams.as_ref(), id)?;
        Ok::<_, Error>(id)
    };
    Ok(Selection {
        selector: typed.to_owned(),
        nodes: Vec::from_iter(spec.nodes.iter().map(find).collect::<Result<BTreeSet<_>, _>>()?),
        teams,
        ..Selection::default()
    })
}

fn pace_of(spec: &RolloutSpec) -> Result<Pace, Error> {
    let defaults = Pace::unlimited();
    let or_default = |given: u64, default: u64| if given == 0 { default } else { given };
    let sizes = spec.waves.iter().flat_map(|sizes| sizes.split(','));
    // One more than the limit is enough for the validation to refuse the list.
    let sizes = sizes
        .filter(|size| !trim(size).is_empty())
        .take(limits::WAVES + 1);
    let waves = sizes.map(|size| amount_of("waves", size));
    let waves: Vec<Amount> = waves.collect::<Result<_, _>>()?;
    let check = trim(&spec.check).to_owned();
    let max_failures = match trim(&spec.max_failures) {
        "" => (!waves.is_empty() || !check.is_empty()).then(Amount::default),
        typed => Some(amount_of("max_failures", typed)?),
    };
    Ok(Pace {
        waves,
        soak_ms: spec.soak_ms,
        check,
        max_in_flight: match spec.max_in_flight {
            0 => defaults.max_in_flight,
            given => given,
        },
        per_label: per_label_of(trim(&spec.per_label))?,
        hours: hours_of(trim(&spec.window), trim(&spec.zone))?,
        max_failures,
        until_ms: or_default(spec.until_ms, defaults.until_ms),
        timeout_ms: spec.timeout_ms,
        silence_ms: or_default(spec.silence_ms, defaults.silence_ms),
    })
}

fn amount_of(field: &'static str, typed: &str) -> Result<Amount, Error> {
    let next = "write a whole number such as 5, or a whole percentage such as 10%";
    text::amount(typed).ok_or_else(|| Error::bad_value(field, typed, "a number or a percentage", next))
}

fn per_label_of(typed: &str) -> Result<Option<PerLabel>, Error> {
    const NEXT: &str = "write a label's name and a number, such as site=1";
    match text::per_label(typed) {
        None if typed.is_empty() => Ok(None),
        None => Err(Error::bad_value(
            "per_label",
            typed,
            "a limit for each value of a label",
            NEXT,
        )),
        Some(it) if it.key.starts_with(facts::PREFIX) => Err(Error::bad_value(
            "per_label",
            &it.key,
            "a label, but a fact",
            NEXT,
        )),
        parsed => Ok(parsed),
    }
}

fn hours_of(window: &str, zone: &str) -> Result<Option<Hours>, Error> {
    const NEXT: &str = "write two times of day, such as --window 22:00-05:00";
    match (window, zone) {
        ("", "") => return Ok(None),
        ("", _) => {
            return Err(Error::invalid(
                "zone",
                "a time zone has no effect without a window",
                NEXT,
            ));
        }
        _ => {}
    }
    let (from, to) =
        text::hours(window).ok_or_else(|| Error::bad_value("window", window, "a range of times", NEXT))?;
    if from == to {
        let next = "to start targets at any time of day, leave out --window";
        return Err(Error::invalid(
            "window",
            "it starts and ends at the same time",
            next,
        ));
    }
    let zone = palyra_calendar::zone(zone)
        .map_err(|cause| Error::invalid("zone", cause, "write a name such as Europe/Prague or UTC"))?;
    let zone = zone.iana_name().unwrap_or("UTC").to_owned();
    Ok(Some(Hours { from, to, zone }))
}
