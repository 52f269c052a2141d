//! The definitions of all console actions, one [`Action`] constant each.

use super::results::Then;
use super::targets::Target;
use super::{Action, Damage, Input};

const REASON: Input = Input::Optional("reason", "Reason (recorded in the journal)");
const WHY: Input = Input::Required("reason", "Reason (recorded in the journal)");
const MACHINE_NAME: Input = Input::Optional("device_name", "Name of the machine");
const CODE_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("600000", "10 minutes"),
        ("3600000", "an hour"),
        ("86400000", "a day"),
    ],
);
const KEY_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("7776000000", "90 days"),
        ("86400000", "a day"),
        ("604800000", "a week"),
        ("31536000000", "a year"),
    ],
);
const KEY_EXTENSION: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("", "as before"),
        ("604800000", "a week from now"),
        ("7776000000", "90 days from now"),
        ("31536000000", "a year from now"),
    ],
);
const KEY_NAME: Input = Input::Required("name", "Name");
const KEY_USES: Input = Input::Required("uses", "Number of machines");
const KEY_LABELS: Input = Input::Pairs("labels", "Labels, such as site=brno,role=till");
const KEY_EPHEMERAL: Input = Input::Choice(
    "ephemeral_ms",
    "Remove a machine that is offline",
    &[
        ("", "never"),
        ("3600000", "for an hour"),
        ("86400000", "for a day"),
        ("2592000000", "for 30 days"),
    ],
);
const TOKEN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[("3600000", "an hour"), ("43200000", "12 hours")],
);
const MEMORY_TTL: Input = Input::Choice(
    "ttl_ms",
    "Keep",
    &[
        ("", "until it is deleted"),
        ("86400000", "for a day"),
        ("2592000000", "for 30 days"),
    ],
);
const ROLE: Input = Input::Choice(
    "role",
    "Role",
    &[("viewer", "viewer"), ("operator", "operator"), ("admin", "admin")],
);
const LOGIN_ROLE: Input = Input::Choice(
    "role",
    "Role",
    &[
        ("", "same as this session"),
        ("viewer", "viewer"),
        ("operator", "operator"),
        ("admin", "admin"),
    ],
);
const LOGIN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("43200000", "this session, 12 hours at most"),
        ("3600000", "an hour"),
    ],
);
const LOGIN_DIGITS: Input = Input::Required("digits", "Check digits in your terminal");
const PRIORITY: Input = Input::Choice(
    "priority",
    "Priority",
    &[("normal", "normal"), ("high", "high"), ("low", "low")],
);
const SCOPE: Input = Input::Choice(
    "scope",
    "Covers",
    &[
        ("once", "this run"),
        (
            "timeboxed",
            "this tool and person, for an hour, with any parameters and input files",
        ),
    ],
);

macro_rules! actions {
    ($($constant:ident $name:literal $label:literal $call:literal, $target:expr, $damage:ident, $inputs:tt,
        $consequence:literal $command:literal => $then:ident $back:literal;)*) => {
        $(pub(crate) static $constant: Action = Action {
            name: $name,
            label: $label,
            call: $call,
            target: $target,
            damage: Damage::$damage,
            inputs: &$inputs,
            consequence: $consequence,
            command: $command,
            then: Then::$then,
            back: $back,
        };)*

        pub(super) static ALL: &[&Action] = &[$(&$constant),*];
    };
}

