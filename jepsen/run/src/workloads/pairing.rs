//! The `pairing` workload: operators mint codes, and machines race to redeem them at different replicas.
//!
//! Each proof is a single attempt with its own key, because the history must record every attempt. Checks:
//! `palyra_jepsen_check::pairing`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use palyra_client::new_ulid;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::pairing_service_client::PairingServiceClient;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::enrol::{self, Proved, Secret};
use super::operator::{Asked, Operator};
use super::{Kind, Workload};
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "pairing",
    does: "codes of operators, and machines that race for them at different replicas; ends, cancels, repeated answers",
    usual: &[
        "kill",
        "pause",
        "partition:leader",
        "partition:halves",
        "transfer",
        "clock:jump",
        "clock:skew",
        "reset",
        "loss",
    ],
    make: || Box::new(Pairing::default()),
};

/// The minimum TTL of a code, which is short enough to expire during a run.
const SHORT: Duration = Duration::from_secs(30);
/// The TTL of all other codes.
const LONG: Duration = Duration::from_secs(60);
/// Maximum number of failed pairing attempts. Twenty failures within ten minutes would lock pairing for everybody.
const SPENT_MAX: u64 = 14;
/// How long an operator retries a request.
const INSIST: Duration = Duration::from_secs(12);
/// Maximum number of codes that are waiting to expire.
const WAITING: usize = 3;

#[derive(Default)]
struct Pairing {
    /// Attempts that may count as failures.
    spent: Arc<AtomicU64>,
    /// Codes that are left to expire, and when to try each.
    waiting: Mutex<Vec<(Secret, Instant)>>,
}

#[async_trait]
impl Workload for Pairing {
    fn name(&self) -> &'static str {
        "pairing"
    }

    fn floors(&self) -> &'static [&'static str] {
        &["mint", "redeem", "approve", "fetch"]
    }

    async fn prepare(&self, _: &Arc<Run>) -> Result<()> {
        Ok(())
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let mut operator = Operator::new(run, &format!("pairing {number}"))?;
        while run.is_loading() {
            match operator.chance.below(100) {
                0..40 => self.race(&mut operator).await?,
                40..70 => self.alone(&mut operator).await?,
                70..80 => self.taken_back(&mut operator).await?,
                80..88 => self.wrong(&mut operator).await?,
                _ => self.left(&mut operator).await?,
            }
            self.after_the_end(&mut operator).await?;
            operator.roam(false);
            operator.pace().await;
        }
        Ok(())
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        let mut operator = Operator::new(run, "pairing, last reads")?;
        // The cluster has recovered, so pair a few machines without competition.
        for _ in 0..3 {
            self.alone(&mut operator).await?;
        }
        operator.rows().await
    }
}

impl Pairing {
    /// Mints a code. Returns `None` if the response is lost, because the secret is shown only once.
    async fn mint(&self, operator: &mut Operator, pin: bool, ttl: Duration) -> Result<Option<Secret>> {
        let request = new_ulid();
        let ttl_ms = u64::try_from(ttl.as_millis())?;
        let method = if pin { "pin" } else { "ticket" };
        let asked = Asked::change("mint", json!({"method": method, "ttl_ms": ttl_ms}), &request);
        let told = |code: Option<&wire::CodeInfo>, write: Option<&WriteInfo>| {
            let id = code.map(|code| code.id.clone()).unwrap_or_default();
            (json!({"code": id}), write.map_or(0, |write| write.index))
        };
        if pin {
            let send = wire::MintPinRequest {
                request_id: request.clone(),
                ttl_ms,
                ..Default::default()
            };
            let minted = operator.ask(
                asked,
                |channel| async move { PairingServiceClient::new(channel).mint_pin(send).await },
                |done: &wire::MintPinResponse| told(done.code.as_ref(), done.write.as_ref()),
            );
            let Ok(done) = minted.await else { return Ok(None) };
            return Secret::pin(&done.pin, &done.code.unwrap_or_default()).map(Some);
        }
        let send = wire::MintTicketRequest {
            request_id: request.clone(),
            ttl_ms,
            ..Default::default()
        };
        let minted = operator.ask(
            asked,
            |channel| async move { PairingServiceClient::new(channel).mint_ticket(send).await },
            |done: &wire::MintTicketResponse| told(done.code.as_ref(), done.write.as_ref()),
        );
        let Ok(done) = minted.await else { return Ok(None) };
        Secret::ticket(&done.ticket).map(Some)
    }

    /// Lets two to six machines race for one code, each at a random replica.
    async fn race(&self, operator: &mut Operator) -> Result<()> {
        // When machines race for one PIN, the server counts each loser as a failed attempt.
        let pin = operator.chance.percent(10) && self.may_spend(1);
        let Some(secret) = self.mint(operator, pin, LONG).await? else {
            return Ok(());
        };
        let rivals = if pin { 2 } else { operator.chance.between(2, 6) };
        let mut tries = JoinSet::new();
        for _ in 0..rivals {
            let at = operator.run.pick(&mut operator.chance, None);
            tries.spawn(enrol::redeem(
                Arc::clone(&operator.run),
                at,
                secret.clone(),
                json!({}),
            ));
        }
        let mut winner = None;
        while let Some(tried) = tries.join_next().await {
            winner = winner.or(tried.context("a machine panicked")??);
        }
        match winner {
            Some(winner) => self.decide(operator, winner).await,
            None => self.close(operator, &secret).await,
        }
    }

