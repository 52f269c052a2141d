//! The format of configuration files: a table of [`Kind`]s and their [`Field`]s.
//!
//! This table drives reading, writing, the JSON Schema and the reference. A key has the name of the CLI's option or of
//! the key in the older policy file. To support a new setting, add its row.

use Form::{
    Count, Cron, Each, Either, Every, File, Flag, Hex, Hosts, Isolation, Joined, Json, Labels, Limit, Lines,
    List, Number, Ports, Positive, Private, Schema, Secret, Size, Table, Tables, Targets, Text, Time, Ttl,
    Word,
};

/// How a value is written in a file.
#[derive(Debug, Clone, Copy)]
pub(super) enum Form {
    Text,
    /// One of these words. The cluster validates it, because it may know more of them.
    Word(&'static [&'static str]),
    Flag,
    /// The words for false and true.
    Either(&'static str, &'static str),
    Number,
    /// A number whose 0 would mean "the default" on the wire, and is therefore refused.
    Positive,
    /// A number such as `200k`.
    Count,
    /// A number, or `off` for -1.
    Targets,
    /// A duration, or `off` for 0.
    Time,
    /// A duration above 0.
    Limit,
    /// A duration above 0 that must have a unit.
    Ttl,
    Size,
    /// A list, or one text with commas.
    List,
    /// A list whose items may contain commas.
    Lines,
    /// A list that is one text with commas on the wire.
    Joined,
    Hosts,
    Ports,
    /// Address ranges, or `true` for all private ones.
    Private,
    Labels,
    /// A value, or JSON text.
    Json,
    /// A table, JSON text, or the path of a JSON file.
    Schema,
    Hex,
    Isolation,
    Cron,
    Every,
    /// `true` for the principal `*`.
    Each,
    /// The path of a file that has the text. Never written.
    File,
    /// A reference to an environment variable or a file.
    Secret,
    Table(&'static [Field]),
    Tables(&'static [Field]),
}

/// One key of a table.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) key: &'static str,
    /// The field of the protobuf message, with dots for nested messages. Keys that share it exclude each other.
    pub(super) wire: &'static str,
    pub(super) form: Form,
    /// The text that is read if the key is absent. If empty, the cluster chooses.
    pub(super) default: &'static str,
    /// Whether this key, or another with the same `wire`, must be given.
    pub(super) is_required: bool,
    pub(super) help: &'static str,
}

/// One top-level key of a file.
#[derive(Debug)]
pub(super) struct Kind {
    pub(super) key: &'static str,
    /// The field of `Object`.
    pub(super) wire: &'static str,
    /// The field that holds an object's name. Empty if the cluster has only one object of this kind.
    pub(super) name: &'static str,
    /// Empty for labels, whose keys are free.
    pub(super) fields: &'static [Field],
    pub(super) help: &'static str,
}

