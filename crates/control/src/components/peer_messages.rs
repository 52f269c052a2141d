//! The protobuf requests ([`Call`]) and responses ([`Answer`]) between the control planes of two replicas.

use palyra_state::Id;

use crate::base::error::Error;
use crate::components::blob_store::{AskCopies, Copies};
use crate::components::outputs::{AskOutput, Piece};

/// A request to another replica.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Call {
    #[prost(message, tag = "1")]
    Enforce(Enforce),
    #[prost(message, tag = "2")]
    Status(AskStatus),
    #[prost(message, tag = "3")]
    HandOver(HandOver),
    #[prost(message, tag = "6")]
    TakeVote(TakeVote),
    #[prost(message, tag = "4")]
    Digest(Digest),
    #[prost(message, tag = "5")]
    Seen(Seen),
    #[prost(message, tag = "10")]
    Output(AskOutput),
    /// Asks for the output of a run.
    #[prost(message, tag = "30")]
    RunOutput(AskOutput),
    #[prost(message, tag = "50")]
    Addresses(Addresses),
    #[prost(message, tag = "60")]
    LastUses(AskLastUses),
    #[prost(message, tag = "65")]
    Kek(AskKek),
    #[prost(message, tag = "75")]
    Report(AskReport),
    /// Asks the leader to test this backup schedule's target by writing to it.
    #[prost(message, tag = "80")]
    ProbeTarget(Box<palyra_state::backup::Schedule>),
    #[prost(message, tag = "85")]
    Dial(Box<AskDial>),
    #[prost(message, tag = "86")]
    Copies(AskCopies),
    #[prost(message, tag = "90")]
    AwaitArchive(AwaitArchive),
    /// Asks the leader for the status of the log archive.
    #[prost(message, tag = "91")]
    ArchiveStatus(AskStatus),
    #[prost(message, tag = "92")]
    SeesFile(AskFile),
    /// Asks how many of the replica's sessions have been silent for this many milliseconds.
    #[prost(uint64, tag = "93")]
    SilentSessions(u64),
}

/// Asks whether a replica finds a file of the log archive. The replica may not have applied the schedule yet.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskFile {
    #[prost(string, tag = "1")]
    pub(crate) directory: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

/// Asks the leader to archive the entry at `index` now.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AwaitArchive {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) wait_ms: u64,
}

/// Asks a replica to send `dial` in the session that it holds for a node.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskDial {
    #[prost(message, required, tag = "1")]
    pub(crate) device_id: Id,
    #[prost(uint64, tag = "2")]
    pub(crate) epoch: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) dial: palyra_proto::stream::v1::Dial,
}

/// Asks a replica to wait until it has enforced all entries up to `index` and has no connection of `subject`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Enforce {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(string, tag = "2")]
    pub(crate) subject: String,
    #[prost(uint64, tag = "3")]
    pub(crate) wait_ms: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AskStatus {}

/// Asks the leader to transfer leadership to voter `to`, or to the best voter if `to` is 0.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HandOver {
    #[prost(uint64, tag = "1")]
    pub(crate) to: u64,
}

/// Asks the leader to demote a replica that is about to be removed.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct TakeVote {
    #[prost(uint64, tag = "1")]
    pub(crate) replica_id: u64,
}

/// A follower's liveness report, sent to the leader once a second.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Digest {
    #[prost(uint64, tag = "1")]
    pub(crate) sessions: u64,
    /// Devices with a pending attach, which the leader must not mark as gone.
    #[prost(message, repeated, tag = "2")]
    pub(crate) attaching: Vec<Id>,
    /// Whether more devices are attaching than the list holds.
    #[prost(bool, tag = "3")]
    pub(crate) more_attaching: bool,
    /// Whether many nodes were told to connect later.
    #[prost(bool, tag = "4")]
    pub(crate) has_backlog: bool,
}

/// Asks when each of these devices was last seen in the session with the given epoch.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Seen {
    #[prost(message, repeated, tag = "1")]
    pub(crate) devices: Vec<Id>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) epochs: Vec<u64>,
}

/// Gossips replica addresses. The response has the addresses that the receiver knows.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Addresses {
    #[prost(message, repeated, tag = "1")]
    pub(crate) replicas: Vec<Address>,
}

/// A peer address of one replica.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Address {
    #[prost(uint64, tag = "1")]
    pub(crate) replica_id: u64,
    /// `host:port`
    #[prost(string, tag = "2")]
    pub(crate) peer: String,
}

