//! The journal's retention: reading and changing the settings, and how far back each class of rows reaches.

use palyra_proto::journal::v1 as wire;
use palyra_state::journal::{self, Class, Retention, SetRetention};
use palyra_state::{Cursor, Read, limits, meta};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;

/// The warning code for audit rows that were deleted early because the journal hit its row limit.
const DISPLACED: &str = "E1076";

impl Control {
    /// Returns the retention settings, and the number and age of the retained rows.
    pub async fn get_retention(
        &self,
        _caller: &Caller,
        request: wire::GetRetentionRequest,
    ) -> Result<wire::GetRetentionResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        Ok(wire::GetRetentionResponse {
            retention: Some(status(&view)),
            read: Some(read),
        })
    }

    /// Changes the retention settings given in the request. Rejected if out of range, or below feature level 5.
    pub async fn set_retention(
        &self,
        caller: &Caller,
        request: wire::SetRetentionRequest,
    ) -> Result<wire::SetRetentionResponse, Error> {
        let retention = Retention {
            max_age_ms: request.max_age_ms,
            routine_rows: request.routine_rows,
            automatic_rows: request.automatic_rows,
        };
        let request_id = self.request_id(&request.request_id)?;
        let written = self
            .write(request_id, caller.actor(), SetRetention { retention })
            .await?;
        Ok(wire::SetRetentionResponse {
            retention: Some(self.journal_status()),
            write: Some(written.info),
        })
    }

    /// Returns the journal's retention settings and row counts from this replica's local state.
    #[must_use]
    pub fn journal_status(&self) -> wire::Retention {
        status(&self.replica().view())
    }
}

pub(crate) fn status(view: &dyn Read) -> wire::Retention {
    let info = |name: &str, rows, at| wire::RowClass {
        name: name.to_owned(),
        rows,
        oldest_at_ms: if rows == 0 { 0 } else { at },
    };
    let held =
        |class: Class| journal::ledger(view, class).map(|it| info(class.as_str(), it.rows, it.oldest_at));
    let Some(classes) = Class::ALL.into_iter().map(held).collect() else {
        let oldest = journal::held_after(view, journal::complete_after(view), 1).pop();
        return wire::Retention {
            routine_rows: limits::JOURNAL_ROWS,
            classes: vec![info(
                "all",
                meta(view).journal_rows,
                oldest.map_or(0, |row| row.at_ms),
            )],
            ..wire::Retention::default()
        };
    };
    let Retention {
        max_age_ms,
        routine_rows,
        automatic_rows,
    } = journal::retention(view);
    wire::Retention {
        max_age_ms,
        routine_rows,
        automatic_rows,
        classes,
    }
}

/// Returns a warning for each class of audit rows whose row limit has removed rows before their retention age.
pub(crate) fn warnings(view: &dyn Read, now: u64) -> Vec<String> {
    let retention = journal::retention(view);
    let warning = |class: Class| {
        let it = journal::ledger(view, class).filter(|it| it.trimmed != Cursor::default())?;
        let is_full = it.rows + limits::JOURNAL_TRIM >= retention.automatic_rows;
        let is_early = it.displaced_at != 0 && it.displaced_at + retention.max_age_ms > now;
        (class != Class::Routine && is_full && is_early).then(|| {
            format!(
                "{DISPLACED}: the journal keeps {} rows for only {} of {} days, because they are at the limit of {}; \
                 raise it: palyra journal retention set --automatic-rows 1000000",
                class.as_str(),
                now.saturating_sub(it.oldest_at) / limits::DAY,
                retention.max_age_ms / limits::DAY,
                retention.automatic_rows,
            )
        })
    };
    Class::ALL.into_iter().filter_map(warning).collect()
}
