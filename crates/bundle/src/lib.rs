//! Signed bundles of programs and files: docs/reference/bundles.md. This crate is synchronous and uses no network.
//!
//! An author reads a directory as a [`Source`], packs it, and signs the [`Manifest`] with [`sign`]. The manifest and
//! its signatures are the [`Head`]. A [`Bundle`] file holds the head and one archive for each platform. A machine
//! checks the head against its owner's [`Trust`], which returns the [`Verified`] value that [`unpack`] requires.
//! The [`Store`] holds the installed versions, and [`life`] decides what happens to them. With [`pieces`], a machine
//! downloads only the parts of an archive that it lacks.
//!
//! Invariants: only [`Trust::verify`] creates a [`Verified`]; [`unpack`] writes only the paths that the signed manifest
//! lists, inside its directory, and never more bytes than the manifest states; every link leads to one of those paths.

pub mod image;
pub mod life;
pub mod output;
pub mod pieces;
pub mod saved;
pub mod store;
pub mod system_file;

mod archive;
mod config;
mod container;
mod error;
mod extract;
mod file;
mod links;
mod manifest;
mod names;
mod pem;
mod records;
mod rules;
mod service;
mod signing;
mod source;
mod sshsig;
mod state;
mod template;
mod trial;
mod trust;

pub use archive::{CAPABILITIES_FILE, TOOLS_FILE, check_archive, check_files, unpack};
pub use config::{Config, Delivery, Rules, secret_of, set_at, source};
pub use container::Mounted;
pub use error::{Error, Result, code};
pub use file::{Bundle, HEAD_MAX, Head, SIGNATURES_MAX};
pub use manifest::{Archive, FILES_MAX, FORMAT, FileEntry, Link, MANIFEST_MAX, Manifest, Mode, UNPACKED_MAX};
pub use names::{AGENT, ANY, KEYS, KEYS_FILE, NAME_MAX, check_name, check_path, platform};
pub use palyra_types::{Condition, Report, Version};
pub use rules::{Rule, Type, is_value_name};
pub use service::{Port, Service};
pub use signing::{Scratch, sign};
pub use source::Source;
pub use sshsig::{NAMESPACE, PublicKey, Signature};
pub use state::{Release, State, Unpacked};
pub use store::{Files, Installed, Store};
pub use system_file::SystemFile;
pub use template::{Syntax, Template, Variable, with_settings};
pub use trial::{Failure, Trial};
pub use trust::{Choices, Trust, Verified};

/// Returns the SHA-256 digest of `bytes` as 64 lower-case hex characters.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes))
}

/// Formats an error for a job's result or the agent's status, which have one line for it.
pub fn explain(error: &Error) -> String {
    format!("{}: {}; next: {}", error.code, error.message, error.next)
}
