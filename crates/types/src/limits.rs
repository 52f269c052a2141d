//! All limits of the state machine, with compile-time checks of the relations between them.
//!
//! Times are in milliseconds and sizes in bytes, unless the name says otherwise. Replicas that disagree on a limit
//! diverge, so changing one needs a new feature level.

pub mod deployments;
pub mod rollouts;
pub mod saved_data;

/// One second in milliseconds.
pub const SECOND: u64 = 1_000;
/// One minute in milliseconds.
pub const MINUTE: u64 = 60 * SECOND;
/// One hour in milliseconds.
pub const HOUR: u64 = 60 * MINUTE;
/// One day in milliseconds.
pub const DAY: u64 = 24 * HOUR;

/// The highest feature level that this binary supports. It must not serve a cluster at a higher level.
pub const FEATURE_LEVEL: u32 = 7;
/// The highest feature level of a release. What apply writes at this level or below must never change.
pub const RELEASED_FEATURE_LEVEL: u32 = 7;
/// The feature level of every new cluster, whichever binary bootstraps it. Lower levels were never released, and this
/// binary must not serve them.
pub const FIRST_FEATURE_LEVEL: u32 = 3;

/// The maximum size of an encoded command, including its actor and request id.
pub const ENVELOPE_MAX: usize = 1024 * 1024;

/// How long a request's reply is stored for deduplication.
pub const DEDUP_WINDOW: u64 = HOUR;
/// The maximum number of replies stored for deduplication: for operators, and as many for all other actors.
pub const DEDUP_MAX: u64 = 65_536;
/// The maximum number of stored replies per actor.
pub const DEDUP_PER_ACTOR: u64 = 16_384;
/// The replies at which a node's own record is full, so that most of them move to the shared tables.
pub const DEDUP_RECENT: usize = 20;
/// The maximum number of stored replies that one entry evicts.
pub const DEDUP_EVICT: usize = 4;
/// How far the time in a request id may be ahead of the state's clock.
pub const REQUEST_AHEAD_MAX: u64 = DAY;

/// The default limit on routine journal rows. Below feature level 5, it limits the rows of all classes together.
pub const JOURNAL_ROWS: u64 = 200_000;
/// How long journal rows are kept by default: one year, plus time to audit that year.
pub const JOURNAL_AGE: u64 = 400 * DAY;
/// The allowed range of the journal's maximum age. The minimum stops an admin from erasing recent actions.
pub const JOURNAL_AGE_RANGE: std::ops::RangeInclusive<u64> = DAY..=3_660 * DAY;
/// The default row limit of each high-volume audit class: enough for the certificate renewals of 300 nodes over
/// [`JOURNAL_AGE`].
pub const JOURNAL_AUTOMATIC_ROWS: u64 = 500_000;
/// The allowed range of a journal row limit. One entry can write about a thousand rows.
pub const JOURNAL_ROWS_RANGE: std::ops::RangeInclusive<u64> = 1_000..=50_000_000;
/// The extra journal rows that one log entry may scan when trimming a class. Scanning them takes a few milliseconds.
pub const JOURNAL_SCAN: usize = 4_096;
/// How many rows about denied calls one replica writes in a minute.
pub const DENIAL_ROWS: usize = 20;
/// The number of extra rows that trimming removes, so that the next entries need not trim.
pub const JOURNAL_TRIM: u64 = 64;
/// How many details a row may have.
pub const DETAILS: usize = 16;
/// The maximum length of a journal row's actor, subject or detail value; longer ones are truncated.
pub const DETAIL_VALUE: usize = 512;
/// The most devices that one journal row lists. The lists are not truncated, and the row stays below 8 KiB.
pub const ROW_DEVICES: usize = 50;
/// Longest argument of a refusal; longer ones are cut.
pub const REJECT_ARG: usize = 256;

/// Longest name of a node, device, label or platform.
pub const NAME_MAX: usize = 128;
/// Longest name of an operator, a replica or a capability.
pub const SHORT_NAME_MAX: usize = 63;
/// Longest reason, address or error code.
pub const REASON_MAX: usize = 512;
/// Longest error message of a node.
pub const ERROR_MESSAGE_MAX: usize = 4_096;
/// Largest certificate or CSR.
pub const CERTIFICATE_MAX: usize = 16 * 1024;
/// Largest sealed blob.
pub const SEALED_MAX: usize = 8 * 1024;

