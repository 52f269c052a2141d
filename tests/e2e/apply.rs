//! `palyra apply`, `diff` and `export` against real clusters.

use palyra_tests::lab::Lab;
use serde_json::Value;

use crate::apply_files::{blocks, encodings, example, is_valid};

const GUIDE: &str = "../docs/guides/apply.md";

/// The reference's example as single commands, and then settings that the example lacks.
const COMMANDS: &str = r#"
printf '@id("admins")\npermit (principal in Role::"admin", action, resource);\n' | palyra policy set -f - --yes
palyra approval policy set --wait-for 30m --rollouts-above 50
palyra device policy --recovery 14d
{ palyra worker policy show --template; printf '[[capabilities]]\nname = "csv.sum"\nauthorities = ["ops"]\n'
  echo 'min_evidence = "supervisor"'; } | palyra worker policy set -f - --yes
printf 'schemes = ["https"]\nhosts = ["api.example.com"]\nports = [443]\nmax_sent_bytes = "100MiB"' |
  palyra egress policy set -f - --yes
palyra provider set trial --url test --model echo
palyra project set support --member ann
palyra budget set support --project support --tokens 1.5M --per day
palyra pairing key create tills --uses 300 --ttl 30d --label role=till
palyra node label web-1 site=brno ring=1
palyra schedule create ping --every 12h --node web-1 --capability echo --input '{"hello": "world"}'
palyra schedule create nightly --cron '0 3 * * *' --zone Europe/Prague --all --capability echo --waves 1,10% \
  --window 02:00-05:00
palyra notify create ops --url "$NOTIFY_OPS_URL" --loopback --on node.offline --offline-after 10m

palyra provider set other --url https://api.example.com/v1 --model a=b --priority 2 --step 64 --no-stream \
  --omit stream_options --header 'X-A: b, c' --pass-header x-b --max-tokens-field max_tokens --idle-timeout 90s
palyra budget set fair --each --requests 0 --per minute --model echo
palyra schedule create sum --cron @weekly --tool csv.sum --params '{"a":null}' --limit memory=512m --limit cpu=50 \
  --scope root=data --scope ro=in -l site=brno --prefer-local --overlap queue-one --pause-after 3 --deadline 5m
palyra schedule create think --cron @weekly --task $'Look\naround' --model echo --capability web-1:echo --memory \
  --max-turns 3 --step-timeout 1m --instructions 'Be brief'
palyra notify create audit --url "$NOTIFY_AUDIT_URL" --s3-endpoint "${NOTIFY_OPS_URL%/*}" --loopback --start now \
  --s3-access-key id --s3-secret-file <(echo hunter2)
"#;

