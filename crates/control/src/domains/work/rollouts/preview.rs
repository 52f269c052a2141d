//! Predicts what a rollout would do on the nodes that it selects, and refuses options that would have no effect.

use std::collections::BTreeSet;

use palyra_proto::rollout::v1 as wire;
use palyra_state::nodes::{self, Effect, Node};
use palyra_state::policy::Principal;
use palyra_state::rollouts::{self, Readiness, Rollout, Start, limits, reasons};
use palyra_state::{Code, Id, Read, Reject, approvals, duration, files};

use super::bundles::{self, Versions};
use super::changes::Change;
use super::downloads::Downloads;
use super::results::Names;
use super::selection::{self, selected, trusted_name};
use super::{info, pacing, rights, spec, window};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::device_label;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::deployments::preview::stop_warning;

/// The outcome of a node that would get the job at its turn.
const READY: &str = "ready";
/// The outcomes in a preview, in the order in which they are listed.
const OUTCOMES: [&str; 7] = [
    READY,
    reasons::OFFLINE,
    reasons::NO_CAPABILITY,
    reasons::WRONG_FILES,
    reasons::CORDONED,
    reasons::DENIED,
    reasons::NEWER_VERSION,
];
/// The most capabilities that an error suggests.
const SUGGESTED: usize = 16;
/// An agent starts the description of a capability with `reboots = true` with this text. It sends no other sign.
const REBOOTS: &str = "(reboots the machine)";

/// Refuses a rollout with an option that cannot take effect. Nodes that match later may suit a rollout that follows its
/// selector, so only its check is compared with its nodes.
pub(super) fn check_effect(view: &dyn Read, start: &Start, wall_ms: u64) -> Result<(), Error> {
    if let Some(hours) = &start.pace.hours
        && window::opens_in(hours, wall_ms).is_ok_and(|wait| wait >= start.pace.until_ms)
    {
        let (until, window) = (duration(start.pace.until_ms), window::describe(hours));
        let cause = format!("the time limit of {until} would pass before the window {window} opens");
        return Err(Error::invalid(
            "until_ms",
            cause,
            "raise --until, or change --window",
        ));
    }
    if let Some(id) = start
        .selection
        .nodes
        .iter()
        .find(|id| trusted_name(view, **id).is_none())
    {
        let is_known = palyra_state::identity::device(view, *id).is_some();
        let code = if is_known {
            Code::DeviceRevoked
        } else {
            Code::NoSuchDevice
        };
        return Err(Reject::new(code, [&device_label(view, *id)]).into());
    }
    bundles::installed_by(view, start)?;
    if let Some((cause, next)) = bundles::claim(view, &start.capability, &start.input, &start.selection) {
        return Err(Error::invalid("selector", cause, next));
    }
    if start.follows {
        check_reboots(view, start)
    } else {
        check_nodes(view, start)
    }
}

/// Refuses a rollout whose options do not suit the selected nodes.
pub(crate) fn check_nodes(view: &dyn Read, start: &Start) -> Result<(), Error> {
    check_offers(view, start)?;
    bundles::check_platforms(view, start)?;
    check_files(view, start)?;
    check_reboots(view, start)?;
    pacing::check_soaks(&start.pace, || selected(view, &start.selection).count() as u32)
}

/// Refuses a rollout unless some selected node accepts its files, with the first node's reason.
fn check_files(view: &dyn Read, start: &Start) -> Result<(), Error> {
    let mut first = None;
    for (id, name) in selected(view, &start.selection) {
        let node = nodes::node(view, id).unwrap_or_default();
        let Some(capability) = node.capability(&start.capability) else {
            continue;
        };
        let check = node.capability(&start.pace.check).filter(|it| it.files.is_some());
        let refusal = match (files::check_inputs(capability, &name, &start.files), check) {
            (Ok(()), None) => return Ok(()),
            (Err(reject), _) => reject.into(),
            (Ok(()), Some(check)) => {
                let cause = format!("{} declares files on {name}", check.name);
                Error::invalid("check", cause, "choose a check without files")
            }
        };
        first.get_or_insert(refusal);
    }
    first.map_or(Ok(()), Err)
}

