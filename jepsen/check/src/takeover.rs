//! Checker for the `takeover` workload: a standby that replaces all voters keeps every confirmed ending of an access.
//!
//! [`crate::recover`] checks which writes the takeover lost.
//!
//! | `f` | `value` |
//! |---|---|
//! | `end-access` | `{"device", "archival"}`: a revocation with its `WriteInfo.archival`, and its log index as `rev` |
//! | `survey` (nemesis) | `{"index": 90, "standby": 40}`: the last recovered index, and the end of the standby's log |
//! | `access` | `{"device", "accepted"}`: whether a replica accepts the device at the end, or refuses it as revoked |
//!
//! - `takeover.endings-hold`: no replica of the new cluster accepts a device whose revocation was confirmed.
//! - `takeover.coverage`: at least [`ARCHIVE_ONLY`] confirmed revocations were missing from the standby's log. Each
//!   replica was tried with every device whose revocation was confirmed, and accepted some device.

use crate::history::{History, Op};
use crate::journal::node;
use crate::verdict::{Check, Violation};

/// The operation that revokes a device.
pub const END_ACCESS: &str = "end-access";
/// The operation that tries a device's certificate in the new cluster.
pub const ACCESS: &str = "access";
/// The names of this workload's operations.
pub const FUNCTIONS: &[&str] = &[END_ACCESS, ACCESS];
/// The `archival` of a confirmed ending.
pub const CONFIRMED: &str = "ARCHIVAL_CONFIRMED";
/// How many confirmed endings only the archive must have. Each ends a segment, so the replay crosses several.
pub const ARCHIVE_ONLY: usize = 5;

/// Runs the `takeover` checks on a history. `replicas` are the voters of the new cluster.
#[must_use]
pub fn check(history: &History, replicas: &[String]) -> Vec<Check> {
    let mut confirmed = successes(history, END_ACCESS);
    confirmed.retain(|ending| ending.value()["archival"] == CONFIRMED);
    let attempts = successes(history, ACCESS);
    let archive_only = count_archive_only(history, &confirmed);
    let gap = if archive_only < ARCHIVE_ONLY {
        Some(format!(
            "{archive_only} of at least {ARCHIVE_ONLY} confirmed endings were only in the archive"
        ))
    } else if replicas.is_empty() {
        Some("the run names no replicas".to_owned())
    } else {
        replicas
            .iter()
            .find_map(|replica| untested(replica, &confirmed, &attempts))
    };
    let coverage = match gap {
        Some(gap) => Check::unknown("takeover.coverage", format!("it tested too little: {gap}")),
        None => Check::of("takeover.coverage", Vec::new()),
    };
    vec![
        endings_hold(&confirmed, &attempts),
        coverage.fact("archive_only", archive_only),
    ]
}

fn successes<'a>(history: &'a History, f: &str) -> Vec<Op<'a>> {
    let mut ops = history.ops();
    ops.retain(|op| op.is_ok() && op.invoke.f == f);
    ops
}

fn device<'a>(op: &Op<'a>) -> &'a str {
    op.value()["device"].as_str().unwrap_or("a device")
}

fn is_accepted(attempt: &Op<'_>) -> bool {
    attempt.value()["accepted"] == true
}

fn endings_hold(confirmed: &[Op<'_>], attempts: &[Op<'_>]) -> Check {
    let mut violations = Vec::new();
    for attempt in attempts.iter().filter(|attempt| is_accepted(attempt)) {
        if let Some(ending) = confirmed.iter().find(|ending| device(ending) == device(attempt)) {
            let what = format!(
                "{} accepts {}, whose revocation at index {} was confirmed as archived",
                node(attempt),
                device(attempt),
                ending.rev().unwrap_or(0)
            );
            violations.push(Violation::of(what, &[ending, attempt]));
        }
    }
    Check::of("takeover.endings-hold", violations).fact("confirmed", confirmed.len())
}

