//! The page of one rollout: progress, waves, targets, results and settings.
//!
//! Invariant: a live update sends at most one page of targets, and groups the results only of a small rollout. Only a
//! filter by state can make the replica scan all targets.

use palyra_proto::rollout::v1::{GetRolloutResponse, RolloutInfo, RolloutSpec};
use palyra_types::duration;
use palyra_types::limits::rollouts::IN_FLIGHT;

use super::{grid, results, selection};
use crate::actions::{Action, table as action};
use crate::charts::Bar;
use crate::pages::{jobs, journal};
use crate::params::Params;
use crate::progress::{Progress, Wave, by_state};
use crate::view::{
    Body, Line, Page, Section, Span, actor, because, item, link, mono, number, quiet, state, strong, text,
    time, tone,
};
use crate::visit::{Result, Visit};
use crate::words::{count, grouped, json};

/// The most targets whose results are grouped at each live update. Larger rollouts group them on a separate page.
const GROUPED_LIVE: u32 = 2_000;
/// The journal rows shown on the page. The rows of single batches and jobs are left out.
const MILESTONES: &str = "rollout.started,rollout.wave_passed,rollout.paused,rollout.resumed,rollout.retried,\
                          rollout.cancelled,rollout.expired,rollout.finished";

/// Builds the rollout's page. With `node` in the URL it shows one target, and with `results` all grouped results.
pub(in crate::pages) async fn page(visit: &Visit<'_>, key: &str, view: &Params) -> Result<Page> {
    let found: GetRolloutResponse = visit
        .ask("RolloutService/GetRollout", Params::of("rollout", key))
        .await?;
    let rollout = found.rollout.unwrap_or_default();
    if view.has("node") {
        return results::of_target(visit, &rollout, view.get("node")).await;
    }
    if view.has("results") {
        return results::page(visit, &rollout).await;
    }
    let spec = rollout.spec.clone().unwrap_or_default();
    let results = if rollout.targets.unwrap_or_default().total <= GROUPED_LIVE {
        results::summary(visit, &rollout).await?
    } else {
        results::on_request(&rollout)
    };
    let events = Params::of("action_prefix", MILESTONES);
    let mut sections = vec![
        Section::new("Progress", Body::Progress(Box::new(progress(&rollout)))),
        grid::section(visit, &rollout, view).await?,
        results.half(),
        settings(&rollout, &spec).half(),
        Section::text(
            "Input",
            &json(if spec.input.is_empty() { b"{}" } else { &spec.input }),
        )
        .half(),
        journal::matching(visit, "Journal", &rollout.id, events)
            .await?
            .half(),
    ];
    sections.extend(crate::pages::files::of_rollout(&rollout.id, &spec.files));
    Ok(Page::new(
        "rollouts",
        &rollout.name,
        head(visit, &rollout),
        sections,
    ))
}

/// Shows the state, and the actions that apply to it.
fn head(visit: &Visit<'_>, rollout: &RolloutInfo) -> Line {
    let owner = rollout.owner.split('/').next().unwrap_or_default();
    let is_foreign = !visit.overrides_owners && owner != visit.operator;
    let button = |action: &Action| action.button(visit, &rollout.id);
    let owned = |action| button(action).off_if(is_foreign, &format!("only {owner} or an admin may do this"));
    let [pause, resume, retry, cancel] = applicable(rollout);
    vec![
        state(&rollout.state),
        button(&action::PAUSE_ROLLOUT).when(pause),
        owned(&action::RESUME_ROLLOUT).when(resume),
        owned(&action::RETRY_ROLLOUT).when(retry),
        button(&action::CANCEL_ROLLOUT).when(cancel),
    ]
}

/// Whether the rollout can be paused, resumed, retried and cancelled. A revision is continued by its deployment.
fn applicable(rollout: &RolloutInfo) -> [bool; 4] {
    let is = |states: &[&str]| states.contains(&rollout.state.as_str());
    let has_retriable = rollout.targets.is_some_and(|counts| counts.retriable > 0);
    let is_own = rollout.deployment.is_empty();
    [
        is(&["running"]),
        is(&["paused"]) && is_own,
        is(&["running", "paused", "failed", "cancelled"]) && has_retriable && !rollout.retrying && is_own,
        is(&["selecting", "awaiting_approval", "running", "paused"]),
    ]
}

fn progress(rollout: &RolloutInfo) -> Progress {
    let counts = rollout.targets.unwrap_or_default();
    let aside = match rollout.ended_at_ms {
        0 => vec![quiet("started"), time(rollout.created_at_ms)],
        ended => vec![
            quiet("took"),
            jobs::took(rollout.created_at_ms, ended),
            quiet("· ended"),
            time(ended),
        ],
    };
    Progress {
        figure: grouped(counts.succeeded.into()),
        unit: format!("of {} succeeded", count(counts.total.into(), "node")),
        aside,
        bar: Bar::in_order(&by_state(&counts)),
        tone: tone(&rollout.state),
        status: status(rollout),
        waves: Wave::all(&rollout.waves, &rollout.state),
    }
}

