//! Handlers that read a rollout's results: grouped by equal outcome, or one row for each target.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::rollout::v1 as wire;
use palyra_state::bundles::service_output;
use palyra_state::rollouts::{self, Rollout, Target, TargetState, limits, reasons};
use palyra_state::{Digest, Id, Read};
use prost::Message as _;

use super::{find, text};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{page_size, page_start};
use crate::base::selector;
use crate::base::viewer::is_viewer;
use crate::control::Control;

/// The most node names in a group.
const NAMES: usize = 20;
/// The default and the maximum number of groups in a response.
const GROUPS: (usize, usize) = (20, 200);
/// The most bytes of an output that a group shows.
const GROUP_OUTPUT: usize = 16 * 1024;
/// A page of targets, or a list of groups, ends once it has this many bytes.
const RESPONSE_BYTES: usize = 2 << 20;

/// The number of nodes in a group, and the names that sort first.
#[derive(Default)]
pub(crate) struct Names {
    pub(crate) count: u32,
    first: BinaryHeap<String>,
}

impl Names {
    pub(crate) fn add(&mut self, name: String) {
        self.count += 1;
        self.first.push(name);
        if self.first.len() > NAMES {
            self.first.pop();
        }
    }

    pub(super) fn into_vec(self) -> Vec<String> {
        self.first.into_sorted_vec()
    }
}

/// A rollout's targets after `after`, in device id order.
pub(crate) fn targets(view: &dyn Read, id: Id, mut after: Option<Id>) -> impl Iterator<Item = Target> {
    let pages = std::iter::from_fn(move || {
        let page = rollouts::targets(view, id, after, limits::TARGET_BATCH);
        after = Some(page.last()?.device_id);
        Some(page)
    });
    pages.flatten()
}

/// The word that explains a target's state. The record has none for a pending target.
fn reason(target: &Target) -> &str {
    match target.state() {
        TargetState::Pending if target.is_offline => reasons::OFFLINE,
        TargetState::Pending if target.is_blocked => "label_limit",
        _ => &target.reason,
    }
}

/// A rollout whose results a caller reads.
#[derive(Clone, Copy)]
struct Source<'a> {
    rollout: &'a Rollout,
    is_for_viewer: bool,
}

/// Reads a stored result. An output that is incomplete, or longer than `limit`, becomes a JSON string with its start.
fn result(view: &dyn Read, source: Source<'_>, key: Digest, limit: usize) -> Option<wire::TargetResult> {
    let stored = if source.is_for_viewer {
        service_output::public_output(view, source.rollout, key)?
    } else {
        rollouts::output(view, source.rollout.id, key)?
    };
    let error = stored.error.unwrap_or_default();
    let start = stored.bytes.slice(..stored.bytes.len().min(limit));
    let truncated = start.len() < stored.size as usize;
    let output = if truncated {
        // The cut may have split a character.
        let text = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        serde_json::Value::from(text).to_string().into()
    } else {
        start
    };
    Some(wire::TargetResult {
        output,
        error_code: error.code,
        error_message: error.message,
        size: stored.size,
        truncated,
        ..wire::TargetResult::default()
    })
}

fn target_info(view: &dyn Read, source: Source<'_>, target: Target, omit_result: bool) -> wire::TargetInfo {
    let id = source.rollout.id;
    let key = target.output.filter(|_| !omit_result);
    let mut result = key.and_then(|key| result(view, source, key, usize::MAX));
    if let Some((result, key)) = result.as_mut().zip(target.log_tail) {
        result.log_tail = rollouts::output(view, id, key).unwrap_or_default().bytes;
    }
    wire::TargetInfo {
        device_id: target.device_id.to_string(),
        state: target.state().as_str().to_owned(),
        reason: reason(&target).to_owned(),
        wave: target.wave,
        tries: target.tries,
        job_id: target.dispatch_id.map(|id| id.to_string()).unwrap_or_default(),
        started_at_ms: target.started_at,
        ended_at_ms: target.ended_at,
        result,
        retriable: target.is_retriable(),
        files: (!omit_result)
            .then(|| crate::base::files::of_target(view, id, target.device_id))
            .flatten(),
        node: target.name,
    }
}