/// Refuses a check that would reboot a selected node.
fn check_reboots(view: &dyn Read, start: &Start) -> Result<(), Error> {
    let check = &start.pace.check;
    if check.is_empty() {
        return Ok(());
    }
    for (id, name) in selected(view, &start.selection) {
        let node = nodes::node(view, id).unwrap_or_default();
        if node
            .capability(check)
            .is_some_and(|it| it.description.starts_with(REBOOTS))
        {
            let cause = format!("{check} reboots the machine on {name}");
            return Err(Error::invalid(
                "check",
                cause,
                "choose a check that only tests the node",
            ));
        }
    }
    Ok(())
}

/// Refuses a rollout unless some selected node can run it. Reads nodes only until it has found one.
fn check_offers(view: &dyn Read, start: &Start) -> Result<(), Error> {
    let capability = &start.capability;
    let check = if bundles::brings_check(view, start) {
        ""
    } else {
        &start.pace.check
    };
    let mut missing_label = start.pace.per_label.as_ref().map(|it| &it.key);
    let (mut count, mut has_capability, mut has_both, mut offered) = (0, false, false, BTreeSet::new());
    for (id, _) in selected(view, &start.selection) {
        let node = nodes::node(view, id).unwrap_or_default();
        count += 1;
        has_capability |= offers(&node, capability);
        has_both |= offers(&node, capability) && offers(&node, check);
        missing_label = missing_label.filter(|key| !nodes::labels(view, id).contains_key(*key));
        if has_both && missing_label.is_none() {
            return Ok(());
        }
        let room = SUGGESTED.saturating_sub(offered.len());
        offered.extend(node.capabilities.into_iter().map(|it| it.name).take(room));
    }
    let next = match Vec::from_iter(offered).join(", ") {
        names if names.is_empty() => {
            "add it to node.toml on the nodes, which offer no capabilities".to_owned()
        }
        names => format!("choose a capability that they offer, such as: {names}"),
    };
    Err(match missing_label {
        _ if count == 0 => {
            let cause = match start.selection.selector.as_str() {
                "" => "the cluster has no nodes".to_owned(),
                selector => format!("no node matches {selector:?}"),
            };
            let next =
                "run `palyra node labels`. A rollout with --follow-selector waits for nodes that match later";
            Error::invalid("selector", cause, next)
        }
        _ if !has_capability => Error::invalid(
            "capability",
            format!("no selected node offers {capability}"),
            bundles::why_not_offered(capability).unwrap_or(next),
        ),
        Some(key) if has_both => {
            let next = "run `palyra node ls` to see their labels, or set it with `palyra node label NODE NAME=VALUE`";
            Error::invalid(
                "per_label",
                format!("no selected node has the label {key:?}"),
                next,
            )
        }
        _ => Error::invalid(
            "check",
            format!("no selected node offers both {capability} and {check}"),
            next,
        ),
    })
}

/// Whether the node offers this capability. An empty name stands for a rollout without a check.
fn offers(node: &Node, name: &str) -> bool {
    name.is_empty() || node.capability(name).is_some()
}

/// A node's expected outcome at its turn, as one of [`OUTCOMES`]. An offline node is judged by its last registration.
fn outcome(
    view: &dyn Read,
    evaluator: &Evaluator,
    it: &Rollout,
    node: &Node,
    brings_check: bool,
) -> &'static str {
    let Some((_, decision)) = rights::decide(view, evaluator, it, &it.owner, node.device_id) else {
        return reasons::OFFLINE;
    };
    match rollouts::readiness(view, it, node, brings_check) {
        _ if !decision.allowed => reasons::DENIED,
        Readiness::Skipped(reason) => reason,
        _ if node.session.is_none() => reasons::OFFLINE,
        Readiness::Ready | Readiness::Busy => READY,
    }
}

/// The rollout that this command would start on `total` nodes.
pub(crate) fn rollout_of(start: &Start, owner: Principal, total: usize) -> Rollout {
    let mut it = Rollout {
        capability: start.capability.clone(),
        pace: start.pace.clone(),
        owner,
        follows: start.follows,
        files: start.files.clone(),
        ..Rollout::default()
    };
    it.counts.pending = total as u32;
    it
}

