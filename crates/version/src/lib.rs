//! The identity of this build, as `--version` prints it.
//!
//! In a release build, each commit recompiles the crates that depend on this one, so only the programs' own crates do.

/// The abbreviated commit that this program was built from, or `unknown`. A development build has `dev`.
pub const COMMIT: &str = env!("PALYRA_COMMIT");

/// The release number and the commit, such as `0.4.0 (1a2b3c4)`.
pub const FULL: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("PALYRA_COMMIT"), ")");