fn group(view: &dyn Read, source: Source<'_>, limit: usize) -> wire::GroupRolloutResultsResponse {
    let id = source.rollout.id;
    let mut groups: BTreeMap<(TargetState, String, Option<Digest>), Names> = BTreeMap::new();
    // Equal errors form one group, whatever else the programs printed. The first result with an error stands for all.
    let (mut stands_for, mut by_error, mut mixed) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    for target in targets(view, id, None) {
        let output = target.output.map(|key| {
            *stands_for.entry(key).or_insert_with(|| {
                let stored = (target.state() == TargetState::Failed).then(|| rollouts::output(view, id, key));
                let error = stored.flatten().and_then(|it| it.error);
                let first = error.map_or(key, |it| *by_error.entry((it.code, it.message)).or_insert(key));
                mixed.extend((first != key).then_some(first));
                first
            })
        });
        let key = (target.state(), reason(&target).to_owned(), output);
        groups.entry(key).or_default().add(target.name);
    }
    let result = |key| {
        let mut it = result(view, source, key, GROUP_OUTPUT)?;
        if mixed.contains(&key) || (it.truncated && !it.error_code.is_empty()) {
            (it.output, it.size, it.truncated) = Default::default();
        }
        Some(it)
    };
    let mut groups = Vec::from_iter(groups);
    // Among groups of one size, list failures first, so that the limit does not hide them behind distinct successes.
    groups.sort_by_cached_key(|((state, ..), names)| {
        let is_failure = matches!(state, TargetState::Failed | TargetState::Unknown);
        (Reverse(names.count), !is_failure, names.first.peek().cloned())
    });
    let (mut response, mut bytes) = (wire::GroupRolloutResultsResponse::default(), 0);
    for ((state, reason, output), names) in groups {
        if response.groups.len() >= limit || bytes >= RESPONSE_BYTES {
            response.more_groups += 1;
            response.more_targets += names.count;
            continue;
        }
        let group = wire::ResultGroup {
            state: state.as_str().to_owned(),
            reason,
            count: names.count,
            nodes: names.into_vec(),
            result: output.and_then(result),
        };
        bytes += group.encoded_len();
        response.groups.push(group);
    }
    response
}

fn state_of(word: &str) -> Result<TargetState, Error> {
    TargetState::parse(&text::word(word)).ok_or_else(|| {
        let next = format!(
            "use one of {}",
            TargetState::ALL.map(TargetState::as_str).join(", ")
        );
        Error::bad_value("states", word, "a state of a target", next)
    })
}

fn list(
    view: &dyn Read,
    request: &wire::ListRolloutTargetsRequest,
    is_for_viewer: bool,
) -> Result<(Vec<wire::TargetInfo>, String), Error> {
    // Besides the states, `offline` selects the pending targets whose node is not connected.
    let is_offline = |word: &&String| text::word(word) == reasons::OFFLINE;
    let (offline, states): (Vec<_>, Vec<_>) = request.states.iter().partition(is_offline);
    let states = states.into_iter().map(|word| state_of(word));
    let states: Vec<TargetState> = states.collect::<Result<_, _>>()?;
    let (after, limit) = (
        page_start(request.page.as_ref())?,
        page_size(request.page.as_ref()),
    );
    let it = find(view, &request.rollout)?;
    let (one, all) = match selector::node_if_named(view, text::trim(&request.node))? {
        None => (None, Some(targets(view, it.id, after))),
        Some(node) => {
            let missing = || {
                let cause = format!(
                    "{} is not a target of {}",
                    selector::device_label(view, node),
                    it.name
                );
                Error::invalid("node", cause, format!("run `palyra rollout results {}`", it.name))
            };
            (
                Some(rollouts::target(view, it.id, node).ok_or_else(missing)?),
                None,
            )
        }
    };
    let found = one.into_iter().chain(all.into_iter().flatten());
    let (mut page, mut bytes) = (Vec::<wire::TargetInfo>::new(), 0);
    let is_wanted = |target: &Target| {
        let is_offline = target.state() == TargetState::Pending && target.is_offline;
        request.states.is_empty() || states.contains(&target.state()) || (is_offline && !offline.is_empty())
    };
    for target in found.filter(is_wanted) {
        if let Some(last) = page
            .last()
            .filter(|_| page.len() >= limit || bytes >= RESPONSE_BYTES)
        {
            let next = last.device_id.clone();
            return Ok((page, next));
        }
        let source = Source {
            rollout: &it,
            is_for_viewer,
        };
        let info = target_info(view, source, target, request.omit_results);
        bytes += info.encoded_len();
        page.push(info);
    }
    Ok((page, String::new()))
}

impl Control {
    /// Groups a rollout's targets by equal results, largest group first.
    pub async fn group_rollout_results(
        &self,
        caller: &Caller,
        request: wire::GroupRolloutResultsRequest,
    ) -> Result<wire::GroupRolloutResultsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let it = find(&view, &request.rollout)?;
        let rollout = Some(self.rollout_info(&view, &it, false));
        let limit = match request.limit as usize {
            0 => GROUPS.0,
            asked => asked.min(GROUPS.1),
        };
        let is_for_viewer = is_viewer(caller);
        let grouped = platform::blocking(move || {
            let source = Source {
                rollout: &it,
                is_for_viewer,
            };
            group(&view, source, limit)
        });
        Ok(wire::GroupRolloutResultsResponse {
            rollout,
            read: Some(read),
            ..grouped.await
        })
    }

    /// Returns one page of a rollout's targets, in device id order.
    pub async fn list_rollout_targets(
        &self,
        caller: &Caller,
        request: wire::ListRolloutTargetsRequest,
    ) -> Result<wire::ListRolloutTargetsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let is_for_viewer = is_viewer(caller);
        let (targets, next) = platform::blocking(move || list(&view, &request, is_for_viewer)).await?;
        Ok(wire::ListRolloutTargetsResponse {
            targets,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
        })
    }
}
