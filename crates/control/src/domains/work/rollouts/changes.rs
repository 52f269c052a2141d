//! Describes a job's [`Change`] to a node, and finds the rollouts that change the same thing in another way.
//!
//! Apply orders such rollouts, but reads no input. The leader's releases, previews and single jobs all ask this module.

use bytes::Bytes;
use palyra_state::dispatch::Submit;
use palyra_state::files::File;
use palyra_state::limits::REASON_MAX;
use palyra_state::names::{BUNDLE_CAPABILITIES, FILE_PUT, SERVICE_CHANGES, SERVICE_STOP, UNORDERED, family};
use palyra_state::rollouts::{self, Overlap, Rollout, Start, State, TargetState, limits};
use palyra_state::{Feature, Id, Read, cluster};
use serde::Deserialize;

use super::info::count;
use crate::domains::work::deployments::preview::stop_warning;

/// The most overlapping rollouts that a preview names.
const NAMED: usize = 5;
/// The position of a change that has not been submitted yet.
const NEWEST: (u64, u64, Id) = (u64::MAX, 0, Id::from_bytes([0; 16]));

/// The fields of the built-in capabilities' inputs that say what is changed.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Input {
    name: String,
    path: String,
    unit: String,
}

/// The thing that a job changes.
enum Subject {
    /// Whatever the capability's program changes.
    Capability,
    Bundle(String),
    Unit(String),
    /// The paths that the file may have: the given one, and then a name in it if that is a directory.
    File(Vec<String>),
}

/// A capability with its input and files.
pub(crate) struct Change<'a> {
    capability: &'a str,
    input: Bytes,
    files: &'a [File],
    /// See [`Rollout::position`].
    position: (u64, u64, Id),
    /// The deployment that makes the change.
    deployment: Option<&'a str>,
}

/// Removes `.` and repeated separators from a path. An absolute path keeps its leading slash.
fn normalised(path: &str) -> String {
    let parts = path.split(['/', '\\']).filter(|part| !["", "."].contains(part));
    let root = if path.starts_with('/') { "/" } else { "" };
    format!("{root}{}", Vec::from_iter(parts).join("/"))
}

/// Whether two paths may name one file. A relative path starts at a directory that only the node knows.
fn may_be_same(one: &str, other: &str) -> bool {
    let is_end = |whole: &str, end: &str| {
        (whole.starts_with('/') || whole.contains(':')) && whole.ends_with(&format!("/{end}"))
    };
    one == other || is_end(one, other) || is_end(other, one)
}

/// `None` unless two copies may write one file. Otherwise returns [`Overlap::unless`]: if they name different files for
/// one path, the end of the path that the newer copy reports if that is a directory.
fn files_overlap(newer: &[String], older: &[String]) -> Option<String> {
    let is_shared = |one: &String| older.iter().any(|other| may_be_same(one, other));
    match newer {
        [path, inside] if older.len() == 2 && may_be_same(path, &older[0]) && !is_shared(inside) => {
            let end = &inside[path.rfind('/').map_or(0, |at| at + 1)..];
            let unless = format!("/{end}\"");
            Some(if unless.len() <= REASON_MAX {
                unless
            } else {
                String::new()
            })
        }
        _ => newer.iter().any(is_shared).then(String::new),
    }
}

impl<'a> Change<'a> {
    pub(crate) fn of(view: &dyn Read, rollout: &'a Rollout) -> Change<'a> {
        Change {
            capability: &rollout.capability,
            input: rollouts::input(view, rollout.id).unwrap_or_default(),
            files: &rollout.files,
            position: rollout.position(),
            deployment: rollout.standing.as_ref().map(|of| of.deployment.as_str()),
        }
    }

    pub(super) fn of_start(start: &'a Start) -> Change<'a> {
        Change {
            capability: &start.capability,
            input: start.input.clone(),
            files: &start.files,
            position: NEWEST,
            deployment: None,
        }
    }

    fn subject(&self) -> Subject {
        let input = || serde_json::from_slice::<Input>(&self.input).unwrap_or_default();
        match self.capability {
            FILE_PUT => {
                let Input { name, path, .. } = input();
                let is_directory = ["", "."].contains(&path.rsplit(['/', '\\']).next().unwrap_or_default());
                let inside = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}/{name}")
                };
                let paths = [
                    (!is_directory).then_some(path),
                    (!name.is_empty()).then_some(inside),
                ];
                Subject::File(paths.iter().flatten().map(|path| normalised(path)).collect())
            }
            name if BUNDLE_CAPABILITIES.contains(&name) => Subject::Bundle(input().name),
            // An owner's own program of this name may take another input.
            name if SERVICE_CHANGES.contains(&name) && !input().unit.is_empty() => {
                Subject::Unit(input().unit.trim_end_matches(".service").to_owned())
            }
            _ => Subject::Capability,
        }
    }