/// The maximum number of replicas that are not removed.
pub const REPLICAS: usize = 32;
/// The maximum number of replicas over a cluster's lifetime.
pub const REPLICAS_EVER: u64 = 1_024;
/// The maximum number of schedules in a cluster.
pub const SCHEDULES: usize = 10_000;
/// The maximum size of a schedule's spec, including its input. Each occurrence rewrites it.
pub const SCHEDULE_SPEC: usize = 16 * 1024;
/// The maximum number of schedules that one entry fires.
pub const FIRE_BATCH: usize = 64;
/// The number of recent occurrences kept in a schedule's history.
pub const OCCURRENCES_KEPT: usize = 16;
/// The maximum number of waiting occurrences per schedule.
pub const OCCURRENCES_WAITING: usize = 100;
/// The number of ranges of skipped occurrences that a schedule keeps for backfills.
pub const OCCURRENCE_GAPS: usize = 128;
/// The delay after which an occurrence counts as overdue.
pub const OCCURRENCE_OVERDUE: u64 = MINUTE;
/// The minimum `start_within` of a schedule, so that a leader election cannot cause an occurrence to be skipped.
pub const OCCURRENCE_WITHIN_MIN: u64 = 10_000;
/// The maximum number of model providers. Each call reads all providers, projects and budgets.
pub const PROVIDERS: usize = 64;
/// The maximum number of models per provider.
pub const PROVIDER_MODELS: usize = 64;
/// The maximum number of entries in each list of a provider's settings.
pub const PROVIDER_SETTINGS: usize = 16;
/// The maximum length of a model's name.
pub const MODEL_NAME: usize = 128;
/// The total size of all memory items. Replicas hold an index of them in memory.
pub const MEMORY_BYTES: u64 = 256 * 1024 * 1024;
/// The maximum number of projects.
pub const PROJECTS: usize = 128;
/// The maximum number of members per project.
pub const PROJECT_MEMBERS: usize = 128;
/// The maximum number of budgets.
pub const BUDGETS: usize = 256;
/// The number of windows in a budget's history: an hour of minutes, or two months of days.
pub const BUDGET_WINDOWS: usize = 60;
/// How long a model call may go without an update before it is charged its full reservation.
pub const RESERVATION_TTL: u64 = MINUTE;
/// The maximum number of stored tasks.
pub const TASKS: u64 = 10_000;
/// The maximum number of unfinished tasks.
pub const TASKS_OPEN: usize = 256;
/// The maximum number of tools per task.
pub const TASK_TOOLS: usize = 32;
/// The maximum timeout of a task. Its grants must be able to last until its deadline.
pub const TASK_TIMEOUT_MAX: u64 = GRANT_TTL_MAX;
/// The maximum number of entries in a task's step history (tape).
pub const TAPE_ENTRIES: u32 = 1_000;
/// The maximum size of a tape entry's text, and of a task's spec.
pub const TAPE_TEXT: usize = 64 * 1024;
/// The maximum size of a task's step history (tape). It exceeds the context size of most models.
pub const TAPE_BYTES: u64 = 1024 * 1024;
/// The total size of all tapes above which a new task evicts finished ones.
pub const TAPES_BYTES: u64 = 256 * TAPE_BYTES;
/// The allowed range of the interval between scheduled backups.
pub const BACKUP_EVERY: std::ops::RangeInclusive<u64> = MINUTE..=366 * DAY;
/// The maximum length of a backup's location, and of its failure message.
pub const BACKUP_TEXT_MAX: usize = 1_024;
/// The maximum size of the CA certificates trusted for the backup store: room for about 15.
pub const BACKUP_CA_MAX: usize = 32 * 1_024;
/// The maximum number of stored join tokens, including used and expired ones.
pub const JOIN_TOKENS: usize = 32;
/// The default lifetime of a join token.
pub const JOIN_TOKEN_TTL: u64 = HOUR;
/// The maximum lifetime of a join token.
pub const JOIN_TOKEN_TTL_MAX: u64 = DAY;
/// The minimum lifetime of a join token.
pub const JOIN_TOKEN_TTL_MIN: u64 = 30 * SECOND;

/// The percentage of a pool that one operator may use, after subtracting the other operators' usage. It is high because
/// one operator often runs a whole fleet.
pub const SHARE_PERCENT: u32 = 75;
/// The percentage of a pool that an admin may use, after subtracting the other operators' usage.
pub const ADMIN_SHARE_PERCENT: u32 = 90;
/// The percentage of each pool that is reserved for admins.
pub const ADMIN_RESERVE_PERCENT: u32 = 5;
/// The maximum number of principals with their own limits. Each new job and run reads all of them.
pub const PRINCIPAL_LIMITS: usize = 256;
/// The maximum count of a rate limit. It keeps the interval between events at one microsecond or more.
pub const RATE_COUNT_MAX: u32 = 1_000_000;

