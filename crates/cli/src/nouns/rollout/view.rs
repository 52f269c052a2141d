//! The texts that describe a rollout: its row in a list, its settings, its preview, and the next commands.

use palyra_client::wall_ms;
use palyra_proto::rollout::v1::{
    GetRolloutResponse, PreviewRolloutResponse, RolloutChange, RolloutInfo, RolloutSpec, WaveInfo,
};

use crate::shared::failure::Result;
use crate::shared::output::table::{Field, column, cut, prefixed, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Out, note};

/// The most node names in one line.
const NAMED: usize = 10;
/// The width at which a rollout's input is truncated.
const INPUT_WIDTH: usize = 200;

/// Lines of a label and a value.
type Facts = Vec<(&'static str, String)>;

/// The columns of `palyra rollout ls`.
pub(super) const COLUMNS: &[Field<RolloutInfo>] = &[
    column("NAME").cell(|it, _| it.name.clone()),
    text("CAPABILITY").cell(|it, _| {
        it.spec
            .as_ref()
            .map(|it| it.capability.clone())
            .unwrap_or_default()
    }),
    column("STATE").cell(|it, _| it.state.clone()),
    text("NODES").cell(|it, _| counts(it)),
    text("OWNER").cell(|it, _| it.owner.clone()),
    column("STARTED").cell(|it, now| Moment(it.created_at_ms).to_text(now)),
    wide("SELECTION").cell(|it, _| it.spec.as_ref().map(selection).unwrap_or_default()),
    wide("REASON").cell(|it, _| it.reason.clone()),
    column("ID").cell(|it, _| it.id.clone()),
];

pub(super) fn is_finished(it: &RolloutInfo) -> bool {
    matches!(it.state.as_str(), "succeeded" | "failed" | "cancelled")
}

/// "1 node" or "2 nodes".
pub(super) fn nodes(count: u32) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}

