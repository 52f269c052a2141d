//! The sign-in of CI jobs with the ID tokens of a mock issuer: docs/guides/pipelines.md.

mod issuer;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use palyra_tests::lab::{Lab, Outcome, wait_for};
use serde_json::{Value, json};

use issuer::{COMMIT, Issuer, changed, encode, now};

const UNTRUSTED: &str = "no operator of this name is bound to the issuer";

/// A cluster with the operators `hub-ci` for GitHub's claims and `lab-ci` for GitLab's.
struct Site {
    lab: Lab,
    issuer: Arc<Issuer>,
    audience: String,
}

impl Site {
    fn new(replicas: u64) -> Site {
        let lab = Lab::new(replicas);
        let issuer = Issuer::start();
        std::fs::write(lab.path().join("issuer.pem"), &issuer.certificate).unwrap();
        lab.ok("ca export >ca.pem");
        let bound = format!(
            "--allow read,push=shop,deploy=shop --issuer {} --issuer-ca issuer.pem",
            issuer.url
        );
        let github = "--claim repository_id=4711 --claim ref=refs/heads/main";
        lab.ok(format!("operator add hub-ci {bound} {github}"));
        let gitlab = "--claim project_id=815 --claim ref_path=refs/heads/main --claim runner_id=7";
        lab.ok(format!("operator add lab-ci {bound} {gitlab}"));
        let audience = lab
            .sh("palyra operator ls 2>&1 | grep -o 'spiffe://[a-z0-9.]*[a-z]' | sort -u")
            .ok();
        Site {
            lab,
            issuer,
            audience,
        }
    }

    fn github(&self, changes: &Value) -> String {
        self.issuer
            .sign(&changed(self.issuer.github(&self.audience), changes))
    }

    fn gitlab(&self, changes: &Value) -> String {
        self.issuer
            .sign(&changed(self.issuer.gitlab(&self.audience), changes))
    }

    /// Runs a command line as a job does: with the endpoints and the CA, and without the admin's context.
    fn job(&self, line: &str) -> Outcome {
        let port = self.lab.port(1, 0);
        let settings = format!("PALYRA_HOME=job PALYRA_ENDPOINTS=127.0.0.1:{port} PALYRA_CACERT=ca.pem");
        self.lab.sh(format!("export {settings}; {line}"))
    }

    fn login(&self, operator: &str, id_token: &str) -> Outcome {
        self.job(&format!(
            "PALYRA_ID_TOKEN='{id_token}' palyra login --operator {operator}"
        ))
    }

    /// Sends the exchange as JSON to one replica, and returns the response.
    fn post(&self, replica: u64, request: &Value) -> Value {
        let url = format!("https://127.0.0.1:{}/v1/login/oidc", self.lab.port(replica, 0));
        self.lab
            .sh(format!("curl -sS --cacert ca.pem -d '{request}' {url}"))
            .json()
    }

    fn exchange(&self, operator: &str, id_token: &str) -> Value {
        self.post(1, &json!({ "operator": operator, "id_token": id_token }))
    }

    fn sign_ins(&self) -> Vec<String> {
        let rows = self.lab.ok("journal --action access.pipeline_signed_in -o jsonl");
        rows.lines().map(str::to_owned).collect()
    }
}