/// Why the rollout would run on none of the nodes that it selects now; `None` if it would run on one.
pub(crate) fn obstacle(
    view: &dyn Read,
    evaluator: &Evaluator,
    start: &Start,
    owner: Principal,
) -> Option<String> {
    match bundles::installed_by(view, start) {
        Err(Error::Invalid { cause, .. }) => return Some(cause),
        Err(removed) => return Some(removed.to_string()),
        Ok(_) => {}
    }
    // Only the policy needs the number of targets, which takes a pass over the fleet.
    let total = if evaluator.in_force() {
        selected(view, &start.selection).count()
    } else {
        0
    };
    let (it, brings_check) = (
        rollout_of(start, owner, total),
        bundles::brings_check(view, start),
    );
    let mut causes = BTreeSet::new();
    for node in selected(view, &start.selection).filter_map(|(id, _)| nodes::node(view, id)) {
        causes.insert(match outcome(view, evaluator, &it, &node, brings_check) {
            READY | reasons::OFFLINE => return None,
            reasons::DENIED => "the access policy denies it",
            reasons::CORDONED => "the node is cordoned",
            _ => "the node does not offer the capability or the check",
        });
    }
    match causes.is_empty() {
        true => (!start.follows).then(|| "no node matches its selector".to_owned()),
        false => Some(format!(
            "it can run on no selected node: {}",
            Vec::from_iter(causes).join(", or ")
        )),
    }
}

/// Returns the warnings and notes about versions, the selector and other rollouts. They need no policy decisions.
pub(super) fn findings(view: &dyn Read, start: &Start, selected: &[Id]) -> (Vec<String>, Vec<String>) {
    let (mut warnings, mut notes) = bundles::findings(view, start);
    if let Some(bundle) = Change::of_start(start).stopped_bundle() {
        // As a warning, this would make `--strict` refuse a stop that the operator means.
        notes.extend(stop_warning(view, &bundle, selected));
    }
    warnings.extend(selection::selector_warnings(view, &start.selection.selector));
    warnings.extend(Change::of_start(start).warnings(view, selected));
    warnings.extend(pacing::open_rollout_warning(view, start, selected));
    (warnings, notes)
}

/// The preview's warnings that also hold for a rollout that starts later, when other nodes may be online.
pub(crate) fn lasting_warnings(view: &dyn Read, start: &Start, notice_ms: u64) -> Vec<String> {
    let mut warnings = selection::selector_warnings(view, &start.selection.selector);
    warnings.extend(pacing::short_soak_warning(&start.pace, notice_ms));
    if !start.pace.waves.is_empty() || start.pace.max_failures.is_some() {
        let it = rollout_of(
            start,
            Principal::default(),
            selected(view, &start.selection).count(),
        );
        warnings.extend(pacing::coverage_warnings(&it, it.counts.total()));
    }
    warnings.extend(bundles::claim(view, &start.capability, &start.input, &start.selection).map(|it| it.0));
    if start.capability == palyra_state::names::ROLLBACK {
        warnings.extend(bundles::findings(view, start).0);
    }
    warnings
}

