//! Tests of the outbound HTTP client against servers and a proxy on loopback. Requests for other hosts go only to that
//! proxy, which connects every tunnel to the test's own server.

use std::sync::Mutex;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

const ADVICE: &str = "set the test's CA";

/// A test server that can also act as a proxy. It records each request's headers and connection number.
struct Server {
    address: SocketAddr,
    heads: Arc<Mutex<Vec<(usize, String)>>>,
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
        if head == [0x16] {
            return Some("TLS".to_owned());
        }
    }
    String::from_utf8(head).ok()
}

/// Answers requests until the connection closes. Returns `true` when a tunnel begins.
async fn answer(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), record: &impl Fn(&str)) -> bool {
    let mut is_reused = false;
    while let Some(head) = read_head(stream).await {
        record(&head);
        let response = match head.as_str() {
            "TLS" => "HTTP/1.1 400 Bad Request\r\n\r\n",
            _ if head.contains("/stale") && is_reused || head.contains("/crash") => return false,
            _ if head.contains("/slow") => {
                tokio::time::sleep(STALE_WITHIN * 2).await;
                return false;
            }
            _ if head.contains("login.test") => "HTTP/1.1 407 Login\r\ncontent-length: 0\r\n\r\n",
            _ if head.contains("denied.test") => "HTTP/1.1 403 Denied\r\ncontent-length: 0\r\n\r\n",
            _ if head.contains("/endless") => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok",
            _ if head.starts_with("CONNECT") => {
                return stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.is_ok();
            }
            _ => "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok",
        };
        let _ = stream.write_all(response.as_bytes()).await;
        is_reused = true;
    }
    record("closed");
    false
}

impl Server {
    /// Starts the server. If `is_proxy` is set, TLS starts inside the tunnel.
    async fn start(tls: Option<TlsAcceptor>, is_proxy: bool) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server {
            address: listener.local_addr().unwrap(),
            heads: Arc::default(),
        };
        let heads = Arc::clone(&server.heads);
        tokio::spawn(async move {
            for number in 0..usize::MAX {
                let (mut socket, _) = listener.accept().await.unwrap();
                let (heads, tls) = (Arc::clone(&heads), tls.clone());
                tokio::spawn(async move {
                    let record = |head: &str| heads.lock().unwrap().push((number, head.to_owned()));
                    if is_proxy && !answer(&mut socket, &record).await {
                        return;
                    }
                    let Some(tls) = tls else {
                        answer(&mut socket, &record).await;
                        return;
                    };
                    if let Ok(mut stream) = tls.accept(socket).await {
                        answer(&mut stream, &record).await;
                    }
                });
            }
        });
        server
    }

    /// Returns the first line of each request, prefixed with its connection number.
    fn lines(&self) -> Vec<String> {
        let line = |(number, head): &(usize, String)| {
            format!("{number} {}", head.split(" HTTP/1.1").next().unwrap())
        };
        self.heads.lock().unwrap().iter().map(line).collect()
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

fn proxies(variables: &[(&str, &str)]) -> Proxies {
    Proxies::read(&|name| Some(variables.iter().find(|(key, _)| *key == name)?.1.to_owned()))
}

fn client(trusted: &[&CertificateDer<'static>], variables: &[(&str, &str)]) -> Client {
    let trust = Trust::none(ADVICE).and(trusted.iter().copied().cloned().collect());
    Client::with_proxies(trust, proxies(variables)).unwrap()
}

fn post(url: &str) -> Request<Bytes> {
    Request::post(url).body(Bytes::new()).unwrap()
}

async fn until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(20), met).await.unwrap();
}

/// Sends a request and returns the response body or the error text. Without `addresses`, the client resolves the host.
async fn fetch(client: &Client, addresses: &[SocketAddr], url: &str) -> String {
    let response = match addresses {
        [] => client.send(post(url)).await,
        _ => client.send_to(addresses, post(url)).await,
    };
    match response {
        Ok(response) => {
            let idle = client.pool.len();
            let body = axum::body::to_bytes(response.into_body(), 100).await.unwrap();
            for _ in 0..10 {
                if client.pool.len() == idle {
                    tokio::task::yield_now().await;
                }
            }
            String::from_utf8(body.to_vec()).unwrap()
        }
        Err(error) => format!("{error:#}"),
    }
}

