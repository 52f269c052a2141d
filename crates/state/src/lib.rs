//! The replicated state machine of Palyra: records, tables, commands, `apply`, queries, invariants.
//!
//! Pure: no clock, no randomness, no files, no network, no threads, no logging, no hash maps, no floats. Time
//! comes with the entry, ids and signatures come with the command. Equal logs make equal bytes on every
//! replica. Domains, one module each: [`cluster`], [`access`], [`identity`], [`pairing`], [`nodes`],
//! [`dispatch`], [`ca`], [`fleet`], [`leases`], [`approvals`], [`journal`]. Reading: the queries of the domains,
//! over anything that implements [`Read`].

pub mod access;
mod actor;
mod admit;
mod apply;
pub mod approvals;
pub mod backup;
pub mod ca;
mod check;
pub mod cluster;
mod command;
mod commands;
mod dedup;
pub mod dispatch;
pub mod egress;
pub mod identity;
mod index;
pub mod invariants;
pub mod journal;
pub mod labels;
mod meta;
pub mod models;
pub mod nodes;
pub mod pairing;
pub mod policy;
mod read;
mod reject;
pub mod reply;
pub mod rights;
pub mod runs;
pub mod schedules;
pub mod shares;
pub mod tables;
pub mod tasks;
mod txn;
pub mod vault;
pub mod workers;

pub use actor::Actor;
pub use apply::{Applied, Position, apply};
pub use command::{Command, Envelope, Undecodable, decode};
pub use dedup::{Answer, Requester, Seen};
pub use palyra_types::{Checksum, Digest, Fingerprint, Id, allowlist, limits};
use palyra_types as ids;
pub use journal::{Cursor, Row};
pub use meta::{Meta, clock, meta, state_hash};
pub use read::{MemRead, Read, Visit, Writes};
pub use reject::{Class, Code, Reject, duration};
pub use reply::Accepted;
pub use reply::Reply;
