//! The console behind one address for all replicas: a reverse proxy, or a DNS name.

use std::process::Command;

use palyra_tests::hands::text;

use super::Console;
use super::tools::{Tool, has, has_provider};

/// The environment variable that marks the child process with its own network namespace and `resolv.conf`.
const INSIDE: &str = "PALYRA_TESTS_OWN_DNS";

impl Console {
    /// Kills the replica that sends live updates, and checks that the page continues with another without a reload.
    fn lose_the_replica(&mut self) {
        let live = self.browser.sees("#fresh", "live from r");
        let id = live.rsplit('r').next().unwrap().parse().unwrap();
        self.browser.run("window.kept = true");
        self.cluster.kill(id);
        self.browser.until(&format!(
            "window.kept && /live from r[^{id}]/.test(fresh.textContent)"
        ));
        self.hands.ask(&["token", "create", "after-the-kill"]);
        self.browser.sees("#s-tokens", "after-the-kill");
        self.browser.until("window.kept");
        self.act("create-token", &[("name", "by-a-form")]);
        self.browser.sees("#secret", "palyra_");
        assert_eq!(self.browser.complaints(), [""; 0]);
    }

    /// Starts nginx with the configuration from the manual, adapted to this cluster's addresses.
    fn nginx(&self, port: u16, upstream_path: &str) -> Tool {
        let manual = std::fs::read_to_string("../docs/guides/console.md").unwrap();
        let mut site = manual
            .split("```")
            .find_map(|block| block.strip_prefix("nginx"))
            .unwrap()
            .replace("listen 443", &format!("listen 127.0.0.1:{port}"))
            .replace("https://palyra;", &format!("https://palyra{upstream_path};"))
            .replace("palyra-ca.pem", &self.roots());
        for id in 1..=3 {
            site = site.replace(
                &format!("r{id}.example:7440"),
                &format!("127.0.0.1:{}", self.cluster.port(id, 0)),
            );
        }
        let folders =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
        let config = format!(
            "daemon off; master_process off; pid nginx.id; events {{}} http {{ access_log off; {} {site} }}",
            folders.concat()
        );
        std::fs::write(self.file("nginx.conf"), config).unwrap();
        let mut nginx = Command::new("nginx");
        nginx
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(self.cluster.path());
        Tool::start(&mut nginx, self.file("nginx.log")).listening(port)
    }
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn console_works_behind_nginx() {
    let Some(mut desk) = (has_provider() && has("nginx", &["-v"]))
        .then(|| Console::new(3, true))
        .flatten()
    else {
        return;
    };
    let port = desk.cluster.port(5, 0);
    let base = format!("https://localhost:{port}/palyra");
    desk.configure("http", |_| "path_prefix = '/palyra'".to_owned());
    desk.configure_oidc("");
    let _provider = desk.provider("PS256", "client_secret_post", &base);

    let takes_the_prefix_off = desk.nginx(port, "/");
    desk.browser.open(
        desk.hands
            .say(&["console", "--print", "--url", &base])
            .ok()
            .out
            .trim(),
    );
    desk.browser.sees("#fresh", "live from");
    desk.browser.click(".account button");
    desk.browser.sees("h1", "Sign in");
    drop(takes_the_prefix_off);

    let _passes_it_on = desk.nginx(port, "");
    desk.browser.open(&base);
    desk.browser.click("#company");
    desk.authenticate();
    desk.browser.sees("h1", "Overview");
    desk.browser
        .until("[...document.links].every((link) => link.pathname.startsWith('/palyra/'))");
    let login = desk.login(&[&base, "--cacert", &text(&desk.file("tls.crt"))]);
    desk.browser.open(&login.after("any machine:"));
    desk.approve(&login);
    desk.lose_the_replica();
    assert_eq!(desk.laptop().ask(&["whoami"])["name"], "anna_example.com");
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn page_fails_over_behind_one_dns_name() {
    if std::env::var_os(INSIDE).is_none() {
        if has("dnsmasq", &["--version"]) && has("unshare", &["-rmn", "ip", "link"]) {
            let resolver = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&resolver, "nameserver 127.0.0.1\n").unwrap();
            let script =
                r#"ip link set lo up && mount --bind "$1" /etc/resolv.conf && exec "$0" --ignored one_dns"#;
            let mut copy = Command::new("unshare");
            copy.args(["-rmn", "sh", "-c", script])
                .arg(std::env::current_exe().unwrap())
                .arg(resolver.path());
            assert!(copy.env(INSIDE, "1").status().unwrap().success());
        }
        return;
    }
    let Some(mut desk) = Console::new(3, true) else {
        return;
    };
    let mut dnsmasq = Command::new("dnsmasq");
    dnsmasq.args([
        "--no-daemon",
        "--conf-file=/dev/null",
        "--no-resolv",
        "--no-hosts",
        "--local=/test/",
    ]);
    dnsmasq.args((1..=3).map(|id| format!("--host-record=palyra.test,127.0.1.{id}")));
    let _dns = Tool::start(&mut dnsmasq, desk.file("dns.log")).listening(53);
    desk.configure("listen", |id| format!("http = '127.0.1.{id}:7440'"));
    let login = desk.login(&["palyra.test:7440", "--cacert", &desk.roots()]);
    desk.browser.open(&login.after("any machine:"));
    desk.browser.fill("secret", &(desk.link(1, "admin") + "\n"));
    desk.approve(&login);
    desk.lose_the_replica();
    desk.browser.until("location.host == 'palyra.test:7440'");
    desk.laptop().ask(&["node", "ls"]);
}
