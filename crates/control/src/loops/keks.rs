//! The rekey loop: each replica fetches a new key encryption key (KEK), stores it, and switches to it.
//!
//! A replica acknowledges a KEK only after storing it. It deletes KEKs only after a read barrier, because after a crash
//! its replicated state may be older than its key files.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use palyra_pki::Kek;
use palyra_platform as platform;
use palyra_state::{cluster, limits, vault};
use zeroize::Zeroizing;

use crate::base::error::Error;
use crate::components::peer_messages::{Answer, AskKek, Call};
use crate::control::Control;

/// The minimum delay between two passes. A pass starts when an entry was applied.
const LOOK: Duration = Duration::from_millis(200);
/// The delay after a failed pass. Each retry may run `kek.command`, which may call a paid service.
const AGAIN: Duration = Duration::from_secs(2);
/// How often the leader looks for blobs that were sealed with the old KEK while the switch was being committed.
const RESEAL_EVERY_MS: u64 = limits::MINUTE;

/// The rekey steps that this process has already done.
#[derive(Default)]
struct RekeyProgress {
    /// The KEK that this process has switched to. Tracked here because the data directory may be an older, restored
    /// copy.
    switched: String,
    /// The KEK that blobs were last resealed for, and when.
    resealed: (String, u64),
    /// The last failure that was logged.
    warned: String,
}

impl Control {
    /// Follows rekeys until this replica stops.
    pub(super) async fn keep_keks(self) {
        let (mut applied, mut stopping) = (self.replica().applied(), self.stopping());
        let mut done = RekeyProgress::default();
        let work = async {
            loop {
                applied.borrow_and_update();
                if let Err(error) = self.look_at_keks(&mut done).await {
                    if let Error::Internal(cause) = error
                        && cause != done.warned
                    {
                        tracing::warn!(cause, "this replica cannot continue the rekey yet");
                        done.warned = cause;
                    }
                    platform::sleep(AGAIN).await;
                    continue;
                }
                platform::sleep(LOOK).await;
                let tick = Duration::from_millis(RESEAL_EVERY_MS);
                if let Ok(Err(_)) = platform::timeout(tick, applied.changed()).await {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => {}
            () = work => {}
        }
    }

    /// Returns the id of the newest KEK, if the state records that this replica has stored it for its next start.
    #[must_use]
    pub fn acknowledged_kek(&self) -> Option<String> {
        let keks = self.replica().look(|state| vault::keks(state));
        keks.stored
            .contains(&self.replica_id())
            .then(|| keks.newest().to_owned())
    }

    async fn look_at_keks(&self, done: &mut RekeyProgress) -> Result<(), Error> {
        let (keks, me) = (self.replica().look(|state| vault::keks(state)), self.replica_id());
        if keks.current.is_empty() {
            return Ok(());
        }
        let is_done = match keks.next.as_str() {
            "" => keks.switched.contains(&me) && done.switched == keks.current,
            next => keks.stored.contains(&me) && self.keks().get(next).is_some(),
        };
        // Return any error only later, because a leader that cannot store the new KEK can still re-encrypt with it.
        let followed = if is_done {
            Ok(())
        } else {
            self.follow_rekey(done).await
        };
        self.fetch_kek(&keks.current).await?;
        let now = self.replica().log_ms();
        let is_due = done.resealed.0 != keks.current || now.abs_diff(done.resealed.1) >= RESEAL_EVERY_MS;
        if is_due && self.replica().leads() {
            self.reseal().await?;
            done.resealed = (keks.current, now);
        }
        followed
    }

    async fn follow_rekey(&self, done: &mut RekeyProgress) -> Result<(), Error> {
        self.barrier().await?;
        let (keks, me) = (self.replica().look(|state| vault::keks(state)), self.replica_id());
        let kek = self.fetch_kek(keks.newest()).await?;
        self.store_kek(kek.clone()).await?;
        if !keks.stored.contains(&me) {
            self.acknowledge_kek(keks.newest(), false).await?;
        }
        if keks.next.is_empty() {
            let key_store = Arc::clone(&self.authorities().key_store);
            platform::blocking(move || key_store.switch_kek(&kek))
                .await
                .map_err(Error::Internal)?;
            if !keks.switched.contains(&me) {
                self.acknowledge_kek(&keks.current, true).await?;
            }
            done.switched = keks.current;
        }
        Ok(())
    }

    async fn acknowledge_kek(&self, id: &str, switched: bool) -> Result<(), Error> {
        let command = vault::Acknowledge {
            replica_id: self.replica_id(),
            kek: id.to_owned(),
            switched,
        };
        let written = self.propose(self.fresh_id(), self.as_replica(), command).await?;
        self.applied(written.receipt).await
    }

    /// Returns the KEK with this id, trying memory, then the older KEKs in the state, then the other replicas.
    async fn fetch_kek(&self, id: &str) -> Result<Kek, Error> {
        let predecessor = || self.keks().all(&self.replica().view()).get(id).cloned();
        if let Some(kek) = self.keks().get(id).or_else(predecessor) {
            self.keks().add(&kek);
            return Ok(kek);
        }
        let mut answers = FuturesUnordered::new();
        for other in cluster::replicas(&self.replica().view()) {
            if other.is_member() && other.id != self.replica_id() {
                let call = Call::Kek(AskKek { id: id.to_owned() });
                answers.push(self.call_peer(other.id, call, self.timings().call_timeout));
            }
        }
        while let Some(answer) = answers.next().await {
            if let Ok(Answer::Kek(answer)) = answer
                && let Ok(kek) = Kek::from_text(&Zeroizing::new(answer.text))
                && kek.id() == id
            {
                self.keks().add(&kek);
                return Ok(kek);
            }
        }
        Err(Error::Internal(format!(
            "no replica that answers has the key encryption key {id}"
        )))
    }
}
