//! `palyrad`, the server process of a replica: configuration, listeners, gRPC and HTTP APIs, backups and metrics.
//!
//! This crate owns the sockets and the data directory's files, and maps wire messages to `palyra-control`. Decisions
//! are made in `control` and `state`; Raft and the database are in `replica` and `storage`. Callers are identified
//! before a handler runs, each listener serves only its own roles and services, and one misbehaving connection does not
//! affect the others.
//!
//! Each layer imports only from those listed before it:
//! - `base`: configuration, logging and errors.
//! - `net`: sockets, TLS, listeners and the outbound HTTP client.
//! - `data_dir`: the replica's lock, keys and certificates on disk.
//! - `services`: backups, blobs, the search index and other background work.
//! - `telemetry`: health checks, metrics and traces.
//! - `handlers`: the gRPC, QUIC, HTTP and MCP APIs.
//! - `app`: the command line, startup and shutdown.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod app;
mod base;
mod data_dir;
mod handlers;
mod net;
mod services;
mod telemetry;

pub use app::cli::main;
