//! The rights of the operator who starts work are checked, and the journal says who ran what on which machine.

use super::Site;

const ONLY_ANN: &str = r#"permit (principal == Operator::"ann", action, resource);"#;

fn add(site: &Site, name: &str, role: &str) {
    site.ok(format!("operator add {name} --role {role} --out {name}.json"));
    site.ok(format!("context add {name} --credential {name}.json"));
}

#[test]
fn journal_search_and_policy_dry_run_find_the_machines_of_a_rollout() {
    let site = Site::new(2);
    add(&site, "ann", "operator");
    site.ok("--context ann rollout start wipe --node n1 --name clean --yes");
    site.run("journal --subject n1 -o jsonl")
        .exits(0, "rollout.targets*\"n1\"*\"succeeded\"");
    assert!(!site.run("journal --subject n2 -o jsonl").has("rollout.targets"));
    site.repeat("search zeppelin", |found| found.has("rollout.targets"));
    let admins = r#"permit (principal in Role::"admin", action, resource);"#;
    site.run(format!("policy set -f - --dry-run <<<'{admins}'"))
        .exits(0, "ann*wipe*n1");
    let never = r#"permit (principal, action == Action::"invoke", resource) when { context.targets != 1 };"#;
    site.run(format!("policy set -f - --dry-run <<<'{never}'"))
        .exits(0, "ann*wipe*n1");
    site.set_policy(admins);
    site.run("--context ann rollout start wipe --node n2 --yes")
        .exits(12, "the access policy");
    site.run("journal --subject n2 -o jsonl")
        .exits(0, "access.denied");
    site.run("--context ann schedule create r --cron @yearly -l site=oslo --capability wipe")
        .exits(0, "the access policy denies it");
    assert_eq!(site.field("schedule get r", "state"), "blocked");
    site.push("1.2");
    site.ok("bundle install app --all --yes");
    site.run("journal --action rollout.started -o jsonl")
        .exits(0, "app@1.2");
}

#[test]
fn admin_continues_a_rollout_only_with_their_own_rights_and_approval() {
    let site = Site::new(2);
    add(&site, "ann", "operator");
    site.set_policy(ONLY_ANN);
    site.sh("touch n1/broken").ok();
    site.run("--context ann rollout start mark --all --waves 1,100% --name u --yes")
        .exits(7, "paused");
    site.run("rollout retry u").exits(3, "E0220");
    site.run("rollout resume u").exits(3, "E0220");
    site.sh("palyra rollout cancel u; rm n1/broken").ok();
    site.ok("--context ann rollout start mark -l later --follow-selector --name f --yes --no-wait");
    site.retry("rollout pause f");
    site.run("rollout resume f").exits(3, "E0220");

    let rules = format!(r#"{ONLY_ANN} permit (principal in Role::"admin", action, resource);"#);
    site.set_policy(&format!(
        r#"{rules} forbid (principal == Operator::"ann", action, resource) when {{ resource.name == "n2" }};"#
    ));
    site.ok("approval policy set --rollouts-above 1");
    site.ok("--context ann rollout start wipe --all --name w --yes --no-wait");
    let waiting = site.until("rollout get w", |now| {
        now["rollout"]["state"] == "awaiting_approval"
    });
    site.ok(format!(
        "approval decide {} --allow",
        waiting["rollout"]["approval_id"]
    ));
    site.run("rollout get w --wait").exits(12, "1 skipped");
    site.run("rollout retry w")
        .exits(7, "E2071*would make you the owner");
    assert_eq!(site.runs("n2"), "");
}

#[test]
fn token_reads_only_its_own_files_and_a_forbid_always_applies() {
    let site = Site::new(1);
    site.sh("echo rows >n1-files/dump").ok();
    let job = site.field("node cp n1:dump mine", "id");
    let secret = site.ok("token create bot --role operator -o name");
    let bot = |arguments: &str| site.sh(format!("PALYRA_TOKEN={secret} palyra {arguments}"));
    bot(&format!("job get {job} --out stolen")).exits(3, "E2584");
    assert_eq!(bot("blob ls -o name").ok(), "");
    let own = bot("node cp n1:dump own -o json").json()["id"].to_string();
    site.run("journal --action blob.downloaded --subject n1 -o jsonl")
        .exits(0, r#""token":"bot""#);
    site.set_policy(
        r#"permit (principal, action, resource);
           forbid (principal is Token, action == Action::"read_files", resource);"#,
    );
    bot(&format!("job get {own} --out again")).exits(3, "E0220");
}

#[test]
fn viewer_sees_no_selector_of_addresses_in_schedules_or_approvals() {
    let site = Site::new(1);
    site.add_viewer("eve");
    site.ok("approval policy set --rollouts-above 0");
    let nodes = "-l fact.address!=192.0.2.7";
    site.ok(format!(
        "schedule create s --cron @yearly {nodes} --capability mark"
    ));
    site.ok(format!("rollout start mark {nodes} --yes --no-wait"));
    for command in ["schedule ls", "schedule get s", "approval ls"] {
        site.repeat(format!("{command} -o json"), |shown| shown.has("192.0.2.7"));
        let shown = site.ok(format!("--context eve {command} -o json"));
        assert!(!shown.contains("192.0.2.7"), "{command}: {shown}");
    }
}

#[test]
fn rollout_that_is_cancelled_before_its_approval_advises_no_retry() {
    let site = Site::new(1);
    site.ok("approval policy set --rollouts-above 0");
    site.ok("rollout start mark --all --name w --yes --no-wait");
    site.until("rollout get w", |now| {
        now["rollout"]["state"] == "awaiting_approval"
    });
    site.ok("rollout cancel w");
    let shown = site.run("rollout get w --wait");
    assert!(shown.has("cancelled") && !shown.has("rollout retry"), "{shown}");
}

#[test]
fn revoking_the_only_selected_node_names_and_blocks_the_schedule() {
    let site = Site::new(1);
    site.ok("schedule create nightly --cron @yearly -l site=oslo --capability mark");
    site.run("device revoke n1 --reason lost --yes")
        .exits(0, "nightly");
    assert_eq!(site.field("schedule get nightly", "state"), "blocked");
}