/// Rows of `key => wire: form, "help";`. The wire defaults to the key. `#[required]` or `#[or "default"]` may lead.
macro_rules! fields {
    ($($(#[$mark:ident $($default:literal)?])? $key:ident $(=> $wire:literal)?: $form:expr, $help:literal;)*) => {
        &[$(Field {
            key: stringify!($key),
            wire: [$($wire,)? stringify!($key)][0],
            form: $form,
            default: [$($($default,)?)? ""][0],
            is_required: matches!(stringify!($($mark)?).as_bytes(), b"required"),
            help: $help,
        }),*]
    };
}

/// Finds a kind by its key in files, or by its name in the API.
pub(super) fn kind(word: &str) -> Option<&'static Kind> {
    KINDS.iter().find(|kind| kind.key == word || kind.wire == word)
}

/// Rows of `key => wire, name: fields, "help";`.
macro_rules! kinds {
    ($($key:ident => $wire:literal, $name:literal: $fields:expr, $help:literal;)*) => {
        &[$(Kind { key: stringify!($key), wire: $wire, name: $name, fields: $fields, help: $help }),*]
    };
}

pub(super) const KINDS: &[Kind] = kinds! {
    access_policy => "access_policy", "": ACCESS, "The access policy.";
    approval_policy => "approval_policy", "": APPROVAL, "The rules for approvals.";
    device_policy => "device_policy", "": DEVICE, "The rules for the certificates of devices.";
    worker_policy => "worker_policy", "": WORKER, "The worker policy, with the keys of its own file.";
    egress => "egress", "": EGRESS, "The egress policy, with the keys of its own file.";
    providers => "provider", "name": PROVIDER, "Servers that host language models, by name.";
    projects => "project", "name": PROJECT, "Groups whose model usage is counted together, by name.";
    budgets => "budget", "name": BUDGET, "Limits on model calls, by name.";
    enrolment_keys => "enrolment_key", "name": KEY, "Keys with which many machines pair, by name.";
    labels => "labels", "node": &[], "Operator labels, by the name of the node. A node keeps its other labels.";
    schedules => "schedule", "name": SCHEDULE, "Schedules, by name. Each has one job, run, rollout or task.";
    notifications => "receiver", "name": RECEIVER, "Receivers of notifications and audit exports, by name.";
    deployments => "deployment", "name": DEPLOYMENT, "The bundles that machines keep, by the name of the deployment.";
};

const ACCESS: &[Field] = fields! {
    #[required] text: Text, "The rules, in Cedar.";
    file => "text": File, "A file that has the rules.";
};

const APPROVAL: &[Field] = fields! {
    four_eyes: Flag, "Operators cannot approve their own requests.";
    wait_for => "timeout_ms": Limit, "How long a request waits for a decision.";
    #[or "1d"] max_timebox => "max_timebox_ms": Time, "The longest time for which one approval covers later requests.";
    #[or "allow"] unbound_grants => "forbid_unbound": Either("allow", "forbid"),
        "Whether to accept grants that restrict neither parameters nor network access.";
    #[or "off"] rollouts_above: Targets, "A rollout on more nodes than this needs a second person.";
    #[or "off"] connections: Text, "The ports whose connections need a second person: names with commas, or `all`.";
};

const DEVICE: &[Field] = fields! {
    #[or "30d"] recovery => "recovery_ms": Time, "How long after expiry a device may still renew its certificate.";
};

const WORKER: &[Field] = fields! {
    images: List, "The SHA-256 of each allowed image.";
    builds: List, "The SHA-256 of each allowed worker executable.";
    artifacts: List, "The SHA-256 of each allowed tool set.";
    supervisors: List, "The SHA-256 of each supervisor whose measurements are trusted.";
    required_egress: Joined, "The proxies that every worker must be bound to.";
    #[or "1"] sdk_protocol_min: Number, "The oldest allowed SDK protocol.";
    #[or "1"] sdk_protocol_max: Number, "The newest allowed SDK protocol.";
    wit_abis: List, "The allowed WIT ABI versions.";
    wit_abi_min: Text, "The start of a range of further WIT ABI versions.";
    wit_abi_max: Text, "The end of that range, inclusive.";
    #[or "1m"] max_lease_ttl => "max_lease_ttl_ms": Limit, "The longest time between two renewals of a lease.";
    #[or "30s"] heartbeat_timeout => "heartbeat_timeout_ms": Limit, "A worker that is offline this long is orphaned.";
    #[or "1d"] max_attestation_life => "max_attestation_life_ms": Limit, "The longest lifetime of an attestation.";
    #[or "100"] max_workers: Number, "The most workers.";
    #[or "4"] leases_per_worker: Number, "The most leases on one worker.";
    capabilities: Tables(TRUSTED_TOOL), "The allowed tools.";
    egress_proxies: Tables(TRUSTED_KEY), "The trusted egress proxies.";
    hardware_providers: Tables(TRUSTED_KEY), "The trusted providers of hardware quotes.";
};

const TRUSTED_TOOL: &[Field] = fields! {
    #[required] name: Text, "The tool.";
    #[required] authorities: List, "The authorities that may vouch for it.";
    #[required] min_evidence: EVIDENCE, "The weakest attestation of a worker that runs it.";
    min_isolation: Isolation, "The weakest isolation of a worker that runs it.";
    tolerate_refusals: Flag, "A refused egress request neither fails the run nor quarantines the worker.";
    input_schema: Schema, "A JSON Schema of its parameters.";
};

const EVIDENCE: Form = Word(&["self-reported", "supervisor", "hardware"]);

const TRUSTED_KEY: &[Field] = fields! {
    #[required] name: Text, "The name.";
    #[required] public_key: Hex, "The key, as SubjectPublicKeyInfo.";
};

const EGRESS: &[Field] = fields! {
    schemes: List, "The allowed schemes: http, https.";
    hosts: Hosts, "The allowed names and addresses.";
    dns_suffixes: Hosts, "The allowed domains, each with its subdomains.";
    ports: Ports, "The allowed ports.";
    allow_private: Private, "The private address ranges that a host may resolve to.";
    tolerated: Hosts, "Hosts that are refused without quarantining the worker.";
    max_connections: Positive, "The most connections for each lease and proxy.";
    max_sent_bytes: Size, "The most data sent for each lease and proxy.";
    max_received_bytes: Size, "The most data received for each lease and proxy.";
    idle_timeout => "idle_timeout_ms": Limit, "How long a connection may be idle.";
};

const PROVIDER: &[Field] = fields! {
    #[required] url: Text, "The base URL of an OpenAI-compatible server, or `test`.";
    #[required] models: List, "Its models, each as NAME or NAME=UPSTREAM.";
    secret: Text, "The name of the secret in the vault that has the API key. Not the key itself.";
    extra_secrets => "settings.extra_secrets": List, "The names of further secrets in the vault.";
    priority: Number, "The failover order. The lowest number is tried first.";
    loopback: Flag, "The provider runs on each replica's localhost.";
    idle_timeout => "timeout_ms": Limit, "How long the provider may send nothing.";
    step: Positive, "How many response tokens a call reserves at a time.";
    no_stream => "settings.no_stream": Flag, "Request each response in one piece.";
    omit => "settings.omit": List, "Request fields to remove.";
    max_tokens_field => "settings.max_tokens_field": Word(&palyra_openai::LIMIT_FIELDS),
        "The request field that carries the token limit.";
    headers => "settings.headers": Lines, "Headers to send, each as `Name: value`. All operators can read them.";
    pass_headers => "settings.pass_headers": List, "Headers of the client to forward.";
};

const PROJECT: &[Field] = fields! {
    #[required] members: List, "Each member, as OPERATOR or OPERATOR/TOKEN.";
};

const BUDGET: &[Field] = fields! {
    tokens: Count, "The most tokens in one window.";
    requests: Count, "The most model calls in one window.";
    #[required] per: Word(&["minute", "hour", "day", "month"]), "The window, in UTC.";
    each => "principal": Each, "Apply the limits to each operator separately.";
    principal: Text, "Count only the calls of this OPERATOR or OPERATOR/TOKEN.";
    project: Text, "Count only the calls of this project.";
    model: Text, "Count only the calls to this model.";
};

const KEY: &[Field] = fields! {
    #[required] uses: Positive, "How many machines may enrol.";
    ttl => "ttl_ms": Ttl, "How long the key is valid, from its creation.";
    labels: Labels, "The labels that each machine gets.";
    team: Text, "The team that the key and its machines belong to.";
    approve: Flag, "Admit machines without a person.";
    ephemeral => "ephemeral_ms": Limit, "Remove a machine that has been offline for this long.";
};

const SCHEDULE: &[Field] = fields! {
    #[required] cron => "rhythm": Cron, "A cron expression, or @hourly, @daily or @weekly.";
    every => "rhythm": Every, "A fixed interval.";
    zone: Text, "The time zone, such as Europe/Prague.";
    overlap: Word(&["forbid", "replace", "queue-one"]), "The action if the previous occurrence is still running.";
    start_within => "start_within_ms": Limit, "How late an occurrence may start.";
    pause_after: Number, "Pause after this many consecutive failures.";
    job: Table(JOB), "Start a job on one node.";
    run: Table(RUN), "Run a tool on a worker. The schedule then needs an approval.";
    rollout: Table(ROLLOUT), "Start a rollout on many nodes.";
    task: Table(TASK), "Start a task.";
};

const JOB: &[Field] = fields! {
    #[required] node => "device_id": Text, "The name of the node.";
    #[required] capability: Text, "The capability to invoke.";
    deadline => "timeout_ms": Limit, "The time limit of each job.";
    until => "deliver_within_ms": Limit, "How long a job may wait for an offline node.";
    priority: Word(&["low", "normal", "high"]), "The job's priority.";
    attempts => "max_attempts": Positive, "The most attempts.";
    #[or "{}"] input => "payload": Json, "The job's input.";
};

const RUN: &[Field] = fields! {
    #[required] tool: Text, "The tool.";
    deadline => "timeout_ms": Limit, "The time limit of each run.";
    scope: Table(SCOPE), "The paths that the tool may access.";
    limits: Table(LIMITS), "The resource limits.";
    labels: Labels, "The labels that the worker must have.";
    effect: Word(&["once", "idempotent"]), "Whether the run is safe to repeat.";
    attempts => "max_attempts": Positive, "The most attempts.";
    lease_ttl => "ttl_ms": Limit, "The TTL of the run's lease.";
    evidence => "min_evidence": EVIDENCE, "The weakest attestation to accept.";
    isolation => "min_isolation": Isolation, "The weakest isolation to accept.";
    prefer_local: Flag, "Prefer a worker on a replica's machine.";
    #[or "{}"] params: Json, "The tool's parameters.";
};

const SCOPE: &[Field] = fields! {
    root: Text, "A workspace on the worker.";
    rw => "allowed": Lines, "Paths to read and write.";
    ro => "read_only": Lines, "Paths to read only.";
};

const LIMITS: &[Field] = fields! {
    memory => "memory_bytes": Size, "The most memory.";
    disk => "disk_bytes": Size, "The most data written.";
    processes: Positive, "The most processes.";
    cpu => "cpu_percent": Positive, "The percentage of one core.";
    files => "open_files": Positive, "The most open files.";
    network: Flag, "Allow network access.";
};

const ROLLOUT: &[Field] = fields! {
    #[required] capability: Text, "The capability to invoke.";
    selector: Text, "Select nodes by label, such as `role=web,site!=brno`.";
    all: Flag, "Select all nodes.";
    teams: List, "Reach only the nodes of these teams, whose operators can then see and control it.";
    #[or "{}"] input: Json, "The input of each job.";
    deadline => "timeout_ms": Limit, "The time limit of each job.";
    waves: List, "The cumulative sizes of the waves, such as 1 and 10%.";
    soak => "soak_ms": Time, "The wait after each wave.";
    check: Text, "A capability that must succeed on each node after its job.";
    max_in_flight: Positive, "The most nodes at a time.";
    per_label: Text, "The most nodes at a time for each value of a label, such as `site=1`.";
    window: Text, "The time of day at which jobs may start, such as 22:00-05:00.";
    zone: Text, "The time zone of the window, if it differs from the schedule's.";
    max_failures: Text, "Pause above this number or percentage of failures.";
    until => "until_ms": Limit, "How long nodes may wait for their turn.";
    follow_selector: Flag, "Also run on nodes that match later.";
    silence_timeout => "silence_ms": Limit, "A node that disconnects after its job fails after this long.";
};

const DEPLOYMENT: &[Field] = fields! {
    #[required] bundle: Text, "The bundle and its version, such as `till@4.2`. It must have been pushed.";
    selector => "rollout.selector": Text, "Select nodes by label, such as `role=till`.";
    all => "rollout.all": Flag, "Select all nodes.";
    teams => "rollout.teams": List, "Reach only the nodes of these teams, whose operators can then see and control it.";
    waves => "rollout.waves": List, "The cumulative sizes of the waves. Without it, 1 and 25%.";
    soak => "rollout.soak_ms": Time, "The wait after each wave.";
    check => "rollout.check": Text, "A capability that must succeed on each node after its job.";
    max_failures => "rollout.max_failures": Text, "Pause above this number or percentage of failures.";
    max_in_flight => "rollout.max_in_flight": Positive, "The most nodes at a time.";
    per_label => "rollout.per_label": Text, "The most nodes at a time for each value of a label, such as `site=1`.";
    window => "rollout.window": Text, "The time of day at which jobs may start, such as 22:00-05:00.";
    zone => "rollout.zone": Text, "The time zone of the window.";
    deadline => "rollout.timeout_ms": Limit, "The time limit of each job.";
    silence_timeout => "rollout.silence_ms": Limit, "A node that disconnects after its job fails after this long.";
    settings: Labels, "The settings of all nodes. Every operator and viewer can read them.";
    overrides: Tables(OVERRIDE), "The settings of some nodes. Those by label apply in order, and then those by node.";
};

const OVERRIDE: &[Field] = fields! {
    labels: Labels, "The operator labels that a node must all have.";
    node: Text, "The name of one node, in place of labels.";
    #[required] settings: Labels, "The settings.";
};

const TASK: &[Field] = fields! {
    #[required] model: Text, "The language model.";
    #[required] prompt: Text, "The prompt.";
    prompt_file => "prompt": File, "A file that has the prompt.";
    instructions: Text, "The system message.";
    project: Text, "The project to charge.";
    max_turns: Positive, "The most model calls.";
    deadline => "timeout_ms": Limit, "The time limit of each task.";
    tools: Tables(TASK_TOOL), "The tools of the model. Each has one of `job`, `run` and `memory`.";
};

// The model supplies the input, which is the last row of a job and of a run.
const TASK_TOOL: &[Field] = fields! {
    job: Table(JOB.split_at(JOB.len() - 1).0), "A capability, with the keys of a schedule's job except `input`.";
    run: Table(RUN.split_at(RUN.len() - 1).0), "A tool, with the keys of a schedule's run except `params`.";
    memory: Table(MEMORY), "Memory.";
    schema: Json, "A JSON Schema of the arguments.";
};

const MEMORY: &[Field] = fields! {
    scope: Text, "The scope, such as project:NAME. Without it, the owner's.";
    read_only: Flag, "The model can only recall.";
};

const RECEIVER: &[Field] = fields! {
    url: Secret, "The address. Without it, an existing receiver keeps its own.";
    secret: Secret, "The signing secret. Without it, an existing receiver keeps its own, and a new one gets one.";
    headers: Secret, "Headers for each request, one `NAME: VALUE` on a line. Without them, a URL keeps its own.";
    routing_key: Secret, "The integration key of a PagerDuty service. Without it, a URL keeps its own.";
    format => "spec.format": Word(&["json", "slack", "mattermost", "discord", "ntfy", "teams", "pagerduty", "journal"]),
        "The format of the messages.";
    events => "spec.events": List, "The events to send, such as node.offline or `node.*`.";
    on => "spec.events": List, "Another name for `events`.";
    selector => "spec.selector": Text, "Limit the events about nodes to these labels.";
    offline_after => "spec.offline_after_ms": Time, "How long a node is offline before it is reported.";
    alive_every => "spec.alive_every_ms": Time, "The interval of the event cluster.alive.";
    console_url => "spec.console_url": Text, "The base of links to the console.";
    allow_private => "spec.allow_private": Private, "The private address ranges that the host may resolve to.";
    loopback => "spec.loopback": Flag, "The address is on the localhost of the replica that sends.";
    proxy_resolves => "spec.proxy_resolves": Flag, "Give an HTTP proxy the host's name instead of its address.";
    ca => "spec.ca": Text, "The certificate of a private CA, as PEM.";
    ca_file => "spec.ca": File, "A file that has that certificate.";
    start => "spec.start": Word(&["oldest", "now"]), "The first row of an audit export.";
    s3_endpoint => "spec.s3_endpoint": Text, "For the address s3://BUCKET/PREFIX: the store. Without it, AWS S3.";
    s3_region => "spec.s3_region": Text, "The bucket's region. Without it, us-east-1.";
    s3_virtual_host => "spec.s3_virtual_host": Flag, "Put the bucket into the host name instead of the path.";
    s3_access_key: Secret, "The access key id. Without the keys, an existing export keeps its own.";
    s3_secret_key: Secret, "The secret access key.";
    s3_session_token: Secret, "The session token of temporary credentials.";
};