/// Says what the rollout is doing or waiting for.
fn status(rollout: &RolloutInfo) -> Line {
    let counts = rollout.targets.unwrap_or_default();
    let is_current = |state: &str| ["running", "soaking"].contains(&state);
    let current = rollout.waves.iter().find(|wave| is_current(&wave.state));
    let wave = current
        .filter(|_| rollout.waves.len() > 1)
        .map(|wave| format!("wave {} of {}", wave.number, rollout.waves.len()));
    let headline = match (rollout.state.as_str(), wave) {
        ("running", Some(wave)) => format!("Running {wave}"),
        ("paused", Some(wave)) => format!("Paused in {wave}"),
        ("running", None) => "Running".to_owned(),
        ("paused", None) => "Paused".to_owned(),
        ("selecting", _) => "Selecting nodes".to_owned(),
        ("awaiting_approval", _) => "Waiting for a second person's approval".to_owned(),
        ("stopping", _) => "Stopping".to_owned(),
        ("succeeded", _) => "Every node succeeded".to_owned(),
        ("cancelled", _) => "Cancelled".to_owned(),
        _ => format!(
            "{} did not succeed",
            count((counts.total - counts.succeeded).into(), "node")
        ),
    };
    let waits = ["running", "stopping"].contains(&rollout.state.as_str());
    let next = rollout.waves.iter().find(|wave| wave.started < wave.size);
    let resumes = next
        .filter(|wave| {
            rollout.state == "paused" && counts.pending > 0 && wave.number > 1 && wave.started == 0
        })
        .map(|wave| {
            format!(
                "resuming starts wave {} on {}",
                wave.number,
                count(wave.size.into(), "node")
            )
        })
        .unwrap_or_default();
    vec![
        strong(headline),
        super::why(rollout),
        because(resumes),
        because(format!("waiting for {}", rollout.waits_for)).when(waits && !rollout.waits_for.is_empty()),
        link("approvals", "Open the request").when(rollout.state == "awaiting_approval"),
    ]
}

fn settings(rollout: &RolloutInfo, spec: &RolloutSpec) -> Section {
    let after = |words: &str, ms: u64| quiet(format!("{words} {}", duration(ms))).when(ms > 0);
    let lasts = |ms: u64| text(duration(ms)).when(ms > 0);
    let pauses = match spec.max_failures.as_str() {
        "" => "never".to_owned(),
        "0" => "at the first failure".to_owned(),
        "1" => "above 1 failure".to_owned(),
        limit => format!("above {limit} failures"),
    };
    let waves = text(spec.waves.join(", "));
    let facts = vec![
        (
            "Deployment",
            vec![item("deployments", &rollout.deployment, &rollout.deployment)],
        ),
        ("Capability", vec![mono(&spec.capability)]),
        (
            "Nodes",
            vec![
                selection(spec),
                crate::pages::parts::of_teams(&spec.teams),
                quiet("and those that match later").when(spec.follow_selector),
            ],
        ),
        ("Waves", vec![waves]),
        ("Soak time", vec![lasts(spec.soak_ms)]),
        ("Check", vec![mono(&spec.check)]),
        (
            "At once",
            vec![number(spec.max_in_flight).when(spec.max_in_flight < IN_FLIGHT)],
        ),
        ("Per label", vec![mono(&spec.per_label)]),
        (
            "Window",
            vec![
                text(&spec.window),
                quiet(&spec.zone).when(!spec.window.is_empty()),
            ],
        ),
        (
            "Pauses",
            vec![
                text(pauses),
                after("· a silent node fails after", spec.silence_ms),
            ],
        ),
        ("Job timeout", vec![lasts(spec.timeout_ms)]),
        (
            "Time limit",
            vec![time(rollout.until_at_ms).when(rollout.ended_at_ms == 0 && rollout.deployment.is_empty())],
        ),
        ("Started by", vec![actor(&rollout.owner)]),
        ("Schedule", vec![text(&rollout.schedule)]),
        ("Approval", vec![approval(&rollout.approval_id)]),
    ];
    Section::facts("Settings", facts).command(&format!("palyra rollout get {}", rollout.id))
}

fn approval(id: &str) -> Span {
    link(Params::of("text", id).at("approvals"), crate::words::short(id)).when(!id.is_empty())
}

#[cfg(test)]
mod tests {
    use palyra_proto::rollout::v1::TargetCounts;

    use super::*;

    #[test]
    fn only_actions_that_the_state_allows_are_offered() {
        for (state, retriable, offered) in [
            ("running", 0, [true, false, false, true]),
            ("paused", 2, [false, true, true, true]),
            ("awaiting_approval", 0, [false, false, false, true]),
            ("stopping", 2, [false; 4]),
            ("failed", 2, [false, false, true, false]),
            ("failed", 0, [false; 4]),
        ] {
            let rollout = RolloutInfo {
                state: state.to_owned(),
                targets: Some(TargetCounts {
                    retriable,
                    ..TargetCounts::default()
                }),
                ..RolloutInfo::default()
            };
            assert_eq!(applicable(&rollout), offered, "{state}");
        }
    }
}
