//! [`Attestation`]: decides when the worker attests, and tracks whether the control plane admitted it.
//!
//! Invariants: a statement is renewed at half of its lifetime; a rejected statement is retried, since the policy may
//! change, and the rejection is shown until one is accepted; each challenge is answered once.

pub(crate) mod statement;

use std::sync::Arc;
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use tokio::time::Instant;

use crate::lease::Shared;
use statement::Provider;

/// The timeout after which an unanswered request is repeated.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// The delay before attesting again after a rejection.
const AGAIN: Duration = Duration::from_secs(30);
/// The delay before retrying after a retryable error.
const SOON: Duration = Duration::from_millis(500);

/// The error codes for an image, build, set of tools or supervisor that the policy does not list.
const DRIFT: [&str; 4] = ["E0830", "E0831", "E0832", "E0833"];

/// Signs a statement with the node's key. Returns the public key (SubjectPublicKeyInfo DER) and the signature.
pub type Signer<'a> = dyn Fn(&[u8]) -> crate::Result<(Vec<u8>, Vec<u8>)> + 'a;

/// The worker's attestation state.
pub(crate) struct Attestation {
    provider: Option<Arc<Provider>>,
    /// The advice for a worker whose software the policy does not list.
    repair: String,
    /// The egress binding to include in the next statement.
    pub(crate) binding: crate::Result<Option<wire::EgressBinding>>,
    /// When the admission expires. `None` if the worker is not admitted.
    good_until: Option<Instant>,
    evidence: String,
    refusal: String,
    /// When to request the next challenge.
    ask_at: Instant,
    /// The ids of unanswered requests.
    open: Vec<String>,
}

impl Attestation {
    pub(crate) fn new(provider: Option<Arc<Provider>>, device_id: &str) -> Self {
        Self {
            provider,
            repair: format!("to allow this software, an admin runs: palyra worker upgrade {device_id}"),
            binding: Ok(None),
            good_until: None,
            evidence: String::new(),
            refusal: String::new(),
            ask_at: Instant::now(),
            open: Vec::new(),
        }
    }

    /// Describes the admission state for the agent's status.
    pub(crate) fn describe(&self) -> String {
        match (&self.good_until, self.refusal.is_empty()) {
            (_, false) => format!("not admitted ({})", self.refusal),
            (Some(until), _) if *until > Instant::now() => format!("admitted ({})", self.evidence),
            _ => "not attested yet".to_owned(),
        }
    }

    /// Drops the closed session's unanswered requests, and attests again at once if there were any.
    pub(crate) fn detached(&mut self) {
        if !self.open.is_empty() {
            self.ask_at = Instant::now();
        }
        self.open.clear();
    }

    /// Invalidates the admission and attests again at once.
    pub(crate) fn ask_now(&mut self) {
        self.good_until = None;
        self.ask_at = Instant::now();
    }

    /// When [`Attestation::due`] should be called next.
    pub(crate) fn next(&self) -> Option<Instant> {
        Some(self.ask_at)
    }

    pub(crate) fn due(&mut self, now: Instant) -> Vec<Body> {
        if self.ask_at > now {
            return Vec::new();
        }
        self.ask_at = now + ANSWER_WITHIN;
        let request_id = new_ulid();
        self.open = vec![request_id.clone()];
        vec![Body::Challenge(wire::ChallengeRequest { request_id })]
    }

    /// Responds to an attestation challenge with a signed statement, whether or not the worker asked for the challenge.
    pub(crate) fn challenged(
        &mut self,
        shared: &Shared,
        challenge: &wire::Challenge,
        sign: &Signer<'_>,
    ) -> Vec<Body> {
        let now = Instant::now();
        self.ask_at = now + ANSWER_WITHIN;
        let provider = self.provider.as_deref();
        let made = self
            .binding
            .clone()
            .and_then(|binding| statement::statement(shared, provider, challenge, binding));
        (shared.claims.are_accepted).store(challenge.isolation, std::sync::atomic::Ordering::Relaxed);
        // Replicas may have moved. The next statement uses the result.
        shared.claims.locate(&shared.uplink, false);
        let signed = made.and_then(|statement| {
            let (public_key, signature) = sign(&statement)?;
            Ok((statement, public_key, signature))
        });
        match signed {
            Ok((statement, public_key, signature)) => {
                let request_id = new_ulid();
                self.open.push(request_id.clone());
                tracing::info!(reason = challenge.reason, "attesting");
                vec![Body::Attest(wire::Attest {
                    request_id,
                    statement: statement.into(),
                    public_key: public_key.into(),
                    signature: signature.into(),
                })]
            }
            Err(error) => {
                tracing::error!(%error, "the attestation statement could not be made");
                self.refusal = error.to_string();
                self.ask_at = now + AGAIN;
                Vec::new()
            }
        }
    }

    /// Handles the control plane's decision on the statement.
    pub(crate) fn answered(&mut self, answer: &wire::AttestAnswer) {
        let now = Instant::now();
        self.open.retain(|id| *id != answer.request_id);
        if answer.admitted {
            let life = Duration::from_millis(answer.expires_in_ms);
            tracing::info!(evidence = answer.evidence, ?life, "admitted");
            self.good_until = Some(now + life);
            self.ask_at = now + (life / 2).max(SOON);
            self.evidence.clone_from(&answer.evidence);
            self.refusal.clear();
            self.open.clear();
        } else {
            let (code, message) = (&answer.code, &answer.message);
            let is_drift = DRIFT.contains(&code.as_str());
            let next = if is_drift { &self.repair } else { &answer.next };
            tracing::warn!(code, message, next, "not admitted; this worker gets no leases");
            self.good_until = None;
            self.ask_at = now + AGAIN;
            self.refusal = format!("{code}: {message}");
            if is_drift {
                self.refusal.extend(["; ", &self.repair]);
            }
        }
    }

    /// Handles a generic response, usually an error. Returns whether it belongs to an attestation request.
    pub(crate) fn not_now(&mut self, answer: &wire::Answer) -> bool {
        if !self.open.contains(&answer.request_id) {
            return false;
        }
        if !answer.accepted {
            self.open.retain(|id| *id != answer.request_id);
            self.ask_at = Instant::now() + if answer.retry { SOON } else { AGAIN };
            if !answer.retry {
                let mut message = answer.message.clone();
                if message.contains("digest_drift") {
                    message.extend(["; ", &self.repair]);
                }
                tracing::warn!(
                    code = answer.code,
                    cause = message,
                    "the request for a challenge was rejected"
                );
                self.refusal = format!("{}: {message}", answer.code);
            }
        }
        true
    }
}