/// The maximum number of operators, including removed ones. From feature level 5, this applies separately to
/// certificate operators and company sign-in users.
pub const OPERATORS: usize = 1_000;
/// The maximum number of people removed with `ForgetOperator`. At the limit, that command is rejected.
pub const FORGOTTEN: usize = 100_000;
/// The maximum number of API tokens per operator, and separately of browser sessions. From feature level 5, those that
/// the operator's tokens create have a second quota of this size.
pub const TOKENS: usize = 100;
/// The maximum size of a list of rights, so that a journal row can hold it.
pub const ALLOW_LIST_BYTES: usize = DETAIL_VALUE;
/// The rights that a token uses are recorded only if it lives longer than this, which is the default lifetime.
pub const BRIEF_TOKEN_TTL: u64 = HOUR;
/// The most former owners that a transferred record remembers. It keeps the first ones, which include its author.
pub const FORMER_OWNERS: usize = 16;
/// How far ahead an operator's expiry may be.
pub const OPERATOR_EXPIRY_MAX: u64 = 3_660 * DAY;
/// How long before an operator's expiry the cluster warns.
pub const OPERATOR_EXPIRY_NOTICE: u64 = 7 * DAY;
/// The maximum number of claims to which a pipeline is bound.
pub const PIPELINE_CLAIMS: usize = 16;
/// The maximum size of the CA certificates of a pipeline's issuer. Every call of the pipeline reads them.
pub const ISSUER_CA_BYTES: usize = 8 * 1024;
/// The default lifetime of a pipeline's token.
pub const PIPELINE_TOKEN_TTL: u64 = 15 * MINUTE;
/// The maximum lifetime of a pipeline's token: longer than hosted runners let a job run.
pub const PIPELINE_TOKEN_TTL_MAX: u64 = 12 * HOUR;
/// The maximum remaining validity of an ID token, which is how long the cluster must remember that it was used.
pub const ID_TOKEN_VALIDITY_MAX: u64 = DAY;
/// The maximum number of used ID tokens of one pipeline that are still valid.
pub const ID_TOKENS: usize = 1_000;
/// The maximum length of a chain of tokens and sessions, which is the most that one operator can have in total.
pub const TOKEN_CHAIN: usize = 4 * TOKENS;
/// The minimum lifetime of a token.
pub const TOKEN_TTL_MIN: u64 = SECOND;
/// The maximum lifetime of a token.
pub const TOKEN_TTL_MAX: u64 = 366 * DAY;
/// The lifetime of a sign-in secret. It is short, so that a link left in a terminal soon becomes useless.
pub const SIGN_IN_TTL: u64 = 60 * SECOND;
/// The maximum lifetime of a browser session.
pub const BROWSER_SESSION_TTL_MAX: u64 = 30 * DAY;
/// The maximum number of stopped records that a reply lists; the rest are only counted. Replies are stored for retries.
pub const STOPPED_LISTED: usize = 1_000;
/// The maximum size of an access policy.
pub const POLICY_TEXT: usize = 64 * 1024;
/// The number of access policy versions that are kept.
pub const POLICY_VERSIONS: u64 = 100;
/// The maximum number of stored policy permits (33 bytes each). Evicting one delays a run until the leader re-adds it.
pub const PERMITS: u64 = 131_072;
/// The maximum number of workers in one `Permit` command, so that their ids fit in one journal detail.
pub const PERMIT_BATCH: usize = 16;
/// The maximum number of stored certificates per device or operator.
pub const CERTIFICATES: usize = 8;
/// The maximum number of devices, including revoked ones.
pub const DEVICES: u64 = 2_000_000;
/// The maximum number of banned devices. Bans are never evicted, so at the limit no more devices can be removed.
pub const BANS: u64 = 100_000;
/// How many previously removed devices have their expired certificates deleted each time a device is removed.
pub const BANS_SWEPT: usize = 4;
/// The default time after certificate expiry within which a device may recover.
pub const RECOVERY_WINDOW: u64 = 30 * DAY;
/// The maximum recovery window that the policy may set.
pub const RECOVERY_WINDOW_MAX: u64 = 366 * DAY;
/// How far a renewal's counter may exceed the last accepted one. A node can be ahead after a restore, but without this
/// limit it could exhaust the counter's range.
pub const COUNTER_AHEAD: u64 = 1_000_000;
/// The default time within which a device should complete a certificate rotation.
pub const ROTATION_DEADLINE: u64 = DAY;
/// The minimum deadline of a certificate rotation.
pub const ROTATION_DEADLINE_MIN: u64 = SECOND;
/// The maximum deadline of a certificate rotation.
pub const ROTATION_DEADLINE_MAX: u64 = 30 * DAY;

