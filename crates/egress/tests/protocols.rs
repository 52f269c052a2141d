//! Tests protocol support: keep-alive, streaming, `Expect`, WebSockets, HTTP/2 and trailers.

use std::convert::Infallible;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncWriteExt as _;

use crate::kit::{OK, Peer, Rig, TOKEN, servers_pem, soon};

#[tokio::test]
async fn connection_is_reused_and_only_idempotent_request_is_retried() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    tool.send("GET http://www.example?q HTTP/1.1\nProxy-Authorization: x\n")
        .await;
    tool.send("Connection: upgrade, hop, host\nHop: 1\nUpgrade: h2c\n\n")
        .await;
    let mut server = rig.server().await;
    assert_eq!(server.head().await, "GET /?q HTTP/1.1\nHost: www.example\n\n");
    server
        .send("HTTP/1.1 302 Found\nLocation: http://other.test/\nContent-Length: 0\n\n")
        .await;
    tool.response(302).await;

    tool.send("GET http://www.example/2 HTTP/1.1\n\n").await;
    let head = server.head().await;
    drop(server);
    let mut server = rig.server().await;
    assert_eq!(server.head().await, head);
    server.send(OK).await;
    tool.response(200).await;

    tool.send("POST http://www.example/3 HTTP/1.1\n\n").await;
    server.head().await;
    drop(server);
    tool.response(502).await;
    assert_eq!(rig.state().lookups, 1);
}

#[tokio::test]
async fn bodies_stream_both_ways_without_conflicting_length_headers() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    tool.send("POST http://www.example/ HTTP/1.1\nContent-Length: 1\nTransfer-Encoding: chunked\n\n3\none\n")
        .await;
    let mut server = rig.server().await;
    assert!(!server.until("one").await.contains("Content-Length"));
    server
        .send("HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n3\ntwo\n")
        .await;
    tool.until("two").await;
    tool.send("0\n\n").await;
    server.until("0\n\n").await;
    server.send("0\n\n").await;
    tool.until("0\n\n").await;
}

#[tokio::test]
async fn expect_100_continue_is_forwarded_to_server() {
    for (answer, status) in [
        ("HTTP/1.1 100 Continue\n\n", 100),
        ("HTTP/1.1 401 No\nContent-Length: 0\n\n", 401),
        ("", 100),
    ] {
        let rig = Rig::new().await;
        let mut tool = rig.tool();
        tool.send("PUT http://www.example/ HTTP/1.1\nExpect: 100-continue\nContent-Length: 4\n\n")
            .await;
        let mut server = rig.server().await;
        assert!(server.head().await.contains("Expect: 100-continue"));
        server.send(answer).await;
        tool.response(status).await;
        if status == 100 {
            tool.send("body").await;
            server.until("body").await;
        }
    }
}

#[tokio::test]
async fn websocket_opens_only_after_server_returns_101() {
    const UPGRADE: &str = "Connection: Upgrade\nUpgrade: websocket\n\n";
    let rig = Rig::new().await;
    let mut tool = rig.decrypted("http/1.1").await;
    tool.send(&format!(
        "GET / HTTP/1.1\n{UPGRADE}GET / HTTP/1.1\nHost: other.test\n\n"
    ))
    .await;
    let mut server = rig.tls_server("api.example", "http/1.1").await.unwrap();
    server.head().await;
    server.send(OK).await;
    tool.response(200).await;
    tool.response(421).await;
    assert_eq!(server.rest().await, "");

    tool.send(&format!("GET / HTTP/1.1\n{UPGRADE}")).await;
    let mut server = rig.tls_server("api.example", "http/1.1").await.unwrap();
    let head = server.head().await;
    assert!(
        head.contains(TOKEN) && head.contains("Upgrade: websocket"),
        "{head}"
    );
    server
        .send(&format!("HTTP/1.1 101 Switching Protocols\n{UPGRADE}ping"))
        .await;
    assert!(tool.response(101).await.contains("Upgrade: websocket"));
    tool.until("ping").await;
    tool.send("pong").await;
    server.until("pong").await;
}