/// Returns the parameters of a self-signed certificate that is marked as a CA, as `openssl req -x509` creates it.
fn self_signed(common_name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut fields = CertificateParams::new(names).unwrap();
    fields.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fields.distinguished_name.push(DnType::CommonName, common_name);
    fields
}

fn acceptor(certificate: &CertificateDer<'static>, key: &KeyPair) -> TlsAcceptor {
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key);
    Arc::new(config.unwrap()).into()
}

async fn tls_server(fields: &CertificateParams, is_proxy: bool) -> (Server, CertificateDer<'static>) {
    let key = KeyPair::generate().unwrap();
    let certificate = fields.self_signed(&key).unwrap().der().clone();
    let server = Server::start(Some(acceptor(&certificate, &key)), is_proxy).await;
    (server, certificate)
}

#[tokio::test]
async fn http_client_reuses_a_connection_until_the_server_closes_it() {
    let (server, client) = (Server::start(None, false).await, client(&[], &[]));
    for path in ["/a?b=1", "/c", "/stale"] {
        assert_eq!(fetch(&client, &[], &server.url(path)).await, "ok");
    }
    assert_eq!(
        server.lines(),
        ["0 POST /a?b=1", "0 POST /c", "0 POST /stale", "1 POST /stale"]
    );
}

#[tokio::test]
async fn request_is_not_retried_if_the_server_may_have_processed_it() {
    let (server, client) = (Server::start(None, false).await, client(&[], &[]));
    for (path, succeeds) in [("/crash", false), ("/", true), ("/slow", false)] {
        assert_eq!(fetch(&client, &[], &server.url(path)).await == "ok", succeeds);
    }
    assert_eq!(server.lines(), ["0 POST /crash", "1 POST /", "1 POST /slow"]);
}

#[tokio::test]
async fn dropping_a_response_closes_its_connection() {
    let (server, client) = (Server::start(None, false).await, client(&[], &[]));
    drop(client.send(post(&server.url("/endless"))).await.unwrap());
    until(|| server.lines() == ["0 POST /endless", "0 closed"]).await;
    assert_eq!(client.pool.len(), 0);
}

#[tokio::test]
async fn connection_pool_limits_the_number_and_age_of_idle_connections() {
    let (server, client) = (Server::start(None, false).await, client(&[], &[]));
    for number in 0..=pool::IDLE_MAX {
        fetch(&client, &[server.address], &format!("http://h{number}.test/")).await;
    }
    until(|| server.lines().contains(&"0 closed".to_owned())).await;
    assert_eq!(client.pool.len(), pool::IDLE_MAX);
    tokio::time::pause();
    tokio::time::sleep(pool::IDLE_TIME * 2).await;
    assert_eq!(client.pool.len(), 0);
}

#[tokio::test]
async fn pooled_connection_to_another_address_is_not_reused() {
    let (old, new) = (Server::start(None, false).await, Server::start(None, false).await);
    let client = client(&[], &[]);
    for address in [old.address, new.address, new.address] {
        assert_eq!(fetch(&client, &[address], "http://models.test/").await, "ok");
    }
    assert_eq!(old.lines(), ["0 POST /"]);
    assert_eq!(new.lines(), ["0 POST /", "0 POST /"]);
}

