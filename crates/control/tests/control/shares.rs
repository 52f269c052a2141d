//! Tests of limits that are checked before a proposal, and of each caller's share of a replica's memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_control::calls::{self, Handler, Router};
use palyra_control::{Answers, Caller, Control, Error, Limits, Origin, TokenSecret};
use palyra_pki::PeerIdentity;
use palyra_proto::access::v1::{CreateTokenRequest, RemoveOperatorRequest, RevokeTokenRequest};
use palyra_proto::dispatch::v1::{InvokeRequest, WaitRequest};
use palyra_proto::limit::v1::{ListLimitsRequest, Rate, SetLimitRequest};
use palyra_state::access::{CompanyIdentity, CompanySignIn, Role, TokenKind, token_key};
use palyra_state::rights::permissions;
use palyra_state::{Actor, Envelope, Feature};
use prost::Message;

use crate::levels::upgrade;
use crate::operators::add;
use crate::requests::{origin, request};
use crate::support::{Cluster, fresh_id, quick, soon, until};

const HOUR: u64 = 3_600_000;

async fn cluster_with(limits: Limits) -> Cluster {
    let cluster = Cluster::found_with(quick(), limits).await;
    upgrade(&cluster).await;
    cluster
}

fn caller(cluster: &Cluster, peer: &PeerIdentity) -> Caller {
    cluster.control.admit_operator(peer, permissions::READ).unwrap()
}

async fn viewer_token(cluster: &Cluster, owner: &Caller, name: &str) -> Result<PeerIdentity, Error> {
    let request = request!(CreateTokenRequest, name = name, role = "viewer");
    let made = cluster.control.create_token(owner, request).await?;
    cluster
        .control
        .identify_confirmed(TokenSecret::parse(TokenKind::Api, &made.secret))
        .await
}

#[tokio::test]
async fn oversized_and_invalid_requests_never_enter_the_log() {
    let cluster = cluster_with(Limits::default()).await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let viewer = caller(&cluster, &add(&cluster, "vera", "viewer").await);
    let used_id = fresh_id().to_string();
    let first = request!(CreateTokenRequest, name = "first", request_id = &used_id);
    control.create_token(&viewer, first).await.unwrap();
    let before = cluster.last_log();
    for text in ["X".to_owned(), "x".repeat(2_000), "x".repeat(900_000)] {
        for who in [&viewer, &admin] {
            assert_eq!(
                viewer_token(&cluster, who, &text).await.unwrap_err().code(),
                "E0906"
            );
        }
        let revoke = request!(RevokeTokenRequest, name = &text);
        assert!(control.revoke_token(&viewer, revoke).await.is_err());
        let repeated = request!(CreateTokenRequest, name = &text, request_id = &used_id);
        assert!(control.create_token(&viewer, repeated).await.is_err());
    }
    let unknown = request!(RemoveOperatorRequest, name = &"x".repeat(900_000));
    assert_eq!(
        control.remove_operator(&admin, unknown).await.unwrap_err().code(),
        "E0201"
    );
    assert_eq!(cluster.last_log(), before);

    let unknown = request!(RemoveOperatorRequest, name = "nobody");
    assert_eq!(
        control.remove_operator(&admin, unknown).await.unwrap_err().code(),
        "E0201"
    );
    assert_eq!(
        cluster.last_log(),
        before + 1,
        "the log remembers a small refusal that depends on the state"
    );
}

#[tokio::test]
async fn token_creation_is_rate_limited_but_revocation_is_not() {
    let cluster = cluster_with(Limits::default()).await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let viewer = caller(&cluster, &viewer_token(&cluster, &admin, "view").await.unwrap());
    let mut made = 0;
    let refused = loop {
        if let Err(error) = viewer_token(&cluster, &viewer, "x").await {
            break error;
        }
        control
            .revoke_token(&viewer, request!(RevokeTokenRequest, name = "x"))
            .await
            .unwrap();
        made += 1;
        assert!(made < 200, "it is never refused");
    };
    assert!(made >= 120);
    assert_eq!(refused.code(), "E1096");
    assert!(refused.is_retryable() && refused.pace().is_some_and(|pace| !pace.after.is_zero()));
    assert_eq!(control.limit_refusals()["write_rate"], 1);
    viewer_token(&cluster, &admin, "own").await.unwrap();

    let raised = Rate {
        count: 500,
        per_ms: HOUR,
    };
    control
        .set_limit(
            &admin,
            request!(SetLimitRequest, principal = "root", credentials = raised),
        )
        .await
        .unwrap();
    viewer_token(&cluster, &viewer, "x").await.unwrap();
}

