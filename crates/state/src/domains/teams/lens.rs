//! [`Lens`]: the state as a caller with teams reads it. The handlers of such a caller read nothing else, so what they
//! cannot find is in no list, count or message.
//!
//! A table without a [`Rule`] is empty. So is the journal, whose readers ask [`super::may_see_row`].

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::OnceLock;

use bytes::Bytes;
use prost::Message as _;

use super::records::{self, Stamped, stamp};
use super::{Teams, devices, of_device};
use crate::approvals::{self, ApprovalState};
use crate::ids::Id;
use crate::nodes::{self, NodeStatus};
use crate::read::{Read, Visit};
use crate::{dispatch, tables as t};

/// Which rows of a table are shown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// All rows. They say nothing about a team, or are reached only through a record that is shown.
    All,
    /// The key is the id of a device.
    Device,
    /// The key starts, or ends, with the id of a device.
    DeviceFirst,
    DeviceLast,
    /// The key ends with the id of a job.
    Job,
    /// The key starts with the id of a rollout.
    Rollout,
    /// The key ends with the id of an approval.
    Approval,
    /// The key starts with the name of a bundle, deployment or team.
    Bundle,
    Deployment,
    Team,
    /// The value has its teams in a [`Stamped`].
    Stamped,
    /// This function finds the teams from the value.
    Value(u8),
    /// The only row has counters, which are computed for the teams.
    Totals,
}

#[rustfmt::skip]
const RULES: &[(Rule, &[u8])] = &[
    (Rule::All, &[
        t::META.tag, t::CLUSTER.tag, t::REPLICAS.tag, t::OPERATORS.tag, t::TOKENS.tag, t::TOKENS_OF.tag,
        t::CERTIFICATES.tag, t::CERTIFICATES_OF.tag, t::CERTIFICATE_POLICY.tag, t::CA.tag, t::ROOTS.tag,
        t::AUTHORITIES.tag, t::KEKS.tag, t::APPROVAL_POLICY.tag, t::POLICY_HEAD.tag, t::POLICY_VERSIONS.tag,
        t::LIMITS.tag, t::SHARES.tag, t::ORIGINS.tag, t::RESTORATION.tag, t::SCHEMAS.tag, t::BLOBS.tag,
        t::BLOB_REFERENCES.tag, t::BLOBS_HELD.tag, t::BLOB_CHARGES.tag, t::BLOB_TOTALS.tag, t::ROLLOUT_TOTALS.tag,
        t::SECRETS_OF_TOOLS.tag, t::DRILL.tag, t::SYSTEMS.tag, t::SYSTEM_LISTS.tag, t::SYSTEM_TOTALS.tag,
        t::EXCERPTS.tag,
    ]),
    (Rule::Device, &[
        t::DEVICES.tag, t::BANS.tag, t::NODES.tag, t::FACTS.tag, t::NODES_UNHEALTHY.tag, t::NODES_DEGRADED.tag,
        t::QUEUE_LENGTHS.tag, t::SCHEMA_SETS.tag, t::DEVICE_TEAMS.tag, t::BUNDLE_OUTAGES.tag, t::FAILURES.tag,
        t::INVENTORY_HISTORIES.tag, t::SUSPECTED_CLONES.tag,
    ]),
    (Rule::DeviceFirst, &[t::LOADS.tag, t::SAVED_DATA.tag]),
    (Rule::DeviceLast, &[t::DEVICES_BY_NAME.tag, t::NODES_BY_STATUS.tag, t::KEY_DEVICES.tag]),
    (Rule::Job, &[
        t::DISPATCHES.tag, t::PAYLOADS.tag, t::RESULTS.tag, t::LOG_TAILS.tag, t::QUEUES.tag, t::DISPATCHES_OF.tag,
        t::DISPATCHES_BY_STATE.tag,
    ]),
    (Rule::Rollout, &[
        t::ROLLOUTS.tag, t::ROLLOUT_SELECTIONS.tag, t::ROLLOUT_INPUTS.tag, t::ROLLOUT_OUTPUTS.tag, t::TARGETS.tag,
        t::TARGETS_QUEUED.tag, t::TARGETS_BLOCKED.tag, t::TARGETS_SILENT.tag, t::TARGET_GROUPS.tag,
        t::TARGET_FILES.tag,
    ]),
    (Rule::Approval, &[t::APPROVALS.tag, t::APPROVALS_BY_STATE.tag, t::APPROVALS_STANDING.tag]),
    (Rule::Bundle, &[t::BUNDLES.tag, t::BUNDLE_OWNERS.tag, t::BUNDLE_TEAMS.tag]),
    (Rule::Deployment, &[t::DEPLOYMENTS.tag, t::REVISIONS.tag, t::SAVE_SCHEDULES.tag]),
    (Rule::Team, &[t::TEAMS.tag, t::TEAM_DEVICES.tag]),
    (Rule::Stamped, &[t::SCHEDULES.tag, t::SILENCES.tag]),
    (Rule::Totals, &[t::NODE_TOTALS.tag, t::DISPATCH_TOTALS.tag, t::APPROVAL_TOTALS.tag, t::SCHEDULE_TOTALS.tag]),
];

