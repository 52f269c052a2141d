//! Lets a command remove its temporary files, or close its stream, when a signal terminates it.

use tokio::signal::unix::{SignalKind, signal};

use crate::shared::failure::{Failure, Result};

/// Runs `work` until it finishes or SIGINT, SIGTERM or SIGHUP arrives. A signal drops `work`, and with it its temporary
/// files. These signals stay caught afterwards, so call this only shortly before the command exits.
pub(crate) async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    until(vec![SignalKind::interrupt(), SignalKind::terminate()], work).await
}

/// Like [`interruptible`], but only for SIGHUP. sftp, for one, starts ssh with SIGINT ignored, and relies on that.
pub(crate) async fn until_hangup<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    until(Vec::new(), work).await
}

async fn until<T>(mut kinds: Vec<SignalKind>, work: impl Future<Output = Result<T>>) -> Result<T> {
    // Do not handle SIGHUP if it is being ignored, because a handler would cancel the effect of `nohup`.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    kinds.extend((!palyra_node::run::ignores_hangup(&status)).then(SignalKind::hangup));
    if kinds.is_empty() {
        return work.await;
    }
    let mut arrivals = Vec::new();
    for kind in kinds {
        let mut stream = signal(kind)?;
        arrivals.push(Box::pin(async move {
            stream.recv().await;
            kind.as_raw_value()
        }));
    }
    tokio::select! {
        done = work => done,
        (number, ..) = futures::future::select_all(arrivals) => Err(Failure::Silent(128 + number as u8)),
    }
}
