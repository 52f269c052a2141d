//! Every call of operators, one row each: its name, the least role, its kind, and the method that answers it.
//!
//! The kinds: `unary` has one answer; `local` too, and works without a quorum; `stream` has many answers; `duplex` has
//! many requests as well. Invariant: the caller is admitted before the request is looked at.

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_state::access::Role;
use prost::Message;

use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::base::viewer;
use crate::components::pools::Permit;
use crate::control::Control;

/// Admits the caller, and answers the request `Q` with `A`.
pub type Handler<Q, A> = fn(Control, Origin, Q) -> BoxFuture<'static, Result<A, Error>>;

/// A transport that serves calls. A path is that of gRPC: `/package.Service/Method`.
pub trait Router {
    /// Serves a call with one answer.
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    );

    /// Serves a call with many answers.
    fn stream<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, Answers<A>>,
    );

    /// Serves a call with many requests and answers.
    fn duplex<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<BoxStream<'static, Result<Q, Error>>, Answers<A>>,
    );
}

/// Keeps a permit for as long as a stream is open.
fn holding<A: 'static>(permit: Option<Permit>, answers: Answers<A>) -> Answers<A> {
    let held = answers.map(move |answer| {
        let _ = &permit;
        answer
    });
    held.boxed()
}

macro_rules! route {
    ($router:ident, $path:expr, $role:ident, unary, $method:ident) => {
        $router.unary($path, |control, origin, request| {
            Box::pin(async move {
                let answer = async {
                    let caller = control.admit_operator(&origin.peer, Role::$role)?;
                    let _permit = control.enter_call(&caller, stringify!($method))?;
                    let reply = control.$method(&caller, request).await?;
                    Ok::<_, Error>(viewer::redact(&caller, reply))
                };
                control.noted(&origin, $path, answer.await)
            })
        })
    };
    ($router:ident, $path:expr, Viewer, local, $method:ident) => {
        $router.unary($path, |control, origin, request| {
            Box::pin(async move {
                let caller = control.noted(&origin, $path, control.admit_operator_local(&origin.peer))?;
                let reply = control.$method(&origin.peer, request).await?;
                Ok(viewer::redact(&caller, reply))
            })
        })
    };
    ($router:ident, $path:expr, $role:ident, stream, $method:ident) => {
        $router.stream($path, |control, origin, request| {
            Box::pin(async move {
                let caller =
                    control.noted(&origin, $path, control.admit_operator(&origin.peer, Role::$role))?;
                let permit = control.enter_call(&caller, stringify!($method))?;
                let answers =
                    control.noted(&origin, $path, control.$method(origin.clone(), request).await)?;
                Ok(holding(permit, answers))
            })
        })
    };
    ($router:ident, $path:expr, $role:ident, duplex, $method:ident) => {
        $router.duplex($path, |control, origin, requests| {
            Box::pin(async move {
                let caller =
                    control.noted(&origin, $path, control.admit_operator(&origin.peer, Role::$role))?;
                let permit = control.enter_call(&caller, stringify!($method))?;
                Ok(holding(permit, control.$method(origin, requests)))
            })
        })
    };
}

macro_rules! calls {
    ($($service:literal { $($name:ident $role:ident $kind:ident $method:ident;)* })*) => {
        /// The path of each call, and the least role that may make it.
        pub const ALL: &[(&str, Role)] = &[$($((concat!("/", $service, "/", stringify!($name)), Role::$role),)*)*];

        /// Hands every call to a transport.
        pub fn route(router: &mut impl Router) {
            $($(route!(router, concat!("/", $service, "/", stringify!($name)), $role, $kind, $method);)*)*
        }
    };
}

/// Hands the calls of proxies and workers about egress to a transport. Their callers are nodes.
pub fn route_proxies(router: &mut impl Router) {
    macro_rules! of_nodes {
        ($($name:ident $method:ident;)*) => {$(
            router.unary(concat!("/palyra.egress.v1.ProxyService/", stringify!($name)), |control, origin, request| {
                Box::pin(async move {
                    let caller = control.admit_node(&origin.peer)?;
                    control.$method(&caller, request).await
                })
            });
        )*};
    }
    of_nodes! {
        FindProxies   find_proxies;
        GetChallenge  proxy_challenge;
        AttestProxy   attest_proxy;
        GetTerms      lease_terms;
        GetInjections lease_injections;
        ReportRefusal report_refusal;
    }
}