/// The maximum number of open pairing codes.
pub const CODES_OPEN: usize = 20;
/// The maximum number of stored pairing codes, including closed ones.
pub const CODES: u64 = 512;
/// The minimum lifetime of a pairing code.
pub const CODE_TTL_MIN: u64 = 30 * SECOND;
/// The default lifetime of a pairing code.
pub const CODE_TTL: u64 = 10 * MINUTE;
/// The maximum lifetime of a pairing code.
pub const CODE_TTL_MAX: u64 = DAY;
/// The number of failed attempts that invalidate a pairing code.
pub const ATTEMPTS: u32 = 5;
/// How long a machine has to complete a pairing attempt.
pub const ATTEMPT_TTL: u64 = 2 * MINUTE;
/// The number of unsuccessful pairing attempts within [`FAILURE_WINDOW`] after which pairing is suspended.
pub const FAILURES: usize = 20;
/// The window in which failures are counted.
pub const FAILURE_WINDOW: u64 = 10 * MINUTE;
/// The maximum number of pending pairing requests.
pub const REQUESTS_PENDING: u64 = 256;
/// The maximum number of stored pairing requests, including decided ones.
pub const REQUESTS: u64 = 2_048;
/// How long a pairing request waits for an operator.
pub const REQUEST_TTL: u64 = DAY;

/// The maximum number of capabilities per node.
pub const CAPABILITIES: usize = 64;
/// The maximum number of labels that a node claims. Operators can set as many again.
pub const LABELS: usize = 32;
/// The maximum number of facts per node. It leaves room for facts that later agents add.
pub const FACTS: usize = 32;
/// The maximum size of the names and values of a node's facts, in bytes.
pub const FACTS_BYTES: usize = 2 * 1024;
/// How often a node may change its facts in a row: enough for a boot in which addresses appear one after another.
pub const FACTS_BURST: u64 = 4;
/// The time after which a node may change its facts once more.
pub const FACTS_INTERVAL: u64 = 15 * MINUTE;
/// The maximum number of versions of all bundles in the cluster. The record of each has at most 20 KiB.
pub const BUNDLE_VERSIONS: u64 = 2_000;
/// The maximum number of receivers of notifications. The leader reads the journal once for each.
pub const RECEIVERS: u64 = 32;
/// The maximum number of bundles that a node reports, besides its other facts.
pub const BUNDLE_FACTS: usize = 64;
/// The maximum size of the facts that describe the states of a node's bundles, in bytes.
pub const STATE_FACTS_BYTES: usize = 16 * 1024;
/// How often a node may report a change of its bundles in a row: enough to install all of them on a new machine.
pub const BUNDLE_FACTS_BURST: u64 = 64;
/// The time after which a node may report a change of its bundles once more.
pub const BUNDLE_FACTS_INTERVAL: u64 = MINUTE;
/// The longest cause of a health check's state, in bytes. A node's checks count among its [`CAPABILITIES`].
pub const CHECK_CAUSE: usize = 200;
/// How often a node may report a change of its checks in a row: enough for the first result of each.
pub const CHECK_FACTS_BURST: u64 = 64;
/// The time after which a node may report a change of its checks once more.
pub const CHECK_FACTS_INTERVAL: u64 = MINUTE;
/// The maximum number of teams. Only admins create them.
pub const TEAMS: usize = 4_096;
/// The maximum number of silences of health checks. Every read of a node's health evaluates those of its checks.
pub const SILENCES: usize = 400;
/// One operator's share of [`SILENCES`].
pub const SILENCES_OF_OPERATOR: usize = 100;
/// The longest silence, so that a forgotten one ends.
pub const SILENCE_MAX: u64 = 90 * DAY;
/// The longest selector of a silence, in bytes. It fits into a journal row.
pub const SILENCE_SELECTOR: usize = DETAIL_VALUE;
/// The maximum number of ports of a node, of an approval and of the approval policy.
pub const PORTS: usize = 16;
/// The longest name of a port. The name becomes a label of a host name.
pub const PORT_NAME: usize = 30;
/// The maximum number of nodes that one approval of connections names. Each takes 20 bytes.
pub const ACCESS_NODES: usize = 500;
/// How long offline nodes get their turn in `node invoke -l` by default. A one-off command should not run days later.
pub const ONE_OFF_UNTIL: u64 = 10 * MINUTE;
/// Longest description of a capability.
pub const DESCRIPTION_MAX: usize = 256;
/// The maximum size of one input schema, as compact JSON.
pub const SCHEMA_MAX: usize = 8 * 1024;
/// The maximum size of the input schemas of one node, or of the worker policy: 4 KiB for each of [`CAPABILITIES`]. It
/// fits in one QUIC frame and one log entry.
pub const SCHEMAS_SHARE: usize = 256 * 1024;
/// The total size of distinct input schemas, plus [`SCHEMA_COST`] each, above which nodes can store no new ones.
pub const SCHEMAS_BYTES: u64 = 64 * 1024 * 1024;
/// The overhead of a stored input schema. It limits the number of very small ones.
pub const SCHEMA_COST: u64 = 64;
/// The maximum number of sessions that one entry detaches.
pub const DETACH_BATCH: usize = 256;
/// The maximum number of nodes that one entry moves to their next status.
pub const LAPSE_BATCH: usize = 256;
/// The default time that a node has to reconnect before it becomes offline. A node notices a lost session within 7 s,
/// and its reconnect backoff is at most 5 s.
pub const SUSPECT_FOR: u64 = 15 * SECOND;
/// The default time that a node may be offline before its status becomes `Gone`.
pub const LOST_AFTER: u64 = DAY;
/// The minimum `lost_after` that a node may request.
pub const LOST_AFTER_MIN: u64 = SECOND;
/// The maximum `lost_after` that a node may request, apart from [`NEVER`].
pub const LOST_AFTER_MAX: u64 = 366 * DAY;
/// The value that disables a timeout.
pub const NEVER: u64 = u64::MAX;

