//! The protocol of a simulated worker: its attestation ([`Signer`]), the messages of a lease ([`Stage`]), and the
//! policy and grants that let it run a [`Tool`].
//!
//! A simulated worker has no binaries to measure. It attests made-up digests at the evidence level `self-reported`.

use anyhow::{Context, Result};
use palyra_client::{Client, new_ulid};
use palyra_pki::attestation::{public_key, sign_statement};
use palyra_pki::{Credential, KeyPair, sha256};
use palyra_proto::approval::v1::{CreateGrantRequest, DecideRequest};
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use palyra_proto::worker::v1::worker_order::Body as Order;
use palyra_types::Id;
use prost::Message as _;

use crate::session::{End, Session};

const WIT_ABI: &str = "0.2.0";

/// The states in which a run has finished.
pub const FINAL_STATES: [&str; 6] = ["succeeded", "failed", "refused", "cancelled", "timed_out", "lost"];

/// Sums the unfinished runs in a map from run state to count.
pub fn open_runs<'a>(runs: impl IntoIterator<Item = (&'a String, &'a u64)>) -> u64 {
    let open = runs
        .into_iter()
        .filter(|(state, _)| !FINAL_STATES.contains(&state.as_str()));
    open.map(|(_, count)| count).sum()
}

/// A tool that workers offer.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    /// The name that runs ask for.
    pub name: &'static str,
    /// The publisher that vouches for the tool.
    pub authority: &'static str,
    /// The approval session that the tool's grants belong to.
    pub session: &'static str,
}

impl Tool {
    fn digest(self, part: &str) -> [u8; 32] {
        sha256(format!("{} {part}", self.authority).as_bytes())
    }

    /// Builds a policy that admits up to `workers` simulated workers of this tool, with `slots` leases each.
    #[must_use]
    pub fn policy(self, workers: u32, slots: u32) -> wire::FleetPolicy {
        let allowed = |part| vec![hex::encode(self.digest(part))];
        wire::FleetPolicy {
            images: allowed("image"),
            builds: allowed("build"),
            artifacts: allowed("artifact"),
            sdk_protocol_min: 1,
            sdk_protocol_max: 1,
            wit_abis: vec![WIT_ABI.to_owned()],
            capabilities: vec![wire::TrustedCapability {
                name: self.name.to_owned(),
                authorities: vec![self.authority.to_owned()],
                min_evidence: "self-reported".to_owned(),
                ..Default::default()
            }],
            max_lease_ttl_ms: 60_000,
            heartbeat_timeout_ms: 10_000,
            max_workers: workers,
            leases_per_worker: slots,
            max_attestation_life_ms: 86_400_000,
            ..wire::FleetPolicy::default()
        }
    }

    /// Builds the request for a grant that allows the run `run_id` to use this tool.
    #[must_use]
    pub fn grant(self, run_id: &str) -> CreateGrantRequest {
        CreateGrantRequest {
            request_id: new_ulid(),
            grant_id: new_ulid(),
            run_id: run_id.to_owned(),
            tool: self.name.to_owned(),
            session: self.session.to_owned(),
            risk: "low".to_owned(),
            ..Default::default()
        }
    }

    /// Approves the tool's session for `ttl_ms`, so that later grants need no approval of their own.
    pub async fn approve_session(self, operator: &Client, ttl_ms: u64) -> Result<()> {
        let created = operator.create_grant(self.grant(&new_ulid())).await;
        let grant = created.context("cannot create the first grant")?.grant;
        let Some(grant) = grant.filter(|grant| grant.state == "pending") else {
            return Ok(());
        };
        let request = DecideRequest {
            id: grant.approval_id,
            decision: "allow".to_owned(),
            scope: "session".to_owned(),
            ttl_ms,
            reason: self.session.to_owned(),
            ..Default::default()
        };
        let decided = operator.decide_approval(request).await;
        decided.map(drop).context("cannot approve the session")
    }
}

/// Replaces the worker policy, whatever its current version.
pub async fn set_policy(operator: &Client, policy: wire::FleetPolicy, reason: &str) -> Result<()> {
    let current = operator.worker_policy().await?.policy.unwrap_or_default();
    let request = wire::SetPolicyRequest {
        policy: Some(policy),
        expected_version: current.version,
        reason: reason.to_owned(),
        ..Default::default()
    };
    let set = operator.set_worker_policy(request).await;
    set.map(drop).context("cannot set the worker policy")
}

