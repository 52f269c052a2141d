//! `palyra notify` on real processes: settings, refusals, secrets, health, rights, a rekey and a restore.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use palyra_pki::WebhookSecret;
use palyra_tests::lab::{Lab, wait_for};

/// The secret part of the receiver's URL.
const PATH: &str = "canary7path";

/// One request that the [`Hook`] got.
#[derive(Clone)]
struct Request {
    head: String,
    body: String,
}

impl Request {
    fn header(&self, name: &str) -> &str {
        let value = |line| str::strip_prefix(line, name)?.strip_prefix(": ");
        self.head.lines().find_map(value).unwrap()
    }

    fn is_signed_by(&self, secret: &str) -> bool {
        let (id, at) = (self.header("webhook-id"), self.header("webhook-timestamp"));
        let secret = WebhookSecret::parse(secret).unwrap();
        let signature = secret.sign(id, at.parse().unwrap(), self.body.as_bytes());
        self.header("webhook-signature")
            .split(' ')
            .any(|one| one == signature)
    }
}

/// A receiver that answers with `status`, and quotes the request's path as many web frameworks do.
#[derive(Default)]
pub(crate) struct Hook {
    pub(crate) url: String,
    status: AtomicU16,
    requests: Mutex<Vec<Request>>,
}

impl Hook {
    /// Whether the body of any request so far contains `text`.
    pub(crate) fn has_received(&self, text: &str) -> bool {
        let requests = self.requests.lock().unwrap();
        requests.iter().any(|request| request.body.contains(text))
    }

    pub(crate) fn start() -> Arc<Hook> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let hook = Arc::new(Hook {
            url: format!("http://{}/{PATH}", listener.local_addr().unwrap()),
            status: 200.into(),
            ..Hook::default()
        });
        let served = hook.clone();
        std::thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|it| drop(served.serve(&it)))
        });
        hook
    }

    fn serve(&self, mut stream: &TcpStream) -> std::io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let mut request = Request {
            head,
            body: String::new(),
        };
        if request.head.ends_with("\r\n\r\n") {
            let length = request.header("content-length").parse().unwrap();
            reader.take(length).read_to_string(&mut request.body)?;
            self.requests.lock().unwrap().push(request);
        }
        let (status, body) = (self.status.load(Ordering::SeqCst), format!("seen /{PATH}"));
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length");
        write!(stream, "{head}: {}\r\n\r\n{body}", body.len())
    }

    /// The newest request whose body contains `text`.
    fn last(&self, text: &str) -> Option<Request> {
        let requests = self.requests.lock().unwrap();
        requests.iter().rfind(|it| it.body.contains(text)).cloned()
    }
}

fn lab() -> Lab {
    let lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(6));
    lab
}

