//! A machine ends as the last command asked.

use palyra_tests::lab::wait_for;

use super::Site;

#[test]
fn node_that_was_offline_ends_with_the_last_change() {
    let mut site = Site::new(2);
    site.push("1");
    site.push("2");
    site.ok("bundle install app@1 --all --yes");
    site.await_selection("bundle.app=1", "n1 n2");
    site.switch_off("n2");
    for version in 1..=4 {
        let start =
            format!("rollout start mark --all --input {version} --per-label site=1 --name v{version}");
        let started = site.run(format!("{start} --yes --no-wait"));
        assert_eq!(
            started.has("the open rollout v1 runs mark with another input"),
            version > 1,
            "{started}"
        );
        site.sh(format!("echo {version} >v{version}")).ok();
        site.lab.spawn(
            &format!("copy-{version}"),
            format!("palyra node cp -l site=oslo v{version} :conf"),
        );
        wait_for("the copy to n1", || {
            site.sh(format!("cmp v{version} n1-files/conf")).code == 0
        });
    }
    site.ok("bundle install app@2 --all --name two --yes --no-wait");
    site.await_selection("bundle.app=2", "n1");
    site.run("bundle rollback app -l bundle.app=2 --yes").exits(
        0,
        "the open rollout two*can still run on 1 other node*rollout cancel two",
    );
    site.switch_on("n2");
    site.repeat("rollout ls --state running -o name", |open| open.ok().is_empty());
    assert_eq!(
        [site.runs("n2"), site.sh("cat n2-files/conf").ok()],
        ["1 2 3 4", "4"]
    );
}

#[test]
fn single_copy_supersedes_only_the_rollouts_that_write_its_file() {
    let site = Site::new(2);
    site.sh("mkdir n{1,2}-files/sub; echo old >a; echo new >b; palyra node cordon n2")
        .ok();
    site.run("node cp --all a :conf").exits(12, "1 skipped");
    site.run("node cp --all a :sub").exits(12, "1 skipped");
    site.sh("palyra node uncordon n2; palyra node cp b n2:conf; palyra node cp b n2:sub")
        .ok();
    site.run("rollout retry file.put-1").exits(7, "E2007");
    site.ok("rollout retry file.put-2");
    assert_eq!(
        site.sh("cd n2-files; cat conf sub/a sub/b | xargs").ok(),
        "new old new"
    );
}

#[test]
fn paused_rollout_neither_blocks_nor_undoes_a_newer_one() {
    let site = Site::new(2);
    site.sh("touch n1/broken").ok();
    site.run("rollout start mark --all --input 1 --waves 1,100% --name old --yes")
        .exits(7, "old is paused");
    site.sh("rm n1/broken").ok();
    site.run("node invoke n2 mark --input 0")
        .exits(0, "warning: the open rollout old will run mark*after this job");
    site.run("rollout start mark --all --input 2 --yes")
        .exits(0, "the open rollout old*will skip 1 selected node");
    site.run("rollout retry old").exits(7, "E2007");
    site.run("rollout results old")
        .exits(0, "a newer change has reached the node");
    assert_eq!([site.runs("n1"), site.runs("n2")], ["1 2", "0 2"]);
}

#[test]
fn no_command_downgrades_a_node_without_saying_so() {
    let mut site = Site::new(2);
    for version in ["1", "2", "3"] {
        site.push(version);
    }
    site.ok("node cordon n2");
    site.run("bundle install app@1 --all --name first --yes")
        .exits(12, "1 skipped");
    site.ok("node uncordon n2");
    for version in ["1", "2"] {
        let input = site.json(format!("bundle get app@{version}"))["bundle"]["install_input"].to_string();
        site.ok(format!("node invoke n2 bundle.install --input '{input}'"));
    }
    site.await_selection("bundle.app>1", "n2");
    site.run("rollout retry first").exits(7, "E2007");

    site.ok("bundle install app@3 --node n1 --yes");
    site.await_selection("bundle.app>=2", "n1 n2");
    let rollback = site.run("bundle rollback app --all --yes --strict");
    for words in [
        "1 node will go back from 2 (the application's data stay as they are now): n2",
        "1 node will go back from 3 (the application's data stay as they are now): n1",
        "started nothing",
    ] {
        rollback.exits(2, words);
    }
    site.run(
        r#"schedule create back --cron @yearly --all --capability bundle.rollback --input '{"name":"app"}'"#,
    )
    .exits(
        0,
        "1 node will go back from 3 (the application's data stay as they are now): n1",
    );
    site.run("bundle install app@1 --node n2 --yes")
        .exits(0, "will go back from 2 to app@1");

    site.switch_off("n2");
    site.ok("rollout start mark -l site=oslo --follow-selector --name follow --yes --no-wait");
    site.until("rollout get follow", |now| {
        now["rollout"]["targets"]["total"] == 2
    });
    site.ok("node label n2 site=production");
    site.switch_on("n2");
    site.repeat("rollout results follow", |results| {
        results.has("no longer matches the selector")
    });
    assert_eq!(site.runs("n2"), "");
}

