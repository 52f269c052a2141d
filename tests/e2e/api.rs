//! The HTTP API, called with `curl`.

use std::process::{Command, Stdio};

use palyra_tests::cluster::{Cluster, binary, eventually};
use serde_json::Value;

/// The address, token and root CAs that a client needs to call the API.
struct Api<'a> {
    cluster: &'a Cluster,
    token: String,
    roots: String,
}

impl Api<'_> {
    /// Sends a request to one replica. Returns the response body and the HTTP status.
    fn ask(&self, replica: u64, path: &str, more: &[&str]) -> (String, String) {
        let url = format!("https://127.0.0.1:{}{path}", self.cluster.port(replica, 0));
        let shown = format!("authorization: Bearer {}", self.token);
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--cacert",
            &self.roots,
            "-H",
            &shown,
            "-w",
            "\n%{http_code}",
            "--max-time",
            "20",
        ]);
        let output = curl.args(more).arg(url).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let (body, status) = text.rsplit_once('\n').unwrap();
        assert_ne!(status, "000", "{}", String::from_utf8_lossy(&output.stderr));
        (body.to_owned(), status.to_owned())
    }

    /// Builds a `palyra` command as a CI pipeline runs it: with a token, and without a home directory or context.
    fn palyra(&self, arguments: &[&str]) -> Command {
        let mut palyra = Command::new(binary("palyra"));
        palyra
            .env_clear()
            .args(arguments)
            .env("PALYRA_TOKEN", &self.token)
            .env("PALYRA_CACERT", &self.roots);
        palyra.env(
            "PALYRA_ENDPOINTS",
            format!("127.0.0.1:{}", self.cluster.port(2, 0)),
        );
        palyra
    }

    fn json(&self, replica: u64, path: &str, more: &[&str]) -> Value {
        let (body, status) = self.ask(replica, path, more);
        assert_eq!(status, "200", "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    }
}

/// A token and the root CAs are enough to use the API at any replica, without the CLI.
#[tokio::test(flavor = "multi_thread")]
async fn http_api_works_with_curl_and_token() {
    let cluster = &mut Cluster::bootstrap(3);
    let there = Command::new("curl")
        .arg("--version")
        .stdout(Stdio::null())
        .status();
    if there.is_err() {
        palyra_tests::skip("curl is not installed");
        return;
    }
    cluster
        .becomes("today's level", |status| status.feature_level >= 4)
        .await;
    let token = [
        "token", "create", "--name", "curl", "--role", "operator", "-o", "name",
    ];
    let token = cluster.palyra(&token).ok().out.trim().to_owned();
    let roots = cluster.path().join("roots.pem");
    std::fs::write(&roots, cluster.palyra(&["ca", "export"]).ok().out).unwrap();
    let api = Api {
        cluster,
        token,
        roots: roots.display().to_string(),
    };

    let minted = api.json(2, "/v1/pairing/pins", &["-d", "{\"ttl_ms\": 60000}"]);
    let codes = api.json(
        3,
        &format!("/v1/pairing/codes?min_index={}", minted["write"]["index"]),
        &[],
    );
    assert!(!codes["codes"].as_array().unwrap().is_empty(), "{codes}");

    // A client resumes the event stream at another replica, after the last event that it received.
    let events = ["-H", "accept: text/event-stream"];
    let (told, _) = api.ask(1, "/v1/journal?last=2", &events);
    let seen = told
        .lines()
        .filter_map(|line| line.strip_prefix("id: "))
        .next_back()
        .unwrap();
    let seen = format!("last-event-id: {seen}");
    let minted = api.json(1, "/v1/pairing/pins", &["-d", "{}"]);
    let path = format!("/v1/journal?min_index={}", minted["write"]["index"]);
    let (rest, _) = api.ask(3, &path, &[&events[..], &["-H", &seen]].concat());
    assert!(rest.contains("pairing.code_minted"), "{rest}");

    let me = api.palyra(&["whoami", "-o", "json"]).output().unwrap();
    assert!(me.status.success(), "{me:?}");
    assert_eq!(
        serde_json::from_slice::<Value>(&me.stdout).unwrap()["role"],
        "operator"
    );
    let untrusted = api
        .palyra(&["whoami"])
        .env_remove("PALYRA_CACERT")
        .output()
        .unwrap();
    assert_eq!(untrusted.status.code(), Some(3), "{untrusted:?}");

    let _ = cluster.palyra(&["token", "revoke", "curl"]).ok();
    eventually("every replica refuses the token", async || {
        let refused = (1..=3).all(|id| api.ask(id, "/v1/nodes", &[]).1 == "401");
        refused.then_some(())
    })
    .await;
}
