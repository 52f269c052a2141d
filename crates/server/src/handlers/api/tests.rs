//! Tests of the HTTP API against a single-replica cluster.

mod access;
mod console;

use std::io::Read as _;
use std::sync::OnceLock;

use axum::body::Body;
use http::Request as HttpRequest;
use palyra_proto::SCHEMA;
use palyra_state::cluster::{Addresses, UpdateReplicaAddresses};
use palyra_state::{Actor, Envelope, Id, limits};
use serde_json::{Value as Json, json};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;
use crate::net::inbound_limit;
use crate::net::listener::Peer;
use crate::services::testing::{Fixture, removal};

/// A test cluster that supports API tokens, and its HTTP router.
struct Served {
    fixture: Fixture,
    router: Router,
}

/// A response whose body has been read completely.
struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Answer {
    fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap()
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

impl Served {
    async fn new() -> Served {
        let fixture = Fixture::new().await;
        let announce = UpdateReplicaAddresses {
            replica_id: 1,
            addresses: Addresses {
                peer: "127.0.0.1:7444".to_owned(),
                node: "127.0.0.1:7441".to_owned(),
                enrol: "127.0.0.1:7442".to_owned(),
                ..Addresses::default()
            },
            feature_level: limits::FEATURE_LEVEL,
            max_staleness_ms: 0,
        };
        let id = Id::from_bytes(palyra_platform::new_ulid_bytes());
        let announce = Envelope::new(id, Actor::Replica { id: 1 }, announce);
        fixture.replica.propose(announce).await.unwrap().reply.unwrap();
        // Use stubs for backup and search, because the fixture's database has no files.
        fixture
            .control
            .write_backups_with(Box::new(crate::services::backup::EmptyBackups));
        fixture
            .control
            .search_with(Box::new(|_, _| Box::pin(async { Ok(Default::default()) })));
        let router = router(
            fixture.control.clone(),
            1 << 20,
            vec!["https://proxy.example".to_owned()],
            "",
            None,
        )
        .unwrap();
        Served { fixture, router }
    }

    /// Creates a token as `palyra token create` does. Retries until the leader has raised the feature level.
    async fn token(&self, who: &palyra_pki::PeerIdentity, role: &str) -> String {
        let caller = self.fixture.control.admit_operator_local(who).unwrap();
        loop {
            let made = self.fixture.control.create_token(
                &caller,
                palyra_proto::access::v1::CreateTokenRequest {
                    name: role.to_owned(),
                    role: role.to_owned(),
                    ttl_ms: 60_000,
                    ..Default::default()
                },
            );
            match made.await {
                Ok(created) => return created.secret,
                Err(error) if error.code() == "E0115" => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn send(&self, request: http::request::Builder, body: impl Into<Body>) -> Response {
        let peer = Arc::new(Peer {
            identity: None,
            source: "192.0.2.1:1".parse().unwrap(),
            is_public: false,
            id: 1,
            guard: OnceLock::new(),
            end_point: None,
            cancel: CancellationToken::new(),
            large: Arc::new(Semaphore::new(inbound_limit::LARGE)),
        });
        let request = request.extension(peer).body(body.into()).unwrap();
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn ask(&self, method: &str, path: &str, token: &str, body: &str) -> Answer {
        let request = HttpRequest::builder().method(method).uri(path);
        let request = request.header("authorization", format!("bearer {token}"));
        read(self.send(request, body.to_owned()).await).await
    }
}

async fn read(response: Response) -> Answer {
    let (parts, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    Answer {
        status: parts.status,
        headers: parts.headers,
        body: body.to_vec(),
    }
}

/// Fills each placeholder in a call's path with a value that is valid as a number, hash or name.
fn path_of(call: &Call) -> String {
    let fill = |path: String, name: &str| path.replace(&format!("{{{name}}}"), "77");
    call.in_path().fold(call.path.clone(), fill)
}

#[test]
fn embedded_json_payload_is_preserved_with_exact_numbers_and_key_order() {
    let pool = DescriptorPool::decode(SCHEMA).unwrap();
    let forms = &BytesFormats::of(&pool);
    let kind = pool
        .get_message_by_name("palyra.dispatch.v1.InvokeRequest")
        .unwrap();
    let message = &mut prost_reflect::DynamicMessage::new(kind);
    let body = b"{\"payload\": {\"z\":123456789012345678901234567890,\r\n\"a\":1.10}}";
    super::json::Reader { forms }.read_body(message, body).unwrap();
    let shown = serde_json::to_string(&super::json::MessageJson {
        message,
        forms,
        without: "",
        shows: |_| true,
    })
    .unwrap();
    assert!(
        shown.contains(r#"{"z":123456789012345678901234567890,"a":1.10}"#),
        "{shown}"
    );
}

#[test]
fn generated_openapi_document_matches_the_committed_file() {
    let pool = DescriptorPool::decode(SCHEMA).unwrap();
    let found = openapi::document(&calls::all(&pool).unwrap(), &BytesFormats::of(&pool));
    let found = serde_json::to_string_pretty(&found).unwrap() + "\n";
    let path = std::path::Path::new(".").join("../../docs/openapi.json");
    if std::env::var("UPDATE_EXPECT").is_ok() {
        std::fs::write(path, found).unwrap();
        return;
    }
    let committed = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        found == committed,
        "the API has changed; UPDATE_EXPECT=1 writes docs/openapi.json"
    );
}

#[tokio::test]
async fn http_call_returns_same_response_as_grpc() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;

    let me = served.ask("GET", "/v1/whoami", &token, "").await;
    assert_eq!(me.status, StatusCode::OK);
    assert_eq!(me.json()["operator"]["name"], "root");
    let minted = served
        .ask(
            "POST",
            "/v1/pairing/pins",
            &token,
            "\u{feff}{\"ttl_ms\": 60000}\r\n",
        )
        .await;
    assert_eq!(minted.status, StatusCode::OK, "{}", minted.json());

    let listed = served
        .ask("GET", "/v1/operators?consistency=local", &token, "")
        .await;
    let operators = listed.json();
    assert_eq!(operators["operators"][0]["name"], "root");
    assert_eq!(operators["read"]["served_by"], 1);
    let tag = listed.header("etag").to_owned();
    let again = HttpRequest::get("/v1/operators").header("authorization", format!("Bearer {token}"));
    let again = served.send(again.header("if-none-match", tag), "").await;
    assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
}

#[tokio::test]
async fn http_errors_use_the_problem_details_format_with_an_error_code() {
    let served = Served::new().await;
    let viewer = served.fixture.operator("vera", "viewer").await;
    let token = served.token(&viewer, "viewer").await;
    let wrong = format!("palyra_{}", "0".repeat(64));
    for (method, path, token, body, status, code) in [
        ("GET", "/v1/nodes", "", "", 401, "E1004"),
        ("GET", "/v1/nodes", wrong.as_str(), "", 401, "E0208"),
        ("POST", "/v1/pairing/pins", token.as_str(), "{}", 403, "E0206"),
        ("GET", "/v1/nodes/none", token.as_str(), "", 404, "E1016"),
        ("GET", "/v1/none", token.as_str(), "", 404, "E1014"),
        ("DELETE", "/v1/nodes", token.as_str(), "", 405, "E1014"),
        ("POST", "/v1/jobs", token.as_str(), "{", 400, "E1014"),
        (
            "POST",
            "/v1/jobs",
            token.as_str(),
            "{\"capabilty\": \"echo\"}",
            400,
            "E1014",
        ),
        (
            "GET",
            "/v1/nodes?limit=1&limit=2",
            token.as_str(),
            "",
            400,
            "E1014",
        ),
        ("GET", "/v1/journal?subject=%ff", token.as_str(), "", 400, "E1014"),
        ("GET", "/v1/nodes/%ff", token.as_str(), "", 400, "E1014"),
        ("GET", "/v1/events?device=none", token.as_str(), "", 404, "E1016"),
        ("GET", "/v1/nodes?limit=many", token.as_str(), "", 400, "E1014"),
    ] {
        let answer = served.ask(method, path, token, body).await;
        let problem = answer.json();
        assert_eq!(answer.status, status, "{method} {path} {body}: {problem}");
        assert_eq!(problem["code"], code, "{method} {path} {body}");
        assert_eq!(answer.header("content-type"), "application/problem+json");
    }
    let none = served.send(HttpRequest::get("/v1/nodes"), "").await;
    assert!(none.headers().contains_key("www-authenticate"));
    assert_eq!(read(none).await.json()["code"], "E1004");
}

#[tokio::test]
async fn malformed_request_bodies_never_cause_an_internal_error() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let pool = DescriptorPool::decode(SCHEMA).unwrap();
    for call in calls::all(&pool).unwrap() {
        // Streaming calls are tested separately.
        if call.streams {
            continue;
        }
        let path = path_of(&call);
        for body in ["", "{}", "[]", "{\"id\": 7}", "null"] {
            let answer = served.ask(call.method.as_str(), &path, &token, body).await;
            let fault = answer.status == StatusCode::INTERNAL_SERVER_ERROR;
            assert!(!fault, "{} {path} {body}: {}", call.method, answer.json());
        }
    }
}

#[tokio::test]
async fn requests_with_the_same_idempotency_key_take_effect_once() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let mint = async |key: &str| {
        let request = HttpRequest::post("/v1/pairing/pins").header("idempotency-key", key);
        let request = request.header("authorization", format!("Bearer {token}"));
        read(served.send(request, "{}").await).await
    };
    let ulid = Id::from_bytes(palyra_platform::new_ulid_bytes()).to_string();
    for key in [
        "6f1c2f0e-8a35-4d0b-9a51-0d5a8f9a1c11",
        "deploy 17",
        &"k".repeat(300),
        &ulid,
    ] {
        assert_eq!(mint(key).await.status, StatusCode::OK, "{key}");
        let again = mint(&format!("\"{key}\"")).await;
        assert_eq!(again.json()["code"], "E1024", "a PIN is shown once");
    }
    assert_eq!(mint("").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn journal_event_stream_resumes_from_last_event_id() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let ask = |seen: &str| {
        let request =
            HttpRequest::get("/v1/journal?after=0.0").header("authorization", format!("Bearer {token}"));
        let request = request.header("accept", "text/event-stream");
        served.send(request.header("last-event-id", seen), "")
    };
    let all = String::from_utf8(read(ask("0.0").await).await.body).unwrap();
    let last = all
        .lines()
        .filter_map(|line| line.strip_prefix("id: "))
        .next_back()
        .unwrap();
    assert!(all.contains("access.token_created"), "{all}");
    let rest = read(ask(last).await).await;
    assert_eq!(rest.header("content-type"), "text/event-stream");
    // The replica's own loops may have added rows since.
    let rest = String::from_utf8(rest.body).unwrap();
    assert!(!rest.contains("access.token_created"), "{rest}");
}

#[tokio::test]
async fn event_stream_closes_when_its_operator_is_removed() {
    let served = Served::new().await;
    let viewer = served.fixture.operator("vera", "viewer").await;
    let token = served.token(&viewer, "viewer").await;
    let request =
        HttpRequest::get("/v1/events?from_first=true").header("authorization", format!("Bearer {token}"));
    let stream = served.send(request, "").await;
    assert_eq!(stream.status(), StatusCode::OK);
    let gone = served
        .fixture
        .control
        .admit_operator_local(&served.fixture.admin)
        .unwrap();
    served
        .fixture
        .control
        .remove_operator(&gone, removal("vera"))
        .await
        .unwrap();
    let told = String::from_utf8(read(stream).await.body).unwrap();
    assert!(told.lines().last().unwrap().contains("E02"), "{told}");
    assert_eq!(
        served.ask("GET", "/v1/nodes", &token, "").await.status,
        StatusCode::UNAUTHORIZED
    );
}

#[tokio::test]
async fn large_response_is_gzipped_if_client_accepts_it() {
    let served = Served::new().await;
    let request = HttpRequest::get("/v1/operators").header("accept-encoding", "br, gzip");
    let mut last = None;
    for name in ["anna", "berta", "carla", "dora"] {
        last = Some(served.fixture.operator(name, "viewer").await);
    }
    let token = served.token(&last.unwrap(), "viewer").await;
    let answer = read(
        served
            .send(request.header("authorization", format!("Bearer {token}")), "")
            .await,
    )
    .await;
    assert_eq!(answer.header("content-encoding"), "gzip");
    let mut text = String::new();
    flate2::read::GzDecoder::new(answer.body.as_slice())
        .read_to_string(&mut text)
        .unwrap();
    let operators: Json = serde_json::from_str(&text).unwrap();
    assert_eq!(operators["operators"].as_array().map(Vec::len), Some(5));
    assert_eq!(
        operators["operators"][0]["certificates"][0]["used_at_ms"],
        json!(0)
    );
}

#[tokio::test]
async fn grpc_call_with_bearer_token_works_on_http_listener() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let ask = |token: String| {
        let request = HttpRequest::post("/palyra.access.v1.AccessService/WhoAmI");
        let request = request.header("content-type", "application/grpc");
        served.send(
            request.header("authorization", format!("Bearer {token}")),
            vec![0; 5],
        )
    };
    let answer = ask(token).await;
    assert!(
        !answer.headers().contains_key("grpc-status"),
        "{:?}",
        answer.headers()
    );
    assert_eq!(ask("none".to_owned()).await.headers()["grpc-status"], "7");
}

#[tokio::test]
async fn omitted_json_parameters_of_a_nested_request_default_to_an_empty_object() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let asked = served
        .ask("POST", "/v1/grants", &token, r#"{"run": {"tool": "sum"}}"#)
        .await
        .json();
    let approval = asked["grant"]["approval_id"].as_str().unwrap();
    let allow = r#"{"decision": "allow"}"#;
    let decided = served
        .ask("POST", &format!("/v1/approvals/{approval}/decide"), &token, allow)
        .await
        .json();
    let summary = decided["approval"]["prompt"]["summary"].as_str().unwrap();
    assert!(summary.ends_with("parameters: {}"), "{summary}");
    let start = json!({"run_id": asked["grant"]["run_id"], "tool": "sum"}).to_string();
    assert_eq!(
        served.ask("POST", "/v1/runs", &token, &start).await.status,
        StatusCode::OK
    );
}