#[test]
fn settings_read_back_and_options_without_effect_are_refused() {
    let (lab, hook) = (lab(), Hook::start());
    let url = &hook.url;
    let local = format!("--url {url} --loopback");
    lab.run(format!("notify create ops {local} --dry-run"))
        .exits(0, "dry run");
    assert_eq!(lab.ok("notify ls -o name"), "");

    // The URL as Notepad saves it.
    lab.sh(format!(r"printf '\xef\xbb\xbf{url}\r\n' > url.txt")).ok();
    let options = "--loopback --on Node-Offline,rollouts -l site=brno --offline-after 90s --alive-every 1h";
    let created = lab.json(format!("notify create Ops --url-file url.txt {options}"));
    let secret = created["secret"].as_str().unwrap();
    assert!(created["notes"].to_string().contains("no node matches site=brno"));
    let spec = &lab.json("notify get ops")["receiver"]["spec"];
    assert_eq!(
        spec["events"],
        serde_json::json!(["cluster.alive", "node.offline", "rollout.*"])
    );
    assert_eq!(spec["selector"], "site=brno");
    assert_eq!(
        [&spec["offline_after_ms"], &spec["alive_every_ms"]],
        [90_000, 3_600_000]
    );

    let rows = lab.ok("journal ls --action receiver.set -o jsonl");
    lab.sh(format!("echo {secret} > secret.txt")).ok();
    for given in ["", "--url - < url.txt", "--secret-file secret.txt"] {
        let again = lab.json(format!("notify create ops --replace {options} {given}"));
        assert_eq!(
            [&again["outcome"], &again["secret"]],
            ["unchanged", ""],
            "{given}"
        );
    }
    assert_eq!(lab.ok("journal ls --action receiver.set -o jsonl"), rows);

    // A kept URL keeps its format, and an audit export stays one.
    for (format, url) in [("ntfy", "--loopback"), ("journal", local.as_str())] {
        lab.ok(format!("notify create {format} {local} --format {format}"));
        lab.run(format!("notify create {format} --replace {url}"))
            .exits(0, "unchanged");
    }

    lab.add_viewer("vic");
    lab.ok("notify ls --context vic");
    lab.run("notify test ops --context vic").exits(3, "admin");
    lab.run(format!("notify create ops {local}")).exits(11, "E2701");
    lab.run("notify get opz").exits(8, "E2700");
    // Dry runs, so that nothing is sent even if a check is missing.
    for (options, message) in [
        (format!("--url {url}"), "--loopback"),
        (format!("--url ftp://127.0.0.1/{PATH} --loopback"), "scheme"),
        (format!("--url '{url} x' --loopback"), "percent-encoding"),
        (format!("{local} --on node.ofline"), "node.offline"),
        (format!("{local} --on node.online"), "only after node.offline"),
        (format!("{local} --on ''"), "empty"),
        (format!("{local} --offline-after never"), "not a duration"),
        ("--url url.txt".to_owned(), "--url-file"),
        (format!("{local} --on backup.failing -l a=b"), "about nodes"),
        (format!("{local} --on backup --offline-after 1m"), "-after: node"),
        (format!("{local} --format journal --on all"), "audit export"),
        (format!("{local} --format irc"), "slack, discord"),
        (format!("{local} --format pagerduty"), "--routing-key-file"),
        (format!("{local} -H 'Host: {PATH}'"), "sets host itself"),
        (format!("{local} --alive-every 31d"), "31d"),
        (format!("{local} --on alive --alive-every off"), "turned off"),
        (format!("{local} --console-url console"), "https://"),
        (format!("{local} --secret-file url.txt"), "whsec_"),
        (format!("{local} --ca url.txt"), "no certificate"),
        ("--url - --secret-file -".to_owned(), "only one"),
        ("--url - < /dev/null".to_owned(), "standard input is empty"),
        ("--replace".to_owned(), "missing"),
    ] {
        let refused = lab.run(format!("notify create other --dry-run {options}"));
        refused.exits(2, message);
        assert!(!refused.has(PATH), "{refused}");
    }
}

#[test]
fn secrets_survive_rotation_a_rekey_and_a_restore_and_never_show() {
    let (mut lab, hook) = (lab(), Hook::start());
    let create = format!("notify create ops --url {} --loopback --on backup", hook.url);
    let key = format!("--request-id {}", palyra_client::new_ulid());
    let first = lab.field(format!("{create} {key}"), "secret");
    assert_eq!(lab.field(format!("{create} {key}"), "secret"), first);
    let second = lab.field("notify rotate ops", "secret");
    lab.ok("vault rekey begin");
    lab.retry("vault rekey advance");
    lab.repeat("journal ls --action vault.resealed", |rows| {
        rows.has("vault.resealed")
    });
    lab.restore_from_backup();
    lab.retry("notify test ops");
    let test = hook.last("receiver.test").unwrap();
    assert!(test.head.contains(PATH) && test.is_signed_by(&first) && test.is_signed_by(&second));

    let third = lab.field("notify rotate ops --overlap 0s", "secret");
    let shown = "palyra notify test ops; palyra notify get ops -o json; palyra journal ls -o json; \
                 palyra debug bundle b.tar.gz; tar xzOf b.tar.gz";
    let shown = lab.sh(shown).ok() + &lab.log(1);
    lab.ok("notify rm ops");
    let last = hook.last("receiver.removed").unwrap();
    assert!(last.is_signed_by(&third) && !last.is_signed_by(&second));
    for secret in [PATH, &first[6..], &second[6..], &third[6..]] {
        assert!(!shown.contains(secret), "{secret}");
        assert_eq!(lab.sh(format!("grep -rlF -e '{secret}' r1/")).code, 1, "{secret}");
    }
}