#[tokio::test]
async fn proxy_credentials_are_not_sent_through_the_https_tunnel() {
    let (proxy, certificate) = tls_server(&self_signed("x", &["s3.test"]), true).await;
    let url = format!("http://me:p%40ss+w=@{}/", proxy.address);
    let client = client(&[&certificate], &[("HTTPS_PROXY", &url)]);
    let allowed = ["192.0.2.7:443".parse().unwrap()];
    for addresses in [&[][..], &[], &allowed] {
        assert_eq!(fetch(&client, addresses, "https://s3.test/a").await, "ok");
    }
    let expected = [
        "0 CONNECT s3.test:443",
        "0 POST /a",
        "0 POST /a",
        "1 CONNECT 192.0.2.7:443",
        "1 POST /a",
    ];
    assert_eq!(proxy.lines(), expected);
    for (_, head) in proxy.heads.lock().unwrap().iter() {
        // The Base64 text below encodes `me:p@ss+w=`.
        let has_credentials = head.contains("Basic bWU6cEBzcyt3PQ==");
        assert_eq!(has_credentials, head.starts_with("CONNECT"), "{head}");
        assert!(has_credentials || head.contains("host: s3.test\r\n"), "{head}");
    }
}

#[tokio::test]
async fn plain_http_uses_a_proxy_tunnel_only_for_a_fixed_address() {
    let proxy = Server::start(None, true).await;
    let client = client(&[], &[("http_proxy", &format!("me:pw@{}", proxy.address))]);
    for addresses in [&[][..], &["192.0.2.7:80".parse().unwrap()]] {
        assert_eq!(fetch(&client, addresses, "http://s3.test/a").await, "ok");
    }
    assert_eq!(
        proxy.lines(),
        ["0 POST http://s3.test/a", "1 CONNECT 192.0.2.7:80", "1 POST /a"]
    );
    assert!(proxy.heads.lock().unwrap()[0].1.contains("Basic bWU6cHc="));
}

#[tokio::test]
async fn proxy_error_shows_the_environment_variable_but_not_the_password() {
    let proxy = Server::start(None, true).await;
    let client = client(&[], &[("ALL_PROXY", &format!("me:canary@{}", proxy.address))]);
    for (url, expected) in [
        ("https://login.test/", "set ALL_PROXY to http://USER:PASSWORD@"),
        ("http://login.test/", "set ALL_PROXY to http://USER:PASSWORD@"),
        ("https://denied.test/", "403 Forbidden for denied.test:443"),
    ] {
        let error = fetch(&client, &[], url).await;
        assert!(error.contains(expected) && !error.contains("canary"), "{error}");
    }
}

fn chosen(variables: &[(&str, &str)], url: &str) -> Result<Option<String>> {
    let proxy = proxy::choose(&proxies(variables), &Origin::of(&url.parse()?)?, None)?;
    Ok(proxy.map(|proxy| proxy.address()))
}

#[test]
fn most_specific_proxy_environment_variable_takes_precedence() {
    let variables = [
        ("https_proxy", "a:1"),
        ("HTTPS_PROXY", "HTTP://[2001:db8::1]:2/"),
        ("all_proxy", " "),
        ("ALL_PROXY", "http://c"),
    ];
    for (skipped, url, expected) in [
        (0, "https://s3.test", "a:1"),
        (1, "https://s3.test", "[2001:db8::1]:2"),
        (2, "https://s3.test", "c:80"),
        (0, "http://s3.test", "c:80"),
    ] {
        assert_eq!(chosen(&variables[skipped..], url).unwrap().unwrap(), expected);
    }
    assert_eq!(chosen(&variables[..2], "http://s3.test").unwrap(), None);
}

#[test]
fn loopback_hosts_and_hosts_listed_in_no_proxy_bypass_the_proxy() {
    for (entries, host, is_direct) in [
        ("", "localhost:9000", true),
        ("", "127.8.0.1", true),
        ("", "[::1]", true),
        ("", "[::ffff:127.0.0.1]", true),
        ("", "notlocalhost", false),
        ("*", "s3.test", true),
        ("a.test, Corp.Test", "S3.corp.test.", true),
        (".corp.test", "corp.test", true),
        ("*.corp.test", "s3.corp.test", true),
        ("corp.test,.,", "evilcorp.test", false),
        ("corp.test:443", "corp.test", true),
        ("corp.test:9000", "corp.test", false),
        ("10.0.0.0/8", "10.9.8.7", true),
        ("10.0.0.0/8", "11.0.0.1", false),
        ("10.0.0.1/33", "10.0.0.1", false),
        ("0.1", "10.0.0.1", false),
        ("fd00::/8", "[fd12::1]", true),
        ("fd00::1", "[fd00::1]", true),
        ("[fd00::1]:443", "[fd00::1]", true),
    ] {
        let variables = [("HTTPS_PROXY", "p:1"), ("NO_PROXY", entries)];
        let proxy = chosen(&variables, &format!("https://{host}")).unwrap();
        assert_eq!(proxy.is_none(), is_direct, "{entries} {host}");
    }
}