/// Signs a simulated worker's attestation statements with its device key.
pub struct Signer {
    key: KeyPair,
    worker: Id,
    tool: Tool,
    slots: u32,
}

impl Signer {
    /// Creates the signer of a paired device that offers `tool` in `slots` slots.
    pub fn new(credential: &Credential, tool: Tool, slots: u32) -> Result<Signer> {
        Ok(Signer {
            key: credential.key_pair()?,
            worker: Id::parse(credential.identity()?.id.id()).context("invalid device id")?,
            tool,
            slots,
        })
    }

    /// Performs the next attestation step. After lease reconciliation, requests a challenge unless already `admitted`.
    /// When a challenge arrives, signs it. Ignores other messages.
    pub async fn respond(&self, session: &Session, order: &Order, admitted: bool) -> Result<(), End> {
        let reply = match order {
            Order::Reconciled(_) if !admitted => Body::Challenge(wire::ChallengeRequest {
                request_id: new_ulid(),
            }),
            Order::Challenge(challenge) => Body::Attest(self.attest(challenge)),
            _ => return Ok(()),
        };
        session.send_worker(reply).await
    }

    fn attest(&self, challenge: &wire::Challenge) -> wire::Attest {
        let statement = wire::Statement {
            cluster_id: challenge.cluster_id.clone(),
            worker_id: self.worker.to_bytes().to_vec().into(),
            nonce: challenge.nonce.clone(),
            image: self.tool.digest("image").to_vec().into(),
            build: self.tool.digest("build").to_vec().into(),
            artifact: self.tool.digest("artifact").to_vec().into(),
            evidence: 1,
            capabilities: vec![wire::ClaimedCapability {
                name: self.tool.name.to_owned(),
                authority: self.tool.authority.to_owned(),
                ..Default::default()
            }],
            sdk_protocol: 1,
            wit_abi: WIT_ABI.to_owned(),
            issued_at_ms: challenge.now_ms,
            expires_at_ms: challenge.now_ms + challenge.max_life_ms.max(1),
            slots: self.slots,
            ..wire::Statement::default()
        };
        let bytes = statement.encode_to_vec();
        // If signing fails, the signature is empty and the cluster rejects the statement.
        let signature = sign_statement(&self.key, &bytes).unwrap_or_default();
        wire::Attest {
            request_id: new_ulid(),
            statement: bytes.into(),
            public_key: public_key(&self.key).into(),
            signature: signature.into(),
        }
    }
}

/// The stage of a lease, as its worker sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The worker has received the offer and waits for the reply to its acceptance.
    Offered,
    /// The cluster has confirmed the acceptance.
    Running,
    /// The worker waits for the reply to its result.
    Finishing,
    /// The worker waits for the reply to its cleanup report.
    Cleaning,
}

impl Stage {
    /// Builds the message that a worker sends for a lease in this stage. The result is always a success.
    #[must_use]
    pub fn message(self, request_id: &str, lease_id: &str, fence: u64) -> Body {
        let (request_id, lease_id) = (request_id.to_owned(), lease_id.to_owned());
        match self {
            Stage::Offered | Stage::Running => Body::Accept(wire::LeaseAccept {
                request_id,
                lease_id,
                fence,
            }),
            Stage::Finishing => Body::Finish(wire::LeaseFinish {
                request_id,
                lease_id,
                fence,
                outcome: "succeeded".to_owned(),
                result: b"{}".to_vec().into(),
                ..wire::LeaseFinish::default()
            }),
            Stage::Cleaning => Body::Cleaned(wire::LeaseCleaned {
                request_id,
                lease_id,
                fence,
                ok: true,
                ..wire::LeaseCleaned::default()
            }),
        }
    }

    /// Describes a lease in this stage, for the list of held leases that a worker sends when its session opens.
    #[must_use]
    pub fn held(self, lease_id: &str, fence: u64) -> wire::HeldLease {
        let state = match self {
            Stage::Offered | Stage::Running => "running",
            Stage::Finishing => "finished",
            Stage::Cleaning => "cleaned",
        };
        wire::HeldLease {
            lease_id: lease_id.to_owned(),
            fence,
            state: state.to_owned(),
            message: String::new(),
        }
    }
}
