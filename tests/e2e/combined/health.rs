//! Health checks, silences and their notifications, on agents without systemd.

use palyra_tests::lab::Outcome;

use super::Site;
use crate::notify_events::Hook;

/// The exit code is in the file `code`, and the output differs in each run.
const CHECK: &str = r#"
[[check]]
name = "till"
program = "/bin/sh"
args = ["-c", "echo >>checked; echo \"<b>jam $$ | time=1\"; exit $(cat code || echo 0)"]
every = "5s"
"#;

/// Signs in to the console, and runs a script in which `page PATH` fetches a page.
fn console(site: &Site, script: &str) -> Outcome {
    site.sh(format!(
        r#"page() {{ curl -fsSk -b jar -c jar "https://127.0.0.1:{}/$1" "${{@:2}}"; }}
        page v1/auth/sign-in -d '{{"secret":"'"$(palyra session create -o name)"'"}}'
        {script}"#,
        site.port(1, 0)
    ))
}

#[test]
fn change_of_a_check_is_reported_unless_it_is_silenced() {
    let site = Site::new(2);
    let hook = Hook::start();
    hook.subscribe(&site, "ops", "");
    site.run("node silence TILL --node n2 --for 1h")
        .exits(0, "no selected node has the check till");
    site.run("node silence till --all --for 91d").exits(2, "90d");
    site.sh("echo 1 >n1/code; echo 2 >n2/code").ok();
    site.define("n2", CHECK);
    site.await_selection("fact.check.till=critical", "n2");
    site.define("n1", CHECK);
    hook.expect("node.unhealthy", "till on n1 is warning");
    let shown = site.run("node health | xargs");
    assert!(
        shown.has("n2*critical,silenced*n1*warning*<b>jam") && !shown.has("time="),
        "{shown}"
    );
    assert!(!site.run("cluster status").has("E1534"));
    let metrics = format!(
        "curl -s http://127.0.0.1:{}/metrics | grep ^palyra_node_checks",
        site.port(1, 5)
    );
    assert_eq!(
        site.sh(metrics).ok(),
        r#"palyra_node_checks{check="till",state="warning"} 1"#
    );
    site.run("node ls -l fact.check.till!=OK")
        .exits(2, "not the state of a check");

    let overview = || console(&site, "page console/ | sed 's/<[^>]*>/ /g' | tr -s ' \\n' ' '");
    let page = overview();
    assert!(
        page.has("Check till is warning on n1 in oslo") && !page.has("critical"),
        "{page}"
    );
    let page = console(
        &site,
        "page console/health | tr -d '\\n'; page console/do/unsilence -d 'check=till&node=n2'",
    );
    assert!(
        page.has("n2*silenced*n1*jam") && !page.ok().contains("<b>jam"),
        "{page}"
    );
    let id = site.json("node describe n1")["device_id"].clone();
    console(
        &site,
        &format!("page console/nodes/{id} | sed 's/<[^>]*>/ /g' | tr -s ' \\n' ' '"),
    )
    .exits(0, "responding*Check till is warning*jam");
    site.run("node unsilence till").exits(8, "E2900");
    site.run("cluster status").exits(0, "E1534*n2 (till: <b>jam");
    overview().exits(0, "till is critical on n2 in oslo*till is warning on n1");
    site.sh("echo 0 >n1/code").ok();
    hook.expect("node.healthy", "till on n1 is ok");
    hook.expect("node.unhealthy", "till on n2 is critical");
}

#[test]
fn steady_checks_write_nothing_even_across_a_restart() {
    let mut site = Site::new(1);
    site.sh("echo 2 >n1/code").ok();
    let others = "[[check]]\nbuiltin = 'memory'\nwarning = 0\ncritical = 101\n\
        [[check]]\nname = 'hangs'\nprogram = 'sleep'\nargs = ['600']\nevery = '5s'\ntimeout = '1s'\n";
    site.define("n1", &[CHECK, others].concat());
    site.await_selection(
        "fact.check.till=critical,fact.check.memory=warning,fact.check.hangs=unknown",
        "n1",
    );
    assert_ne!(site.run("node invoke n1 check:till").code, 0);
    let reports = |site: &Site| {
        site.ok("journal ls --action node.facts_changed -o jsonl")
            .matches("check.")
            .count()
    };
    let before = reports(&site);
    let shown = site.ok("node health");
    site.switch_off("n1");
    site.run("node health n1").exits(0, "critical,stale");
    site.repeat("node health --check other", |output| {
        output.has("offline and report nothing: 1")
    });
    site.sh(": >n1/checked").ok();
    site.switch_on("n1");
    palyra_tests::lab::wait_for("three runs", || {
        std::fs::read(site.path().join("n1/checked")).unwrap().len() > 2
    });
    assert_eq!((reports(&site), site.ok("node health")), (before, shown));
    site.switch_off("n1");
    site.sh("sed -i 's/^every = \"/evry = \"/' n1.toml").ok();
    site.switch_on("n1");
    site.repeat("node health", |shown| shown.has("till*unknown*evry"));
    site.ok("device revoke n1 --reason sold --yes");
    assert_eq!(site.ok("node health -o name"), "");
}

#[test]
fn offline_node_neither_fails_a_schedule_nor_hides_another_nodes_failure() {
    let mut site = Site::new(2);
    let hook = Hook::start();
    hook.subscribe(&site, "ops", "");
    site.switch_off("n2");
    site.ok("schedule create disk --every 10s --all --capability mark");
    for occurrence in 1..=4 {
        site.until(format!("rollout get disk-{occurrence}"), |now| {
            now["rollout"]["targets"]["succeeded"] == 1
        });
    }
    let schedule = site.json("schedule get disk");
    assert!(
        schedule["failures"].as_u64() >= Some(3) && schedule["state"] == "active",
        "{schedule}"
    );
    site.sh("touch n1/broken").ok();
    assert!(
        hook.expect("node.unhealthy", "disk fails on n1")
            .to_string()
            .contains("exit code 1")
    );
    site.sh("rm n1/broken").ok();
    hook.expect("node.healthy", "disk has recovered on n1");
    assert!(
        hook.events()
            .iter()
            .all(|event| event["type"] != "node.unhealthy" || !event.to_string().contains("n2"))
    );
}
