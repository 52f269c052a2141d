//! Automation outlives its author: transfers, operators that are not people, and operators that expire.

use palyra_tests::lab::{Lab, wait_for};

use super::{Token, add_operator};
use crate::combined::Site;
use crate::receivers::Hook;

#[test]
fn removal_transfers_earlier_automation_and_stops_what_a_thief_made() {
    let mut site = Site::with_app(1, &["1"]);
    let alerts = Hook::start();
    let thief = Hook::start();
    add_operator(&site, "anna", "--role admin");
    site.ok("operator add automation --role admin --service");
    let anna = |site: &Site, line: &str| site.ok(format!("--context anna {line}"));
    anna(&site, "deployment set app --bundle app@1 --all --yes");
    anna(
        &site,
        "schedule create patch --every 1h --node n1 --capability echo",
    );
    anna(
        &site,
        &format!(
            "notify create ops --url {} --loopback --on job.failed",
            alerts.url
        ),
    );
    anna(
        &site,
        "pairing key create boxes --approve --uses 5 --file boxes.key",
    );
    let stolen_at = site.sh("date -u +%FT%T.%3NZ").ok();
    anna(
        &site,
        "schedule create backdoor --every 1h --node n1 --capability mark",
    );
    anna(
        &site,
        &format!(
            "notify create leak --url {} --loopback --on job.failed",
            thief.url
        ),
    );

    let remove = format!("operator remove anna --transfer-to automation --changed-since {stolen_at}");
    let preview = site.run(format!("{remove} --dry-run"));
    assert_eq!(site.field("operator describe anna", "status"), "active");
    for report in [preview, site.run(remove)] {
        for line in [
            "transferred*schedule patch",
            "transferred*ops",
            "transferred*app-r1",
            "transferred*boxes",
        ] {
            report.exits(0, line);
        }
        report.exits(0, "paused*backdoor");
        report.exits(0, "paused*leak");
    }
    site.run("--context anna node ls").exits(3, "");
    assert_eq!(site.field("schedule get patch", "state"), "active");
    assert_eq!(site.field("schedule get backdoor", "state"), "paused");

    // The key, the deployment and the alerts all serve a machine that comes afterwards.
    let keys = "--trusted-keys keys.toml --allow-writable-keys";
    site.lab.spawn(
        "box",
        format!("palyra node run --name box --data-dir box --ticket-file boxes.key {keys}"),
    );
    site.shows("box", "v1");
    site.sh("touch n1/broken").ok();
    site.run("node invoke n1 mark");
    wait_for("the alert", || alerts.has_received("job.failed"));
    assert!(!thief.has_received("job.failed") && !thief.has_received("anna"));
}

#[test]
fn removal_reaches_the_export_and_the_receiver_that_it_stops() {
    let lab = Lab::new(1);
    let alerts = Hook::start();
    let export = Hook::start();
    add_operator(&lab, "anna", "--role admin");
    lab.ok(format!(
        "--context anna notify create ops --url {} --loopback",
        alerts.url
    ));
    lab.ok(format!(
        "--context anna notify create siem --format journal --url {} --loopback",
        export.url
    ));
    lab.run("operator remove anna --dry-run").exits(0, "paused*siem");
    lab.ok("operator remove anna --reason stolen");
    lab.ok("token create afterwards");
    wait_for("the removal's row", || {
        export.has_received("access.operator_removed")
    });
    wait_for("the last event", || alerts.has_received("receiver.suspended"));
    lab.ok("notify test ops");
    assert!(!export.has_received("afterwards"));
    lab.ok("notify resume siem");
    wait_for("the later rows", || export.has_received("afterwards"));
}