/// Deepest nesting of a JSON payload or result, because the parsers are recursive.
pub const JSON_DEPTH: usize = 64;
/// Largest payload or result of a dispatch.
pub const PAYLOAD: usize = 512 * 1024;
/// The maximum number of unfinished dispatches per device.
pub const OPEN_PER_DEVICE: u32 = 1_024;
/// The hard limit on dispatches assigned to one device. It bounds the work needed when the device reconnects.
pub const BOUND_PER_DEVICE: u32 = 256;
/// The head start of each priority class. A dispatch runs before one of the next lower class, unless that one is older
/// by more than this.
pub const PRIORITY_LEAD: u64 = 5 * MINUTE;
/// The maximum number of deliveries of one dispatch.
pub const DELIVERIES: u32 = 100;
/// The number of earlier attempts kept in a dispatch's record.
pub const ATTEMPTS_KEPT: usize = 16;
/// Longest message of an earlier attempt; longer ones are cut.
pub const ATTEMPT_MESSAGE: usize = 256;
/// The maximum retry backoff.
pub const BACKOFF_MAX: u64 = HOUR;
/// The maximum number of entries in a capability's `retry_on`.
pub const RETRY_ON: usize = 16;
/// The maximum size of the last output lines that are kept with a result.
pub const LOG_TAIL: usize = 4_096;
/// How long a node has to report the outcome of a cancelled dispatch.
pub const CANCEL_PATIENCE: u64 = MINUTE;
/// The maximum total size of unfinished dispatches: their payloads, plus [`DISPATCH_COST`] each.
pub const OPEN_BYTES: u64 = 512 * 1024 * 1024;
/// One device's share of [`OPEN_BYTES`], so that an offline node's queue cannot use up the space of all others.
pub const OPEN_BYTES_PER_DEVICE: u64 = OPEN_BYTES / 8;
/// A fixed size that is charged per dispatch in addition to its payload, so that empty dispatches are limited too.
pub const DISPATCH_COST: u64 = 1024;
/// The maximum number of finished dispatches that are kept.
pub const FINISHED: u64 = 10_000;
/// The maximum total payload and result bytes of finished dispatches that are kept.
pub const FINISHED_BYTES: u64 = 256 * 1024 * 1024;
/// The default timeout of a dispatch.
pub const DEADLINE: u64 = 30 * SECOND;
/// The maximum timeout of a dispatch.
pub const DEADLINE_MAX: u64 = DAY;
/// The maximum number of ids in one `Expire` command.
pub const EXPIRE_BATCH: usize = 256;

/// The maximum number of stored root CAs, including retired ones.
pub const ROOTS: usize = 8;
/// The maximum stored intermediate CAs per replica: the active one, and those whose certificates are still valid.
pub const AUTHORITIES: usize = 8;
/// How far a replica may exceed [`AUTHORITIES`] to replace an intermediate CA that it cannot sign with.
pub const SPARE_AUTHORITIES: usize = 8;
/// The maximum number of devices, or of operators, in one trust bundle acknowledgement.
pub const ACK_BATCH: usize = 256;
/// The maximum number of certificates in one CRL. If there are more, those that expire last are listed.
pub const CRL_ENTRIES: usize = 8_192;
/// The maximum size of a signed CRL: [`CRL_ENTRIES`] entries of 48 bytes, plus overhead.
pub const CRL_MAX: usize = 512 * 1024;