#[test]
fn failing_or_suspended_receiver_shows_everywhere_until_it_is_fixed() {
    let (lab, hook) = (lab(), Hook::start());
    let metrics = || lab.sh(format!("curl -s 127.0.0.1:{}/metrics", lab.port(1, 5)));
    hook.status.store(500, Ordering::SeqCst);
    lab.ok("operator add ann --role admin --out ann.json");
    lab.ok("context add ann --credential ann.json");
    let options = format!("--url {} --loopback --alive-every 1s", hook.url);
    lab.ok(format!("notify create ops {options} --context ann"));
    lab.run("notify test ops").exits(14, "500");
    lab.repeat("notify ls", |list| list.has("ops*failing"))
        .exits(0, "ops: *500*palyra notify test ops");
    for command in ["cluster status", "doctor"] {
        let outcome = lab.run(command);
        assert!(outcome.has("receiver ops is failing"), "{outcome}");
    }
    metrics().exits(0, "palyra_receivers_failing 1");

    lab.run("operator remove ann --yes")
        .exits(0, "paused*receiver ops");
    assert!(lab.run("cluster status").has("E2711*ann"));
    metrics().exits(0, "palyra_receivers_suspended 1");
    hook.status.store(200, Ordering::SeqCst);
    lab.ok("notify resume ops");
    lab.until("notify get ops", |now| now["receiver"]["state"] == "active");
    wait_for("the sign of life", || hook.last("cluster.alive").is_some());
    assert!(!lab.run("cluster status").has("E271"));
}

#[test]
fn headers_and_passwords_reach_only_their_url_and_never_show() {
    let (lab, hook) = (lab(), Hook::start());
    let url = hook.url.replace("://", "://ann:s3cret%40word@");
    lab.sh(r"printf '\xef\xbb\xbfX-Team: s3cret-team\r\n' > headers.txt")
        .ok();
    lab.ok(format!(
        "notify create ops --url {url} --loopback -H @headers.txt --on backup"
    ));
    lab.ok("notify create ops --replace --loopback --on approval");
    lab.sh(format!(
        "palyra export -f all.toml; NOTIFY_OPS_URL={} palyra apply -f all.toml",
        hook.url
    ))
    .exits(0, "unchanged");
    lab.ok("notify test ops");
    let test = hook.last("receiver.test").unwrap();
    assert_eq!(test.header("authorization"), "Basic YW5uOnMzY3JldEB3b3Jk");
    assert_eq!(test.header("x-team"), "s3cret-team");
    assert!(
        test.body.contains("/console/"),
        "a test has a link, as real messages do"
    );
    let shown = "palyra notify get ops; palyra notify ls -o json; palyra journal ls -o json; palyra export";
    let shown = lab.sh(shown).ok() + &lab.log(1);
    assert!(
        shown.contains("authorization, x-team") && !shown.contains("s3cret"),
        "{shown}"
    );
    assert_eq!(lab.sh("grep -rlF -e s3cret -e YW5uOnMzY3JldEB3b3Jk r1/").code, 1);

    lab.ok(format!(
        "notify create ops --replace --url {}/other --loopback",
        hook.url
    ));
    lab.ok("notify test ops");
    let head = hook.last("receiver.test").unwrap().head;
    assert!(
        head.contains("/other") && !head.contains("x-team") && !head.contains("Basic"),
        "{head}"
    );
}

