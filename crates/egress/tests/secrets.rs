//! Tests secret injection, redaction, and the lease's CA.

use palyra_egress::Secret;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::kit::{OK, Rig, TOKEN, secret, soon};

const GET: &str = "GET / HTTP/1.1\nHost: api.example\n\n";

#[tokio::test]
async fn secret_is_injected_once_and_redacted_from_response() {
    let rig = Rig::new().await;
    let mut tool = rig.decrypted("http/1.1").await;
    tool.send("GET / HTTP/1.1\nHost: api.example\nAuthorization: a\nAuthorization: b\n\n")
        .await;
    let mut server = rig.tls_server("api.example", "http/1.1").await.unwrap();
    assert_eq!(
        server.head().await,
        format!("GET / HTTP/1.1\nHost: api.example\nAuthorization: Bearer {TOKEN}\n\n")
    );
    let echoes = format!("Echo: kept\nEcho: Bearer {TOKEN}\nLocation: /?t=Canary%2f7f3a%2B91");
    server
        .send(&format!("HTTP/1.0 401 Bad {TOKEN}\n{echoes}\n\nbody"))
        .await;
    // The body ends with the connection, without TLS's close_notify.
    drop(server);
    let text = tool.until("body\n0\n\n").await;
    assert!(
        !text.contains("Canary") && text.contains("Echo: kept\nEcho: [redacted]"),
        "{text}"
    );
    assert_eq!(rig.state().fetches, 1);
}

#[tokio::test]
async fn each_request_uses_current_secret() {
    let rig = Rig::new().await;
    let mut tool = rig.decrypted("http/1.1").await;
    tool.send(GET).await;
    let mut server = rig.tls_server("api.example", "http/1.1").await.unwrap();
    assert!(server.head().await.contains(TOKEN));
    let elsewhere = Secret {
        hosts: vec!["cdn.example".into()],
        ..secret("third")
    };
    for (vault, sent) in [
        (vec![secret("second")], Some("Bearer second")),
        (vec![], None),
        (vec![elsewhere], None),
    ] {
        server.send(OK).await;
        tool.response(200).await;
        rig.state().vault = Some(vault);
        tool.send(GET).await;
        assert_eq!(
            server
                .head()
                .await
                .lines()
                .find_map(|line| line.strip_prefix("Authorization: ")),
            sent
        );
    }
}

#[tokio::test]
async fn request_with_unusable_secret_is_not_sent() {
    let rig = Rig::new().await;
    let mut tool = rig.decrypted("http/1.1").await;
    for vault in [
        None,
        Some(vec![secret("Canary\r\nX: 1")]),
        Some(vec![secret(TOKEN); 2]),
    ] {
        rig.state().vault = vault;
        tool.send(GET).await;
        let server = rig.tls_server("api.example", "http/1.1").await;
        assert!(!tool.response(503).await.contains("Canary"));
        assert_eq!(server.unwrap().rest().await, "");
    }
}

#[tokio::test]
async fn secret_is_not_fetched_for_wrong_certificate_or_host() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    tool.send("GET https://api.example/ HTTP/1.1\n\n").await;
    assert!(rig.tls_server("cdn.example", "http/1.1").await.is_err());
    assert!(tool.response(421).await.contains("certificate"));
    assert_eq!(rig.refusals(), [("E1310", false)]);
    tool.send("GET https://sub.api.example/ HTTP/1.1\n\n").await;
    rig.tls_server("sub.api.example", "http/1.1")
        .await
        .unwrap()
        .head()
        .await;
    assert_eq!(rig.state().fetches, 0);
}

#[tokio::test]
async fn plain_http_requires_current_secret_version_to_allow_it() {
    let rig = Rig::new().await;
    rig.change(|terms| terms.secrets[0].plain = true);
    let mut tool = rig.tunnel("api.example:80").await;
    tool.send(GET).await;
    tool.response(403).await;
    assert_eq!(rig.server().await.rest().await, "");
    rig.state().vault = Some(vec![Secret {
        plain: true,
        ..secret(TOKEN)
    }]);
    tool.send(GET).await;
    assert!(rig.server().await.head().await.contains(TOKEN));
}

#[tokio::test]
async fn lease_ca_is_valid_at_any_proxy_only_for_its_lease_and_hosts() {
    let rig = Rig::new().await;
    let pem = rig.pem();
    rig.change(|terms| {
        terms.allowlist.hosts.push("10.1.0.1".into());
        terms.secrets[0]
            .hosts
            .extend(["cdn.example".into(), "10.1.0.1".into()]);
    });
    for (lease, host, pem, trusted) in [
        ("lease-1", "api.example", &pem, true),
        ("lease-2", "api.example", &pem, false),
        ("lease-1", "cdn.example", &pem, false),
        ("lease-1", "10.1.0.1", &pem, false),
        ("lease-1", "10.1.0.1", &rig.pem(), true),
    ] {
        let other = Rig::at_new_proxy(rig.world.clone(), lease);
        let tls = other
            .tunnel(&format!("{host}:443"))
            .await
            .tls(host, pem, "h2")
            .await;
        assert_eq!(tls.is_ok(), trusted, "{lease} {host}");
    }
    rig.change(|terms| terms.secrets.clear());
    assert_eq!(rig.lease.authority_pem(), Ok(None));
}

#[tokio::test]
#[ignore = "starts compilers and virtual machines; the slow tests of ./tests/run include it"]
async fn real_clients_accept_the_authority() {
    for line in [
        "curl -q -sS --http2 --noproxy none -x 127.0.0.1:$PORT --cacert $CA https://api.example/",
        "python3 tests/clients/client.py",
        "node tests/clients/client.js",
        "java tests/clients/Client.java",
        "go run tests/clients/client.go",
    ] {
        let program = line.split(' ').next().unwrap();
        if !std::env::split_paths(&std::env::var_os("PATH").unwrap())
            .any(|folder| folder.join(program).is_file())
        {
            let line = format!("skipped: real_clients_accept_the_authority: {program} is not installed\n");
            std::io::Write::write_all(&mut std::io::stdout(), line.as_bytes()).unwrap();
            continue;
        }
        let (rig, ca) = (Rig::new().await, tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&ca, Rig::at_new_proxy(rig.world.clone(), "lease-1").pem()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let served = tokio::spawn(async move {
            let server = async {
                let mut server = rig.tls_server("api.example", "http/1.1").await.unwrap();
                assert!(server.head().await.contains(TOKEN));
                server.send("HTTP/1.1 200 OK\nContent-Length: 5\n\nhello").await;
            };
            let (socket, _) = listener.accept().await.unwrap();
            tokio::join!(rig.lease.serve(socket), server);
        });
        let output = Command::new("sh")
            .args(["-c", line])
            .env("PORT", port)
            .env("CA", ca.path())
            .output()
            .await
            .unwrap();
        assert_eq!(output.stdout.trim_ascii(), b"hello", "{program}: {output:?}");
        soon(served).await.unwrap();
    }
}
