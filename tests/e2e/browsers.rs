//! Browser sessions on real processes, with the tool `browser.fake` in place of Chromium.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_proto::browser::v1::CreateBrowserRequest;
use palyra_tests::cluster::{Cluster, binary, output};
use palyra_tests::hands::{Agent, Hands, PATIENCE, item, text};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

const TOOL: &str = "browser.fake";
const WORKER: &str = "slots = 2\negress = true\n[[tools]]\nname = \"browser.fake\"\nauthority = \"ops\"\n\
                      command = [\"./fake.py\"]\nport = 9222\n";

type Socket = BufReader<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>;

/// A cluster, and the header line with which the owner of the sessions authenticates.
struct Site {
    hands: Hands,
    cluster: Cluster,
    owner: String,
}

impl Site {
    fn new() -> Site {
        let cluster = Cluster::bootstrap(3);
        let hands = Hands::of(&cluster, binary("palyra"), cluster.path().to_owned());
        hands.until(&["cluster", "status"], |status| {
            status["voters"] == 3 && status["feature_level"].as_u64() >= Some(5)
        });
        std::fs::write(hands.dir.join("ca.pem"), hands.say(&["ca", "export"]).ok().out).unwrap();
        let owner = token(&hands, "script", "operator");
        Site {
            hands,
            cluster,
            owner,
        }
    }

    /// Starts an egress proxy, which a session's network needs, and a worker with the fake browser.
    async fn add_worker(&self) -> [Agent; 2] {
        let (hands, dir) = (&self.hands, &self.hands.dir);
        std::fs::write(dir.join("fake.py"), include_str!("browsers/fake.py")).unwrap();
        std::fs::set_permissions(dir.join("fake.py"), std::fs::Permissions::from_mode(0o755)).unwrap();
        let (config, policy) = (text(&dir.join("worker.toml")), text(&dir.join("policy.toml")));
        std::fs::write(&config, WORKER).unwrap();
        let measured = hands.say(&["worker", "run", "--config", &config, "--digests", "-o", "toml"]);
        std::fs::write(&policy, measured.ok().out).unwrap();
        hands
            .say(&["worker", "policy", "set", "-f", &policy, "--yes"])
            .ok();
        let start = async |kind, name, more: &[&str]| {
            let paired = self.cluster.pair_node(name).await;
            hands.agent(kind, &text(paired.strip_prefix(dir).unwrap()), more)
        };
        let address = format!("127.0.0.1:{}", self.cluster.port(1, 6));
        let proxy = start(
            "egress",
            "proxy",
            &["--listen", &address, "--advertise", &address],
        )
        .await;
        let build = output(Command::new("sha256sum").arg(&hands.program)).ok().out;
        hands
            .say(&["egress", "trust", "proxy", "--build", &build[..64]])
            .ok();
        // A worker that finds no attested proxy retries only after 30 s.
        hands.until(&["egress", "ls"], |all| all["items"][0]["status"] == "attested");
        let worker = start("worker", "mill", &["--config", &config]).await;
        hands.until(&["worker", "ls"], |all| {
            item(all, "name", "mill")["lifecycle"] == "available"
        });
        [proxy, worker]
    }

