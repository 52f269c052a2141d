//! The control plane of Palyra, without sockets: admission, sessions, waiters, pairing, dispatch, revocation,
//! joining, and what the leader does on its own.
//!
//! What never lives here: gRPC, QUIC and HTTP (the server's), the rules of the state machine
//! (`palyra_state`), Raft (`palyra_replica`), and direct use of clocks, tasks and randomness
//! (`palyra_platform`).
//!
//! Invariants: every change is a committed entry; every decision about a caller is made anew on each call and
//! each message; a heartbeat costs the log nothing; everything that waits is bounded in number and in time;
//! an error has a stable code and says what to do next.
//!
//! How to serve with it: accept an mTLS connection with [`Control::accept`] and close it when
//! [`ConnectionGuard::closed`] says so; serve operators by [`calls::route`], and admit each call of a node
//! with [`Control::admit_node_as`].
//!
//! Floors, each of which imports only from those before it: `base`, `components`, `control`, the domains, `loops`
//! and `calls`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod admit;
mod approvals;
mod backup;
mod base;
mod bulk;
mod ca;
pub mod calls;
mod certificates;
mod civil;
mod cluster;
mod components;
mod console;
mod control;
mod debug;
mod devices;
mod dispatch;
mod drain;
mod egress;
mod endpoints;
mod events;
mod genesis;
mod join;
mod journal;
mod liveness;
mod loops;
mod models;
mod nodes;
mod pairing;
mod peers;
mod policy;
mod poll;
mod readmit;
mod rekey;
mod removal;
mod revocation;
mod schedules;
mod search;
mod sessions;
mod shares;
mod sign_in;
mod tasks;
mod tokens;
mod vault;
mod work;
mod workers;

pub use access::Recovered;
pub use base::caller::{Answers, Caller, EnrolSource, Origin, network_of};
pub use base::error::feed::FeedRefusal;
pub use base::error::limit::LimitRefusal;
pub use base::error::worker::WorkerRefusal;
pub use base::error::{Class, Error, Refusal};
pub use base::limits::{Limits, Timings};
pub use base::pace::{Pace, SessionRefusal};
pub use base::{convert, limits};
pub use certificates::{CertificateTimes, RecoverRequest, Renewal, Renewed};
pub use components::backups::{BackupWriter, PROBE_LIMIT};
pub use components::connections::{ConnectionGuard, Unwelcome};
pub use components::disk::DiskReport;
pub use components::endpoints::Endpoint;
pub use components::model_calls::{ProviderClient, ProviderRequest, Upstream};
pub use components::outbox::{Assignment, End, Failed, Outbound, RegisterAnswer, ResultAnswer, TrustUpdate};
pub use components::outputs::Output;
pub use components::pools::Permit;
pub use components::process::Process;
pub use components::registry::Transport;
pub use components::renewals::RenewalCounts;
pub use components::searcher::{Search, Searcher};
pub use components::vault::{Installed, KeyStore, MemoryKeyStore};
pub use components::work::{Finished as FinishedWork, Outcomes, WorkReport};
pub use components::worker_messages::{
    Answer as WorkerAnswer, AttestAnswer, Challenge, Chunk, CleanedUp, Finished, FromWorker, HeldLease,
    LeaseName, Offer, Renewed as LeaseRenewed, Statement, ToWorker,
};
pub use console::{HAND_OVER_LIFE, Standing};
pub use control::{Control, ControlConfig, Keys};
pub use dispatch::Completion;
pub use events::{Event, Events, EventsRequest, wire as events_wire};
pub use genesis::found;
pub use join::{Join, Joined};
pub use nodes::{Registered, Registration};
pub use pairing::enrol::{BeginPin, FinishPin, Hello, PinBegun, ProofAccepted, ProveTicket};
pub use pairing::requests::{Fetched, new_certificate};
pub use poll::PollAnswer;
pub use sessions::{AttachRequest, Attached, Inbound, Outgoing, Session};
pub use tokens::TokenSecret;
