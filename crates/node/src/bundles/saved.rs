//! Saves the data of bundles on their deployments' schedules, and restores the copies that the cluster has for this
//! machine. The cluster keeps the times, so the agent only asks what is due. The root runner reads and writes the data.
//!
//! Invariants: a first installation starts nothing until the cluster has said whether a copy waits; nothing is saved
//! while one waits; a failure is reported as the check [`SAVED_DATA_CHECK`](palyra_types::facts::SAVED_DATA_CHECK).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_bundle::saved::cipher::Key;
use palyra_bundle::{Manifest, code};
use palyra_capability::Outcome;
use palyra_client::blob::{OnProgress, Progress, QUIET, Transfers};
use palyra_client::error::Failure;
use palyra_client::{Class, Connection, link};
use palyra_proto::blob::v1::Holder;
use palyra_proto::node::v1::{GetSaveOrderRequest, GetSaveOrderResponse, PendingRestore};
use palyra_runner::{RestoreData, SaveData};
use palyra_types::limits::saved_data::ASK_EVERY;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::fetch::DOWNLOADED;
use super::{Context, Job, names, services};
use crate::base::CALL;
use crate::runner_client;

/// The directory for downloaded copies, in the data directory.
const DOWNLOADS: &str = "restore";
/// The first pause between two questions to the cluster. It doubles up to [`ASK_EVERY`].
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause on a metered link.
const METERED_PAUSE: Duration = Duration::from_secs(3_600);

/// The state that the saving task shares with the rest of the agent.
#[derive(Default)]
pub(crate) struct Saver {
    /// The present session's connection, and the node's id.
    session: watch::Sender<Option<(Connection, String)>>,
    woken: Notify,
    /// By bundle; see [`Saver::gate`].
    gates: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// A downloaded copy. Dropping it deletes the file.
struct Download {
    request: RestoreData,
    path: PathBuf,
}

impl Drop for Download {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The copy that an installation has downloaded, to be restored before the first start.
pub(super) struct FirstData {
    download: Download,
    /// Whether the machine has never had the bundle, so that it cannot have newer data.
    is_new_machine: bool,
}

/// The saving task's state for one bundle.
#[derive(Default)]
struct Attempts {
    /// The cause of the last failure, and the time before which it is not tried again.
    failure: Option<(String, Instant)>,
    /// The id of the restore that was tried last, or `None` for a save.
    restore: Option<String>,
}

impl Attempts {
    /// Forgets a failure of other work. The pause after a failed save must not delay the restore that repairs it.
    fn turn_to(&mut self, restore: Option<&PendingRestore>) {
        let id = restore.map(|pending| pending.id.clone());
        if self.restore != id {
            self.restore = id;
            self.failure = None;
        }
    }
}

impl Saver {
    pub(crate) fn set_session(&self, session: Option<(Connection, String)>) {
        if session.is_some() {
            self.wake();
        }
        self.session.send_replace(session);
    }

    /// Has the task ask the cluster soon, as after an installation.
    pub(super) fn wake(&self) {
        self.woken.notify_one();
    }

    /// A lock that is held while the runner may have stopped the bundle's services, so that nobody observes that.
    pub(super) fn gate(&self, bundle: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(gates.entry(bundle.to_owned()).or_default())
    }

