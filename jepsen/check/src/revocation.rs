//! Checker for the `revocation` workload: every replica rejects revoked devices and accepts all others.
//!
//! # Operations
//!
//! | `f` | call | response |
//! |---|---|---|
//! | `revoke` | `{device}` | `ok` adds `enforced`: every replica has applied the revocation or has stopped serving |
//! | `probe` | `{device, how}` at `node` | `ok` adds `accepted`, and `reason` if rejected; `info`: no response |
//! | `stream` | `{device, stream}` at `node`: a session, open from the call on | `ok` adds `end`: why it closed |
//! | `ping` | `{device, stream}` at `node`: a message within that session | `ok` adds `accepted`; `info`: no response |
//!
//! A probe opens a new connection with the device's certificate and makes one call. `how` is `grpc` or `quic`. `reason`
//! is `revoked` or any other text.
//!
//! # Checks
//!
//! - `revocation.answer-true`: no probe or ping that starts after an `enforced` response is accepted.
//! - `revocation.bounded`: none is accepted later than the bound after any successful response.
//! - `revocation.fail-closed`: a replica cut off from every quorum for longer than [`Bounds::alone_ms`] accepts no
//!   device.
//! - `revocation.monotone`: a replica that rejected a device as revoked never accepts it again, across restarts,
//!   snapshots and membership changes. After the bound, no other replica does either.
//! - `revocation.streams-end`: a revoked device's open sessions close within the bound. Time under faults and recovery
//!   is excluded, because a cut link hides the close.
//! - `revocation.open`: a replica that has been healthy for a while accepts devices that are not revoked, so a cluster
//!   cannot pass by rejecting everything.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::evidence::{MS, Setting, field, median, seconds, text, unreadable, violation};
use crate::history::{History, Kind, Op};
use crate::verdict::{Check, Violation};

#[cfg(test)]
mod tests;

/// The maximum time needed to remove a network partition.
const LIFT_MS: u64 = 1_500;

/// The time limits that the revocation checks enforce, in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bounds {
    /// Maximum time from the response to a revocation until every replica rejects the device. It includes the time that
    /// a replica may serve without a quorum, the clock error, and one heartbeat.
    pub revoked_ms: u64,
    /// How long a replica may keep accepting devices after it is cut off from every quorum.
    pub alone_ms: u64,
    /// How soon after the faults end every replica must accept devices that are not revoked.
    pub open_ms: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Bounds {
            revoked_ms: 6_000,
            alone_ms: 6_000,
            open_ms: 10_000,
        }
    }
}

/// Runs the `revocation` checks on a history.
#[must_use]
pub fn check(history: &History, setting: &Setting, bounds: &Bounds) -> Vec<Check> {
    let ops = history.ops();
    match Account::of(&ops, setting.end_of(history)) {
        Ok(mut account) => {
            let removed = history.faults().filter(|event| event.f == "removed");
            account.removed = removed
                .filter_map(|event| event.value.get("replica")?.as_str())
                .collect();
            account.judge(setting, bounds)
        }
        Err(why) => unreadable("revocation", &why),
    }
}

/// A probe or ping, and whether the replica accepted the device's certificate.
struct Probe<'a> {
    op: Op<'a>,
    device: &'a str,
    node: &'a str,
    /// `None` if there was no response.
    accepted: Option<bool>,
    revoked: bool,
}

/// A session.
struct Stream<'a> {
    op: Op<'a>,
    device: &'a str,
    end: Option<u64>,
}

/// The timeline of one device's revocation.
#[derive(Default)]
struct Revoked<'a> {
    /// When the first `revoke` was sent.
    asked: u64,
    /// The first successful `revoke`.
    answer: Option<Op<'a>>,
    /// The first `revoke` whose response had `enforced`.
    enforced: Option<Op<'a>>,
}

/// The latencies of one revocation, in nanoseconds: until the `enforced` response (or any response, if there was no
/// such response), until the last accepted probe started, and until the last session closed.
#[derive(Clone, Copy)]
struct Took {
    enforced: u64,
    accepted_after_call: u64,
    accepted_after_answer: u64,
    open_after_answer: u64,
}

/// Summarises the latencies: their count, each maximum, and the median time to enforcement.
fn figures(all: &[Took]) -> Value {
    let worst = |time: fn(&Took) -> u64| all.iter().map(time).max().unwrap_or(0) / MS;
    let enforced = all.iter().map(|took| took.enforced).collect();
    json!({
        "revoked": all.len(),
        "enforced_median_ms": median(enforced) / MS,
        "enforced_worst_ms": worst(|took| took.enforced),
        "last_accepted_after_call_ms": worst(|took| took.accepted_after_call),
        "last_accepted_after_ms": worst(|took| took.accepted_after_answer),
        "last_session_ended_after_ms": worst(|took| took.open_after_answer),
    })
}

