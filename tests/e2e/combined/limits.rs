//! Safety limits count machines and evidence, and a selector never widens in silence.

use super::Site;

#[test]
fn only_resume_accepts_a_failed_canary_or_a_missing_node() {
    let mut site = Site::new(3);
    site.sh("touch n{1,2,3}/broken; palyra node cordon n1").ok();
    site.run("rollout start wipe --all --waves 1,100% --name canary --yes")
        .exits(7, "1 failed*1 skipped");
    site.run("rollout retry canary").exits(7, "canary is paused");
    assert_eq!(site.runs("n3"), "");
    site.run("rollout resume canary")
        .exits(12, "resuming will accept 1 failure and start wave 2");
    site.sh("rm n?/broken n?/runs; palyra node uncordon n1").ok();

    let limits = "--per-label site=1 --max-failures 5 --soak 1m --silence-timeout 1s";
    site.ok(format!(
        "rollout start mark --all {limits} --name site --yes --no-wait"
    ));
    site.until("rollout get site", |now| {
        now["rollout"]["targets"]["succeeded"] == 1
    });
    site.run(format!("rollout start wipe --all {limits} --dry-run"))
        .exits(0, "the open rollout site has yet to finish on 2 selected nodes");
    site.switch_off("n1");
    site.run("rollout get site --wait")
        .exits(7, "1 node is missing since the job");
    site.run(format!("rollout start mark --all {limits} --yes --strict"))
        .exits(2, "the open rollout site has lost 1 selected node");
    assert_eq!(site.runs("n2") + &site.runs("n3"), "");
    site.switch_on("n1");
    site.until("rollout get site", |now| {
        now["rollout"]["targets"]["pending"].as_u64() < Some(2)
    });
}

#[test]
fn only_a_node_that_ran_the_change_fills_a_wave() {
    let mut site = Site::new(3);
    site.push("1");
    site.run("bundle install app@1 --node n1 --check app.greet --yes")
        .exits(0, "1 of 1 succeeded");
    site.await_selection("bundle.app=1.0.0", "n1");
    site.sh("touch n2/broken").ok();
    site.run("bundle install app@1 --all --waves 1,100% --check mark --yes")
        .exits(7, "1 pending");
    site.run("bundle install app@1 --all --waves 1,100% --check mark --yes --strict")
        .exits(2, "makes the same change, and has failed on 1 selected node");
    site.await_selection("!bundle.app", "n3");

    site.ok("rollout start wipe --node n1 n3 --waves 1,100% --soak 1m --name lost --yes --no-wait");
    site.until("rollout get lost", |now| {
        now["rollout"]["targets"]["succeeded"] == 1
    });
    site.switch_off("n1");
    site.run("rollout start wipe --all --waves 70%,100% --dry-run")
        .exits(
            0,
            "the first wave of 3 covers the 2 nodes that the rollout can change now",
        );
    site.ok("device revoke n1 --reason lost --yes");
    site.run("rollout get lost --wait").exits(7, "1 failed*1 pending");
}

#[test]
fn selector_that_would_widen_is_refused_or_warned_of() {
    let site = Site::new(2);
    site.sh("palyra node label n1 shelves=9; palyra node label n2 site=brno shelves=10")
        .ok();
    for selector in ["site!=brno role=till", "site!=brno and role=till", "site!==brno"] {
        site.run(format!("node invoke -l '{selector}' mark"))
            .exits(2, "contains another condition");
    }
    for selector in [
        "stie!=brno",
        "site!=br*",
        "site!=\"brno\"",
        "name!=n1",
        "fact.arch!=amd64",
        "!stie",
    ] {
        let warning = "warning*excluding it changes nothing";
        site.run(format!("node invoke -l '{selector}' mark --strict"))
            .exits(2, warning);
        site.run(format!("rollout start mark -l '{selector}' --dry-run"))
            .exits(0, warning);
    }
    assert_eq!(site.runs("n1") + &site.runs("n2"), "");
    site.run("node cordon -l stie!=brno --dry-run")
        .exits(0, "warning: no node has stie=brno");
    site.run("schedule create s --cron @yearly -l stie!=brno --capability mark")
        .exits(0, "no node has stie=brno");
    site.run("node invoke -l site!=brno mark --strict")
        .exits(0, "1 returned");
    let arguments = r#"{"name":"start_rollout","arguments":{"capability":"mark","selector":"stie!=brno"}}"#;
    site.run(format!(
        r#"mcp <<<'{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{arguments}}}'"#
    ))
    .exits(0, "warnings*no node has stie=brno");
    site.ok("node label n1 load=0.25 kernel=6.1.0-18");
    site.run("rollout start mark -l 'kernel<6.1' --dry-run")
        .exits(0, "pre-release, so kernel=6.1.0-18 is below 6.1");
    site.run("rollout start mark -l 'load>0.3' --dry-run")
        .exits(0, "load=0.25 counts as a version, and so as above 0.3");
    site.await_selection(
        "shelves>9,fact.cpus>=1,fact.memory>64MiB,fact.agent_version>0.3",
        "n2",
    );
}