/// Finds a row's teams from its key, without the tag, and its value.
type OfValue = fn(&dyn Read, &[u8], &[u8]) -> Option<Teams>;

const BY_VALUE: [(u8, OfValue); 7] = [
    (t::ROLLOUT_NAMES.tag, |r, _, value| {
        stamp(r, &t::ROLLOUTS, t::ROLLOUT_NAMES.decode(value))
    }),
    (t::ENROLMENT_KEYS.tag, |_, _, value| {
        Teams::of([t::ENROLMENT_KEYS.decode(value).team])
    }),
    (t::PAIRINGS.tag, |r, _, value| {
        records::of_request(r, &t::PAIRINGS.decode(value))
    }),
    (t::PAIRINGS_PENDING.tag, |r, _, value| {
        records::request(r, t::PAIRINGS_PENDING.decode(value).pairing_id)
    }),
    (t::CONNECTIONS.tag, |_, _, value| {
        Teams::of([t::CONNECTIONS.decode(value).team])
    }),
    (t::SECRETS.tag, |_, _, value| {
        Teams::of([&t::SECRETS.decode(value).service()?.team])
    }),
    (t::JOB_FILES.tag, |r, key, value| {
        match t::JOB_FILES.decode(value).rollout_id {
            Some(id) => stamp(r, &t::ROLLOUTS, id),
            None => records::job(r, Id::from_slice(key)?),
        }
    }),
];

fn rule_of(key: &[u8]) -> Option<Rule> {
    let tag = key.first()?;
    if let Some((rule, _)) = RULES.iter().find(|(_, tags)| tags.contains(tag)) {
        return Some(*rule);
    }
    let (index, _) = (0..).zip(BY_VALUE).find(|(_, (table, _))| table == tag)?;
    Some(Rule::Value(index))
}

/// Counts these devices and their nodes.
#[must_use]
pub fn node_totals(r: &dyn Read, ids: impl IntoIterator<Item = Id>) -> nodes::Totals {
    let mut sums = nodes::Totals::default();
    for id in ids {
        let status = nodes::node(r, id).map(|node| node.status());
        if status.is_none() && !t::DEVICES.has(r, id) {
            sums.bans += 1;
            continue;
        }
        sums.devices += 1;
        let Some(status) = status else { continue };
        sums.nodes += 1;
        match status {
            NodeStatus::Online => sums.online += 1,
            NodeStatus::Suspect => sums.suspect += 1,
            NodeStatus::Gone => sums.gone += 1,
            NodeStatus::Offline => {}
        }
    }
    sums
}

/// Shows only the records of some teams. It caches their devices, so the state must not change beneath it.
pub struct Lens<R> {
    whole: R,
    teams: Teams,
    members: OnceLock<BTreeSet<Id>>,
}

impl<R: Read> Lens<R> {
    /// Limits a view of the whole state to these teams.
    pub fn new(whole: R, teams: Teams) -> Lens<R> {
        Lens {
            whole,
            teams,
            members: OnceLock::new(),
        }
    }

    /// The ids of the teams' devices.
    pub fn members(&self) -> &BTreeSet<Id> {
        self.members.get_or_init(|| {
            let names = self.teams.names().iter();
            names.flat_map(|team| devices(&self.whole, team)).collect()
        })
    }

    fn has_device(&self, id: Id) -> bool {
        match self.members.get() {
            Some(members) => members.contains(&id),
            None => self.teams.has(&of_device(&self.whole, id)),
        }
    }