#[test]
fn transfer_needs_an_owner_with_every_right_and_is_all_or_nothing() {
    let site = Site::with_app(1, &["1"]);
    add_operator(&site, "anna", "--role operator");
    site.ok("--context anna deployment set app --bundle app@1 --all --yes");
    site.ok("--context anna schedule create patch --every 1h --node n1 --capability echo");
    site.ok("operator add narrow --service --allow schedule,jobs=echo");
    site.run("operator remove anna --transfer-to narrow")
        .exits(7, "E3202");
    site.run("operator remove anna --transfer-to nobody")
        .exits(8, "nobody");
    site.run("operator remove anna --transfer-to admin --changed-since 2099-01-01")
        .exits(2, "future");
    site.ok("--context anna token create ci --ttl 30d");
    site.run("operator remove anna --dry-run")
        .exits(0, "tokens of anna need new ones: ci");
    site.run("operator remove anna --transfer-to ''")
        .exits(2, "empty");
    assert_eq!(site.field("schedule get patch", "owner"), "anna");

    site.ok("operator set narrow --allow schedule,jobs=echo,deploy=app --yes");
    site.run("operator transfer anna --to narrow").exits(0, "patch");
    assert_eq!(site.field("schedule get patch", "owner"), "narrow");
    assert_eq!(site.json("operator remove anna")["stopped_count"], 0);
    site.run("operator set narrow --allow deploy=app --yes")
        .exits(0, "paused*patch");
}

#[test]
fn operator_expires_after_a_warning_and_the_last_admin_cannot() {
    let lab = Lab::new(1);
    let alerts = Hook::start();
    lab.ok(format!(
        "notify create ops --url {} --loopback --on operator.expiring",
        alerts.url
    ));
    lab.run("operator set admin --expires 30d --yes")
        .exits(7, "last admin");
    add_operator(&lab, "later", "--role admin --expires 30d");
    lab.ok("--context later node ls");
    lab.run("--context later operator remove admin")
        .exits(7, "last admin");
    add_operator(&lab, "kim", "--role operator --expires 6d");
    let status = lab.repeat("cluster status", |status| status.has("kim*expire"));
    assert!(!status.has("later"), "{status}");
    wait_for("the warning", || alerts.has_received("kim"));

    let token = Token(lab.ok("--context kim token create own --ttl 30d -o name"));
    lab.ok("--context kim operator renew");
    lab.ok("operator set kim --expires 2s --yes");
    lab.until("operator describe kim", |kim| kim["status"] == "removed");
    lab.run("--context kim node ls").exits(3, "");
    token.run(&lab, "node ls").exits(3, "");
    lab.run("journal --action access.operator_removed")
        .exits(0, "kim*expired");
}

#[test]
fn thief_cannot_hide_a_record_by_handing_it_on() {
    let site = Site::new(1);
    site.ok("operator add automation --role admin --service");
    site.ok("operator add second --role admin --service");
    add_operator(&site, "mallory", "--role admin");
    site.ok("--context mallory schedule create backdoor --every 1h --node n1 --capability echo");
    site.ok("--context mallory operator transfer mallory --to automation");
    site.ok("operator transfer automation --to second");
    site.run("operator remove mallory --changed-since 10m")
        .exits(0, "paused*backdoor");
}

#[test]
fn transfer_gives_work_neither_a_machine_nor_an_approver_that_its_author_lacked() {
    let site = Site::with_app(2, &["1"]);
    site.ok("operator add automation --role admin --service");
    add_operator(&site, "leo", "--role operator");
    site.set_policy(
        r#"permit (principal in Role::"admin", action, resource);
           permit (principal, action, resource) when { resource.name == "n1" };"#,
    );
    site.ok("--context leo deployment set app --bundle app@1 --all --set greeting=leo --yes --no-wait");
    for option in ["--dry-run", "--yes"] {
        site.run(format!("operator remove leo --transfer-to automation {option}"))
            .exits(7, "E3202*leo on n2");
    }
    site.ok("policy rm --yes");

    site.ok("approval policy set --four-eyes on");
    add_operator(&site, "bob", "--role admin");
    site.ok("--context bob schedule create sums --every 1h --tool csv-sum");
    site.ok("--context bob operator transfer bob --to automation");
    let allow = format!("approval decide {} --allow --yes", site.ok("approval ls -o name"));
    site.run(format!("--context bob {allow}")).exits(3, "E0913");
    site.ok(allow);
}