/// The response to a [`Call`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Answer {
    #[prost(message, tag = "1")]
    Enforced(Enforced),
    #[prost(message, tag = "2")]
    Status(OwnStatus),
    #[prost(message, tag = "3")]
    HandedOver(HandedOver),
    #[prost(message, tag = "6")]
    VoteTaken(HandedOver),
    #[prost(message, tag = "4")]
    Digest(DigestTaken),
    #[prost(message, tag = "5")]
    Seen(SeenAges),
    #[prost(message, tag = "10")]
    Output(Piece),
    #[prost(message, tag = "50")]
    Addresses(Addresses),
    #[prost(message, tag = "60")]
    LastUses(LastUses),
    #[prost(message, tag = "65")]
    Kek(KekText),
    #[prost(message, tag = "75")]
    Report(Box<palyra_proto::debug::v1::ReplicaReport>),
    /// Why the test write failed; empty if it succeeded.
    #[prost(string, tag = "80")]
    TargetProbed(String),
    /// Whether the `Dial` was queued in the session.
    #[prost(bool, tag = "85")]
    Dialled(bool),
    #[prost(message, tag = "86")]
    Copies(Box<Copies>),
    /// The `Dial` was queued, and the node may need this many milliseconds to connect. From feature level 6.
    #[prost(uint64, tag = "87")]
    DialledWithin(u64),
    #[prost(enumeration = "palyra_proto::common::v1::Archival", tag = "90")]
    Archival(i32),
    #[prost(message, tag = "91")]
    ArchiveStatus(palyra_proto::backup::v1::ArchiveStatus),
    #[prost(bool, tag = "92")]
    SeesFile(bool),
    #[prost(uint64, tag = "93")]
    SilentSessions(u64),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Enforced {
    #[prost(bool, tag = "1")]
    pub(crate) done: bool,
    /// Whether the replica has lost quorum contact, and so serves no clients.
    #[prost(bool, tag = "2")]
    pub(crate) stale: bool,
}

/// The leader's response to a follower's liveness report.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DigestTaken {
    /// Replicas that the leader has not heard from for a while.
    #[prost(message, repeated, tag = "1")]
    pub(crate) silent: Vec<Silent>,
    /// The replicas that the leader has not heard from since its election.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) unheard: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Silent {
    #[prost(uint64, tag = "1")]
    pub(crate) replica_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) silent_for_ms: u64,
}

/// For each requested device: 1 + the milliseconds since it was last seen, or 0 if its session is not on the replica.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SeenAges {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) ages: Vec<u64>,
    /// The link of each device; its kind is empty if it is not known. Earlier releases send none.
    #[prost(message, repeated, tag = "2")]
    pub(crate) links: Vec<palyra_proto::node::v1::LinkInfo>,
}

/// The outcome of a leadership transfer or a demotion. `problem` is empty on success.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HandedOver {
    #[prost(string, tag = "1")]
    pub(crate) problem: String,
}

/// A replica's own report of its status.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OwnStatus {
    #[prost(string, tag = "1")]
    pub(crate) role: String,
    #[prost(uint64, tag = "2")]
    pub(crate) last_log_index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) applied_index: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) snapshot_index: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) contact_age_ms: u64,
    #[prost(string, tag = "6")]
    pub(crate) version: String,
    #[prost(string, tag = "7")]
    pub(crate) state_hash: String,
    #[prost(uint64, tag = "8")]
    pub(crate) wall_ms: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) sessions: u64,
    #[prost(uint64, tag = "20")]
    pub(crate) max_staleness_ms: u64,
    #[prost(bool, tag = "21")]
    pub(crate) draining: bool,
    #[prost(uint64, tag = "22")]
    pub(crate) attaches_waiting: u64,
    #[prost(uint64, tag = "40")]
    pub(crate) renewal_entries: u64,
    #[prost(uint64, tag = "41")]
    pub(crate) leases_renewed: u64,
    #[prost(uint64, tag = "42")]
    pub(crate) renewals_refused: u64,
    #[prost(uint64, tag = "51")]
    pub(crate) disk_free_bytes: u64,
    #[prost(uint64, tag = "52")]
    pub(crate) disk_bytes: u64,
    #[prost(uint64, tag = "57")]
    pub(crate) disk_free_inodes: u64,
    #[prost(uint64, tag = "58")]
    pub(crate) disk_inodes: u64,
    #[prost(uint64, tag = "70")]
    pub(crate) diverged_index: u64,
    #[prost(uint64, tag = "71")]
    pub(crate) disk_sync_us: u64,
    #[prost(string, repeated, tag = "72")]
    pub(crate) conditions: Vec<String>,
    #[prost(uint32, tag = "73")]
    pub(crate) supported_level: u32,
    #[prost(uint32, tag = "74")]
    pub(crate) pinned_level: u32,
}

impl From<Result<(), Error>> for HandedOver {
    fn from(done: Result<(), Error>) -> Self {
        let problem = done.err().map(|error| error.to_string());
        HandedOver {
            problem: problem.unwrap_or_default(),
        }
    }
}

/// Asks when each of these tokens was last used.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskLastUses {
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<palyra_state::Fingerprint>,
}

/// The last use of each requested token, in order. 0 if it was not used at this replica.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LastUses {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) at_ms: Vec<u64>,
}

/// Asks for a replica's health figures, plus the optional report sections selected by the flags.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskReport {
    #[prost(bool, tag = "1")]
    pub(crate) links: bool,
    #[prost(bool, tag = "2")]
    pub(crate) metrics: bool,
    #[prost(bool, tag = "3")]
    pub(crate) log: bool,
    /// A log level to apply for `ttl_ms` before reporting. An empty string restores the configured level.
    #[prost(string, optional, tag = "4")]
    pub(crate) level: Option<String>,
    #[prost(uint64, tag = "5")]
    pub(crate) ttl_ms: u64,
    #[prost(string, tag = "6")]
    pub(crate) actor: String,
}

/// Asks for the key encryption key with this id.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskKek {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
}

/// A KEK in its file format. Empty if the replica refuses or does not have it.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct KekText {
    #[prost(string, tag = "1")]
    pub(crate) text: String,
}

impl std::fmt::Debug for KekText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KekText")
    }
}