#[test]
fn invalid_proxy_setting_affects_only_requests_that_would_use_the_proxy() {
    for value in [
        "socks5://me:canary@p:1",
        "https://p:1",
        "p:99999",
        "http://p:1/path",
        "http://",
        ":3128",
        "two words",
    ] {
        let variables = [("HTTPS_PROXY", value)];
        let error = chosen(&variables, "https://s3.test").unwrap_err().to_string();
        assert!(error.starts_with("HTTPS_PROXY must be") && !error.contains("canary"));
        assert_eq!(chosen(&variables, "https://localhost").unwrap(), None);
    }
}

#[test]
fn loopback_is_never_proxied_whatever_the_proxy_variables_contain() {
    let pieces = [
        "http://", "a", ".", ":", "@", "/", "[", "]", "::1", "80", "%", "*", ",", "é", "\r\n", "10.0.0.0",
    ];
    let mut seed = 1_u64;
    let mut text = || -> String {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (0..seed >> 61)
            .map(|place| pieces[(seed >> (28 + 4 * place)) as usize % pieces.len()])
            .collect()
    };
    for _ in 0..5_000 {
        let (proxy, exceptions) = (text(), text());
        let variables = [("ALL_PROXY", proxy.as_str()), ("NO_PROXY", &exceptions)];
        assert_eq!(chosen(&variables, "http://127.0.0.1").unwrap(), None);
        if let Ok(Some(server)) = chosen(&variables, "http://10.0.0.1") {
            assert!(!server.contains(['@', '/', '\n']), "{proxy:?}");
        }
    }
}

#[tokio::test]
async fn self_signed_certificate_is_rejected_if_expired_or_for_another_host() {
    let mut expired = self_signed("x", &["s3.test"]);
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    for (fields, expected) in [
        (self_signed("x", &["s3.test"]), "ok"),
        (self_signed("s3.test", &[]), "ok"),
        (self_signed("other.test", &[]), "not valid for"),
        (self_signed("s3.test", &["other.test"]), "not valid for"),
        (expired, "has expired"),
    ] {
        let (server, certificate) = tls_server(&fields, false).await;
        let result = fetch(
            &client(&[&certificate], &[]),
            &[server.address],
            "https://s3.test/",
        )
        .await;
        assert!(result.contains(expected), "{result}");
    }
}

#[tokio::test]
async fn error_for_an_untrusted_certificate_explains_how_to_trust_it() {
    let (ca_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let ca_fields = self_signed("CA", &[]);
    let ca = ca_fields.self_signed(&ca_key).unwrap().der().clone();
    let fields = CertificateParams::new(["s3.test".to_owned()]).unwrap();
    let issued = fields.signed_by(&key, &Issuer::new(ca_fields, ca_key)).unwrap();
    let private = Server::start(Some(acceptor(issued.der(), &key)), false).await;
    let (own, other) = tls_server(&self_signed("x", &["s3.test"]), false).await;
    for (server, trusted, expected) in [
        (&private, &ca, "ok"),
        (&private, &other, "has an unknown issuer; set the test's CA"),
        (&own, &ca, "is self-signed and not trusted; set the test's CA"),
    ] {
        let result = fetch(&client(&[trusted], &[]), &[server.address], "https://s3.test/").await;
        assert!(result.ends_with(expected), "{result}");
    }
}

#[tokio::test]
async fn error_for_https_on_a_plain_http_port_suggests_http() {
    let server = Server::start(None, false).await;
    let error = fetch(&client(&[], &[]), &[], &format!("https://{}/", server.address)).await;
    assert!(error.ends_with(&format!("use {}", server.url(""))), "{error}");
}
