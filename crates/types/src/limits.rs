//! Every bound of the state in one place, with the relations that must hold between them checked at compile
//! time.
//!
//! Times are milliseconds, sizes bytes, unless a name says otherwise. A limit is part of the state machine:
//! replicas that disagree on one diverge, so a change needs a new feature level.

/// One second in milliseconds.
pub const SECOND: u64 = 1_000;
/// One minute in milliseconds.
pub const MINUTE: u64 = 60 * SECOND;
/// One hour in milliseconds.
pub const HOUR: u64 = 60 * MINUTE;
/// One day in milliseconds.
pub const DAY: u64 = 24 * HOUR;

/// The feature level that this binary understands; a cluster of a higher one must not be served by it.
pub const FEATURE_LEVEL: u32 = 5;
/// The level at which every cluster is born, whatever binary applies its first entry. Those below were never released:
/// their rules are gone, and a cluster of one of them must not be served either.
pub const FIRST_FEATURE_LEVEL: u32 = 3;

/// Largest encoded envelope.
pub const ENVELOPE_MAX: usize = 1024 * 1024;

/// How long a request id is remembered.
pub const DEDUP_WINDOW: u64 = HOUR;
/// How many requests are remembered in all.
pub const DEDUP_MAX: u64 = 65_536;
/// How many requests of one actor are remembered.
pub const DEDUP_PER_ACTOR: u64 = 16_384;
/// How many remembered requests one entry may forget.
pub const DEDUP_EVICT: usize = 4;
/// How far the time in a request id may be ahead of the state's clock.
pub const REQUEST_AHEAD_MAX: u64 = DAY;

/// How many routine journal rows are kept by default. Below level 5, how many rows of all classes.
pub const JOURNAL_ROWS: u64 = 200_000;
/// How long journal rows are kept by default: a year, and time for the audit of that year.
pub const JOURNAL_AGE: u64 = 400 * DAY;
/// What that age may be set to. The minimum keeps an admin from erasing what they have just done.
pub const JOURNAL_AGE_RANGE: std::ops::RangeInclusive<u64> = DAY..=3_660 * DAY;
/// How many rows are kept by default of each class of audit rows that machines write: the certificate renewals of 300
/// nodes in [`JOURNAL_AGE`].
pub const JOURNAL_AUTOMATIC_ROWS: u64 = 500_000;
/// What a number of journal rows may be set to. One entry can write about a thousand.
pub const JOURNAL_ROWS_RANGE: std::ops::RangeInclusive<u64> = 1_000..=50_000_000;
/// How many rows, beside as many as it adds, one entry reads to trim one class: a few milliseconds of apply.
pub const JOURNAL_SCAN: usize = 4_096;
/// How many rows about denied calls one replica writes in a minute.
pub const DENIAL_ROWS: usize = 20;
/// How many rows more than it adds an entry trims that finds too many.
pub const JOURNAL_TRIM: u64 = 64;
/// How many details a row may have.
pub const DETAILS: usize = 16;
/// Longest actor, subject, or value of a detail of a row; longer ones are cut.
pub const DETAIL_VALUE: usize = 512;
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

