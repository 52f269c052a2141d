//! The registry of all [`Table`]s. A table's tag is the first byte of its keys, and is never reused.
//!
//! Keys are big endian, so rows sort by number and by time. No other module builds keys.

mod key;
mod table;

use bytes::Bytes;
pub use key::{Key, Text};
pub use table::Table;

use crate::ids::Id;
use crate::{
    access, approvals, backup, ca, cluster, dedup, dispatch, egress, identity, journal, meta, models, nodes,
    pairing, policy, runs, schedules, shares, tasks, vault, workers,
};

/// Declares each table as a constant, and lists all of them in [`ALL`].
macro_rules! tables {
    ($($(#[$doc:meta])* $tag:literal $table:ident $name:literal: $value:ty;)*) => {
        $($(#[$doc])* pub const $table: Table<$value> = Table::new($tag, $name);)*

        /// Tag and name of every table, in order of tags.
        pub const ALL: &[(u8, &str)] = &[$($table.entry()),*];
    };
}

tables! {
    /// Bookkeeping of the state machine: clock, position, hash, journal head.
    0x01 META "meta": meta::Meta;
    /// The stored replies of deduplicated requests, by (actor, request id).
    0x02 REQUESTS_SEEN "requests_seen": dedup::Seen;
    /// Deduplicated requests in eviction order: by (age, request id, actor).
    0x03 REQUESTS_BY_AGE "requests_by_age": Present;
    /// The deduplication state of each actor.
    0x04 REQUESTERS "requesters": dedup::Requester;
    /// Journal rows by cursor.
    0x05 JOURNAL "journal": journal::Row;
    /// Idempotency keys in eviction order: by (requester, log index, request id).
    0x0A REQUEST_KEYS "request_keys": Present;
    /// Like `REQUESTS_BY_AGE`, for the actors that are not operators.
    0x0B AUTOMATIC_REQUESTS_BY_AGE "automatic_requests_by_age": Present;
    /// The last replies to each node, by requester.
    0x0C RECENT_REQUESTS "recent_requests": dedup::Recent;
    /// The cluster's identity.
    0x10 CLUSTER "cluster": cluster::Cluster;
    /// Replicas by id.
    0x11 REPLICAS "replicas": cluster::Replica;
    /// Join tokens by id.
    0x12 JOIN_TOKENS "join_tokens": cluster::JoinToken;
    /// The steps by which log time was set back.
    0x13 TIME_CORRECTIONS "time_corrections": crate::clock::Corrections;
    /// The latest drill.
    0x14 DRILL "drill": cluster::Drill;
    /// The names of the active operators who have an expiry. From feature level 7.
    0x15 OPERATORS_EXPIRING "operators_expiring": Present;
    /// The hashes of the ID tokens that pipelines have exchanged. From feature level 7.
    0x16 ID_TOKENS "id_tokens": Present;
    /// When each of [`ID_TOKENS`] expires, by (operator, hash).
    0x17 ID_TOKENS_OF "id_tokens_of": u64;
    /// Operators by name.
    0x18 OPERATORS "operators": access::Operator;
    /// Tokens by key.
    0x19 TOKENS "tokens": access::Token;
    /// Keys of tokens by (operator, name).
    0x1A TOKENS_OF "tokens_of": access::TokenKey;
    /// Teams by name.
    0x1B TEAMS "teams": crate::teams::Team;
    /// The team of each device that has one, by device id. It stays until a removed device is purged.
    0x1C DEVICE_TEAMS "device_teams": String;
    /// The devices in [`DEVICE_TEAMS`], by (team, device id).
    0x1D TEAM_DEVICES "team_devices": Present;
    /// Devices by id.
    0x20 DEVICES "devices": identity::Device;
    /// Certificates by fingerprint.
    0x21 CERTIFICATES "certificates": identity::Certificate;
    /// Fingerprints by (kind, subject).
    0x22 CERTIFICATES_OF "certificates_of": Present;
    /// Device ids by public key, revoked ones included.
    0x23 DEVICE_KEYS "device_keys": identity::KeyOwner;
    /// The cluster-wide certificate policy.
    0x24 CERTIFICATE_POLICY "certificate_policy": identity::CertificatePolicy;
    /// Devices that have a name, by (name, id).
    0x25 DEVICES_BY_NAME "devices_by_name": Present;
    /// Removed devices by id.
    0x26 BANS "bans": identity::Ban;
    /// Removed devices whose certificates are still stored, by (last certificate expiry, device id).
    0x27 BANS_DUE "bans_due": Present;
    /// Pairing codes by id.
    0x28 CODES "codes": pairing::Code;
    /// Ids of open codes.
    0x29 CODES_OPEN "codes_open": Present;
    /// Pairing requests by id.
    0x2A PAIRINGS "pairings": pairing::Request;
    /// Ids of pending pairing requests by device id.
    0x2B PAIRINGS_PENDING "pairings_pending": pairing::Pending;
    /// Counters of pairing.
    0x2C PAIRING_TOTALS "pairing_totals": pairing::Totals;
    /// Nodes by device id.
    0x30 NODES "nodes": nodes::Node;
    /// Device ids of live sessions by replica.
    0x31 SESSIONS_OF "sessions_of": Present;
    /// Counters of nodes and devices.
    0x32 NODE_TOTALS "node_totals": nodes::Totals;
    /// Nodes whose status will change with time, by (time of the change, device id).
    0x33 NODES_DUE "nodes_due": Present;
    /// Device ids by (status, device id).
    0x34 NODES_BY_STATUS "nodes_by_status": Present;
    /// How many sessions each replica holds, by replica.
    0x35 SESSION_COUNTS "session_counts": nodes::SessionCount;
    /// Dispatches by id.
    0x38 DISPATCHES "dispatches": dispatch::Dispatch;
    /// Payloads by dispatch id.
    0x39 PAYLOADS "payloads": Blob;
    /// Results by dispatch id.
    0x3A RESULTS "results": Blob;
    /// Open dispatches by (device id, dispatch id).
    0x3B QUEUES "queues": Present;
    /// How long each queue is, by device id.
    0x3C QUEUE_LENGTHS "queue_lengths": dispatch::QueueLength;
    /// Open dispatches by (deadline, dispatch id).
    0x3D DEADLINES "deadlines": Present;
    /// All dispatches by (state, dispatch id).
    0x3E DISPATCHES_BY_STATE "dispatches_by_state": Present;
    /// All dispatches by (device id, dispatch id).
    0x3F DISPATCHES_OF "dispatches_of": Present;
    /// Finished dispatches in pruning order: by (finish time, dispatch id).
    0x40 FINISHED "finished": Present;
    /// Counters of dispatches.
    0x41 DISPATCH_TOTALS "dispatch_totals": dispatch::Totals;
    /// Dispatches that wait for a slot, in dispatch order: by (device id, capability, rank, order, dispatch id).
    0x42 WAITING "waiting": Present;
    /// Dispatches in retry backoff, by (earliest time of the next attempt, dispatch id).
    0x43 DELAYED "delayed": Present;
    /// The numbers of assigned and waiting dispatches, by (device id, capability).
    0x44 LOADS "loads": dispatch::Load;
    /// The last output lines of programs, by dispatch id.
    0x45 LOG_TAILS "log_tails": Blob;
    /// The state of the root CAs and their rotation.
    0x48 CA "ca": ca::Ca;
    /// Root CAs by number, including retired ones.
    0x49 ROOTS "roots": ca::Root;
    /// Intermediate CAs by (replica, number).
    0x4A AUTHORITIES "authorities": ca::Authority;
    /// The trust bundle acknowledgements of devices, by device id.
    0x4B DEVICE_ACKS "device_acks": ca::Ack;
    /// The acknowledgements of operators and replicas, by (kind, name).
    0x4C MEMBER_ACKS "member_acks": ca::Ack;
    /// Published lists of revoked certificates by (replica or 0 for a root, number).
    0x4D CRLS "crls": ca::Crl;
    /// Issued certificates by ((replica, CA number, expiry), fingerprint), kept until some time after expiry.
    0x4E ISSUED "issued": Present;
    /// Revoked certificates by ((replica, CA number, expiry), fingerprint), kept until some time after expiry.
    0x4F REVOKED "revoked": ca::RevokedCertificate;
    /// The worker policy.
    0x50 FLEET_POLICY "fleet_policy": workers::Policy;
    /// Workers by id.
    0x51 WORKERS "workers": workers::Worker;
    /// Workers by (lifecycle, id).
    0x52 WORKERS_BY_LIFECYCLE "workers_by_lifecycle": Present;
    /// Workers by (next deadline, id).
    0x53 WORKERS_DUE "workers_due": Present;
    /// Available workers in scheduling order: by (tool, 255 - evidence, slots used, latest fencing token, id).
    0x54 WORKERS_READY "workers_ready": Present;
    /// Counters of workers.
    0x55 FLEET_TOTALS "fleet_totals": workers::Totals;
    /// Admitted workers by (policy version that they were last checked against, id).
    0x56 WORKERS_CHECKED "workers_checked": Present;
    /// Runs by id.
    0x58 RUNS "runs": runs::Run;
    /// Parameters by run id.
    0x59 RUN_PARAMS "run_params": Blob;
    /// Results by run id.
    0x5A RUN_RESULTS "run_results": Blob;
    /// The last output lines of programs, by run id.
    0x5B RUN_LOG_TAILS "run_log_tails": Blob;
    /// Queued runs by (tool, hash of the worker requirements, order, id).
    0x5C RUNS_QUEUED "runs_queued": Present;
    /// All runs by (state, id).
    0x5D RUNS_BY_STATE "runs_by_state": Present;
    /// Unfinished runs by (deadline, id).
    0x5E RUNS_DUE "runs_due": Present;
    /// Finished runs in pruning order: by (finish time, id).
    0x5F RUNS_ENDED "runs_ended": Present;
    /// Leases by id.
    0x60 LEASES "leases": runs::Lease;
    /// Leases that have not ended, by (deadline, id).
    0x61 LEASES_DUE "leases_due": Present;
    /// Leases that have not ended, by (worker, slot).
    0x62 SLOTS "slots": runs::LeaseRef;
    /// All leases by (run, id).
    0x63 LEASES_OF "leases_of": Present;
    /// Ended leases by (worker, end, id).
    0x64 LEASES_ENDED "leases_ended": Present;
    /// Counters of runs and leases.
    0x65 LEASE_TOTALS "lease_totals": runs::Totals;
    /// File chunks by (run, digest, chunk number).
    0x66 ARTIFACT_CHUNKS "artifact_chunks": Blob;
    /// Files by (run, digest).
    0x67 ARTIFACTS "artifacts": runs::Artifact;
    /// Approvals by id.
    0x68 APPROVALS "approvals": approvals::Approval;
    /// All approvals by (state, id).
    0x69 APPROVALS_BY_STATE "approvals_by_state": Present;
    /// Pending and standing approvals of grants, by (expiry, id).
    0x6A APPROVALS_DUE "approvals_due": Present;
    /// Approvals that also cover later requests, by (operator, tool, session or empty, risk, u64::MAX - expiry, id).
    /// The latest expiry sorts first.
    0x6B APPROVALS_STANDING "approvals_standing": Present;
    /// Grants by id.
    0x6C GRANTS "grants": approvals::Grant;
    /// Ids of grants by run.
    0x6D GRANTS_OF_RUNS "grants_of_runs": approvals::GrantOfRun;
    /// Pending and active grants by (expiry, id).
    0x6E GRANTS_DUE "grants_due": Present;
    /// The approval policy.
    0x6F APPROVAL_POLICY "approval_policy": approvals::Policy;
    /// Counters of approvals and grants.
    0x70 APPROVAL_TOTALS "approval_totals": approvals::Totals;
    /// Closed approvals in pruning order: by (time from which no grant can depend on them, id).
    0x71 APPROVALS_ENDED "approvals_ended": Present;
    /// Used and closed grants in pruning order: by (closing time, id).
    0x72 GRANTS_ENDED "grants_ended": Present;
    /// Grants that are pending or active by (operator, id).
    0x73 GRANTS_LIVE_OF "grants_live_of": Present;
    /// All grants by (state, id).
    0x74 GRANTS_BY_STATE "grants_by_state": Present;
    /// The newest version of the access policy.
    0x78 POLICY_HEAD "policy_head": policy::Head;
    /// Access policies by version.
    0x79 POLICY_VERSIONS "policy_versions": policy::Revision;
    /// Permits by the hash of version, principal, tool and worker.
    0x7A POLICY_PERMITS "policy_permits": Present;
    /// The key encryption keys.
    0x7F KEKS "keks": vault::Keks;
    /// Secrets by name.
    0x80 SECRETS "secrets": vault::Secret;
    /// Sealed values by (the secret's serial, version).
    0x81 SECRET_VALUES "secret_values": Blob;
    /// Secrets whose current version is not destroyed, by (tool, name).
    0x82 SECRETS_OF_TOOLS "secrets_of_tools": Present;
    /// Blobs by digest.
    0x83 BLOBS "blobs": crate::blobs::Blob;
    /// References to blobs by (digest, holder).
    0x84 BLOB_REFERENCES "blob_references": crate::blobs::Reference;
    /// References to blobs by (holder, digest).
    0x85 BLOBS_HELD "blobs_held": Present;
    /// References that expire, by (expiry, digest, holder).
    0x86 BLOBS_DUE "blobs_due": Present;
    /// Each operator's use of each blob, by (digest, operator).
    0x87 BLOB_CHARGES "blob_charges": crate::blobs::Charge;
    /// The counters and the quota of blobs.
    0x88 BLOB_TOTALS "blob_totals": crate::blobs::Totals;
    /// The egress policy in force.
    0x89 EGRESS_POLICY "egress_policy": egress::Policy;
    /// Proxies by device id.
    0x8A EGRESS_PROXIES "egress_proxies": egress::Proxy;
    /// Versions of bundles by (name, version).
    0x8B BUNDLES "bundles": crate::bundles::Bundle;
    /// The operator who owns each name of a bundle; empty for the admins.
    0x8C BUNDLE_OWNERS "bundle_owners": String;
    /// The teams of each name of a bundle that has any.
    0x8D BUNDLE_TEAMS "bundle_teams": crate::teams::Teams;
    /// The backup schedule and status.
    0x90 BACKUPS "backups": backup::Backups;
    /// The last restore.
    0x91 RESTORATION "restoration": backup::Restoration;
    /// The files of jobs whose capability declares any, by job id. From feature level 5.
    0x92 JOB_FILES "job_files": crate::files::JobFiles;
    /// The id of each target's job in [`JOB_FILES`], by (rollout, device id).
    0x93 TARGET_FILES "target_files": Id;
    /// Schedules by name.
    0x98 SCHEDULES "schedules": schedules::Schedule;
    /// Schedules by (wall time at which they next have work to start, name).
    0x99 SCHEDULES_DUE "schedules_due": Present;
    /// The number of schedules.
    0x9A SCHEDULE_TOTALS "schedule_totals": schedules::Totals;
    /// Unpaused schedules by (wall time up to which their occurrences are handled, name).
    0x9B SCHEDULES_SETTLED "schedules_settled": Present;
    /// Receivers of notifications, by name.
    0x9C RECEIVERS "receivers": crate::notify::Receiver;
    /// The names of receivers, by serial.
    0x9D RECEIVER_SERIALS "receiver_serials": String;
    /// Unsent messages by (receiver's serial, sequence number).
    0x9E RECEIVER_OUTBOXES "receiver_outboxes": crate::notify::Message;
    /// The conditions that were reported to receivers, by (receiver's serial, key).
    0x9F RECEIVER_MEMOS "receiver_memos": Bytes;
    /// Providers of models by name.
    0xA0 PROVIDERS "providers": models::Provider;
    /// Projects by name.
    0xA1 PROJECTS "projects": models::Project;
    /// Budgets by name.
    0xA2 BUDGETS "budgets": models::Budget;
    /// Usages by (budget, holder).
    0xA3 BUDGET_USAGE "budget_usage": models::Usage;
    /// Open model calls by id.
    0xA4 MODEL_CALLS "model_calls": models::Call;
    /// Open model calls by (deadline, id).
    0xA5 MODEL_CALLS_DUE "model_calls_due": Present;
    /// Tasks by id.
    0xA8 TASKS "tasks": tasks::Task;
    /// Task specs by task id.
    0xA9 TASK_SPECS "task_specs": tasks::Spec;
    /// Entries of tapes by (task, number).
    0xAA TAPES "tapes": tasks::Entry;
    /// Open tasks by id.
    0xAB TASKS_OPEN "tasks_open": Present;
    /// Ended tasks by (time, id).
    0xAC TASKS_ENDED "tasks_ended": Present;
    /// Number and size of the tasks.
    0xAD TASK_TOTALS "task_totals": tasks::Totals;
    /// The operator and credential that made each open record, by (kind, id).
    0xB0 ORIGINS "origins": crate::rights::Origin;
    /// The records in [`ORIGINS`], by (operator, kind, id).
    0xB1 ORIGINS_OF "origins_of": Present;
    /// The highest serial that a receiver has had.
    0xB2 RECEIVER_LAST_SERIAL "receiver_last_serial": u64;
    /// The distinct systems that nodes have reported, by the digest of their inventory.
    0xB3 SYSTEMS "systems": crate::inventory::System;
    /// The compressed inventory of each system, by its digest.
    0xB4 SYSTEM_LISTS "system_lists": Blob;
    /// The stored systems that no node has now, by (the time since when, digest).
    0xB5 SYSTEMS_UNUSED "systems_unused": Present;
    /// The counters of [`SYSTEM_LISTS`].
    0xB6 SYSTEM_TOTALS "system_totals": crate::inventory::Totals;
    /// The systems that each node has had, by device id.
    0xB7 INVENTORY_HISTORIES "inventory_histories": crate::inventory::History;
    /// The run that an approval is about, by approval id.
    0xB8 APPROVAL_RUNS "approval_runs": runs::StartRun;
    /// The sizes of the large runs in [`APPROVAL_RUNS`], by (requester, approval id).
    0xB9 APPROVAL_RUNS_LARGE "approval_runs_large": approvals::RunSize;
    /// The present and past failures of each node's checks and bundles, by device id.
    0xBA FAILURES "failures": crate::failures::History;
    /// The last lines of the logs of failures, by serial number.
    0xBB EXCERPTS "excerpts": String;
    /// The journal's retention settings.
    0xBC JOURNAL_RETENTION "journal_retention": journal::Retention;
    /// The ledger of each class of journal rows, by the number of the class.
    0xBD JOURNAL_LEDGERS "journal_ledgers": journal::Ledger;
    /// The objects that configuration sets created, by (kind, name).
    0xBE OWNED "owned": crate::ownership::Owned;
    /// The number of rows in [`OWNED`].
    0xBF OWNED_TOTAL "owned_total": u64;
    /// The counters of [`EXCERPTS`].
    0xC0 EXCERPT_TOTALS "excerpt_totals": crate::failures::Totals;
    /// The number of devices that have been replaced.
    0xC1 REPLACEMENTS "replacements": u64;
    /// The samples of the day of history, by period modulo the number of periods.
    0xC2 HISTORY "history": crate::history::Sample;
    /// The ids of the devices that have been suspected of being cloned, until that is cleared or they are revoked.
    0xC3 SUSPECTED_CLONES "suspected_clones": Present;
    /// The amount of each pool that each operator holds, by (pool, operator).
    0xC4 SHARES "shares": shares::Holding;
    /// The limits that an admin has set.
    0xC5 LIMITS "limits": shares::Limits;
    /// Token buckets for the job rate limit, by (principal that the limit was set for, principal being limited).
    0xC6 RATE_USAGE "rate_usage": shares::RateUsage;
    /// Removed company users who do not count towards the operator limit, by name.
    0xC7 FORGOTTEN "forgotten": access::Operator;
    /// The names in [`FORGOTTEN`], by the hash of issuer and subject.
    0xC8 LOCKOUTS "lockouts": access::Lockout;
    /// The number of rows in [`FORGOTTEN`].
    0xC9 FORGOTTEN_TOTAL "forgotten_total": u64;
    /// The schedules on which deployments save data, by the deployment's name.
    0xCA SAVE_SCHEDULES "save_schedules": crate::saved_data::Schedule;
    /// The saved copies of data, by (device id, bundle).
    0xCB SAVED_DATA "saved_data": crate::saved_data::Saved;
    /// Rollouts by id.
    0xD0 ROLLOUTS "rollouts": crate::rollouts::Rollout;
    /// Counters of rollouts, and the list of open ones.
    0xD1 ROLLOUT_TOTALS "rollout_totals": crate::rollouts::Totals;
    /// The id of the rollout that last had each name.
    0xD2 ROLLOUT_NAMES "rollout_names": Id;
    /// Selections by rollout id.
    0xD3 ROLLOUT_SELECTIONS "rollout_selections": crate::rollouts::Selection;
    /// Inputs by rollout id.
    0xD4 ROLLOUT_INPUTS "rollout_inputs": Blob;
    /// Distinct results and log tails by (rollout, digest).
    0xD5 ROLLOUT_OUTPUTS "rollout_outputs": crate::rollouts::Output;
    /// The most recently released batches, in a ring of slots.
    0xD6 ROLLOUT_BATCHES "rollout_batches": crate::rollouts::Batch;
    /// Rollouts' dispatches that finished without a result, by dispatch id. A late result finds its target here.
    0xD7 ROLLOUT_UNREPORTED "rollout_unreported": crate::rollouts::Membership;
    /// Targets by (rollout, device id).
    0xD8 TARGETS "targets": crate::rollouts::Target;
    /// Pending targets that the leader may try to start, by (rollout, device id).
    0xD9 TARGETS_QUEUED "targets_queued": Present;
    /// Pending targets that wait for a place in their group, by (rollout, label value, device id).
    0xDA TARGETS_BLOCKED "targets_blocked": Present;
    /// Targets that fail unless their node reconnects, by (rollout, deadline, device id).
    0xDB TARGETS_SILENT "targets_silent": Present;
    /// The number of places taken, by (rollout, label value).
    0xDC TARGET_GROUPS "target_groups": u64;
    /// Open byte streams, by id.
    0xDD CONNECTIONS "connections": crate::ports::Connection;
    /// Open byte streams, by (replica, id).
    0xDE CONNECTIONS_AT "connections_at": Present;
    /// Deployments by name.
    0xDF DEPLOYMENTS "deployments": crate::deployments::Deployment;
    /// Enrolment keys by id.
    0xE0 ENROLMENT_KEYS "enrolment_keys": pairing::EnrolmentKey;
    /// The trusted devices that keys admitted, by (key id, device id).
    0xE1 KEY_DEVICES "key_devices": Present;
    /// Ids of revoked keys whose devices are still being revoked.
    0xE2 KEYS_REVOKING "keys_revoking": Present;
    /// Ephemeral devices, and their bans, by (time of the next check, device id).
    0xE3 EPHEMERAL_DUE "ephemeral_due": Present;
    /// Revisions by (deployment, number).
    0xE4 REVISIONS "deployment_revisions": crate::deployments::Revision;
    /// Silences of health checks, by id.
    0xE5 SILENCES "silences": crate::health::SilenceRecord;
    /// Ids of the nodes with a health check that is not `ok`.
    0xE6 NODES_UNHEALTHY "nodes_unhealthy": Present;
    /// Ids of the nodes that report a failing MCP server, and from feature level 6 anything else that they cannot
    /// offer.
    0xE7 NODES_DEGRADED "nodes_mcp_failing": Present;
    /// The facts that nodes reported, by device id.
    0xE8 FACTS "facts": nodes::Facts;
    /// Input schemas by their SHA-256.
    0xE9 SCHEMAS "schemas": crate::schemas::Schema;
    /// The input schemas of each node, by device id. Those of the worker policy have the id zero.
    0xEA SCHEMA_SETS "schema_sets": crate::schemas::SchemaSet;
    /// The size of [`SCHEMAS`].
    0xEB SCHEMA_BYTES "schema_bytes": u64;
    /// The conversation that a task continues, by task id. From feature level 5.
    0xEC TASK_HISTORIES "task_histories": tasks::History;
    /// The usage of budgets in past windows, by (budget, end of the window).
    0xEE BUDGET_HISTORY "budget_history": models::WindowUsage;
    /// The bundles that have failed or were stopped on a node, and have not worked since, by device id.
    0xEF BUNDLE_OUTAGES "bundle_outages": crate::nodes::Outages;
    /// The embedding model of memory, and counters of items.
    0xF0 MEMORY_TOTALS "memory_totals": crate::memory::Totals;
    /// Memory scopes by name.
    0xF1 MEMORY_SCOPES "memory_scopes": crate::memory::Scope;
    /// Memory items by id.
    0xF2 MEMORY_ITEMS "memory_items": crate::memory::Item;
    /// Memory items by (the scope's serial, id).
    0xF3 MEMORY_OF "memory_of": Present;
    /// Ids of memory items by (the scope's serial, key).
    0xF4 MEMORY_KEYS "memory_keys": Id;
    /// Vectors by item id.
    0xF5 MEMORY_VECTORS "memory_vectors": crate::memory::Vector;
    /// Ids of the most recently changed memory items, by (the scope's serial, its version after the change).
    0xF6 MEMORY_CHANGES "memory_changes": Id;
    /// Memory items that expire, by (expiry, id).
    0xF7 MEMORY_DUE "memory_due": Present;
    /// Memory items by (generation of their vector or 0, id).
    0xF8 MEMORY_BY_GENERATION "memory_by_generation": Present;
}

/// The tags of small, bounded tables that the apply cache may keep entirely in memory: deduplicated requests, pairing
/// codes and requests, and closed approvals and grants. Entries often scan them from the start, which is slow in the
/// storage engine because deleted keys pile up there.
///
/// The list also has `queue_lengths` and `loads`. They have rows only for nodes with open dispatches, and each new
/// dispatch looks up its node in both.
pub const HOT: [u8; 11] = [0x02, 0x03, 0x0B, 0x28, 0x29, 0x2A, 0x2B, 0x3C, 0x44, 0x71, 0x72];

/// The tags of the tables whose new rows a later entry usually reads soon, so that the apply cache keeps them.
pub const READ_BACK: [u8; 2] = [DISPATCHES.tag, TARGETS.tag];

/// The tags of the device and certificate tables. A node's access changes only when these tables do, or when a
/// certificate expires.
pub const TRUST: [u8; 2] = [0x20, 0x21];

/// The tags of the tables that node and device lists are built from. Their keys are device ids.
pub const BY_DEVICE: [u8; 3] = [DEVICES.tag, BANS.tag, NODES.tag];

// Check that tags strictly increase, so that no two tables share one.
const _: () = {
    let mut at = 1;
    while at < ALL.len() {
        assert!(ALL[at - 1].0 < ALL[at].0);
        at += 1;
    }
};

/// The empty value of an index entry, where only the key matters.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Present {}

/// Bulk data, such as a payload, that is stored separately from its record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Blob {
    /// The stored data.
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
}
