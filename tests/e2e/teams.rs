//! Teams, on a real replica and real agents. The suite `week` has a contractor with services and a shell.

mod isolation;

use palyra_tests::lab::{Lab, wait_for};

use crate::combined::Site;
use crate::ports::{await_cut, listen, open, server, works};

/// Starts a replica, and writes `node.toml`, which lists the ports `echo` and `guarded`.
fn cluster() -> Lab {
    let lab = Lab::new(1);
    let port = server();
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(6));
    let entry = |name| format!("[[port]]\nname = '{name}'\naddress = {port}\n");
    std::fs::write(lab.path().join("node.toml"), entry("echo") + &entry("guarded")).unwrap();
    let rules =
        r#"permit (principal, action, resource); permit (principal, action == Action::"connect", resource);"#;
    lab.ok(format!("policy set -f - --yes <<<'{rules}'"));
    lab
}

/// Adds an operator with these options, and a context of the same name.
fn add_operator(lab: &Lab, name: &str, options: &str) {
    lab.ok(format!("operator add {name} {options} --out {name}.json"));
    lab.ok(format!("context add {name} --credential {name}.json"));
}

/// A cluster with a node in each of the teams `north` and `south`, and `tim`, who is limited to the north.
fn regions() -> Lab {
    let mut lab = cluster();
    for team in ["north", "south"] {
        let create = format!("pairing key create {team} --team {team} --approve --uses 2 --file {team}.key");
        lab.run(create).exits(0, &format!("team {team} is new"));
        let agent = "palyra node run --capabilities node.toml --transport grpc";
        lab.spawn(
            team,
            format!("{agent} --name {team}-1 --data-dir {team} --ticket-file {team}.key"),
        );
        lab.await_job_on(&format!("{team}-1"));
    }
    add_operator(&lab, "tim", "--role operator --team North");
    lab
}

#[test]
fn limited_operator_has_a_whole_product_with_fewer_machines() {
    let lab = regions();
    let tim = |line: &str| lab.run(format!("--context tim {line}"));
    assert_eq!(
        tim("node ls -o name").ok(),
        lab.ok("node ls --team north -o name")
    );
    tim("whoami").exits(0, "north");
    tim("rollout start echo --all --yes").exits(0, "1 succeeded");
    for line in [
        "cluster status",
        "team ls",
        "operator ls",
        "blob put node.toml",
        "blob ls",
        "pairing ls",
        "journal --subject north-1",
        "node describe north-1",
        "mcp config",
        "ca export",
    ] {
        let shown = tim(line);
        assert!(
            shown.code == 0 && !shown.has("south") && !shown.has("E3100"),
            "{shown}"
        );
    }
    let missing = tim("node invoke south-2 echo");
    assert!(missing.code == 8 && !missing.has("south-1"), "{missing}");
    tim("doctor").exits(3, "E3100*limited to teams (north)");
    // The commands before it have made no refused call in the background.
    let denials = lab.repeat("journal --action access.denied -o jsonl", |output| {
        output.has("InspectReplicas")
    });
    assert_eq!(denials.ok().lines().count(), 1, "{denials}");
    tim("team assign north south-1").exits(3, "admin");
    tim("token create --name wide --team south").exits(8, "E3102");
    lab.run("operator add boss --role admin --team north --out boss.json")
        .exits(2, "E3104");
    lab.run("operator set tim --team ''").exits(2, "empty");
    assert!(!lab.run("node ls --team south").has("north-1"));
}

#[test]
fn losing_a_team_or_a_machine_stops_work_and_connections_at_once() {
    let mut lab = regions();
    let address = listen(&mut lab, "tim", "palyra --context tim node connect north-1 echo");
    let other = open(&listen(&mut lab, "admin", "palyra node connect north-1 echo"));
    lab.ok("approval policy set --connections guarded");
    for [loss, regain] in [
        ["operator set tim --team south", "operator set tim --team north"],
        ["team assign south north-1", "team assign north north-1"],
    ] {
        let shell = open(&address);
        lab.ok("--context tim schedule create ping --replace --every 1h --node north-1 --capability echo");
        let asked = "--context tim connection request north-1 --port guarded --no-wait";
        let approval = lab.field(asked, "id");
        let stopped = lab.run(format!("{loss} --yes"));
        assert!(
            stopped.has("connection") && stopped.has("schedule*ping"),
            "{stopped}"
        );
        await_cut(&shell);
        lab.run(format!("approval describe {approval}"))
            .exits(0, "withdrawn");
        lab.run("--context tim node invoke north-1 echo")
            .exits(8, "north-1");
        lab.ok(format!("{regain} --yes"));
        lab.run("--context tim schedule describe ping").exits(0, "paused");
        lab.ok("--context tim schedule rm ping --yes");
    }
    assert!(works(&other));
}