#[test]
fn job_signs_in_once_and_the_journal_has_its_repository_and_commit() {
    let site = Site::new(1);
    site.job("palyra login --operator hub-ci")
        .exits(7, "id-token: write");
    let url = format!(
        "ACTIONS_ID_TOKEN_REQUEST_URL='{}/token?api-version=2.0'",
        site.issuer.url
    );
    let login = |bearer: &str| {
        let runner = format!("SSL_CERT_FILE=issuer.pem {url} ACTIONS_ID_TOKEN_REQUEST_TOKEN={bearer}");
        site.job(&format!("{runner} palyra login --operator hub-ci"))
    };
    login("wrong").exits(7, "403");
    let signed_in = login("runner");
    signed_in.exits(0, "hub-ci");
    assert!(!signed_in.has("palyra_") && !signed_in.has("eyJ"), "{signed_in}");
    site.job("palyra bundle ls; palyra whoami").exits(0, "pipeline-");
    site.lab.sh("ssh-keygen -q -t ed25519 -N '' -f key").ok();
    site.lab
        .ok("bundle pack $REPO/cluster/example/shop --key key --out shop.bundle");
    site.job("palyra bundle push shop.bundle").ok();
    site.job("palyra pairing ticket --name other").exits(3, "");
    site.job("palyra logout").exits(0, "logged out");

    let id_token = site.gitlab(&json!({}));
    site.login("lab-ci", &format!("\u{feff} {id_token}\r\n"))
        .exits(0, "lab-ci");
    site.login("lab-ci", &id_token).exits(3, "already exchanged");
    // Base64 padding gives the same signature another form.
    site.login("lab-ci", &format!("{id_token}=="))
        .exits(3, "already exchanged");
    let rows = site.sign_ins();
    assert_eq!(rows.len(), 2, "{rows:?}");
    for repository in ["acme/shop", "acme/till"] {
        let is_recorded = |row: &String| row.contains(&format!("\"{repository}\"")) && row.contains(COMMIT);
        assert!(rows.iter().any(is_recorded), "{rows:?}");
    }

    site.lab.ok("operator remove lab-ci --reason test");
    site.job("palyra bundle ls").exits(3, "");
    site.login("lab-ci", &site.gitlab(&json!({}))).exits(3, UNTRUSTED);
}

#[test]
fn change_of_one_term_of_a_pipeline_keeps_the_others() {
    let site = Site::new(1);
    site.lab.ok("operator set hub-ci --token-ttl 3h");
    site.lab.ok(format!(
        "operator set hub-ci --issuer {} --claim repository_id=4711",
        site.issuer.url
    ));
    let listed = site.lab.ok("operator ls -o json");
    assert!(listed.contains("\"token_ttl_ms\": 10800000"), "{listed}");
    // The replica still has the CA with which it fetches the issuer's keys.
    site.login("hub-ci", &site.github(&json!({ "ref": "refs/heads/other" })))
        .ok();
}