    /// Sends a request with curl. Returns the status with the media type, and the body.
    fn http(&self, replica: u64, who: &str, path: &str, more: &[&str]) -> (String, Vec<u8>) {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "-m",
            "60",
            "-H",
            who,
            "-w",
            "%{stderr}%{http_code} %{content_type}",
        ]);
        curl.arg("--cacert").arg(self.hands.dir.join("ca.pem")).args(more);
        let done = curl
            .arg(format!(
                "https://127.0.0.1:{}{path}",
                self.cluster.port(replica, 0)
            ))
            .output()
            .unwrap();
        (String::from_utf8(done.stderr).unwrap(), done.stdout)
    }

    fn json(&self, replica: u64, who: &str, path: &str, more: &[&str]) -> Value {
        let (status, body) = self.http(replica, who, path, more);
        serde_json::from_slice(&body).unwrap_or_else(|_| panic!("{path}: {status}"))
    }

    /// Sends a WebSocket handshake. Returns the response's head in lower case, and the connection.
    fn connect(&self, replica: u64, path: &str, headers: &str) -> (String, Socket) {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_file_iter(self.hands.dir.join("ca.pem"))
                .unwrap()
                .flatten(),
        );
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config =
            rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = Arc::new(
            config
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        );
        let tls = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
        let tcp = TcpStream::connect(("127.0.0.1", self.cluster.port(replica, 0))).unwrap();
        tcp.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut socket = BufReader::new(rustls::StreamOwned::new(tls, tcp));
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: palyra.example\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: key\r\n{headers}\r\n\r\n"
        );
        socket.get_mut().write_all(request.as_bytes()).unwrap();
        let mut head = String::new();
        while socket.read_line(&mut head).unwrap() > 2 {}
        (head.to_lowercase(), socket)
    }

    /// Signs in to the console, and returns the cookie as a header line.
    fn cookie(&self, role: &str) -> String {
        let secret = self
            .hands
            .say(&["session", "create", "--role", role, "-o", "name"])
            .ok()
            .out;
        let body = json!({ "secret": secret.trim() }).to_string();
        let head =
            String::from_utf8(self.http(1, "x: y", "/v1/auth/sign-in", &["-i", "-d", &body]).1).unwrap();
        let line = head
            .lines()
            .find_map(|line| line.strip_prefix("set-cookie: "))
            .unwrap();
        format!("cookie: {}", line.split(';').next().unwrap())
    }
}

fn token(hands: &Hands, name: &str, role: &str) -> String {
    let made = hands.say(&["token", "create", "--name", name, "--role", role, "-o", "name"]);
    format!("authorization: Bearer {}", made.ok().out.trim())
}

fn assert_cut(mut socket: Socket) {
    let end = socket.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        !matches!(end, Ok(1) | Err(std::io::ErrorKind::WouldBlock)),
        "still open: {end:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_approved_used_through_any_replica_and_closed() {
    let works = |program, option| Command::new(program).arg(option).output().is_ok();
    if !works("/usr/bin/python3", "-V") || !works("curl", "-V") {
        return palyra_tests::skip("python3 or curl is not installed");
    }
    let site = Site::new();
    let early = site.hands.say(&["browser", "open", "--tool", TOOL]);
    assert!(early.code == 7 && early.err.contains("E2240"), "{}", early.err);
    let _agents = site.add_worker().await;
    unfit_requests_ask_nobody(&site);
    interrupted_or_denied_request_leaves_nothing(&site);
    let id = created_with_curl(&site);
    only_a_permitted_bearer_token_connects(&site, &id);
    screenshots_need_the_right_to_connect(&site, &id);

    let (_, mut socket) = site.connect(1, &format!("/v1/browsers/{id}/cdp"), &site.owner);
    socket.read_line(&mut String::new()).unwrap();
    site.hands
        .ask(&["browser", "close", &id[20..], "--reason", "done"]);
    assert_cut(socket);
    let closed = site
        .hands
        .until(&["browser", "get", &id], |it| it["state"] == "closed");
    assert!(closed["cause"].as_str().unwrap().ends_with(": done"), "{closed}");
    assert_eq!(
        site.hands.ask(&["browser", "close", &id[..24]])["state"],
        "closed"
    );
    let late = site.json(
        2,
        &site.owner,
        &format!("/v1/browsers/{id}/screenshot?cached=true"),
        &[],
    );
    assert_eq!(late["code"], "E2241");
    assert_eq!(site.hands.ask(&["browser", "ls"])["items"], json!([]));
    misbehaving_browser_gives_an_error(&site).await;
}

fn unfit_requests_ask_nobody(site: &Site) {
    for (words, said) in [
        (&["-l", "site=mars"][..], "E2240"),
        (&["--isolation", "wasm"], "E2240"),
        (&["file:///etc/hostname"], "not an http or https URL"),
        (&["--size", "9x9"], "out of range"),
    ] {
        let refused = site
            .hands
            .say(&[&["browser", "open", "--tool", TOOL, "--timeout", "20s"], words].concat());
        assert!(refused.err.contains(said), "{words:?}: {}", refused.err);
    }
    assert_eq!(site.hands.ask(&["grant", "ls"])["items"], json!([]));
}

