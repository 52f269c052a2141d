//! The registry of tables: each has a tag that is its keys' first byte and is never reused, even when a table
//! goes.
//!
//! Keys are big endian, so that tables are ordered by number and by time. Nothing else in the crate makes
//! keys.

mod key;

use std::marker::PhantomData;
use std::ops::ControlFlow;

use bytes::Bytes;
pub use key::{Key, Text};

use crate::ids::Id;
use crate::read::{Read, Visit};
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
    /// Remembered requests by (actor, request id).
    0x02 REQUESTS_SEEN "requests_seen": dedup::Seen;
    /// Remembered requests by (age, request id, actor): the order in which they are forgotten.
    0x03 REQUESTS_BY_AGE "requests_by_age": Present;
    /// What is remembered of each actor's requests.
    0x04 REQUESTERS "requesters": dedup::Requester;
    /// Journal rows by cursor.
    0x05 JOURNAL "journal": journal::Row;
    /// Remembered idempotency keys by (account, log index, request id): the order in which one actor's are forgotten.
    0x0A REQUEST_KEYS "request_keys": Present;
    /// The cluster.
    0x10 CLUSTER "cluster": cluster::Cluster;
    /// Replicas by id.
    0x11 REPLICAS "replicas": cluster::Replica;
    /// Join tokens by id.
    0x12 JOIN_TOKENS "join_tokens": cluster::JoinToken;
    /// Operators by name.
    0x18 OPERATORS "operators": access::Operator;
    /// Tokens by key.
    0x19 TOKENS "tokens": access::Token;
    /// Keys of tokens by (operator, name).
    0x1A TOKENS_OF "tokens_of": access::TokenKey;
    /// Devices by id.
    0x20 DEVICES "devices": identity::Device;
    /// Certificates by fingerprint.
    0x21 CERTIFICATES "certificates": identity::Certificate;
    /// Fingerprints by (kind, subject).
    0x22 CERTIFICATES_OF "certificates_of": Present;
    /// Device ids by public key, revoked ones included.
    0x23 DEVICE_KEYS "device_keys": identity::KeyOwner;
    /// What the whole cluster holds certificates to.
    0x24 CERTIFICATE_POLICY "certificate_policy": identity::CertificatePolicy;
    /// Devices that have a name, by (name, id).
    0x25 DEVICES_BY_NAME "devices_by_name": Present;
    /// Removed devices by id.
    0x26 BANS "bans": identity::Ban;
    /// Removed devices whose certificates have not been forgotten, by (when they have expired, device id).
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
    /// Counters of the registry.
    0x32 NODE_TOTALS "node_totals": nodes::Totals;
    /// Device ids by (time, device id) of nodes whose status time alone changes then.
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
    /// Ended dispatches by (end, dispatch id): the order in which they are forgotten.
    0x40 FINISHED "finished": Present;
    /// Counters of dispatches.
    0x41 DISPATCH_TOTALS "dispatch_totals": dispatch::Totals;
    /// Dispatches that wait for a slot, in dispatch order: by (device id, capability, rank, order, dispatch id).
    0x42 WAITING "waiting": Present;
    /// Dispatches that wait for their next attempt, by (first moment for it, dispatch id).
    0x43 DELAYED "delayed": Present;
    /// How many dispatches are with a node, and how many wait, by (device id, capability).
    0x44 LOADS "loads": dispatch::Load;
    /// Last lines of programs by dispatch id.
    0x45 LOG_TAILS "log_tails": Blob;
    /// Where the authorities stand.
    0x48 CA "ca": ca::Ca;
    /// Roots by number, retired ones too.
    0x49 ROOTS "roots": ca::Root;
    /// Authorities by (replica, number).
    0x4A AUTHORITIES "authorities": ca::Authority;
    /// What devices acknowledged, by id.
    0x4B DEVICE_ACKS "device_acks": ca::Ack;
    /// What operators and replicas acknowledged, by (kind, name).
    0x4C MEMBER_ACKS "member_acks": ca::Ack;
    /// Published lists of revoked certificates by (replica or 0 for a root, number).
    0x4D CRLS "crls": ca::Crl;
    /// Certificates that were issued by ((replica, number, end), fingerprint), until some time after they expired.
    0x4E ISSUED "issued": Present;
    /// Certificates that were revoked by ((replica, number, end), fingerprint), until some time after they expired.
    0x4F REVOKED "revoked": ca::RevokedCertificate;
    /// What workers are held to.
    0x50 FLEET_POLICY "fleet_policy": workers::Policy;
    /// Workers by id.
    0x51 WORKERS "workers": workers::Worker;
    /// Workers by (lifecycle, id).
    0x52 WORKERS_BY_LIFECYCLE "workers_by_lifecycle": Present;
    /// Workers by (when time alone changes something of them, id).
    0x53 WORKERS_DUE "workers_due": Present;
    /// Workers that may be given a tool now, by (tool, 255 - evidence, slots used, newest fence, id): the order in
    /// which they are asked.
    0x54 WORKERS_READY "workers_ready": Present;
    /// Counters of the fleet.
    0x55 FLEET_TOTALS "fleet_totals": workers::Totals;
    /// Workers by (version of the policy that they were last checked against, id), of those with an accepted statement.
    0x56 WORKERS_CHECKED "workers_checked": Present;
    /// Runs by id.
    0x58 RUNS "runs": runs::Run;
    /// Parameters by run id.
    0x59 RUN_PARAMS "run_params": Blob;
    /// Results by run id.
    0x5A RUN_RESULTS "run_results": Blob;
    /// Last lines of programs by run id.
    0x5B RUN_LOG_TAILS "run_log_tails": Blob;
    /// Runs that wait for a worker, by (tool, what they ask of a worker, order, id).
    0x5C RUNS_QUEUED "runs_queued": Present;
    /// All runs by (state, id).
    0x5D RUNS_BY_STATE "runs_by_state": Present;
    /// Runs that have not ended by (deadline, id).
    0x5E RUNS_DUE "runs_due": Present;
    /// Ended runs by (end, id): the order in which they are forgotten.
    0x5F RUNS_ENDED "runs_ended": Present;
    /// Leases by id.
    0x60 LEASES "leases": runs::Lease;
    /// Leases that have not ended by (deadline, id).
    0x61 LEASES_DUE "leases_due": Present;
    /// Leases that have not ended by (worker, slot).
    0x62 SLOTS "slots": runs::LeaseRef;
    /// All leases by (run, id).
    0x63 LEASES_OF "leases_of": Present;
    /// Ended leases by (worker, end, id).
    0x64 LEASES_ENDED "leases_ended": Present;
    /// Counters of runs and leases.
    0x65 LEASE_TOTALS "lease_totals": runs::Totals;
    /// Pieces of files by (run, digest, number).
    0x66 ARTIFACT_CHUNKS "artifact_chunks": Blob;
    /// Files by (run, digest).
    0x67 ARTIFACTS "artifacts": runs::Artifact;
    /// Approvals by id.
    0x68 APPROVALS "approvals": approvals::Approval;
    /// All approvals by (state, id).
    0x69 APPROVALS_BY_STATE "approvals_by_state": Present;
    /// Approvals of grants that wait or stand, by (when that ends, id).
    0x6A APPROVALS_DUE "approvals_due": Present;
    /// Decisions that cover more than what was asked, by (operator, tool, session or nothing, risk,
    /// u64::MAX - end, id): those that last are first.
    0x6B APPROVALS_STANDING "approvals_standing": Present;
    /// Grants by id.
    0x6C GRANTS "grants": approvals::Grant;
    /// Ids of grants by run.
    0x6D GRANTS_OF_RUNS "grants_of_runs": approvals::GrantOfRun;
    /// Grants that are pending or active by (end, id).
    0x6E GRANTS_DUE "grants_due": Present;
    /// What approvals are held to.
    0x6F APPROVAL_POLICY "approval_policy": approvals::Policy;
    /// Counters of approvals and grants.
    0x70 APPROVAL_TOTALS "approval_totals": approvals::Totals;
    /// Approvals that were decided or ended, by (when nothing can rest on them any more, id): the order in which they
    /// are forgotten.
    0x71 APPROVALS_ENDED "approvals_ended": Present;
    /// Grants that were used or ended, by (when, id): the order in which they are forgotten.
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
    /// Secrets whose version in use is live, by (tool, name).
    0x82 SECRETS_OF_TOOLS "secrets_of_tools": Present;
    /// The egress policy in force.
    0x89 EGRESS_POLICY "egress_policy": egress::Policy;
    /// Proxies by device id.
    0x8A EGRESS_PROXIES "egress_proxies": egress::Proxy;
    /// What the cluster knows of its backups.
    0x90 BACKUPS "backups": backup::Backups;
    /// The last restore.
    0x91 RESTORATION "restoration": backup::Restoration;
    /// Schedules by name.
    0x98 SCHEDULES "schedules": schedules::Schedule;
    /// Schedules by (the civil time at which they have something to start, name).
    0x99 SCHEDULES_DUE "schedules_due": Present;
    /// The number of schedules.
    0x9A SCHEDULE_TOTALS "schedule_totals": schedules::Totals;
    /// Schedules that are not paused by (the civil time up to which their slots are used up, name).
    0x9B SCHEDULES_SETTLED "schedules_settled": Present;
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
    /// Their specs by id.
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
    /// The same records by (operator, kind, id).
    0xB1 ORIGINS_OF "origins_of": Present;
    /// The run that an approval is about, by approval id.
    0xB8 APPROVAL_RUNS "approval_runs": runs::StartRun;
    /// Sizes of the large runs among them, by (requester, approval id).
    0xB9 APPROVAL_RUNS_LARGE "approval_runs_large": approvals::RunSize;
    /// How long, and how many, journal rows are kept.
    0xBC JOURNAL_RETENTION "journal_retention": journal::Retention;
    /// The ledger of each class of journal rows, by the number of the class.
    0xBD JOURNAL_LEDGERS "journal_ledgers": journal::Ledger;
    /// What each operator holds of a pool, by (pool, operator).
    0xC4 SHARES "shares": shares::Holding;
    /// The limits that an admin has set.
    0xC5 LIMITS "limits": shares::Limits;
    /// Token buckets of the rate of jobs by (principal of the limit, principal that is counted).
    0xC6 RATE_USAGE "rate_usage": shares::RateUsage;
    /// Removed people whose place was freed, by name.
    0xC7 FORGOTTEN "forgotten": access::Operator;
    /// Their names by the hash of issuer and subject.
    0xC8 LOCKOUTS "lockouts": access::Lockout;
    /// Their number.
    0xC9 FORGOTTEN_TOTAL "forgotten_total": u64;
}

