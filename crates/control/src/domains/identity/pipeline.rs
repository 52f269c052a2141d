//! The cluster's part of a pipeline's sign-in. The server verifies the job's ID token, and passes a [`VerifiedJob`].
//!
//! Invariants: nothing is proposed for an ID token that is not verified, or that this replica knows to be used; a
//! request that names its own secret gets the same token when it is repeated.

use std::net::IpAddr;

use palyra_proto::pipeline::v1 as wire;
use palyra_state::access::{self, Operator, OperatorStatus, PipelineIdentity, PipelineSignIn, TokenKind};
use palyra_state::{Code, Digest, Fingerprint, Read, Reject, backup};

use crate::base::error::Error;
use crate::control::Control;
use crate::domains::identity::tokens::generate;

/// How far an issuer's clock may be ahead. An ID token that is dated this soon after a restore may be older than it.
const ISSUER_AHEAD_MS: u64 = 60_000;

/// The stored settings with which the ID tokens of one issuer are verified.
#[derive(Debug, Clone)]
pub struct KnownIssuer {
    /// The issuer, its CA and the required claims.
    pub identity: PipelineIdentity,
    /// Whether these are the settings of the operator that the caller named. If not, the sign-in must be refused.
    pub is_of_named_operator: bool,
}

/// A CI job whose ID token has a valid signature and all the claims that its operator requires.
#[derive(Debug, Clone)]
pub struct VerifiedJob {
    /// The operator's name.
    pub operator: String,
    /// The settings that the ID token was verified against.
    pub identity: PipelineIdentity,
    /// The hash of the signed part of the ID token.
    pub id_token: Digest,
    /// The claim `iat`, in milliseconds since the Unix epoch.
    pub issued_at_ms: u64,
    /// How much longer some replica may accept the ID token. At most 24 hours.
    pub valid_for_ms: u64,
    /// The claim `sub`.
    pub subject: String,
    /// The job's repository; empty if the ID token names none.
    pub repository: String,
    /// The job's commit; empty if the ID token names none.
    pub commit: String,
}

/// Builds the refusal of a pipeline's sign-in.
#[must_use]
pub fn pipeline_refused(operator: &str, cause: &str) -> Error {
    Reject::new(Code::PipelineRefused, [&operator, &cause]).into()
}

impl Control {
    /// Returns the settings for verifying an ID token that claims to be from `issuer`, or `None` if no operator is
    /// bound to that issuer. With `confirm`, this replica first catches up with the leader.
    ///
    /// If `operator` is not bound to the issuer, the settings are those of another operator. So a caller without a
    /// valid signature sees the same responses, whether or not the name exists.
    pub async fn pipeline_issuer(
        &self,
        operator: &str,
        issuer: &str,
        confirm: bool,
    ) -> Result<Option<KnownIssuer>, Error> {
        self.check_fresh()?;
        if confirm {
            self.barrier().await?;
        }
        let view = self.replica().view();
        let named = access::operator(&view, operator).and_then(|named| bound_to(named, issuer));
        let is_of_named_operator = named.is_some();
        let identity = named.or_else(|| {
            let mut others = access::operators(&view).into_iter();
            others.find_map(|other| bound_to(other, issuer))
        });
        Ok(identity.map(|identity| KnownIssuer {
            identity,
            is_of_named_operator,
        }))
    }

    /// Creates the token of a verified job. Its secret is `own_secret`, or a new one if that is empty.
    ///
    /// Fails with [`Code::IdTokenUsed`] for a replay, and with [`Code::PipelineRefused`] for an ID token from before a
    /// restore.
    pub async fn sign_in_pipeline(
        &self,
        job: VerifiedJob,
        own_secret: &str,
        source: IpAddr,
    ) -> Result<wire::SignInPipelineResponse, Error> {
        let (secret, key) = match own_secret {
            "" => generate(TokenKind::Api),
            given => (given.to_owned(), key_of(given)?),
        };
        self.barrier().await?;
        let operator = job.operator.clone();
        let outcome = self.create_pipeline_token(job, key, source).await;
        match &outcome {
            Ok(()) => {}
            // An earlier attempt of this request may have created the token, also after the barrier above.
            Err(Error::Rejected(_)) if !own_secret.is_empty() => self.barrier().await?,
            Err(error) => return Err(error.clone()),
        }
        let token = self.replica().look(|state| {
            let token = access::token(state, key)?;
            (token.operator == operator && self.now_ms(state) < token.ends_at()).then_some(token)
        });
        let Some(token) = token else {
            outcome?;
            return Err(pipeline_refused(&operator, "its new token has already ended"));
        };
        Ok(wire::SignInPipelineResponse {
            secret,
            name: token.name,
            expires_at_ms: token.expires_at,
        })
    }

    async fn create_pipeline_token(
        &self,
        job: VerifiedJob,
        key: Fingerprint,
        source: IpAddr,
    ) -> Result<(), Error> {
        self.replica().look(|state| check_unused(state, &job))?;
        let command = PipelineSignIn {
            operator: job.operator,
            identity: job.identity,
            id_token: job.id_token,
            id_token_valid_for_ms: job.valid_for_ms,
            key,
            subject: job.subject,
            repository: job.repository,
            commit: job.commit,
            source: source.to_string(),
        };
        self.write(self.fresh_id(), self.as_replica(), command).await?;
        Ok(())
    }
}

/// Returns the operator's settings, if the operator is active and bound to `issuer`.
fn bound_to(operator: Operator, issuer: &str) -> Option<PipelineIdentity> {
    if operator.status() != OperatorStatus::Active {
        return None;
    }
    let identity = operator.pipeline?;
    (identity.issuer.trim_end_matches('/') == issuer.trim_end_matches('/')).then_some(identity)
}

/// Refuses an ID token that is used or may be. Apply refuses a used one too, but at the cost of a log entry.
fn check_unused(state: &dyn Read, job: &VerifiedJob) -> Result<(), Error> {
    backup::check_open(state)?;
    let restored_at = backup::restoration(state).map(|restoration| restoration.at);
    if restored_at.is_some_and(|at| job.issued_at_ms < at.saturating_add(ISSUER_AHEAD_MS)) {
        let cause =
            "it was issued before the cluster's restore or in the minute after it, so it may have been used";
        return Err(pipeline_refused(&job.operator, cause));
    }
    access::check_id_token_unused(state, job.id_token)?;
    Ok(())
}

/// Returns the key of a secret that the caller has generated.
fn key_of(secret: &str) -> Result<Fingerprint, Error> {
    let digits = secret.strip_prefix("palyra_").unwrap_or_default();
    let is_hex = digits
        .bytes()
        .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    if digits.len() != 64 || !is_hex {
        return Err(Error::invalid(
            "secret",
            "it is not palyra_ and 64 hex digits in lower case",
            "leave it out, or generate it: echo palyra_$(openssl rand -hex 32)",
        ));
    }
    Ok(access::token_key(secret.as_bytes()))
}