fn interrupted_or_denied_request_leaves_nothing(site: &Site) {
    let hands = &site.hands;
    for (code, state) in [(130, "closed"), (3, "denied")] {
        let mut open = Command::new(&hands.program);
        open.args(["browser", "open", "--tool", TOOL, "https://unlisted.test/a?b"])
            .env("PALYRA_HOME", &hands.home);
        let open = open.stderr(Stdio::piped()).spawn().unwrap();
        let waiting = hands.until(&["browser", "ls"], |all| {
            all["items"][0]["state"] == "awaiting_approval"
        });
        let field = |name: &str| waiting["items"][0][name].as_str().unwrap();
        match state {
            "closed" => kill(Pid::from_raw(open.id().cast_signed()), Signal::SIGINT).unwrap(),
            _ => drop(hands.ask(&[
                "approval",
                "decide",
                field("approval_id"),
                "--deny",
                "--reason",
                "no",
            ])),
        }
        let ended = open.wait_with_output().unwrap();
        assert_eq!(ended.status.code(), Some(code));
        // An interrupt may arrive before the warning.
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(
            state == "closed" || said.contains("palyra egress allow https://unlisted.test\n"),
            "{said}"
        );
        assert_eq!(
            item(&hands.ask(&["browser", "ls", "--all"]), "id", field("id"))["state"],
            state
        );
        assert_eq!(hands.ask(&["approval", "ls"])["items"], json!([]));
    }
}

/// Follows the HTTP API's reference. The approval also covers the later sessions of this test.
fn created_with_curl(site: &Site) -> String {
    let body = json!({ "tool": TOOL, "url": "example.test/<b>", "width": 800 }).to_string();
    let create = ["-H", "idempotency-key: first", "-d", &body];
    let asked = site.json(1, &site.owner, "/v1/browsers", &create)["browser"].take();
    assert_eq!(asked["state"], "awaiting_approval", "{asked}");
    let (id, approval) = (
        asked["id"].as_str().unwrap(),
        asked["approval_id"].as_str().unwrap(),
    );
    let start = |replica, wait| {
        let path = format!("/v1/browsers/{id}/start?wait_ms={wait}");
        site.json(replica, &site.owner, &path, &["-X", "POST"])["browser"].take()
    };
    assert_eq!(start(2, 0)["state"], "awaiting_approval");
    site.hands
        .ask(&["approval", "decide", approval, "--allow", "--scope", "timeboxed"]);
    for replica in [2, 1] {
        let ready = start(replica, 50_000);
        let url = format!(":{}/v1/browsers/{id}/cdp", site.cluster.port(replica, 0));
        assert!(ready["cdp_url"].as_str().unwrap().ends_with(&url), "{ready}");
        assert_eq!(ready["worker_name"], "mill");
        assert_eq!(
            ready["expires_at_ms"].as_u64().unwrap() - ready["created_at_ms"].as_u64().unwrap(),
            1_800_000
        );
    }
    let again = site.json(2, &site.owner, "/v1/browsers", &create);
    assert_eq!(
        [&again["browser"]["id"], &again["browser"]["state"]],
        [id, "ready"]
    );
    id.to_owned()
}

fn only_a_permitted_bearer_token_connects(site: &Site, id: &str) {
    let (path, owner) = (format!("/v1/browsers/{id}/cdp"), &site.owner);
    let in_query = format!("{path}?token={}", owner.rsplit(' ').next().unwrap());
    for (path, headers, status) in [
        (&path, site.cookie("admin"), "401"),
        (&in_query, "x: y".to_owned(), "401"),
        (&path, format!("{owner}\r\nOrigin: https://palyra.example"), "403"),
        (&path, token(&site.hands, "watcher", "viewer"), "403"),
        (&format!("{path}/json/list"), owner.clone(), "404"),
    ] {
        let (head, _) = site.connect(1, path, &headers);
        assert!(
            head.starts_with(&format!("http/1.1 {status}")),
            "{path} {headers}: {head}"
        );
    }
    assert_eq!(site.json(1, owner, &path, &[])["status"], 400);
    for (replica, end) in [(1, ""), (2, "/")] {
        let version = site.json(replica, owner, &format!("{path}/json/version{end}"), &[]);
        let url = format!("wss://127.0.0.1:{}{path}", site.cluster.port(replica, 0));
        assert_eq!(
            [&version["Browser"], &version["webSocketDebuggerUrl"]],
            ["Fake/1", &url]
        );

        let name = format!("short-{replica}");
        let (head, mut socket) = site.connect(replica, &path, &token(&site.hands, &name, "operator"));
        assert!(
            head.contains("sec-websocket-accept: for-key") && !head.contains("cookie"),
            "{head}"
        );
        let mut seen = String::new();
        socket.read_line(&mut seen).unwrap();
        assert!(
            !seen.contains("Bearer") && !seen.contains("palyra.example"),
            "{seen}"
        );
        let params = serde_json::from_str::<Value>(&seen).unwrap()["params"].take();
        assert_eq!(params, json!({ "url": "https://example.test/<b>", "width": 800 }));
        let (sent, mut echoed) = (Vec::from_iter((0..=255).cycle().take(40_000)), vec![0; 40_000]);
        socket.get_mut().write_all(&sent).unwrap();
        socket.read_exact(&mut echoed).unwrap();
        assert!(sent == echoed);
        site.hands.ask(&["token", "revoke", &name]);
        assert_cut(socket);
    }
}