/// Tags of tables that have few keys by their limits, such as [`crate::limits::DEDUP_MAX`], and that entries look into
/// for what comes first: what was deleted lies before it in an engine, more of it with each entry. Whoever applies may
/// keep them in memory whole. Remembered requests; codes and pairing requests; approvals and grants that have ended.
pub const HOT: [u8; 8] = [0x02, 0x03, 0x28, 0x29, 0x2A, 0x2B, 0x71, 0x72];

/// Tags of the tables that say which nodes are let in: devices and certificates. While nothing of them changes, nor
/// does that, but for certificates whose time is over.
pub const TRUST: [u8; 2] = [0x20, 0x21];

/// Tags of the tables that lists of nodes and devices are made of. Their keys are device ids.
pub const BY_DEVICE: [u8; 3] = [DEVICES.tag, BANS.tag, NODES.tag];

// Tags rise strictly: no two tables share one.
const _: () = {
    let mut at = 1;
    while at < ALL.len() {
        assert!(ALL[at - 1].0 < ALL[at].0);
        at += 1;
    }
};

/// A value that says nothing but that its key is there.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Present {}

/// Bytes beside a record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Blob {
    /// The bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
}

/// A table of `V`.
#[derive(Debug)]
pub struct Table<V> {
    tag: u8,
    name: &'static str,
    value: PhantomData<fn() -> V>,
}