/// Replicas that are not removed.
pub const REPLICAS: usize = 32;
/// Replicas that ever were.
pub const REPLICAS_EVER: u64 = 1_024;
/// Schedules of a cluster.
pub const SCHEDULES: usize = 10_000;
/// Bytes of a schedule's spec with its input, which each slot writes again.
pub const SCHEDULE_SPEC: usize = 16 * 1024;
/// Schedules that one entry fires.
pub const FIRE_BATCH: usize = 64;
/// Slots that a schedule shows.
pub const OCCURRENCES_KEPT: usize = 16;
/// Slots that wait in one schedule.
pub const OCCURRENCES_WAITING: usize = 100;
/// Spans of skipped slots that a schedule keeps for a backfill.
pub const OCCURRENCE_GAPS: usize = 128;
/// A slot that is so late is overdue.
pub const OCCURRENCE_OVERDUE: u64 = MINUTE;
/// The least lateness that a schedule may allow: an election must cost no slot.
pub const OCCURRENCE_WITHIN_MIN: u64 = 10_000;
/// Providers of models. Each call reads all of them, and all projects and budgets.
pub const PROVIDERS: usize = 64;
/// Models of one provider.
pub const PROVIDER_MODELS: usize = 64;
/// Entries in each list of a provider's settings.
pub const PROVIDER_SETTINGS: usize = 16;
/// Bytes of a model's name.
pub const MODEL_NAME: usize = 128;
/// Projects.
pub const PROJECTS: usize = 128;
/// Members of one project.
pub const PROJECT_MEMBERS: usize = 128;
/// Budgets.
pub const BUDGETS: usize = 256;
/// A model call whose replica is silent for so long is charged as reserved.
pub const RESERVATION_TTL: u64 = MINUTE;
/// Tasks that are kept.
pub const TASKS: u64 = 10_000;
/// Tasks that have not ended.
pub const TASKS_OPEN: usize = 256;
/// Tools of one task.
pub const TASK_TOOLS: usize = 32;
/// The longest task, whose grants live until its deadline.
pub const TASK_TIMEOUT_MAX: u64 = GRANT_TTL_MAX;
/// Entries of one tape.
pub const TAPE_ENTRIES: u32 = 1_000;
/// Bytes of an entry's text, and of a task's spec.
pub const TAPE_TEXT: usize = 64 * 1024;
/// Bytes of one tape: more than most models read.
pub const TAPE_BYTES: u64 = 1024 * 1024;
/// Bytes of all tapes, above which a new task displaces ended ones.
pub const TAPES_BYTES: u64 = 256 * TAPE_BYTES;
/// Time between two scheduled backups.
pub const BACKUP_EVERY: std::ops::RangeInclusive<u64> = MINUTE..=366 * DAY;
/// Bytes of a backup's location, and of the cause of its failure.
pub const BACKUP_TEXT_MAX: usize = 1_024;
/// Bytes of the certificates that are trusted for the backup store: room for about 15.
pub const BACKUP_CA_MAX: usize = 32 * 1_024;
/// Join tokens kept, used and expired ones included.
pub const JOIN_TOKENS: usize = 32;
/// Life of a join token when none is asked for.
pub const JOIN_TOKEN_TTL: u64 = HOUR;
/// Longest life of a join token.
pub const JOIN_TOKEN_TTL_MAX: u64 = DAY;
/// Shortest life of a join token.
pub const JOIN_TOKEN_TTL_MIN: u64 = 30 * SECOND;

/// Percent that one operator may hold of what the other operators leave free of a pool. It is high because one
/// operator often drives a whole fleet.
pub const SHARE_PERCENT: u32 = 75;
/// The same for an admin.
pub const ADMIN_SHARE_PERCENT: u32 = 90;
/// Percent of each pool that only admins may use, however many other operators hold their shares.
pub const ADMIN_RESERVE_PERCENT: u32 = 5;
/// Principals that have a limit of their own. Each job and run reads all of them.
pub const PRINCIPAL_LIMITS: usize = 256;
/// Largest count of a rate: in a period of one second, each takes a whole microsecond.
pub const RATE_COUNT_MAX: u32 = 1_000_000;

