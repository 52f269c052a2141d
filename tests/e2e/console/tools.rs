//! Helper processes for the console tests: an OIDC provider, a reverse proxy, and `palyra login`.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use palyra_tests::hands::{Hands, LOOK, PATIENCE, text};

use super::Console;

/// Returns whether the program succeeds with these arguments. Reports a skip if it does not.
pub(super) fn has(program: &str, arguments: &[&str]) -> bool {
    let works = Command::new(program)
        .args(arguments)
        .output()
        .is_ok_and(|ran| ran.status.success());
    if !works {
        palyra_tests::skip(&format!("{program} does not run here"));
    }
    works
}

pub(super) fn has_provider() -> bool {
    let is_there = std::env::var_os("PALYRA_OIDC_PROVIDER").is_some_and(|path| Path::new(&path).exists());
    if !is_there {
        palyra_tests::skip("PALYRA_OIDC_PROVIDER names no file");
    }
    is_there && has("node", &["--version"]) && has("openssl", &["version"])
}

/// A helper process. Dropping the value kills it.
pub(super) struct Tool {
    child: Child,
    log: PathBuf,
}

impl Tool {
    pub(super) fn start(command: &mut Command, log: PathBuf) -> Tool {
        let file = File::create(&log).unwrap();
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        Tool { child, log }
    }

    fn until<T>(&self, found: impl Fn(&str) -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            let said = fs::read_to_string(&self.log).unwrap();
            if let Some(found) = found(&said) {
                return found;
            }
            assert!(begun.elapsed() < PATIENCE, "{}:\n{said}", self.log.display());
            std::thread::sleep(LOOK);
        }
    }

    pub(super) fn listening(self, port: u16) -> Tool {
        self.until(|_| TcpStream::connect(("127.0.0.1", port)).ok());
        self
    }

    /// Waits until the output contains `words`, and returns the line of text that follows.
    pub(super) fn after(&self, words: &str) -> String {
        self.until(|said| {
            Some(
                said.split_once(words)?
                    .1
                    .trim_start()
                    .split_once('\n')?
                    .0
                    .to_owned(),
            )
        })
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Console {
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.cluster.path().join(name)
    }

    /// Restarts each replica with these lines added to a section of its configuration.
    pub(super) fn configure(&mut self, section: &str, lines: impl Fn(u64) -> String) {
        for id in self.cluster.running() {
            let (path, head) = (
                self.file(&format!("r{id}/palyrad.toml")),
                format!("\n[{section}]\n"),
            );
            let config = fs::read_to_string(&path).unwrap();
            let (before, after) = config.split_once(&head).unwrap_or((&config, ""));
            fs::write(path, format!("{before}{head}{}\n{after}", lines(id))).unwrap();
            self.cluster.kill(id);
            self.cluster.start_replica(id);
        }
        self.hands.until(&["operator", "ls"], |_| true);
    }

    /// Creates `tls.crt` and `tls.key` for the provider and the proxy.
    pub(super) fn make_certificate(&self) {
        let words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout tls.key \
                     -out tls.crt -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
        let made = Command::new("openssl")
            .args(words.split(' '))
            .current_dir(self.cluster.path())
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
    }

    /// Configures the replicas for an OIDC provider that is not running yet.
    pub(super) fn configure_oidc(&mut self, more: &str) {
        self.make_certificate();
        self.set_groups(&["sre", "staff"]);
        fs::write(self.file("secret"), "\u{feff}s3cret+/%:~\r\n").unwrap();
        let lines = format!(
            "issuer = 'https://127.0.0.1:{}/'\nclient_id = 'palyra'\nclient_secret_file = '../secret'\n\
             ca_file = '../tls.crt'\nadmin_groups = ['sre']\nviewer_groups = ['staff']\n{more}",
            self.cluster.port(4, 0)
        );
        self.configure("oidc", |_| lines.clone());
    }

    pub(super) fn set_groups(&self, groups: &[&str]) {
        fs::write(self.file("groups.json"), serde_json::to_string(groups).unwrap()).unwrap();
    }

    /// Starts the provider with a new signing key. `base` is the console's URL.
    pub(super) fn provider(&self, algorithm: &str, client_auth: &str, base: &str) -> Tool {
        let (port, mut node) = (self.cluster.port(4, 0), Command::new("node"));
        node.arg("suites/console/provider.mjs").arg(self.cluster.path());
        node.args([
            &port.to_string(),
            algorithm,
            client_auth,
            &format!("{base}/console/oidc/callback"),
        ]);
        Tool::start(&mut node, self.file("provider.log")).listening(port)
    }

    /// Fills in the provider's login and consent pages, which it shows once after each start.
    pub(super) fn authenticate(&self) {
        self.browser.fill("login", "Anna");
        self.browser.fill("password", "any\n");
        self.browser.click("form:has([value=consent]) button");
    }

    /// Returns a CLI whose home directory has no credential.
    pub(super) fn laptop(&self) -> Hands {
        let mut hands = self.hands.clone();
        hands.home = self.file("laptop");
        hands
    }

    pub(super) fn roots(&self) -> String {
        fs::write(self.file("ca.pem"), self.hands.say(&["ca", "export"]).ok().out).unwrap();
        text(&self.file("ca.pem"))
    }

    pub(super) fn login(&self, arguments: &[&str]) -> Tool {
        let mut palyra = Command::new(&self.hands.program);
        palyra
            .env("PALYRA_HOME", self.laptop().home)
            .args(["login", "--print"])
            .args(arguments);
        Tool::start(&mut palyra, self.file("login.log"))
    }

    /// Enters the check digits in the open form, and waits until `palyra login` has succeeded.
    pub(super) fn approve(&self, login: &Tool) {
        self.send(&[("digits", &login.after("check digits:"))]);
        self.browser.sees("#s-done", "Sign in a terminal");
        login.after("login-");
    }
}
