//! The Rust client for a Palyra cluster, used by the CLI and the node agent.
//!
//! [`Client`] makes operator calls with failover between replicas, and [`Events`] is a feed that resumes at another
//! replica. [`Contexts`] stores endpoints and credentials. [`Connection`] carries a node's calls over gRPC or QUIC.
//!
//! A mutation keeps its request id across retries, so it is never applied twice. A rejection is never retried, and an
//! unknown outcome is reported as unknown.
//!
//! # Compatibility
//!
//! Requests and responses are the structs of `palyra-proto`, and any release may add fields to them. End each struct
//! literal with `..Default::default()`, and each pattern with `..`. Code that names every field stops compiling when a
//! field is added. `tests/released/client_v0_2.rs` is a complete example.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod bearer;
pub mod blob;
mod calls;
mod client;
pub mod connect;
pub mod context;
mod dial;
pub mod error;
mod feed;
pub mod ids;
pub mod link;
pub mod plane;
pub mod pool;
pub mod quic;
mod retry_outcome;
mod runner;
pub mod stream;
pub mod way;

pub use bearer::{ApiTrust, Token, system_roots};
pub use calls::{BulkAction, MAX_ANSWER, MAX_WAIT_MS, ModelResponse};
pub use client::{ATTEMPT_TIMEOUT, Client, DEFAULT_TIMEOUT, Mutation};
pub use connect::{ConnectError, ConnectErrorKind, ConnectOptions, Missed, WrongPort, connect};
pub use context::{Context, Contexts};
pub use error::{Attempt, Class, Error, Trail};
pub use feed::{Bookmark, Enforced, Event, Events, Follow, Revocation, Step};
pub use ids::{fill_random, new_ulid, wall_ms};
pub use plane::{Connection, Incoming};
pub use pool::{Endpoints, Limits, Pool, Reached, Repeat};
pub use quic::{QuicConnection, QuicOptions};
pub use runner::request_github_id_token;
pub use stream::ByteStream;