    /// The bundle whose service this change stops. Its units are named `palyra-app-BUNDLE.SERVICE`.
    pub(super) fn stopped_bundle(&self) -> Option<String> {
        if self.capability != SERVICE_STOP {
            return None;
        }
        let Subject::Unit(unit) = self.subject() else {
            return None;
        };
        let label = unit.strip_prefix("palyra-app-")?;
        label.split('.').next().map(str::to_owned)
    }

    /// Whether the rollout has the same capability, input and files.
    pub(super) fn equals(&self, view: &dyn Read, rollout: &Rollout) -> bool {
        (self.capability, self.files) == (&rollout.capability, &rollout.files)
            && self.input == Change::of(view, rollout).input
    }

    /// `None` unless the order of this change and the rollout's matters. It does not for equal changes, and for reads.
    pub(super) fn overlap(&self, view: &dyn Read, rollout: &Rollout) -> Option<Overlap> {
        // A deployment undoes any other change afterwards, so only its own revisions need an order.
        let other = rollout.standing.as_ref().map(|of| of.deployment.as_str());
        if self.deployment.or(other).is_some() {
            let is_sibling = self.deployment == other && self.position != rollout.position();
            return is_sibling.then_some(Overlap {
                rollout_id: rollout.id,
                unless: String::new(),
            });
        }
        let is_similar = self.capability == rollout.capability
            || family(self.capability).contains(&rollout.capability.as_str());
        if UNORDERED.contains(&self.capability) || !is_similar {
            return None;
        }
        let unless = match (self.subject(), Change::of(view, rollout).subject()) {
            _ if self.equals(view, rollout) => return None,
            (Subject::Bundle(own), Subject::Bundle(other)) if own != other => return None,
            // A start must not replace a restart, and only a stop undoes either.
            (Subject::Unit(own), Subject::Unit(other)) => {
                let is_one_a_stop = (self.capability == SERVICE_STOP) != (rollout.capability == SERVICE_STOP);
                if own != other || !is_one_a_stop {
                    return None;
                }
                String::new()
            }
            (Subject::Capability, _) | (_, Subject::Capability) if self.capability != rollout.capability => {
                return None;
            }
            (Subject::File(own), Subject::File(other)) if self.position > rollout.position() => {
                files_overlap(&own, &other)?
            }
            (Subject::File(own), Subject::File(other)) => files_overlap(&other, &own)?,
            _ => String::new(),
        };
        Some(Overlap {
            rollout_id: rollout.id,
            unless,
        })
    }

    /// Those of the rollouts that overlap with this change.
    pub(crate) fn overlapping(&self, view: &dyn Read, among: Vec<Rollout>) -> Vec<(Overlap, Rollout)> {
        let all = among
            .into_iter()
            .filter_map(|rollout| Some((self.overlap(view, &rollout)?, rollout)));
        all.take(limits::OVERLAPPING).collect()
    }

    /// Describes for each open overlapping rollout what happens on the `selected` nodes, and on its other nodes.
    pub(super) fn warnings(&self, view: &dyn Read, selected: &[Id]) -> Vec<String> {
        let subject = match self.subject() {
            Subject::Capability => format!("runs {} with another input", self.capability),
            Subject::Bundle(name) | Subject::Unit(name) => format!("also changes {name}"),
            Subject::File(paths) => format!("may also write {}", paths.first().cloned().unwrap_or_default()),
        };
        let open = self.overlapping(view, rollouts::open(view));
        open.iter()
            .filter_map(|(_, rollout)| overlap_warning(view, rollout, &subject, selected))
            .take(NAMED)
            .collect()
    }
}

