//! What the console refuses, which no browser tries by itself.

use super::*;

#[tokio::test]
async fn a_form_counts_only_with_a_session_from_the_own_origin_and_once() {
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
async fn a_ticket_opens_once_at_its_replica_and_leads_nowhere_else() {
    let mut served = Served::new().await;
    served.router = router(served.fixture.control.clone(), 1 << 20, Vec::new(), "/ops").unwrap();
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
async fn a_link_does_not_replace_the_session_of_another_operator() {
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
