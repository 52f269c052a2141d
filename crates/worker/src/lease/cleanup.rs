//! Cleans up after a lease, reports the outcome, and deletes the record once the control plane has acknowledged it.
//!
//! Invariant: a lease is reported clean only after that was verified; a failed cleanup is retried until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use prost::Message;
use tokio::sync::watch;

use super::{MESSAGE_MAX, Shared, TaskEvent, blocking, call};
use crate::lease::store::Record;
use crate::sandbox::resources::Resources;
use crate::sandbox::self_test;

/// The delay before a failed cleanup is retried.
const CLEAN_AGAIN: Duration = Duration::from_secs(15);

/// Resends a run's result if the previous worker process stored it but received no acknowledgement.
pub(crate) async fn owed(shared: &Arc<Shared>, record: &mut Record) {
    let bytes = record.finish.as_deref().and_then(|text| hex::decode(text).ok());
    if let Some(finish) = bytes.and_then(|bytes| wire::LeaseFinish::decode(bytes.as_slice()).ok()) {
        let request_id = finish.request_id.clone();
        call(shared, &record.lease_id, request_id, Body::Finish(finish)).await;
    }
    record.finish = None;
}

/// Cleans up a lease and reports it, retrying until both succeed. With `doubt`, the cleanup counts as successful only
/// if the sandbox self-test also passes.
pub(crate) async fn clean(
    shared: &Arc<Shared>,
    mut record: Record,
    doubt: bool,
    again: &mut watch::Receiver<u64>,
) {
    let lease_id = record.lease_id.clone();
    loop {
        let resources = Resources::left(&shared.base, &lease_id, record.groups.clone());
        let was_clean = std::mem::take(&mut record.clean);
        match blocking(move || resources.clean().map_err(|error| error.to_string())).await {
            Ok((files, bytes)) => {
                record.clean = true;
                record.removed_files += files;
                record.removed_bytes += bytes;
                record.unclean = String::new();
            }
            Err(why) => record.unclean = why,
        }
        let unfit = if doubt && record.clean {
            unfit(shared).await
        } else {
            None
        };
        let code = if unfit.is_some() { "N1006" } else { "N1004" };
        if let Some(why) = unfit {
            (record.clean, record.unclean) = (false, why);
        }
        // A changed report needs a new request id, or the control plane would deduplicate it.
        if record.cleaned_id.is_empty() || !was_clean || !record.clean {
            record.cleaned_id = new_ulid();
        }
        let (store, kept) = (shared.store.clone(), record.clone());
        if let Err(error) = blocking(move || store.put(&kept).map_err(|error| error.to_string())).await {
            tracing::error!(lease = lease_id, %error, "the record of the lease could not be written");
        }
        let state = if record.clean { "cleaned" } else { "unclean" };
        let message = record.unclean.clone();
        let _ = shared.said.send(TaskEvent::State {
            lease_id: lease_id.clone(),
            state,
            message,
        });
        if record.clean {
            break;
        }
        tracing::error!(
            code,
            lease = lease_id,
            why = record.unclean,
            "this worker is not ready for another lease, and gets none"
        );
        let body = cleaned(&record);
        call(shared, &lease_id, record.cleaned_id.clone(), body).await;
        // Retry after the delay, or sooner if an operator requests it.
        let _ = tokio::time::timeout(CLEAN_AGAIN, again.changed()).await;
    }
    call(shared, &lease_id, record.cleaned_id.clone(), cleaned(&record)).await;
    let store = shared.store.clone();
    if let Err(error) =
        blocking(move || store.forget(&record.lease_id).map_err(|error| error.to_string())).await
    {
        tracing::warn!(lease = lease_id, %error, "the record of a clean lease could not be removed");
    }
}

/// Runs the self-test. If it fails, returns the cause and the remedy.
async fn unfit(shared: &Arc<Shared>) -> Option<String> {
    let shared = Arc::clone(shared);
    let tried = blocking(move || {
        self_test::run(&shared).map_err(|error| match error.next.as_str() {
            "" => error.message,
            next => format!("{}; {next}", error.message),
        })
    });
    tried.await.err()
}

fn cleaned(record: &Record) -> Body {
    Body::Cleaned(wire::LeaseCleaned {
        request_id: record.cleaned_id.clone(),
        lease_id: record.lease_id.clone(),
        fence: record.fence,
        ok: record.clean,
        message: crate::output::text::plain(&record.unclean, MESSAGE_MAX),
        removed_files: record.removed_files,
        removed_bytes: record.removed_bytes,
    })
}
