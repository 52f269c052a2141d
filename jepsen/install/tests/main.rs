//! Interrupts the agent's store of bundles, the root runner's system files and the unpacking of an image, with kills
//! and power cuts: jepsen/README.md.
//!
//! This is a package of its own, so that a build with mutants recompiles little more than `palyra-bundle`.
#![allow(clippy::unwrap_used)]

mod crashes;
mod images;
mod machine;
#[path = "../../faultfs/tests/mounted/mod.rs"]
mod mounted;
mod system_files;