/// Counts the endings that the lost cluster confirmed beyond the end of the standby's log.
fn count_archive_only(history: &History, confirmed: &[Op<'_>]) -> usize {
    let Some(survey) = history.faults().find(|event| event.f == "survey") else {
        return 0;
    };
    let Some(standby_index) = survey.value["standby"].as_u64() else {
        return 0;
    };
    confirmed
        .iter()
        .filter(|ending| ending.stop() < Some(survey.index) && ending.rev() > Some(standby_index))
        .count()
}

/// Returns why the attempts at `replica` do not show that it enforces the confirmed endings.
fn untested(replica: &str, confirmed: &[Op<'_>], attempts: &[Op<'_>]) -> Option<String> {
    let attempts: Vec<&Op<'_>> = attempts
        .iter()
        .filter(|attempt| node(attempt) == replica)
        .collect();
    if !attempts.iter().any(|attempt| is_accepted(attempt)) {
        return Some(format!("{replica} accepted no device"));
    }
    let tried: Vec<&str> = attempts.into_iter().map(device).collect();
    let missing = confirmed.iter().map(device).find(|name| !tried.contains(name))?;
    Some(format!("{replica} gave no answer for {missing}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::history::Answer;
    use crate::sketch::{all_hold, violated};
    use crate::{Facts, Kind, Recorder, Verdict};

    /// A takeover. Device N is revoked at index N: 1 to 6 are confirmed, and 7 is pending. The new cluster revokes 8.
    struct Case {
        standby_index: u64,
        announced_index: u64,
        journal: &'static [&'static str],
        accepted: &'static [u64],
        refused: &'static [u64],
    }

    const VALID: Case = Case {
        standby_index: 1,
        announced_index: 6,
        journal: &["1", "2", "3", "4", "5", "6", "8"],
        accepted: &[7],
        refused: &[1, 2, 3, 4, 5, 6, 8],
    };

    fn record(recorder: &mut Recorder, f: &str, value: Value, rev: Option<u64>) {
        let process = recorder.process();
        let request = rev.map(|index| index.to_string());
        let call = recorder.invoke(0, process, f, json!({}), Some("r5".to_owned()), request);
        let answer = Answer {
            value,
            rev,
            ..Answer::default()
        };
        recorder.complete(0, &call, Kind::Ok, answer);
    }

    fn judge(case: &Case) -> Verdict {
        let mut recorder = Recorder::default();
        for number in 1..=8 {
            if number == 8 {
                let index = case.announced_index;
                let survey = json!({"index": index, "applied": index, "standby": case.standby_index});
                recorder.fault(0, "survey", survey);
            }
            let archival = if number == 7 {
                "ARCHIVAL_PENDING"
            } else {
                CONFIRMED
            };
            let value = json!({"device": format!("d{number}"), "archival": archival});
            record(&mut recorder, END_ACCESS, value, Some(number));
        }
        record(&mut recorder, "present", json!({"requests": case.journal}), None);
        for number in case.accepted.iter().chain(case.refused) {
            let value = json!({"device": format!("d{number}"), "accepted": case.accepted.contains(number)});
            record(&mut recorder, ACCESS, value, None);
        }
        let facts = Facts {
            replicas: vec!["r5".to_owned()],
            ..Facts::default()
        };
        crate::judge("takeover", recorder.history(), &facts).expect("the workload has a checker")
    }

    #[test]
    fn unconfirmed_ending_may_be_lost_only_after_the_announced_index() {
        all_hold(&judge(&VALID).checks);
        let verdict = judge(&Case {
            announced_index: 7,
            ..VALID
        });
        assert_eq!(violated(&verdict.checks), ["recover.loss-as-told"]);
    }

    #[test]
    fn lost_confirmed_ending_is_a_violation_even_if_the_loss_was_announced() {
        let verdict = judge(&Case {
            announced_index: 5,
            journal: &["1", "2", "3", "4", "5", "8"],
            accepted: &[6, 7],
            refused: &[1, 2, 3, 4, 5, 8],
            ..VALID
        });
        assert_eq!(violated(&verdict.checks), ["takeover.endings-hold"]);
    }

    #[test]
    fn verdict_is_unknown_if_the_standby_lacked_too_few_endings() {
        let case = Case {
            standby_index: 2,
            ..VALID
        };
        assert_eq!(judge(&case).valid(), None);
    }

    #[test]
    fn verdict_is_unknown_if_a_device_was_not_tried_or_none_was_accepted() {
        let untried = Case {
            refused: &[1, 2, 3, 4, 5, 8],
            ..VALID
        };
        assert_eq!(judge(&untried).valid(), None);
        let closed = Case {
            accepted: &[],
            ..VALID
        };
        assert_eq!(judge(&closed).valid(), None);
    }
}
