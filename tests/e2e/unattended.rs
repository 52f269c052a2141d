//! Work that waits for something: a second person, a schedule, an absent node, or a reboot. The commands come from the
//! guides. A file stands in for the kernel's boot id, so no machine reboots.

use palyra_tests::lab::{Lab, wait_for};

const AGENT: &str = "node run --capabilities capabilities.toml -l role=till";

/// The first block of code in this language after a heading of a guide.
fn from_guide(name: &str, heading: &str, language: &str) -> String {
    let guide = std::fs::read_to_string(format!("../docs/guides/{name}.md")).unwrap();
    let (_, section) = guide.split_once(heading).unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

fn write(lab: &Lab, file: &str, text: &str) {
    std::fs::write(lab.path().join(file), text).unwrap();
}

/// Starts a cluster with these agents. Their capability `reboot` only leaves the file `going-down`.
fn fleet(names: &[&str]) -> Lab {
    let mut lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    let reboot = from_guide("jobs", "## Reboot the machine", "toml");
    let reboot = reboot
        .replace("/usr/bin/systemctl", "/bin/sh")
        .replace(r#"["reboot"]"#, r#"["-c", ": > going-down"]"#);
    assert!(
        !reboot.contains("systemctl") && reboot.contains("going-down"),
        "{reboot}"
    );
    let update = "[[capability]]\nname = 'app.update'\nprogram = '/bin/echo'\neffect = 'once'\n";
    write(&lab, "capabilities.toml", &(reboot + update));
    for name in names {
        lab.pair(name, AGENT);
        lab.await_job_on(name);
    }
    lab
}

#[test]
fn large_rollout_waits_for_a_second_person() {
    let lab = fleet(&["till-1", "till-2"]);
    lab.ok("operator add bob --role operator --out bob.json");
    lab.ok("context add bob --credential bob.json");
    lab.sh(from_guide("rollouts", "## Require a second person", "sh"))
        .ok();
    assert_eq!(lab.json("approval policy show")["rollouts_above"], 1);
    let waiting = lab.until("approval ls --subject rollout", |now| {
        now["items"][0]["rollout"] == "update-43"
    });
    let id = waiting["items"][0]["id"].as_str().unwrap();
    let shown = lab.run(format!("approval describe {id}"));
    for line in [
        "capability*app.update",
        "targets*2, listed by",
        "selector*role=till",
        "input*4.3",
    ] {
        shown.exits(0, line);
    }
    lab.run("rollout results update-43").exits(0, "till-1");
    assert_eq!(
        lab.json("rollout start app.update --all --dry-run")["needs_approval"],
        true
    );
    lab.run(format!("approval decide {id} --allow --yes"))
        .exits(3, "E2070");
    lab.ok(format!("--context bob approval decide {id} --allow --yes"));
    lab.ok("rollout get update-43 --wait");
    lab.run("schedule create often --every 1h --all --capability echo")
        .exits(0, "warning*second person");
    lab.ok("approval policy set --rollouts-above OFF");
    lab.ok("node invoke --all echo");
}

#[test]
fn schedule_starts_a_rollout_at_each_occurrence() {
    let mut lab = fleet(&["till-1", "van"]);
    lab.sh(from_guide("schedules", "## Run on many nodes", "sh")).ok();
    let ran = lab.until("schedule get nightly", |now| {
        now["slots"][0]["outcome"] == "succeeded"
    });
    assert_eq!(
        (&ran["slots"][0]["rollout"], &ran["rollout"]["waves"][1]),
        (&"nightly-1".into(), &"10%".into())
    );
    lab.run("schedule describe nightly")
        .exits(0, "succeeded*nightly-1");
    for (options, error) in [
        ("--node van --capability echo --waves 1", "no effect with --node"),
        ("--all --capability absent", "no selected node offers absent"),
        (
            "--all --capability echo --waves 1 --soak 2h",
            "would end after 1h",
        ),
        (
            "--all --capability echo --window 22:00-23:00",
            "before the window",
        ),
    ] {
        lab.run(format!("schedule create bad --every 1h {options}"))
            .exits(2, error);
    }
    lab.stop("van");
    // A job that is sent into the dead session would be in progress until its timeout.
    lab.until("node get van", |now| now["status"] != "online");
    lab.ok("schedule create ping --every 10s --all --capability echo");
    let ping = lab.until("schedule get ping", |now| now["started"].as_u64() >= Some(2));
    assert_eq!(
        (&ping["skipped"], &ping["slots"][0]["outcome"]),
        (&0.into(), &"failed".into())
    );
    assert_eq!(
        ping["slots"][0]["reason"],
        "only offline or cordoned nodes missed it"
    );
}

#[test]
fn job_waits_for_an_offline_node() {
    let mut lab = fleet(&["van-7"]);
    lab.stop("van-7");
    lab.until("node get van-7", |now| now["status"] != "online");
    lab.sh(from_guide("jobs", "## Wait for an offline node", "sh"))
        .ok();
    let id = lab.json("job ls --state queued")["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    lab.run("node invoke van-7 echo --deliver-within 1s")
        .exits(7, "never sent");
    lab.run("node invoke van-7 echo --until 31d")
        .exits(2, "31d is too long");
    lab.ok("schedule create ping --cron @yearly --node van-7 --capability echo --until 1h");
    assert_eq!(lab.json("schedule get ping")["deliver_within_ms"], 3_600_000);
    lab.spawn("van-7", format!("palyra {AGENT} --data-dir van-7"));
    lab.run(format!("job get {id} --wait"))
        .exits(0, "time limits*7d to deliver, then 10m to run");
}

#[test]
fn node_that_returns_from_a_reboot_succeeds() {
    let mut lab = fleet(&["till-1"]);
    let boot = |lab: &mut Lab, boot_id: &str| {
        lab.stop("till-1");
        write(lab, "boot-id", boot_id);
        lab.spawn(
            "till-1",
            format!("env PALYRA_BOOT_ID_FILE=\"$PWD/boot-id\" palyra {AGENT} --data-dir till-1"),
        );
        lab.await_job_on("till-1");
    };
    let await_program = |lab: &Lab| {
        wait_for("the program", || {
            std::fs::remove_file(lab.path().join("till-1/going-down")).is_ok()
        });
    };
    boot(&mut lab, "first");
    lab.run("node describe till-1").exits(0, "reboots the machine");
    let id = lab.field("node invoke till-1 reboot --no-wait", "id");
    await_program(&lab);
    boot(&mut lab, "first");
    lab.run(format!("job wait {id}")).exits(1, "not_rebooted");
    lab.ok("rollout start reboot --all --name reboots --yes --no-wait");
    await_program(&lab);
    boot(&mut lab, "second");
    lab.run("rollout get reboots --wait").exits(0, "rebooted");
}