/// The first key after all that begin with `prefix`.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // Only bytes 0xFF, and no tag is 0xFF.
    vec![u8::MAX; prefix.len() + 1]
}

impl<V: prost::Message + Default> Table<V> {
    const fn new(tag: u8, name: &'static str) -> Table<V> {
        assert!(tag != 0 && tag != u8::MAX);
        Table {
            tag,
            name,
            value: PhantomData,
        }
    }

    const fn entry(&self) -> (u8, &'static str) {
        (self.tag, self.name)
    }

    /// Its name, for people.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The full key of a row, or the common beginning of several.
    pub fn key(&self, key: impl Key) -> Vec<u8> {
        let mut out = Vec::with_capacity(48);
        out.push(self.tag);
        key.write(&mut out);
        out
    }

    /// A stored value. One that does not decode ends the replica: going on would let it differ from the
    /// others.
    pub fn decode(&self, bytes: &[u8]) -> V {
        match V::decode(bytes) {
            Ok(value) => value,
            Err(error) => panic!("table {} holds a record that does not decode: {error}", self.name),
        }
    }

    /// The row under `key`.
    pub fn get(&self, r: &dyn Read, key: impl Key) -> Option<V> {
        r.get(&self.key(key)).map(|bytes| self.decode(&bytes))
    }

