//! Uploads one blob. The replica says where to continue, so the client keeps no state between attempts or runs.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use palyra_proto::stream::v1::{PutBlob, hello};
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::attempts::{Attempts, Broken, unstalled, welcome};
use super::queue::Window;
use super::source::finish;
use super::{FileRef, Holder, OnProgress, Progress, Source, Stage, Transfers, digest_text, joined};
use crate::connect::{Tls, plain_io};
use crate::link::Flow;
use crate::stream::COPY_BUFFER;
use crate::{Class, Error};

/// How long to wait for the replica's reason after a write has failed.
const LAST_WORDS: Duration = Duration::from_millis(500);

struct Upload<'a> {
    transfers: &'a Transfers,
    source: &'a Source,
    progress: OnProgress<'a>,
    /// The offset of the next byte to send.
    position: AtomicU64,
}

pub(super) async fn run(
    transfers: &Transfers,
    source: &Source,
    holder: &Holder,
    progress: OnProgress<'_>,
) -> Result<FileRef, Error> {
    let (digest, size) = (source.digest(progress).await?, source.size());
    let file = FileRef {
        name: source.name.clone(),
        digest: digest_text(&digest),
        size,
    };
    let body = hello::Body::Put(PutBlob {
        digest: file.digest.clone(),
        holder: Some(holder.clone()),
        size,
    });
    let upload = Upload {
        transfers,
        source,
        progress,
        position: AtomicU64::new(0),
    };
    let mut attempts = Attempts::new(transfers, &source.name, size);
    loop {
        let (tls, first) = attempts.open(body.clone()).await?;
        upload.position.store(first.offset.min(size), Relaxed);
        let Err(broken) = upload.attempt(tls, attempts.is_fast).await else {
            return Ok(file);
        };
        let position = upload.position.load(Relaxed);
        // The replica checks the digest after the last byte, and cannot know why it differs.
        if let Broken::Failed(error) = &broken
            && position == size
            && error.class != Class::Unavailable
            && finish(source.hash(size, progress).await?) != digest
        {
            return Err(source.changed());
        }
        attempts.failed(broken, position)?;
        upload.report(Stage::Retrying);
    }
}

impl Upload<'_> {
    fn report(&self, stage: Stage) {
        let (done, size) = (self.position.load(Relaxed), self.source.size());
        (self.progress)(Progress { stage, done, size });
    }

    /// Sends the rest, and waits for the replica's verdict. A refusal can arrive at any time.
    async fn attempt(&self, tls: Box<Tls>, is_fast: bool) -> Result<(), Broken> {
        let window = Window::new(&tls, Flow::Sent, is_fast);
        let (reader, writer) = tokio::io::split(tls);
        let alive = Notify::new();
        let mut verdict = pin!(verdict(reader, &alive));
        let sent = tokio::select! {
            biased;
            verdict = &mut verdict => return verdict,
            sent = self.send(writer, window) => sent,
        };
        match sent {
            Err(Broken::Lost(cause)) => {
                return match timeout(LAST_WORDS, verdict).await {
                    Ok(refusal @ Err(Broken::Failed(_))) => refusal,
                    _ => Err(Broken::Lost(cause)),
                };
            }
            sent => sent?,
        }
        self.report(Stage::Storing);
        loop {
            let sign = async {
                alive.notified().await;
                Ok(())
            };
            tokio::select! {
                biased;
                verdict = &mut verdict => return verdict,
                sign = unstalled(sign) => sign?,
            }
        }
    }

    /// Writes each piece while a blocking thread reads the next one.
    async fn send(&self, mut writer: WriteHalf<Box<Tls>>, mut window: Window) -> Result<(), Broken> {
        let (mut position, size) = (self.position.load(Relaxed), self.source.size());
        let (mut reading, mut spare) = (self.source.read(position, Vec::new()), Vec::new());
        while position < size {
            self.report(Stage::Moving);
            let piece = joined(reading).await;
            let piece = piece.map_err(|error| Broken::Failed(self.source.failed(&error)))?;
            reading = self.source.read(position + piece.len() as u64, spare);
            let mut rest = piece.as_slice();
            while !rest.is_empty() {
                let most = window
                    .step()
                    .min(self.transfers.0.limiter.step())
                    .min(2 * COPY_BUFFER);
                let (step, after) = rest.split_at(rest.len().min(most));
                self.transfers.account(step.len()).await;
                unstalled(async {
                    writer.write_all(step).await?;
                    writer.flush().await
                })
                .await?;
                (rest, position) = (after, position + step.len() as u64);
                self.position.store(position, Relaxed);
                self.report(Stage::Moving);
                if !window.moved(step.len(), size - position) {
                    return Err(Broken::Outgrown);
                }
            }
            spare = piece;
        }
        Ok(())
    }
}

/// Reads the second `Welcome`, and notifies `alive` of each pending one.
async fn verdict(mut reader: ReadHalf<Box<Tls>>, alive: &Notify) -> Result<(), Broken> {
    let lost = |error| Broken::Lost(plain_io(&error));
    while welcome(&mut reader).await.map_err(lost)??.pending {
        alive.notify_one();
    }
    Ok(())
}
