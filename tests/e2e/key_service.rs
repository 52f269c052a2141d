//! Replicas whose key encryption key comes from `kek.command`: from their first start, and during the self-check.

use std::fs;
use std::path::Path;

use base64::Engine as _;
use palyra_tests::lab::{Lab, wait_for};

/// Puts the key service's client of the guide into `PATH`. The service is the directory `service`.
const WITH_CLIENT: &str = r#"env PATH="$PWD/service:$PATH""#;
const OPTION: &str = "--kek-command 'fetch-key palyra'";

/// Returns the guide's command that starts with `start`.
fn from_guide(start: &str) -> String {
    let guide = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/vault.md")).unwrap();
    guide
        .lines()
        .find(|line| line.starts_with(start))
        .expect(start)
        .to_owned()
}

/// Returns a lab without a cluster, whose key service holds the keys `palyra` and `other`.
fn lab_with_service() -> Lab {
    let mut lab = Lab::new(1);
    lab.lose(&[1]);
    lab.sh(r#"rm -r r1 "$PALYRA_HOME"; mkdir service
        printf '#!/bin/sh\ncat >"%s/service/$1"\n' "$PWD" >service/store-key
        printf '#!/bin/sh\ncat "%s/service/$1"\n' "$PWD" >service/fetch-key
        chmod +x service/*"#)
        .ok();
    let generate = from_guide("printf 'palyra key");
    lab.sh(format!(
        "PATH=$PWD/service:$PATH; {generate}; mv service/palyra service/other; {generate}"
    ))
    .ok();
    lab
}

fn serve(lab: &mut Lab, dir: &str, name: &str) {
    lab.serve(
        name,
        format!("{WITH_CLIENT} palyrad run --config {dir}/palyrad.toml"),
    );
}

fn init(lab: &mut Lab) {
    let init = from_guide("palyra cluster init");
    lab.sh(format!("{WITH_CLIENT} {init} --base-port {}", lab.port(1, 0)))
        .exits(0, "the key that --kek-command prints");
    serve(lab, "r1", "first-1");
}

/// Returns the command that joins replica `id` with the file `token`.
fn join(lab: &Lab, id: u64, option: &str) -> String {
    let place = format!("--data-dir r{id} --name r{id} --base-port {}", lab.port(id, 0));
    format!("{WITH_CLIENT} palyrad join --token-file token {place} {option}")
}

/// Returns the files below `path` that contain the service's key as bytes, base64 or hexadecimal.
fn files_with_key(lab: &Lab, path: &Path) -> Vec<String> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| files_with_key(lab, &entry.unwrap().path()))
            .collect();
    }
    if !path.is_file() {
        return Vec::new();
    }
    let text = fs::read_to_string(lab.path().join("service/palyra")).unwrap();
    let encoded = text.lines().nth(1).unwrap();
    let key = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap();
    let forms = [hex::encode(&key).into_bytes(), encoded.as_bytes().to_vec(), key];
    let content = fs::read(path).unwrap();
    let has_key = forms
        .iter()
        .any(|form| content.windows(form.len()).any(|window| window == form));
    Vec::from_iter(has_key.then(|| path.strip_prefix(lab.path()).unwrap().display().to_string()))
}

#[test]
fn cluster_starts_restarts_and_is_restored_without_a_key_on_disk() {
    let mut lab = lab_with_service();
    init(&mut lab);
    let shell_line = r#"--kek-command 'fetch-key "palyra" | cat'"#;
    let list = r#"--kek-command '["cat", "../service/other", "../service/palyra"]'"#;
    for (id, option) in [(2, shell_line), (3, list)] {
        lab.retry(format!("cluster join-token --name r{id} >token"));
        lab.sh(join(&lab, id, option)).ok();
        serve(&mut lab, &format!("r{id}"), &format!("first-{id}"));
    }
    lab.until("cluster status", |status| status["failures_tolerated"] == 1);
    lab.await_feature_level();
    lab.retry("secret set api --host api.test --header 'Authorization: Bearer {}' --tool shell <<<canary");
    for id in 1..=3 {
        lab.stop(&format!("first-{id}"));
    }
    for id in 1..=3 {
        serve(&mut lab, &format!("r{id}"), &format!("second-{id}"));
    }
    lab.until("cluster status", |status| status["failures_tolerated"] == 1);
    lab.retry("vault status");
    lab.retry("vault kek check service/palyra");
    lab.retry("backup save monday.backup");
    assert!(!lab.ok("cluster status").contains("E1403"));
    for id in 1..=3 {
        lab.stop(&format!("second-{id}"));
    }

    let wrong = "palyra backup restore monday.backup --data-dir restored --kek-command 'fetch-key other'";
    lab.sh(format!("{WITH_CLIENT} {wrong}")).exits(3, "E9102");
    assert!(!lab.path().join("restored").exists());
    let restore = from_guide("palyra backup restore");
    lab.sh(format!(
        "{WITH_CLIENT} {restore} --use --base-port {}",
        lab.port(1, 0)
    ))
    .ok();
    serve(&mut lab, "restored", "restored");
    lab.retry("vault status");
    lab.run("secret ls").exits(0, "api");
    lab.stop("restored");
    // The service's own file shows that the search can find the key.
    assert_eq!(files_with_key(&lab, lab.path()), ["service/palyra"]);
}

#[test]
fn unusable_command_creates_nothing_and_the_same_token_finishes_the_join() {
    let mut lab = lab_with_service();
    for (command, code, pattern) in [
        ("false", 7, "E9122*failed with"),
        ("false | cat", 7, "E9122*empty"),
        ("echo denied", 7, "E9122*invalid output"),
        ("./absent", 7, "cannot be started"),
        (" ", 2, "is empty"),
        ("[cat, key]", 2, "not a list"),
        ("cat ../../service/palyra ../../service/other", 2, "prints 2 keys"),
    ] {
        lab.run(format!(
            "cluster init --data-dir new/r1 --kek-command '{command}'"
        ))
        .exits(code, pattern);
        assert!(!lab.path().join("new").exists(), "{command}");
        assert!(!lab.operator_home().exists(), "{command}");
    }
    init(&mut lab);
    lab.retry("cluster join-token --name r2 >token");
    lab.sh(join(&lab, 2, "--kek-command 'fetch-key absent'"))
        .exits(75, "E9122*nothing was changed");
    assert!(!lab.path().join("r2").exists());
    assert_eq!(
        lab.json("cluster status")["replicas"].as_array().unwrap().len(),
        1
    );

    lab.sh(join(&lab, 2, "--kek-command 'fetch-key other'"))
        .exits(3, "prints the key*repeat this join");
    assert_eq!(lab.sh("ls -A r2").ok(), "join.pending");
    assert!(files_with_key(&lab, &lab.path().join("r2")).is_empty());
    lab.sh(join(&lab, 2, OPTION)).exits(0, "as replica 2");
    lab.sh(join(&lab, 2, OPTION)).exits(0, "has joined already");
    lab.sh(format!(
        "{WITH_CLIENT} palyrad config check --config r2/palyrad.toml"
    ))
    .ok();

    lab.retry("cluster join-token --name r3 >token");
    lab.sh(join(&lab, 3, "")).ok();
    lab.sh(join(&lab, 3, OPTION))
        .exits(11, "--kek-command has no effect");
}

/// Waits until the status has the warning `code`, or with `None`, until the self-check reports nothing.
#[track_caller]
fn await_finding(lab: &Lab, code: Option<&str>) {
    lab.until("cluster status", |status| {
        let warnings = status["warnings"].to_string();
        ["E1516", "E1517"]
            .into_iter()
            .find(|known| warnings.contains(known))
            == code
    });
}

/// Takes away a certificate and a key file in turn, and waits for the finding and for its end.
fn damage_each_file(lab: &Lab) {
    for (file, code) in [("root.pem", "E1517"), ("authority.key.sealed", "E1516")] {
        lab.sh(format!("mv r1/tls/{file} aside")).ok();
        await_finding(lab, Some(code));
        lab.sh(format!("mv aside r1/tls/{file}")).ok();
        await_finding(lab, None);
    }
}

#[test]
fn self_check_without_recheck_checks_everything_but_the_command() {
    let mut lab = Lab::with_settings(1, "timers.self_check = '200ms'");
    lab.kill(1);
    lab.sh(r#"mv r1/kek.key once.key; cp once.key first.key
        echo 'echo >>../runs; cat ../once.key && rm ../once.key' >fetch-once
        printf '\n[kek]\ncommand = ["sh", "../fetch-once"]\n' >>r1/palyrad.toml"#)
        .ok();
    lab.start_replica(1);
    await_finding(&lab, Some("E1516"));
    lab.sh("echo 'recheck = false' >>r1/palyrad.toml").ok();
    await_finding(&lab, None);
    wait_for("the log line", || {
        lab.log(1).contains("but kek.command was not checked")
    });
    assert!(!lab.log(1).contains("self-check is resolved"));

    lab.kill(1);
    lab.sh("cp first.key once.key; rm runs").ok();
    lab.start_replica(1);
    damage_each_file(&lab);
    assert_eq!(lab.sh("wc -l <runs").ok(), "1", "only the start runs the command");

    // After a rekey, the self-check must decrypt the files with the new key.
    lab.ok("vault rekey begin");
    lab.ok("vault kek export --next --out next.key");
    lab.sh("echo 'cat ../first.key ../next.key' >fetch-once").ok();
    lab.retry("vault rekey advance");
    lab.repeat("vault status", |outcome| outcome.has("r1 switched"));
    damage_each_file(&lab);
}
