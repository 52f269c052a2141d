//! The rule for all verbs that change a setting: a dry run writes nothing, and a second identical call changes nothing.

use palyra_tests::lab::Lab;
use palyra_tests::released::V0_2;
use palyra_tests::skip;

const SECRET: &str = "secret set api --host api.test --header 'X-Key: {}' --tool shell -f one";
const PROVIDER: &str = "provider set trial --url test --model echo";
const BUDGET: &str = "budget set all --tokens 50M --per month";

/// One command for each setting, in an order in which each is valid.
const SETTINGS: [&str; 20] = [
    SECRET,
    "secret set api --version 1 -f two",
    PROVIDER,
    "project set support --member admin",
    BUDGET,
    "budget set all --tokens 60M",
    "limit set admin --jobs 100/s",
    "approval policy set --wait-for 30m",
    "device policy --recovery 3d",
    "journal retention set --max-age 800d",
    "blob quota --bytes 3GiB",
    "memory model echo",
    "schedule create nightly --replace --cron @yearly --task hello --model echo",
    "policy set -f policy.cedar --yes",
    "egress policy set -f egress.toml --yes",
    "egress allow https://other.test --yes",
    "worker policy set -f worker.toml --yes",
    "cluster set r1 --az a",
    "config set time_zone UTC",
    "operator set ann --team north",
];

/// The number of the admin's journal rows, or for `config` the CLI's own settings.
fn recorded(lab: &Lab, command: &str) -> String {
    match command.starts_with("config") {
        true => lab.ok("config ls"),
        false => lab.json("journal tail --actor admin --count")["total"].to_string(),
    }
}

#[test]
fn every_setting_has_a_dry_run_and_setting_it_twice_changes_nothing() {
    let lab = Lab::new(1);
    lab.await_feature_level();
    lab.sh(r#"echo first > one; echo second > two
        echo 'permit(principal, action, resource);' > policy.cedar
        echo 'hosts = ["api.test"]' > egress.toml
        palyra worker run --config "$REPO/cluster/example/worker.toml" --digests -o toml > worker.toml"#)
        .ok();
    lab.ok("operator add ann --role operator --out ann.json; palyra context add ann --credential ann.json");
    for command in SETTINGS {
        let before = recorded(&lab, command);
        assert!(
            !lab.ok(format!("{command} --dry-run")).contains("unchanged"),
            "{command}"
        );
        assert_eq!(recorded(&lab, command), before, "{command} --dry-run");
        assert!(lab.json(command)["unchanged"] != true, "{command}");
        let after = recorded(&lab, command);
        assert_ne!(after, before, "{command}");
        lab.run(format!("{command} --dry-run")).exits(0, "unchanged");
        let again = format!("{} --yes", command.trim_end_matches(" --yes"));
        assert_eq!(lab.json(again)["unchanged"], true, "{command}");
        assert_eq!(recorded(&lab, command), after, "{command}");
    }

    // A dry run fails as the command does, and needs the same role.
    lab.run(format!("{SECRET} --dry-run")).exits(11, "version 2");
    lab.run(SECRET).exits(11, "version 2");
    lab.run("budget set all --project none --dry-run")
        .exits(8, "none");
    lab.run("budget set all --reset --dry-run")
        .exits(0, "budget.set all*reset=true");
    lab.ok("operator set ann --all-teams");
    lab.run("secret set api -f two --dry-run --context ann")
        .exits(3, "E0206");

    // A retry is reported as a duplicate, and not as unchanged.
    let key = palyra_client::new_ulid();
    let retried = [0, 1].map(|_| lab.json(format!("secret set api --version 2 -f one --request-id {key}")));
    assert_eq!(
        [&retried[1]["duplicate"], &retried[1]["unchanged"]],
        [&true.into(), &serde_json::Value::Null]
    );

    for command in [
        "schedule rm nightly",
        "budget rm all",
        "project rm support",
        "provider rm trial",
        "limit rm admin",
    ] {
        lab.ok(format!("{command} --yes"));
    }
    // Each verb has a manual page, so a new one cannot be left out.
    lab.ok("man --dir man");
    for search in ["'.-yes' *-set.1 *-rm.1 *-remove.1", "'dry.-run' *-set.1"] {
        assert_eq!(lab.sh(format!("cd man; grep -L {search} 2>&1 || true")).ok(), "");
    }
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn dry_run_changes_nothing_on_a_released_replica() {
    let old = match V0_2.programs() {
        Ok(dir) => dir,
        Err(why) => return skip(&why),
    };
    let (mut lab, old) = (Lab::new(1), old.display());
    let (port, home) = (lab.port(2, 0), "PALYRA_HOME=$PWD/old-home");
    lab.sh(format!(
        "echo first > one; {home} {old}/palyra cluster init --data-dir old --base-port {port}"
    ))
    .ok();
    lab.serve("old", format!("{old}/palyrad run --config old/palyrad.toml"));
    let run = |command: &str| lab.sh(format!("{home} palyra {command}"));
    palyra_tests::lab::wait_for("feature level 4", || {
        run("provider ls").code == 0 && run(PROVIDER).code == 0
    });
    let rows = run("journal tail --actor admin -o jsonl").ok();
    for command in [
        SECRET,
        BUDGET,
        "provider set other --url test --model m",
        "device policy --recovery 3d",
    ] {
        run(&format!("{command} --dry-run")).exits(5, "nothing was changed");
    }
    assert_eq!(run("journal tail --actor admin -o jsonl").ok(), rows);
    run(BUDGET).ok();
}
