//! The core domains, one module each. The crate root re-exports them.

pub mod access;
pub mod approvals;
pub mod backup;
pub mod blobs;
pub mod bundles;
pub mod ca;
pub mod cluster;
pub mod deployments;
pub mod dispatch;
pub mod egress;
pub mod files;
pub mod health;
pub mod identity;
pub mod journal;
pub mod nodes;
pub mod ownership;
pub mod pairing;
pub mod policy;
pub mod ports;
pub mod rights;
pub mod rollouts;
pub mod runs;
pub mod schemas;
pub mod shares;
pub mod vault;
pub mod workers;
