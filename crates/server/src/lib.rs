//! `palyrad`, the server process of a replica: configuration, listeners, gRPC and HTTP APIs, backups and metrics.
//!
//! This crate owns the sockets and the data directory's files, and maps wire messages to `palyra-control`. Decisions
//! are made in `control` and `state`; Raft and the database are in `replica` and `storage`. Callers are identified
//! before a handler runs, each listener serves only its own roles and services, and one misbehaving connection does not
//! affect the others.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
mod backup;
mod blobs;
mod cli;
mod config;
mod convert;
mod crl;
mod devtools;
mod dial;
mod exit;
mod expired_ca;
mod files;
mod grpc;
mod health;
mod http;
mod inbound_limit;
mod join;
mod kek;
mod key_store;
mod listener;
mod logging;
mod mcp;
mod metered;
mod nodeplane;
mod observe;
mod offline;
mod open_files;
mod outbound;
mod ports;
mod providers;
mod public;
mod quic;
mod receivers;
mod recover;
mod registration;
mod search;
mod serve;
mod startup;
mod status;
mod streams;
mod systemd;
mod tls;
mod watermark;

pub use cli::main;
