//! The commands that create and revoke tokens and sessions. `tokens` applies them.

use palyra_types::rights::AllowList;

use super::Role;
use crate::ids::Fingerprint;

/// Creates a token for the caller. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CreateToken {
    /// The token's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The token's role, at most the caller's.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// The token's storage key, derived from the hash of its secret by [`token_key`].
    #[prost(message, required, tag = "3")]
    pub key: Fingerprint,
    /// The token's lifetime in milliseconds.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// If set, creates a browser sign-in secret; `name` and `ttl_ms` are then the session's ULID and lifetime.
    #[prost(bool, tag = "5")]
    pub browser: bool,
    /// Whether the token may add operators, replicas and root CAs.
    #[prost(bool, tag = "6")]
    pub issue_credentials: bool,
    /// Forbids the token and its descendants to decide approvals or change the approval policy. Needs feature level 5.
    #[prost(bool, tag = "7")]
    pub no_approve: bool,
    /// Lets an API token connect to the ports of nodes, if the caller's credential can. Needs feature level 6.
    #[prost(bool, tag = "8")]
    pub connect: bool,
    /// A restriction beyond that of the caller's credential. Needs feature level 6.
    #[prost(message, optional, tag = "9")]
    pub restriction: Option<crate::teams::Restriction>,
    /// Lets the token own everything that its operator owns, if the caller does. Needs feature level 7.
    #[prost(bool, tag = "10")]
    pub shared_ownership: bool,
    /// The token's only rights, which the caller must have. If `None`, it has the caller's list. Needs feature level 7.
    #[prost(message, optional, tag = "11")]
    pub allow: Option<AllowList>,
}

/// Exchanges a sign-in secret for a session. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OpenSession {
    /// The key of the sign-in secret.
    #[prost(message, required, tag = "1")]
    pub sign_in: Fingerprint,
    /// The key of the session's secret.
    #[prost(message, required, tag = "2")]
    pub key: Fingerprint,
    /// The browser's address.
    #[prost(string, tag = "3")]
    pub source: String,
}

/// Revokes a token and its descendants, and stops their work. Actor: the token's operator, the token itself, its
/// parent, or an admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeToken {
    /// The operator who owns the token.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The token's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// Revoke a browser session: `name` is then the session's ULID.
    #[prost(bool, tag = "4")]
    pub browser: bool,
}
