//! Pipelines: a CI job exchanges the ID token from its OIDC issuer for a short-lived token of an operator.
//!
//! The token stands for the operator, as a browser session does, so what a job makes outlives the job. Invariants: an
//! ID token is exchanged at most once while it is valid; the journal row of the sign-in names the repository and the
//! commit, and every row of the job names its token.

use std::collections::BTreeMap;

use palyra_types::rights::{Object, Right};

use super::{Token, active, is_token_key, tokens};
use crate::ids::{Digest, Fingerprint};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables::{ID_TOKENS, ID_TOKENS_OF, TOKENS, TOKENS_OF, Text};
use crate::txn::Txn;
use crate::{check, clock, limits};

/// The claims that every token of an issuer has, or that a job can choose. They cannot tell one pipeline from another.
const COMMON_CLAIMS: [&str; 6] = ["aud", "exp", "iat", "iss", "jti", "nbf"];

/// The jobs that may sign in as an operator.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PipelineIdentity {
    /// The issuer's URL, exactly as its tokens state it.
    #[prost(string, tag = "1")]
    pub issuer: String,
    /// The claims that an ID token must all have. There is at least one, because a public issuer serves everyone.
    #[prost(btree_map = "string, string", tag = "2")]
    pub claims: BTreeMap<String, String>,
    /// The CA of the issuer's HTTPS certificate, as PEM. If empty, the system's roots apply.
    #[prost(string, tag = "3")]
    pub ca: String,
    /// The lifetime of the token that a job gets, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub token_ttl_ms: u64,
}

impl PipelineIdentity {
    pub(super) fn check(&self) -> Result<(), Reject> {
        check::filled("--issuer", &self.issuer, limits::REASON_MAX)?;
        if self.issuer.strip_prefix("https://").is_none_or(str::is_empty) {
            return Err(check::invalid("--issuer", &"it must be an https:// URL"));
        }
        if self.claims.is_empty() {
            let cause = "at least one is needed, because an issuer also serves other people's jobs";
            return Err(check::invalid("--claim", &cause));
        }
        check::count("the list of claims", self.claims.len(), limits::PIPELINE_CLAIMS)?;
        for (name, value) in &self.claims {
            check::filled("the name of a claim", name, limits::NAME_MAX)?;
            check::filled("the value of a claim", value, limits::REASON_MAX)?;
            if COMMON_CLAIMS.contains(&name.as_str()) {
                let cause = format_args!("{name} does not identify a job, and is checked anyway");
                return Err(check::invalid("--claim", &cause));
            }
        }
        if !self.ca.is_empty() {
            check::bytes("--issuer-ca", self.ca.as_bytes(), limits::ISSUER_CA_BYTES)?;
        }
        if !(limits::TOKEN_TTL_MIN..=limits::PIPELINE_TOKEN_TTL_MAX).contains(&self.token_ttl_ms) {
            let cause = format_args!(
                "the maximum is {}",
                crate::duration(limits::PIPELINE_TOKEN_TTL_MAX)
            );
            return Err(check::invalid("--token-ttl", &cause));
        }
        Ok(())
    }

    /// The claims as `name=value`, separated by commas.
    #[must_use]
    pub fn claims_text(&self) -> String {
        let pairs = self.claims.iter().map(|(name, value)| format!("{name}={value}"));
        Vec::from_iter(pairs).join(",")
    }
}

/// Creates a token for a job whose ID token the replica has verified. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PipelineSignIn {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The identity against which the replica verified the ID token. It must still be the operator's.
    #[prost(message, required, tag = "2")]
    pub identity: PipelineIdentity,
    /// The hash of the signed part of the ID token.
    #[prost(message, required, tag = "3")]
    pub id_token: Digest,
    /// For how much longer a replica would accept the ID token, at most `limits::ID_TOKEN_VALIDITY_MAX`.
    #[prost(uint64, tag = "4")]
    pub id_token_valid_for_ms: u64,
    /// The key of the new token's secret.
    #[prost(message, required, tag = "5")]
    pub key: Fingerprint,
    /// The claim `sub`.
    #[prost(string, tag = "6")]
    pub subject: String,
    /// The job's repository, if the issuer states it.
    #[prost(string, tag = "7")]
    pub repository: String,
    /// The job's commit, if the issuer states it.
    #[prost(string, tag = "8")]
    pub commit: String,
    /// The job's address.
    #[prost(string, tag = "9")]
    pub source: String,
}