#[tokio::test]
async fn job_over_the_rate_limit_is_refused_with_a_retry_delay() {
    let cluster = cluster_with(Limits::default()).await;
    let (control, admin, node) = (&cluster.control, cluster.operator(), cluster.node("n1").await);
    let rate = Rate {
        count: 1,
        per_ms: HOUR,
    };
    control
        .set_limit(&admin, request!(SetLimitRequest, principal = "*", jobs = rate))
        .await
        .unwrap();
    let job = InvokeRequest {
        request_id: fresh_id().to_string(),
        ..node.invoke("echo", "{}")
    };
    control.invoke(&admin, job.clone()).await.unwrap();
    let refused = control
        .invoke(&admin, node.invoke("echo", "{}"))
        .await
        .unwrap_err();
    assert_eq!(
        refused.to_string(),
        "root has reached its rate limit of 1/h for jobs and runs"
    );
    assert!(refused.is_retryable() && refused.pace().unwrap().after.as_secs() > 3_000);

    let before = cluster.last_log();
    assert_eq!(
        control
            .invoke(&admin, node.invoke("echo", "{}"))
            .await
            .unwrap_err()
            .code(),
        "E0241"
    );
    assert_eq!(
        (cluster.last_log(), control.limit_refusals()["job_rate"]),
        (before, 2)
    );

    assert!(
        control
            .invoke(&admin, job)
            .await
            .unwrap()
            .write
            .unwrap()
            .duplicate
    );
    let listed = control
        .list_limits(&admin, ListLimitsRequest::default())
        .await
        .unwrap();
    assert_eq!(listed.limits[0].jobs, Some(rate));
    assert_eq!(
        (listed.pools[0].name.as_str(), listed.pools[0].held),
        ("open_job_bytes", Some(1_026))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_replica_does_not_reject_a_write_based_on_stale_state() {
    let (one, _two, three) = Cluster::of_three(quick()).await;
    for replica in palyra_state::cluster::replicas(&one.replica.view()) {
        let announce = palyra_state::cluster::UpdateReplicaAddresses {
            replica_id: replica.id,
            addresses: replica.addresses,
            feature_level: palyra_state::limits::FEATURE_LEVEL,
            max_staleness_ms: 0,
        };
        one.replica
            .propose(Envelope::new(
                fresh_id(),
                Actor::Replica { id: replica.id },
                announce,
            ))
            .await
            .unwrap();
    }
    until(&three.replica, |view| {
        palyra_state::cluster::has(view, Feature::Shares)
    })
    .await;
    let viewer = caller(&one, &add(&one, "vera", "viewer").await);
    for name in ["a", "b", "c"] {
        one.control
            .create_token(&viewer, request!(CreateTokenRequest, name = name))
            .await
            .unwrap();
        three
            .control
            .revoke_token(&viewer, request!(RevokeTokenRequest, name = name))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn status_warns_before_company_account_limit_is_reached() {
    let cluster = cluster_with(Limits::default()).await;
    let warns = async || {
        let status = cluster
            .control
            .cluster_status(&cluster.admin, Default::default())
            .await
            .unwrap();
        status
            .warnings
            .iter()
            .any(|warning| warning.starts_with("E0205: 900 of 1000 places for company people"))
    };
    for number in 0..900 {
        assert!(number != 899 || !warns().await);
        let name = format!("p{number}");
        let sign_in = CompanySignIn {
            identity: CompanyIdentity {
                issuer: "i".to_owned(),
                subject: name.clone(),
                login: name.clone(),
            },
            role: Some(Role::Viewer as i32),
            session: fresh_id(),
            key: token_key(name.as_bytes()),
            ttl_ms: HOUR,
            source: String::new(),
            restriction: None,
        };
        let envelope = Envelope::new(fresh_id(), Actor::Replica { id: 1 }, sign_in);
        let index = cluster.replica.propose(envelope).await.unwrap().index;
        until(&cluster.replica, |view| view.index() >= index).await;
    }
    assert!(warns().await);
}

/// Starts a call with an encoded request. A stream stays open until the returned value is dropped.
type Start = Arc<dyn Fn(Control, Origin, Vec<u8>) -> BoxFuture<'static, Result<Box<dyn Send>, Error>>>;

/// The call handlers that a transport would register, by path.
#[derive(Default)]
struct Routes(BTreeMap<&'static str, Start>);

impl Routes {
    fn add<Q: Message + Default + 'static, A: Send + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    ) {
        let start = move |control, origin, bytes: Vec<u8>| {
            let answer = handler(control, origin, Q::decode(bytes.as_slice()).unwrap());
            async move { Ok(Box::new(answer.await?) as Box<dyn Send>) }.boxed()
        };
        self.0.insert(path, Arc::new(start));
    }
}

impl Router for Routes {
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    ) {
        self.add(path, handler);
    }

    fn stream<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, Answers<A>>,
    ) {
        self.add(path, handler);
    }

    fn duplex<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        _path: &'static str,
        _handler: Handler<BoxStream<'static, Result<Q, Error>>, Answers<A>>,
    ) {
    }
}

#[tokio::test]
async fn viewer_tokens_share_a_stream_quota_that_is_separate_from_their_owner() {
    let cluster = cluster_with(Limits::default()).await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let first = viewer_token(&cluster, &admin, "first").await.unwrap();
    let second = viewer_token(&cluster, &admin, "second").await.unwrap();
    let mut routes = Routes::default();
    calls::route(&mut routes);
    let open = async |what: &str, peer: &PeerIdentity| match what {
        "live page" => Ok(Box::new(control.enter_live_page(peer)?) as Box<dyn Send>),
        call => {
            let start = &routes.0[format!("/palyra.journal.v1.JournalService/{call}").as_str()];
            start(control.clone(), origin(peer), Vec::new()).await
        }
    };
    for (what, code) in [
        ("Tail", "E1095"),
        ("StreamEvents", "E1013"),
        ("live page", "E1095"),
    ] {
        let mut held = Vec::new();
        for _ in 0..64 {
            held.push(open(what, &first).await.unwrap());
        }
        assert_eq!(
            open(what, &second)
                .await
                .err()
                .map(|error| error.code())
                .as_deref(),
            Some(code),
            "{what}"
        );
        assert!(open(what, &cluster.admin).await.is_ok(), "{what}");
        held.pop();
        assert!(open(what, &second).await.is_ok(), "{what}");
    }
    assert!(
        control
            .pool_usage()
            .iter()
            .all(|pool| pool.scope != "replica" || pool.used == 0)
    );
}

#[tokio::test]
async fn one_viewer_cannot_use_all_capacity_for_waiting_calls() {
    let cluster = cluster_with(Limits {
        waiters: 4,
        ..Limits::default()
    })
    .await;
    let (control, node) = (&cluster.control, cluster.node("n1").await);
    let viewer = add(&cluster, "vera", "viewer").await;
    let job = control
        .invoke(&cluster.operator(), node.invoke("echo", "{}"))
        .await
        .unwrap();
    let mut routes = Routes::default();
    calls::route(&mut routes);
    let wait = |peer: &PeerIdentity, wait_ms: u32| {
        let request = request!(
            WaitRequest,
            id = &job.dispatch.as_ref().unwrap().id,
            wait_ms = wait_ms
        );
        routes.0["/palyra.dispatch.v1.DispatchService/Wait"](
            control.clone(),
            origin(peer),
            request.encode_to_vec(),
        )
    };
    let waits = futures::future::select_all((0..4).map(|_| wait(&viewer, 50_000)));
    let (refused, _, _still_waiting) = soon(waits).await;
    assert_eq!(refused.err().unwrap().code(), "E1095");
    assert!(wait(&cluster.admin, 1).await.is_ok());
}