#[test]
fn single_jobs_that_waited_for_a_node_run_in_order() {
    let mut site = Site::new(1);
    site.push("1");
    site.push("2");
    let install = ["1", "2"].map(|version| {
        let input = site.json(format!("bundle get app@{version}"))["bundle"]["install_input"].to_string();
        format!("bundle.install --input '{input}'")
    });
    site.switch_off("n1");
    site.sh("head -c 4M /dev/zero >old; echo new >new").ok();
    let jobs = [
        r#"file.put --file file=old --input '{"path":"conf"}'"#,
        r#"file.put --file file=new --input '{"path":"conf"}'"#,
        &install[0],
        &install[1],
        r#"bundle.rollback --input '{"name":"app"}'"#,
    ];
    let ids = jobs.map(|job| site.field(format!("node invoke n1 {job} --until 1h --no-wait"), "id"));
    site.switch_on("n1");
    for id in ids {
        site.ok(format!("job get {id} --wait"));
    }
    site.sh("cmp new n1-files/conf").ok();
    site.await_selection("bundle.app=1", "n1");

    site.ok(format!("node invoke n1 {}", install[1]));
    site.await_selection("bundle.app=2", "n1");
    site.run(format!("node invoke n1 {}", install[0]))
        .exits(0, "warning*go back from 2 to 1");
}

#[test]
fn retry_does_not_undo_the_job_of_a_schedule_or_task() {
    let site = Site::new(2);
    site.push("1");
    site.push("2");
    site.ok("bundle install app@1 --all --yes");
    site.await_selection("bundle.app=1", "n1 n2");
    site.ok("node cordon -l site=oslo");
    site.run("bundle install app@2 --all --name old --yes")
        .exits(12, "2 skipped");
    site.ok("node uncordon -l site=oslo");
    let input = r#"{"name":"app"}"#;
    site.ok(format!(
        "schedule create s --cron @yearly --node n1 --capability bundle.remove --input '{input}'"
    ));
    site.ok("schedule run s");
    site.ok("provider set trial --url test --model echo");
    site.ok(format!(
        "task start '/call n2_bundle_remove {input}' --model echo --capability n2:bundle.remove"
    ));
    site.until("rollout get old", |now| {
        now["rollout"]["targets"]["retriable"] == 0
    });
    site.run("rollout retry old").exits(7, "E2007");
}

#[test]
fn schedule_does_not_downgrade_its_node_and_the_api_warns_of_a_downgrade() {
    let site = Site::new(1);
    site.push("1");
    site.push("2");
    let input = site.json("bundle get app@1")["bundle"]["install_input"].to_string();
    site.ok(format!(
        "schedule create s --cron @yearly --node n1 --capability bundle.install --input '{input}'"
    ));
    for version in ["1", "2"] {
        site.ok(format!("bundle install app@{version} --all --yes"));
    }
    site.await_selection("bundle.app=2", "n1");
    site.run("schedule get s").exits(0, "problem*has version 2");
    site.run("schedule run s");
    site.repeat("schedule get s", |output| {
        output.has("its node has a newer version")
    });

    let token = site.ok("token create t --role admin -o name");
    let spec = format!(r#"{{"capability":"bundle.install","input":{input},"selector":"stie!=brno"}}"#);
    let url = format!("https://127.0.0.1:{}/v1/rollouts", site.port(1, 0));
    site.sh(format!(
        r#"curl -sk -H 'Authorization: Bearer {token}' --json '{{"spec":{spec}}}' {url}"#
    ))
    .exits(0, "warnings*from 2*no node has stie=brno");

    let input = site.json("bundle get app@2")["bundle"]["install_input"].to_string();
    site.ok(format!(
        "schedule create r --cron @yearly --all --capability bundle.install --input '{input}'"
    ));
    let url = url.replace("rollouts", "bundles/app/2");
    site.sh(format!(
        "curl -fsk -H 'Authorization: Bearer {token}' -X DELETE {url}"
    ))
    .ok();
    assert_eq!(site.field("schedule get r", "state"), "blocked");
}

#[test]
fn unit_ends_as_the_last_command_asked_and_other_units_are_left_alone() {
    let mut site = Site::new(1);
    // The stop is the slowest, so without an order it would finish last.
    for (verb, delay) in [("stop", 1), ("restart", 0)] {
        let program =
            format!("program = '/bin/sh'\nargs = ['-c', 'sleep {delay}; echo {verb}-$0 >>runs', '{{unit}}']");
        let rest = "effect = 'once'\nparams.unit.pattern = '[a-z.]+'";
        site.define(
            "n1",
            &format!("[[capability]]\nname = 'service.{verb}'\n{program}\n{rest}\n"),
        );
    }
    site.switch_off("n1");
    let start = |rest: &str| site.run(format!("rollout start --all --yes --no-wait service.{rest}"));
    start("restart --set unit=cups --name cups").ok();
    site.retry("rollout pause cups");
    start("stop --set unit=till.service").ok();
    start("restart --set unit=till --name last").exits(0, "also changes till");
    site.switch_on("n1");
    site.ok("rollout get last --wait");
    site.ok("rollout resume cups");
    assert_eq!(site.runs("n1"), "stop-till.service restart-till restart-cups");
}