#[test]
fn schedule_and_apply_give_the_warnings_of_the_preview() {
    let site = Site::new(3);
    let pace = "--waves 1,100% --max-failures 1 --soak 1s";
    let created = site.run(format!(
        "schedule create p --cron @yearly --all --capability mark {pace}"
    ));
    site.sh("palyra export >all.toml; palyra schedule rm p --yes")
        .ok();
    let planned = site.run("apply -f all.toml --set s --dry-run");
    for warning in ["all of the first wave can fail", "to notice a lost node"] {
        created.exits(0, warning);
        planned.exits(0, warning);
    }
    site.ok("node invoke n1 mark");
    let only_ann = r#"text = 'permit (principal == Operator::"ann", action, resource);'"#;
    std::fs::write(
        site.path().join("policy.toml"),
        format!("[access_policy]\n{only_ann}"),
    )
    .unwrap();
    site.run("apply -f policy.toml --set p")
        .exits(0, "would have denied");
    site.run("apply -f all.toml --set s")
        .exits(0, "will be blocked*the access policy denies it");
}

#[test]
fn node_that_a_schedule_has_lost_keeps_its_place_at_the_next_occurrence() {
    let mut site = Site::new(2);
    let limits = "--per-label site=1 --max-failures 5 --deadline 20s";
    site.ok(format!(
        "schedule create rb --cron @yearly --all --capability reboot {limits}"
    ));
    site.ok("schedule run rb");
    palyra_tests::lab::wait_for("the reboot", || !site.runs("n1").is_empty());
    site.switch_off("n1");
    site.ok("rollout cancel rb-1");
    site.until("rollout get rb-1", |now| now["rollout"]["state"] == "cancelled");
    site.ok("schedule run rb");
    site.repeat("rollout get rb-2", |now| {
        now.has("1 node is missing since the job")
    });
    assert_eq!(site.runs("n2"), "");
}

#[test]
fn schedule_starts_with_the_node_that_its_last_occurrence_left_out() {
    let site = Site::new(2);
    // The first failure pauses each rollout until it expires.
    site.sh("touch n{1,2}/broken").ok();
    let limits = "--max-in-flight 1 --max-failures 0 --until 10s";
    site.ok(format!(
        "schedule create s --cron @yearly --all --capability mark --input 1 {limits}"
    ));
    site.ok("schedule run s");
    site.until("rollout get s-1", |now| now["rollout"]["state"] == "failed");
    site.ok("schedule run s");
    site.until("rollout get s-2", |now| now["rollout"]["targets"]["failed"] == 1);
    assert_eq!([site.runs("n1"), site.runs("n2")], ["1", "1"]);
}

#[test]
fn schedule_warns_if_its_window_closes_during_a_soak() {
    let pace = "--window 22:00-23:00 --waves 1,100% --soak 2h";
    Site::new(1)
        .run(format!(
            "schedule create s --cron '0 22 * * *' --all --capability mark {pace}"
        ))
        .exits(0, "the last wave cannot start");
}

#[test]
fn machine_without_updates_does_not_fill_a_wave() {
    let site = Site::new(3);
    site.sh(r#"echo '{"upgraded":0,"packages":{}}' >n1/result"#).ok();
    let entry =
        "[[capability]]\nname = 'packages.upgrade'\nprogram = 'cat'\nargs = ['result']\neffect = 'once'\n";
    ["n1", "n2", "n3"]
        .into_iter()
        .for_each(|name| site.define(name, entry));
    let done = site.run("rollout start packages.upgrade --all --waves 1,100% --yes");
    assert!(done.has("paused*1 failed, 1 pending"), "{done}");
}