    /// Lets a single machine redeem a code.
    async fn alone(&self, operator: &mut Operator) -> Result<()> {
        let pin = operator.chance.percent(30) && self.may_spend(1);
        let Some(secret) = self.mint(operator, pin, LONG).await? else {
            return Ok(());
        };
        let at = operator.run.pick(&mut operator.chance, Some(operator.at));
        let won = enrol::redeem(
            Arc::clone(&operator.run),
            at,
            secret.clone(),
            json!({"alone": true}),
        )
        .await?;
        if let Some(won) = won {
            if pin {
                self.spent.fetch_sub(1, Ordering::Relaxed);
            }
            return self.decide(operator, won).await;
        }
        self.close(operator, &secret).await
    }

    /// Revokes a code, then tries to redeem it.
    async fn taken_back(&self, operator: &mut Operator) -> Result<()> {
        let Some(secret) = self.mint(operator, false, LONG).await? else {
            return Ok(());
        };
        self.close(operator, &secret).await?;
        let at = operator.run.pick(&mut operator.chance, None);
        if let Some(won) = enrol::redeem(Arc::clone(&operator.run), at, secret, json!({})).await? {
            self.decide(operator, won).await?;
        }
        Ok(())
    }

    /// Tries a code with a wrong secret, then revokes the code.
    async fn wrong(&self, operator: &mut Operator) -> Result<()> {
        if !self.may_spend(1) {
            return Ok(());
        }
        let pin = operator.chance.percent(50);
        let Some(secret) = self.mint(operator, pin, LONG).await? else {
            return Ok(());
        };
        let at = operator.run.pick(&mut operator.chance, None);
        let wrong = secret.wrong();
        enrol::redeem(Arc::clone(&operator.run), at, wrong, json!({"wrong": true})).await?;
        self.close(operator, &secret).await
    }

    /// Mints a code and leaves it to expire.
    async fn left(&self, operator: &mut Operator) -> Result<()> {
        if self.waiting.lock().await.len() >= WAITING {
            return Ok(());
        }
        if let Some(secret) = self.mint(operator, false, SHORT).await? {
            // Try the code around its expiry, or a few seconds later.
            let late = Duration::from_millis(operator.chance.between(0, 4_000));
            let due = Instant::now() + SHORT - Duration::from_millis(1_000) + late;
            self.waiting.lock().await.push((secret, due));
        }
        Ok(())
    }

    /// Tries to redeem a code that was left to expire.
    async fn after_the_end(&self, operator: &mut Operator) -> Result<()> {
        let mut waiting = self.waiting.lock().await;
        let Some(place) = waiting.iter().position(|(_, due)| *due <= Instant::now()) else {
            return Ok(());
        };
        let (secret, _) = waiting.remove(place);
        drop(waiting);
        let at = operator.run.pick(&mut operator.chance, None);
        if let Some(won) = enrol::redeem(Arc::clone(&operator.run), at, secret, json!({})).await? {
            self.decide(operator, won).await?;
        }
        Ok(())
    }

    fn may_spend(&self, count: u64) -> bool {
        let more = |spent: u64| (spent + count <= SPENT_MAX).then_some(spent + count);
        self.spent
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok()
    }

    async fn close(&self, operator: &mut Operator, secret: &Secret) -> Result<()> {
        let request = new_ulid();
        let send = wire::RevokeCodeRequest {
            request_id: request.clone(),
            code: secret.code().to_owned(),
            ..Default::default()
        };
        let asked = Asked::change("close", json!({"code": secret.code()}), &request);
        let closed = operator.insist(
            asked,
            INSIST,
            |channel| async { PairingServiceClient::new(channel).revoke_code(send.clone()).await },
            |_| (json!({}), 0),
        );
        // An error means that the code was already used or has expired.
        drop(closed.await);
        Ok(())
    }

    /// Approves or rejects a pairing, then fetches the result from one or two replicas.
    async fn decide(&self, operator: &mut Operator, won: Proved) -> Result<()> {
        if operator.chance.percent(8) {
            self.reject(operator, &won).await;
        } else {
            self.approve(operator, &won).await;
        }
        for _ in 0..operator.chance.between(1, 2) {
            let at = operator.run.pick(&mut operator.chance, None);
            enrol::fetch(&operator.run, at, &won).await?;
        }
        Ok(())
    }

    async fn approve(&self, operator: &mut Operator, won: &Proved) {
        let request = new_ulid();
        let send = wire::ApproveRequest {
            request_id: request.clone(),
            id: won.pairing.clone(),
            ..Default::default()
        };
        for _ in 0..operator.chance.between(1, 2) {
            let asked = Asked::change("approve", json!({"pairing": won.pairing}), &request);
            let approved = operator.insist(
                asked,
                INSIST,
                |channel| async { PairingServiceClient::new(channel).approve(send.clone()).await },
                |done: &wire::ApproveResponse| {
                    let index = done.write.as_ref().map_or(0, |write| write.index);
                    (certificate(done.request.as_ref()), index)
                },
            );
            drop(approved.await);
            operator.roam(true);
        }
    }

    async fn reject(&self, operator: &mut Operator, won: &Proved) {
        let request = new_ulid();
        let send = wire::RejectRequest {
            request_id: request.clone(),
            id: won.pairing.clone(),
            reason: "jepsen".to_owned(),
        };
        let asked = Asked::change("reject", json!({"pairing": won.pairing}), &request);
        let rejected = operator.insist(
            asked,
            INSIST,
            |channel| async { PairingServiceClient::new(channel).reject(send.clone()).await },
            |_| (json!({}), 0),
        );
        drop(rejected.await);
    }
}

fn certificate(request: Option<&wire::RequestInfo>) -> Value {
    match request.map(|request| &request.certificate_fingerprint) {
        Some(fingerprint) if !fingerprint.is_empty() => json!({"certificate": fingerprint}),
        _ => json!({}),
    }
}
