//! Palyra's replicated state machine: records, tables, commands, `apply`, queries and invariants.
//!
//! The crate is deterministic: it uses no clock, randomness, files, network, threads, logging, hash maps or floats. The
//! time comes with each log entry, and ids and signatures come with the command. So the same log produces the same
//! bytes on every replica.
//!
//! `machine/` holds the machinery, `domains/` the core domains such as [`cluster`] and [`dispatch`], and `extras/` the
//! domains that build on them. Each domain has queries that work on any [`Read`].

#[macro_use(named)]
extern crate palyra_types;

#[macro_use]
mod machine;

mod domains;
mod extras;
pub mod invariants;

pub use domains::journal::{Cursor, Row};
pub use domains::*;
pub use extras::*;
pub use machine::actor::Actor;
pub use machine::apply::{Applied, Position, apply, dry_run};
pub use machine::command::{Command, Envelope, Undecodable, decode};
pub use machine::dedup::{Answer, Recent, Requester, Seen, accepted_keys};
pub use machine::meta::{Meta, clock, meta, state_hash};
pub use machine::read::{MemRead, Read, Visit, Writes};
pub use machine::reject::{Class, Code, Reject};
pub use machine::reply::{Accepted, Reply};
pub use machine::txn::with_writes;
pub use machine::*;
use palyra_types as ids;
pub use palyra_types::{
    Checksum, Condition, Digest, Feature, Fingerprint, Id, allowlist, duration, facts, json, labels, limits,
    names,
};
