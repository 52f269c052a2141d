//! A replica's part in a rekey: it fetches the new key encryption key, stores it and switches to it.
//!
//! Invariants: a replica acknowledges a key only after it is stored; it removes keys only after a read barrier, for
//! its state may be older than its files after a crash.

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

/// Pause between two looks at the state, each after something was applied.
const LOOK: Duration = Duration::from_millis(200);
/// Pause after a pass that failed. Each try may run `kek.command`, which may call a paid service.
const AGAIN: Duration = Duration::from_secs(2);
/// How often the leader looks for blobs that were under way when the key changed.
const RESEAL_EVERY_MS: u64 = limits::MINUTE;

/// The work that this process need not repeat.
#[derive(Default)]
struct Done {
    /// The key that it switched to. The state does not tell, for the folder may have been restored.
    switched: String,
    /// The key that it last resealed for, and when.
    resealed: (String, u64),
    /// The last failure that it logged.
    warned: String,
}

impl Control {
    /// Follows rekeys until this replica stops.
    pub(super) async fn keep_keks(self) {
        let (mut applied, mut stopping) = (self.replica().applied(), self.stopping());
        let mut done = Done::default();
        let work = async {
            loop {
                applied.borrow_and_update();
                if let Err(error) = self.look_at_keks(&mut done).await {
                    if let Error::Internal(cause) = error
                        && cause != done.warned
                    {
                        tracing::warn!(cause, "this replica cannot go on with the rekey yet");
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

    async fn look_at_keks(&self, done: &mut Done) -> Result<(), Error> {
        let (keks, me) = (self.replica().look(|state| vault::keks(state)), self.replica_id());
        if keks.current.is_empty() {
            return Ok(());
        }
        let is_done = match keks.next.as_str() {
            "" => keks.switched.contains(&me) && done.switched == keks.current,
            next => keks.stored.contains(&me) && self.keks().get(next).is_some(),
        };
        // A leader that cannot store the key can still reseal with it.
        let followed = if is_done {
            Ok(())
        } else {
            self.follow_rekey(done).await
        };
        self.fetch_kek(&keks.current).await?;
        let now = self.replica().log_ms();
        let is_due = done.resealed.0 != keks.current || now >= done.resealed.1 + RESEAL_EVERY_MS;
        if is_due && self.replica().leads() {
            self.reseal().await?;
            done.resealed = (keks.current, now);
        }
        followed
    }

    async fn follow_rekey(&self, done: &mut Done) -> Result<(), Error> {
        self.barrier().await?;
        let (keks, me) = (self.replica().look(|state| vault::keks(state)), self.replica_id());
        let kek = self.fetch_kek(keks.newest()).await?;
        self.store_kek(kek.clone()).await?;
        if !keks.stored.contains(&me) {
            self.acknowledge_kek(keks.newest(), false).await?;
        }
        if keks.next.is_empty() {
            let vault = Arc::clone(&self.authorities().vault);
            platform::blocking(move || vault.switch_kek(&kek))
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

    /// The key with this id: from memory, from the predecessors, or from the first member that has it.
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