#[tokio::test]
async fn half_closed_tunnel_delivers_every_byte() {
    let rig = Rig::new().await;
    let (mut tool, mut server) = rig.relayed().await;
    tool.0.shutdown().await.unwrap();
    assert_eq!(server.rest().await, "");
    let text: String = (0..100_000).map(|number| number.to_string()).collect();
    let send = async {
        server.send(&text).await;
        server.0.shutdown().await.unwrap();
    };
    assert!(tokio::join!(tool.rest(), send).0 == text);
}

async fn http2(peer: Peer) -> SendRequest<Full<Bytes>> {
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(peer.0))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

#[tokio::test]
async fn http2_to_the_proxy_carries_requests_and_tunnels() {
    let rig = Rig::new().await;
    rig.change(|terms| terms.allowlist.max_connections = 2);
    let mut tool = http2(rig.tool()).await;
    let request = Request::get("http://www.example/")
        .header("cookie", "a=1")
        .header("cookie", "b=2");
    let response = tool.send_request(request.body(Full::default()).unwrap());
    let mut server = rig.server().await;
    assert_eq!(
        server.head().await,
        "GET / HTTP/1.1\nCookie: a=1; b=2\nHost: www.example\n\n"
    );
    server.send(OK).await;
    assert_eq!(soon(response).await.unwrap().status(), 200);

    let mut connect =
        || soon(tool.send_request(Request::connect("www.example:443").body(Full::default()).unwrap()));
    let tunnel = Peer(Box::new(TokioIo::new(
        hyper::upgrade::on(connect().await.unwrap()).await.unwrap(),
    )));
    let pem = servers_pem();
    let _ends = tokio::try_join!(
        tunnel.tls("www.example", &pem, "h2"),
        rig.tls_server("www.example", "h2")
    )
    .unwrap();
    assert_eq!(connect().await.unwrap().status(), 429);
}

/// Serves HTTP/2. Each response repeats the request's body, and carries the request's headers as trailers.
async fn echo(server: Peer) {
    let service = hyper::service::service_fn(|request: Request<Incoming>| async {
        let mut trailers = HeaderMap::new();
        for (name, value) in request.headers() {
            trailers.insert(
                format!("saw-{name}").parse::<http::HeaderName>().unwrap(),
                value.clone(),
            );
        }
        Ok::<_, Infallible>(Response::new(
            request
                .into_body()
                .with_trailers(std::future::ready(Some(Ok(trailers)))),
        ))
    });
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    let _ = builder.serve_connection(TokioIo::new(server.0), service).await;
}

#[tokio::test]
async fn grpc_trailers_are_forwarded_with_and_without_tls() {
    for (tls, url) in [
        (true, "https://api.example/Call"),
        (false, "http://www.example/Call"),
    ] {
        let rig = Rig::new().await;
        let mut tool = http2(if tls {
            rig.decrypted("h2").await
        } else {
            rig.tunnel("www.example:80").await
        })
        .await;
        let mut call = |url| {
            tool.send_request(
                Request::post(url)
                    .header("te", "trailers")
                    .body("hi".into())
                    .unwrap(),
            )
        };
        let first = call(url);
        let server = if tls {
            rig.tls_server("api.example", "h2").await.unwrap()
        } else {
            rig.server().await
        };
        let server = tokio::spawn(echo(server));
        for response in [soon(first).await, soon(call(url)).await] {
            let body = soon(response.unwrap().collect()).await.unwrap();
            let trailers = body.trailers().unwrap();
            assert_eq!(trailers["saw-te"], "trailers");
            assert_eq!(
                trailers
                    .get("saw-authorization")
                    .map(|value| value == "[redacted]"),
                tls.then_some(true)
            );
            assert_eq!(body.to_bytes(), "hi");
        }
        assert_eq!(soon(call("https://cdn.example/")).await.unwrap().status(), 421);
        rig.lease.end();
        soon(server).await.unwrap();
    }
}

