//! Makes a command exit with 12 if it has ended an access, and the log archive has not confirmed that.
//!
//! Every client of this process reports its endings here, so only a command that skips its call must ask itself.

use std::sync::{Mutex, PoisonError};

use palyra_client::{Class, Client};
use palyra_proto::backup::v1::WaitArchivedRequest;
use palyra_proto::common::v1::{Archival, WriteInfo};

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::output::note;

const NOT_CONFIRMED: &str = "E1404";

/// The ending with the highest log index. If it is confirmed, so are all before it.
static LAST: Mutex<Option<WriteInfo>> = Mutex::new(None);

/// Records the write of a call that can end an access.
pub(crate) fn observe(write: WriteInfo) {
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if write.archival() != Archival::Unspecified && last.is_none_or(|last| last.index <= write.index) {
        *last = Some(write);
    }
}

/// Waits until the cluster's present state is archived. This is for an ending that no call of this command has made:
/// a command that finds nothing to change may be the repetition of one that was not confirmed.
pub(crate) async fn confirm_state(client: &Client) -> Result {
    match client.wait_archived(WaitArchivedRequest::default()).await {
        Ok(response) => observe(WriteInfo {
            index: response.index,
            archival: response.archival,
            ..WriteInfo::default()
        }),
        // Release 0.4.0 and earlier have no archive.
        Err(error) if error.class == Class::Unsupported => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Adds an unconfirmed ending to the outcome of the command.
pub(crate) fn conclude(outcome: Result) -> Result {
    let last = *LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let Some((write, (cause, next))) = last.and_then(|write| Some((write, write.archival().problem()?)))
    else {
        return outcome;
    };
    let message = format!(
        "the change is in effect at index {}, but {cause}, so the loss of all replicas could undo it",
        write.index
    );
    if outcome.is_err() {
        note(&format!("warning: {message}; {next}"));
        return outcome;
    }
    Err(Failure::coded(
        NOT_CONFIRMED.to_owned(),
        message,
        next.to_owned(),
        PARTIAL,
    ))
}