fn screenshots_need_the_right_to_connect(site: &Site, id: &str) {
    let (hands, file) = (&site.hands, site.hands.dir.join("page.png"));
    let number = || std::fs::read(&file).map(|png| (png.len(), png[16])).unwrap();
    hands.ask(&["browser", "screenshot", "--file", &text(&file)]);
    assert_eq!(
        hands
            .say(&["browser", "screenshot", id, "--file", &text(&file)])
            .code,
        11
    );
    assert_eq!(number(), (600_017, 1));
    hands.ask(&["browser", "screenshot", id, "--file", &text(&file), "--overwrite"]);
    assert_eq!(number(), (600_017, 3));

    let (path, admin) = (
        format!("/v1/browsers/{id}/screenshot?cached=true"),
        site.cookie("admin"),
    );
    let (kind, png) = site.http(1, &admin, &path, &[]);
    assert_eq!((kind.as_str(), png[16]), ("200 image/png", 4));
    assert_eq!(site.http(1, &site.owner, &path, &[]).1[16], 4, "it is cached");

    let credential = text(&hands.dir.join("eve.json"));
    hands.ask(&[
        "operator",
        "add",
        "eve",
        "--role",
        "operator",
        "--out",
        &credential,
    ]);
    let mut eve = hands.clone();
    eve.home = hands.dir.join("eve");
    eve.say(&["context", "add", "e2e", "--credential", &credential])
        .ok();
    let (stranger, viewer) = (token(&eve, "eve", "operator"), site.cookie("viewer"));
    for who in [&stranger, &viewer] {
        assert_eq!(
            site.json(1, who, &path, &[])["status"],
            403,
            "the cache must not bypass the check"
        );
    }
    assert!(
        site.connect(2, &format!("/v1/browsers/{id}/cdp"), &stranger)
            .0
            .starts_with("http/1.1 403")
    );
    for (who, sees) in [(&admin, true), (&viewer, false)] {
        let page = String::from_utf8(site.http(1, who, "/console/browsers", &[]).1).unwrap();
        assert!(page.contains("mill") && !page.contains("test/<b>"), "{page}");
        assert_eq!(page.contains(&path), sees, "{page}");
    }
}

/// These sessions start at once, because the first approval covers them.
async fn misbehaving_browser_gives_an_error(site: &Site) {
    let create = async |url: &str| {
        let request = CreateBrowserRequest {
            tool: TOOL.to_owned(),
            url: url.to_owned(),
            ..CreateBrowserRequest::default()
        };
        site.cluster.client().create_browser_session(request).await
    };
    let crashed = create("crash.test").await.unwrap_err();
    assert!(
        crashed.code == "E2244" && crashed.message.contains("failed"),
        "{crashed}"
    );
    let id = create("hostile.test").await.unwrap().id;
    for (call, cause) in [("screenshot", "not a PNG"), ("cdp/json/version", "too large")] {
        let problem = site.json(1, &site.owner, &format!("/v1/browsers/{id}/{call}"), &[]);
        assert!(
            problem["code"] == "E2242" && problem.to_string().contains(cause),
            "{problem}"
        );
    }
    let form = ["-H", "sec-fetch-site: same-origin", "-d", &format!("id={id}")];
    site.http(1, &site.cookie("operator"), "/console/do/close-browser", &form);
    site.hands
        .until(&["browser", "get", &id], |it| it["state"] == "closed");
}
