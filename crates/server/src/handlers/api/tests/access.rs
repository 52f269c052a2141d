//! Tests of HTTP access control: roles on every route, invalid tokens, browser sessions and origins.

use palyra_state::access::Role;

use super::*;

impl Served {
    pub(super) async fn with_headers(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Answer {
        let mut request = HttpRequest::builder()
            .method(method)
            .uri(path)
            .header("host", "r1.example:7440");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        read(self.send(request, body.to_owned()).await).await
    }

    /// Creates a sign-in secret and returns the request body that redeems it.
    async fn sign_in_body(&self, token: &str) -> String {
        let made = self.ask("POST", "/v1/sessions", token, "").await.json();
        json!({ "secret": made["secret"] }).to_string()
    }

    /// The `Cookie` header of a new session with the token's role.
    pub(super) async fn cookie(&self, token: &str) -> String {
        let body = self.sign_in_body(token).await;
        let answer = self.with_headers("POST", browser::SIGN_IN, &[], &body).await;
        format!(
            "theme=dark; {}",
            answer.header("set-cookie").split_once(';').unwrap().0
        )
    }
}

#[tokio::test]
async fn every_route_enforces_its_required_role() {
    let served = Served::new().await;
    let mut callers = vec![(None, "accept", "*/*".to_owned())];
    for role in [Role::Viewer, Role::Operator, Role::Admin] {
        let token = served.token(&served.fixture.admin, role.as_str()).await;
        callers.push((Some(role), "cookie", served.cookie(&token).await));
        callers.push((Some(role), "authorization", format!("Bearer {token}")));
    }
    for call in calls::all(&DescriptorPool::decode(SCHEMA).unwrap()).unwrap() {
        let (_, needed) = palyra_control::calls::ALL
            .iter()
            .find(|(path, _)| call.rpc == *path)
            .unwrap();
        for (role, name, value) in &callers {
            let request = HttpRequest::builder().method(&call.method).uri(path_of(&call));
            let response = served.send(request.header(*name, value), "").await;
            let status = response.status().as_u16();
            let code = if status == 200 {
                Json::Null
            } else {
                read(response).await.json()["code"].take()
            };
            let as_expected = match role {
                None => status == 401,
                Some(role) if role < needed => status == 403 && code == "E0206",
                // Memory has a further rule: a viewer's token reads only the projects that list it.
                Some(Role::Viewer) if code == "E2302" => call.rpc.path().starts_with("/palyra.memory."),
                // These tokens lack the options for issuing and connecting, and there is no policy.
                Some(_) => {
                    !matches!(status, 401 | 403 | 500..)
                        || ["E0213", "E3000", "E3001"].iter().any(|known| code == *known)
                }
            };
            assert!(as_expected, "{} as {role:?} by {name}: {status} {code}", call.rpc);
        }
    }
}

#[tokio::test]
async fn rate_limit_on_invalid_tokens_does_not_block_a_valid_token() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "viewer").await;
    for number in 0..32 {
        let answer = served
            .ask("GET", "/v1/nodes", &format!("palyra_{number:064}"), "")
            .await;
        assert_eq!(answer.status, if number < 30 { 401 } else { 429 });
    }
    assert_eq!(served.ask("GET", "/v1/nodes", &token, "").await.status, 200);
}

#[tokio::test]
async fn sign_in_secret_can_only_be_used_to_open_one_session() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "operator").await;
    let body = served.sign_in_body(&token).await;
    let secret = body.split('"').nth(3).unwrap();
    let whoami = async |cookie: &str| {
        served
            .with_headers("GET", "/v1/whoami", &[("cookie", cookie)], "")
            .await
    };
    assert_eq!(served.ask("GET", "/v1/whoami", secret, "").await.status, 401);
    assert_eq!(whoami(&format!("{}={secret}", browser::COOKIE)).await.status, 401);

    let sign_in = async |site| {
        served
            .with_headers("POST", browser::SIGN_IN, &[("sec-fetch-site", site)], &body)
            .await
    };
    assert_eq!(sign_in("cross-site").await.json()["code"], "E1005");
    let mut both: [Answer; 2] = tokio::join!(sign_in("same-origin"), sign_in("same-origin")).into();
    both.sort_by_key(|answer| answer.status);
    assert_eq!(both[1].json()["code"], "E0215");
    let (cookie, attributes) = both[0].header("set-cookie").split_once(';').unwrap();
    assert!(cookie.starts_with("__Host-") && attributes.ends_with("Secure; HttpOnly; SameSite=Lax"));
    assert_eq!(whoami(cookie).await.json()["operator"]["role"], "operator");
    let listed = served.ask("GET", "/v1/sessions", &token, "").await.json();
    assert_eq!(listed["sessions"][0]["source"], "192.0.2.1");
    assert_ne!(listed["sessions"][0]["last_used_at_ms"], 0);

    let idle = HttpRequest::get("/v1/journal?follow=true&subject=nobody").header("cookie", cookie);
    let idle = served.send(idle, "").await;
    for _ in 0..2 {
        let out = served
            .with_headers("POST", browser::SIGN_OUT, &[("cookie", cookie)], "")
            .await;
        assert!(out.header("set-cookie").contains("Max-Age=0"));
    }
    assert_eq!(whoami(cookie).await.json()["code"], "E0214");
    assert_eq!(read(idle).await.json()["error"]["code"], "E0214");
}

#[tokio::test]
async fn session_cookie_authorises_writes_only_from_trusted_origins() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "operator").await;
    let cookie = served.cookie(&token).await;
    for (site, origin, status) in [
        ("same-origin", "https://rewritten.example", 200),
        ("cross-site", "https://proxy.example", 200),
        ("cross-site", "https://proxy.example.org", 403),
        ("same-site", "https://r1.example:8080", 403),
        ("", "https://r1.example:7440", 200),
        ("", "http://r1.example:7440", 403),
        ("", "null", 403),
        ("", "", 200),
    ] {
        let mut headers = vec![
            ("cookie", cookie.as_str()),
            ("sec-fetch-site", site),
            ("origin", origin),
        ];
        headers.retain(|(_, value)| !value.is_empty());
        let written = served
            .with_headers("POST", "/v1/pairing/tickets", &headers, "")
            .await;
        assert_eq!(written.status, status, "{site} {origin}");
        assert_eq!(
            served.with_headers("GET", "/v1/nodes", &headers, "").await.status,
            200
        );
    }
}

#[tokio::test]
async fn idle_stream_closes_when_token_expires() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "viewer").await;
    let brief = served
        .ask(
            "POST",
            "/v1/tokens",
            &token,
            r#"{"name": "brief", "ttl_ms": 1000}"#,
        )
        .await
        .json();
    let path = "/v1/journal?follow=true&subject=nobody";
    let told = served
        .ask("GET", path, brief["secret"].as_str().unwrap(), "")
        .await
        .json();
    assert!(told.to_string().contains("E0209"), "{told}");
}
