//! Tries each call that `calls.txt` declares as starting, continuing, editing, revealing or revoking something.
//!
//! The operator `ann` owns one record of each kind, and the access policy permits only her in person. The other callers
//! are an admin, her token, and a new operator with her name. A new call with such an effect fails until it has a case.

use palyra_control::calls;
use palyra_control::{Error, TokenSecret};
use palyra_pki::PeerIdentity;
use palyra_proto::access::v1::{CreateTokenRequest, RemoveOperatorRequest};
use palyra_proto::config::v1::object::Spec;
use palyra_proto::deployment::v1::{DeploymentChange, DeploymentRequest, RollbackDeploymentRequest};
use palyra_proto::policy::v1::SetAccessPolicyRequest;
use palyra_proto::rollout::v1::{RolloutRequest, StartRolloutRequest};
use palyra_proto::schedule::v1::{
    BackfillScheduleRequest, CreateScheduleRequest, ResumeScheduleRequest, ScheduleRequest,
};
use palyra_proto::{approval, blob, bundle, connection, enrolment, model, node, run, task};
use palyra_state::access::TokenKind;
use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::bundles::{Content, Part, Push};
use palyra_state::rights::permissions;
use palyra_state::{Digest, Id, dispatch, rollouts};
use prost::Message;

use crate::config_support::{apply, job, request_of, schedule, scheduled};
use crate::deployments::setting;
use crate::hands::{Hand, TOOL, propose};
use crate::operators::add;
use crate::requests::{id_of, origin, request};
use crate::rollouts_support::{all, fleet, groups, wait_state};
use crate::support::{Cluster, fresh_id, soon, until};
use crate::viewers::Unary;

const ONLY_ANN: &str = r#"permit (principal == Operator::"ann", action, resource);
    permit (principal == Operator::"ann", action == Action::"connect", resource);"#;
const UPLOAD: &[u8] = b"upload";