    fn shows(&self, rule: Rule, key: &[u8], value: &[u8]) -> bool {
        let r: &dyn Read = &self.whole;
        let key = &key[1..];
        let first = || Some(Id::from_bytes(*key.first_chunk()?));
        let last = || Some(Id::from_bytes(*key.last_chunk()?));
        let name = || String::from_utf8_lossy(key.split(|byte| *byte == 0).next().unwrap_or_default());
        let teams = match rule {
            Rule::All | Rule::Totals => return true,
            Rule::Device | Rule::DeviceFirst => return first().is_some_and(|id| self.has_device(id)),
            Rule::DeviceLast => return last().is_some_and(|id| self.has_device(id)),
            Rule::Team => return self.teams.has(&name()),
            // Deliberate bug for the fault harness: every team sees the results of all jobs.
            Rule::Job if palyra_fault::planted("teams-jobs-shown") => return true,
            Rule::Job => last().and_then(|id| records::job(r, id)),
            Rule::Rollout => first().and_then(|id| stamp(r, &t::ROLLOUTS, id)),
            Rule::Approval => last().and_then(|id| stamp(r, &t::APPROVALS, id)),
            Rule::Bundle => return crate::bundles::is_visible(r, Some(&self.teams), &name()),
            Rule::Deployment => stamp(r, &t::DEPLOYMENTS, &*name()),
            Rule::Stamped => Stamped::decode(value).ok().and_then(|stamped| stamped.teams),
            Rule::Value(at) => BY_VALUE[usize::from(at)].1(r, key, value),
        };
        self.teams.covers(teams.as_ref())
    }

    fn totals(&self, tag: u8) -> Vec<u8> {
        let count =
            |index: &t::Table<t::Present>, state: u32| index.ids(self, state, None, usize::MAX).len() as u64;
        if tag == t::NODE_TOTALS.tag {
            node_totals(&self.whole, self.members().iter().copied()).encode_to_vec()
        } else if tag == t::DISPATCH_TOTALS.tag {
            let open = dispatch::State::ALL
                .into_iter()
                .filter(|state| !state.is_terminal());
            let open = open
                .map(|state| count(&t::DISPATCHES_BY_STATE, state as u32))
                .sum();
            (dispatch::Totals {
                open,
                ..Default::default()
            })
            .encode_to_vec()
        } else if tag == t::APPROVAL_TOTALS.tag {
            let pending = count(&t::APPROVALS_BY_STATE, ApprovalState::Pending as u32);
            (approvals::Totals {
                pending,
                ..Default::default()
            })
            .encode_to_vec()
        } else {
            let mut sums = t::SCHEDULE_TOTALS.decode(&[]);
            sums.schedules = t::SCHEDULES.suffixes(self, (), usize::MAX).len() as u64;
            sums.encode_to_vec()
        }
    }

    fn walk(&self, from: &[u8], to: &[u8], is_reverse: bool, visit: &mut Visit<'_>) {
        let Some(rule) = rule_of(from).filter(|rule| *rule != Rule::Totals) else {
            return;
        };
        if rule == Rule::Device {
            return self.walk_devices(from, to, is_reverse, visit);
        } else if rule == Rule::DeviceLast {
            self.members();
        }
        let mut visit_shown =
            |key: &[u8], value: &[u8]| match key[0] == from[0] && self.shows(rule, key, value) {
                true => visit(key, value),
                false => ControlFlow::Continue(()),
            };
        match is_reverse {
            true => self.whole.scan_rev(from, to, &mut visit_shown),
            false => self.whole.scan(from, to, &mut visit_shown),
        }
    }

    /// Reads the row of each of the teams' devices, so that a small team in a large fleet is cheap.
    fn walk_devices(&self, from: &[u8], to: &[u8], is_reverse: bool, visit: &mut Visit<'_>) {
        let bound = |key: &[u8], rest: u8| {
            let mut bytes = [rest; size_of::<Id>()];
            let given = key[1..].iter().filter(|_| key[0] == from[0]);
            bytes.iter_mut().zip(given).for_each(|(own, byte)| *own = *byte);
            Id::from_bytes(bytes)
        };
        let first = bound(from, 0);
        let last = bound(to, u8::MAX);
        let mut ids = self.members().range(first..=last.max(first));
        let read = |id: &Id| {
            let key = [&from[..1], &id.to_bytes()].concat();
            if !(from..to).contains(&key.as_slice()) {
                return ControlFlow::Continue(());
            }
            match self.whole.get(&key) {
                Some(value) => visit(&key, &value),
                None => ControlFlow::Continue(()),
            }
        };
        let _ = match is_reverse {
            true => ids.rev().try_for_each(read),
            false => ids.try_for_each(read),
        };
    }
}

impl<R: Read> Read for Lens<R> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match rule_of(key)? {
            Rule::Totals => Some(self.totals(key[0]).into()),
            rule => self.whole.get(key).filter(|value| self.shows(rule, key, value)),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.walk(from, to, false, visit);
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.walk(from, to, true, visit);
    }

    fn behind_lens(&self) -> Option<(&dyn Read, &Teams)> {
        Some((&self.whole, &self.teams))
    }
}
