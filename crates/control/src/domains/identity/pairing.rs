//! Pairing: operators create codes, machines prove them at the enrolment listener, and operators approve the requests.
//!
//! The cryptography is in `palyra_pki`, and `apply` counts the attempts. An attempt is committed before any response
//! that depends on the secret. A certificate is returned only after its approval is committed. Secrets are shown once,
//! and never appear in the log in clear.

mod attempts;
pub(crate) mod codes;
pub(crate) mod enrol;
pub(crate) mod install;
mod key_proof;
pub(crate) mod keys;
pub(crate) mod requests;