/// The hard limit on the number of workers, whatever the policy says.
pub const WORKERS: u64 = 10_000;
/// The hard limit on slots per worker, whatever the policy says.
pub const SLOTS_PER_WORKER: u32 = 64;
/// How long an attestation challenge stays open.
pub const CHALLENGE_TTL: u64 = 2 * MINUTE;
/// How far a statement, egress binding or quote may be dated ahead of the state machine's clock.
pub const ISSUED_AHEAD: u64 = 30 * SECOND;
/// The default maximum lifetime of an attestation statement.
pub const ATTESTATION_LIFE: u64 = DAY;
/// The highest statement lifetime that the policy may allow.
pub const ATTESTATION_LIFE_MAX: u64 = 30 * DAY;
/// The maximum size of an attestation statement.
pub const STATEMENT_MAX: usize = 32 * 1024;
/// Largest public key or signature.
pub const KEY_MAX: usize = 256;
/// The maximum number of entries in each list of the worker policy (digests, keys or tools).
pub const POLICY_ENTRIES: usize = 256;
/// The maximum number of authorities that the worker policy may trust to endorse one tool.
pub const AUTHORITIES_PER_TOOL: usize = 16;
/// The default time that a worker may be without a session before it is declared lost.
pub const HEARTBEAT_TIMEOUT: u64 = 15 * SECOND;
/// The minimum heartbeat timeout that the policy may set.
pub const HEARTBEAT_TIMEOUT_MIN: u64 = SECOND;
/// The maximum heartbeat timeout that the policy may set.
pub const HEARTBEAT_TIMEOUT_MAX: u64 = DAY;
/// The default time that a drain lets running leases continue.
pub const DRAIN: u64 = HOUR;
/// The maximum deadline of a drain.
pub const DRAIN_MAX: u64 = 7 * DAY;
/// The default time that a worker must be offline before it may be deleted.
pub const REAP_AFTER: u64 = DAY;
/// The maximum number of attestations that one log entry rechecks. Each may need two signature checks of 0.25 ms.
pub const RECHECK_BATCH: usize = 64;
/// The maximum number of leases without a cleanup report per worker. Beyond this, the worker is marked as failed.
pub const UNCLEAN: usize = 128;

/// The default TTL of a lease: how long it lasts without a renewal.
pub const LEASE_TTL: u64 = 30 * SECOND;
/// The minimum TTL of a lease.
pub const LEASE_TTL_MIN: u64 = SECOND;
/// The maximum TTL of a lease, whatever the policy says.
pub const LEASE_TTL_MAX: u64 = HOUR;
/// The maximum number of lease renewals in one entry.
pub const RENEW_BATCH: usize = 1_024;
/// The maximum number of leases that a worker may report when it reconciles.
pub const LEASES_HELD: usize = 256;
/// The default timeout of a run.
pub const RUN_TIMEOUT: u64 = 10 * MINUTE;
/// The maximum timeout of a run.
pub const RUN_TIMEOUT_MAX: u64 = 7 * DAY;
/// The default number of attempts of an idempotent run.
pub const RUN_ATTEMPTS: u32 = 3;
/// The maximum number of attempts of a run.
pub const RUN_ATTEMPTS_MAX: u32 = 16;
/// The maximum size of a run's parameters.
pub const RUN_PARAMS: usize = 256 * 1024;
/// Largest result of a run.
pub const RUN_RESULT: usize = 256 * 1024;
/// The maximum number of files in a manifest.
pub const MANIFEST: usize = 64;
/// Longest path of a manifest or scope.
pub const PATH_MAX: usize = 255;
/// The maximum number of writable paths, and of read-only paths, in a scope.
pub const SCOPE_PATHS: usize = 32;
/// The size of the chunks in which files are uploaded; the last chunk may be smaller.
pub const ARTIFACT_CHUNK: usize = 256 * 1024;
/// The largest file of a run that is stored in the log. From feature level 5, a larger one is a blob.
pub const ARTIFACT_MAX: u64 = 4 * 1024 * 1024;
/// The maximum total size of a run's stored inputs, and separately of its outputs.
pub const ARTIFACTS_OF_RUN: u64 = 8 * 1024 * 1024;
/// Whether a run's files, given as digests and sizes, exceed [`ARTIFACT_MAX`] or [`ARTIFACTS_OF_RUN`].
pub fn exceed_the_log<D: Ord>(files: impl Iterator<Item = (D, u64)>) -> bool {
    let distinct: std::collections::BTreeMap<D, u64> = files.collect();
    distinct.values().any(|size| *size > ARTIFACT_MAX) || distinct.values().sum::<u64>() > ARTIFACTS_OF_RUN
}
/// The maximum total size of all stored files. Finished runs are deleted to make room.
pub const ARTIFACT_BYTES: u64 = 256 * 1024 * 1024;
/// The maximum number of unfinished runs.
pub const RUNS_OPEN: u64 = 50_000;
/// The maximum number of finished runs that are kept.
pub const RUNS_ENDED: u64 = 10_000;
/// The maximum total size of unfinished runs, excluding their files.
pub const RUNS_OPEN_BYTES: u64 = 512 * 1024 * 1024;
/// The maximum total size of the finished runs that are kept, excluding their files.
pub const RUNS_ENDED_BYTES: u64 = 256 * 1024 * 1024;
/// The part of [`ARTIFACT_BYTES`] that input files may use. The rest is reserved for outputs, so that runs can finish.
pub const INPUT_BYTES: u64 = ARTIFACT_BYTES / 2;
/// The maximum number of candidates that one search for a worker or a run examines.
pub const SELECTION: usize = 64;
/// The maximum number of workers examined for a run that requires labels. It is high because most may not match.
pub const SELECTION_LABELS: usize = 1_024;
/// The maximum number of usage figures that a worker reports for a run, and below feature level 5 of sandbox features.
pub const RUN_USAGE: usize = 16;
/// The maximum number of sandbox features that a worker reports for a run, from feature level 5.
pub const RUN_SANDBOX: usize = 32;