/// Refuses an ID token that was exchanged before.
///
/// # Errors
/// [`Code::IdTokenUsed`].
pub fn check_id_token_unused(r: &dyn Read, id_token: Digest) -> Result<(), Reject> {
    if ID_TOKENS.has(r, id_token) {
        return Err(Reject::new(Code::IdTokenUsed, []));
    }
    Ok(())
}

pub(super) fn sign_in(txn: &mut Txn<'_>, command: &PipelineSignIn) -> Result<Reply, Reject> {
    crate::backup::check_open(txn)?;
    for text in [
        &command.subject,
        &command.repository,
        &command.commit,
        &command.source,
    ] {
        check::text("a claim", text, limits::REASON_MAX)?;
    }
    let record = active(txn, &command.operator)?;
    record.check_access(txn.now)?;
    let owner = record.name.as_str();
    if record.pipeline.as_ref() != Some(&command.identity) {
        let cause = "its issuer or claims have just changed";
        return Err(Reject::new(Code::PipelineRefused, [&owner, &cause]));
    }
    use_id_token(txn, owner, command)?;
    let [.., a, b, c, d] = command.key.to_bytes();
    let name = format!("pipeline-{:08x}", u32::from_be_bytes([a, b, c, d]));
    if tokens::forget_expired(txn, owner, &name).len() >= limits::TOKENS {
        return Err(Reject::new(Code::TooManyTokens, [&owner, &limits::TOKENS]));
    }
    if !is_token_key(command.key)
        || TOKENS.has(txn, command.key)
        || TOKENS_OF.has(txn, (Text(owner), name.as_str()))
    {
        return Err(Reject::new(Code::TokenExists, [&name]));
    }
    // A job approves and connects only if the operator's list says so.
    let is_listed = |right| {
        record
            .allow
            .as_ref()
            .is_some_and(|list| list.allows(right, Object::Any))
    };
    let token = Token {
        name,
        operator: owner.to_owned(),
        role: record.role,
        created_at: txn.now,
        expires_at: txn.now + command.identity.token_ttl_ms,
        no_approve: !is_listed(Right::Approve),
        connect: is_listed(Right::Connect),
        is_of_pipeline: true,
        ..Token::default()
    };
    tokens::store(txn, command.key, &token);
    let detail = [
        ("token", token.name),
        ("expires_at", token.expires_at.to_string()),
        ("issuer", command.identity.issuer.clone()),
        ("sub", command.subject.clone()),
        ("repository", command.repository.clone()),
        ("commit", command.commit.clone()),
        ("source", command.source.clone()),
    ];
    txn.emit("access.pipeline_signed_in", owner, detail);
    Ok(Reply::done())
}

/// Records the ID token as used, and forgets the operator's earlier ones that have expired.
fn use_id_token(txn: &mut Txn<'_>, owner: &str, command: &PipelineSignIn) -> Result<(), Reject> {
    check_id_token_unused(txn, command.id_token)?;
    if command.id_token_valid_for_ms > limits::ID_TOKEN_VALIDITY_MAX {
        let cause = format_args!(
            "it is valid for more than {}",
            crate::duration(limits::ID_TOKEN_VALIDITY_MAX)
        );
        return Err(Reject::new(Code::PipelineRefused, [&owner, &cause]));
    }
    let now = clock::deletion_time(txn, txn.now);
    let mut valid = 0;
    for suffix in ID_TOKENS_OF.suffixes(txn, Text(owner), usize::MAX) {
        let digest = Digest::from_slice(&suffix).unwrap_or_default();
        if ID_TOKENS_OF
            .get(txn, (Text(owner), digest))
            .is_some_and(|expires_at| expires_at > now)
        {
            valid += 1;
        } else {
            txn.delete(&ID_TOKENS_OF, (Text(owner), digest));
            txn.delete(&ID_TOKENS, digest);
        }
    }
    if valid >= limits::ID_TOKENS {
        return Err(Reject::new(Code::TooManySignIns, [&owner, &limits::ID_TOKENS]));
    }
    txn.mark(&ID_TOKENS, command.id_token);
    let expires_at = txn.now + command.id_token_valid_for_ms;
    txn.put(&ID_TOKENS_OF, (Text(owner), command.id_token), &expires_at);
    Ok(())
}