#[tokio::test]
async fn irregular_response_headers_are_repaired_or_explained() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut server = rig.server().await;
    server.head().await;
    let cookies = "Set-Cookie: a=b\n".repeat(150);
    let headers = "Folded: a\n\tb\nX-Frame-Options : DENY\nNo Name: c\nContent-Length : 2";
    server
        .send(&format!("HTTP/1.1 200 OK\n{cookies}{headers}\n\nok"))
        .await;
    let response = tool.response(200).await;
    for part in ["Folded: a b\n", "X-Frame-Options: DENY\n", &cookies, "\n\nok"] {
        assert!(response.contains(part), "{response}");
    }
    tool.send("POST http://www.example/ HTTP/1.1\n\n").await;
    server.head().await;
    server.send("HTTP/1.1 200 OK\nContent-Length: many\n\n").await;
    assert!(
        tool.response(502)
            .await
            .contains("not valid HTTP: invalid content-length")
    );
}

#[tokio::test]
async fn unescaped_url_is_escaped_and_headers_and_bodies_are_unchanged() {
    let rig = Rig::new().await;
    let (mut tool, mut server, mut seed) = (rig.tunnel("www.example:80").await, rig.server().await, 7_usize);
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12_345);
        (seed >> 16) % bound
    };
    for round in 0..=50 {
        let pieces = ["GET /<a>?\" ", "<", " ", "\n", "\n\n", "Content-Length: 1"];
        let body = String::from_iter((0..below(20)).map(|_| pieces[below(pieces.len())])) + "end";
        let length = body.replace('\n', "\r\n").len();
        let (framing, chunk, last) = match round {
            50 => (
                "Transfer-Encoding: chunked".to_owned(),
                format!("{length:x}\n"),
                "\n0\n\n",
            ),
            _ => (format!("content-LENGTH: {length}"), String::new(), ""),
        };
        let headers = format!("Host: www.example\nLink: <a b>\n{framing}");
        let line = "POST /<`\">?query=up{job=\"a\"}&x=<1> HTTP/1.1";
        tool.send(&format!("{line}\n{headers}\n\n{chunk}{body}{last}"))
            .await;
        let head = server.head().await;
        assert!(
            head.starts_with("POST /%3C%60\"%3E?query=up{job=%22a%22}&x=%3C1%3E "),
            "{head}"
        );
        assert!(head.contains("Link: <a b>\n"), "{head}");
        if round == 50 {
            assert!(!server.until("\n0\n\n").await.contains('%'));
        } else {
            assert_eq!(server.until("end").await, body);
        }
        server.send(OK).await;
        tool.response(200).await;
    }
}

#[tokio::test]
async fn upstream_proxy_is_asked_only_for_checked_addresses() {
    let first = Rig::new().await;
    let url = format!("http://ann:pw@{}", first.world.listener.local_addr().unwrap());
    first.state().upstream = palyra_host::proxy::Proxies::read(&|name| match name {
        "all_proxy" => Some(url.clone()),
        "no_proxy" => Some("direct.example".to_owned()),
        _ => None,
    });
    let rig = Rig::at_new_proxy(first.world.clone(), "lease-2");
    let mut tool = rig.tool();
    rig.state().answers = vec!["10.2.0.1"];
    tool.send("GET http://private.example/ HTTP/1.1\n\n").await;
    tool.response(403).await;

    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut upstream = rig.server().await;
    assert!(upstream.head().await.starts_with("CONNECT 10.1.0.1:80 "));
    upstream.send("HTTP/1.1 407 No\n\n").await;
    let refusal = tool.response(502).await;
    assert!(
        refusal.contains("refused the user or password") && !refusal.contains("ann:"),
        "{refusal}"
    );

    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut upstream = rig.server().await;
    assert!(
        upstream
            .head()
            .await
            .contains("Proxy-Authorization: Basic YW5uOnB3\n")
    );
    upstream.send("HTTP/1.1 200 OK\n\n").await;
    assert_eq!(upstream.head().await, "GET / HTTP/1.1\nHost: www.example\n\n");
    upstream.send(OK).await;
    tool.response(200).await;
    assert!(rig.state().dialled.is_empty());

    tool.send("GET http://direct.example/ HTTP/1.1\n\n").await;
    assert!(rig.server().await.head().await.starts_with("GET / "));
}