enum Case {
    Request(Vec<u8>),
    /// The handler only calls the handler of this other call, as the same caller.
    Through(&'static str),
    /// This test of the state machine has the case, because the call needs a store of blobs or an open stream.
    InState(&'static str),
}

fn with(request: impl Message) -> Case {
    Case::Request(request.encode_to_vec())
}

fn case(name: &str) -> Option<Case> {
    let run = request!(
        run::v1::StartRequest,
        tool = TOOL,
        run_id = &fresh_id().to_string()
    );
    Some(match name {
        "DispatchService/Invoke" => with(job("n0", "{}")),
        "RolloutService/StartRollout" => with(request!(StartRolloutRequest, name = "new", spec = all())),
        "RolloutService/ResumeRollout" | "RolloutService/RetryRollout" => {
            with(request!(RolloutRequest, rollout = "r"))
        }
        "DeploymentService/SetDeployment" => with(setting("d", "app@1", "1")),
        "DeploymentService/RollbackDeployment" => {
            with(request!(RollbackDeploymentRequest, name = "d", revision = 1))
        }
        "DeploymentService/ResumeDeployment" | "DeploymentService/RetryDeployment" => {
            with(request!(DeploymentRequest, name = "d"))
        }
        "ScheduleService/CreateSchedule" => with(CreateScheduleRequest {
            job: Some(job("n0", "{}")),
            ..schedule("new")
        }),
        "ScheduleService/RunSchedule" | "ScheduleService/RemoveSchedule" => {
            with(request!(ScheduleRequest, name = "s"))
        }
        "ScheduleService/ResumeSchedule" => with(request!(ResumeScheduleRequest, name = "s")),
        "ScheduleService/BackfillSchedule" => with(request!(BackfillScheduleRequest, name = "s")),
        "ConfigService/ApplyConfig" => with(request_of(&[scheduled("new", job("n0", "{}"))])),
        "TaskService/StartTask" => {
            let tools = vec![request!(task::v1::TaskTool, job = job("n0", ""))];
            with(request!(
                task::v1::StartTaskRequest,
                model = "m",
                prompt = "Report.",
                tools = tools
            ))
        }
        "ConnectionService/RequestAccess" => with(request!(
            connection::v1::RequestAccessRequest,
            nodes = vec!["n0".to_owned()],
            ports = vec!["ssh".to_owned()]
        )),
        "RunService/Start" => with(run),
        "GrantService/Create" => with(request!(
            approval::v1::CreateGrantRequest,
            tool = TOOL,
            run = request!(run::v1::StartRequest, tool = TOOL)
        )),
        "BrowserService/CreateBrowser" => Case::Through("GrantService/Create"),
        "BrowserService/StartBrowser" => Case::Through("RunService/Start"),
        "McpService/CallMcp" => Case::Through("DispatchService/Invoke"),
        _ => return case_without_work(name),
    })
}

fn case_without_work(name: &str) -> Option<Case> {
    let digest = Digest::of(UPLOAD).to_string();
    Some(match name {
        "EnrolmentKeyService/ExtendKey" => {
            with(request!(enrolment::v1::ExtendKeyRequest, name = "k", uses = 9))
        }
        "ConnectionService/CloseConnection" => {
            Case::InState("fn only_its_owner_or_an_admin_closes_a_connection")
        }
        "BundleService/PushBundle" => Case::InState("fn token_changes_only_the_versions_that_it_pushed"),
        "BundleService/RemoveBundle" => with(request!(
            bundle::v1::RemoveBundleRequest,
            name = "app",
            version = "1"
        )),
        "BlobService/ListBlobs" => with(request!(blob::v1::ListBlobsRequest, prefix = &digest)),
        "BlobService/GetBlobInfo" => with(request!(blob::v1::GetBlobInfoRequest, digest = &digest)),
        "BlobService/RemoveBlob" => with(request!(blob::v1::RemoveBlobRequest, digest = &digest)),
        "FleetService/RevokeDevice" => with(request!(
            node::v1::RevokeDeviceRequest,
            device_id = "n1",
            reason = "lost",
            wait_ms = 10_000
        )),
        "FleetService/RemoveDevice" => with(request!(
            node::v1::RemoveDeviceRequest,
            device_id = "n1",
            reason = "lost",
            wait_ms = 10_000,
            revoke = true
        )),
        "FleetService/ReplaceDevice" => with(request!(
            node::v1::ReplaceDeviceRequest,
            device_id = "n1",
            new_device_id = "n0",
            wait_ms = 10_000
        )),
        "EnrolmentKeyService/RevokeKey" => with(request!(
            enrolment::v1::RevokeKeyRequest,
            name = "k",
            devices = true
        )),
        _ => return None,
    })
}

/// Makes the bundle `app@1` and an upload, without their bytes.
async fn push_and_upload(cluster: &Cluster, ann: &palyra_state::Actor) {
    let part = |bytes: &[u8]| Part {
        platform: String::new(),
        digest: Digest::of(bytes),
        size: 1,
    };
    for bytes in [UPLOAD, b"head", b"files"] {
        let digest = Digest::of(bytes);
        let holder = Holder::Upload("ann".to_owned());
        propose(
            &cluster.replica,
            ann.clone(),
            CommitBlob {
                digest,
                size: 1,
                holder,
            },
        )
        .await;
    }
    let archives = vec![Part {
        platform: "any".to_owned(),
        ..part(b"files")
    }];
    let signers = vec!["key".to_owned()];
    let content = request!(
        Content,
        name = "app",
        version = "1",
        head = part(b"head"),
        archives = archives,
        signers = signers
    );
    propose(&cluster.replica, ann.clone(), request!(Push, content = content)).await;
}

/// Waits until a revision has skipped every node, since none can install bundles, and returns the distinct reasons.
async fn skipped(cluster: &Cluster, change: DeploymentChange) -> Vec<String> {
    assert!(change.changed);
    let id: Id = id_of(&change.deployment.unwrap().rollout);
    until(&cluster.replica, |view| {
        rollouts::rollout(view, id)
            .is_some_and(|rollout| rollout.has_begun && rollout.counts.skipped == rollout.counts.total())
    })
    .await;
    let targets = rollouts::targets(&cluster.replica.view(), id, None, usize::MAX);
    let mut reasons = Vec::from_iter(targets.into_iter().map(|target| target.reason));
    reasons.dedup();
    reasons
}

/// Gives the deployment `d` a revision of `ann` with this first wave.
async fn deploy(cluster: &Cluster, ann: &PeerIdentity, wave: &str) {
    let caller = cluster.control.admit_operator(ann, permissions::JOBS).unwrap();
    let change = cluster
        .control
        .set_deployment(&caller, setting("d", "app@1", wave))
        .await;
    assert_eq!(skipped(cluster, change.unwrap()).await, ["no_capability"]);
}

/// A cluster with the records of `ann`. Her rollout `r` has paused after one failure.
struct Scene {
    cluster: Cluster,
    ann: PeerIdentity,
    token: PeerIdentity,
    agents: Vec<crate::rollouts_support::Agent>,
    _worker: Hand,
}

impl Scene {
    /// Only the calls of deployments get her deployment `d`, because it keeps the bundle in use.
    async fn before(path: &str) -> Scene {
        let scene = Scene::new().await;
        if path.contains("DeploymentService") {
            for wave in ["1", "2"] {
                deploy(&scene.cluster, &scene.ann, wave).await;
            }
        }
        scene
    }

    async fn new() -> Scene {
        let (cluster, agents) = fleet(&["a", "a"]).await;
        let control = &cluster.control;
        let ann = add(&cluster, "ann", "operator").await;
        let caller = control.admit_operator(&ann, permissions::JOBS).unwrap();
        let provider = request!(
            model::v1::SetProviderRequest,
            name = "p",
            url = "test",
            models = vec!["m".to_owned()]
        );
        apply(&cluster, &[Spec::Provider(provider)]).await;
        let mut spec = all();
        spec.waves = vec!["1".to_owned()];
        control
            .start_rollout(&caller, request!(StartRolloutRequest, name = "r", spec = spec))
            .await
            .unwrap();
        let (job, first, _) =
            futures::future::select_all(agents.iter().map(|agent| Box::pin(agent.job()))).await;
        agents[first].finish(&job, "failed").await;
        let create = CreateScheduleRequest {
            rollout: Some(all()),
            ..schedule("s")
        };
        control.create_schedule(&caller, create).await.unwrap();
        control
            .create_key(
                &caller,
                request!(enrolment::v1::CreateKeyRequest, name = "k", uses = 1),
            )
            .await
            .unwrap();
        push_and_upload(&cluster, &caller.actor()).await;
        let made = control
            .create_token(
                &caller,
                request!(
                    CreateTokenRequest,
                    name = "bot",
                    role = "operator",
                    connect = true
                ),
            )
            .await;
        let token = control
            .identify(TokenSecret::parse(TokenKind::Api, &made.unwrap().secret))
            .unwrap();
        cluster.hold_workers_to(crate::hands::policy()).await;
        let worker = Hand::ready(&cluster, "worker", 1).await;
        control
            .set_access_policy(
                &cluster.operator(),
                request!(SetAccessPolicyRequest, text = ONLY_ANN),
            )
            .await
            .unwrap();
        Scene {
            cluster,
            ann,
            token,
            agents,
            _worker: worker,
        }
    }

    async fn replace_ann(&self) -> PeerIdentity {
        let control = &self.cluster.control;
        let root = self.cluster.operator();
        soon(control.remove_operator(&root, request!(RemoveOperatorRequest, name = "ann")))
            .await
            .unwrap();
        add(&self.cluster, "ann", "operator").await
    }

    /// Makes the call. Returns its response, or the code with which it was refused.
    async fn call(&self, path: &str, peer: &PeerIdentity, request: &[u8]) -> Result<Vec<u8>, String> {
        let mut unary = Unary::default();
        calls::route(&mut unary);
        let reply = unary.0[path](self.cluster.control.clone(), origin(peer), request).await;
        let reply = reply.map_err(|error: Error| error.code().to_string())?;
        let text = String::from_utf8_lossy(&reply);
        match path.rsplit('/').next().unwrap() {
            // These calls succeed, and refuse in another way.
            "ApplyConfig" if text.contains("E0220") => Err("E0220".to_owned()),
            "ListBlobs" if !text.contains(&Digest::of(UPLOAD).to_string()) => Err("E2500".to_owned()),
            "StartRollout" if *peer != self.ann => {
                wait_state(&self.cluster, "new", "failed").await;
                let is_denied = groups(&self.cluster, "new")
                    .await
                    .iter()
                    .all(|outcome| outcome.starts_with("skipped/denied"));
                if is_denied {
                    Err("E0220".to_owned())
                } else {
                    Ok(reply)
                }
            }
            "SetDeployment" | "RollbackDeployment" => {
                let reasons = skipped(&self.cluster, DeploymentChange::decode(&*reply).unwrap()).await;
                // Otherwise the same request would change nothing for the next caller.
                deploy(&self.cluster, &self.ann, "2").await;
                if reasons == ["denied"] {
                    Err("E0220".to_owned())
                } else {
                    Ok(reply)
                }
            }
            // Her revision stays stopped, and the caller gets a third one, with their own rights.
            "ResumeDeployment"
                if DeploymentChange::decode(&*reply)
                    .unwrap()
                    .deployment
                    .unwrap()
                    .revision
                    == 3 =>
            {
                Err("E2925".to_owned())
            }
            _ => Ok(reply),
        }
    }
}

/// The codes that mean "not yours" or "not permitted".
const REFUSALS: [&str; 9] = [
    "E0220", "E1702", "E2005", "E2500", "E2111", "E2103", "E2562", "E2924", "E2925",
];

async fn try_call(path: &str, verb: &str, request: &[u8]) {
    let mut scene = Scene::before(path).await;
    if verb == "revokes" {
        // These agents would not close their sessions when told to.
        scene.agents.clear();
        let mut caller = &scene.ann;
        if path.ends_with("ReplaceDevice") {
            // The access policy may match names, so only an admin gives one to another machine.
            assert_eq!(scene.call(path, caller, request).await.unwrap_err(), "E0224");
            caller = &scene.cluster.admin;
        }
        let reply = scene.call(path, caller, request).await.unwrap();
        let (enforced, pending) = match path.rsplit('/').next().unwrap() {
            "RevokeDevice" => node::v1::RevokeDeviceResponse::decode(&*reply)
                .map(|response| (response.enforced, response.pending)),
            "RemoveDevice" => node::v1::RemoveDeviceResponse::decode(&*reply)
                .map(|response| (response.enforced, response.pending)),
            "ReplaceDevice" => node::v1::ReplaceDeviceResponse::decode(&*reply)
                .map(|response| (response.enforced, response.pending)),
            _ => enrolment::v1::RevokeKeyResponse::decode(&*reply)
                .map(|response| (response.enforced, response.pending)),
        }
        .unwrap();
        return assert_eq!((enforced, pending), (vec![1], vec![]), "{path}");
    }
    let refuses = async |scene: &Scene, who: &str, peer: &PeerIdentity| {
        let code = scene.call(path, peer, request).await.err();
        assert!(
            code.as_ref()
                .is_some_and(|code| REFUSALS.contains(&code.as_str())),
            "{path} by {who}: {code:?}"
        );
        assert_eq!(
            dispatch::totals(&scene.cluster.replica.view()).open,
            0,
            "{path} by {who}"
        );
    };
    refuses(&scene, "her token", &scene.token).await;
    // An admin may edit and see every record, and the policy permits the namesake's own work.
    if ["starts", "continues"].contains(&verb) {
        refuses(&scene, "the admin", &scene.cluster.admin).await;
    }
    let own = scene.call(path, &scene.ann, request).await.err();
    assert!(
        own.as_ref().is_none_or(|code| !REFUSALS.contains(&code.as_str())),
        "{path} by ann: {own:?}"
    );
    if verb != "starts" {
        let scene = Scene::before(path).await;
        refuses(&scene, "her namesake", &scene.replace_ann().await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_that_sets_work_in_motion_judges_its_caller() {
    let name = |path: &'static str| path.rsplit('.').next().unwrap();
    for (path, effect) in calls::EFFECTS {
        match (effect.split_once(':'), case(name(path))) {
            (None, None) => {}
            (None, Some(_)) | (Some(_), None) => {
                panic!("{path} is declared as {effect}: add or remove its case")
            }
            (Some((verb, _)), Some(Case::Request(request))) => Box::pin(try_call(path, verb, &request)).await,
            (_, Some(Case::Through(other))) => {
                assert!(matches!(case(other), Some(Case::Request(_))), "{path}")
            }
            (_, Some(Case::InState(test))) => {
                assert!(include_str!("../../../state/tests/owners.rs").contains(test))
            }
        }
    }
}
