//! Bundles in the cluster, on real processes: from a push to a job of the new capability, who may push and install,
//! added signatures, the preview, the console, and a restore.

use palyra_tests::lab::{Lab, Outcome};
use serde_json::json;

/// The key that `./cluster/up` creates, and that the guide signs with.
const KEY: &str = "trial-key";

/// The first block of code in this language after a heading of the guide.
fn from_guide(heading: &str, language: &str) -> String {
    let guide = std::fs::read_to_string("../docs/guides/bundles.md").unwrap();
    let (_, section) = guide.split_once(heading).unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Starts a cluster whose node `till` trusts the guide's own key and [`KEY`], in a directory with the example.
fn shop(replicas: u64) -> Lab {
    let mut lab = Lab::new(replicas);
    lab.await_feature_level();
    lab.sh(r#"mkdir cluster; cp -r "$REPO/cluster/example" cluster/"#)
        .ok();
    lab.sh(from_guide("## Trust your own key", "sh")).ok();
    lab.sh(format!(
        r#"ssh-keygen -q -t ed25519 -N '' -f {KEY}
        printf '[[key]]\npublic_key = "%s"\nbundles = ["*"]\n' "$(cat {KEY}.pub)" >> trusted-keys.toml"#
    ))
    .ok();
    lab.pair(
        "till",
        "node run --trusted-keys trusted-keys.toml --allow-writable-keys",
    );
    lab.await_job_on("till");
    lab
}

/// Packs the example as `file`, after editing its `bundle.toml` with a `sed` script.
fn pack(lab: &Lab, file: &str, key: &str, edit: &str) {
    lab.sh(format!(
        "rm -rf dir; cp -r cluster/example/bundle dir; sed -i '{edit}' dir/bundle.toml"
    ))
    .ok();
    lab.ok(format!("bundle pack dir --key {key} --out {file}"));
}

/// Asserts that a command succeeded, and that each pattern matches a line of its output.
#[track_caller]
fn prints(outcome: &Outcome, patterns: &[&str]) {
    patterns.iter().for_each(|pattern| outcome.exits(0, pattern));
}

fn signers(lab: &Lab) -> usize {
    let found = lab.json("bundle get hello");
    found["bundle"]["signers"].as_array().unwrap().len()
}

fn add_operator(lab: &Lab, name: &str) {
    lab.ok(format!("operator add {name} --role operator --out {name}.json"));
    lab.ok(format!("context add {name} --credential {name}.json"));
}

fn console_shows_versions(lab: &Lab) {
    let console = format!("https://127.0.0.1:{}/console", lab.port(1, 0));
    let curl = |page: &str, options: &str| {
        let session = "-b jar -c jar -H 'Sec-Fetch-Site: same-origin'";
        lab.sh(format!("curl -sSk {session} {options} '{console}/{page}'"))
    };
    curl(
        "sign-in",
        &format!("-d secret={}", lab.field("session create", "secret")),
    )
    .ok();
    let head = lab.json("bundle get hello@1.1.0")["bundle"]["head_digest"].take();
    for (page, expected) in [
        ("bundles", ">1.1.0<*fact.bundle.hello*>1 node<*>1.0.0<*no node"),
        ("bundles?name=hello&version=1.1.0", head.as_str().unwrap()),
        ("nodes/till", "s-bundles*>hello<*1.1.0"),
        ("nodes?selector=fact.bundle.hello%3D1.1.0", ">till<*hello@1.1.0"),
    ] {
        let html = curl(page, "").ok().replace('\n', " ");
        let found = expected
            .split('*')
            .try_fold(html.as_str(), |rest, part| Some(rest.split_once(part)?.1));
        assert!(found.is_some(), "{page} lacks {expected}: {html}");
    }
}

#[test]
fn guide_installs_updates_and_removes_a_bundle() {
    let lab = shop(3);
    let run = |heading: &str| lab.sh(format!("PALYRA_TRIAL_KEY={KEY}\n{}", from_guide(heading, "sh")));
    prints(&run("# Ship programs"), &["Hello from", "hello@1.0.0  1 *any"]);
    run("## Release a new version").ok();
    lab.run("node invoke till hello.greet --wait")
        .exits(0, "Good morning from");
    assert_eq!(
        lab.json("node describe till")["bundles"],
        json!({"hello": "1.1.0"})
    );
    let lines = [
        "hello@1.1.0  1 ",
        "hello@1.0.0  0 ",
        "capabilities*hello.greet",
        "till*hello@1.1.0",
    ];
    prints(&run("## See who has"), &lines);
    console_shows_versions(&lab);
    lab.run("bundle install HELLO@v1.1 --node till --dry-run")
        .exits(0, "already installed: till");

    let mut steps = from_guide("## Go back", "sh");
    let uninstall = steps.split_off(steps.find("palyra bundle uninstall").unwrap());
    lab.sh(steps).ok();
    lab.run("node invoke till hello.greet --wait")
        .exits(0, "Hello from");
    assert_eq!(lab.ok("bundle ls -o name"), "hello@1.0.0");
    lab.run("node ls").exits(0, "till*hello@1.0.0");
    lab.sh(uninstall).ok();
    assert!(!lab.run("node ls").has("BUNDLES"));
    assert_eq!(lab.ok("node ls -l bundle.hello -o name"), "");
    assert_ne!(lab.run("node invoke till hello.greet --wait").code, 0);

    run("## Add a signature").exits(0, "updated*hello@1.0.0");
    assert_eq!(signers(&lab), 2);
}

/// Sends the head of an altered copy of the bundle `one`, and a text file, past the checks of the CLI.
fn api_refuses_invalid_heads(lab: &mut Lab) {
    lab.sh("sed 's/hello.greet/hello.great/' one > altered; echo text > plain")
        .ok();
    let upload = |file: &str| {
        lab.sh(format!(
            "palyra blob put {file} >/dev/null; sha256sum {file} | cut -c-64"
        ))
        .ok()
    };
    lab.sh("mkdir h; tar -xf altered -C h; tar -cf head --format=ustar -C h manifest.json manifest.1.sig")
        .ok();
    let token = lab.field("token create ci --role admin", "token");
    for (file, text) in [("head", "signature"), ("plain", "not a valid bundle")] {
        let (url, body) = (
            format!("https://127.0.0.1:{}/v1/bundles", lab.port(1, 0)),
            upload(file),
        );
        let headers = format!("-H 'Authorization: Bearer {token}' -H 'Content-Type: application/json'");
        lab.sh(format!(
            r#"curl -sSk {headers} -d '{{"head_digest":"{body}"}}' {url}"#
        ))
        .exits(0, &format!("E1014*{text}"));
    }
}

#[test]
fn version_is_immutable_gains_signatures_and_is_repaired_by_a_push() {
    let mut lab = shop(1);
    pack(&lab, "one", KEY, "");
    prints(
        &lab.run("bundle push one"),
        &["pushed*hello@1.0.0", "signed by*SHA256:"],
    );
    lab.run("bundle push one").exits(0, "unchanged");
    pack(&lab, "other", KEY, "s/^description = .greets/&!/");
    pack(&lab, "respelt", KEY, "s/1.0.0/1.0/");
    pack(&lab, "candidate", KEY, "s/1.0.0/2.0.0-rc.1/");
    api_refuses_invalid_heads(&mut lab);
    for (command, text) in [
        ("bundle push other", "E2561"),
        ("bundle push respelt", "E2561*hello@1.0.0"),
        ("bundle push altered", "N1242"),
        ("bundle install hello@3 --all --yes", "E2560"),
        ("bundle install hello@ --all --yes", "version after @ is missing"),
        ("bundle install palyra-agent --all --yes", "palyra node upgrade"),
        ("bundle rollback hello@1 --all --yes", "-l bundle.hello=1"),
        ("bundle rm hello", "hello@VERSION"),
        ("bundle rm hello@latest", "not a version"),
    ] {
        let refused = lab.run(command);
        assert!(refused.code != 0 && refused.has(text), "{refused}");
    }
    lab.ok("bundle push candidate");
    assert_eq!(lab.json("bundle get hello")["bundle"]["version"], "1.0.0");

    // Two signers pack the same directory, and neither file has the other's signature.
    pack(&lab, "two", "release-key", "");
    lab.run("bundle push two").exits(0, "updated");
    lab.run("bundle push one").exits(0, "unchanged");
    assert_eq!(signers(&lab), 2);
    let rows = lab.json("journal ls --action bundle.signed");
    assert_eq!(rows["items"].as_array().unwrap().len(), 1);

    lab.restore_from_backup();
    lab.retry("bundle ls");
    lab.ok("bundle sign one --key release-key");
    lab.retry("bundle push one");
    lab.await_job_on("till");
    lab.ok("bundle install hello --all --yes");
    let head = json!({"digest": lab.json("bundle get hello@1")["bundle"]["head_digest"], "size": 1});
    let input = json!({"name": "hello", "version": "1.0.0", "head": head});
    lab.ok(format!(
        "schedule create nightly --every 300d --capability bundle.install --all --input '{input}'"
    ));
    lab.run("bundle rm hello@1")
        .exits(7, "the schedule nightly installs hello@1");
    lab.ok("schedule rm nightly");
    lab.ok("bundle rm hello@1");
    lab.run("bundle ls")
        .exits(0, "hello@1.0.0 *1 *not in the cluster");
}

#[test]
fn owners_policy_and_approvers_decide_what_is_pushed_and_installed() {
    let mut lab = shop(1);
    lab.add_node("bare");
    add_operator(&lab, "ann");
    add_operator(&lab, "bob");
    pack(&lab, "one", KEY, "");
    pack(&lab, "two", KEY, "s/1.0.0/2/");
    pack(
        &lab,
        "foreign",
        KEY,
        r#"s/1.0.0/3/; $a [platforms]\nwindows-x86_64 = ".""#,
    );
    lab.ok("--context ann bundle push one");
    lab.run("--context bob bundle push two")
        .exits(3, "E2562*ann and admins");
    lab.run("--context bob bundle rm hello@1.0.0").exits(3, "E2562");
    lab.ok("--context ann bundle push one --owner bob");
    lab.ok("--context bob bundle push two");
    lab.ok("bundle push foreign");

    prints(
        &lab.run("bundle install hello@2 --all --dry-run"),
        &["skipped: bare", "trusted keys"],
    );
    lab.run("bundle install hello@2 --node bare --yes")
        .exits(2, "trusted keys");
    lab.run("bundle install hello@3 --all --yes")
        .exits(2, "only for windows-x86_64");
    let head = |version: &str| {
        let found = lab.json(format!("bundle get hello@{version}"));
        found["bundle"]["head_digest"].as_str().unwrap().to_owned()
    };
    let input = json!({"name": "hello", "version": "1.0.0", "head": {"digest": head("2"), "size": 1}});
    lab.run(format!(
        "rollout start bundle.install --all --yes --input '{input}'"
    ))
    .exits(2, "names another");

    lab.ok("approval policy set --rollouts-above 0");
    lab.ok("--context ann bundle install hello@2 --node till --name two --yes --no-wait");
    let waiting = lab.until("rollout get two", |now| {
        now["rollout"]["state"] == "awaiting_approval"
    });
    let approval = waiting["rollout"]["approval_id"].as_str().unwrap();
    let shown = format!(r#""name":"hello","version":"2"*{}"#, head("2"));
    lab.run(format!("approval describe {approval}")).exits(0, &shown);
    assert!(lab.run("bundle rm hello@2").has("E2563*rollout two"));
    // The approved head stays available although the version gets a new one.
    lab.ok("bundle sign two --key release-key");
    lab.ok("bundle push two");
    lab.ok(format!("approval decide {approval} --allow --yes"));
    lab.ok("rollout get two --wait");
    lab.run("bundle install hello@1 --node till --dry-run")
        .exits(0, "will refuse hello@1.0.0*above 2*till");

    lab.ok("approval policy set --rollouts-above off");
    let policy = format!(
        "permit (principal, action, resource);\n{}",
        from_guide("## Decide who", "cedar")
    );
    std::fs::write(lab.path().join("policy.cedar"), policy).unwrap();
    lab.ok("policy set -f policy.cedar --yes");
    lab.run("--context ann bundle uninstall hello --node till --yes")
        .exits(12, "access policy denies");
    lab.ok("--context ann node invoke till hello.greet --wait");
    lab.ok("bundle uninstall hello --node till --yes");
}
