//! Tests that each error has a unique code, and a page in `docs/errors` that states its class.

use super::*;
use crate::base::pace::Pace;

fn of_sessions() -> [Error; 3] {
    let pace = Pace::default();
    let values = String::new();
    [
        SessionRefusal::Draining { pace }.into(),
        SessionRefusal::TooManyAttaches { waiting: 1, pace }.into(),
        SessionRefusal::StalenessDiffers { values }.into(),
    ]
}

fn of_feeds_and_limits() -> [Refusal; 7] {
    let text = String::new;
    [
        Refusal::Feed(FeedRefusal::NotYet {
            cursor: text(),
            applied: 1,
        }),
        Refusal::Feed(FeedRefusal::Beyond {
            cursor: text(),
            applied: 1,
        }),
        Refusal::Feed(FeedRefusal::Elsewhere {
            found: text(),
            expected: text(),
        }),
        Refusal::Feed(FeedRefusal::Stalled),
        Refusal::Feed(FeedRefusal::SearchOff),
        Refusal::Limit(LimitRefusal::Share {
            holder: text(),
            pool: "live_pages",
            share: 64,
        }),
        Refusal::Limit(LimitRefusal::WriteRate {
            holder: text(),
            setting: "changes",
            rate: Default::default(),
            wait_ms: 1,
        }),
    ]
}

fn all() -> Vec<Error> {
    let text = String::new;
    let refusals = [
        Refusal::WrongRole {
            found: text(),
            expected: "node",
        },
        Refusal::NotYetValid {
            not_before_ms: 0,
            now_ms: 0,
        },
        Refusal::OtherCluster {
            found: text(),
            expected: text(),
        },
        Refusal::NotFound {
            kind: "device",
            selector: text(),
        },
        Refusal::Ambiguous {
            kind: "device",
            selector: text(),
            matches: Vec::new(),
        },
        Refusal::UnknownExchange,
        Refusal::WrongPin,
        Refusal::WrongTicket,
        Refusal::UnknownNonce,
        Refusal::OtherCsr,
        Refusal::WrongFetchToken,
        Refusal::ShownOnce { what: text() },
        Refusal::WrongJoinProof,
        Refusal::TeamsChanged,
        Refusal::DiskFull,
        Refusal::ClockWrong,
        Refusal::DatabaseDamaged,
        Refusal::Disk { cause: text() },
        Refusal::BackupTarget { cause: text() },
        Refusal::WouldLoseMajority {
            replica_id: 1,
            voters_left: 2,
            alive: 2,
        },
        Refusal::SessionEnded { code: "silent" },
        Refusal::Protocol { cause: "twice" },
        Refusal::Signing { cause: text() },
    ];
    let mut errors: Vec<Error> = refusals
        .into_iter()
        .chain(of_feeds_and_limits())
        .map(Error::Refused)
        .collect();
    errors.extend(of_sessions());
    errors.extend([
        Error::Unavailable { leader_hint: None },
        Error::Unknown { request_id: text() },
        Error::Stale { age_ms: 1 },
        Error::Invalid {
            field: "payload",
            cause: text(),
            next: text(),
        },
        Error::Busy { what: "sessions" },
        Error::Internal(text()),
    ]);
    errors
}

#[test]
fn every_error_has_a_unique_code_and_a_docs_page() {
    let pages = std::path::Path::new(".").join("../../docs/errors");
    let mut codes = std::collections::BTreeSet::new();
    for error in all() {
        let code = error.code();
        assert!(codes.insert(code.clone()), "{code} stands for two errors");
        let path = pages.join(format!("{code}.md"));
        // Reading files is banned in this crate, but fine in a test.
        #[allow(clippy::disallowed_methods)]
        let page = std::fs::read_to_string(&path).unwrap();
        let class = format!("Class: `{}`", error.class().as_str());
        assert!(page.contains(&class), "{code} is not {class}");
    }
}

#[test]
fn cause_of_internal_error_is_logged_but_hidden_from_the_caller() {
    let error = Error::Internal("password 123".to_owned());
    assert!(!error.to_string().contains("123") && !error.next().contains("123"));
    assert!(error.for_log().contains("123"), "where it is of use");
}

#[test]
fn control_plane_knows_every_error_class_of_the_state_machine() {
    for code in palyra_state::Code::all() {
        assert!(Class::parse(code.class().as_str()).is_some(), "{code}");
    }
}
