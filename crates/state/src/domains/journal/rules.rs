//! The journal's own commands: [`SetRetention`], [`Trim`] and [`RecordDenials`].
//!
//! These commands do not delete rows directly: writing a `journal.*` row makes `retention::account` trim every class.

use super::Action;
use super::retention::{Retention, retention};
use crate::reject::Reject;
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{check, limits, tables};

/// Changes the retention settings.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SetRetention {
    /// The new values; a field that is 0 stays as it is.
    #[prost(message, required, tag = "1")]
    pub retention: Retention,
}

/// Removes a batch of the rows that are past their retention.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Trim {}

/// Records calls that a replica denied.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RecordDenials {
    /// At most [`limits::DENIAL_ROWS`] denials; each becomes an `access.denied` row.
    #[prost(message, repeated, tag = "1")]
    pub denials: Vec<Denial>,
}

/// The calls of one caller that were denied with one error code.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Denial {
    /// An operator's name, a device id, or `anonymous`.
    #[prost(string, tag = "1")]
    pub caller: String,
    /// The error code, such as `E0206`.
    #[prost(string, tag = "2")]
    pub code: String,
    /// The error message of the first call.
    #[prost(string, tag = "3")]
    pub message: String,
    /// The names of the calls.
    #[prost(string, repeated, tag = "4")]
    pub calls: Vec<String>,
    /// How many calls were denied.
    #[prost(uint64, tag = "5")]
    pub count: u64,
    /// The address of the first call; empty when it is not known.
    #[prost(string, tag = "6")]
    pub source: String,
}

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::SetRetention(command) => set_retention(txn, &command.retention)?,
        Action::Trim(_) => txn.emit("journal.trimmed", "journal", []),
        Action::OpenStream(command) => super::streams::open(txn, command)?,
        Action::CloseStream(command) => super::streams::close(txn, command)?,
        Action::RecordDenials(command) => {
            check::count("denials", command.denials.len(), limits::DENIAL_ROWS)?;
            for denial in &command.denials {
                let detail = [
                    ("code", denial.code.clone()),
                    ("message", denial.message.clone()),
                    ("calls", denial.calls.join(" ")),
                    ("count", denial.count.to_string()),
                    ("source", denial.source.clone()),
                ];
                txn.emit("access.denied", &denial.caller, detail);
            }
        }
    }
    Ok(Reply::done())
}

fn set_retention(txn: &mut Txn<'_>, asked: &Retention) -> Result<(), Reject> {
    let before = retention(txn);
    let or = |asked: u64, before: u64| if asked == 0 { before } else { asked };
    let after = Retention {
        max_age_ms: or(asked.max_age_ms, before.max_age_ms),
        routine_rows: or(asked.routine_rows, before.routine_rows),
        automatic_rows: or(asked.automatic_rows, before.automatic_rows),
    };
    if !limits::JOURNAL_AGE_RANGE.contains(&after.max_age_ms) {
        let [min, max] =
            [limits::JOURNAL_AGE_RANGE.start(), limits::JOURNAL_AGE_RANGE.end()].map(|ms| ms / limits::DAY);
        return Err(check::invalid(
            "the maximum age",
            &format_args!("it must be from {min}d to {max}d"),
        ));
    }
    for (field, rows) in [
        ("the number of routine rows", after.routine_rows),
        ("the number of automatic rows", after.automatic_rows),
    ] {
        if !limits::JOURNAL_ROWS_RANGE.contains(&rows) {
            let (min, max) = limits::JOURNAL_ROWS_RANGE.into_inner();
            return Err(check::invalid(
                field,
                &format_args!("it is {rows}, and must be from {min} to {max}"),
            ));
        }
    }
    if after != before {
        txn.put(&tables::JOURNAL_RETENTION, (), &after);
        let detail = [
            ("max_age_ms", after.max_age_ms.to_string()),
            ("routine_rows", after.routine_rows.to_string()),
            ("automatic_rows", after.automatic_rows.to_string()),
        ];
        txn.emit("journal.retention_set", "journal", detail);
    }
    Ok(())
}
