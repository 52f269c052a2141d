//! `palyrad`: the process around the control plane. Configuration, TLS listeners, gRPC services, health and
//! metrics.
//!
//! What lives here: sockets, files of the data folder, the mapping between wire messages and
//! `palyra-control`. What never does: decisions about the state (those are `control`'s and `state`'s), and
//! anything about Raft or disks (`replica`'s and `storage`'s). Invariants: who calls is known from the
//! certificate before a handler runs; each listener serves its own roles and services only; one misbehaving
//! connection costs the others nothing.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
mod backup;
mod cli;
mod config;
mod convert;
mod crl;
mod dial;
mod exit;
mod files;
mod gate;
mod grpc;
mod health;
mod http;
mod join;
mod kek;
mod lapsed;
mod listener;
mod logging;
mod metered;
mod nodeplane;
mod observe;
mod offline;
mod open_files;
mod outbound;
mod own;
mod ports;
mod providers;
mod quic;
mod recover;
mod search;
mod serve;
mod startup;
mod status;
mod systemd;
mod tls;
mod vault;
mod watermark;

pub use cli::main;