/// The first of `total` names, as in "a, b and 298 more".
pub(super) fn names(names: &[String], total: u32) -> String {
    let shown = &names[..names.len().min(NAMED)];
    match (total as usize).saturating_sub(shown.len()) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// The targets by state, as in "7 of 10 succeeded, 1 failed, 2 offline".
pub(super) fn counts(it: &RolloutInfo) -> String {
    let counts = it.targets.unwrap_or_default();
    let others = [
        (counts.failed, "failed"),
        (counts.unknown, "unknown"),
        (counts.skipped, "skipped"),
        (counts.running, "running"),
        (counts.pending.saturating_sub(counts.offline), "pending"),
        (counts.offline, "offline"),
    ];
    let mut text = format!("{} of {} succeeded", counts.succeeded, counts.total);
    for (count, state) in others.into_iter().filter(|(count, _)| *count > 0) {
        text += &format!(", {count} {state}");
    }
    text
}

/// "wave 2 of 3", or nothing if there is only one wave.
pub(super) fn current_wave(it: &RolloutInfo) -> String {
    let current = it.waves.iter().find(|wave| wave.state != "passed");
    let current = current.filter(|_| it.waves.len() > 1);
    current.map_or_else(String::new, |wave| {
        format!("wave {} of {}", wave.number, it.waves.len())
    })
}

/// Why the rollout starts no target now; empty if it does.
pub(super) fn waits_for(it: &RolloutInfo) -> String {
    prefixed("waiting for ", &it.waits_for)
}

/// The rollout's state in one line.
pub(super) fn summary(it: &RolloutInfo) -> String {
    let state = it.state.replace('_', " ");
    let verb = if is_finished(it) && it.state != "cancelled" {
        ""
    } else {
        "is "
    };
    let reason = match it.reason.as_str() {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };
    format!("rollout {} {verb}{state}{reason}: {}", it.name, counts(it))
}

/// The commands for a rollout that continues without the user.
pub(super) fn while_open(name: &str) -> String {
    format!("  to follow it: palyra rollout get {name} --wait\n  to cancel it: palyra rollout cancel {name}")
}

/// The effect of `resume` on a paused rollout, as in "accept 1 failure and start wave 2 (9 nodes)".
pub(super) fn resume_effect(it: &RolloutInfo) -> String {
    let counts = it.targets.unwrap_or_default();
    let next = it.waves.iter().find(|wave| wave.started < wave.size);
    let step = match next.filter(|_| it.waves.len() > 1 && counts.pending > 0) {
        Some(wave) if wave.started == 0 => format!("start wave {} ({})", wave.number, nodes(wave.size)),
        Some(wave) => format!(
            "continue wave {} ({} left)",
            wave.number,
            nodes(wave.size - wave.started)
        ),
        None => "continue".to_owned(),
    };
    match counts.failed + counts.unknown {
        0 => step,
        1 => format!("accept 1 failure and {step}"),
        failures => format!("accept {failures} failures and {step}"),
    }
}

/// The command that explains why the access policy denies a target of a rollout on `total` nodes.
pub(super) fn explain_denial(spec: &RolloutSpec, total: u32) -> String {
    let capability = &spec.capability;
    format!(
        "to explain a denial: palyra policy explain --capability {capability} --node NODE --targets {total}"
    )
}

/// Prints the commands that make sense in the rollout's state.
pub(super) fn note_next_steps(it: &RolloutInfo, name: &str) {
    let counts = it.targets.unwrap_or_default();
    let is_paused = it.state == "paused";
    if counts.failed + counts.unknown + counts.skipped > 0 {
        note(&format!(
            "  for details: palyra rollout results {name} --state failed,unknown,skipped"
        ));
    }
    if !it.deployment.is_empty() {
        return note(&format!(
            "  its deployment: palyra deployment describe {}",
            it.deployment
        ));
    }
    if counts.retriable > 0 && (is_paused || is_finished(it)) {
        let retriable = nodes(counts.retriable);
        note(&format!("  to retry {retriable}: palyra rollout retry {name}"));
    }
    if it.state == "awaiting_approval" {
        note(&format!(
            "  to see the request: palyra approval describe {}",
            it.approval_id
        ));
    }
    if is_paused {
        note(&format!(
            "  to {}: palyra rollout resume {name}\n  to cancel it: palyra rollout cancel {name}",
            resume_effect(it)
        ));
    } else if it.state == "stopping" {
        note(&format!("  to follow it: palyra rollout get {name} --wait"));
    } else if !is_finished(it) {
        note(&while_open(name));
    }
}

/// Prints the response to a write that the command does not wait after.
pub(super) fn print_change(out: Out, change: &RolloutChange, name: &str) -> Result {
    let it = change.rollout.clone().unwrap_or_default();
    out.message(change, change.write.into(), &status(&it))?;
    if out.format.is_table() {
        note_next_steps(&it, name);
    }
    Ok(())
}

/// Prints everything about a rollout except its results.
pub(super) fn describe(out: Out, answer: &GetRolloutResponse, name: &str) -> Result {
    let (it, now) = (answer.rollout.clone().unwrap_or_default(), wall_ms());
    let time = |at: u64| match at {
        0 => String::new(),
        _ => Moment(at).to_text(now),
    };
    let mut facts = status(&it);
    if it.waves.len() > 1 {
        let waves: Vec<String> = it.waves.iter().map(|it| wave(it, now)).collect();
        facts.push(("progress", waves.join("\n")));
    }
    facts.extend(it.spec.iter().flat_map(settings));
    facts.extend([
        ("owner", it.owner.clone()),
        ("schedule", it.schedule.clone()),
        ("approval", it.approval_id.clone()),
        ("started", time(it.created_at_ms)),
        ("expires", time(if is_finished(&it) { 0 } else { it.until_at_ms })),
        ("finished", time(it.ended_at_ms)),
    ]);
    out.message(answer, answer.read.into(), &facts)?;
    if out.format.is_table() {
        note_next_steps(&it, name);
    }
    Ok(())
}

/// The first fact is the name, which `-o name` prints.
fn status(it: &RolloutInfo) -> Facts {
    let nodes = if it.state == "selecting" {
        String::new()
    } else {
        counts(it)
    };
    vec![
        ("rollout", it.name.clone()),
        ("id", it.id.clone()),
        ("state", it.state.clone()),
        ("reason", it.reason.clone()),
        ("waiting for", it.waits_for.clone()),
        ("nodes", nodes),
    ]
}

fn wave(wave: &WaveInfo, now: u64) -> String {
    let soak = match wave.soak_until_ms.saturating_sub(now) {
        0 => String::new(),
        left => format!(", {} left", span(left.next_multiple_of(1_000))),
    };
    format!(
        "wave {}: {}, started {} of {}{soak}",
        wave.number,
        wave.state,
        wave.started,
        nodes(wave.size)
    )
}

fn selection(spec: &RolloutSpec) -> String {
    let nodes = match spec.selector.as_str() {
        "" if spec.all => "all nodes".to_owned(),
        "" if spec.nodes.is_empty() => "named nodes".to_owned(),
        "" => names(&spec.nodes, spec.nodes.len() as u32),
        selector => selector.to_owned(),
    };
    let nodes = crate::shared::teams::within(nodes, &spec.teams);
    if spec.follow_selector {
        nodes + ", including later matches"
    } else {
        nodes
    }
}

/// The settings of a rollout, as labelled lines.
pub(crate) fn settings(spec: &RolloutSpec) -> Facts {
    let time = |ms: u64| if ms == 0 { String::new() } else { span(ms) };
    let mut input = String::from_utf8_lossy(&spec.input).trim().to_owned();
    // Bound the text first, because `cut` measures it again after each character that it removes.
    input = input.chars().take(INPUT_WIDTH + 1).collect();
    cut(&mut input, INPUT_WIDTH);
    let window = match spec.window.as_str() {
        "" => String::new(),
        hours => format!("{hours} {}", spec.zone),
    };
    let max_failures = match spec.max_failures.as_str() {
        "" => "no limit",
        limit => limit,
    };
    vec![
        ("capability", spec.capability.clone()),
        ("input", if input == "{}" { String::new() } else { input }),
        ("input files", crate::shared::files::listed(&spec.files)),
        ("selection", selection(spec)),
        ("waves", spec.waves.join(",")),
        ("soak", time(spec.soak_ms)),
        ("check", spec.check.clone()),
        ("max in flight", spec.max_in_flight.to_string()),
        ("per label", spec.per_label.clone()),
        ("window", window),
        ("max failures", max_failures.to_owned()),
        ("until", time(spec.until_ms)),
        ("job timeout", time(spec.timeout_ms)),
        ("silence timeout", time(spec.silence_ms)),
    ]
}

/// How many nodes a rollout would run on, as in "will run on 6 nodes and skip 1".
pub(super) fn reach(preview: &PreviewRolloutResponse) -> String {
    let groups = preview.groups.iter();
    let skipped = groups.filter(|group| !matches!(group.outcome.as_str(), "ready" | "offline"));
    let skipped: u32 = skipped.map(|group| group.count).sum();
    let runs = format!("will run on {}", nodes(preview.total.saturating_sub(skipped)));
    match skipped {
        0 => runs,
        _ => format!("{runs} and skip {skipped}"),
    }
}

/// The preview of a rollout.
pub(super) fn preview(preview: &PreviewRolloutResponse) -> Facts {
    let mut facts: Facts = preview.spec.iter().flat_map(settings).collect();
    let mut lines = vec![preview.total.to_string()];
    for group in &preview.groups {
        let outcome = match group.outcome.as_str() {
            "offline" => "offline, will run on connecting",
            "no_capability" => "without the capability, will be skipped",
            "wrong_files" => "with other files or lower size limits, will be skipped",
            "newer_version" => "with a newer version, will be skipped",
            "cordoned" => "cordoned, will be skipped",
            "denied" => "denied by the access policy, will be skipped",
            other => other,
        };
        let names = names(&group.nodes, group.count);
        lines.push(format!("{} {outcome}: {names}", group.count));
    }
    if preview.groups.iter().any(|group| group.outcome == "denied") {
        lines.extend(
            preview
                .spec
                .iter()
                .map(|spec| explain_denial(spec, preview.total)),
        );
    }
    facts.push(("nodes", lines.join("\n")));
    if preview.waves.len() > 1 {
        let sizes: Vec<String> = preview.waves.iter().map(|wave| wave.size.to_string()).collect();
        facts.push(("nodes per wave", sizes.join(", ")));
    }
    if preview.once > 0 {
        let nodes = nodes(preview.once);
        facts.push((
            "once",
            format!("on {nodes}, a job that may have run is never retried"),
        ));
    }
    if preview.needs_approval {
        facts.push(("approval", "a second person must approve it".to_owned()));
    }
    facts.extend(preview.notes.iter().map(|text| ("note", text.clone())));
    facts.extend(preview.warnings.iter().map(|text| ("warning", text.clone())));
    facts
}

#[cfg(test)]
mod tests {
    use palyra_proto::rollout::v1::{PreviewGroup, TargetCounts};

    use super::*;

    #[test]
    fn resume_hint_names_the_failures_and_the_size_of_the_next_wave() {
        let effect = |failed, started| {
            let wave = |number, size, started| WaveInfo {
                number,
                size,
                started,
                ..WaveInfo::default()
            };
            resume_effect(&RolloutInfo {
                waves: vec![wave(1, 1, 1), wave(2, 9, started)],
                targets: Some(TargetCounts {
                    failed,
                    pending: 9 - started,
                    ..TargetCounts::default()
                }),
                ..RolloutInfo::default()
            })
        };
        assert_eq!(effect(1, 0), "accept 1 failure and start wave 2 (9 nodes)");
        assert_eq!(effect(0, 4), "continue wave 2 (5 nodes left)");
        assert_eq!(effect(2, 9), "accept 2 failures and continue");
    }

    #[test]
    fn confirmation_counts_skipped_nodes_separately() {
        let groups = [("ready", 5), ("offline", 1), ("cordoned", 1)].map(|(outcome, count)| PreviewGroup {
            outcome: outcome.to_owned(),
            count,
            nodes: Vec::new(),
        });
        let preview = PreviewRolloutResponse {
            total: 7,
            groups: groups.into(),
            ..PreviewRolloutResponse::default()
        };
        assert_eq!(reach(&preview), "will run on 6 nodes and skip 1");
    }
}
