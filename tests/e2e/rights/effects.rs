//! A change is judged by its effect, and a token does not count as its person.

use palyra_tests::lab::Lab;

use super::{Token, add_operator};
use crate::combined::Site;

const NOT_THE_SCRAPER: &str = r#"permit (principal, action, resource);
    forbid (principal == Token::"admin/prometheus", action, resource) unless { action == Action::"connect" };"#;

#[test]
fn denied_token_cannot_plant_a_setting_for_the_next_release() {
    let site = Site::with_app(1, &["1", "2"]);
    site.ok("deployment set app --bundle app@1 --all --yes");
    let prometheus = Token::create(
        &site,
        "prometheus --role operator --connect --work-only --no-approve",
    );
    site.set_policy(NOT_THE_SCRAPER);
    let plant = "deployment set app --set greeting=planted --yes --no-wait";
    prometheus.run(&site, plant).exits(3, "E0220");
    prometheus.run(&site, "rollout cancel app-r1 --yes").ok();
    prometheus.run(&site, plant).exits(3, "E0220");
    prometheus
        .run(&site, "deployment set more --bundle app@1 --all --yes --no-wait")
        .exits(3, "E0220");
    site.ok("deployment set app --bundle app@2 --yes");
    site.shows("n1", "v2*greeting:hi");
}

#[test]
fn change_from_before_the_policy_is_not_inherited_unseen() {
    let mut site = Site::with_app(1, &["1", "2"]);
    site.ok("deployment set app --bundle app@1 --all --yes");
    site.switch_off("n1");
    let prometheus = Token::create(&site, "prometheus --role operator");
    prometheus
        .run(&site, "deployment set app --set greeting=planted --yes --no-wait")
        .ok();
    site.set_policy(NOT_THE_SCRAPER);
    site.switch_on("n1");
    site.run("deployment set app --bundle app@2 --yes")
        .exits(3, "greeting=planted from admin/prometheus");
    site.ok("deployment set app --bundle app@2 --set greeting=hello --yes");
    site.shows("n1", "v2*greeting:hello");
}

#[test]
fn taking_a_secret_needs_the_same_right_as_giving_it() {
    let site = Site::new(2);
    site.ok("node label --all shop=brno --yes");
    site.ok("secret set shop-brno --bundle shop --credential password -l shop=brno <<<sesame");
    add_operator(&site, "kim", "--role operator --work-only");
    for change in ["shop-", "shop=oslo"] {
        for option in ["--yes", "--dry-run"] {
            let refused = site.run(format!("--context kim node label --all {change} {option}"));
            assert!(
                refused.code != 0 && refused.has("take the secret shop-brno"),
                "{refused}"
            );
        }
    }
    assert_eq!(site.ok("node ls -l shop=brno -o name").lines().count(), 2);
    site.ok("--context kim node label --all floor=2 --yes");

    site.run("node label --all shop- --dry-run")
        .exits(0, "shop-brno*password");
    std::fs::write(site.path().join("labels.toml"), "labels.n1.shop = 'oslo'").unwrap();
    site.run("apply -f labels.toml --dry-run")
        .exits(0, "shop-brno*password");
    site.run("--context kim apply -f labels.toml")
        .exits(3, "shop-brno");
    site.run("node label n1 shop-").exits(0, "shop-brno*password");
}

#[test]
fn team_cannot_take_a_machine_out_of_a_deployment_of_the_cluster() {
    let site = Site::with_app(1, &["1"]);
    site.ok("node label n1 role=till");
    site.ok("deployment set app --bundle app@1 -l role=till --yes");
    site.run("team assign norway n1").ok();
    add_operator(&site, "kim", "--role operator --team norway --work-only");
    site.run("--context kim node label n1 role-").exits(12, "E3207");
    site.run("deployment wait app").exits(0, "1 of 1 current");
    site.run("node label n1 role- --dry-run")
        .exits(0, "the deployment app");
}