/// Operators, removed ones included. From level 5 on: so many with certificates, and as many people of the company
/// sign-in.
pub const OPERATORS: usize = 1_000;
/// Forgotten people, who stay locked out. None is ever evicted: a full table refuses another.
pub const FORGOTTEN: usize = 100_000;
/// API tokens of one operator, and as many browser sessions. From level 5 on: as many again that its tokens made.
pub const TOKENS: usize = 100;
/// Longest chain of tokens and sessions that made each other: all that one operator can have.
pub const TOKEN_CHAIN: usize = 4 * TOKENS;
/// Shortest life of a token.
pub const TOKEN_TTL_MIN: u64 = SECOND;
/// Longest life of a token.
pub const TOKEN_TTL_MAX: u64 = 366 * DAY;
/// Life of a sign-in secret: a browser opens in that time, and a link in a terminal's scrollback is dead.
pub const SIGN_IN_TTL: u64 = 60 * SECOND;
/// Longest life of a browser session.
pub const BROWSER_SESSION_TTL_MAX: u64 = 30 * DAY;
/// Stopped records that a removal or revocation lists; it counts the rest. The reply is stored for retries.
pub const STOPPED_LISTED: usize = 1_000;
/// Bytes of an access policy.
pub const POLICY_TEXT: usize = 64 * 1024;
/// Versions of the access policy that are kept.
pub const POLICY_VERSIONS: u64 = 100;
/// Permits that are kept, of 33 bytes each. One that was evicted delays a run until the leader's next pass.
pub const PERMITS: u64 = 131_072;
/// Workers that one entry permits; their ids fit into one detail of its journal row.
pub const PERMIT_BATCH: usize = 16;
/// Certificates kept for one device or operator.
pub const CERTIFICATES: usize = 8;
/// Devices, revoked ones included.
pub const DEVICES: u64 = 2_000_000;
/// Removed devices whose id and keys stay refused. None is ever pushed out: a full table refuses another.
pub const BANS: u64 = 100_000;
/// Removed devices whose expired certificates one removal forgets.
pub const BANS_SWEPT: usize = 4;
/// How long after the end of its certificate a device may recover, unless the cluster's policy says otherwise.
pub const RECOVERY_WINDOW: u64 = 30 * DAY;
/// The longest that the policy may say.
pub const RECOVERY_WINDOW_MAX: u64 = 366 * DAY;
/// How far ahead of the last counter that was taken a renewal's may be. A node is ahead by what a restored cluster has
/// forgotten; who says more would leave no numbers for those who come after.
pub const COUNTER_AHEAD: u64 = 1_000_000;
/// Within which time a rotation should be in use when nothing is asked for.
pub const ROTATION_DEADLINE: u64 = DAY;
/// Shortest such time.
pub const ROTATION_DEADLINE_MIN: u64 = SECOND;
/// Longest such time.
pub const ROTATION_DEADLINE_MAX: u64 = 30 * DAY;

/// Codes that are open at one time.
pub const CODES_OPEN: usize = 20;
/// Codes kept, closed ones included.
pub const CODES: u64 = 512;
/// Shortest life of a code.
pub const CODE_TTL_MIN: u64 = 30 * SECOND;
/// Life of a code when none is asked for.
pub const CODE_TTL: u64 = 10 * MINUTE;
/// Longest life of a code.
pub const CODE_TTL_MAX: u64 = DAY;
/// Attempts that burn a code.
pub const ATTEMPTS: u32 = 5;
/// How long an attempt may be proved after it began.
pub const ATTEMPT_TTL: u64 = 2 * MINUTE;
/// Attempts without a right proof, within [`FAILURE_WINDOW`], that close pairing.
pub const FAILURES: usize = 20;
/// The window in which failures are counted.
pub const FAILURE_WINDOW: u64 = 10 * MINUTE;
/// Pairing requests that wait for an operator.
pub const REQUESTS_PENDING: u64 = 256;
/// Pairing requests kept, decided ones included.
pub const REQUESTS: u64 = 2_048;
/// How long a pairing request waits for an operator.
pub const REQUEST_TTL: u64 = DAY;

/// Capabilities of a node.
pub const CAPABILITIES: usize = 64;
/// Labels of a node.
pub const LABELS: usize = 32;
/// Longest description of a capability.
pub const DESCRIPTION_MAX: usize = 256;
/// Sessions that one entry may detach.
pub const DETACH_BATCH: usize = 256;
/// Nodes that one entry may move to their next status.
pub const LAPSE_BATCH: usize = 256;
/// How long a node whose session ended may take to come back before it is offline, when nothing else is asked for:
/// a lost session is noticed by the node within 7 s, and a pause before a new one is at most 5 s.
pub const SUSPECT_FOR: u64 = 15 * SECOND;
/// How long a node may be offline before it is gone, when nothing else is asked for.
pub const LOST_AFTER: u64 = DAY;
/// Shortest time that a node may ask for.
pub const LOST_AFTER_MIN: u64 = SECOND;
/// Longest time that a node may ask for, save [`NEVER`].
pub const LOST_AFTER_MAX: u64 = 366 * DAY;
/// Asks for no end of a time.
pub const NEVER: u64 = u64::MAX;