struct Account<'a> {
    probes: Vec<Probe<'a>>,
    streams: Vec<Stream<'a>>,
    revoked: BTreeMap<&'a str, Revoked<'a>>,
    /// Replicas that were removed from the cluster, and so are not probed at the end.
    removed: BTreeSet<&'a str>,
    end: u64,
}

impl<'a> Account<'a> {
    fn of(ops: &[Op<'a>], end: u64) -> Result<Account<'a>, String> {
        let mut account = Account {
            probes: Vec::new(),
            streams: Vec::new(),
            revoked: BTreeMap::new(),
            removed: BTreeSet::new(),
            end,
        };
        for op in ops {
            match op.invoke.f.as_str() {
                "revoke" => account.revoke(op)?,
                "probe" | "ping" => {
                    let accepted = match op.kind() {
                        Kind::Ok => Some(field(op, "accepted").as_bool().ok_or_else(|| {
                            format!("event {}: {} does not say accepted", op.invoke.index, op.invoke.f)
                        })?),
                        _ => None,
                    };
                    account.probes.push(Probe {
                        op: *op,
                        device: text(op, "device")?,
                        node: node(op)?,
                        accepted,
                        revoked: field(op, "reason") == "revoked",
                    });
                }
                "stream" => account.streams.push(Stream {
                    op: *op,
                    device: text(op, "device")?,
                    end: op.returned(),
                }),
                _ => {}
            }
        }
        Ok(account)
    }

    fn revoke(&mut self, op: &Op<'a>) -> Result<(), String> {
        // A failed `revoke` has no effect.
        if op.kind() == Kind::Fail {
            return Ok(());
        }
        let at = op.invoke.time;
        let revoked = self
            .revoked
            .entry(text(op, "device")?)
            .or_insert_with(|| Revoked {
                asked: at,
                ..Revoked::default()
            });
        revoked.asked = revoked.asked.min(at);
        let earlier = |known: &Option<Op<'_>>| {
            known
                .as_ref()
                .is_none_or(|known| op.returned() < known.returned())
        };
        if op.kind() == Kind::Ok {
            if earlier(&revoked.answer) {
                revoked.answer = Some(*op);
            }
            if field(op, "enforced") == true && earlier(&revoked.enforced) {
                revoked.enforced = Some(*op);
            }
        }
        Ok(())
    }

    fn judge(&self, setting: &Setting, bounds: &Bounds) -> Vec<Check> {
        let bound = bounds.revoked_ms * MS;
        let answered: u64 = self
            .revoked
            .values()
            .map(|revoked| u64::from(revoked.answer.is_some()))
            .sum();
        if answered == 0 {
            let names = [
                "answer-true",
                "bounded",
                "fail-closed",
                "monotone",
                "streams-end",
                "open",
            ];
            return names
                .map(|name| Check::unknown(format!("revocation.{name}"), "no device was revoked"))
                .into();
        }
        vec![
            self.accepted_after("revocation.answer-true", 0, |revoked| revoked.enforced),
            self.accepted_after("revocation.bounded", bound, |revoked| revoked.answer)
                .fact("bound_ms", bounds.revoked_ms)
                .fact("revoked", answered)
                .fact("by_fault", self.by_fault(setting)),
            self.fail_closed(setting, bounds.alone_ms * MS),
            self.monotone(bound),
            self.streams_end(setting, bound),
            self.open(setting, bounds.open_ms),
        ]
    }

    /// Finds devices that were accepted more than `bound` after their revocation. `from` picks the response to count
    /// from.
    fn accepted_after(&self, name: &str, bound: u64, from: impl Fn(&Revoked<'a>) -> Option<Op<'a>>) -> Check {
        let (mut found, mut tried, mut worst) = (Vec::new(), 0u64, 0);
        for probe in &self.probes {
            let Some(answer) = self.revoked.get(probe.device).and_then(&from) else {
                continue;
            };
            let after = probe
                .op
                .invoke
                .time
                .checked_sub(answer.returned().unwrap_or(u64::MAX));
            let Some(after) = after else { continue };
            tried += 1;
            if probe.accepted != Some(true) {
                continue;
            }
            worst = worst.max(after);
            if after > bound {
                let what = format!(
                    "{} accepted device {} {} after its revocation was answered",
                    probe.node,
                    probe.device,
                    seconds(after)
                );
                found.push(violation(what, &[&answer, &probe.op]));
            }
        }
        Check::of(name, found)
            .fact("tried_afterwards", tried)
            .fact("last_accepted_after_ms", worst / MS)
    }

    /// Groups revocation latencies by the faults that were active when the revocation returned.
    fn by_fault(&self, setting: &Setting) -> Value {
        let mut by_name: BTreeMap<&str, Vec<Took>> = BTreeMap::new();
        for (device, revoked) in &self.revoked {
            let Some(answered) = revoked.answer.and_then(|answer| answer.returned()) else {
                continue;
            };
            let accepted = self
                .probes
                .iter()
                .filter(|probe| probe.device == *device && probe.accepted == Some(true));
            let last = accepted.map(|probe| probe.op.invoke.time).max().unwrap_or(0);
            let open = self
                .streams
                .iter()
                .filter(|stream| stream.device == *device && stream.op.invoke.time <= answered);
            let enforced = revoked.enforced.and_then(|answer| answer.returned());
            let took = Took {
                enforced: enforced.unwrap_or(answered).saturating_sub(revoked.asked),
                accepted_after_call: last.saturating_sub(revoked.asked),
                accepted_after_answer: last.saturating_sub(answered),
                open_after_answer: open
                    .filter_map(|stream| stream.end?.checked_sub(answered))
                    .max()
                    .unwrap_or(0),
            };
            for name in setting.faults_at(answered) {
                by_name.entry(name).or_default().push(took);
            }
        }
        let told = by_name
            .into_iter()
            .map(|(name, all)| (name.to_owned(), figures(&all)));
        Value::Object(told.collect())
    }

    fn fail_closed(&self, setting: &Setting, bound: u64) -> Check {
        let (mut found, mut tried) = (Vec::new(), 0u64);
        for window in &setting.faults {
            for node in &window.isolated {
                // The partition heals shortly before the fault's end is recorded.
                let (from, to) = (window.from + bound, window.to.saturating_sub(LIFT_MS * MS));
                let during =
                    |probe: &&Probe<'_>| probe.node == node && (from..to).contains(&probe.op.invoke.time);
                for probe in self.probes.iter().filter(during) {
                    tried += 1;
                    // Ignore a probe that returned after the partition ended, because it may have been accepted only
                    // then.
                    if probe.accepted == Some(true) && probe.op.returned().is_some_and(|time| time < to) {
                        let what = format!(
                            "{node} accepted device {} {} after it was cut off from every quorum ({})",
                            probe.device,
                            seconds(probe.op.invoke.time - window.from),
                            window.name
                        );
                        found.push(violation(what, &[&probe.op]));
                    }
                }
            }
        }
        Check::of("revocation.fail-closed", found).fact("tried_alone", tried)
    }

    fn monotone(&self, bound: u64) -> Check {
        let mut found = Vec::new();
        // For each device and replica, the first probe that was rejected because the device was revoked.
        let mut refused: BTreeMap<(&str, &str), &Probe<'_>> = BTreeMap::new();
        let mut first: BTreeMap<&str, &Probe<'_>> = BTreeMap::new();
        let earlier = |one: &Probe<'_>, known: Option<&&Probe<'_>>| {
            known.is_none_or(|known| one.op.returned() < known.op.returned())
        };
        for probe in self
            .probes
            .iter()
            .filter(|probe| probe.accepted == Some(false) && probe.revoked)
        {
            if earlier(probe, refused.get(&(probe.device, probe.node))) {
                refused.insert((probe.device, probe.node), probe);
            }
            if earlier(probe, first.get(probe.device)) {
                first.insert(probe.device, probe);
            }
        }
        for probe in self.probes.iter().filter(|probe| probe.accepted == Some(true)) {
            let after = |known: &&&Probe<'_>, bound: u64| {
                known
                    .op
                    .returned()
                    .is_some_and(|time| time.saturating_add(bound) < probe.op.invoke.time)
            };
            let own = refused
                .get(&(probe.device, probe.node))
                .filter(|known| after(known, 0));
            let any = first.get(probe.device).filter(|known| after(known, bound));
            if let Some(before) = own.or(any) {
                let what = format!(
                    "{} accepted device {}, which {} had refused as revoked {} before",
                    probe.node,
                    probe.device,
                    before.node,
                    seconds(probe.op.invoke.time - before.op.returned().unwrap_or(0))
                );
                found.push(violation(what, &[&before.op, &probe.op]));
            }
        }
        let strangers = refused
            .keys()
            .filter(|(device, _)| !self.revoked.contains_key(device));
        for key in strangers {
            let what = format!(
                "{} refused device {} as revoked, and nobody revoked it",
                key.1, key.0
            );
            found.push(violation(what, &[&refused[key].op]));
        }
        Check::of("revocation.monotone", found).fact("refused_as_revoked", refused.len())
    }

    fn streams_end(&self, setting: &Setting, bound: u64) -> Check {
        let (mut found, mut watched, mut worst) = (Vec::new(), 0u64, 0);
        for stream in &self.streams {
            let answer = self.revoked.get(stream.device).and_then(|revoked| revoked.answer);
            let Some(answer) = answer else { continue };
            let answered = answer.returned().unwrap_or(0);
            // Sessions opened after the revocation are covered by the probe checks.
            if stream.op.invoke.time > answered || stream.end.is_some_and(|end| end < answered) {
                continue;
            }
            watched += 1;
            let due = setting.due(answered, bound);
            let ended = stream.end.unwrap_or(self.end);
            if stream.end.is_some() {
                worst = worst.max(ended.saturating_sub(answered));
            }
            if ended > due {
                let how = if stream.end.is_some() {
                    "ended"
                } else {
                    "was still open"
                };
                let what = format!(
                    "a session of device {} at {} {how} {} after its revocation was answered",
                    stream.device,
                    stream.op.invoke.node.as_deref().unwrap_or("?"),
                    seconds(ended.saturating_sub(answered))
                );
                found.push(violation(what, &[&answer, &stream.op]));
            }
        }
        Check::of("revocation.streams-end", found)
            .fact("open_when_revoked", watched)
            .fact("worst_ms", worst / MS)
    }

    fn open(&self, setting: &Setting, open_ms: u64) -> Check {
        let name = "revocation.open";
        let calm = Setting {
            recover_ms: open_ms,
            ..setting.clone()
        };
        let healed = calm.disturbed().last().map_or(0, |(_, end)| *end);
        let mut found: Vec<Violation> = Vec::new();
        let nodes: BTreeSet<&str> = self.probes.iter().map(|probe| probe.node).collect();
        let mut accepted: BTreeMap<&str, u64> = nodes.iter().map(|node| (*node, 0)).collect();
        let mut silent: BTreeMap<&str, Vec<&Probe<'_>>> = BTreeMap::new();
        for probe in &self.probes {
            let (from, to) = (
                probe.op.invoke.time,
                probe.op.returned().unwrap_or(probe.op.invoke.time),
            );
            let revoked = self
                .revoked
                .get(probe.device)
                .is_some_and(|revoked| revoked.asked <= to);
            if revoked || probe.op.invoke.f != "probe" || !calm.is_calm(from, to) {
                continue;
            }
            match probe.accepted {
                Some(true) => {
                    *accepted.entry(probe.node).or_default() += u64::from(from >= healed);
                    silent.remove(probe.node);
                }
                Some(false) => {
                    let what = format!(
                        "{} refused device {}, which is not revoked, while nothing was wrong: {}",
                        probe.node,
                        probe.device,
                        field(&probe.op, "reason").as_str().unwrap_or("no reason")
                    );
                    found.push(violation(what, &[&probe.op]));
                }
                None => silent.entry(probe.node).or_default().push(probe),
            }
        }
        // Unanswered probes count only if the replica never responded again.
        for (node, probes) in &silent {
            if probes.len() >= 3 && accepted.get(node).copied().unwrap_or(0) > 0 {
                let what = format!("{node} answers nobody any more, and nothing is wrong with it");
                let last: Vec<&Op<'_>> = probes.iter().map(|probe| &probe.op).collect();
                found.push(violation(what, &last[last.len() - 3..]));
            }
        }
        if let Some(node) = accepted
            .iter()
            .find(|(node, count)| **count == 0 && !self.removed.contains(*node))
            .filter(|_| found.is_empty())
        {
            return Check::unknown(name, format!("{} was never asked after the last fault", node.0));
        }
        Check::of(name, found).fact("accepted", accepted.values().sum::<u64>())
    }
}

fn node<'a>(op: &Op<'a>) -> Result<&'a str, String> {
    let node = op.invoke.node.as_deref();
    node.ok_or_else(|| {
        format!(
            "event {}: {} does not say at which replica",
            op.invoke.index, op.invoke.f
        )
    })
}