calls! {
    "palyra.access.v1.AccessService" {
        WhoAmI                Viewer   local  who_am_i;
        ListOperators         Viewer   unary  list_operators;
        AddOperator           Admin    unary  add_operator;
        RemoveOperator        Admin    unary  remove_operator;
        RestoreOperator       Admin    unary  restore_operator;
        ForgetOperator        Admin    unary  forget_operator;
        RenewCertificate      Viewer   unary  renew_operator;
        ConfirmCertificate    Viewer   unary  confirm_certificate;
        RevokeCertificate     Admin    unary  revoke_operator_certificate;
    }
    "palyra.access.v1.SessionService" {
        CreateSignIn          Viewer   unary  create_sign_in;
        ListSessions          Viewer   unary  list_browser_sessions;
        RevokeSession         Viewer   unary  revoke_browser_session;
    }
    "palyra.access.v1.TokenService" {
        CreateToken           Viewer   unary  create_token;
        ListTokens            Viewer   unary  list_tokens;
        RevokeToken           Viewer   unary  revoke_token;
        ApproveLogin          Viewer   unary  approve_login;
    }
    "palyra.approval.v1.ApprovalService" {
        List                  Viewer   unary  list_approvals;
        Get                   Viewer   unary  get_approval;
        Wait                  Viewer   unary  wait_approval;
        Decide                Operator unary  decide_approval;
        Withdraw              Operator unary  withdraw_approval;
        GetPolicy             Viewer   unary  approval_policy;
        SetPolicy             Admin    unary  set_approval_policy;
    }
    "palyra.approval.v1.GrantService" {
        Create                Operator unary  create_grant;
        List                  Viewer   unary  list_grants;
        Get                   Viewer   unary  get_grant;
        Revoke                Operator unary  revoke_grant;
    }
    "palyra.backup.v1.BackupService" {
        GetBackups            Viewer   unary  get_backups;
        SaveBackup            Admin    stream save_backup;
        RecordBackup          Admin    unary  record_backup;
        SetBackupSchedule     Admin    unary  set_backup_schedule;
        RemoveBackupSchedule  Admin    unary  remove_backup_schedule;
    }
    "palyra.bulk.v1.BulkService" {
        CordonNodes           Operator unary  cordon_nodes;
        UncordonNodes         Operator unary  uncordon_nodes;
        RotateDevices         Operator unary  rotate_devices;
        DrainWorkers          Operator unary  drain_workers;
        ReleaseWorkers        Operator unary  release_workers;
        QuarantineWorkers     Operator unary  quarantine_workers;
        CancelJobs            Operator unary  cancel_jobs;
        CancelRuns            Operator unary  cancel_runs;
    }
    "palyra.ca.v1.CaService" {
        Status                Viewer   unary  ca_status;
        Trust                 Viewer   unary  operator_trusts;
        RotateAuthority       Admin    unary  rotate_authorities;
        BeginRoot             Admin    unary  begin_root;
        AdvanceRoot           Admin    unary  advance_root;
        RevertRoot            Admin    unary  revert_root;
    }
    "palyra.cluster.v1.ClusterService" {
        Status                Viewer   local  cluster_status;
        MintJoinToken         Admin    unary  mint_join_token;
        ListJoinTokens        Admin    unary  list_join_tokens;
        RevokeJoinToken       Admin    unary  revoke_join_token;
        TransferLeader        Admin    unary  transfer_leader;
        RemoveReplica         Admin    unary  remove_replica;
        TriggerSnapshot       Admin    unary  trigger_snapshot;
    }
    "palyra.debug.v1.DebugService" {
        InspectReplicas       Viewer   local  inspect_replicas;
        SetLogLevel           Admin    unary  set_log_level;
        CollectLogs           Admin    unary  collect_logs;
    }
    "palyra.dispatch.v1.DispatchService" {
        Invoke                Operator unary  invoke;
        Cancel                Operator unary  cancel_dispatch;
        Wait                  Viewer   unary  wait_dispatch;
        Get                   Viewer   unary  get_dispatch;
        List                  Viewer   unary  list_dispatches;
        Logs                  Viewer   unary  logs;
    }
    "palyra.journal.v1.JournalService" {
        Tail                  Viewer   stream tail;
        StreamEvents          Viewer   stream stream_events;
        ListRows              Viewer   unary  list_rows;
        Search                Viewer   unary  search_record;
        Verify                Viewer   unary  verify_journal;
        GetRetention          Viewer   unary  get_retention;
        SetRetention          Admin    unary  set_retention;
    }
    "palyra.limit.v1.LimitService" {
        ListLimits            Viewer   unary  list_limits;
        SetLimit              Admin    unary  set_limit;
    }
    "palyra.model.v1.ModelService" {
        CallModel             Viewer   stream call_model;
        ListProviders         Viewer   unary  list_providers;
        SetProvider           Admin    unary  set_provider;
        RemoveProvider        Admin    unary  remove_provider;
        ListProjects          Viewer   unary  list_projects;
        SetProject            Admin    unary  set_project;
        RemoveProject         Admin    unary  remove_project;
        ListBudgets           Viewer   unary  list_budgets;
        SetBudget             Admin    unary  set_budget;
        RemoveBudget          Admin    unary  remove_budget;
    }
    "palyra.node.v1.FleetService" {
        ListNodes             Viewer   unary  list_nodes;
        GetNode               Viewer   unary  get_node;
        GetNodes              Viewer   duplex get_nodes;
        ListDevices           Viewer   unary  list_devices;
        GetDevice             Viewer   unary  get_device;
        RevokeDevice          Operator unary  revoke_device;
        WatchRevocation       Viewer   stream watch_revocation;
        RemoveDevice          Operator unary  remove_device;
        PurgeDevice           Admin    unary  purge_device;
        RotateDevice          Operator unary  rotate_device;
        RenameDevice          Operator unary  rename_device;
        ClearClone            Operator unary  clear_clone;
        GetCertificatePolicy  Viewer   unary  certificate_policy;
        SetCertificatePolicy  Admin    unary  set_certificate_policy;
    }
    "palyra.pairing.v1.PairingService" {
        MintPin               Operator unary  mint_pin;
        MintTicket            Operator unary  mint_ticket;
        ListCodes             Viewer   unary  list_codes;
        RevokeCode            Operator unary  revoke_code;
        ListRequests          Viewer   unary  list_pairings;
        GetRequest            Viewer   unary  get_pairing;
        Approve               Operator unary  approve;
        Reject                Operator unary  reject;
    }
    "palyra.policy.v1.PolicyService" {
        GetAccessPolicy       Viewer   unary  get_access_policy;
        SetAccessPolicy       Admin    unary  set_access_policy;
        RemoveAccessPolicy    Admin    unary  remove_access_policy;
        ListPolicyVersions    Viewer   unary  list_policy_versions;
        GetPolicySchema       Viewer   unary  get_policy_schema;
        ExplainPolicy         Viewer   unary  explain_policy;
    }
    "palyra.egress.v1.EgressService" {
        GetEgressPolicy       Viewer   unary  get_egress_policy;
        SetEgressPolicy       Admin    unary  set_egress_policy;
        ListProxies           Viewer   unary  list_proxies;
        TrustProxy            Admin    unary  trust_proxy;
        RemoveProxy           Admin    unary  remove_proxy;
    }
    "palyra.run.v1.RunService" {
        Start                 Operator unary  start_run;
        PutArtifact           Operator unary  put_artifact;
        GetArtifact           Viewer   stream get_artifact;
        List                  Viewer   unary  list_runs;
        Get                   Viewer   unary  get_run;
        Wait                  Viewer   unary  wait_run;
        Cancel                Operator unary  cancel_run;
        Logs                  Viewer   unary  run_logs;
    }
    "palyra.run.v1.LeaseService" {
        ListLeases            Viewer   unary  list_leases;
        GetLease              Viewer   unary  get_lease;
        RevokeLease           Operator unary  revoke_lease;
    }
    "palyra.schedule.v1.ScheduleService" {
        ListSchedules         Viewer   unary  list_schedules;
        GetSchedule           Viewer   unary  get_schedule;
        CreateSchedule        Operator unary  create_schedule;
        RunSchedule           Operator unary  run_schedule;
        PauseSchedule         Operator unary  pause_schedule;
        ResumeSchedule        Operator unary  resume_schedule;
        BackfillSchedule      Operator unary  backfill_schedule;
        RemoveSchedule        Operator unary  remove_schedule;
    }
    "palyra.task.v1.TaskService" {
        ListTasks             Viewer   unary  list_tasks;
        GetTask               Viewer   unary  get_task;
        ReadTape              Operator unary  read_tape;
        StartTask             Operator unary  start_task;
        CancelTask            Operator unary  cancel_task;
    }
    "palyra.vault.v1.SecretService" {
        SetSecret             Admin    unary  set_secret;
        ListSecrets           Viewer   unary  list_secrets;
        GetSecret             Viewer   unary  get_secret;
        UseSecretVersion      Admin    unary  use_secret_version;
        DestroySecretVersion  Admin    unary  destroy_secret_version;
        RemoveSecret          Admin    unary  remove_secret;
    }
    "palyra.vault.v1.VaultService" {
        GetVault              Viewer   unary  get_vault;
        BeginRekey            Admin    unary  begin_rekey;
        AdvanceRekey          Admin    unary  advance_rekey;
        AbortRekey            Admin    unary  abort_rekey;
        ExportKek             Admin    unary  export_kek;
    }
    "palyra.worker.v1.WorkerService" {
        ListWorkers           Viewer   unary  list_workers;
        GetWorker             Viewer   unary  get_worker;
        GetFleet              Viewer   unary  fleet;
        GetPolicy             Viewer   unary  fleet_policy;
        SetPolicy             Admin    unary  set_fleet_policy;
        Quarantine            Operator unary  quarantine_worker;
        Reverify              Operator unary  reverify_worker;
        Release               Operator unary  release_worker;
        Drain                 Operator unary  drain_worker;
        Cleanup               Operator unary  cleanup_worker;
        Reap                  Operator unary  reap_workers;
    }
}
