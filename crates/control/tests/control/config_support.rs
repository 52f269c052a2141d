//! Objects and calls for the tests of declarative configuration.

use palyra_control::{Caller, TokenSecret};
use palyra_proto::access::v1::CreateTokenRequest;
use palyra_proto::approval::v1::ApprovalPolicy;
use palyra_proto::config::v1::object::Spec;
use palyra_proto::config::v1::{
    AccessPolicy, ApplyConfigRequest, ApplyConfigResponse, DevicePolicy, NodeLabels, Object,
};
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::egress::v1::Allowlist;
use palyra_proto::enrolment::v1::CreateKeyRequest;
use palyra_proto::model::v1::{ProviderSettings, SetBudgetRequest, SetProjectRequest, SetProviderRequest};
use palyra_proto::notify::v1::{CreateReceiverRequest, ReceiverSpec};
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_proto::task::v1::{StartTaskRequest, TaskTool};
use palyra_state::access::TokenKind;
use palyra_state::limits::DAY;
use palyra_state::rights::permissions;

use crate::hands::{self, TOOL};
use crate::kit::labels::map;
use crate::levels::upgrade;
use crate::requests::request;
use crate::support::{Cluster, Machine};

pub(crate) const ALLOW_ALL: &str = "permit(principal, action, resource);\n";
/// No test starts the sender, and a test cluster has no transport, so nothing is sent to this address.
pub(crate) const HOOK: &str = "https://hooks.example.com/canary";

/// A cluster at the newest feature level, with the node `web-1`.
pub(crate) async fn cluster() -> (Cluster, Machine) {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let node = cluster.node("web-1").await;
    (cluster, node)
}

/// A token of the admin with this role.
pub(crate) async fn token(cluster: &Cluster, name: &str, role: &str) -> Caller {
    let (control, admin) = (&cluster.control, cluster.operator());
    let request = request!(CreateTokenRequest, name = name, role = role, ttl_ms = 600_000);
    let made = control.create_token(&admin, request).await.unwrap();
    let peer = control.identify(TokenSecret::parse(TokenKind::Api, &made.secret));
    control.admit_operator(&peer.unwrap(), permissions::JOBS).unwrap()
}

pub(crate) fn request_of(specs: &[Spec]) -> ApplyConfigRequest {
    let object = |spec: &Spec| Object {
        spec: Some(spec.clone()),
    };
    ApplyConfigRequest {
        set: "git".to_owned(),
        objects: specs.iter().map(object).collect(),
        ..ApplyConfigRequest::default()
    }
}

pub(crate) async fn send(cluster: &Cluster, request: ApplyConfigRequest) -> ApplyConfigResponse {
    let admin = cluster.operator();
    cluster.control.apply_config(&admin, request).await.unwrap()
}

/// Applies objects that have no problem.
pub(crate) async fn apply(cluster: &Cluster, specs: &[Spec]) -> ApplyConfigResponse {
    let response = send(cluster, request_of(specs)).await;
    assert!(response.problems.is_empty(), "{:#?}", response.problems);
    response
}

/// Returns the request that prunes down to `specs`, with the digest of its dry run, and that dry run's response.
pub(crate) async fn plan_prune(
    cluster: &Cluster,
    specs: &[Spec],
) -> (ApplyConfigRequest, ApplyConfigResponse) {
    let mut request = request_of(specs);
    (request.prune, request.dry_run) = (true, true);
    let shown = send(cluster, request.clone()).await;
    assert!(shown.problems.is_empty(), "{:#?}", shown.problems);
    (request.dry_run, request.expected_digest) = (false, shown.digest.clone());
    (request, shown)
}

pub(crate) async fn export(cluster: &Cluster) -> Vec<Spec> {
    let admin = cluster.operator();
    let response = cluster.control.export_config(&admin, Default::default()).await;
    response
        .unwrap()
        .objects
        .into_iter()
        .filter_map(|it| it.spec)
        .collect()
}

/// Each change as `ACTION KIND NAME`.
pub(crate) fn actions(response: &ApplyConfigResponse) -> Vec<String> {
    let changes = response.changes.iter();
    changes
        .map(|it| {
            format!("{} {} {}", it.action, it.kind, it.name)
                .trim_end()
                .to_owned()
        })
        .collect()
}

