//! The definitions of all console actions, one [`Action`] constant each.

use super::results::Then;
use super::targets::Target;
use super::{Action, Damage, Input};

const REASON: Input = Input::Optional("reason", "Reason, for the journal");
const WHY: Input = Input::Required("reason", "Reason, for the journal");
const MACHINE_NAME: Input = Input::Optional("device_name", "Name of the machine");
const CODE_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Good for",
    &[
        ("600000", "10 minutes"),
        ("3600000", "an hour"),
        ("86400000", "a day"),
    ],
);
const TOKEN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Good for",
    &[("3600000", "an hour"), ("43200000", "12 hours")],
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
        ("", "that of this session"),
        ("viewer", "viewer"),
        ("operator", "operator"),
        ("admin", "admin"),
    ],
);
const LOGIN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Good for",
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
        "You get a PIN of eight digits to type on the machine. The machine joins when you approve it."
        "palyra pairing code --name {device_name} --ttl {ttl_ms}ms" => Pin "approvals";
    MINT_TICKET "mint-ticket" "Make a ticket" "PairingService/MintTicket",
        Target::None, None, [MACHINE_NAME, CODE_LIFE],
        "You get a ticket to copy or scan, which also tells the machine where the cluster is."
        "palyra pairing ticket --name {device_name} --ttl {ttl_ms}ms" => Ticket "approvals";
    REVOKE_CODE "revoke-code" "Revoke code" "PairingService/RevokeCode",
        Target::Named("code"), Some, [REASON],
        "No machine can pair with this code any more."
        "palyra pairing revoke {code} --reason {reason}" => Back "approvals";
    APPROVE "approve" "Approve" "PairingService/Approve",
        Target::Pairing, None, [Input::Required("sas", "Check digits on the machine"), REASON],
        "The machine shows six check digits. They match only if nobody sits between it and the cluster."
        "palyra pairing approve {id} --sas {sas} --reason {reason}" => Admitted "nodes";
    REJECT "reject" "Reject" "PairingService/Reject",
        Target::Pairing, Some, [WHY],
        "The machine is told the reason, and needs a new code to ask again."
        "palyra pairing reject {id} --reason {reason}" => Back "approvals";
    ALLOW "allow" "Allow" "ApprovalService/Decide",
        Target::Approval, None, [Input::Fixed("decision", "allow"), SCOPE, REASON],
        "The tool may run on a worker."
        "palyra approval decide {id} --allow --scope {scope} --reason {reason}" => Admitted "approvals";
    DENY "deny" "Deny" "ApprovalService/Decide",
        Target::Approval, Some, [Input::Fixed("decision", "deny"), REASON],
        "The run does not start."
        "palyra approval decide {id} --deny --reason {reason}" => Back "approvals";
    INVOKE "invoke" "Run" "DispatchService/Invoke",
        Target::Capability, None, [Input::Given("capability"), Input::Json("payload", "Input, as JSON"), PRIORITY],
        "The program gets this input on the machine. You can follow and cancel the job."
        "palyra node invoke {device_id} {capability} --input {payload} --priority {priority}" => Job "nodes/{}";
    CANCEL_JOBS "cancel-jobs" "Cancel" "BulkService/CancelJobs",
        Target::Selection("job"), Some, [REASON],
        "A job that waits ends at once; a program that runs is stopped."
        "palyra job cancel {ids} --reason {reason}" => Results "jobs";
    CORDON "cordon" "Cordon" "BulkService/CordonNodes",
        Target::Selection("node"), None, [REASON],
        "New jobs are refused. Work that was accepted goes on."
        "palyra node cordon {ids} --reason {reason}" => Results "nodes";
    UNCORDON "uncordon" "Uncordon" "BulkService/UncordonNodes",
        Target::Selection("node"), None, [REASON],
        "New jobs are accepted again."
        "palyra node uncordon {ids} --reason {reason}" => Results "nodes";
    RENAME "rename" "Rename" "FleetService/RenameDevice",
        Target::Device, None, [Input::Required("name", "New name")],
        "Commands and scripts that use the old name find the machine no more."
        "palyra node rename {device_id} {name}" => Back "nodes/{}";
    ROTATE "rotate" "Rotate key" "BulkService/RotateDevices",
        Target::Selection("device"), None, [WHY],
        "A machine makes a new key now, or when it is back. One that stays away for a day misses the deadline."
        "palyra device rotate {ids} --reason {reason}" => Results "devices";
    REVOKE "revoke" "Revoke" "FleetService/RevokeDevice",
        Target::Device, Lasting, [WHY, Input::Fixed("wait_ms", "500")],
        "Every replica cuts the machine off, and its open jobs end."
        "palyra device revoke {device_id} --reason {reason}" => Back "nodes/{}";
    REMOVE_DEVICE "remove-device" "Remove" "FleetService/RemoveDevice",
        Target::Device, Lasting, [REASON],
        "The machine's records are deleted. It stays refused, and the journal keeps its rows."
        "palyra device remove {device_id} --reason {reason}" => Back "devices";
    CLEAR_CLONE "clear-clone" "Clear suspicion" "FleetService/ClearClone",
        Target::Device, Some, [WHY],
        "You vouch that only one machine has this identity, and it may renew again."
        "palyra device clear-clone {device_id} --reason {reason}" => Back "nodes/{}";
    DRAIN "drain" "Drain" "BulkService/DrainWorkers",
        Target::Selection("worker"), None, [WHY],
        "No new run is placed. Runs that are not over in an hour are ended."
        "palyra worker drain {ids} --reason {reason} --yes" => Results "workers";
    RELEASE "release" "Release" "BulkService/ReleaseWorkers",
        Target::Selection("worker"), None, [REASON],
        "The drain ends, and runs are placed again."
        "palyra worker release {ids} --reason {reason}" => Results "workers";
    QUARANTINE "quarantine" "Quarantine" "BulkService/QuarantineWorkers",
        Target::Selection("worker"), Some, [WHY],
        "Leases end now, and no run is placed until the worker is reverified."
        "palyra worker quarantine {ids} --reason {reason} --yes" => Results "workers";
    REVERIFY "reverify" "Reverify" "WorkerService/Reverify",
        Target::Worker, None, [REASON],
        "The worker attests again. A good statement lifts its quarantine."
        "palyra worker reverify {id} --reason {reason}" => Back "workers/{}";
    CANCEL_RUNS "cancel-runs" "Cancel" "BulkService/CancelRuns",
        Target::Selection("run"), Some, [REASON],
        "A run that waits ends at once; a tool that runs is stopped."
        "palyra run cancel {ids} --reason {reason}" => Results "runs";
    REVOKE_LEASE "revoke-lease" "Revoke lease" "LeaseService/RevokeLease",
        Target::Named("id"), Some, [WHY],
        "The worker stops the tool. An idempotent run may be tried again."
        "palyra lease revoke {id} --reason {reason}" => Back "leases";
    TRANSFER "transfer" "Make leader" "ClusterService/TransferLeader",
        Target::Replica("to"), None, [],
        "Writes wait for a moment, and nodes stay connected."
        "palyra cluster transfer-leader --to {to}" => Back "cluster";
    REMOVE_REPLICA "remove-replica" "Remove" "ClusterService/RemoveReplica",
        Target::Replica("replica_id"), Lasting, [],
        "The replica loses its vote and stops. Its data folder can never join again."
        "palyra cluster remove-replica {replica_id}" => Back "cluster";
    SNAPSHOT "snapshot" "Take a snapshot" "ClusterService/TriggerSnapshot",
        Target::None, None, [],
        "The replica that serves this page takes a snapshot, so that its log can be trimmed. It is no backup."
        "palyra cluster snapshot" => Back "cluster";
    REMOVE_OPERATOR "remove-operator" "Remove" "AccessService/RemoveOperator",
        Target::Named("name"), Lasting, [REASON],
        "The operator's certificates, tokens and sessions end on every replica, and its work stops."
        "palyra operator remove {name} --reason {reason}" => Stopped "security";
    RESTORE_OPERATOR "restore-operator" "Restore" "AccessService/RestoreOperator",
        Target::Named("name"), None, [REASON],
        "The person can sign in again, with the role that their groups give."
        "palyra operator restore {name} --reason {reason}" => Back "security";
    FORGET_OPERATOR "forget-operator" "Forget" "AccessService/ForgetOperator",
        Target::Named("name"), None, [],
        "The person leaves this list and frees a place, and stays locked out."
        "palyra operator forget {name}" => Back "security";
    LOGIN "login" "Sign in a terminal" "TokenService/ApproveLogin",
        Target::None, None, [Input::Given("key"), LOGIN_DIGITS, LOGIN_ROLE, LOGIN_LIFE],
        "The terminal will act as you. Go on only if you ran the command yourself: never with digits you were sent."
        "palyra login --role {role}" => Admitted "security";
    CREATE_TOKEN "create-token" "Create a token" "TokenService/CreateToken",
        Target::None, None, [Input::Required("name", "Name"), ROLE, TOKEN_LIFE],
        "The token acts as you, and ends with this session at the latest. For one that lasts, use the command."
        "palyra token create --name {name} --role {role} --ttl {ttl_ms}ms" => Token "security";
    REVOKE_TOKEN "revoke-token" "Revoke token" "TokenService/RevokeToken",
        Target::Named("name"), Some, [Input::Given("operator"), REASON],
        "Programs that use the token are refused from now on, and the work made with it stops."
        "palyra token revoke {name} --operator {operator} --reason {reason}" => Stopped "security";
    REVOKE_SESSION "revoke-session" "End session" "SessionService/RevokeSession",
        Target::Named("id"), Some, [REASON],
        "The browser is signed out, the tokens that it made end, and its work stops."
        "palyra session revoke {id} --reason {reason}" => Stopped "security";
    REVOKE_JOIN_TOKEN "revoke-join-token" "Revoke join token" "ClusterService/RevokeJoinToken",
        Target::Named("id"), Some, [REASON],
        "No replica can join with the token, and a join that has begun with it fails."
        "palyra cluster join-token revoke {id} --reason {reason}" => Back "security";
    ROTATE_AUTHORITY "rotate-authority" "Rotate authority" "CaService/RotateAuthority",
        Target::Replica("replica_id"), None, [REASON],
        "The replica signs with a new key. Certificates that it has issued stay good."
        "palyra ca rotate authority --replica {replica_id} --reason {reason}" => Back "security";
    BEGIN_ROOT "begin-root" "Begin a rotation" "CaService/BeginRoot",
        Target::None, None, [REASON],
        "A new root is made and distributed. The old one signs until you advance."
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