#[test]
fn machine_that_an_operator_token_enrolled_is_not_vouched_for() {
    let mut lab = Lab::new(1);
    lab.ok("secret set shop-brno --bundle shop --credential password -l site=brno <<<sesame");
    let contractor = Token::create(&lab, "contractor --role operator");
    contractor
        .run(&lab, "pairing ticket --name new-2 --file new-2.ticket")
        .ok();
    lab.spawn(
        "new-2",
        "palyra node run --data-dir new-2 --ticket-file new-2.ticket",
    );
    contractor.run(&lab, "pairing approve new-2 --wait --yes").ok();
    lab.await_job_on("new-2");
    lab.run("device describe new-2").exits(0, "admin/contractor");
    lab.add_node("new-1");
    let apply = |name: &str| lab.run(format!("apply -f - <<<'labels.{name}.site = \"brno\"'"));
    let refused = apply("new-2");
    assert!(
        refused.code != 0 && refused.has("no admin has enrolled it"),
        "{refused}"
    );
    apply("new-1").exits(0, "gives new-1 the secret");
}

#[test]
fn approval_of_a_person_does_not_cover_their_assistant() {
    let lab = Lab::new(1);
    add_operator(&lab, "ann", "--role operator");
    let assistant = Token::create(&lab, "assistant --role operator --no-approve");
    let ask = "grant create --run new --tool csv-sum -o json";
    let approval = lab.run(ask).json()["approval_id"].clone();
    lab.ok(format!(
        "--context ann approval decide {approval} --allow --scope timeboxed --ttl 8h"
    ));
    assert_eq!(lab.run(ask).json()["state"], "active");
    assert_eq!(assistant.run(&lab, ask).json()["state"], "pending");

    let pending = lab.run("grant create --run new --tool other -o json").json()["approval_id"].clone();
    assistant
        .run(&lab, format!("approval withdraw {pending} --reason mine --yes"))
        .exits(3, "E0934");
}

#[test]
fn replaced_revision_succeeded_although_a_machine_was_away() {
    let mut site = Site::with_app(3, &["1", "2"]);
    site.switch_off("n3");
    site.ok("deployment set app --bundle app@1 --all --yes");
    site.ok("deployment set app --bundle app@2 --yes");
    let ended = site.until("rollout get app-r1", |now| {
        now["rollout"]["ended_at_ms"].as_u64() > Some(0)
    });
    assert_eq!(ended["rollout"]["state"], "succeeded", "{ended:#}");

    // The journal has no job of n3, but the policy would leave the deployment stuck there.
    let rules = r#"permit (principal, action, resource) unless { resource.name == "n3" };"#;
    site.run(format!("policy set -f - --dry-run <<<'{rules}'"))
        .exits(0, "admin*bundle.install*n3");
}

#[test]
fn team_applies_and_compares_only_its_own_objects() {
    let site = Site::with_app(2, &["1"]);
    site.ok("team assign north n1");
    site.ok("schedule create cluster-wide --every 1h --node n2 --capability echo");
    add_operator(
        &site,
        "kim",
        "--allow read,results,deploy=app,schedule,jobs=echo --team north",
    );
    let own = "[deployments.north-app]\nbundle = 'app@1'\nall = true\n";
    std::fs::write(site.path().join("north.toml"), own).unwrap();
    site.run("--context kim diff -f north.toml")
        .exits(14, "create deployments.north-app");
    site.run("--context kim apply -f north.toml --wait")
        .exits(0, "1 of 1 current");
    site.ok("--context kim diff -f north.toml");
    site.run("node invoke n2 app.show").exits(8, "");

    for other in [
        "[schedules.cluster-wide]\nevery = '2h'\njob = { node = 'n1', capability = 'echo' }\n",
        "labels.n2.taken = 'yes'\n",
        "[budgets.all]\ntokens = '1M'\nper = 'day'\n",
    ] {
        std::fs::write(site.path().join("other.toml"), other).unwrap();
        for verb in ["diff", "apply"] {
            let refused = site.run(format!("--context kim {verb} -f other.toml"));
            assert!(
                ![0, 14].contains(&refused.code) && !refused.has("unknown key") && !refused.has("1h"),
                "{refused}"
            );
        }
    }
}
