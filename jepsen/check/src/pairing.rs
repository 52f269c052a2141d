//! Checker for the `pairing` workload: a pairing code enrols at most one machine, even if several race for it.
//!
//! # Operations
//!
//! | `f` | call | response |
//! |---|---|---|
//! | `mint` | `{method, ttl_ms}`, method `pin` or `ticket`; with a request id | `ok` adds `code` |
//! | `close` | `{code}`: an operator withdraws the code | `ok` |
//! | `redeem` | `{code, device}`: a proof with the device's own key | `ok` adds `pairing`; `fail`: rejected |
//! | `approve` | `{pairing}`; with a request id | `ok` adds `certificate` |
//! | `reject` | `{pairing}` | `ok` |
//! | `fetch` | `{pairing, device}` | `ok` adds `state`, and `certificate` when it is `approved` |
//! | `rows` | see [`crate::evidence`] | |
//!
//! A `redeem` has `wrong: true` if it uses a wrong secret, and `alone: true` if it has a valid code and no competitor.
//! A retry, with the same request id or pairing, is recorded as a separate operation.
//!
//! # Checks
//!
//! - `pairing.one-winner`: at most one device ever redeems a code, in one pairing.
//! - `pairing.same-answer`: a retry returns the same code, pairing or certificate. No two pairings share a certificate.
//! - `pairing.in-time`: a code cannot be redeemed before it is minted, after it expires or after it is closed. No
//!   certificate is issued before an approval is requested, or after a rejection.
//! - `pairing.proof-needed`: a wrong secret never succeeds.
//! - `pairing.one-certificate`: the journal has one proof per used code, by a device that tried, and one certificate
//!   per approved pairing. It has everything that was acknowledged and nothing that was not requested.
//! - `pairing.live`: without faults, a lone device with a valid code succeeds, and gets a certificate once approved. An
//!   evicted nonce is a violation too, unless enough other devices were pairing at that replica.

use std::collections::{BTreeMap, BTreeSet};

use crate::evidence::{MS, Rows, Setting, field, number, seconds, text, unreadable, violation};
use crate::history::{History, Kind, Op};
use crate::verdict::Check;

mod server;
#[cfg(test)]
mod tests;

/// Tolerance on a code's expiry for clock error and request latency, in milliseconds.
const CLOCK_MS: u64 = 1_000;

/// The error code for a nonce that the replica has evicted.
const PUSHED_OUT: &str = "[E1023]";
/// Number of nonces that a replica keeps per client address before it evicts the oldest.
const ROOM: usize = 15;

/// Runs the `pairing` checks on a history.
#[must_use]
pub fn check(history: &History, setting: &Setting) -> Vec<Check> {
    let ops = history.ops();
    match Account::of(&ops) {
        Ok(account) => account.judge(setting),
        Err(why) => unreadable("pairing", &why),
    }
}

/// The recorded operations of one pairing code.
#[derive(Default)]
struct Code<'a> {
    mints: Vec<Op<'a>>,
    ttl: u64,
    closes: Vec<Op<'a>>,
    redeems: Vec<Op<'a>>,
}

/// The recorded operations of one pairing.
#[derive(Default)]
struct Pairing<'a> {
    redeems: Vec<Op<'a>>,
    approves: Vec<Op<'a>>,
    rejects: Vec<Op<'a>>,
    fetches: Vec<Op<'a>>,
}

struct Account<'a> {
    codes: BTreeMap<&'a str, Code<'a>>,
    pairings: BTreeMap<&'a str, Pairing<'a>>,
    /// `mint` operations by request id.
    mints: BTreeMap<&'a str, Vec<Op<'a>>>,
    rows: Option<Rows>,
}

fn is_ok(op: &&Op<'_>) -> bool {
    op.kind() == Kind::Ok
}

