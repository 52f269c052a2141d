//! The definitions of all console actions, one [`Action`] constant each.

use super::fields::{
    BACKUP_EVERY, BACKUP_KEEP, BACKUP_TARGET, BACKUP_TRIAL, CODE_LIFE, KEY_EPHEMERAL, KEY_EXTENSION,
    KEY_LABELS, KEY_LIFE, KEY_NAME, KEY_TEAM, KEY_USES, LOG_LEVEL, LOG_LEVEL_TTL, LOGIN_DIGITS, LOGIN_LIFE,
    LOGIN_ROLE, MACHINE_NAME, MEMORY_TTL, PRIORITY, REASON, ROLE, SCOPE, SILENCE_TIME, TOKEN_LIFE, WHY,
};
use super::results::Then;
use super::targets::Target;
use super::{Action, Damage, Input};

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
        Target::None, None,
        [KEY_NAME, KEY_USES, KEY_LIFE, KEY_LABELS, KEY_TEAM, KEY_EPHEMERAL, Input::Fixed("approve", "true")],
        "Any machine that has the key is admitted at once, until the key expires or is used up."
        "palyra pairing key create {name} --approve --uses {uses} --ttl {ttl_ms}ms --label {labels} \
         --team {team} --ephemeral {ephemeral_ms}ms" => Key "keys";
    CREATE_MANUAL_KEY "create-manual-key" "Create a key with approval" "EnrolmentKeyService/CreateKey",
        Target::None, None, [KEY_NAME, KEY_USES, KEY_LIFE, KEY_LABELS, KEY_TEAM, KEY_EPHEMERAL],
        "A machine that has the key waits until an operator approves it."
        "palyra pairing key create {name} --uses {uses} --ttl {ttl_ms}ms --label {labels} \
         --team {team} --ephemeral {ephemeral_ms}ms" => Key "keys";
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
        "palyra pairing key revoke {name} --devices --reason {reason} --yes" => KeyDevices "keys/{}";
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
    ALLOW_CONNECTIONS "allow-connections" "Allow" "ApprovalService/Decide",
        Target::Approval, None, [Input::Fixed("decision", "allow"), REASON],
        "The requester may connect to these ports, from now and for the duration shown."
        "palyra approval decide {id} --allow --reason {reason}" => Admitted "approvals";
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
    SILENCE "silence" "Silence" "CheckService/SilenceCheck",
        Target::Named("check"), None, [Input::Given("node"), SILENCE_TIME, REASON],
        "This check of the machine causes no notifications or warnings. It keeps running."
        "palyra node silence {check} --node {node} --for {duration_ms}ms --reason {reason}" => Back "health";
    UNSILENCE "unsilence" "End" "CheckService/UnsilenceCheck",
        Target::Named("check"), None, [Input::Given("node"), Input::Given("selector")],
        "The check causes notifications again. Ending a silence for all nodes ends the check's other silences too."
        "palyra node unsilence {check} --node {node} --selector {selector}" => Back "health";
    CLOSE_CONNECTION "close-connection" "Close" "ConnectionService/CloseConnection",
        Target::Named("id"), None, [REASON],
        "The connection is cut, with any shell or copy in it. Its owner can connect again."
        "palyra connection close {id} --reason {reason}" => Back "connections";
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
        "palyra device revoke {device_id} --reason {reason}" => Revoked "nodes/{}";
    REPLACE "replace" "Replace" "FleetService/ReplaceDevice",
        Target::Device, Lasting, [],
        "This machine is revoked. The new one gets its name, labels, team, settings, secrets, schedules and saved data."
        "palyra node replace {device_id} {new_device_id} --reason {reason}" => Replaced "nodes/{}";
    REMOVE_DEVICE "remove-device" "Remove" "FleetService/RemoveDevice",
        Target::Device, Lasting, [REASON],
        "The machine's records are deleted. It stays blocked, and its journal rows are kept."
        "palyra device remove {device_id} --reason {reason}" => Revoked "devices";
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
    RUN_SCHEDULE "run-schedule" "Run now" "ScheduleService/RunSchedule",
        Target::Named("name"), None, [REASON],
        "Starts the schedule's work once, as soon as any earlier work of it has finished."
        "palyra schedule run {name} --reason {reason}" => Back "schedules/{}";
    PAUSE_SCHEDULE "pause-schedule" "Pause schedule" "ScheduleService/PauseSchedule",
        Target::Named("name"), None, [REASON],
        "No occurrence starts until its owner or an admin resumes the schedule. Work in progress continues."
        "palyra schedule pause {name} --reason {reason}" => Back "schedules/{}";
    RESUME_SCHEDULE "resume-schedule" "Resume" "ScheduleService/ResumeSchedule",
        Target::Named("name"), None, [REASON],
        "The schedule continues at its next occurrence. Missed occurrences do not run."
        "palyra schedule resume {name} --reason {reason}" => Admitted "schedules/{}";
    REMOVE_SCHEDULE "remove-schedule" "Remove" "ScheduleService/RemoveSchedule",
        Target::Named("name"), Lasting, [REASON],
        "Deletes the schedule and its list of occurrences. Work in progress continues."
        "palyra schedule rm {name} --reason {reason}" => Back "schedules";
    PAUSE_DEPLOYMENT "pause-deployment" "Pause deployment" "DeploymentService/PauseDeployment",
        Target::Named("name"), None, [REASON],
        "Stops all changes and repairs until a resume, also those of later revisions. Running jobs continue."
        "palyra deployment pause {name} --reason {reason}" => Back "deployments/{}";
    RESUME_DEPLOYMENT "resume-deployment" "Resume" "DeploymentService/ResumeDeployment",
        Target::Deployment, None, [REASON],
        "Accepts the failures, and continues. A stopped deployment gets an equal revision with your rights."
        "palyra deployment resume {name} --reason {reason}" => Admitted "deployments/{}";
    RETRY_DEPLOYMENT "retry-deployment" "Retry" "DeploymentService/RetryDeployment",
        Target::Named("name"), None, [REASON],
        "Retries the failed and stuck nodes, before any others."
        "palyra deployment retry {name} --reason {reason}" => Back "deployments/{}";
    ROLLBACK_DEPLOYMENT "rollback-deployment" "Deploy" "DeploymentService/RollbackDeployment",
        Target::Deployment, Some, [Input::Given("revision"), Input::Given("expected_revision"), REASON],
        "Makes a revision that equals an earlier one, with the present secrets. It runs with your rights."
        "palyra deployment rollback {name} --to {revision} --reason {reason}" => Back "deployments/{}";
    CHANGE_VERSION "change-version" "Change version" "DeploymentService/SetDeployment",
        Target::Named("name"), None, [],
        "Makes a revision with another version and the same settings. It runs with your rights."
        "palyra deployment set {name} --bundle {bundle} --reason {reason}" => Back "deployments/{}";
    CHANGE_SETTING "change-setting" "Change a setting" "DeploymentService/SetDeployment",
        Target::Named("name"), None, [],
        "Makes a revision with one other setting, which restarts the services. It runs with your rights."
        "palyra deployment set {name} --set {set} --unset {unset} --reason {reason}" => Back "deployments/{}";
    REVOKE_GRANT "revoke-grant" "Revoke grant" "GrantService/Revoke",
        Target::Grant, Some, [WHY],
        "The grant can no longer start a run, and its approval is withdrawn if it still waits."
        "palyra grant revoke {id} --reason {reason}" => Back "grants";
    REMOVE_BLOB "remove-blob" "Remove upload" "BlobService/RemoveBlob",
        Target::Named("digest"), Some, [],
        "Removes your upload. The replicas delete the bytes when nothing else keeps them."
        "palyra blob rm {digest}" => Back "blobs";
    REMOVE_BUNDLE "remove-bundle" "Remove" "BundleService/RemoveBundle",
        Target::Bundle, Some, [Input::Given("version")],
        "The cluster deletes this version's files, and a schedule that installs it fails. Nodes keep what they have."
        "palyra bundle rm {name}@{version}" => Back "bundles";
    TEST_EGRESS "test-egress" "Test a URL" "EgressService/GetEgressPolicy",
        Target::None, None, [],
        "Checks a URL against the rules, and sends nothing. A proxy also checks the addresses that a name resolves to."
        "palyra egress test {url}" => Back "egress";
    ALLOW_EGRESS "allow-egress" "Allow a URL" "EgressService/SetEgressPolicy",
        Target::None, None, [],
        "Every tool can reach the allowed hosts, on every allowed port and scheme. Running tools can too."
        "palyra egress allow {url} --reason {reason}" => Back "egress";
    EDIT_EGRESS "edit-egress" "Edit rules" "EgressService/SetEgressPolicy",
        Target::None, None, [],
        "Every tool can reach the allowed hosts, on every allowed port and scheme. Changes apply to running tools too."
        "palyra egress policy set -f egress.toml" => Back "egress";
    REMOVE_PROXY "remove-proxy" "Stop trusting" "EgressService/RemoveProxy",
        Target::Named("name"), Lasting, [],
        "The proxy gets no more secrets, and workers stop using it. Trusting it again needs the command line."
        "palyra egress remove {name}" => Back "egress";
    USE_SECRET "use-secret" "Use again" "SecretService/UseSecretVersion",
        Target::Named("name"), None, [Input::Given("version"), REASON],
        "Activates this version of the secret, with its hosts, header and tools."
        "palyra secret use {name} --version {version} --reason {reason}" => Back "secrets/{}";
    REMOVE_SECRET "remove-secret" "Remove" "SecretService/RemoveSecret",
        Target::Named("name"), Lasting, [REASON],
        "Deletes the secret with all its versions. Copies stay in earlier backups."
        "palyra secret rm {name} --reason {reason}" => Back "secrets";
    BEGIN_REKEY "begin-rekey" "Begin a rotation" "VaultService/BeginRekey",
        Target::None, None, [REASON],
        "Generates a new key encryption key, which every replica stores next to the old one."
        "palyra vault rekey begin --reason {reason}" => Back "secrets";
    ADVANCE_REKEY "advance-rekey" "Use the new key" "VaultService/AdvanceRekey",
        Target::None, Some, [REASON],
        "Encrypts everything with the new key, and retires the old one. Later backups need an export of the new key."
        "palyra vault rekey advance --reason {reason}" => Back "secrets";
    ABORT_REKEY "abort-rekey" "Cancel the rotation" "VaultService/AbortRekey",
        Target::None, None, [REASON],
        "Discards the new key. The old key stays in use."
        "palyra vault rekey abort --reason {reason}" => Back "secrets";
    SCHEDULE_BACKUPS "schedule-backups" "Set the schedule" "BackupService/SetBackupSchedule",
        Target::None, None, [BACKUP_TARGET, BACKUP_EVERY, BACKUP_KEEP, BACKUP_TRIAL],
        "Replaces the schedule. The first backup is due at once. For an S3 bucket, use the command line."
        "palyra backup schedule --to {target} --every {every_ms}ms --keep {keep} --trial-every {trial_every_ms}ms"
        => Back "backups";
    STOP_BACKUPS "stop-backups" "Stop backups" "BackupService/RemoveBackupSchedule",
        Target::None, Some, [],
        "No more backups are taken until a schedule is set again. Existing backup files are kept."
        "palyra backup schedule --off" => Back "backups";
    EDIT_POLICY "edit-policy" "Edit the policy" "PolicyService/SetAccessPolicy",
        Target::None, None, [],
        "The policy applies to new jobs and runs of everyone, including admins. It never blocks changing the policy."
        "palyra policy set -f policy.cedar --expect-version {expected_version}" => Back "policy";
    EXPLAIN_POLICY "explain-policy" "Explain a request" "PolicyService/ExplainPolicy",
        Target::None, None, [],
        "Shows whether the policy in force allows a request, and by which rule. Nothing runs."
        "palyra policy explain --help" => Back "policy";
    REMOVE_POLICY "remove-policy" "Remove the policy" "PolicyService/RemoveAccessPolicy",
        Target::None, Some, [Input::Given("expected_version"), WHY],
        "Roles alone decide: every operator may use every capability and tool. The text stays in the list of versions."
        "palyra policy remove --expect-version {expected_version} --reason {reason}" => Back "policy";
    REMOVE_LIMIT "remove-limit" "Reset" "LimitService/SetLimit",
        Target::Named("principal"), None, [],
        "Removes these limits, so that the defaults apply."
        "palyra limit rm {principal}" => Back "limits";
    ADD_RECEIVER "add-receiver" "Add a receiver" "NotifyService/CreateReceiver",
        Target::None, None, [],
        "The leader sends a signed message to this URL for each event, in order and at least once."
        "palyra notify create --help" => Receiver "notifications";
    ADD_EXPORT "add-export" "Add an export" "NotifyService/CreateReceiver",
        Target::None, None, [],
        "The leader sends the journal's rows to this URL, in batches. For an S3 bucket, use the command line."
        "palyra notify create --help" => Receiver "notifications";
    TEST_RECEIVER "test-receiver" "Test" "NotifyService/TestReceiver",
        Target::Named("name"), None, [],
        "The replica that serves this page sends one test message now, and shows the answer."
        "palyra notify test {name}" => Tested "notifications/{}";
    PAUSE_RECEIVER "pause-receiver" "Pause delivery" "NotifyService/PauseReceiver",
        Target::Named("name"), None, [REASON],
        "Nothing is sent until you resume it. It keeps its place in the journal and its unsent messages."
        "palyra notify pause {name} --reason {reason}" => Back "notifications/{}";
    RESUME_RECEIVER "resume-receiver" "Resume" "NotifyService/ResumeReceiver",
        Target::Named("name"), None, [REASON],
        "Sending continues where it stopped. You become the receiver's owner."
        "palyra notify resume {name} --reason {reason}" => Admitted "notifications/{}";
    ROTATE_RECEIVER "rotate-receiver" "Rotate secret" "NotifyService/RotateReceiverSecret",
        Target::Named("name"), None, [],
        "Generates a new signing secret. For 24 hours, each request also has a signature of the old one."
        "palyra notify rotate {name}" => Receiver "notifications/{}";
    REMOVE_RECEIVER "remove-receiver" "Remove" "NotifyService/RemoveReceiver",
        Target::Named("name"), Lasting, [REASON],
        "Deletes the receiver with its URL, its secret and its unsent messages."
        "palyra notify rm {name} --reason {reason}" => Receiver "notifications";
    SET_LOG_LEVEL "set-log-level" "Change the log level" "DebugService/SetLogLevel",
        Target::None, None, [LOG_LEVEL, LOG_LEVEL_TTL],
        "All replicas log at this level, and then return to their configured level."
        "palyra debug log-level {level} --for {ttl_ms}ms" => Back "diagnosis";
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
