//! Headless Chromium, driven over WebDriver. It cannot reach other machines, and logs script and CSP errors.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};

use crate::hands::LOOK;

const PATIENCE: Duration = Duration::from_secs(60);
const FLAGS: &[&str] = &[
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--window-size=1440,900",
    "--host-resolver-rules=MAP localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE palyra.test",
];

/// A browser with one tab.
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
}

impl Browser {
    /// Starts a browser with JavaScript on or off. Reports a skip and returns `None` if `chromedriver` is missing.
    #[must_use]
    pub fn start(javascript: bool) -> Option<Browser> {
        let started = Command::new("chromedriver")
            .arg("--port=0")
            .process_group(0)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let Ok(mut driver) = started else {
            crate::skip("chromedriver is not installed");
            return None;
        };
        let mut said = BufReader::new(driver.stdout.as_mut().unwrap())
            .lines()
            .map_while(Result::ok);
        let port = said.find_map(|line| {
            line.split_once("successfully on port ")?
                .1
                .trim_end_matches('.')
                .parse()
                .ok()
        });
        let mut browser = Browser {
            driver,
            port: port.expect("chromedriver did not start"),
            session: "/session".to_owned(),
        };
        // Chromium's sandbox does not work as root.
        let flags: Vec<&str> = FLAGS
            .iter()
            .copied()
            .chain(geteuid().is_root().then_some("--no-sandbox"))
            .collect();
        let preferences =
            json!({ "profile.managed_default_content_settings.javascript": if javascript { 1 } else { 2 } });
        let wanted = json!({
            "acceptInsecureCerts": true,
            "timeouts": { "script": 120_000 },
            "goog:loggingPrefs": { "browser": "ALL" },
            "goog:chromeOptions": { "args": flags, "prefs": preferences },
        });
        let made = browser
            .post("", &json!({ "capabilities": { "alwaysMatch": wanted } }))
            .unwrap();
        browser.session = format!("/session/{}", made["sessionId"].as_str().unwrap());
        Some(browser)
    }

    fn send(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(2 * PATIENCE))?;
        let head = format!("{method} {}{path} HTTP/1.1\r\nHost: 127.0.0.1", self.session);
        stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut reader = BufReader::new(stream);
        let headers: Vec<String> = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let length = headers.iter().find_map(|line| {
            line.to_lowercase()
                .strip_prefix("content-length:")?
                .trim()
                .parse()
                .ok()
        });
        let mut answer: Value = serde_json::from_reader(reader.take(length.unwrap_or(0)))?;
        anyhow::ensure!(headers[0].contains(" 200 "), "{}", answer["value"]["message"]);
        Ok(answer["value"].take())
    }

    fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.send("POST", path, &body.to_string())
    }

    /// Retries `attempt` until it succeeds, because a live page can change between two WebDriver calls.
    fn insist<T>(&self, what: &str, attempt: impl Fn() -> anyhow::Result<T>) -> T {
        let begun = Instant::now();
        loop {
            match attempt() {
                Ok(done) => return done,
                Err(error) if begun.elapsed() > PATIENCE => {
                    let page = self.run("return location.href + '\\n' + document.body.innerText");
                    panic!(
                        "{what}: {error}\n{}\n{:?}",
                        page.as_str().unwrap_or_default(),
                        self.complaints()
                    );
                }
                Err(_) => std::thread::sleep(2 * LOOK),
            }
        }
    }

    fn element(&self, selector: &str) -> anyhow::Result<String> {
        let found = self.post("/element", &json!({ "using": "css selector", "value": selector }))?;
        Ok(format!(
            "/element/{}",
            found["element-6066-11e4-a52e-4f735466cecf"].as_str().unwrap()
        ))
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.post("/url", &json!({ "url": url })).unwrap();
    }

    /// Waits for an element and clicks it.
    pub fn click(&self, selector: &str) {
        self.insist(selector, || {
            self.post(&(self.element(selector)? + "/click"), &json!({}))
        });
    }

    /// Sends key presses to an element.
    pub fn press(&self, selector: &str, keys: &str) {
        self.insist(selector, || {
            self.post(&(self.element(selector)? + "/value"), &json!({ "text": keys }))
        });
    }

    /// Replaces the text of the form field `name`.
    pub fn fill(&self, name: &str, text: &str) {
        let selector = format!("[name={name}]");
        self.insist(&selector, || {
            self.post(&(self.element(&selector)? + "/clear"), &json!({}))
        });
        self.press(&selector, text);
    }

    /// Waits until an element shows this text, and returns all of its text.
    pub fn sees(&self, selector: &str, wanted: &str) -> String {
        self.insist(selector, || {
            let shown = self.send("GET", &(self.element(selector)? + "/text"), "")?;
            let shown = shown.as_str().unwrap_or_default();
            anyhow::ensure!(shown.contains(wanted), "it does not show {wanted:?}");
            Ok(shown.to_owned())
        })
    }

    /// Waits until an expression is true on the page.
    pub fn until(&self, expression: &str) {
        let script = json!({ "script": format!("if (!({expression})) throw Error('not yet')"), "args": [] });
        self.insist(expression, || self.post("/execute/sync", &script));
    }

    /// Runs a script and returns its result. This works even if the page's JavaScript is disabled.
    pub fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
            .unwrap()
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Value {
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": command, "params": parameters }),
        )
        .unwrap()
    }

    /// Sets the window's width and the preferred colour scheme.
    pub fn emulate(&self, width: u32, theme: &str) {
        let screen = json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &screen);
        self.devtools(
            "Emulation.setEmulatedMedia",
            &json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] }),
        );
    }

    /// Saves the window as PNG.
    pub fn screenshot(&self, file: &Path) {
        let shot = self.devtools("Page.captureScreenshot", &json!({}));
        std::fs::write(
            file,
            base64::prelude::BASE64_STANDARD
                .decode(shot["data"].as_str().unwrap())
                .unwrap(),
        )
        .unwrap();
    }

    /// Returns the script errors and Content-Security-Policy violations since the last call.
    #[must_use]
    pub fn complaints(&self) -> Vec<String> {
        let log = self.post("/se/log", &json!({ "type": "browser" })).unwrap();
        let severe = log
            .as_array()
            .unwrap()
            .iter()
            .filter(|line| line["level"] == "SEVERE" && line["source"] != "network");
        severe.map(|line| line["message"].to_string()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // If the driver cannot close the browser, killing the process group stops both.
        let _ = self.send("DELETE", "", "");
        let _ = killpg(Pid::from_raw(self.driver.id().cast_signed()), Signal::SIGKILL);
        let _ = self.driver.wait();
    }
}