    /// What `P` declares of the row under `key`: some of its fields, with their tags and types. The others are passed
    /// over, which costs less than to read them.
    pub(crate) fn part<P: prost::Message + Default>(&self, r: &dyn Read, key: impl Key) -> Option<P> {
        self.parts::<P>().get(r, key)
    }

    /// The same table for those who want what `P` declares of each row and no more.
    pub(crate) const fn parts<P: prost::Message + Default>(&self) -> Table<P> {
        Table::new(self.tag, self.name)
    }

    /// Whether there is a row under `key`.
    pub fn has(&self, r: &dyn Read, key: impl Key) -> bool {
        r.get(&self.key(key)).is_some()
    }

    /// Visits rows whose key begins with `prefix` and is above `after`; the callback gets the key behind the
    /// prefix.
    pub fn visit(&self, r: &dyn Read, prefix: impl Key, after: Option<&[u8]>, visit: &mut Visit<'_>) {
        let prefix = self.key(prefix);
        let mut from = prefix.clone();
        if let Some(after) = after {
            from.extend_from_slice(after);
            from.push(0); // the key right behind `after`
        }
        r.scan(&from, &end_of(&prefix), &mut |key, value| {
            visit(&key[prefix.len()..], value)
        });
    }

    /// Rows whose key begins with `prefix`, at most `limit`.
    pub fn list(&self, r: &dyn Read, prefix: impl Key, limit: usize) -> Vec<V> {
        self.page(r, prefix, None::<()>, limit)
    }

    /// Rows whose key begins with `prefix`, from the one after `after` on, at most `limit`.
    pub fn page(&self, r: &dyn Read, prefix: impl Key, after: Option<impl Key>, limit: usize) -> Vec<V> {
        let after = after.map(|after| bytes_of(&after));
        let mut rows = Vec::new();
        self.visit(r, prefix, after.as_deref(), &mut |_, value| {
            if rows.len() >= limit {
                return ControlFlow::Break(());
            }
            rows.push(self.decode(value));
            ControlFlow::Continue(())
        });
        rows
    }

    /// Rows with keys from `first` to `last`, both included, at most `limit`.
    pub fn between(&self, r: &dyn Read, first: impl Key, last: impl Key, limit: usize) -> Vec<V> {
        let mut rows = Vec::new();
        r.scan(&self.key(first), &end_of(&self.key(last)), &mut |_, value| {
            if rows.len() >= limit {
                return ControlFlow::Break(());
            }
            rows.push(self.decode(value));
            ControlFlow::Continue(())
        });
        rows
    }

    /// Rows whose key is an id with a text form that begins with `prefix`, at most `limit`.
    pub(crate) fn by_id_prefix(&self, r: &dyn Read, prefix: &str, limit: usize) -> Vec<V> {
        Id::prefix_range(prefix).map_or_else(Vec::new, |(first, last)| self.between(r, first, last, limit))
    }

    /// What follows `prefix` in the keys that begin with it, at most `limit`.
    pub fn suffixes(&self, r: &dyn Read, prefix: impl Key, limit: usize) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        self.visit(r, prefix, None, &mut |key, _| {
            if found.len() >= limit {
                return ControlFlow::Break(());
            }
            found.push(key.to_vec());
            ControlFlow::Continue(())
        });
        found
    }

    /// The ids that follow `prefix` in the keys, from the one after `after` on, at most `limit`.
    pub fn ids(&self, r: &dyn Read, prefix: impl Key, after: Option<Id>, limit: usize) -> Vec<Id> {
        let after = after.map(Id::to_bytes);
        let mut found = Vec::new();
        self.visit(
            r,
            prefix,
            after.as_ref().map(|bytes| bytes.as_slice()),
            &mut |key, _| {
                if found.len() >= limit {
                    return ControlFlow::Break(());
                }
                found.extend(Id::from_slice(key));
                ControlFlow::Continue(())
            },
        );
        found
    }
}

fn bytes_of(key: &impl Key) -> Vec<u8> {
    let mut out = Vec::new();
    key.write(&mut out);
    out
}