fn preview(
    view: &dyn Read,
    evaluator: &Evaluator,
    start: &Start,
    owner: Principal,
) -> wire::PreviewRolloutResponse {
    let targets: Vec<(Id, String)> = selected(view, &start.selection).collect();
    let mut spec = spec::spec_of(start);
    if !spec.nodes.is_empty() {
        spec.nodes = targets.iter().map(|(_, name)| name.clone()).collect();
        spec.nodes.sort();
    }
    let it = rollout_of(start, owner, targets.len());
    let (versions, brings_check) = (Versions::of_start(start), bundles::brings_check(view, start));
    let (mut warnings, notes) = findings(view, start, &Vec::from_iter(targets.iter().map(|it| it.0)));
    let mut changing = 0;
    let mut groups = OUTCOMES.map(|outcome| (outcome, Names::default()));
    let (mut once, mut unchecked, mut unlabelled, mut with_outputs) = (0, 0, 0, 0);
    let key = it.pace.per_label.as_ref().map(|limit| &limit.key);
    for (id, name) in targets {
        let node = nodes::node(view, id);
        let (is_current, is_newer) = versions
            .as_ref()
            .map_or((false, false), |it| it.compare(view, id));
        let outcome = match &node {
            _ if is_newer => reasons::NEWER_VERSION,
            Some(node) => outcome(view, evaluator, &it, node, brings_check),
            None => reasons::OFFLINE,
        };
        changing += u32::from(outcome == READY && !is_current);
        if let Some((_, names)) = groups.iter_mut().find(|(listed, _)| *listed == outcome) {
            names.add(name);
        }
        let node = node.unwrap_or_default();
        let capability = node.capability(&it.capability);
        once += u32::from(capability.is_some_and(|capability| capability.effect() == Effect::Once));
        let declared = capability.and_then(|capability| capability.files.as_ref());
        with_outputs += u32::from(declared.is_some_and(|it| !it.outputs.is_empty()));
        unchecked += u32::from(capability.is_some() && !brings_check && !offers(&node, &it.pace.check));
        unlabelled += u32::from(key.is_some_and(|key| !nodes::labels(view, id).contains_key(key)));
    }
    warnings.extend(pacing::coverage_warnings(&it, changing));
    if unchecked > 0 {
        let (nodes, check) = (info::count(unchecked, "node"), &it.pace.check);
        warnings.push(format!("{nodes} without the check {check} will be skipped"));
    }
    if let Some(key) = key.filter(|_| unlabelled > 0) {
        let nodes = info::count(unlabelled, "node");
        warnings.push(format!(
            "{nodes} without the label {key:?} will count as one group"
        ));
    }
    let groups = groups.into_iter().filter(|(_, names)| names.count > 0);
    let groups = groups.map(|(outcome, names)| wire::PreviewGroup {
        outcome: outcome.to_owned(),
        count: names.count,
        nodes: names.into_vec(),
    });
    wire::PreviewRolloutResponse {
        total: it.counts.total(),
        groups: groups.collect(),
        waves: info::waves(&it),
        once,
        with_outputs,
        needs_approval: approvals::rollout_needs_approval(view, it.counts.total(), it.follows),
        warnings,
        notes,
        spec: Some(spec),
        ..wire::PreviewRolloutResponse::default()
    }
}

impl Control {
    /// How long the cluster needs to notice that a node is lost.
    pub(crate) fn notice_ms(&self) -> u64 {
        u64::try_from(self.timings().heartbeat_timeout.as_millis()).unwrap_or(u64::MAX)
    }

    /// Shows what a rollout would do, and changes nothing. Refuses the same options as [`Control::start_rollout`].
    pub async fn preview_rollout(
        &self,
        caller: &Caller,
        request: wire::PreviewRolloutRequest,
    ) -> Result<wire::PreviewRolloutResponse, Error> {
        let (_, read) = self.read(request.read).await?;
        // Refuse now, so that nobody is asked to confirm a rollout that cannot start.
        let command: palyra_state::Command = Start::default().into();
        if self.check_level(&command).is_err() {
            self.await_level(&command).await?;
        }
        let (actor, wall_ms) = (caller.actor(), self.wall_time_estimate());
        let notice_ms = self.notice_ms();
        let downloads = Downloads(self.blob_store());
        let previewed = self.evaluate(move |view, evaluator| {
            let mut start = spec::start_of(view, &request.spec.unwrap_or_default())?;
            palyra_state::rights::require_objects(view, &actor, &start.clone().into())?;
            check_effect(view, &start, wall_ms)?;
            bundles::describe(view, &mut start);
            let owner =
                Principal::of(view, &actor).ok_or_else(|| Reject::new(Code::NoSuchOperator, [&actor]))?;
            let mut response = preview(view, evaluator, &start, owner);
            if let Ok(Some(content)) = bundles::installed_by(view, &start)
                && start.capability == palyra_state::names::INSTALL
            {
                let nodes = selected(view, &start.selection).map(|(id, _)| id);
                response.notes.extend(downloads.notes(view, &content, nodes));
            }
            if response.total > limits::TARGETS {
                let cause = format!(
                    "it selects {} nodes; the limit is {}",
                    response.total,
                    limits::TARGETS
                );
                return Err(Error::invalid(
                    "selector",
                    cause,
                    "divide the nodes between several rollouts",
                ));
            }
            if let Some(error) = start.follows.then(|| check_nodes(view, &start).err()).flatten()
                && let Error::Invalid { cause, .. } = error
            {
                response.warnings.push(format!("at the moment, {cause}"));
            }
            response
                .warnings
                .extend(pacing::short_soak_warning(&start.pace, notice_ms));
            response
                .warnings
                .extend(pacing::window_warning(&start.pace, wall_ms, start.pace.until_ms));
            response.read = Some(read);
            Ok(response)
        });
        previewed.await
    }
}