/// Describes what an open overlapping rollout does on the `selected` nodes, and on its other nodes. `subject` says what
/// it changes. Returns `None` if the rollout will start no more targets.
fn overlap_warning(view: &dyn Read, rollout: &Rollout, subject: &str, selected: &[Id]) -> Option<String> {
    let is_pending = |id: &&Id| {
        rollouts::target(view, rollout.id, **id).is_some_and(|target| target.state() == TargetState::Pending)
    };
    let name = &rollout.name;
    let shared = selected.iter().filter(is_pending).count() as u32;
    let mut text = format!("the open rollout {name} {subject}");
    let nodes = count(shared, "selected node");
    match rollout.state() {
        State::Stopping => return None,
        _ if shared == 0 => {}
        _ if !cluster::has(view, Feature::OrderedChanges) => {
            text += &format!("; {nodes} may get the changes in any order until every replica is upgraded");
        }
        State::Running | State::Selecting => {
            text += &format!(
                "; {nodes} will get its change first, unless you run `palyra rollout pause {name}`, which \
                 drops its change there"
            );
        }
        _ => text += &format!("; it waits for a person, and will skip {nodes} after this change"),
    }
    let others = rollout.counts.pending - shared;
    if others > 0 {
        let others = count(others, "other node");
        text += &format!("; it can still run on {others}, unless you run `palyra rollout cancel {name}`");
    }
    (rollout.counts.pending > 0 || rollout.follows).then_some(text)
}

/// Returns the rollouts that a single job supersedes, and warnings about the open rollouts that have yet to change
/// the same thing on its node.
pub(crate) fn order_job(view: &dyn Read, job: &Submit) -> (Vec<Overlap>, Vec<String>) {
    let (supersedes, warnings) = order_in(view, job);
    // The order also holds for the rollouts that the caller may not see.
    let whole = view.teams().map(|_| order_in(view.whole(), job).0);
    (whole.unwrap_or(supersedes), warnings)
}

fn order_in(view: &dyn Read, job: &Submit) -> (Vec<Overlap>, Vec<String>) {
    let change = Change {
        capability: &job.capability,
        input: job.payload.clone(),
        files: &job.files,
        position: NEWEST,
        deployment: None,
    };
    let supersedes =
        !matches!(change.subject(), Subject::Capability) && cluster::has(view, Feature::OrderedChanges);
    let state_of = |id| rollouts::target(view, id, job.device_id).map(|target| target.state());
    let is_pending = |id: &Id| state_of(*id) == Some(TargetState::Pending);
    // Most jobs get no further than the list of open rollouts.
    let pending = rollouts::totals(view).open.into_iter().filter(is_pending);
    let mut among = Vec::from_iter(pending.filter_map(|id| rollouts::rollout(view, id)));
    if supersedes {
        among = rollouts::all(view);
        among.retain(|rollout| state_of(rollout.id).is_some_and(|state| state != TargetState::Succeeded));
    }
    let (overlaps, mut found): (Vec<_>, Vec<_>) = change.overlapping(view, among).into_iter().unzip();
    found.retain(|rollout| is_pending(&rollout.id));
    let warn = |Rollout { name, capability, .. }| match supersedes {
        true => format!("the open rollout {name} will skip this node if this job changes the same thing"),
        false => format!(
            "the open rollout {name} will run {capability} with another input on this node after this job, \
             unless you run `palyra rollout cancel {name}`"
        ),
    };
    let downgrade = super::bundles::downgrade_warning(view, job);
    let stop = change
        .stopped_bundle()
        .and_then(|bundle| stop_warning(view, &bundle, &[job.device_id]));
    let claim = super::bundles::claim_of_job(view, job).map(|(cause, _)| cause);
    let warnings = found
        .into_iter()
        .take(NAMED)
        .map(warn)
        .chain(downgrade)
        .chain(claim)
        .chain(stop)
        .collect();
    (if supersedes { overlaps } else { Vec::new() }, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_overlap_if_their_paths_may_name_one_file() {
        let paths = |path: &str, name: &str| {
            let input = serde_json::json!({"path": path, "name": name}).to_string().into();
            let change = Change {
                capability: FILE_PUT,
                input,
                files: &[],
                position: NEWEST,
                deployment: None,
            };
            match change.subject() {
                Subject::File(paths) => paths,
                _ => panic!("not a file"),
            }
        };
        let cases = [
            (("conf", "v1"), ("./conf", "v2"), Some("/conf/v1\"")),
            (("/srv//x/conf", "v2"), ("conf", "conf"), Some("/conf/v2\"")),
            (("conf", "v1"), ("conf", "././v1"), Some("")),
            (("", "././conf"), ("/srv/x", "conf"), Some("")),
            (("/srv/x/", "conf"), ("/srv/x/conf", "v2"), Some("")),
            (("/srv/x/", "a"), ("/srv/x/", "b"), None),
            (("/srv/a/conf", "conf"), ("/srv/b/conf", "conf"), None),
            (("conf", "a"), ("old/conf", "b"), None),
        ];
        for (newer, older, expected) in cases {
            let found = files_overlap(&paths(newer.0, newer.1), &paths(older.0, older.1));
            assert_eq!(found.as_deref(), expected, "{newer:?} {older:?}");
        }
    }
}