/// The maximum number of pending approvals, not counting pairings.
pub const APPROVALS_PENDING: u64 = 4_096;
/// The maximum number of stored approvals, and separately of grants, including closed ones.
pub const APPROVALS: u64 = 16_384;
/// The maximum number of closed approvals, and of grants, that one entry deletes.
pub const APPROVALS_FORGET: usize = 4;
/// The maximum pending or active grants per operator. This bounds the work of the entry that removes the operator.
pub const GRANTS_LIVE: usize = 1_024;
/// The maximum number of reusable (standing) approvals per operator. It bounds the work of removing the operator.
pub const STANDING: usize = 64;
/// The default time that a grant's approval waits for a decision.
pub const APPROVAL_TIMEOUT: u64 = HOUR;
/// The default lifetime of a grant.
pub const GRANT_TTL: u64 = HOUR;
/// The maximum lifetime of a grant or a standing decision.
pub const GRANT_TTL_MAX: u64 = 7 * DAY;
/// The minimum approval timeout that the policy may set.
pub const APPROVAL_TIMEOUT_MIN: u64 = SECOND;
/// The default time for which an approval may be reused for later requests.
pub const TIMEBOX: u64 = HOUR;
/// The maximum time for which an approval may be reused for later requests, under the default policy.
pub const TIMEBOX_MAX: u64 = DAY;
/// The maximum length of an approval's summary.
pub const SUMMARY_MAX: usize = 2_048;
/// The maximum size of a run that stays stored after its approval is decided. Such runs total at most 64 MiB.
pub const APPROVAL_RUN_SMALL: u64 = 4 * 1024;
/// The maximum total size of large runs that await approval. Each is deleted when its approval is decided.
pub const APPROVAL_RUNS_BYTES: u64 = 64 * 1024 * 1024;
/// One operator's share of [`APPROVAL_RUNS_BYTES`]: about 30 runs of the largest size.
pub const APPROVAL_RUNS_SHARE: u64 = APPROVAL_RUNS_BYTES / 8;

/// The maximum number of secrets in the vault. One response lists them all.
pub const SECRETS: usize = 1_000;
/// The maximum number of secrets per tool. Kept small because a person reads them in each approval.
pub const SECRETS_PER_TOOL: usize = 8;
/// The number of versions that are kept per secret.
pub const SECRET_VERSIONS: usize = 10;
/// The maximum size of a secret's value, which must fit in [`SEALED_MAX`] when sealed.
pub const SECRET_VALUE: usize = 8_000;
/// The maximum number of hosts per secret.
pub const SECRET_HOSTS: usize = 8;
/// The maximum length of a secret's host name, as in DNS.
pub const SECRET_HOST: usize = 253;
/// The maximum number of tools per secret.
pub const SECRET_TOOLS: usize = 16;
/// The maximum length of a secret's header template.
pub const SECRET_TEMPLATE: usize = 256;
/// The number of old KEKs that are kept, to decrypt data that arrives after a key rotation.
pub const KEK_PREDECESSORS: usize = 32;
/// The maximum number of blobs that one log entry re-encrypts. A full batch fits in [`ENVELOPE_MAX`].
pub const RESEAL_BATCH: usize = 100;

/// The default page size of a list.
pub const PAGE: usize = 500;
/// The maximum page size of a list.
pub const PAGE_MAX: usize = 1_000;

