//! Tests the egress decision: which requests are denied, what is resolved and dialled, and how denials are reported.

use tokio::io::AsyncWriteExt as _;

use crate::kit::{DOWN, OK, Rig, servers_pem, soon};

#[tokio::test]
async fn denied_request_is_not_resolved_and_keeps_connection_open() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    for (request, status, code, counts) in [
        ("GET ftp://www.example/ HTTP/1.1", 403, "E1301", true),
        (
            "GET http://other.test/ HTTP/1.1\nHost: www.example",
            403,
            "E1302",
            true,
        ),
        ("CONNECT eu.telemetry.test:443 HTTP/1.1", 403, "E1302", false),
        ("CONNECT www.example:22 HTTP/1.1", 403, "E1303", true),
        ("CONNECT [::1]:443 HTTP/1.1", 403, "E1305", true),
        ("CONNECT www.example HTTP/1.1", 403, "E1300", false),
        (
            "GET http://ann:hunter2@www.example/ HTTP/1.1",
            403,
            "E1300",
            false,
        ),
        ("GET / HTTP/1.1\nHost: www.example", 403, "E1300", false),
        (
            "GET http://www.example/ HTTP/1.1\nHost: www.example\nHost: other.test",
            421,
            "E1310",
            true,
        ),
        (
            "GET http://www.example/ HTTP/1.1\nHost: www.example:81",
            421,
            "E1310",
            false,
        ),
        (
            "CONNECT www.example:443 HTTP/1.1\nHost: cdn.example",
            421,
            "E1310",
            false,
        ),
        ("GET http://api.example/ HTTP/1.1", 403, "E1311", false),
        ("TRACE https://api.example/ HTTP/1.1", 403, "E1312", false),
        (
            "POST https://api.example/ HTTP/1.1\nX-HTTP-Method-Override: trace",
            403,
            "E1312",
            false,
        ),
    ] {
        tool.send(&format!("{request}\n\n")).await;
        let text = tool.response(status).await;
        assert!(
            text.contains(&format!("error[{code}]")) && !text.contains("hunter2"),
            "{text}"
        );
        assert_eq!(rig.refusals(), [(code, counts)], "{request}");
    }
    tool.send("GET http://other.test/?key=1 HTTP/1.1\nAccept: application/json\n\n")
        .await;
    let text = tool.response(403).await;
    let json: serde_json::Value = serde_json::from_str(text.split_once("\n\n").unwrap().1).unwrap();
    assert_eq!(json["error"]["rule"], "hosts");
    assert_eq!(
        json["error"]["next"],
        "palyra egress test 'http://other.test:80' --policy FILE"
    );
    let state = rig.state();
    assert_eq!((state.lookups, state.dialled.len(), state.fetches), (0, 0, 0));
}

#[tokio::test]
async fn every_resolved_address_is_checked() {
    let rig = Rig::new().await;
    for (answers, status, code, counts) in [
        ("10.1.0.1 10.2.0.1", 403, "E1304", true),
        ("10.1.0.1 ::1", 403, "E1305", true),
        ("::ffff:10.1.0.7", 403, "E1307", true),
        ("", 502, "E1306", false),
        ("servfail", 502, "E1306", false),
    ] {
        for line in ["CONNECT www.example:443", "GET https://www.example/"] {
            rig.state().answers = vec![answers];
            let mut tool = rig.tool();
            tool.send(&format!("{line} HTTP/1.1\n\n")).await;
            tool.response(status).await;
            assert_eq!(rig.refusals(), [(code, counts)], "{answers}");
        }
    }
    assert!(rig.state().dialled.is_empty());
}

#[tokio::test]
async fn name_is_resolved_once_per_tunnel() {
    let rig = Rig::new().await;
    rig.state().answers = vec!["10.1.0.5", "10.2.0.1"];
    let mut tool = rig.tunnel("www.example:80").await;
    for _ in 0..2 {
        tool.send("GET / HTTP/1.1\nHost: www.example\n\n").await;
        let mut server = rig.server().await;
        server.head().await;
        server.send("HTTP/1.0 204 No Content\n\n").await;
        tool.response(204).await;
    }
    assert_eq!(rig.state().dialled, ["10.1.0.5:80"; 2]);
    assert_eq!(rig.state().lookups, 1);
    let mut tool = rig.tool();
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    tool.response(403).await;
}

