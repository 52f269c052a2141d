//! Keys, certificates, pairing secrets and TLS configurations.
//!
//! This crate has the certificate authority, chain verification, identities, encryption of secrets at rest, tickets and
//! join tokens, the PAKE for eight-digit PINs, the pairing transcript, and all `rustls` configurations.
//!
//! It reads no clock, file, socket or random source. The caller passes time as `now_ms` (Unix milliseconds) or a
//! [`tls::Clock`], and randomness as [`Entropy`]. The exception is ECDSA nonces, which come from aws-lc's generator:
//! the same [`Entropy`] gives the same keys, serials and secrets, but different signatures unless
//! [`keys::sign_repeatably`] was called.
//!
//! Invariants: private keys are P-256, zeroized on drop and never printed; secrets are compared in constant time; every
//! parser checks a size limit before it allocates.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod address;
pub mod attestation;
pub mod backup;
pub mod ca;
pub mod chain;
mod codec;
pub mod credential;
pub mod deferral;
pub mod enrolment;
mod entropy;
pub mod identity;
pub mod interception;
pub mod join;
mod keyring;
pub mod keys;
pub mod layout;
pub mod moment;
pub mod pin;
pub mod recovery;
pub mod seal;
pub mod ticket;
pub mod tls;
pub mod transcript;
mod webhook;

pub use address::{Address, AddressError};
pub use ca::{Authority, CaError, IssuedCert, Root};
pub use chain::{ChainError, TrustBundle};
pub use codec::{Fingerprint, sha256};
pub use credential::Credential;
pub use entropy::Entropy;
pub use identity::{IdentityError, PeerIdentity, Role, SpiffeId, TrustDomain};
pub use keyring::Keyring;
pub use keys::KeyPair;
pub use pin::Pin;
pub use recovery::Recovery;
pub use seal::{Kek, Purpose};
pub use ticket::{JoinToken, Ticket};
pub use transcript::{Method, Transcript};
pub use webhook::WebhookSecret;

#[cfg(test)]
mod testing;