#[test]
fn id_token_with_a_wrong_claim_is_refused_without_the_required_value() {
    let site = Site::new(1);
    for (changes, cause) in [
        (
            json!({ "ref": "refs/heads/topic" }),
            "claim ref is \"refs/heads/topic\"",
        ),
        (
            json!({ "repository_id": "4712" }),
            "claim repository_id is \"4712\"",
        ),
        (json!({ "repository_id": null }), "lacks the claim repository_id"),
        (json!({ "repository_id": ["4711"] }), "not a single value"),
        (json!({ "exp": now() - 61 }), "has expired"),
        (json!({ "exp": null }), "no time in exp"),
        (json!({ "exp": now() + 86_400 }), "24h"),
        (json!({ "exp": 1e300 }), "24h"),
        (json!({ "nbf": now() + 3_600 }), "not valid yet"),
        (json!({ "iat": now() + 3_600 }), "not valid yet"),
        (json!({ "aud": "https://github.com/acme" }), "its audience is"),
        (json!({ "aud": [site.audience, "other"] }), "its audience is"),
        (json!({ "iss": format!("{}/other", site.issuer.url) }), UNTRUSTED),
    ] {
        let refused = site.login("hub-ci", &site.github(&changes));
        refused.exits(3, cause);
        assert!(!refused.has("\"4711") && !refused.has("heads/main"), "{refused}");
    }
    for (changes, cause) in [
        (json!({ "ref_path": "refs/tags/main" }), "claim ref_path"),
        (json!({ "project_id": "816" }), "claim project_id"),
        (json!({ "runner_id": 8 }), "claim runner_id is \"8\""),
    ] {
        site.login("lab-ci", &site.gitlab(&changes)).exits(3, cause);
    }
    let claims = encode(site.issuer.github(&site.audience).to_string());
    let unsigned = format!("{}.{claims}.", encode(r#"{"alg":"none"}"#));
    site.login("hub-ci", &unsigned)
        .exits(3, "(none)*unsupported algorithm");
    site.login("hub-ci", "text").exits(3, "not a signed JWT");
    assert!(site.sign_ins().is_empty());
    site.lab
        .repeat("journal --action access.denied -o jsonl", |rows| {
            rows.has("SignInPipeline")
        });
    let long = json!({ "sub": "é\n".repeat(400), "repository": "r".repeat(900), "sha": "s".repeat(900) });
    site.login("hub-ci", &site.github(&long)).exits(0, "hub-ci");
}

#[test]
fn wrong_signature_reveals_no_operator_and_does_not_lock_out_a_valid_job() {
    let site = Site::new(1);
    let valid = site.github(&json!({}));
    let other = site.github(&json!({}));
    let forged = format!(
        "{}.{}",
        valid.rsplit_once('.').unwrap().0,
        other.rsplit_once('.').unwrap().1
    );
    let known = site.exchange("hub-ci", &forged).to_string();
    assert!(known.contains(UNTRUSTED), "{known}");
    for name in ["nobody", "admin"] {
        assert_eq!(
            site.exchange(name, &forged).to_string(),
            known.replace("hub-ci", name)
        );
        assert_eq!(
            site.exchange(name, &valid).to_string(),
            known.replace("hub-ci", name)
        );
    }
    wait_for("the limit", || site.exchange("hub-ci", &forged)["status"] == 429);
    assert!(site.exchange("hub-ci", &valid)["secret"].is_string());
    assert_eq!(site.issuer.fetches.load(SeqCst), 1);
}

#[test]
fn replica_fetches_a_new_key_and_shares_fetches_between_callers() {
    let site = Site::new(1);
    let id_token = site.github(&json!({}));
    site.issuer.is_down.store(true, SeqCst);
    for name in ["hub-ci", "nobody"] {
        let refused = site.exchange(name, &id_token);
        assert!(
            refused["code"] == "E3230" && refused["status"] == 503,
            "{refused}"
        );
    }
    assert!(site.lab.log(1).contains("cannot fetch the keys"));
    site.issuer.is_down.store(false, SeqCst);
    site.login("hub-ci", &id_token).exits(0, "hub-ci");

    let of_old_key = site.github(&json!({}));
    site.issuer.rotate_key();
    site.login("hub-ci", &site.github(&json!({}))).exits(0, "hub-ci");
    let before = site.issuer.fetches.load(SeqCst);
    std::thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| assert_eq!(site.exchange("hub-ci", &of_old_key)["status"], 403));
        }
    });
    let fetches = site.issuer.fetches.load(SeqCst) - before;
    assert!((1..=4).contains(&fetches), "{fetches}");
}

#[test]
fn repeated_request_with_its_own_secret_gets_the_same_token_after_a_leader_change() {
    let mut site = Site::new(3);
    let secret = format!("palyra_{}", "5e".repeat(32));
    let request = json!({ "operator": "hub-ci", "id_token": site.github(&json!({})), "secret": secret });
    let weak = changed(request.clone(), &json!({ "secret": "palyra_1" }));
    assert_eq!(site.post(1, &weak)["status"], 400);
    let leader = site.lab.json("cluster status")["leader_id"].as_u64().unwrap();
    let first = site.post(leader, &request);
    assert_eq!(first["secret"], secret, "{first}");
    site.lab.lose(&[leader]);
    let survivor = leader % 3 + 1;
    wait_for("the same token", || site.post(survivor, &request) == first);
    let replay = changed(
        request,
        &json!({ "secret": format!("palyra_{}", "6f".repeat(32)) }),
    );
    assert_eq!(site.post(survivor, &replay)["status"], 403);
    assert_eq!(site.sign_ins().len(), 1);
}

#[test]
fn restored_cluster_refuses_an_earlier_id_token_and_keeps_its_audience() {
    let mut site = Site::new(1);
    let earlier = site.github(&json!({}));
    site.lab.restore_from_backup();
    site.login("hub-ci", &earlier)
        .exits(3, "before the cluster's restore");
    // An issuer's clock may be a minute ahead, which saves waiting for that minute.
    wait_for("a later ID token", || {
        let later = site.github(&json!({ "iat": now() + 60 }));
        site.exchange("hub-ci", &later)["secret"].is_string()
    });
}