#[test]
fn discord_is_asked_to_confirm_and_a_deleted_webhook_is_gone() {
    let (lab, hook) = (lab(), Hook::start());
    let url = format!("{}/api/webhooks/1/x?thread_id=2", hook.url);
    lab.ok(format!(
        "notify create d --url '{url}' --loopback --format discord --console-url https://r1:7440"
    ));
    lab.ok("notify test d");
    let test = hook.last("embeds").unwrap();
    assert!(
        test.head.contains("/api/v10/webhooks/1/x?thread_id=2&wait=true "),
        "{}",
        test.head
    );
    assert!(!test.body.contains("https://r1"), "{}", test.body);
    hook.status.store(404, Ordering::SeqCst);
    lab.run("notify test d").exits(14, "gone for good");
    for (url, format) in [
        ("ptb.discord.com/api/webhooks/1/x", "discord"),
        ("discord.com/api/webhooks/1/x/slack/?thread_id=5", "slack"),
    ] {
        lab.run(format!("notify create e --url 'https://{url}' --dry-run -o json"))
            .exits(0, &format!(r#""format": "{format}""#));
    }
}

#[test]
fn pagerduty_incident_is_resolved_when_the_last_node_is_back() {
    let (mut lab, hook) = (lab(), Hook::start());
    let json = |text| serde_json::from_str::<serde_json::Value>(&hook.last(text).unwrap().body).unwrap();
    let options = format!(
        "--url {} --loopback --on node.offline --offline-after 1s",
        hook.url
    );
    lab.ok(format!(
        "notify create pager {options} --format pagerduty --routing-key-file - <<< R0UT1NG"
    ));
    lab.ok(format!("notify create plain {options}"));
    for name in ["till-1", "till-2"] {
        lab.add_node(name);
        lab.ok(format!("node stop --data-dir {name}"));
        wait_for("a trigger", || {
            hook.last(&format!(r#""summary":"{name} is offline""#)).is_some()
        });
    }
    let resolves = || {
        let requests = hook.requests.lock().unwrap();
        requests.iter().filter(|it| it.body.contains("resolve")).count()
    };
    assert_eq!(resolves(), 1, "the second node pages with a new incident");
    lab.spawn("first", "palyra node run --data-dir till-1");
    wait_for("the first node", || hook.last("node.online").is_some());
    // Both receivers get their messages in one pass, so a wrong `resolve` would be sent or queued by now.
    lab.until("notify get pager", |now| now["receiver"]["unsent"] == 0);
    assert_eq!(resolves(), 1);
    lab.spawn("second", "palyra node run --data-dir till-2");
    wait_for("the resolution", || resolves() == 2);
    assert_eq!(json("resolve")["dedup_key"], json("trigger")["dedup_key"]);
    assert_eq!(json("resolve")["routing_key"], "R0UT1NG");
}

#[test]
fn proxy_gets_a_receivers_name_only_if_an_admin_asks_for_it() {
    let (mut lab, proxy) = (lab(), Hook::start());
    lab.lose(&[1]);
    let address = proxy.url.trim_end_matches(PATH);
    lab.serve(
        "proxied",
        format!("env no_proxy= http_proxy={address} palyrad run --config r1/palyrad.toml"),
    );
    let create = "notify create ops --replace --url http://hooks.invalid/x";
    lab.retry(format!("{create} --proxy-resolves"));
    lab.ok("notify test ops");
    assert!(
        proxy
            .last("receiver.test")
            .unwrap()
            .head
            .starts_with("POST http://hooks.invalid/x ")
    );
    lab.ok(create);
    lab.run("notify test ops").exits(14, "cannot be resolved");
}