    /// Asks the cluster until it responds. `restored` is the id of a restore that is done, or empty.
    async fn ask(&self, bundle: &str, restored: &str) -> GetSaveOrderResponse {
        let mut sessions = self.session.subscribe();
        let mut pause = FIRST_PAUSE;
        loop {
            let session = sessions.borrow_and_update().clone();
            if let Some((connection, device_id)) = session {
                let request = GetSaveOrderRequest {
                    device_id,
                    bundle: bundle.to_owned(),
                    restored: restored.to_owned(),
                };
                match timeout(link::stretch(CALL), connection.get_save_order(request)).await {
                    Ok(Ok(order)) => return order,
                    // A cluster with a replica of an earlier release has no copies.
                    Ok(Err(Failure::Answered(error))) if error.class == Class::Unsupported => {
                        return GetSaveOrderResponse::default();
                    }
                    failed => tracing::debug!(error = ?failed.map(Result::err), "no order to save {bundle}"),
                }
            }
            drop(timeout(pause, sessions.changed()).await);
            pause = longer(pause);
        }
    }
}

fn longer(pause: Duration) -> Duration {
    let longest = if link::is_metered() {
        METERED_PAUSE
    } else {
        Duration::from_millis(ASK_EVERY)
    };
    longest.min(pause * 2)
}

fn holder(bundle: &str) -> Holder {
    Holder {
        kind: "saved".to_owned(),
        id: bundle.to_owned(),
    }
}

fn key_of(bytes: &[u8]) -> Result<Key, String> {
    bytes
        .try_into()
        .map_err(|_| "the cluster has sent no valid key".to_owned())
}

async fn download(
    context: &Context,
    bundle: &str,
    pending: PendingRestore,
    progress: OnProgress<'_>,
) -> Result<Download, String> {
    let file = pending.file.unwrap_or_default();
    let dir = context.data.join(DOWNLOADS);
    palyra_worker::files::make_dir(&dir).map_err(|error| error.message)?;
    let download = Download {
        request: RestoreData {
            bundle: bundle.to_owned(),
            id: pending.id,
            key: key_of(&pending.key)?,
            size: file.size,
        },
        path: dir.join(bundle),
    };
    let fetched = Transfers::of_node()
        .download(&file, &holder(bundle), &download.path, progress)
        .await;
    fetched.map_err(|error| format!("the copy cannot be downloaded: {} {}", error.code, error.message))?;
    Ok(download)
}

/// Downloads the copy that must be in place before the first start of this version, if the cluster has one.
///
/// Errors: the outcome of an installation that must not begin.
pub(super) async fn before_first_start(job: &Job, new: &Manifest) -> Result<Option<FirstData>, Outcome> {
    let context = &job.context;
    if new.services.is_empty() || matches!(context.bundles.store.current(&new.name), Ok(Some(_))) {
        return Ok(None);
    }
    let Some(pending) = context.saver.ask(&new.name, "").await.restore else {
        return Ok(None);
    };
    let failed = |cause| Outcome::failed("restore_failed", format!("nothing was started, because {cause}"));
    if !new.saves_data() {
        return Err(failed(format!(
            "saved data wait, and no service of {} has `save`; deploy a version that has it, or run \
             `palyra data restore BUNDLE NODE --cancel`",
            new.id()
        )));
    }
    // An uninstall keeps the data, so a machine that has had the bundle may have newer ones than the copy.
    let is_new_machine = matches!(context.bundles.store.highest(&new.name), Ok(None));
    if pending.only_before_first_start && !is_new_machine {
        return Err(failed(suspension(&new.name)));
    }
    let show = |progress: Progress| {
        job.progress(
            DOWNLOADED,
            &format!("downloading the saved data: {} %", progress.percent()),
        );
    };
    let downloaded = download(context, &new.name, pending, &show).await;
    Ok(Some(FirstData {
        download: downloaded.map_err(failed)?,
        is_new_machine,
    }))
}

impl FirstData {
    /// Restores the copy, unless an admin has cancelled that since the download began.
    pub(super) async fn restore(&self, context: &Context) -> palyra_bundle::Result<()> {
        let request = &self.download.request;
        let Some(present) = context.saver.ask(&request.bundle, "").await.restore else {
            return Ok(());
        };
        if present.id != request.id {
            return Err(not_restored("another copy has been chosen meanwhile"));
        } else if present.only_before_first_start && !self.is_new_machine {
            return Err(not_restored(&suspension(&request.bundle)));
        }
        self.download.restore().await
    }
}

impl Download {
    /// Has the runner put the data in place. The task that saves confirms that to the cluster later.
    async fn restore(&self) -> palyra_bundle::Result<()> {
        let restored = runner_client::restore_data(self.request.clone(), &self.path).await;
        restored.map_err(|cause| not_restored(&cause))
    }
}

fn not_restored(cause: &str) -> palyra_bundle::Error {
    palyra_bundle::Error {
        code: code::IO,
        message: format!("the saved data were not restored: {cause}"),
        next: "an admin chooses another copy with `palyra data restore BUNDLE NODE`, or none with --cancel"
            .to_owned(),
    }
}

/// Saves and restores for as long as the agent runs.
pub(crate) async fn run(context: Arc<Context>) {
    let mut attempts = BTreeMap::<String, Attempts>::new();
    let mut pause = FIRST_PAUSE;
    loop {
        let bundles = saving_bundles(&context);
        attempts.retain(|name, _| bundles.contains(name));
        let mut next = Instant::now() + pause;
        for name in bundles {
            let due = tend(&context, &name, attempts.entry(name.clone()).or_default()).await;
            next = due.map_or(next, |due| due.min(next));
        }
        let failures = attempts.iter().filter_map(|(name, attempts)| {
            let (cause, _) = attempts.failure.as_ref()?;
            Some(format!("{name}: {cause}"))
        });
        context
            .checks
            .set_saving_failure(&Vec::from_iter(failures).join("; "));
        pause = tokio::select! {
            () = context.saver.woken.notified() => FIRST_PAUSE,
            () = sleep_until(next) => longer(pause),
        };
    }
}

/// The installed bundles that name data to save, and are not on trial.
fn saving_bundles(context: &Context) -> Vec<String> {
    let store = &context.bundles.store;
    let saves = |name: &String| {
        let current = store.current(name).ok().flatten();
        let head = current.and_then(|current| current.head().ok());
        head.is_some_and(|head| head.manifest().saves_data())
            && store.state(name).is_ok_and(|state| state.tried().is_none())
    };
    names(store).filter(saves).collect()
}

/// Does what is due for one bundle. Returns the time at which more is due, if that is known.
async fn tend(context: &Context, bundle: &str, attempts: &mut Attempts) -> Option<Instant> {
    let order = context.saver.ask(bundle, "").await;
    attempts.turn_to(order.restore.as_ref());
    let every = Duration::from_millis(order.every_ms);
    if order.restore.is_none() && (every.is_zero() || order.due_in_ms > 0) {
        attempts.failure = None;
        let due_in = Duration::from_millis(order.due_in_ms.min(palyra_types::limits::DAY));
        return (!every.is_zero()).then(|| Instant::now() + due_in);
    } else if let Some((_, retry_at)) = attempts.failure.as_ref().filter(|(_, at)| *at > Instant::now()) {
        return Some(*retry_at);
    }
    // An attempt may stop a service, so a lasting fault must not repeat that more often than the schedule would.
    let pause = if attempts.failure.is_some() {
        every
    } else {
        every / 4
    };
    let (done, backoff) = match order.restore {
        Some(pending) => (restore(context, bundle, pending).await, Duration::from_secs(60)),
        None => (save(context, bundle, &order).await, pause),
    };
    attempts.failure = done.err().map(|cause| {
        tracing::warn!("the saved data of {bundle}: {cause}");
        (
            cause,
            Instant::now() + backoff.clamp(FIRST_PAUSE, Duration::from_secs(24 * 3_600)),
        )
    });
    Some(Instant::now() + FIRST_PAUSE)
}

fn suspension(bundle: &str) -> String {
    format!(
        "a restore is suspended, because the cluster was restored or its requester has lost access; run \
         `palyra data restore {bundle} NODE`, or add --cancel to keep the present data"
    )
}

async fn restore(context: &Context, bundle: &str, pending: PendingRestore) -> Result<(), String> {
    let id = pending.id.clone();
    if !runner_client::has_restored(bundle, &id).await? {
        if pending.only_before_first_start {
            return Err(suspension(bundle));
        }
        let copy = download(context, bundle, pending, QUIET).await?;
        drop(
            services::postponement(&context.data, Some(bundle))
                .wait(|_| ())
                .await,
        );
        // The download and the wait can take hours, in which the restore may have been cancelled or suspended.
        let present = context.saver.ask(bundle, "").await.restore;
        if !present.is_some_and(|pending| pending.id == id && !pending.only_before_first_start) {
            return Ok(());
        }
        let _gate = context.saver.gate(bundle).lock_owned().await;
        copy.restore().await.map_err(|error| error.message)?;
    }
    context.saver.ask(bundle, &id).await;
    Ok(())
}

async fn save(context: &Context, bundle: &str, order: &GetSaveOrderResponse) -> Result<(), String> {
    let request = SaveData {
        bundle: bundle.to_owned(),
        key: key_of(&order.key)?,
        max_bytes: order.max_bytes,
    };
    // The runner blocks every change of the bundle while it works, so the long wait for an idle moment is here.
    drop(
        services::postponement(&context.data, Some(bundle))
            .wait(|_| ())
            .await,
    );
    let gate = context.saver.gate(bundle).lock_owned().await;
    let made = runner_client::save_data(request).await;
    drop(gate);
    made?;
    let file = palyra_runner::saved_file(bundle);
    let uploaded = Transfers::of_node().upload(&file, &holder(bundle), QUIET).await;
    runner_client::discard_saved(bundle).await;
    uploaded.map_err(|error| format!("the copy cannot be uploaded: {} {}", error.code, error.message))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_after_a_failure_delays_only_the_same_work() {
        let failure = Some(("the disk is full".to_owned(), Instant::now()));
        let mut attempts = Attempts {
            failure: failure.clone(),
            restore: None,
        };
        attempts.turn_to(None);
        assert_eq!(attempts.failure, failure);

        let restore = PendingRestore {
            id: "first".to_owned(),
            ..PendingRestore::default()
        };
        attempts.turn_to(Some(&restore));
        assert_eq!(attempts.failure, None);
        attempts.failure.clone_from(&failure);
        attempts.turn_to(Some(&restore));
        assert_eq!(attempts.failure, failure);
    }
}