/// Largest payload or result of a dispatch.
pub const PAYLOAD: usize = 512 * 1024;
/// Dispatches of one device that have not ended.
pub const OPEN_PER_DEVICE: u32 = 1_024;
/// Dispatches that are with one device at a time, whatever it declares: what an attach may have to move.
pub const BOUND_PER_DEVICE: u32 = 256;
/// How far a class of priority goes before the one below it: a dispatch passes what is at most so much older.
pub const PRIORITY_LEAD: u64 = 5 * MINUTE;
/// Deliveries of one dispatch.
pub const DELIVERIES: u32 = 100;
/// Earlier attempts that a dispatch remembers.
pub const ATTEMPTS_KEPT: usize = 16;
/// Longest message of an earlier attempt; longer ones are cut.
pub const ATTEMPT_MESSAGE: usize = 256;
/// Longest wait before the next attempt.
pub const BACKOFF_MAX: u64 = HOUR;
/// Reasons that a capability may name for another attempt.
pub const RETRY_ON: usize = 16;
/// Last lines of a program that are kept with the result, in bytes.
pub const LOG_TAIL: usize = 4_096;
/// How long a node may take to say what became of a dispatch that was taken back.
pub const CANCEL_PATIENCE: u64 = MINUTE;
/// Bytes of all dispatches that have not ended: their payloads, and [`DISPATCH_COST`] for each.
pub const OPEN_BYTES: u64 = 512 * 1024 * 1024;
/// Of these, what the payloads of one device may have: a node that is away must not use up what all others need.
pub const OPEN_BYTES_PER_DEVICE: u64 = OPEN_BYTES / 8;
/// What a dispatch counts beside its payload, so that empty ones are bounded too.
pub const DISPATCH_COST: u64 = 1024;
/// Ended dispatches kept.
pub const FINISHED: u64 = 10_000;
/// Payload and result bytes of ended dispatches kept.
pub const FINISHED_BYTES: u64 = 256 * 1024 * 1024;
/// Deadline of a dispatch when none is asked for.
pub const DEADLINE: u64 = 30 * SECOND;
/// Longest deadline of a dispatch.
pub const DEADLINE_MAX: u64 = DAY;
/// Ids that one `Expire` may name.
pub const EXPIRE_BATCH: usize = 256;

/// Roots kept, retired ones included.
pub const ROOTS: usize = 8;
/// Authorities of one replica that are kept: the active one, and those whose certificates are good still.
pub const AUTHORITIES: usize = 8;
/// Devices, or operators, of which one entry may say that they hold a bundle.
pub const ACK_BATCH: usize = 256;
/// Certificates that one list of revoked ones holds; of more, those that end last.
pub const CRL_ENTRIES: usize = 8_192;
/// Largest signed list of revoked certificates: that many entries of 48 bytes, and what stands around them.
pub const CRL_MAX: usize = 512 * 1024;

/// Workers, whatever the policy says.
pub const WORKERS: u64 = 10_000;
/// Slots of one worker, whatever the policy says.
pub const SLOTS_PER_WORKER: u32 = 64;
/// How long a challenge is open.
pub const CHALLENGE_TTL: u64 = 2 * MINUTE;
/// How far ahead of the state's clock a statement, a binding or a quote may have been made.
pub const ISSUED_AHEAD: u64 = 30 * SECOND;
/// Longest life of a statement when the policy says nothing.
pub const ATTESTATION_LIFE: u64 = DAY;
/// The longest that the policy may say.
pub const ATTESTATION_LIFE_MAX: u64 = 30 * DAY;
/// Largest statement.
pub const STATEMENT_MAX: usize = 32 * 1024;
/// Largest public key or signature.
pub const KEY_MAX: usize = 256;
/// Digests of one kind, keys, or tools that the policy names.
pub const POLICY_ENTRIES: usize = 256;
/// Authorities of one tool.
pub const AUTHORITIES_PER_TOOL: usize = 16;
/// How long a worker's session may be away when the policy says nothing.
pub const HEARTBEAT_TIMEOUT: u64 = 15 * SECOND;
/// Shortest and longest that the policy may say.
pub const HEARTBEAT_TIMEOUT_MIN: u64 = SECOND;
/// See [`HEARTBEAT_TIMEOUT_MIN`].
pub const HEARTBEAT_TIMEOUT_MAX: u64 = DAY;
/// How long a drain lets what runs go on when nothing is asked for.
pub const DRAIN: u64 = HOUR;
/// Longest drain.
pub const DRAIN_MAX: u64 = 7 * DAY;
/// How long a worker must have been away before it may be forgotten, when nothing is asked for.
pub const REAP_AFTER: u64 = DAY;
/// Statements that one entry checks again: each may take two signatures, of a quarter of a millisecond each.
pub const RECHECK_BATCH: usize = 64;
/// Leases of which no cleanup was reported that one worker remembers; with more it is failed.
pub const UNCLEAN: usize = 128;