/// Each problem as `INDEX CODE FIELD`.
pub(crate) fn problems(response: &ApplyConfigResponse) -> Vec<String> {
    let line = |it: &palyra_proto::config::v1::Problem| {
        let code = &it.error.as_ref().unwrap().code;
        format!("{} {code} {}", it.index(), it.field)
            .trim_end()
            .to_owned()
    };
    response.problems.iter().map(line).collect()
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

pub(crate) fn policy(text: &str) -> Spec {
    Spec::AccessPolicy(request!(AccessPolicy, text = text))
}

pub(crate) fn project(name: &str) -> Spec {
    Spec::Project(request!(SetProjectRequest, name = name))
}

pub(crate) fn budget(name: &str, project: &str) -> SetBudgetRequest {
    request!(
        SetBudgetRequest,
        name = name,
        project = project,
        per = "day",
        tokens = Some(1_000_u64)
    )
}

pub(crate) fn labels(node: &str, labels: &str) -> Spec {
    Spec::Labels(request!(NodeLabels, node = node, labels = map(labels)))
}

pub(crate) fn key(name: &str) -> CreateKeyRequest {
    request!(
        CreateKeyRequest,
        name = name,
        uses = 5,
        ttl_ms = 30 * DAY,
        labels = map("site=brno")
    )
}

pub(crate) fn job(node: &str, payload: &str) -> InvokeRequest {
    request!(
        InvokeRequest,
        device_id = node,
        capability = "echo",
        payload = payload
    )
}

pub(crate) fn schedule(name: &str) -> CreateScheduleRequest {
    request!(CreateScheduleRequest, name = name, rhythm = "30 4 * * *")
}

pub(crate) fn scheduled(name: &str, job: InvokeRequest) -> Spec {
    Spec::Schedule(CreateScheduleRequest {
        job: Some(job),
        ..schedule(name)
    })
}

pub(crate) fn receiver(url: &str) -> CreateReceiverRequest {
    let spec = request!(
        ReceiverSpec,
        format = "slack",
        events = words("node.offline"),
        selector = "site=oslo"
    );
    request!(CreateReceiverRequest, name = "chat", url = url, spec = spec)
}

/// A schedule of each kind. They need the labels, the worker policy, the provider and the project of [`everything`].
fn schedules() -> Vec<Spec> {
    let job = InvokeRequest {
        timeout_ms: 40_000,
        priority: "high".to_owned(),
        max_attempts: 1,
        deliver_within_ms: 600_000,
        ..job("web-1", r#"{"b": 1, "a": 2}"#)
    };
    let run = request!(
        StartRequest,
        tool = TOOL,
        params = "[1]",
        effect = "idempotent",
        timeout_ms = 50_000
    );
    let rollout = request!(
        RolloutSpec,
        capability = "echo",
        selector = "site=oslo",
        max_failures = "5%"
    );
    let tools = vec![
        request!(TaskTool, job = self::job("web-1", "")),
        request!(TaskTool, run = request!(StartRequest, tool = TOOL)),
    ];
    let task = request!(
        StartTaskRequest,
        model = "m",
        prompt = "Report.",
        tools = tools,
        max_turns = 3
    );
    let mut all = ["job", "rollout", "run", "task"].map(schedule);
    (all[0].job, all[1].rollout, all[2].run, all[3].task) = (Some(job), Some(rollout), Some(run), Some(task));
    (all[0].zone, all[0].overlap) = ("Europe/Prague".to_owned(), "queue-one".to_owned());
    (all[0].start_within_ms, all[0].pause_after) = (120_000, 3);
    all.into_iter().map(Spec::Schedule).collect()
}

/// An object of every kind, each before those that it depends on. `deployments.rs` tests the kind that needs a bundle.
pub(crate) fn everything() -> Vec<Spec> {
    let settings = request!(ProviderSettings, no_stream = true, omit = words("stream_options"));
    let models = words("m=theirs");
    let provider = request!(
        SetProviderRequest,
        name = "p",
        url = "test",
        models = models,
        settings = settings
    );
    let hosts = words("example.com");
    let mut all = schedules();
    all.extend([
        Spec::Receiver(receiver(HOOK)),
        Spec::Budget(SetBudgetRequest {
            model: "m".to_owned(),
            ..budget("b", "team")
        }),
        project("team"),
        Spec::Provider(provider),
        labels("web-1", "site=oslo,role=web"),
        Spec::ApprovalPolicy(request!(
            ApprovalPolicy,
            four_eyes = true,
            rollouts_above = Some(9_i32)
        )),
        Spec::EnrolmentKey(CreateKeyRequest {
            approve: true,
            ephemeral_ms: DAY,
            ..key("shops")
        }),
        Spec::Egress(request!(
            Allowlist,
            schemes = words("https"),
            hosts = hosts,
            ports = vec![443]
        )),
        Spec::DevicePolicy(DevicePolicy { recovery_ms: DAY }),
        Spec::WorkerPolicy(hands::policy()),
        policy(ALLOW_ALL),
    ]);
    all
}