#[test]
fn watch_shows_machines_come_and_go_with_the_team_and_no_others() {
    let mut lab = regions();
    lab.spawn("watch", "palyra --context tim node ls --watch");
    let shows = |lab: &Lab, text: &str| wait_for(text, || lab.output_of("watch").contains(text));
    shows(&lab, "north-1");
    lab.ok("node cordon south-1");
    lab.ok("node cordon north-1");
    shows(&lab, "cordoned");
    assert!(!lab.output_of("watch").contains("south"));
    lab.ok("team assign north south-1");
    shows(&lab, "south-1");
}

#[test]
fn team_can_neither_hold_back_nor_name_the_work_of_the_cluster() {
    let site = Site::new(1);
    site.ok("team assign south n1");
    site.ok("team assign north n1");
    add_operator(&site, "tim", "--role operator --team north");
    let tim = |line: &str| site.run(format!("--context tim {line}"));
    ["1", "2"].into_iter().for_each(|version| site.push(version));
    site.ok("deployment set hq --bundle app@1 --all");
    tim("bundle uninstall app --node n1 --yes").exits(2, "a deployment outside your teams keeps app");
    tim(r#"node invoke n1 bundle.remove --input '{"name":"app"}'"#).exits(2, "outside your teams keeps app");
    tim("deployment set own --bundle app@1 --all --yes").exits(12, "n1*conflict*outside your teams");
    site.run("deployment set hq --bundle app@2")
        .exits(0, "1 of 1 current");
    site.run("deployment set own --bundle app@2 --all --replace --yes")
        .exits(11, "E3107");
    site.run(format!(
        "bundle push {} --team south",
        site.author.hello("app", "3")
    ))
    .exits(2, "the deployment own could no longer see app");

    site.ok("node cordon n1");
    let first = site
        .json("rollout start mark --all --input 1 --no-wait --yes")
        .to_string();
    let number: u32 = first
        .split_once("mark-")
        .unwrap()
        .1
        .split('"')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let name = format!("mark-{}", number + 2);
    tim(&format!(
        "rollout start mark --all --input 2 --name {name} --no-wait --yes"
    ))
    .ok();
    site.ok("rollout start mark --all --input 3 --no-wait --yes");

    site.ok("node uncordon n1");
    tim("schedule create ping --every 1h --node n1 --capability echo --dry-run").ok();
    tim("schedule create ping --every 1h --node n1 --capability echo").ok();
    site.ok("schedule create ping --every 2h --node n1 --capability echo --replace");
    tim("schedule describe ping").exits(0, "2h");
}

#[test]
fn move_warns_of_a_secret_and_a_narrow_token_sees_no_wider_one() {
    let lab = regions();
    lab.ok("secret set db --team south --bundle app --credential password -l site=brno <<<canary");
    lab.ok("node label north-1 site=brno");
    lab.run("team assign south north-1 --dry-run")
        .exits(0, "north-1 may get the secret db by its label site=brno");
    lab.ok("node label south-1 site=brno");
    lab.run("team assign north south-1 --dry-run")
        .exits(0, "rotate them: db");
    lab.ok("secret set hq --bundle app --credential key -l site=brno <<<canary");
    let revoked = lab.run("--context tim device revoke north-1 --reason stolen --yes");
    assert!(
        revoked.has("rotate*outside your teams") && !revoked.has("hq"),
        "{revoked}"
    );
    lab.ok("token create --name for-south --team south");
    let token = lab.ok("token create --name for-north --team north -o name");
    let listed = lab.sh(format!("PALYRA_TOKEN={token} palyra token ls"));
    assert!(listed.has("for-north") && !listed.has("south"), "{listed}");
}

#[test]
fn caller_who_is_limited_to_work_cannot_enrol_or_revoke() {
    let lab = regions();
    add_operator(&lab, "wes", "--role operator --work-only");
    let token = lab.ok("token create --name ci --role operator --work-only -o name");
    for who in [
        "palyra --context wes".to_owned(),
        format!("PALYRA_TOKEN={token} palyra"),
    ] {
        lab.sh(format!("{who} node invoke south-1 echo")).ok();
        for line in [
            "device revoke south-1 --reason lost --yes",
            "pairing ticket --file more.ticket",
            "pairing key create more --uses 1 --file more.key",
            "pairing key revoke south --devices --yes",
        ] {
            lab.sh(format!("{who} {line}")).exits(3, "E3101");
        }
    }
}
