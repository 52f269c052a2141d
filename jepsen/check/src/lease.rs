//! Checker for the `lease` workload: under any fault, each run and each slot has at most one holder at a time.
//!
//! A lease holds two **places**: a run, and a worker's slot (`"DEVICE/N"`). `fence` is its fencing token.
//!
//! # Operations
//!
//! Workers played by the harness or the simulator, with one process per lease:
//!
//! | `f` | call | response |
//! |---|---|---|
//! | `accept` | `{lease, run, slot, fence}`, when first sent | `ok`: accepted; `fail`: rejected |
//! | `renew` | `{lease, fence}` | `ok` adds `until`: the holder's conservative expiry, in nanoseconds of the run |
//! | `finish` | `{lease, fence, outcome}`; outcome `succeeded`, `failed`, `refused`, `cancelled` | `ok`: accepted |
//! | `clean` | `{lease, fence}`: the lease's processes are dead and its resources removed | `ok`, `fail` |
//! | `report` | `{device, held: [{lease, fence, state}]}`, when a session starts; `state` as reported | `ok` |
//! | `stop` | `{lease, fence}`, `ok` at once: nothing runs under the lease from now on | |
//! | `touch` | `{run, slot, fence}`: a write to the harness's fenced resource | `ok`: accepted; `fail`: rejected |
//! | `held` | `{run, fence, from, to}`, and `slot` if known: read at the end from a program's records | `ok` |
//!
//! Operators call `start {run, effect, max_attempts}`, `cancel-run {run}` and `rows` (see [`crate::evidence`]). At the
//! end they call `run {run}` for each started run: `ok` adds `state` and `fence`, and `fail` means no such run. A retry
//! with the same request id belongs to the original operation.
//!
//! # Checks
//!
//! - `lease.tokens-rise`: each lease has one fencing token, and tokens rise strictly in the order of granting.
//! - `lease.fenced-resource`: once a write with a higher token has returned, the resource accepts no lower token for
//!   that place.
//! - `lease.fenced-control`: once the server has accepted a message with a higher token, it accepts no lower token for
//!   that place.
//! - `lease.exclusive`: two holders of a place never overlap. A holder's interval runs from its first confirmed renewal
//!   until it stops or its own expiry passes. For programs, the recorded intervals count.
//! - `lease.not-early`: a place is not offered again, and no journal row ends its lease, before the expiry promised to
//!   the holder, unless the holder released the lease or reconnected without it.
//! - `lease.grantable-again`: a lease that is never released frees its places within a bound after its deadline.
//! - `lease.one-result`: a run finishes once, with the outcome of the one accepted `finish`.
//! - `lease.runs-end`: each started run exists and has finished. No rejected or unrequested run exists.

use std::collections::{BTreeMap, BTreeSet};

use crate::evidence::{Rows, Setting, field, number, seconds, text, unreadable, violation};
use crate::history::{History, Kind, Op};
use crate::verdict::{Check, Violation};

mod server;
#[cfg(test)]
mod tests;

/// The final states of a run.
const ENDS: [&str; 6] = ["succeeded", "failed", "refused", "cancelled", "timed_out", "lost"];

/// Runs the `lease` checks on a history.
#[must_use]
pub fn check(history: &History, setting: &Setting) -> Vec<Check> {
    let ops = history.ops();
    match Account::of(&ops) {
        Ok(account) => account.judge(setting),
        Err(why) => unreadable("lease", &why),
    }
}

/// A resource that only one lease may hold at a time: a run or a slot.
type Place = String;

/// A message to the server, or a write to the fenced resource, that carries a fencing token.
struct Word<'a> {
    op: Op<'a>,
    fence: u64,
    places: Vec<Place>,
    /// When the message was first sent. A retry keeps the time of the first attempt.
    said: u64,
}

/// A lease as its worker recorded it.
#[derive(Default)]
struct Lease<'a> {
    fence: u64,
    run: String,
    slot: String,
    /// The worker's `accept`, which is the lease's first operation.
    accept: Option<Op<'a>>,
    /// Renewals that were confirmed.
    renewed: Vec<(Op<'a>, u64)>,
    /// When the holder stopped running under the lease.
    stopped: Option<u64>,
    /// When the holder released the lease, by `clean` or by omitting it from a `report`.
    given_back: Option<u64>,
}

