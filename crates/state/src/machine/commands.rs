//! The table of all commands. Each row gives the command's tag in the log, its name, its feature level, whether it is
//! deduplicated, who may issue it, and the check that this version knows all its enum values.
//!
//! A command's fields and behaviour are in its domain. Invariant: tags, names and levels never change, because the log
//! and older replicas depend on them.

use palyra_types::rights::areas::{self, ACCESS, BACKUPS, CLUSTER, POLICIES, RECEIVERS, SECRETS};
use palyra_types::rights::permissions::{
    APPLY, APPROVE, CONFIGURE, CONNECT, DEPLOY, DEVICES, ISSUE, JOBS, LABEL, LOGS, MAINTAIN, MEMORY, MODELS,
    OWN, PUSH, RESULTS, RUNS, SCHEDULE, UPLOAD, WITHDRAW,
};

use crate::access::Role;
use crate::actor::WireActor;
use crate::admit::Need;
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;

/// Whether a command's reply is stored, so that a retry gets the original reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remembered {
    /// The reply is always stored.
    Always,
    /// The reply is not stored, because the command is idempotent or too frequent.
    Never,
    /// The reply is stored only if an operator sent the command. Below feature level 4, it is always stored.
    Asked,
}

/// The fixed properties of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) level: u32,
    pub(crate) remembered: Remembered,
}

/// Marks a command that has no enum fields to validate. Other commands must validate theirs, because prost decodes an
/// unknown enum value as the default, and the replica would then diverge instead of halting.
const NO_ENUMS: bool = true;

macro_rules! commands {
    ($($domain_tag:tt $variant:ident $domain:ident {
        $($tag:tt $action:ident $command:tt $name:literal $level:literal $remembered:ident, $need:expr, $known:expr;)*
    })*) => {
        /// A requested state change, grouped by domain.
        #[derive(Clone, PartialEq, prost::Oneof)]
        #[allow(clippy::large_enum_variant, reason = "one is in memory at a time")]
        pub enum Command {
            $(
                #[doc = concat!("See [`crate::", stringify!($domain), "`].")]
                #[prost(message, tag = $domain_tag)]
                $variant($domain::Command),
            )*
        }

        #[derive(Clone, PartialEq, prost::Message)]
        pub(crate) struct WireEnvelope {
            #[prost(message, required, tag = "1")]
            pub(crate) request_id: Id,
            #[prost(message, required, tag = "2")]
            pub(crate) actor: WireActor,
            #[prost(uint64, optional, tag = "3")]
            pub(crate) wall_ms: Option<u64>,
            #[prost(uint64, optional, tag = "4")]
            pub(crate) steady_for_ms: Option<u64>,
            #[prost(oneof = "Command", tags($($domain_tag),*))]
            pub(crate) command: Option<Command>,
        }

        $(pub(crate) mod $domain {
            /// A command of this domain.
            #[derive(Clone, PartialEq, prost::Message)]
            pub struct Command {
                /// The requested operation.
                #[prost(oneof = "Action", tags($($tag),*))]
                pub action: Option<Action>,
            }

            /// The operations of this domain.
            #[derive(Clone, PartialEq, prost::Oneof)]
            #[allow(clippy::large_enum_variant, reason = "one is in memory at a time")]
            pub enum Action {
                $(
                    #[doc = concat!("`", $name, "`.")]
                    #[prost(message, tag = $tag)]
                    $action(crate::$domain::$action),
                )*
            }
        })*

        $($(
            impl From<crate::$domain::$action> for Command {
                fn from(command: crate::$domain::$action) -> Command {
                    Command::$variant($domain::Command { action: Some($domain::Action::$action(command)) })
                }
            }
        )*)*

        impl Command {
            /// The names of all commands.
            pub const ALL: &'static [&'static str] = &[$($($name),*),*];

            /// The command's table row; `None` for a command without an action, which [`crate::decode`] rejects.
            pub(crate) fn row(&self) -> Option<Row> {
                Some(match self {
                    $($(
                        Command::$variant($domain::Command { action: Some($domain::Action::$action(_)) }) => Row {
                            name: $name,
                            level: $level,
                            remembered: Remembered::$remembered,
                        },
                    )*
                    Command::$variant($domain::Command { action: None }) => return None,
                    )*
                })
            }

            /// Passes the command to its domain's handler.
            pub(crate) fn apply(&self, txn: &mut Txn<'_>) -> Result<Reply, Reject> {
                let empty = || Reject::new(Code::FieldInvalid, [&"the command", &"it is empty"]);
                match self {
                    $(Command::$variant(it) => crate::$domain::apply(txn, it.action.as_ref().ok_or_else(empty)?),)*
                }
            }

            /// Whether this binary knows the command and every enum value in it.
            #[allow(unused_variables, reason = "a row may bind its command for another column")]
            pub(crate) fn is_known(&self) -> bool {
                match self {
                    $($(
                        Command::$variant($domain::Command { action: Some($domain::Action::$action $command) }) =>
                            $known,
                    )*
                    Command::$variant($domain::Command { action: None }) => false,
                    )*
                }
            }

            /// Which actors may issue the command.
            #[allow(unused_variables, reason = "a row may bind its command for another column")]
            pub(crate) fn need(&self) -> Need {
                match self {
                    $($(
                        Command::$variant($domain::Command { action: Some($domain::Action::$action $command) }) =>
                            $need,
                    )*
                    Command::$variant($domain::Command { action: None }) => Need::System,
                    )*
                }
            }
        }
    };
}

