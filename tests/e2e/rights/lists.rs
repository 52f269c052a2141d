//! `--allow`, `palyra can-i` and the doctor's check of tokens.

use palyra_tests::lab::Lab;

use super::{Token, add_operator};
use crate::combined::Site;

#[test]
fn right_on_one_object_does_not_reach_another() {
    let site = Site::with_app(1, &["1"]);
    let other = site.author.hello("other", "1");
    site.ok(format!("bundle push {other}"));
    site.ok("deployment set other --bundle other@1 -l none --no-wait --yes");
    let ci = Token::create(&site, "ci --allow read,push=app,deploy=app,jobs=echo");
    ci.run(&site, "deployment set app --bundle app@1 --all --yes")
        .exits(0, "1 of 1 current");
    ci.run(&site, format!("bundle push {}", site.author.hello("app", "2")))
        .ok();
    ci.run(&site, "node invoke n1 echo").ok();
    site.run("bundle ls").exits(0, "app*2*admin/ci");

    let newer = site.author.hello("other", "2");
    for (line, question) in [
        (format!("bundle push {newer}").as_str(), "push other"),
        ("bundle rm other@1", "push other"),
        ("deployment set more --bundle other@1 --all --yes", "deploy other"),
        ("deployment pause other", "deploy other"),
        ("deployment rm other --yes", "deploy other"),
        ("rollout cancel other-r1 --yes", "deploy other"),
        ("node invoke n1 mark", "jobs mark"),
        ("rollout start mark --all --yes", "jobs mark"),
        ("rollout start mark --all --dry-run", "jobs mark"),
        ("bundle install other@1 --all --yes", "jobs bundle.install"),
        (
            "schedule create nightly --every 1h --node n1 --capability echo",
            "schedule",
        ),
        ("node cordon n1", "maintain"),
    ] {
        ci.run(&site, line).exits(3, "E3200");
        ci.run(&site, format!("can-i {question}")).exits(3, "step*right");
    }
    assert_eq!(site.json("bundle ls other")["items"].as_array().unwrap().len(), 1);
    ci.run(&site, "can-i --list").exits(0, "deploy*only app");
    site.run("can-i deploy app --as admin/ci --node n1")
        .exits(0, "allowed");
}

#[test]
fn token_of_the_exporters_guide_can_do_nothing_else() {
    let site = Site::with_app(1, &["1"]);
    site.ok("deployment set app --bundle app@1 --all --yes");
    site.ok("schedule create nightly --every 1h --node n1 --capability echo");
    let guide = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/guides/exporters.md"
    ))
    .unwrap();
    let (_, rest) = guide.split_once("$(palyra token create ").unwrap();
    let prometheus = Token::create(&site, rest.split_once(" -o name").unwrap().0);
    for line in [
        "deployment set app --set greeting=other --yes --no-wait",
        "deployment rm app --yes",
        "rollout cancel app-r1 --yes",
        "schedule pause nightly",
        "node cordon --all --yes",
        "node silence disk --all --for 90d",
        "node label n1 site=brno",
        "export",
        "journal",
        "memory add planted",
        &format!("bundle push {}", site.author.hello("app", "1.2")),
    ] {
        prometheus.run(&site, line).exits(3, "E3200");
    }
    // It finds only the machines that have its port.
    assert_eq!(prometheus.run(&site, "node ls -o name").ok(), "");
    prometheus.run(&site, "can-i connect metrics").exits(0, "allowed");
    prometheus.run(&site, "whoami").exits(0, "role*operator");
    let status = prometheus.run(&site, "cluster status");
    assert!(
        status.has("lacks the right read") && !status.has("nodes online"),
        "{status}"
    );
    prometheus.run(&site, "can-i connect ssh").exits(3, "E3200");
}

#[test]
fn child_can_only_narrow_its_parent() {
    let lab = Lab::new(1);
    let parent = Token::create(&lab, "parent --allow 'Read, deploy=shop,jobs' --ttl 2h");
    for wider in ["deploy", "deploy=till", "read,label"] {
        parent
            .run(&lab, format!("token create child --allow {wider}"))
            .exits(3, "E3200");
    }
    // A token without a list of its own gets that of its parent.
    let heir = Token(parent.run(&lab, "token create heir --role operator -o name").ok());
    heir.run(&lab, "can-i deploy shop").ok();
    heir.run(&lab, "can-i deploy till").exits(3, "E3200");
    let child = Token(
        parent
            .run(&lab, "token create child --allow jobs=echo -o name")
            .ok(),
    );
    child.run(&lab, "can-i jobs echo").ok();
    child.run(&lab, "node ls").exits(3, "E3200");

    add_operator(&lab, "ann", "--allow read,jobs");
    lab.run("--context ann token create wide --allow deploy")
        .exits(3, "E3200");
    let own = Token(lab.ok("--context ann token create own --role operator -o name"));
    own.run(&lab, "can-i jobs").ok();
    lab.ok("operator set ann --allow read --yes");
    own.run(&lab, "can-i jobs").exits(3, "the operator ann lacks");
    add_operator(&lab, "vera", "--allow read");
    lab.ok("operator set vera --allow read,jobs --yes");
    lab.ok("--context vera can-i jobs");
    lab.run("token create typo --allow deplyo=shop")
        .exits(2, "deploy");
    lab.run("token create blank --allow ''").exits(2, "");
    lab.run("--context ann can-i --list --as admin").exits(3, "");
}

#[test]
fn can_i_and_policy_explain_name_the_step_that_refuses() {
    let site = Site::new(2);
    site.ok("team assign north n1");
    site.ok("team assign south n2");
    add_operator(&site, "kim", "--role operator --team north");
    site.set_policy(
        r#"permit (principal, action, resource);
           forbid (principal == Operator::"kim", action == Action::"invoke", resource)
           when { context.capability == "wipe" };"#,
    );
    site.run("can-i jobs echo --as kim --node n1").exits(0, "allowed");
    site.ok("--context kim node invoke n1 echo");
    site.run("can-i jobs echo --as kim --node n2")
        .exits(3, "step*team");
    assert!(
        !site
            .run("policy explain --as kim --capability echo --node n2")
            .has("allowed")
    );
    site.run("--context kim node invoke n2 echo").exits(8, "");
    site.run("can-i jobs wipe --as kim --node n1")
        .exits(3, "step*policy");
    site.run("--context kim node invoke n1 wipe").exits(3, "E0220");
    site.run("can-i configure secrets --as kim")
        .exits(3, "step*right");
    site.ok("approval policy set --rollouts-above 1");
    site.run("--context kim can-i deploy").exits(0, "needs approval");
}

#[test]
fn doctor_names_a_token_with_far_more_rights_than_it_uses() {
    let lab = Lab::new(1);
    let wide = Token::create(&lab, "wide --role operator --ttl 30d");
    let narrow = Token::create(&lab, "narrow --allow read --ttl 30d");
    wide.run(&lab, "node ls").ok();
    narrow.run(&lab, "node ls").ok();
    lab.until("token describe narrow", |token| token["used_rights"][0] == "read");
    let report = lab.repeat("doctor", |report| report.has("admin/wide has used only read"));
    assert!(
        report.has("--allow read") && !report.has("admin/narrow"),
        "{report}"
    );
}
