//! Palyra's control plane, without sockets: the handlers of all calls, node sessions, and the leader's loops.
//!
//! The server provides gRPC, QUIC and HTTP, `palyra_state` the state machine's rules, `palyra_replica` Raft, and
//! `palyra_platform` clocks, tasks and randomness.
//!
//! To serve with it, register each mTLS connection with [`Control::accept`], and close it when
//! [`ConnectionGuard::closed`] resolves. Serve operators with [`calls::route`], and admit each call of a node with
//! [`Control::admit_node_as`].
//!
//! Every change is a committed log entry, but heartbeats make none. Callers are authorised again on each call and each
//! message. Every queue and wait is bounded. Any handler that reads may fail like [`Control::read`], and any that
//! writes with [`Error::Rejected`], [`Error::Unavailable`] or [`Error::Unknown`].
//!
//! Each layer imports only from those listed before it:
//! - `base`: errors, limits, callers and selectors.
//! - `components`: a replica's in-memory state.
//! - `control`: [`Control`], with proposals and reads.
//! - `domains`: the core, such as identity, nodes, work and the cluster.
//! - `extras`: models, tasks, schedules and search. The core does not use them.
//! - `loops` and `calls`: the core's background loops, and the routing of calls.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod base;
pub mod calls;
mod components;
mod control;
mod domains;
mod extras;
mod loops;

pub use base::caller::{Answers, Caller, EnrolSource, Origin, network_of};
pub use base::error::browser::BrowserRefusal;
pub use base::error::feed::FeedRefusal;
pub use base::error::limit::LimitRefusal;
pub use base::error::stream::StreamRefusal;
pub use base::error::worker::WorkerRefusal;
pub use base::error::{Class, Error, Refusal};
pub use base::limits::{Limits, Timings};
pub use base::pace::{Pace, SessionRefusal};
pub use base::viewer::{redact, redact_each};
pub use base::{convert, files, limits};
pub use components::archive::{ArchiveStore, BlobCopies, KnownBackup, OpenArchive, Versions};
pub use components::backups::{BackupWriter, PROBE_LIMIT};
pub use components::blob_store::{BlobReport, BlobStore, TransferRequest};
pub use components::connections::{ConnectionGuard, Unwelcome};
pub use components::defects::Defect;
pub use components::disk::DiskReport;
pub use components::endpoints::Endpoint;
pub use components::key_store::{Installed, KeyStore, MemoryKeyStore};
pub use components::outbox::{Assignment, End, Failed, Outbound, RegisterAnswer, ResultAnswer, TrustUpdate};
pub use components::outputs::Output;
pub use components::pools::Permit;
pub use components::process::Process;
pub use components::registry::Transport;
pub use components::renewals::RenewalCounts;
pub use components::streams::Pipe;
pub use components::work::{Finished as FinishedWork, Outcomes, WorkReport};
pub use components::worker_messages::{
    Answer as WorkerAnswer, AttestAnswer, Challenge, Chunk, CleanedUp, Finished, FromWorker, HeldLease,
    LeaseName, Offer, Renewed as LeaseRenewed, Statement, ToWorker,
};
pub use control::{Control, ControlConfig, Keys};
pub use domains::cluster::bootstrap::found;
pub use domains::cluster::join::{Join, Joined};
pub use domains::events::{Event, Events, EventsRequest, wire as events_wire};
pub use domains::identity::access::Recovered;
pub use domains::identity::certificates::{CertificateTimes, RecoverRequest, Renewal, Renewed};
pub use domains::identity::console::{HAND_OVER_LIFE, Standing};
pub use domains::identity::pairing::enrol::{
    BeginPin, FinishPin, Hello, PinBegun, ProofAccepted, ProveTicket,
};
pub use domains::identity::pairing::install::{InstallCommand, Installer};
pub use domains::identity::pairing::requests::{Fetched, new_certificate};
pub use domains::identity::pipeline::{KnownIssuer, VerifiedJob, pipeline_refused};
pub use domains::identity::tokens::TokenSecret;
pub use domains::nodes::poll::PollAnswer;
pub use domains::nodes::registration::{Registered, Registration};
pub use domains::nodes::sessions::{AttachRequest, Attached, Inbound, Outgoing, Session};
pub use domains::transfers::Transfer;
pub use domains::work::dispatch::Completion;
pub use domains::work::workers::browsers::{Screenshotter, port_of as browser_port};
pub use extras::McpServer;
pub use extras::models::in_flight::{ProviderClient, ProviderRequest, Upstream};
pub use extras::notify::deliver::transport::{
    ReceiverObject, ReceiverRequest, ReceiverResponse, ReceiverRoute, ReceiverTransport,
};
pub use extras::notify::{events as event_types, format as event_format, watch as event_watch};
pub use extras::search::{Search, Searcher};