/// Time between two renewals that a lease survives when nothing is asked for.
pub const LEASE_TTL: u64 = 30 * SECOND;
/// The shortest.
pub const LEASE_TTL_MIN: u64 = SECOND;
/// The longest, whatever the policy says.
pub const LEASE_TTL_MAX: u64 = HOUR;
/// Renewals of one entry.
pub const RENEW_BATCH: usize = 1_024;
/// Leases that a worker may have something of.
pub const LEASES_HELD: usize = 256;
/// Deadline of a run when none is asked for.
pub const RUN_TIMEOUT: u64 = 10 * MINUTE;
/// The longest.
pub const RUN_TIMEOUT_MAX: u64 = 7 * DAY;
/// Attempts of an idempotent run when nothing is asked for.
pub const RUN_ATTEMPTS: u32 = 3;
/// The most.
pub const RUN_ATTEMPTS_MAX: u32 = 16;
/// Largest parameters of a run.
pub const RUN_PARAMS: usize = 256 * 1024;
/// Largest result of a run.
pub const RUN_RESULT: usize = 256 * 1024;
/// Files of a manifest.
pub const MANIFEST: usize = 64;
/// Longest path of a manifest or scope.
pub const PATH_MAX: usize = 255;
/// Paths of a scope, of each kind.
pub const SCOPE_PATHS: usize = 32;
/// Pieces that files arrive in; the last one is less.
pub const ARTIFACT_CHUNK: usize = 256 * 1024;
/// Largest file that is kept with a run.
pub const ARTIFACT_MAX: u64 = 4 * 1024 * 1024;
/// Bytes of all inputs, and of all outputs, of a run that are kept.
pub const ARTIFACTS_OF_RUN: u64 = 8 * 1024 * 1024;
/// Bytes of all files that are kept; ended runs are forgotten to make room.
pub const ARTIFACT_BYTES: u64 = 256 * 1024 * 1024;
/// Runs that have not ended.
pub const RUNS_OPEN: u64 = 50_000;
/// Ended runs kept.
pub const RUNS_ENDED: u64 = 10_000;
/// Bytes of runs that have not ended, beside their files.
pub const RUNS_OPEN_BYTES: u64 = 512 * 1024 * 1024;
/// Bytes of ended runs kept, beside their files.
pub const RUNS_ENDED_BYTES: u64 = 256 * 1024 * 1024;
/// Bytes of files of runs that have not ended which inputs may fill; the rest is for outputs, or no run could end.
pub const INPUT_BYTES: u64 = ARTIFACT_BYTES / 2;
/// Candidates that one search for a worker, or for a run, looks at.
pub const SELECTION: usize = 64;
/// Candidates that a search for the worker of a run with labels looks at: most may have others.
pub const SELECTION_LABELS: usize = 1_024;
/// Figures that a worker reports of what a run used, and words on what held it.
pub const RUN_USAGE: usize = 16;

