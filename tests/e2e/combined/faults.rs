//! No remote command costs a machine, and a fault in an optional part disables only that part.

use super::Site;
use crate::bundle_kit::alter;

#[test]
fn agent_connects_without_a_faulty_part_and_is_not_stopped_for_one() {
    let mut site = Site::new(1);
    site.sh("cp n1.toml good.toml; echo 'timeuot = \"5s\"' >>n1.toml; rm n1.ticket")
        .ok();
    site.run("node invoke n1 reboot")
        .exits(6, "nothing was stopped*timeuot");
    assert_eq!(site.runs("n1"), "");

    site.switch_off("n1");
    site.switch_on("n1");
    site.retry("node invoke n1 mark");
    site.await_selection("fact.unavailable", "n1");
    site.run("node describe n1")
        .exits(0, "unavailable*n1.toml*timeuot");
    site.run("doctor").exits(14, "E1533*n1");

    // `start` shows a person the fault, but the script for machines without systemd must bring the agent up.
    site.switch_off("n1");
    let start = "palyra node start --data-dir n1 --capabilities n1.toml";
    site.sh(start).exits(2, "timeuot");
    site.sh(format!("PALYRA_AT_BOOT=1 {start}")).ok();
    site.ok("node stop --data-dir n1");
    site.sh(r"cp good.toml n1.toml; rmdir n1-files; printf '\377\300\0' >n1.ticket")
        .ok();
    site.switch_on("n1");
    site.retry("node invoke n1 mark");
    site.repeat("node describe n1", |node| node.has("unavailable*file.put"));
    site.sh("mkdir n1-files").ok();
    site.retry("node cp good.toml n1:");
    site.await_selection("fact.unavailable", "");
}

#[test]
fn directory_that_takes_no_copy_is_reported() {
    let site = Site::new(1);
    site.sh(r#"sed -i "s|echo rebooted|sh $PWD/n1-files/script|" n1.toml; palyra node reload n1"#)
        .ok();
    site.repeat("node describe n1", |node| {
        node.has("unavailable*file.put: reboot may load code")
    });
}

#[test]
fn schedule_installs_a_bundle_after_a_new_signature_and_a_damaged_one_is_reported() {
    let mut site = Site::new(1);
    let file = site.author.hello("app", "1");
    site.ok(format!("bundle push {file}"));
    let input = site.json("bundle get app")["bundle"]["install_input"].to_string();
    site.ok(format!(
        "schedule create s --cron @yearly -l site=oslo --capability bundle.install --input '{input}'"
    ));
    crate::bundle_kit::Author::new().sign(&file);
    site.ok(format!("bundle push {file}"));
    site.ok("schedule run s");
    site.await_selection("bundle.app=1", "n1");

    site.sh("cp keys.toml good.toml; echo junk >>keys.toml").ok();
    site.run("node invoke n1 reboot")
        .exits(6, "nothing was stopped*the bundle app*N1249");
    site.sh("mv good.toml keys.toml").ok();

    site.switch_off("n1");
    alter(
        site.path().join("n1/bundles/app/1_1/greet").to_str().unwrap(),
        "echo",
    );
    site.switch_on("n1");
    site.repeat("node describe n1", |node| {
        node.has("unavailable*app*greet differs")
    });
}

#[test]
fn restore_names_what_it_halts_and_doubts_only_earlier_machines() {
    let mut site = Site::new(1);
    site.ok("rollout start wipe -l site=oslo --follow-selector --name follow --yes --no-wait");
    site.until("rollout get follow", |now| {
        now["rollout"]["targets"]["succeeded"] == 1
    });
    site.ok("pairing key create shops --uses 2 --file shops.key");
    site.lab.spawn(
        "waits",
        "palyra node run --data-dir waits --name waits --ticket-file shops.key",
    );
    site.repeat("pairing ls", |requests| requests.has("waits"));
    site.lab.restore_from_backup();
    let report = site.run("backup restore one.backup --kek kek.key --dry-run");
    report.exits(0, "enrolment keys are suspended (shops)");
    report.exits(0, "rollouts are paused (follow)");
    site.retry("rollout resume follow --no-wait");
    site.run("pairing approve waits --yes").exits(7, "E2104");

    site.lab.pair("later", &super::agent("n1"));
    site.until("rollout get follow", |now| {
        let targets = &now["rollout"]["targets"];
        targets["succeeded"] == 2 || targets["unknown"] == 1
    });
    assert_ne!(site.runs("later"), "");
}