commands! {
    10 Cluster cluster {
        1 Genesis(_) "cluster.genesis" 3 Always, Need::System, NO_ENUMS;
        2 MintJoinToken(command) "cluster.mint_join_token" 3 Always, Need::Right(ISSUE),
            command.settings.as_ref().is_none_or(crate::cluster::ReplicaSettings::is_known);
        3 AllocateReplica(_) "cluster.allocate_replica" 3 Always, Need::Replica, NO_ENUMS;
        4 AdmitReplica(_) "cluster.admit_replica" 3 Always, Need::Replica, NO_ENUMS;
        5 SetReplicaStatus(command) "cluster.set_replica_status" 3 Always, Need::Replica,
            crate::cluster::ReplicaStatus::is_valid(command.status);
        6 UpdateReplicaAddresses(_) "cluster.update_replica_addresses" 3 Always, Need::ReplicaOr(CONFIGURE.on(CLUSTER)),
            NO_ENUMS;
        7 RemoveReplica(_) "cluster.remove_replica" 3 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        8 RaiseFeatureLevel(_) "cluster.raise_feature_level" 3 Always, Need::ReplicaOr(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        9 RevokeJoinToken(_) "cluster.revoke_join_token" 5 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        20 AnnounceCertificate(_) "cluster.announce_certificate" 3 Always, Need::Replica, NO_ENUMS;
        // Not deduplicated, because the command names the state that it applies to.
        21 ResetTime(_) "cluster.reset_time" 7 Never, Need::Replica, NO_ENUMS;
        22 SetReplica(command) "cluster.set_replica" 7 Always,
            Need::Right(CONFIGURE.on(CLUSTER)), command.settings.is_known();
        23 ReplaceVoter(_) "cluster.replace_voter" 7 Always, Need::Replica, NO_ENUMS;
        24 BeginDrill(_) "cluster.begin_drill" 7 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        // Not deduplicated, because the command has a sequence number.
        25 RecordDrill(_) "cluster.record_drill" 7 Never, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
    }
    11 Access access {
        1 AddOperator(command) "access.add_operator" 3 Always, Need::Right(ISSUE), Role::is_valid(command.role);
        2 RemoveOperator(_) "access.remove_operator" 3 Always, Need::Right(CONFIGURE.on(ACCESS)), NO_ENUMS;
        3 SetRole(command) "access.set_role" 3 Always, Need::Right(ISSUE), Role::is_valid(command.role);
        // The replica has checked that the local caller is root or the replica's own user.
        4 RecoverAdmin(_) "access.recover_admin" 4 Always, Need::Replica, NO_ENUMS;
        5 CreateToken(command) "access.create_token" 4 Always, Need::Right(OWN), Role::is_valid(command.role);
        6 RevokeToken(_) "access.revoke_token" 4 Always, Need::Right(OWN), NO_ENUMS;
        10 OpenSession(_) "access.open_session" 4 Always, Need::Replica, NO_ENUMS;
        // The replica has verified the identity provider's signature.
        11 CompanySignIn(command) "access.company_sign_in" 4 Always, Need::Replica,
            command.role.is_none_or(Role::is_valid);
        12 RestoreOperator(_) "access.restore_operator" 4 Always, Need::Right(ISSUE), NO_ENUMS;
        20 ForgetOperator(_) "access.forget_operator" 5 Always, Need::Right(CONFIGURE.on(ACCESS)), NO_ENUMS;
        21 SetLimit(_) "access.set_limit" 5 Always, Need::Right(CONFIGURE.on(ACCESS)), NO_ENUMS;
        22 AddService(command) "access.add_service" 7 Always, Need::Right(ISSUE), Role::is_valid(command.role);
        23 TransferAutomation(_) "access.transfer" 7 Always, Need::Right(CONFIGURE.on(ACCESS)), NO_ENUMS;
        // Not deduplicated, because they do nothing the second time.
        24 ExpireOperator(_) "access.expire_operator" 7 Never, Need::Replica, NO_ENUMS;
        25 RecordUse(_) "access.record_use" 7 Never, Need::Replica, NO_ENUMS;
        // The replica has verified the issuer's signature.
        26 PipelineSignIn(_) "access.pipeline_sign_in" 7 Always, Need::Replica, NO_ENUMS;
    }
    12 Identity identity {
        1 RevokeDevice(_) "identity.revoke_device" 3 Always, Need::Right(DEVICES), NO_ENUMS;
        2 RenewCertificate(command) "identity.renew_certificate" 3 Always, Need::Node(command.device_id), NO_ENUMS;
        3 RevokeOperatorCertificate(_) "identity.revoke_operator_certificate" 3 Always,
            Need::Right(CONFIGURE.on(ACCESS)),
            NO_ENUMS;
        4 RenewOperatorCertificate(command) "identity.renew_operator_certificate" 3 Always,
            Need::Certificate(command.name.clone()), NO_ENUMS;
        10 RemoveDevice(_) "identity.remove_device" 3 Always, Need::Right(DEVICES), NO_ENUMS;
        11 PurgeDevice(_) "identity.purge_device" 3 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        5 ConfirmCertificate(_) "identity.confirm_certificate" 3 Always, Need::Right(OWN), NO_ENUMS;
        6 RotateDevice(_) "identity.rotate_device" 3 Always, Need::Right(DEVICES), NO_ENUMS;
        7 RecoverDevice(_) "identity.recover_device" 3 Always, Need::Replica, NO_ENUMS;
        8 ClearClone(_) "identity.clear_clone" 3 Always, Need::Right(DEVICES), NO_ENUMS;
        12 RenameDevice(_) "identity.rename_device" 4 Always, Need::Right(LABEL), NO_ENUMS;
        13 ReplaceDevice(_) "identity.replace_device" 7 Always, Need::Right(DEVICES.and(LABEL)), NO_ENUMS;
        9 SetPolicy(_) "identity.set_policy" 3 Always, Need::Right(CONFIGURE.on(POLICIES)), NO_ENUMS;
    }
    13 Pairing pairing {
        1 MintCode(command) "pairing.mint_code" 3 Always, Need::Right(DEVICES),
            crate::pairing::Method::is_valid(command.method);
        2 RevokeCode(_) "pairing.revoke_code" 3 Always, Need::Right(DEVICES), NO_ENUMS;
        3 BeginAttempt(command) "pairing.begin_attempt" 3 Always, Need::Enrol,
            crate::pairing::Method::is_valid(command.method);
        4 FailAttempt(_) "pairing.fail_attempt" 3 Always, Need::Enrol, NO_ENUMS;
        5 Prove(_) "pairing.prove" 3 Always, Need::Enrol, NO_ENUMS;
        6 Approve(_) "pairing.approve" 3 Always, Need::Right(DEVICES.and(APPROVE)), NO_ENUMS;
        7 Reject(_) "pairing.reject" 3 Always, Need::Right(DEVICES.and(APPROVE)), NO_ENUMS;
        8 MarkCompleted(_) "pairing.mark_completed" 3 Always, Need::Replica, NO_ENUMS;
        9 Expire(_) "pairing.expire" 3 Never, Need::Replica, NO_ENUMS;
        20 CreateKey(command) "pairing.create_key" 5 Always,
            Need::Right(if command.approve { DEVICES.and(APPROVE) } else { DEVICES }), NO_ENUMS;
        21 ExtendKey(_) "pairing.extend_key" 5 Always, Need::Right(DEVICES), NO_ENUMS;
        22 RevokeKey(_) "pairing.revoke_key" 5 Always, Need::Right(DEVICES), NO_ENUMS;
        // Not deduplicated: the device id identifies a retry, even one that another replica proposes.
        23 Enrol(_) "pairing.enrol" 5 Never, Need::Replica, NO_ENUMS;
        24 SweepKeys(_) "pairing.sweep_keys" 5 Never, Need::Replica, NO_ENUMS;
    }
    14 Nodes nodes {
        1 Register(command) "nodes.register" 3 Always, Need::Node(command.device_id),
            command.capabilities.iter().all(|it| crate::nodes::Effect::is_valid(it.effect));
        2 Attach(command) "nodes.attach" 3 Always, Need::Node(command.device_id), NO_ENUMS;
        3 Detach(command) "nodes.detach" 3 Never, Need::NodeOrReplica(command.device_id), NO_ENUMS;
        4 DetachReplica(_) "nodes.detach_replica" 3 Never, Need::Replica, NO_ENUMS;
        5 DetachMany(command) "nodes.detach_many" 3 Asked, Need::Replica,
            command.ends.iter().all(|end| crate::nodes::How::is_valid(end.how));
        6 Lapse(_) "nodes.lapse" 3 Asked, Need::Replica, NO_ENUMS;
        7 Cordon(_) "nodes.cordon" 4 Always, Need::Right(MAINTAIN), NO_ENUMS;
        8 Uncordon(_) "nodes.uncordon" 4 Always, Need::Right(MAINTAIN), NO_ENUMS;
        20 Label(_) "nodes.label" 5 Always, Need::Right(LABEL), NO_ENUMS;
        21 ReportFacts(command) "nodes.report_facts" 5 Never, Need::Node(command.device_id), NO_ENUMS;
        22 ReportSchemas(command) "nodes.report_schemas" 5 Never, Need::Node(command.device_id), NO_ENUMS;
        23 ReportInventory(command) "nodes.report_inventory" 7 Never, Need::Node(command.device_id), NO_ENUMS;
    }
    15 Dispatch dispatch {
        1 Submit(command) "dispatch.submit" 3 Always, Need::Right(JOBS),
            crate::dispatch::Priority::is_valid(command.priority);
        2 Complete(command) "dispatch.complete" 3 Always, Need::AnyNode,
            crate::dispatch::Outcome::is_valid(command.outcome);
        3 AwaitMediation(_) "dispatch.await_mediation" 3 Always, Need::AnyNode, NO_ENUMS;
        4 ResumeFromMediation(_) "dispatch.resume_from_mediation" 3 Always, Need::AnyNode, NO_ENUMS;
        5 Cancel(_) "dispatch.cancel" 3 Always, Need::Right(JOBS), NO_ENUMS;
        6 Expire(_) "dispatch.expire" 3 Never, Need::Replica, NO_ENUMS;
        7 Wake(_) "dispatch.wake" 3 Asked, Need::Replica, NO_ENUMS;
    }
    16 Ca ca {
        1 BeginRoot(_) "ca.begin_root" 3 Always, Need::Right(ISSUE), NO_ENUMS;
        2 AdvanceRoot(command) "ca.advance_root" 3 Always, Need::Right(CONFIGURE.on(CLUSTER)),
            crate::ca::Phase::is_valid(command.from);
        3 RevertRoot(command) "ca.revert_root" 3 Always, Need::Right(CONFIGURE.on(CLUSTER)),
            crate::ca::Phase::is_valid(command.from);
        4 CertifyAuthority(_) "ca.certify_authority" 3 Always, Need::Replica, NO_ENUMS;
        5 RotateAuthority(_) "ca.rotate_authority" 3 Always, Need::Replica, NO_ENUMS;
        6 AskRotation(_) "ca.ask_rotation" 3 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        7 RetireAuthority(_) "ca.retire_authority" 3 Always, Need::Replica, NO_ENUMS;
        8 Acknowledge(_) "ca.acknowledge" 3 Always, Need::Replica, NO_ENUMS;
        9 ReplicaReady(_) "ca.replica_ready" 3 Always, Need::Replica, NO_ENUMS;
        10 PublishCrl(_) "ca.publish_crl" 3 Always, Need::Replica, NO_ENUMS;
        11 ExtendRoot(_) "ca.extend_root" 7 Always, Need::Replica, NO_ENUMS;
    }
    17 Approvals approvals {
        1 CreateGrant(command) "approvals.create_grant" 3 Always, Need::Right(RUNS),
            crate::approvals::Risk::is_valid(command.risk) && command.run.as_ref().is_none_or(|run| run.is_known());
        2 RevokeGrant(_) "approvals.revoke_grant" 3 Always, Need::Right(RUNS), NO_ENUMS;
        3 Decide(command) "approvals.decide" 3 Always, Need::Right(APPROVE),
            crate::approvals::Scope::is_valid(command.scope);
        4 Expire(_) "approvals.expire" 3 Never, Need::Replica, NO_ENUMS;
        5 SetPolicy(_) "approvals.set_policy" 3 Always, Need::Right(CONFIGURE.on(POLICIES).and(APPROVE)), NO_ENUMS;
        6 Withdraw(_) "approvals.withdraw" 3 Always, Need::Right(WITHDRAW), NO_ENUMS;
    }
    18 Workers workers {
        1 SetPolicy(command) "fleet.set_policy" 3 Always, Need::Right(CONFIGURE.on(POLICIES)),
            command.policy.capabilities.iter().all(crate::workers::TrustedCapability::is_known);
        2 OpenChallenge(command) "fleet.open_challenge" 3 Always, Need::Node(command.worker_id), NO_ENUMS;
        3 Attest(command) "fleet.attest" 3 Always, Need::Node(command.worker_id), NO_ENUMS;
        4 Quarantine(_) "fleet.quarantine" 3 Always, Need::Right(MAINTAIN), NO_ENUMS;
        5 Reverify(_) "fleet.reverify" 3 Always, Need::Right(MAINTAIN), NO_ENUMS;
        6 Release(_) "fleet.release" 3 Always, Need::Right(MAINTAIN), NO_ENUMS;
        7 Drain(_) "fleet.drain" 3 Always, Need::Right(MAINTAIN), NO_ENUMS;
        8 Cleanup(_) "fleet.cleanup" 3 Always, Need::Right(MAINTAIN), NO_ENUMS;
        9 Violate(command) "fleet.violate" 3 Always, Need::Node(command.worker_id), NO_ENUMS;
        10 Lapse(_) "fleet.lapse" 3 Never, Need::Replica, NO_ENUMS;
        11 Recheck(_) "fleet.recheck" 3 Never, Need::Replica, NO_ENUMS;
        12 Reap(_) "fleet.reap" 3 Asked, Need::ReplicaOr(MAINTAIN), NO_ENUMS;
    }
    19 Runs runs {
        1 StartRun(command) "leases.start_run" 3 Always, Need::Right(RUNS), command.is_known();
        // Operators upload inputs, and workers upload outputs.
        2 PutArtifact(command) "leases.put_artifact" 3 Always,
            if command.lease_id.is_none() { Need::Right(RUNS) } else { Need::AnyNode }, NO_ENUMS;
        3 CancelRun(_) "leases.cancel_run" 3 Always, Need::Right(RUNS), NO_ENUMS;
        4 Accept(_) "leases.accept" 3 Always, Need::AnyNode, NO_ENUMS;
        // Not deduplicated, because a repeated renewal is harmless: it only moves the deadline later.
        5 Renew(_) "leases.renew" 3 Never, Need::Replica, NO_ENUMS;
        6 Finish(command) "leases.finish" 3 Always, Need::AnyNode, crate::runs::Outcome::is_valid(command.outcome);
        7 Cleaned(_) "leases.cleaned" 3 Always, Need::AnyNode, NO_ENUMS;
        8 RevokeLease(_) "leases.revoke_lease" 3 Always, Need::Right(RUNS), NO_ENUMS;
        9 Expire(_) "leases.expire" 3 Never, Need::Replica, NO_ENUMS;
        10 Reconcile(command) "leases.reconcile" 3 Always, Need::Node(command.worker_id),
            command.held.iter().all(|held| crate::runs::HeldState::is_valid(held.state));
    }
    20 Policy policy {
        1 Set(_) "policy.set" 4 Always, Need::Right(CONFIGURE.on(POLICIES)), NO_ENUMS;
        2 Remove(_) "policy.remove" 4 Always, Need::Right(CONFIGURE.on(POLICIES)), NO_ENUMS;
        3 Permit(command) "policy.permit" 4 Never, Need::Replica, Role::is_valid(command.principal.role);
    }
    21 Vault vault {
        1 SetSecret(_) "vault.set_secret" 4 Always, Need::Right(CONFIGURE.on(SECRETS)), NO_ENUMS;
        2 UseVersion(_) "vault.use_version" 4 Always, Need::Right(CONFIGURE.on(SECRETS)), NO_ENUMS;
        3 DestroyVersion(_) "vault.destroy_version" 4 Always, Need::Right(CONFIGURE.on(SECRETS)), NO_ENUMS;
        4 RemoveSecret(_) "vault.remove_secret" 4 Always, Need::Right(CONFIGURE.on(SECRETS)), NO_ENUMS;
        5 BeginRekey(_) "vault.begin_rekey" 4 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        6 Acknowledge(_) "vault.acknowledge" 4 Always, Need::Replica, NO_ENUMS;
        7 AdvanceRekey(_) "vault.advance_rekey" 4 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        8 AbortRekey(_) "vault.abort_rekey" 4 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        9 Reseal(command) "vault.reseal" 4 Always, Need::Replica,
            command.blobs.iter().all(|blob| blob.place.is_some());
        10 ExportKek(_) "vault.export_kek" 4 Always, Need::Right(ISSUE), NO_ENUMS;
    }
    22 Egress egress {
        1 SetPolicy(_) "egress.set_policy" 4 Always, Need::Right(CONFIGURE.on(POLICIES)), NO_ENUMS;
        2 TrustProxy(_) "egress.trust_proxy" 4 Always, Need::Right(ISSUE), NO_ENUMS;
        3 RemoveProxy(_) "egress.remove_proxy" 4 Always, Need::Right(CONFIGURE.on(POLICIES)), NO_ENUMS;
        4 AttestProxy(command) "egress.attest_proxy" 4 Always, Need::Node(command.proxy_id), NO_ENUMS;
        5 Refuse(command) "egress.refuse" 4 Always, Need::Node(command.claim.proxy_id), NO_ENUMS;
        6 UseSecret(command) "egress.use_secret" 4 Never, Need::Node(command.claim.proxy_id), NO_ENUMS;
    }
    23 Backup backup {
        // Needs the right to issue credentials, because the schedule outlives a token and decides where backups go.
        1 SetSchedule(_) "backup.set_schedule" 4 Always, Need::Right(ISSUE), NO_ENUMS;
        2 Export(_) "backup.export" 4 Always, Need::Right(CONFIGURE.on(BACKUPS)), NO_ENUMS;
        3 Record(command) "backup.record" 4 Always, Need::ReplicaOr(CONFIGURE.on(BACKUPS)),
            crate::backup::Step::is_valid(command.failed_step);
        4 Readmit(command) "backup.readmit" 4 Never, Need::Replica,
            crate::identity::CertificateKind::is_valid(command.kind);
        5 Open(_) "backup.open" 7 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
    }
    24 Schedules schedules {
        1 Set(command) "schedules.set" 4 Always, Need::Right(SCHEDULE), command.spec.is_known();
        2 Pause(_) "schedules.pause" 4 Always, Need::ReplicaOr(SCHEDULE), NO_ENUMS;
        3 Resume(_) "schedules.resume" 4 Always, Need::Right(SCHEDULE), NO_ENUMS;
        4 Trigger(_) "schedules.trigger" 4 Always, Need::Right(SCHEDULE), NO_ENUMS;
        5 Backfill(_) "schedules.backfill" 4 Always, Need::Right(SCHEDULE), NO_ENUMS;
        6 Remove(_) "schedules.remove" 4 Always, Need::Right(SCHEDULE), NO_ENUMS;
        7 Fire(_) "schedules.fire" 4 Never, Need::Replica, NO_ENUMS;
    }
    25 Models models {
        1 SetProvider(_) "models.set_provider" 4 Always, Need::Right(CONFIGURE.on(areas::MODELS)), NO_ENUMS;
        2 SetProject(_) "models.set_project" 4 Always, Need::Right(CONFIGURE.on(areas::MODELS)), NO_ENUMS;
        3 SetBudget(command) "models.set_budget" 4 Always, Need::Right(CONFIGURE.on(areas::MODELS)),
            crate::models::Window::is_valid(command.budget.window);
        4 Remove(command) "models.remove" 4 Always, Need::Right(CONFIGURE.on(areas::MODELS)),
            crate::models::Kind::is_valid(command.kind);
        // A viewer must also be a member of a project; the command's handler checks that.
        5 Reserve(command) "models.reserve" 4 Never,
            if command.task_id.is_none() && command.payer.is_empty() { Need::Right(MODELS) }
            else { Need::Replica }, NO_ENUMS;
        6 Extend(_) "models.extend" 4 Never, Need::Replica, NO_ENUMS;
        7 Settle(_) "models.settle" 4 Never, Need::Replica, NO_ENUMS;
        8 Expire(_) "models.expire" 4 Never, Need::Replica, NO_ENUMS;
    }
    26 Tasks tasks {
        1 Start(_) "tasks.start" 4 Always, Need::Right(RUNS), NO_ENUMS;
        2 Cancel(_) "tasks.cancel" 4 Always, Need::Right(RUNS), NO_ENUMS;
        3 Claim(_) "tasks.claim" 4 Never, Need::Replica, NO_ENUMS;
        4 Append(command) "tasks.append" 4 Never, Need::Replica, crate::tasks::Kind::is_valid(command.kind);
    }
    27 Journal journal {
        1 SetRetention(_) "journal.set_retention" 5 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        2 Trim(_) "journal.trim" 5 Never, Need::Replica, NO_ENUMS;
        3 RecordDenials(_) "journal.record_denials" 5 Never, Need::Replica, NO_ENUMS;
        // Not deduplicated, because the stream's id identifies a repeated row.
        4 OpenStream(command) "journal.open_stream" 5 Never,
            Need::Right(if command.stream.unit.is_empty() { CONNECT.or(RUNS) } else { LOGS }), NO_ENUMS;
        5 CloseStream(_) "journal.close_stream" 5 Never, Need::Replica, NO_ENUMS;
    }
    28 Rollouts rollouts {
        1 Start(_) "rollouts.start" 5 Always, Need::Right(JOBS), NO_ENUMS;
        2 Enlist(_) "rollouts.enlist" 5 Never, Need::Replica, NO_ENUMS;
        3 Release(_) "rollouts.release" 5 Never, Need::Replica, NO_ENUMS;
        // Not deduplicated, because a dispatch accepts only one result for each attempt.
        4 Report(command) "rollouts.report" 5 Never, Need::Replica,
            command.results.iter().all(|it| crate::dispatch::Outcome::is_valid(it.complete.outcome));
        5 Advance(_) "rollouts.advance" 5 Never, Need::Replica, NO_ENUMS;
        6 Prune(_) "rollouts.prune" 5 Never, Need::Replica, NO_ENUMS;
        7 Pause(_) "rollouts.pause" 5 Always, Need::Right(JOBS.or(DEPLOY)), NO_ENUMS;
        8 Resume(_) "rollouts.resume" 5 Always, Need::Right(JOBS.or(DEPLOY)), NO_ENUMS;
        9 Cancel(_) "rollouts.cancel" 5 Always, Need::Right(JOBS.or(DEPLOY)), NO_ENUMS;
        10 Retry(_) "rollouts.retry" 5 Always, Need::Right(JOBS.or(DEPLOY)), NO_ENUMS;
        11 Repair(_) "rollouts.repair" 6 Never, Need::Replica, NO_ENUMS;
    }
    29 Memory memory {
        1 Remember(_) "memory.remember" 5 Always, Need::Right(MEMORY), NO_ENUMS;
        // A viewer can delete only from their own scope; the command's handler checks that.
        2 Forget(_) "memory.forget" 5 Always, Need::Right(MODELS.or(MEMORY)), NO_ENUMS;
        3 SetModel(_) "memory.set_model" 5 Always, Need::Right(CONFIGURE.on(areas::MODELS)), NO_ENUMS;
        4 StoreVectors(_) "memory.store_vectors" 5 Never, Need::Replica, NO_ENUMS;
        5 Sweep(_) "memory.sweep" 5 Never, Need::Replica, NO_ENUMS;
    }
    30 Blobs blobs {
        // Not deduplicated, because a holder has at most one reference to a blob.
        1 CommitBlob(command) "blobs.commit" 5 Never,
            if matches!(command.holder, crate::blobs::Holder::Upload(_)) { Need::Right(UPLOAD) }
            else { Need::AnyNode }, command.holder.is_known();
        2 RemoveBlob(command) "blobs.remove" 5 Always,
            Need::Right(if command.force { CONFIGURE.on(CLUSTER) } else { UPLOAD }), NO_ENUMS;
        3 SetQuota(_) "blobs.set_quota" 5 Always, Need::Right(CONFIGURE.on(CLUSTER)), NO_ENUMS;
        4 Sweep(_) "blobs.sweep" 5 Never, Need::Replica, NO_ENUMS;
        5 RecordDownload(command) "blobs.record_download" 6 Never, Need::Right(RESULTS),
            command.holder.is_known();
    }
    31 Bundles bundles {
        1 Push(_) "bundles.push" 5 Always, Need::Right(PUSH), NO_ENUMS;
        2 Remove(_) "bundles.remove" 5 Always, Need::Right(PUSH), NO_ENUMS;
    }
    32 Notify notify {
        1 Set(command) "notify.set" 5 Always, Need::Right(CONFIGURE.on(RECEIVERS)),
            crate::notify::Format::is_valid(command.spec.format);
        2 Remove(_) "notify.remove" 5 Always, Need::Right(CONFIGURE.on(RECEIVERS)), NO_ENUMS;
        3 SetPaused(_) "notify.set_paused" 5 Always, Need::Right(CONFIGURE.on(RECEIVERS)), NO_ENUMS;
        4 RotateSecret(_) "notify.rotate_secret" 5 Always, Need::Right(CONFIGURE.on(RECEIVERS)), NO_ENUMS;
        5 Enqueue(command) "notify.enqueue" 5 Never, Need::Replica,
            command.messages.iter().all(crate::notify::Message::is_known);
        6 Acknowledge(_) "notify.acknowledge" 5 Never, Need::Replica, NO_ENUMS;
        7 ReportFailure(_) "notify.report_failure" 5 Never, Need::Replica, NO_ENUMS;
    }
    33 Config config {
        // Each step also needs the right of its own command.
        1 Apply(command) "config.apply" 5 Always, Need::Right(APPLY), command.is_known();
    }
    34 History history {
        // Not deduplicated, because a period gets at most one sample.
        1 Record(_) "history.record" 5 Never, Need::Replica, NO_ENUMS;
    }
    35 Health health {
        1 Silence(_) "health.silence" 6 Always, Need::Right(MAINTAIN), NO_ENUMS;
        2 Unsilence(_) "health.unsilence" 6 Always, Need::Right(MAINTAIN), NO_ENUMS;
    }
    36 Ports ports {
        // Its handler refuses a token without `connect`, so that the refusal is stored as in earlier releases.
        1 RequestAccess(_) "ports.request_access" 6 Always, Need::Right(CONNECT.or(RUNS)), NO_ENUMS;
        2 Cut(_) "ports.cut" 6 Always, Need::Right(CONNECT.or(RUNS)), NO_ENUMS;
        // Not deduplicated, because it skips the connections that have ended.
        3 Abandon(_) "ports.abandon" 6 Never, Need::Replica, NO_ENUMS;
    }
    37 Deployments deployments {
        1 Set(_) "deployments.set" 6 Always, Need::Right(DEPLOY), NO_ENUMS;
        2 Pause(_) "deployments.pause" 6 Always, Need::Right(DEPLOY), NO_ENUMS;
        3 Resume(_) "deployments.resume" 6 Always, Need::Right(DEPLOY), NO_ENUMS;
        4 Retry(_) "deployments.retry" 6 Always, Need::Right(DEPLOY), NO_ENUMS;
        5 Remove(_) "deployments.remove" 6 Always, Need::Right(DEPLOY), NO_ENUMS;
    }
    38 Teams teams {
        1 Assign(_) "teams.assign" 6 Always, Need::Right(CONFIGURE.on(ACCESS)), NO_ENUMS;
        2 Restrict(_) "teams.restrict" 6 Always, Need::Right(ISSUE), NO_ENUMS;
    }
    39 SavedData saved_data {
        1 SetSchedule(_) "data.set_schedule" 7 Always, Need::Right(crate::saved_data::RIGHT), NO_ENUMS;
        2 RequestRestore(_) "data.request_restore" 7 Always, Need::Right(crate::saved_data::RIGHT), NO_ENUMS;
        3 ConfirmRestore(command) "data.confirm_restore" 7 Never, Need::Node(command.device_id), NO_ENUMS;
        4 RemoveCopies(_) "data.remove_copies" 7 Always, Need::Right(crate::saved_data::RIGHT), NO_ENUMS;
    }
}