/// Approvals that wait, beside those of pairings.
pub const APPROVALS_PENDING: u64 = 4_096;
/// Approvals, and grants, that are kept, decided ones included.
pub const APPROVALS: u64 = 16_384;
/// How many of them one entry may forget.
pub const APPROVALS_FORGET: usize = 4;
/// Grants of one operator that are pending or active: what the entry that removes the operator takes back.
pub const GRANTS_LIVE: usize = 1_024;
/// Decisions that stand for one operator; the same.
pub const STANDING: usize = 64;
/// How long an approval of a grant waits when the policy says nothing.
pub const APPROVAL_TIMEOUT: u64 = HOUR;
/// How long a grant may be used when nothing is asked for.
pub const GRANT_TTL: u64 = HOUR;
/// The longest, for grants and for decisions that cover more.
pub const GRANT_TTL_MAX: u64 = 7 * DAY;
/// The shortest time that the policy may let approvals wait.
pub const APPROVAL_TIMEOUT_MIN: u64 = SECOND;
/// How long a decision that covers more is good when nothing is asked for.
pub const TIMEBOX: u64 = HOUR;
/// The longest when the policy says nothing.
pub const TIMEBOX_MAX: u64 = DAY;
/// Longest summary of a prompt.
pub const SUMMARY_MAX: usize = 2_048;
/// A run up to this size is kept as long as its approval: 64 MiB for all approvals that are kept.
pub const APPROVAL_RUN_SMALL: u64 = 4 * 1024;
/// Bytes of larger runs that wait for approval. They are dropped at the decision.
pub const APPROVAL_RUNS_BYTES: u64 = 64 * 1024 * 1024;
/// One operator's share of them: about 30 runs of the largest size.
pub const APPROVAL_RUNS_SHARE: u64 = APPROVAL_RUNS_BYTES / 8;

/// Secrets in the vault; one answer lists them all.
pub const SECRETS: usize = 1_000;
/// Secrets of one tool: a person reads them in each approval.
pub const SECRETS_PER_TOOL: usize = 8;
/// Versions that are kept of a secret.
pub const SECRET_VERSIONS: usize = 10;
/// Bytes of a value, which has to fit [`SEALED_MAX`] when it is sealed.
pub const SECRET_VALUE: usize = 8_000;
/// Hosts of a secret.
pub const SECRET_HOSTS: usize = 8;
/// Bytes of a host's name, as in DNS.
pub const SECRET_HOST: usize = 253;
/// Tools of a secret.
pub const SECRET_TOOLS: usize = 16;
/// Bytes of a header's value around the secret.
pub const SECRET_TEMPLATE: usize = 256;
/// Replaced KEKs that are kept for blobs that arrive late.
pub const KEK_PREDECESSORS: usize = 32;
/// Blobs that one entry seals anew; that many of [`SEALED_MAX`] fit [`ENVELOPE_MAX`].
pub const RESEAL_BATCH: usize = 100;

/// Entries of a page when none is asked for.
pub const PAGE: usize = 500;
/// Most entries of a page.
pub const PAGE_MAX: usize = 1_000;

const _: () = {
    assert!(FIRST_FEATURE_LEVEL <= FEATURE_LEVEL);
    // A retry must find its answer for longer than any wait that can be asked for.
    assert!(DEDUP_WINDOW >= 2 * FAILURE_WINDOW);
    assert!(DEDUP_PER_ACTOR < DEDUP_MAX);
    // Forgetting must outrun remembering, or a table grows without bound.
    assert!(DEDUP_EVICT > 1);
    assert!(CODE_TTL_MIN < CODE_TTL && CODE_TTL < CODE_TTL_MAX);
    assert!(TOKEN_TTL_MIN < TOKEN_TTL_MAX);
    assert!(JOIN_TOKEN_TTL_MIN < JOIN_TOKEN_TTL && JOIN_TOKEN_TTL < JOIN_TOKEN_TTL_MAX);
    // Forgetting must outrun removing.
    assert!(BANS_SWEPT > 1);
    assert!((ATTEMPTS as usize) < FAILURES);
    assert!(ATTEMPT_TTL < FAILURE_WINDOW);
    assert!((CODES_OPEN as u64) < CODES);
    assert!(REQUESTS_PENDING < REQUESTS);
    // Forgetting must outrun asking, and what waits must leave room for what was decided.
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
    // Both roots of a rotation, and one that is retired to make room.
    assert!(ROOTS > 2);
    assert!(RECOVERY_WINDOW < RECOVERY_WINDOW_MAX);
    assert!(ROTATION_DEADLINE_MIN < ROTATION_DEADLINE && ROTATION_DEADLINE < ROTATION_DEADLINE_MAX);
    assert!((OPEN_PER_DEVICE as usize) * 16 <= ENVELOPE_MAX);
};