impl<'a> Account<'a> {
    fn of(ops: &[Op<'a>]) -> Result<Account<'a>, String> {
        let mut account = Account {
            codes: BTreeMap::new(),
            pairings: BTreeMap::new(),
            mints: BTreeMap::new(),
            rows: Rows::of(ops)?,
        };
        for op in ops {
            account.read(op)?;
        }
        Ok(account)
    }

    fn read(&mut self, op: &Op<'a>) -> Result<(), String> {
        match op.invoke.f.as_str() {
            "mint" => {
                if let Some(request) = op.invoke.request.as_deref() {
                    self.mints.entry(request).or_default().push(*op);
                }
                if op.kind() == Kind::Ok {
                    let code = self.codes.entry(text(op, "code")?).or_default();
                    code.ttl = code.ttl.max(number(op, "ttl_ms")?);
                    code.mints.push(*op);
                }
            }
            "close" => self.codes.entry(text(op, "code")?).or_default().closes.push(*op),
            "redeem" => {
                text(op, "device")?;
                self.codes.entry(text(op, "code")?).or_default().redeems.push(*op);
                if op.kind() == Kind::Ok {
                    self.pairings
                        .entry(text(op, "pairing")?)
                        .or_default()
                        .redeems
                        .push(*op);
                }
            }
            "approve" | "reject" | "fetch" => {
                let pairing = self.pairings.entry(text(op, "pairing")?).or_default();
                match op.invoke.f.as_str() {
                    "approve" => &mut pairing.approves,
                    "reject" => &mut pairing.rejects,
                    _ => &mut pairing.fetches,
                }
                .push(*op);
            }
            _ => {}
        }
        Ok(())
    }

    fn judge(&self, setting: &Setting) -> Vec<Check> {
        vec![
            self.one_winner(),
            self.same_answer(),
            self.in_time(setting),
            self.proof_needed(),
            server::one_certificate(self),
            self.live(setting),
        ]
    }

    fn one_winner(&self) -> Check {
        let (mut found, mut used, mut raced) = (Vec::new(), 0u64, 0u64);
        for (id, code) in &self.codes {
            let devices: BTreeSet<&str> = code
                .redeems
                .iter()
                .filter_map(|op| field(op, "device").as_str())
                .collect();
            raced += u64::from(devices.len() > 1);
            let won: Vec<&Op<'_>> = code.redeems.iter().filter(is_ok).collect();
            used += u64::from(!won.is_empty());
            for pair in won.windows(2) {
                let (one, other) = (field(pair[0], "device"), field(pair[1], "device"));
                if one != other {
                    let what = format!("code {id} let devices {one} and {other} in");
                    found.push(violation(what, &[pair[0], pair[1]]));
                }
            }
        }
        Check::of("pairing.one-winner", found)
            .fact("codes_used", used)
            .fact("codes_with_rivals", raced)
    }

    fn same_answer(&self) -> Check {
        let mut found = Vec::new();
        let mut same = |what: &str, ops: &[&Op<'_>], name: &str| {
            for pair in ops.windows(2) {
                let (one, other) = (field(pair[0], name), field(pair[1], name));
                if one != other {
                    let what = format!("{what} was answered with {name} {one}, and again with {other}");
                    found.push(violation(what, &[pair[0], pair[1]]));
                }
            }
        };
        for (request, mints) in &self.mints {
            same(
                &format!("mint {request}"),
                &mints.iter().filter(is_ok).collect::<Vec<_>>(),
                "code",
            );
        }
        for (id, code) in &self.codes {
            let mut by_device: BTreeMap<&str, Vec<&Op<'_>>> = BTreeMap::new();
            for op in code.redeems.iter().filter(is_ok) {
                by_device
                    .entry(field(op, "device").as_str().unwrap_or(""))
                    .or_default()
                    .push(op);
            }
            for (device, ops) in by_device {
                same(&format!("code {id} of device {device}"), &ops, "pairing");
            }
        }
        let mut owners: BTreeMap<&str, (&str, &Op<'_>)> = BTreeMap::new();
        let mut shared = Vec::new();
        for (id, pairing) in &self.pairings {
            let all: Vec<&Op<'_>> = self.certificates(pairing);
            same(&format!("pairing {id}"), &all, "certificate");
            let Some(first) = all.first() else { continue };
            let certificate = field(first, "certificate").as_str().unwrap_or("");
            if let Some((other, op)) = owners.insert(certificate, (id, *first)) {
                shared.push(violation(
                    format!("pairings {other} and {id} have the same certificate {certificate}"),
                    &[op, first],
                ));
            }
        }
        found.extend(shared);
        Check::of("pairing.same-answer", found).fact("certificates", owners.len())
    }

    /// Returns the responses that contained the pairing's certificate.
    fn certificates<'s>(&self, pairing: &'s Pairing<'a>) -> Vec<&'s Op<'a>> {
        let all = pairing.approves.iter().chain(&pairing.fetches);
        all.filter(|op| op.kind() == Kind::Ok && field(op, "certificate").is_string())
            .collect()
    }

    fn in_time(&self, setting: &Setting) -> Check {
        let (mut found, mut late_tries) = (Vec::new(), 0u64);
        for (id, code) in &self.codes {
            let asked = code.mints.iter().map(|op| op.invoke.time).min();
            // The latest time at which the code's TTL can have started. Unknown if the clock was moved.
            let minted = code
                .mints
                .iter()
                .filter_map(Op::returned)
                .min()
                .filter(|_| setting.epoch_ms.is_some());
            let over = minted.map(|minted| minted + (code.ttl + CLOCK_MS) * MS);
            let closed = code.closes.iter().filter(is_ok).min_by_key(|op| op.returned());
            for redeem in &code.redeems {
                let at = redeem.invoke.time;
                late_tries += u64::from(over.is_some_and(|over| at > over));
                if redeem.kind() != Kind::Ok {
                    continue;
                }
                if let Some(over) = over.filter(|over| at > *over) {
                    let what = format!(
                        "code {id} was taken {} after its end",
                        seconds(at - over + CLOCK_MS * MS)
                    );
                    found.push(violation(what, &[redeem]));
                }
                if asked.is_none_or(|asked| redeem.returned().is_some_and(|time| time < asked)) {
                    found.push(violation(
                        format!("code {id} was taken before it was asked for"),
                        &[redeem],
                    ));
                }
                if let Some(close) = closed.filter(|close| close.returned().is_some_and(|time| time < at)) {
                    let what = format!("code {id} was taken after it had been taken back");
                    found.push(violation(what, &[close, redeem]));
                }
            }
        }
        for (id, pairing) in &self.pairings {
            let asked = pairing
                .approves
                .iter()
                .filter(|op| op.kind() != Kind::Fail)
                .map(|op| op.invoke.time)
                .min();
            for op in self.certificates(pairing) {
                if asked.is_none_or(|asked| op.returned().is_some_and(|time| time < asked)) {
                    found.push(violation(
                        format!("pairing {id} has a certificate that nobody approved"),
                        &[op],
                    ));
                }
                if let Some(reject) = pairing.rejects.iter().find(is_ok) {
                    found.push(violation(
                        format!("pairing {id} was rejected and has a certificate"),
                        &[reject, op],
                    ));
                }
            }
        }
        Check::of("pairing.in-time", found).fact("tries_after_the_end", late_tries)
    }

    fn proof_needed(&self) -> Check {
        let wrong = self
            .codes
            .iter()
            .flat_map(|(id, code)| code.redeems.iter().map(move |op| (id, op)));
        let wrong: Vec<_> = wrong.filter(|(_, op)| field(op, "wrong") == true).collect();
        let taken = wrong.iter().filter(|(_, op)| op.kind() == Kind::Ok);
        let found =
            taken.map(|(id, op)| violation(format!("code {id} was taken with a wrong secret"), &[*op]));
        Check::of("pairing.proof-needed", found.collect()).fact("wrong_tries", wrong.len())
    }

    /// Counts the `redeem` operations that overlapped `op` at the same replica, including `op`.
    fn rivals_for_room(&self, op: &Op<'a>) -> usize {
        let end = |op: &Op<'_>| op.end.map_or(u64::MAX, |end| end.time);
        let together = |other: &&Op<'a>| {
            other.invoke.node == op.invoke.node
                && other.invoke.time <= end(op)
                && end(other) >= op.invoke.time
        };
        let all = self.codes.values().flat_map(|code| &code.redeems);
        all.filter(together).count()
    }

    fn live(&self, setting: &Setting) -> Check {
        let (mut found, mut tried) = (Vec::new(), 0u64);
        for (id, code) in &self.codes {
            for op in code.redeems.iter().filter(|op| field(op, "alone") == true) {
                let end = op.end.unwrap_or(op.invoke).time;
                if op.kind() == Kind::Ok || !setting.is_calm(op.invoke.time, end) {
                    tried += u64::from(op.kind() == Kind::Ok);
                    continue;
                }
                let why = op.end.and_then(|end| end.error.as_deref()).unwrap_or("no answer");
                if why.contains(PUSHED_OUT) && self.rivals_for_room(op) > ROOM {
                    continue;
                }
                let what = format!(
                    "code {id} was good, nobody else had it, nothing was wrong, and it failed: {why}"
                );
                found.push(violation(what, &[op]));
            }
        }
        for (id, pairing) in &self.pairings {
            let Some(approve) = pairing.approves.iter().find(is_ok) else {
                continue;
            };
            let approved = approve.returned().unwrap_or(u64::MAX);
            // A lagging replica may still report the pairing as pending during a fault. It must never wrongly report
            // `rejected` or `expired`, because the machine then gives up.
            let after = |op: &&Op<'_>| {
                let end = op.end.unwrap_or(op.invoke).time;
                let final_word = field(op, "state") == "rejected" || field(op, "state") == "expired";
                let known = final_word || setting.is_calm(op.invoke.time, end);
                op.kind() == Kind::Ok && op.invoke.time > approved && known
            };
            if let Some(fetch) = pairing
                .fetches
                .iter()
                .filter(after)
                .find(|op| field(op, "state") != "approved")
            {
                let state = field(fetch, "state");
                found.push(violation(
                    format!("pairing {id} was approved and is {state}"),
                    &[approve, fetch],
                ));
            }
        }
        if tried == 0 && found.is_empty() {
            return Check::unknown("pairing.live", "nobody who was alone with a good code has tried");
        }
        Check::of("pairing.live", found).fact("alone", tried)
    }
}