fn new_lab() -> Lab {
    let lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

fn write(lab: &Lab, name: &str, content: impl AsRef<[u8]>) {
    std::fs::write(lab.path().join(name), content).unwrap();
}

/// An address on the port that the lab reserves, where nothing answers.
fn hook(lab: &Lab) -> String {
    format!("http://127.0.0.1:{}/hunter2", lab.port(9, 9))
}

/// The journal's rows that an operator caused.
fn rows(lab: &Lab) -> Vec<Value> {
    let mut rows = lab.json("journal ls --limit 1000")["items"]
        .as_array()
        .unwrap()
        .clone();
    rows.retain(|row| row["actor"].as_str().unwrap().starts_with("operator"));
    assert!(!rows.is_empty());
    rows
}

#[test]
fn export_applied_to_a_fresh_cluster_leaves_an_empty_diff() {
    let [old, new] = [(); 2].map(|()| {
        let mut lab = new_lab();
        lab.add_node("web-1");
        lab.add_viewer("ann");
        lab
    });
    let secrets = format!(
        "export NOTIFY_OPS_URL={} NOTIFY_AUDIT_URL=s3://audit/rows NOTIFY_AUDIT_S3_ACCESS_KEY=id \
         NOTIFY_AUDIT_S3_SECRET_KEY=hunter2\n",
        hook(&old)
    );
    old.sh(format!("{secrets}{COMMANDS}")).ok();
    write(&old, "example.toml", example());
    (old.sh(format!("{secrets}palyra diff -f example.toml"))).exits(0, "set shops: 13 unchanged");

    let [toml, yaml] = ["toml", "yaml"].map(|format| old.ok(format!("export -o {format}")) + "\n");
    assert!(!toml.contains("hunter2") && !yaml.contains("hunter2"), "{toml}");
    for setting in [
        "memory = \"512MiB\"",
        "X-A: b, c",
        "each = true",
        "Be brief",
        "start = \"now\"",
    ] {
        assert!(
            toml.to_lowercase().contains(&setting.to_lowercase()),
            "{setting}: {toml}"
        );
    }
    write(&new, "all.yaml", &encodings(&yaml)[3]);
    new.run("diff -f all.yaml")
        .exits(14, "+ create notifications.audit");
    new.sh(format!("{secrets}palyra apply -f all.yaml")).ok();
    write(&new, "all.toml", "# mine");
    new.run("export -f all.toml").exits(11, "all.toml already exists");
    assert_eq!(new.sh("cat all.toml").ok(), "# mine");
    new.run("export -f all.toml --overwrite")
        .exits(0, "--prune removes only what apply has created");
    assert_eq!(new.sh("cat all.toml").ok() + "\n", toml);
    assert_ne!(is_valid(&[&new.path().join("all.toml")]), Some(false));

    let before = rows(&new);
    for bytes in [toml, yaml].iter().flat_map(|text| encodings(text)) {
        write(&new, "saved", bytes);
        new.run("diff -f - < saved").exits(0, "set default: 18 unchanged");
    }
    write(&old, "all.toml", new.ok("export"));
    old.run("diff -f all.toml").exits(0, "set default: 18 unchanged");
    (new.sh(format!("{secrets}palyra apply -f all.toml"))).exits(0, "set default: 18 unchanged");
    assert_eq!(rows(&new), before);

    // Every kind can be compared with the role operator, also where the access policy denies that role its work.
    let token = new.ok("token create --name nightly --role operator -o name");
    let limited = |line: &str| new.sh(format!("{secrets}PALYRA_TOKEN={token} palyra {line}"));
    limited("diff -f all.toml").exits(0, "set default: 18 unchanged");
    new.sh("palyra budget set fair --requests 9; palyra node label web-1 ring=2")
        .ok();
    limited("diff -f all.toml").exits(14, "2 to update, 16 unchanged");
    limited("apply -f all.toml --dry-run").exits(3, "budgets.fair: *this needs admin");
}

#[test]
fn applied_objects_are_described_and_removed_by_name() {
    let mut lab = new_lab();
    lab.add_node("web-1");
    lab.add_viewer("ann");
    write(&lab, "example.toml", example());
    (lab.sh(format!(
        "NOTIFY_OPS_URL={} palyra apply -f example.toml",
        hook(&lab)
    )))
    .ok();
    lab.ok("limit set ann --jobs 5/s");
    for (noun, name, fact) in [
        ("provider", "trial", "echo"),
        ("model", "echo", "trial"),
        ("project", "SUPPORT", "ann"),
        ("budget", "support", "1500000 per day"),
        ("limit", "ann", "5/s"),
    ] {
        lab.run(format!("{noun} describe {name}")).exits(0, fact);
        assert_eq!(lab.ok(format!("{noun} get {name} -o name")), name.to_lowercase());
        lab.run(format!("{noun} show other")).exits(8, "there is no");
    }
    lab.sh("palyra ca export --out ca.pem && palyra ca export | cmp - ca.pem")
        .ok();
    lab.ok("node rm web-1 --revoke --reason scrapped -y");
    assert_eq!(lab.ok("node ls -o name"), "");
}

#[test]
fn guide_applies_changes_and_prunes() {
    let (lab, steps) = (new_lab(), blocks(GUIDE, "sh"));
    let first = lab.sh(&steps[0]);
    first.exits(0, "set main: 2 created");
    first.exits(0, "set main: 2 unchanged");
    let drift = lab.sh(&steps[1]).ok();
    assert!(drift.ends_with(blocks(GUIDE, "text")[0].trim()), "{drift}");
    let plan = lab.run("diff -f config -o json").json();
    let budget = &plan["changes"][1];
    assert!(
        budget["before"]["tokens"] == "80M" && budget["line"] == 7,
        "{plan}"
    );
    lab.run("apply -f config --dry-run").exits(0, "1 to update");
    assert_eq!(lab.run("diff -f config | true").code, 14);
    let exported = lab.sh(&steps[2]);
    exported.exits(0, "tokens: \"80M\"");
    assert!(!exported.has("warning"), "{exported}");
    lab.run("apply -f cluster.toml")
        .exits(11, "created by the configuration set main");

    lab.ok("budget set mine --tokens 5 --per day");
    lab.ok("apply -f - --set other <<<'budgets: { theirs: { tokens: 5, per: day } }'");
    lab.sh("head -5 config/models.toml > less.toml").ok();
    lab.run("diff -f less.toml")
        .exits(0, "no longer in the files: budgets.all");
    lab.run("diff -f less.toml --prune")
        .exits(14, "- remove budgets.all");
    let unconfirmed = lab.run("apply -f less.toml --prune");
    unconfirmed.exits(2, "- remove budgets.all");
    unconfirmed.exits(2, "add --yes");
    assert_eq!(lab.ok("budget ls -o name"), "all\nmine\ntheirs");
    lab.sh(&steps[3]).exits(0, "1 removed");
    assert_eq!(lab.ok("budget ls -o name"), "mine\ntheirs");
    lab.sh(&steps[4]).ok();
    lab.run("apply -f - --prune --yes <<<'set = \"other\"'")
        .exits(0, "1 removed");
    assert_eq!(lab.ok("budget ls -o name"), "mine");
}

#[test]
fn all_problems_name_file_and_line_and_nothing_is_written() {
    let lab = new_lab();
    let toml = "[providers.fine]\nurl = 'test'\nmodels = 'echo'\n\n[budgets.a]\ntokens = 1\nper = 'fortnight'\n\n\
                [budgets.b]\ntokns = 1\n";
    write(&lab, "a.toml", toml);
    let yaml =
        "labels:\n  ghost: { a: b }\naccess_policy:\n  text: permit (\negress:\n  hosts: ['*.example.com']\n";
    write(&lab, "b.yaml", yaml);
    for verb in ["apply", "diff"] {
        let outcome = lab.run(format!("{verb} -f a.toml -f b.yaml"));
        for line in [
            "a.toml:7: budgets.a: `per`: it is",
            "a.toml:10: budgets.b: *did you mean `tokens`?",
            "b.yaml:2: labels.ghost: *no node",
            "b.yaml:4: access_policy: ",
            "b.yaml:6: egress: *example.com",
            "5 problems",
        ] {
            outcome.exits(2, line);
        }
    }
    write(&lab, "a.toml", toml.split("[budgets.b]").next().unwrap());
    lab.run("apply -f a.toml").exits(2, "a.toml:7: ");
    assert_eq!(lab.ok("provider ls -o name"), "");

    // The budget's project is in the file, so only the project's own problem is reported.
    let toml = "[projects.p]\nmembers = 'ghost'\n[budgets.b]\nproject = 'p'\ntokens = 1\nper = 'day'\n";
    write(&lab, "a.toml", toml);
    lab.run("apply -f a.toml").exits(8, "has 1 problem");
    write(&lab, "a.toml", toml.replace("project = 'p'", "project = 'q'"));
    lab.run("apply -f a.toml").exits(8, "has 2 problems");

    let token = lab.ok("token create --name ci --role operator -o name");
    let limited = lab.sh(format!("PALYRA_TOKEN={token} palyra diff -f a.toml"));
    limited.exits(3, "projects.p: the token ci of admin has the role operator");
    assert!(!limited.has("fix the files"), "{limited}");

    // An operator's apply passes over an admin's object that is unchanged.
    let provider = "[providers.fine]\nurl = 'test'\nmodels = 'echo'\n";
    write(&lab, "a.toml", provider);
    lab.ok("apply -f a.toml");
    lab.ok("limit set '*' --changes 2/d");
    let apply_keys = |count: usize| {
        let keys = (0..count).map(|number| format!("[enrolment_keys.k{number}]\nuses = 1\n"));
        write(&lab, "a.toml", String::from_iter(keys) + provider);
        lab.sh(format!("PALYRA_TOKEN={token} palyra apply -f a.toml"))
    };
    let refused = apply_keys(3);
    assert!(
        refused.has("has 3 changes*rate limit of 2/d*at most 2"),
        "{refused}"
    );
    assert!(refused.code != 0 && !refused.has("try again"), "{refused}");
    apply_keys(2).exits(0, "2 created, 1 unchanged");

    write(&lab, "a.toml", r#"access_policy.file = "C:\Users\policy.cedar""#);
    lab.run("apply -f a.toml").exits(2, "a.toml:1: *single quotes");
}

#[test]
fn secrets_are_referenced_and_never_printed() {
    let lab = new_lab();
    let toml =
        "[enrolment_keys.tills]\nuses = 3\n[notifications.ops]\nloopback = true\nurl.file = 'url.txt'\n";
    write(&lab, "a.toml", toml);
    let incomplete = lab.run("diff -f a.toml");
    incomplete.exits(14, "url.txt is missing*needed to create it");
    assert!(!incomplete.has("address"), "{incomplete}");
    lab.run("apply -f a.toml")
        .exits(2, "a.toml:5: notifications.ops: `url`: url.txt is missing");
    lab.run("apply -f a.toml").exits(2, "next: supply the secret");
    lab.run(format!(
        "notify create ops --url {} --loopback --dry-run --yes",
        hook(&lab)
    ))
    .exits(0, "would be created");
    write(&lab, "url.txt", &encodings(&format!("{}\n", hook(&lab)))[3]);
    lab.sh("mkdir taken; echo old > taken/tills.key").ok();
    lab.run("apply -f a.toml --secrets-dir taken")
        .exits(7, "nothing was changed");
    let created = lab.run("apply -f a.toml --secrets-dir out -o json");
    assert_eq!(created.json()["applied"], true, "{created}");
    assert_eq!(lab.sh("stat -c %a out/tills.key out/ops.secret").ok(), "600\n600");
    for secret in [
        lab.sh("cat out/tills.key").ok(),
        lab.sh("cat out/ops.secret").ok(),
        "hunter2".to_owned(),
    ] {
        assert!(
            !created.has(&secret) && !lab.run("export").has(&secret),
            "{created}"
        );
    }

    write(&lab, "a.toml", format!("{toml}secret.file = 'out/ops.secret'"));
    lab.run("diff -f a.toml").exits(0, "2 unchanged");
    write(&lab, "url.txt", hook(&lab) + "-new");
    let moved = lab.run("diff -f a.toml");
    moved.exits(14, "url (not shown)");
    assert!(!moved.has("hunter2"), "{moved}");
    lab.sh("rm url.txt; palyra apply -f a.toml")
        .exits(0, "keeps its value");
    (lab.run("apply -f - <<<'enrolment_keys: { more: { uses: 1 } }'")).exits(0, "shown only once: ");
}

#[test]
fn receiver_shows_its_address_and_is_resumed_after_its_token_is_revoked() {
    let lab = new_lab();
    let [first, second, nightly] = [("first", "admin"), ("second", "admin"), ("nightly", "operator")]
        .map(|(name, role)| lab.ok(format!("token create --name {name} --role {role} -o name")));
    let run = |token: &str, url: &str, verb: &str| {
        lab.sh(format!("HOOK={url} PALYRA_TOKEN={token} palyra {verb} -f a.toml"))
    };
    write(
        &lab,
        "a.toml",
        "[notifications.ops]\nloopback = true\nurl.env = 'HOOK'\n",
    );
    let (url, other) = (hook(&lab), hook(&lab).replace("127.0.0.1", "localhost"));
    run(&first, &url, "apply").exits(0, "+ address: http://127.0.0.1:");
    let moved = run(&first, &other, "diff");
    moved.exits(14, "~ address: http://127.0.0.1:* -> http://localhost:");
    assert!(!moved.has("hunter2"), "{moved}");

    // An operator cannot tell a right guess from a wrong one, and its apply does not claim success.
    let [right, wrong] = [url.clone(), format!("{url}-guess")].map(|url| run(&nightly, &url, "diff -o json"));
    right.exits(0, "not compared, because that needs the role admin");
    assert_eq!(right.json(), wrong.json());
    run(&nightly, &other, "apply").exits(3, "this needs admin");

    lab.ok("token revoke first");
    for (token, url) in [(&second, url.as_str()), (&second, ""), (&nightly, "")] {
        run(token, url, "diff").exits(14, "~ suspended (resumes)");
    }
    run(&second, "", "apply").exits(2, "needed to resume the suspended receiver");
    let resumed = run(&second, &url, "apply");
    resumed.exits(0, "1 updated");
    assert!(!resumed.has("stays paused"), "{resumed}");
    run(&second, &url, "diff").exits(0, "1 unchanged");
    // The new token owns the receiver now.
    lab.ok("token revoke second");
    run(&nightly, "", "diff").exits(14, "~ suspended (resumes)");
}