#[tokio::test]
async fn dead_address_is_skipped_and_not_reported_as_refusal() {
    let rig = Rig::new().await;
    rig.state().answers = vec!["10.1.0.99 10.1.0.2", DOWN];
    rig.tunnel("www.example:443").await;
    let mut tool = rig.tool();
    tool.send("CONNECT www.example:443 HTTP/1.1\n\n").await;
    assert!(tool.response(502).await.contains("connection refused"));
    assert_eq!(rig.refusals(), []);
}

#[tokio::test]
async fn different_host_name_inside_tunnel_is_denied() {
    let rig = Rig::new().await;
    // A client that is given an address sends no TLS name.
    for (name, counts) in [("other.test", true), ("cdn.example", false), ("10.1.0.1", false)] {
        let tls = rig
            .tunnel("www.example:443")
            .await
            .tls(name, &servers_pem(), "h2")
            .await;
        assert!(tls.err().unwrap().to_string().contains("AccessDenied"));
        assert_eq!(rig.refusals(), [("E1310", counts)]);
        assert_eq!(rig.server().await.rest().await, "");
    }
    let mut tool = rig.tunnel("www.example:443").await;
    tool.0.write_all(&[22, 3, 1, 0, 4, 1, 0, 0, 0]).await.unwrap();
    assert!(tool.rest().await.contains("error[E1300]"));
    for mut tool in [
        rig.tunnel("www.example:80").await,
        rig.decrypted("http/1.1").await,
    ] {
        for request in [
            "GET / HTTP/1.1\nHost: cdn.example\n\n",
            "GET https://cdn.example/ HTTP/1.1\n\n",
        ] {
            tool.send(request).await;
            tool.response(421).await;
        }
    }
}

#[tokio::test]
async fn tunnel_scheme_is_checked_against_actual_traffic() {
    let rig = Rig::new().await;
    rig.change(|terms| terms.allowlist.schemes = vec!["https".into()]);
    let mut tool = rig.tunnel("www.example:443").await;
    tool.send("GET / HTTP/1.1\n\n").await;
    tool.response(403).await;
    rig.change(|terms| terms.allowlist.schemes = vec!["http".into()]);
    assert!(
        rig.tunnel("www.example:80")
            .await
            .tls("www.example", &servers_pem(), "h2")
            .await
            .is_err()
    );
    assert_eq!(rig.refusals(), [("E1301", true); 2]);
}

#[tokio::test]
async fn narrowed_allowlist_applies_to_open_connections() {
    let rig = Rig::new().await;
    let (mut near, mut far) = rig.relayed().await;
    let mut tool = rig.tool();
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut server = rig.server().await;
    server.head().await;
    server.send(OK).await;
    tool.response(200).await;
    rig.change(|terms| terms.allowlist.allow_private.clear());
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    tool.response(403).await;
    near.send("late").await;
    assert_eq!(far.rest().await, "");
}

#[tokio::test]
async fn refusal_is_recorded_before_response_even_after_lease_ends() {
    let rig = Rig::new().await;
    let journal = rig.world.journal.lock().await;
    let (mut tool, mut hasty) = (rig.tool(), rig.tool());
    for peer in [&mut hasty, &mut tool] {
        peer.send("CONNECT other.test:443 HTTP/1.1\n\n").await;
        soon(rig.world.reporting.notified()).await;
    }
    hasty.0.shutdown().await.unwrap();
    assert_eq!(hasty.rest().await, "");
    rig.lease.end();
    assert_eq!(rig.tool().rest().await, "");
    drop(journal);
    tool.response(403).await;
    assert_eq!(rig.refusals(), [("E1302", true); 2]);
    assert_eq!(tool.rest().await, "");
}