/// The history's lease operations, grouped for checking.
struct Account<'a> {
    ops: &'a [Op<'a>],
    leases: BTreeMap<String, Lease<'a>>,
    words: Vec<Word<'a>>,
    writes: Vec<Word<'a>>,
    held: Vec<Held<'a>>,
    rows: Option<Rows>,
    /// Violations for leases with more than one fencing token.
    fences: Vec<Violation>,
}

/// An interval during which a lease held its run and its worker slot.
struct Held<'a> {
    places: Vec<Place>,
    fence: u64,
    from: u64,
    to: u64,
    op: Op<'a>,
}

impl<'a> Account<'a> {
    fn of(ops: &'a [Op<'a>]) -> Result<Account<'a>, String> {
        let mut account = Account {
            ops,
            leases: BTreeMap::new(),
            words: Vec::new(),
            writes: Vec::new(),
            held: Vec::new(),
            rows: Rows::of(ops)?,
            fences: Vec::new(),
        };
        let mut first: BTreeMap<&str, u64> = BTreeMap::new();
        for op in ops {
            let said = op.invoke.time;
            let said = match &op.invoke.request {
                Some(request) => *first.entry(request).or_insert(said),
                None => said,
            };
            account.read(op, said)?;
        }
        for lease in account.leases.values() {
            account.held.extend(lease.held());
        }
        Ok(account)
    }

    fn read(&mut self, op: &Op<'a>, said: u64) -> Result<(), String> {
        match op.invoke.f.as_str() {
            "accept" | "renew" | "finish" | "clean" | "stop" => self.of_lease(op, said)?,
            "report" => self.report(op)?,
            // `write` with a fencing token is the simulator's name for `touch`.
            "touch" | "write" if !field(op, "fence").is_null() => {
                let word = Word {
                    op: *op,
                    fence: number(op, "fence")?,
                    places: vec![
                        format!("run {}", text(op, "run")?),
                        format!("slot {}", text(op, "slot")?),
                    ],
                    said,
                };
                self.writes.push(word);
            }
            "held" => {
                let mut places = vec![format!("run {}", text(op, "run")?)];
                places.extend(field(op, "slot").as_str().map(|slot| format!("slot {slot}")));
                self.held.push(Held {
                    places,
                    fence: number(op, "fence")?,
                    from: number(op, "from")?,
                    to: number(op, "to")?,
                    op: *op,
                });
            }
            _ => {}
        }
        Ok(())
    }

    fn of_lease(&mut self, op: &Op<'a>, said: u64) -> Result<(), String> {
        let id = text(op, "lease")?;
        let fence = number(op, "fence")?;
        let lease = self.leases.entry(id.to_owned()).or_default();
        if lease.fence != 0 && lease.fence != fence {
            let what = format!("lease {id} has the fences {} and {fence}", lease.fence);
            self.fences.push(violation(what, &[op]));
        }
        lease.fence = lease.fence.max(fence);
        let took = op.kind() == Kind::Ok;
        match op.invoke.f.as_str() {
            "accept" => {
                text(op, "run")?.clone_into(&mut lease.run);
                text(op, "slot")?.clone_into(&mut lease.slot);
                lease.accept.get_or_insert(*op);
            }
            "renew" if took => lease.renewed.push((*op, number(op, "until")?)),
            "stop" => lease.stopped = Some(lease.stopped.unwrap_or(said).min(said)),
            "clean" => lease.given_back = Some(lease.given_back.unwrap_or(said).min(said)),
            _ => {}
        }
        // `clean` is excluded, because the server also accepts it for leases that have ended.
        if took && matches!(op.invoke.f.as_str(), "accept" | "renew" | "finish") {
            let places = lease.places();
            self.words.push(Word {
                op: *op,
                fence,
                places,
                said,
            });
        }
        Ok(())
    }

    /// Marks as released every lease that a reconnecting worker omits from its report.
    fn report(&mut self, op: &Op<'a>) -> Result<(), String> {
        let device = format!("{}/", text(op, "device")?);
        let held = field(op, "held").as_array().ok_or("a report without a list")?;
        let live: BTreeSet<&str> = held
            .iter()
            .filter(|one| one["state"] != "cleaned")
            .filter_map(|one| one["lease"].as_str())
            .collect();
        let at = op.invoke.time;
        for (id, lease) in &mut self.leases {
            if lease.slot.starts_with(&device) && !live.contains(id.as_str()) {
                lease.given_back = Some(lease.given_back.unwrap_or(at).min(at));
            }
        }
        Ok(())
    }

    fn judge(&self, setting: &Setting) -> Vec<Check> {
        let fenced = [
            ("lease.fenced-resource", &self.writes, "the resource took"),
            ("lease.fenced-control", &self.words, "the server took"),
        ];
        let mut checks = vec![self.tokens_rise()];
        for (name, words, took) in fenced {
            let taken: Vec<&Word<'_>> = words.iter().filter(|word| word.op.kind() == Kind::Ok).collect();
            let check = match taken.is_empty() {
                true => Check::unknown(name, "nothing was tried"),
                false => Check::of(name, went_back(&taken, took)).fact("taken", taken.len()),
            };
            checks.push(check);
        }
        checks.push(self.exclusive());
        checks.push(self.not_early(setting));
        checks.extend(self.by_rows(setting));
        checks
    }

    fn tokens_rise(&self) -> Check {
        let mut found = self.fences.clone();
        let mut owners: BTreeMap<u64, &str> = BTreeMap::new();
        for (id, lease) in &self.leases {
            if let Some(other) = owners.insert(lease.fence, id) {
                let shown: Vec<&Op<'_>> = lease.accept.iter().collect();
                found.push(violation(
                    format!("leases {other} and {id} have the same fence {}", lease.fence),
                    &shown,
                ));
            }
        }
        if let Some(rows) = &self.rows {
            found.extend(server::fences(rows, &self.leases));
        }
        Check::of("lease.tokens-rise", found).fact("leases", self.leases.len())
    }

    fn exclusive(&self) -> Check {
        if self.held.is_empty() {
            return Check::unknown("lease.exclusive", "nobody held a lease");
        }
        let mut by_place: BTreeMap<&Place, Vec<&Held<'_>>> = BTreeMap::new();
        for held in &self.held {
            for place in &held.places {
                by_place.entry(place).or_default().push(held);
            }
        }
        let mut found = Vec::new();
        for (place, mut times) in by_place {
            times.sort_by_key(|held| (held.from, held.to));
            let mut longest: Option<&Held<'_>> = None;
            for held in times {
                if let Some(before) = longest
                    && held.from < before.to
                    && held.fence != before.fence
                {
                    let both = seconds(before.to.min(held.to).saturating_sub(held.from));
                    let what = format!(
                        "{place} was held under fences {} and {} at one time, for {both}",
                        before.fence, held.fence
                    );
                    let mut seen = violation(what, &[&before.op, &held.op]);
                    seen.time = held.from;
                    found.push(seen);
                }
                if longest.is_none_or(|before| before.to < held.to) {
                    longest = Some(held);
                }
            }
        }
        Check::of("lease.exclusive", found).fact("times_held", self.held.len())
    }

    /// Checks that no run or slot was offered to a new holder before the previous lease expired.
    fn not_early(&self, setting: &Setting) -> Check {
        let mut by_place: BTreeMap<Place, Vec<&Lease<'_>>> = BTreeMap::new();
        for lease in self.leases.values() {
            for place in lease.places() {
                by_place.entry(place).or_default().push(lease);
            }
        }
        let (mut found, mut compared) = (Vec::new(), 0u64);
        for (place, mut leases) in by_place {
            leases.sort_by_key(|lease| lease.fence);
            let mut longest: Option<&Lease<'_>> = None;
            for lease in leases {
                if let Some((before, offer)) = longest.zip(lease.accept) {
                    compared += 1;
                    found.extend(before.offered_early(&place, lease.fence, &offer));
                }
                if lease.due() > longest.map_or(0, Lease::due) {
                    longest = Some(lease);
                }
            }
        }
        if let Some(rows) = &self.rows {
            found.extend(server::ended_early(rows, self.ops, &self.leases, setting));
        }
        Check::of("lease.not-early", found).fact("compared", compared)
    }

    /// Runs the checks that need the complete journal.
    fn by_rows(&self, setting: &Setting) -> Vec<Check> {
        let names = ["lease.grantable-again", "lease.one-result", "lease.runs-end"];
        let Some(rows) = self.rows.as_ref().filter(|rows| rows.whole) else {
            let unread = "the journal was not read to its end";
            return names.map(|name| Check::unknown(name, unread)).into();
        };
        vec![
            server::grantable_again(rows, setting),
            server::one_result(rows, self.ops, &self.leases),
            server::runs_end(rows, self.ops),
        ]
    }
}

