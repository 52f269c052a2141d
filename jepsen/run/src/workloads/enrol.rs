//! The machine's side of a pairing, as single attempts at one replica: the history's `redeem` and `fetch`.
//!
//! A connection lost before the proof was sent is recorded as a failure. After that, the outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_client::{connect, fill_random, new_ulid};
use palyra_jepsen_check::Kind;
use palyra_pki::tls::SharedTrust;
use palyra_pki::{Pin, Ticket, sha256};
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
pub(super) use palyra_testkit::pairing::Proved;
use palyra_testkit::pairing::{self, Applicant, Enrolment, ProofError};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::operator::merge;
use crate::door::{Miss, dial};
use crate::record::End;
use crate::run::Run;

/// Timeout for proving a pairing code. A PIN proof takes tens of milliseconds on each side, and many run at once.
const PROOF: Duration = Duration::from_secs(6);
/// How long a replica may wait for the operator's decision, in milliseconds.
const WAIT_MS: u32 = 500;

/// The secret of a pairing code.
#[derive(Clone)]
pub(super) enum Secret {
    /// Eight digits, and the code's id and number.
    Pin(Pin, String, u32),
    /// A ticket.
    Ticket(Arc<Ticket>),
}

impl Secret {
    /// Parses a newly minted PIN.
    pub(super) fn pin(digits: &str, code: &wire::CodeInfo) -> Result<Secret> {
        let pin = Pin::parse(digits).context("a minted PIN")?;
        Ok(Secret::Pin(pin, code.id.clone(), code.number))
    }

    /// Parses a newly minted ticket.
    pub(super) fn ticket(text: &str) -> Result<Secret> {
        Ok(Secret::Ticket(Arc::new(
            Ticket::parse(text).context("a minted ticket")?,
        )))
    }

    /// The code's id.
    pub(super) fn code(&self) -> &str {
        match self {
            Secret::Pin(_, id, _) => id,
            Secret::Ticket(ticket) => &ticket.id,
        }
    }

    /// Returns a wrong secret for the same code.
    pub(super) fn wrong(&self) -> Secret {
        match self {
            Secret::Pin(pin, id, number) => {
                let mut other = Pin::generate(&mut fill_random);
                while other.grouped() == pin.grouped() {
                    other = Pin::generate(&mut fill_random);
                }
                Secret::Pin(other, id.clone(), *number)
            }
            Secret::Ticket(ticket) => Secret::Ticket(Arc::new(Ticket {
                cluster_id: ticket.cluster_id.clone(),
                id: ticket.id.clone(),
                secret: palyra_pki::ticket::Secret::generate(&mut fill_random),
                root_pin: ticket.root_pin,
                endpoints: ticket.endpoints.clone(),
            })),
        }
    }
}

/// Tries to pair a new machine at one replica with a pairing code. `more` adds history fields: `alone`, `wrong`.
pub(super) async fn redeem(run: Arc<Run>, at: u64, secret: Secret, more: Value) -> Result<Option<Proved>> {
    let until = Instant::now() + PROOF;
    let mut me = Applicant::new("", until)?;
    me.name = format!("m-{}", &me.device[20..]);
    let mut process = run.record.process();
    let value = merge(json!({"code": secret.code(), "device": me.device}), &more);
    let call = process.invoke(
        "redeem",
        value.clone(),
        Some(&format!("r{at}")),
        Some(&new_ulid()),
    );
    let address = run.cluster.enrol_address(at);
    let proved = async {
        match &secret {
            Secret::Pin(pin, _, number) => {
                let mut server = Enrolment::connect(&address, None, until).await?;
                me.prove_pin(&mut server, pin, *number).await
            }
            Secret::Ticket(ticket) => {
                let mut server = Enrolment::connect(&address, Some(ticket), until).await?;
                me.prove_ticket(&mut server, ticket).await
            }
        }
    };
    match proved.await {
        Ok(proved) => {
            let told = merge(value, &json!({"pairing": proved.pairing}));
            process.end(call, End::ok(told));
            Ok(Some(proved))
        }
        Err(error) => {
            let (kind, why) = outcome(error);
            process.end(call, End::missed(kind, value, why));
            Ok(None)
        }
    }
}

/// Returns how the history records a failed proof, and the reason.
fn outcome(error: ProofError) -> (Kind, String) {
    match error {
        ProofError::NotSent(why) => (Kind::Fail, why),
        ProofError::Opening(failure) => (Kind::Fail, Miss::of(failure).to_string()),
        ProofError::Proof(failure) => {
            let miss = Miss::of(failure);
            (miss.kind(true), miss.to_string())
        }
        ProofError::Invalid(_) => (Kind::Info, error.to_string()),
    }
}

/// Fetches a pairing's result from one replica.
pub(super) async fn fetch(run: &Arc<Run>, at: u64, proved: &Proved) -> Result<()> {
    let tls = connect::enrol_trusted(SharedTrust::new(proved.trust.clone())).context("trust of a pairing")?;
    let mut process = run.record.process();
    let value = json!({"pairing": proved.pairing, "device": proved.device});
    let call = process.invoke("fetch", value.clone(), Some(&format!("r{at}")), None);
    let until = Instant::now() + PROOF;
    let fetched = async {
        let mut client = EnrolServiceClient::new(dial(&run.cluster.enrol_address(at), &tls, until).await?);
        let fetch = client.fetch(proved.fetch_request(WAIT_MS));
        pairing::call(until, fetch).await.map_err(Miss::of)
    };
    let end = match fetched.await {
        Ok(fetched) => End::ok(merge(value, &told(&fetched)?)),
        Err(miss) => End::missed(Kind::Fail, value, miss.to_string()),
    };
    process.end(call, end);
    Ok(())
}

fn told(fetched: &wire::FetchResponse) -> Result<Value> {
    let mut told = json!({"state": fetched.state});
    if fetched.state == "approved" {
        ensure!(
            !fetched.chain.is_empty(),
            "an approved pairing has no certificate"
        );
        told["certificate"] = hex::encode(sha256(&fetched.chain[0])).into();
    }
    Ok(told)
}