const _: () = {
    assert!(FIRST_FEATURE_LEVEL <= RELEASED_FEATURE_LEVEL && RELEASED_FEATURE_LEVEL <= FEATURE_LEVEL);
    // A stored reply must be kept for longer than any delay that a client may be told to wait before retrying.
    assert!(DEDUP_WINDOW >= 2 * FAILURE_WINDOW);
    assert!(DEDUP_PER_ACTOR < DEDUP_MAX);
    // Eviction must be faster than insertion, or the table grows without bound.
    assert!(DEDUP_EVICT > 1);
    assert!(CODE_TTL_MIN < CODE_TTL && CODE_TTL < CODE_TTL_MAX);
    assert!(TOKEN_TTL_MIN < TOKEN_TTL_MAX);
    assert!(JOIN_TOKEN_TTL_MIN < JOIN_TOKEN_TTL && JOIN_TOKEN_TTL < JOIN_TOKEN_TTL_MAX);
    // Each removal must clean up more devices than it adds.
    assert!(BANS_SWEPT > 1);
    assert!((ATTEMPTS as usize) < FAILURES);
    assert!(ATTEMPT_TTL < FAILURE_WINDOW);
    assert!((CODES_OPEN as u64) < CODES);
    assert!(REQUESTS_PENDING < REQUESTS);
    // Pruning must be faster than insertion, and pending approvals must leave room for decided ones.
    assert!(APPROVALS_FORGET > 1 && APPROVALS_PENDING + REQUESTS_PENDING < APPROVALS);
    assert!(APPROVAL_TIMEOUT_MIN < APPROVAL_TIMEOUT && APPROVAL_TIMEOUT <= GRANT_TTL_MAX);
    assert!(TIMEBOX < TIMEBOX_MAX && TIMEBOX_MAX <= GRANT_TTL_MAX);
    // A payload with everything around it must fit one entry, and a full node list one message.
    assert!(PAYLOAD + LOG_TAIL + 64 * 1024 <= ENVELOPE_MAX);
    assert!(BOUND_PER_DEVICE <= OPEN_PER_DEVICE);
    assert!(CANCEL_PATIENCE < DEADLINE_MAX && BACKOFF_MAX < DEADLINE_MAX);
    assert!(DEADLINE < DEADLINE_MAX);
    assert!(SUSPECT_FOR < LOST_AFTER);
    assert!(LOST_AFTER_MIN < LOST_AFTER && LOST_AFTER < LOST_AFTER_MAX && LOST_AFTER_MAX < NEVER);
    assert!(PAGE < PAGE_MAX);
    assert!(SCHEMA_MAX <= SCHEMAS_SHARE && SCHEMAS_SHARE <= PAYLOAD);
    assert!(LEASE_TTL_MIN < LEASE_TTL && LEASE_TTL < LEASE_TTL_MAX && LEASE_TTL_MAX <= RUN_TIMEOUT_MAX);
    assert!(HEARTBEAT_TIMEOUT_MIN < HEARTBEAT_TIMEOUT && HEARTBEAT_TIMEOUT < HEARTBEAT_TIMEOUT_MAX);
    assert!(ATTESTATION_LIFE < ATTESTATION_LIFE_MAX);
    assert!(ARTIFACT_MAX <= ARTIFACTS_OF_RUN && ARTIFACTS_OF_RUN <= INPUT_BYTES);
    assert!(ARTIFACT_CHUNK + 64 * 1024 <= ENVELOPE_MAX && SELECTION < SELECTION_LABELS);
    assert!(RUN_ATTEMPTS <= RUN_ATTEMPTS_MAX && LEASE_TTL_MAX <= RUN_TIMEOUT_MAX);
    assert!(
        RUN_PARAMS + 64 * PATH_MAX * 4 <= ENVELOPE_MAX && RUN_RESULT + LOG_TAIL + 128 * 1024 <= ENVELOPE_MAX
    );
    assert!((SLOTS_PER_WORKER as usize) < LEASES_HELD);
    assert!(CRL_MAX + 1024 <= ENVELOPE_MAX && CRL_ENTRIES * 48 < CRL_MAX);
    // Room for both roots of a rotation, plus a retired root that can be evicted.
    assert!(ROOTS > 2);
    assert!(RECOVERY_WINDOW < RECOVERY_WINDOW_MAX);
    assert!(ROTATION_DEADLINE_MIN < ROTATION_DEADLINE && ROTATION_DEADLINE < ROTATION_DEADLINE_MAX);
    assert!((OPEN_PER_DEVICE as usize) * 16 <= ENVELOPE_MAX);
};