impl<'a> Lease<'a> {
    fn places(&self) -> Vec<Place> {
        if self.run.is_empty() {
            return Vec::new();
        }
        vec![format!("run {}", self.run), format!("slot {}", self.slot)]
    }

    /// Returns the renewal with the latest expiry, and that expiry.
    fn promised(&self) -> Option<(Op<'a>, u64)> {
        self.renewed.iter().max_by_key(|(_, until)| *until).copied()
    }

    /// Returns when the lease frees its run and slot: at the promised expiry, or earlier if it was released.
    fn due(&self) -> u64 {
        let promised = self.promised().map_or(0, |(_, until)| until);
        self.given_back.map_or(promised, |back| back.min(promised))
    }

    /// Returns a violation if `offer` gave this lease's run or slot to another lease before this lease ended.
    fn offered_early(&self, place: &str, fence: u64, offer: &Op<'_>) -> Option<Violation> {
        let (renewal, _) = self.promised()?;
        let early = self
            .due()
            .checked_sub(offer.invoke.time)
            .filter(|early| *early > 0)?;
        let what = format!(
            "{place}: fence {fence} was offered {} before the end of fence {}, whose renewal was confirmed",
            seconds(early),
            self.fence
        );
        Some(violation(what, &[&renewal, offer]))
    }