actions! {
    MINT_PIN "mint-pin" "Add a machine" "PairingService/MintPin",
        Target::None, None, [MACHINE_NAME, CODE_LIFE],
        "Creates an eight-digit PIN to enter on the machine. The machine joins after you approve it."
        "palyra pairing code --name {device_name} --ttl {ttl_ms}ms" => Pin "approvals";
    MINT_TICKET "mint-ticket" "Create a ticket" "PairingService/MintTicket",
        Target::None, None, [MACHINE_NAME, CODE_LIFE],
        "Creates a ticket to copy or scan. It includes the cluster's address."
        "palyra pairing ticket --name {device_name} --ttl {ttl_ms}ms" => Ticket "approvals";
    REVOKE_CODE "revoke-code" "Revoke code" "PairingService/RevokeCode",
        Target::Named("code"), Some, [REASON],
        "No machine can pair with this code any more."
        "palyra pairing revoke {code} --reason {reason}" => Back "approvals";
    CREATE_KEY "create-key" "Create a key" "EnrolmentKeyService/CreateKey",
        Target::None, None, [KEY_NAME, KEY_USES, KEY_LIFE, KEY_LABELS, KEY_EPHEMERAL, Input::Fixed("approve", "true")],
        "Any machine that has the key is admitted at once, until the key expires or is used up."
        "palyra pairing key create {name} --approve --uses {uses} --ttl {ttl_ms}ms --label {labels} \
         --ephemeral {ephemeral_ms}ms" => Key "keys";
    CREATE_MANUAL_KEY "create-manual-key" "Create a key with approval" "EnrolmentKeyService/CreateKey",
        Target::None, None, [KEY_NAME, KEY_USES, KEY_LIFE, KEY_LABELS, KEY_EPHEMERAL],
        "A machine that has the key waits until an operator approves it."
        "palyra pairing key create {name} --uses {uses} --ttl {ttl_ms}ms --label {labels} \
         --ephemeral {ephemeral_ms}ms" => Key "keys";
    EXTEND_KEY "extend-key" "Extend" "EnrolmentKeyService/ExtendKey",
        Target::Named("name"), None, [Input::Optional("uses", "New total number of uses"), KEY_EXTENSION],
        "The key file stays the same. A key that a restore suspended works again."
        "palyra pairing key extend {name} --uses {uses} --ttl {ttl_ms}ms" => Back "keys/{}";
    REVOKE_KEY "revoke-key" "Revoke key" "EnrolmentKeyService/RevokeKey",
        Target::Named("name"), Some, [REASON],
        "No machine can enrol with this key any more, and its pending requests are rejected. Its devices stay trusted."
        "palyra pairing key revoke {name} --reason {reason}" => Back "keys/{}";
    REVOKE_KEY_DEVICES "revoke-key-devices" "Revoke key and devices" "EnrolmentKeyService/RevokeKey",
        Target::Named("name"), Lasting, [Input::Fixed("devices", "true"), WHY],
        "Revokes the key and every device that it admitted. The machines are disconnected, and their jobs end."
        "palyra pairing key revoke {name} --devices --reason {reason} --yes" => Back "keys/{}";
    APPROVE "approve" "Approve" "PairingService/Approve",
        Target::Pairing, None, [Input::Required("sas", "Check digits on the machine"), REASON],
        "Enter the six check digits shown on the machine. They match only if the connection is not intercepted."
        "palyra pairing approve {id} --sas {sas} --reason {reason}" => Admitted "nodes";
    REJECT "reject" "Reject" "PairingService/Reject",
        Target::Pairing, Some, [WHY],
        "The machine receives the reason, and needs a new code to try again."
        "palyra pairing reject {id} --reason {reason}" => Back "approvals";
    ALLOW "allow" "Allow" "ApprovalService/Decide",
        Target::Approval, None, [Input::Fixed("decision", "allow"), SCOPE, REASON],
        "The requested work may start."
        "palyra approval decide {id} --allow --scope {scope} --reason {reason}" => Admitted "approvals";
    DENY "deny" "Deny" "ApprovalService/Decide",
        Target::Approval, Some, [Input::Fixed("decision", "deny"), REASON],
        "The requested work does not start."
        "palyra approval decide {id} --deny --reason {reason}" => Back "approvals";
    INVOKE "invoke" "Run" "DispatchService/Invoke",
        Target::Capability, None, [Input::Given("capability"), Input::Json("payload", "Input, as JSON"), PRIORITY],
        "Runs the capability on the machine with this input. You can follow and cancel the job."
        "palyra node invoke {device_id} {capability} --input {payload} --priority {priority}" => Job "nodes/{}";
    CANCEL_JOBS "cancel-jobs" "Cancel" "BulkService/CancelJobs",
        Target::Selection("job"), Some, [REASON],
        "A queued job is cancelled immediately. A running program is stopped."
        "palyra job cancel {ids} --reason {reason}" => Results "jobs";
    START_ROLLOUT "start-rollout" "Start a rollout" "RolloutService/StartRollout",
        Target::None, None, [],
        "Runs a capability on many nodes. It has its own form, in the module `rollout`."
        "palyra rollout start --help" => Back "rollouts";
    PAUSE_ROLLOUT "pause-rollout" "Pause rollout" "RolloutService/PauseRollout",
        Target::Rollout, None, [REASON],
        "No further node starts until you resume the rollout. Running jobs continue."
        "palyra rollout pause {rollout} --reason {reason}" => Back "rollouts/{}";
    RESUME_ROLLOUT "resume-rollout" "Resume rollout" "RolloutService/ResumeRollout",
        Target::Rollout, None, [REASON],
        "Resuming accepts the failures: failed nodes stay failed, and no longer count towards the failure limit. \
         After a failed wave, the next and usually larger wave starts. To run on the failed nodes first, use Retry."
        "palyra rollout resume {rollout} --reason {reason}" => Admitted "rollouts/{}";
    RETRY_ROLLOUT "retry-rollout" "Retry" "RolloutService/RetryRollout",
        Target::Rollout, None, [REASON],
        "The rollout resumes, and takes its failed, unknown and skipped nodes again. It leaves out nodes where a \
         “once” capability may have run."
        "palyra rollout retry {rollout} --reason {reason}" => Back "rollouts/{}";
    CANCEL_ROLLOUT "cancel-rollout" "Cancel rollout" "RolloutService/CancelRollout",
        Target::Rollout, Some, [REASON],
        "Pending nodes are skipped, and running programs are stopped. Finished jobs are not undone."
        "palyra rollout cancel {rollout} --reason {reason}" => Back "rollouts/{}";
    CORDON "cordon" "Cordon" "BulkService/CordonNodes",
        Target::Selection("node"), None, [REASON],
        "New jobs are rejected. Accepted jobs continue."
        "palyra node cordon {ids} --reason {reason}" => Results "nodes";
    UNCORDON "uncordon" "Uncordon" "BulkService/UncordonNodes",
        Target::Selection("node"), None, [REASON],
        "New jobs are accepted again."
        "palyra node uncordon {ids} --reason {reason}" => Results "nodes";
    LABEL "label" "Label" "BulkService/LabelNodes",
        Target::Selection("node"), None, [Input::Labels, REASON],
        "Write site=oslo to set a label, and site- to remove it. A node cannot override these labels."
        "palyra node label {ids} {labels} --reason {reason}" => Results "nodes";
    RENAME "rename" "Rename" "FleetService/RenameDevice",
        Target::Device, None, [Input::Required("name", "New name")],
        "Commands and scripts that use the old name will not find the machine."
        "palyra node rename {device_id} {name}" => Back "nodes/{}";
    ROTATE "rotate" "Rotate key" "BulkService/RotateDevices",
        Target::Selection("device"), None, [WHY],
        "The machine creates a new key now, or when it reconnects. It must do so within one day."
        "palyra device rotate {ids} --reason {reason}" => Results "devices";
    REVOKE "revoke" "Revoke" "FleetService/RevokeDevice",
        Target::Device, Lasting, [WHY, Input::Fixed("wait_ms", "500")],
        "Every replica disconnects the machine, and its unfinished jobs end."
        "palyra device revoke {device_id} --reason {reason}" => Back "nodes/{}";
    REMOVE_DEVICE "remove-device" "Remove" "FleetService/RemoveDevice",
        Target::Device, Lasting, [REASON],
        "The machine's records are deleted. It stays blocked, and its journal rows are kept."
        "palyra device remove {device_id} --reason {reason}" => Back "devices";
    CLEAR_CLONE "clear-clone" "Clear suspicion" "FleetService/ClearClone",
        Target::Device, Some, [WHY],
        "Confirms that only one machine uses this identity, and allows it to renew its certificate again."
        "palyra device clear-clone {device_id} --reason {reason}" => Back "nodes/{}";
    DRAIN "drain" "Drain" "BulkService/DrainWorkers",
        Target::Selection("worker"), None, [WHY],
        "The worker gets no new runs. Runs that are still active after one hour are stopped."
        "palyra worker drain {ids} --reason {reason} --yes" => Results "workers";
    RELEASE "release" "Release" "BulkService/ReleaseWorkers",
        Target::Selection("worker"), None, [REASON],
        "Ends the drain, so the worker gets new runs again."
        "palyra worker release {ids} --reason {reason}" => Results "workers";
    QUARANTINE "quarantine" "Quarantine" "BulkService/QuarantineWorkers",
        Target::Selection("worker"), Some, [WHY],
        "The worker's leases end immediately, and it gets no runs until it is reverified."
        "palyra worker quarantine {ids} --reason {reason} --yes" => Results "workers";
    REVERIFY "reverify" "Reverify" "WorkerService/Reverify",
        Target::Worker, None, [REASON],
        "The worker attests again. A valid attestation lifts its quarantine."
        "palyra worker reverify {id} --reason {reason}" => Back "workers/{}";
    CANCEL_RUNS "cancel-runs" "Cancel" "BulkService/CancelRuns",
        Target::Selection("run"), Some, [REASON],
        "A queued run is cancelled immediately. A running tool is stopped."
        "palyra run cancel {ids} --reason {reason}" => Results "runs";
    CLOSE_BROWSER "close-browser" "Close" "BrowserService/CloseBrowser",
        Target::Named("id"), Some, [REASON],
        "Connected scripts are disconnected, and the session's pages, cookies and files are deleted."
        "palyra browser close {id} --reason {reason}" => Back "browsers";
    REMEMBER "remember" "Add an item" "MemoryService/Remember",
        Target::Named("scope"), None, [Input::Lines("text", "Text"), Input::Optional("key", "Key"), MEMORY_TTL],
        "Stores up to 16 KiB of text in this scope. An item with the same key is replaced."
        "palyra memory add {text} --scope {scope} --key {key} --ttl {ttl_ms}ms" => Back "memory/{}";
    FORGET "forget" "Forget" "MemoryService/Forget",
        Target::MemoryItem, Some, [],
        "Deletes the item. Copies stay in earlier backups, and on the tapes of tasks that stored or recalled it."
        "palyra memory rm {id}" => Back "memory";
    FORGET_ALL "forget-all" "Forget all" "MemoryService/Forget",
        Target::Named("scope"), Lasting, [Input::Fixed("all", "true")],
        "Deletes all items of this scope. Copies stay in earlier backups, and on the tapes of tasks."
        "palyra memory rm --all --scope {scope} --yes" => Back "memory";
    REVOKE_LEASE "revoke-lease" "Revoke lease" "LeaseService/RevokeLease",
        Target::Named("id"), Some, [WHY],
        "The worker stops the tool. An idempotent run may be retried."
        "palyra lease revoke {id} --reason {reason}" => Back "leases";
    START_TASK "start-task" "Start a task" "TaskService/StartTask",
        Target::None, None, [],
        "The model works on your prompt with the tools that you choose. The task acts as you."
        "palyra task start --help" => Admitted "tasks";
    CONTINUE_TASK "continue-task" "Continue" "TaskService/StartTask",
        Target::Named("after"), None, [],
        "Starts a new task with this conversation, and with the same model and tools. It acts as you."
        "palyra task start --help" => Admitted "tasks/{}";
    CANCEL_TASK "cancel-task" "Cancel task" "TaskService/CancelTask",
        Target::Named("id"), Some, [Input::Optional("reason", "Reason (recorded on the tape)")],
        "The task stops, and its current job, run or approval is cancelled. Finished steps are not undone."
        "palyra task cancel {id} --reason {reason}" => Back "tasks/{}";
    ADD_PROVIDER "add-provider" "Add a provider" "ModelService/SetProvider",
        Target::None, None, [],
        "A provider is a server that speaks the OpenAI API. The egress policy must allow its host."
        "palyra provider set --help" => Admitted "providers";
    EDIT_PROVIDER "edit-provider" "Edit provider" "ModelService/SetProvider",
        Target::Named("name"), None, [],
        "New calls use the changed settings. Calls in progress continue."
        "palyra provider set --help" => Back "providers";
    REMOVE_PROVIDER "remove-provider" "Remove provider" "ModelService/RemoveProvider",
        Target::Named("name"), Lasting, [],
        "Calls in progress continue. New calls to a model that no other provider serves fail. Its secret is kept."
        "palyra provider rm {name}" => Back "providers";
    ADD_BUDGET "add-budget" "Add a budget" "ModelService/SetBudget",
        Target::None, None, [],
        "Limit tokens, requests or both. A call must fit every budget that matches it."
        "palyra budget set --help" => Admitted "budgets";
    EDIT_BUDGET "edit-budget" "Edit budget" "ModelService/SetBudget",
        Target::Named("name"), None, [],
        "Changing a limit keeps the counts. Another window, caller, project or model deletes the counts and history."
        "palyra budget set --help" => Back "budgets";
    REMOVE_BUDGET "remove-budget" "Remove budget" "ModelService/RemoveBudget",
        Target::Named("name"), Lasting, [],
        "The budget no longer limits any call, and its counts and history are deleted."
        "palyra budget rm {name}" => Back "budgets";
    ADD_PROJECT "add-project" "Add a project" "ModelService/SetProject",
        Target::None, None, [],
        "The model calls of a project's members count towards its budgets. Members can call models, even viewers."
        "palyra project set --help" => Back "budgets";
    EDIT_PROJECT "edit-project" "Edit project" "ModelService/SetProject",
        Target::Named("name"), None, [],
        "The list replaces the project's members."
        "palyra project set --help" => Back "budgets";
    REMOVE_PROJECT "remove-project" "Remove project" "ModelService/RemoveProject",
        Target::Named("name"), Lasting, [],
        "Its members' calls no longer count towards it. Remove the project's budgets first."
        "palyra project rm {name}" => Back "budgets";
    TRANSFER "transfer" "Make leader" "ClusterService/TransferLeader",
        Target::Replica("to"), None, [],
        "Writes pause briefly. Nodes stay connected."
        "palyra cluster transfer-leader --to {to}" => Back "cluster";
    REMOVE_REPLICA "remove-replica" "Remove" "ClusterService/RemoveReplica",
        Target::Replica("replica_id"), Lasting, [],
        "The replica loses its vote and stops. Its data directory cannot rejoin the cluster."
        "palyra cluster remove-replica {replica_id}" => Back "cluster";
    SNAPSHOT "snapshot" "Take a snapshot" "ClusterService/TriggerSnapshot",
        Target::None, None, [],
        "The replica that serves this page takes a snapshot, so that its log can be trimmed. This is not a backup."
        "palyra cluster snapshot" => Back "cluster";
    REMOVE_OPERATOR "remove-operator" "Remove" "AccessService/RemoveOperator",
        Target::Named("name"), Lasting, [REASON],
        "Revokes the operator's certificates, tokens and sessions on every replica, stops their work, and deletes \
         their memory items."
        "palyra operator remove {name} --reason {reason}" => Stopped "security";
    RESTORE_OPERATOR "restore-operator" "Restore" "AccessService/RestoreOperator",
        Target::Named("name"), None, [REASON],
        "The operator can sign in again, with the role of their groups."
        "palyra operator restore {name} --reason {reason}" => Back "security";
    FORGET_OPERATOR "forget-operator" "Forget" "AccessService/ForgetOperator",
        Target::Named("name"), None, [],
        "Removes the operator from this list and from the operator count. They stay locked out."
        "palyra operator forget {name}" => Back "security";
    LOGIN "login" "Sign in a terminal" "TokenService/ApproveLogin",
        Target::None, None, [Input::Given("key"), LOGIN_DIGITS, LOGIN_ROLE, LOGIN_LIFE],
        "The terminal will act as you. Continue only if you ran the command yourself. Never enter digits that someone \
         sent you."
        "palyra login --role {role}" => Admitted "security";
    CREATE_TOKEN "create-token" "Create a token" "TokenService/CreateToken",
        Target::None, None, [Input::Required("name", "Name"), ROLE, TOKEN_LIFE],
        "The token acts as you, and expires no later than this session. For a longer-lived token, use the command line."
        "palyra token create --name {name} --role {role} --ttl {ttl_ms}ms" => Token "security";
    REVOKE_TOKEN "revoke-token" "Revoke token" "TokenService/RevokeToken",
        Target::Named("name"), Some, [Input::Given("operator"), REASON],
        "Programs that use the token are rejected from now on, and the work started with it stops."
        "palyra token revoke {name} --operator {operator} --reason {reason}" => Stopped "security";
    REVOKE_SESSION "revoke-session" "End session" "SessionService/RevokeSession",
        Target::Named("id"), Some, [REASON],
        "Signs the browser out, revokes the tokens that it created, and stops its work."
        "palyra session revoke {id} --reason {reason}" => Stopped "security";
    REVOKE_JOIN_TOKEN "revoke-join-token" "Revoke join token" "ClusterService/RevokeJoinToken",
        Target::Named("id"), Some, [REASON],
        "No replica can join with the token, and any unfinished join that uses it fails."
        "palyra cluster join-token revoke {id} --reason {reason}" => Back "security";
    ROTATE_AUTHORITY "rotate-authority" "Rotate intermediate CA" "CaService/RotateAuthority",
        Target::Replica("replica_id"), None, [REASON],
        "The replica signs with a new key. Certificates that it has already issued stay valid."
        "palyra ca rotate authority --replica {replica_id} --reason {reason}" => Back "security";
    BEGIN_ROOT "begin-root" "Begin a rotation" "CaService/BeginRoot",
        Target::None, None, [REASON],
        "Creates and distributes a new root CA. The old root CA keeps signing until you advance."
        "palyra ca rotate root begin --reason {reason}" => Back "security";
    ADVANCE_ROOT "advance-root" "Advance" "CaService/AdvanceRoot",
        Target::Named("from"), Lasting, [REASON],
        "After “distribute” the new root signs. After “issue” the old root's key is destroyed."
        "palyra ca rotate root advance --from {from} --reason {reason}" => Back "security";
    REVERT_ROOT "revert-root" "Revert" "CaService/RevertRoot",
        Target::Named("from"), Some, [REASON],
        "The rotation goes back one phase."
        "palyra ca rotate root revert --from {from} --reason {reason}" => Back "security";
}
