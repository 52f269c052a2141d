//! Interrupts the agent's store of bundles at every request to the disk, with kills and power cuts: jepsen/README.md.
//!
//! This is a package of its own, so that a build with mutants recompiles only `palyra-bundle`.
#![allow(clippy::unwrap_used)]

mod crashes;
mod machine;
#[path = "../../faultfs/tests/mounted/mod.rs"]
mod mounted;