    fn held(&self) -> Option<Held<'a>> {
        let (op, until) = self.promised()?;
        let from = self.renewed.iter().filter_map(|(op, _)| op.returned()).min()?;
        let to = self.stopped.map_or(until, |stopped| stopped.min(until));
        (from < to).then(|| Held {
            places: self.places(),
            fence: self.fence,
            from,
            to,
            op,
        })
    }
}

/// Finds accepted messages that were sent after a higher fencing token was accepted for the same run or slot.
fn went_back(words: &[&Word<'_>], took: &str) -> Vec<Violation> {
    let mut by_place: BTreeMap<&Place, Vec<&Word<'_>>> = BTreeMap::new();
    for word in words {
        for place in &word.places {
            by_place.entry(place).or_default().push(word);
        }
    }
    let mut found = Vec::new();
    for (place, words) in by_place {
        let mut said = words.clone();
        said.sort_by_key(|word| (word.said, word.op.invoke.index));
        let mut returned = words;
        returned.sort_by_key(|word| word.op.returned());
        let (mut at, mut highest): (usize, Option<&Word<'_>>) = (0, None);
        for word in said {
            while at < returned.len() && returned[at].op.returned().is_some_and(|time| time < word.said) {
                if highest.is_none_or(|before| before.fence < returned[at].fence) {
                    highest = Some(returned[at]);
                }
                at += 1;
            }
            if let Some(before) = highest.filter(|before| before.fence > word.fence) {
                let what = format!(
                    "{took} {} under fence {} for {place} after {} under fence {}",
                    word.op.invoke.f, word.fence, before.op.invoke.f, before.fence
                );
                found.push(violation(what, &[&before.op, &word.op]));
            }
        }
    }
    found
}
