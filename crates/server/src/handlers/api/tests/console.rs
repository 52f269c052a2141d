//! Tests that the console rejects requests that a normal browser would not send.

use super::*;

#[tokio::test]
async fn console_form_takes_effect_only_with_a_session_and_from_the_same_origin() {
    let served = Served::new().await;
    let token = served.token(&served.fixture.admin, "admin").await;
    let cookie = served.cookie(&token).await;
    let form = format!("request_id={}", Id::from_bytes(palyra_platform::new_ulid_bytes()));
    for (method, cookie, site, status, codes) in [
        ("GET", cookie.as_str(), "cross-site", 200, 0),
        ("POST", &cookie, "cross-site", 403, 0),
        ("POST", &cookie, "same-site", 403, 0),
        ("POST", "", "same-origin", 401, 0),
        ("POST", &cookie, "same-origin", 200, 1),
        ("POST", &cookie, "same-origin", 422, 1),
    ] {
        let headers = [("cookie", cookie), ("sec-fetch-site", site)];
        let answer = served
            .with_headers(method, "/console/do/mint-ticket", &headers, &form)
            .await;
        assert_eq!(answer.status, status, "{method} {site}");
        assert!(
            status == 403
                || answer
                    .header("content-security-policy")
                    .starts_with("default-src 'none'")
        );
        let open = served.ask("GET", "/v1/pairing/codes", &token, "").await.json();
        assert_eq!(open["codes"].as_array().unwrap().len(), codes, "{method} {site}");
    }
}

#[tokio::test]
async fn handover_ticket_signs_in_only_once_and_only_at_its_target_replica() {
    let mut served = Served::new().await;
    served.router = router(served.fixture.control.clone(), 1 << 20, Vec::new(), "/ops", None).unwrap();
    let cookie = served
        .cookie(&served.token(&served.fixture.admin, "viewer").await)
        .await;
    let session = cookie.rsplit('=').next().unwrap();
    let ticket = |to| hex::encode(served.fixture.control.seal_hand_over(session, to).unwrap());
    let first = ticket(1);
    for (ticket, next, leads_to) in [
        (
            first.clone(),
            "nodes%3Ftext%3Da",
            Some("/ops/console/nodes?text=a"),
        ),
        (first.to_uppercase(), "", None),
        (ticket(2), "", None),
        (ticket(1), "../..//elsewhere.example", Some("/ops/console/")),
        (ticket(1), "%252e%252e/x", Some("/ops/console/")),
        (ticket(1), "a%0d%0ab:c", Some("/ops/console/")),
    ] {
        let form = format!("secret=palyra_handover_{ticket}&next={next}");
        let answer = served
            .with_headers("POST", "/ops/console/sign-in", &[], &form)
            .await;
        match leads_to {
            Some(page) => assert_eq!(
                (
                    answer.header("location"),
                    answer.header("set-cookie").contains(session)
                ),
                (page, true)
            ),
            None => assert_eq!(answer.status, 401),
        }
    }
}

#[tokio::test]
async fn sign_in_link_does_not_replace_the_session_of_another_operator() {
    let served = Served::new().await;
    let cookie = served
        .cookie(&served.token(&served.fixture.admin, "admin").await)
        .await;
    let other = served
        .token(&served.fixture.operator("vera", "viewer").await, "viewer")
        .await;
    let link = served.ask("POST", "/v1/sessions", &other, "").await.json();
    let form = format!("secret={}", link["secret"].as_str().unwrap());
    for (cookie, status) in [(cookie.as_str(), 401), ("", 303)] {
        let answer = served
            .with_headers("POST", "/console/sign-in", &[("cookie", cookie)], &form)
            .await;
        assert_eq!(answer.status, status);
    }
}

#[tokio::test]
async fn oidc_callback_is_rejected_if_expired_or_sent_by_another_browser() {
    let served = Served::new().await;
    let flow = r#"{"verifier":"v","nonce":"n","redirect_uri":"r","next":""}"#;
    // E1006 (no provider is configured) means that the `state` parameter was accepted.
    for (seconds, cookie, code) in [
        (600, "__Host-palyra-sign-in=mine", "E1006"),
        (0, "__Host-palyra-sign-in=mine", "E1007"),
        (600, "__Host-palyra-sign-in=other", "E1007"),
        (600, "", "E1007"),
    ] {
        let state =
            served
                .fixture
                .control
                .seal_sign_in(flow, "mine", std::time::Duration::from_secs(seconds));
        let path = format!(
            "/console/oidc/callback?code=c&state={}",
            oidc::encode(state.unwrap())
        );
        let answer = served.with_headers("GET", &path, &[("cookie", cookie)], "").await;
        assert!(
            String::from_utf8_lossy(&answer.body).contains(code),
            "{seconds} {cookie}"
        );
        assert_eq!(answer.header("set-cookie"), "");
    }
}

#[tokio::test]
async fn cli_login_stays_pending_until_it_is_validly_approved() {
    use palyra_state::access::{login_digits, token_key};

    let served = Served::new().await;
    let approver = served.token(&served.fixture.admin, "operator").await;
    let secret = format!("palyra_{}", "7".repeat(64));
    let (key, bearer) = (token_key(secret.as_bytes()), format!("Bearer {secret}"));
    let is_approved = async || {
        let headers = [
            ("authorization", bearer.as_str()),
            ("content-type", "application/grpc"),
        ];
        let answer = served
            .with_headers("POST", login::POLL, &headers, "\0\0\0\0\0")
            .await;
        answer.body[5..].starts_with(&[8, 1])
    };
    for _ in 0..40 {
        assert!(!is_approved().await);
    }
    assert_eq!(served.ask("GET", "/v1/whoami", &secret, "").await.status, 401);
    let digits = login_digits(key);
    assert_eq!(digits, "286198", "other releases show these");
    for (token, digits, role, ttl_ms, status) in [
        (&secret, digits.as_str(), "", 0, 401),
        (&approver, "", "", 0, 400),
        (&approver, &digits, "admin", 0, 403),
        (&approver, &digits, "", 43_200_001, 400),
        (&approver, &digits, "", 0, 200),
    ] {
        let body = json!({ "key": key.to_string(), "digits": digits, "role": role, "ttl_ms": ttl_ms });
        assert_eq!(
            served
                .ask("POST", "/v1/logins", token, &body.to_string())
                .await
                .status,
            status
        );
        assert_eq!(is_approved().await, status == 200);
    }
}
