//! The options and settings that give scripts from release 0.2 their behaviour back, as the upgrade guide lists them.

use palyra_tests::lab::{Lab, wait_for};
use serde_json::Value;

fn lab() -> Lab {
    let mut lab = Lab::new(1);
    lab.pair("web", "node run -l fact.rack=7,fact.os=fake");
    lab.await_job_on("web");
    lab
}

#[test]
fn options_bring_back_secrets_schedules_subjects_and_labels() {
    let mut lab = lab();
    let set = |options: &str| {
        lab.run(format!(
            "secret set s --host a.example --header X:{{}} --tool t {options} <<< v"
        ))
    };
    set("").ok();
    set("").exits(0, "unchanged");
    assert_eq!(set("--even-if-same").code, 11);
    assert_eq!(set("--even-if-same --version 1 -o json").json()["version"], 2);

    let subjects = |options: &str| lab.ok(format!("journal ls --subject web {options} -o jsonl"));
    assert!(subjects("").contains("dispatch.") && !subjects("--exact-subject").contains("dispatch."));
    assert!(subjects("--exact-subject").contains("node.registered"));

    let found = lab.json("node ls -l fact.rack=7");
    assert_eq!(found["items"][0]["labels"], serde_json::json!({"fact.rack": "7"}));
    assert_eq!(lab.ok("node ls -l fact.rack=8 -o name"), "");
    lab.run("node ls -l fact.rakc!=7").exits(2, "there is no fact");
    lab.run("node invoke -l fact.rack=7 echo").exits(0, "1 succeeded");
    lab.ok("grant create --run new --tool t -l fact.rack=7");
    for line in [
        "node invoke echo",
        "run start --tool t",
        "schedule create s --every 1h --tool t",
    ] {
        lab.run(format!("{line} -l fact.rakc=7"))
            .exits(2, "there is no fact");
    }

    lab.ok("schedule create ping --every 1h --node web --capability echo");
    lab.ok("node cordon web");
    let blocked = lab.until("schedule get ping", |now| now["state"] == "blocked");
    assert_eq!(blocked["plain_state"], "active");
    assert_eq!(lab.ok("schedule ls --state active -o name"), "");
    assert_eq!(
        lab.ok("schedule ls --state active,blocked,failing -o name")
            .trim(),
        "ping"
    );

    lab.ok("node uncordon web");
    lab.ok("node stop --data-dir web");
    let pid = lab.spawn("again", "env PALYRA_SIGHUP=stop palyra node run --data-dir web");
    lab.await_job_on("web");
    lab.sh(format!("kill -HUP {pid}")).ok();
    wait_for("the agent to stop", || lab.exit_code("again") == Some(0));
}

#[test]
fn strict_client_gets_the_fields_of_its_release() {
    let lab = lab();
    lab.sh("palyra ca export > roots.pem; palyra token create t --role admin -o name > token")
        .ok();
    let get = |path: &str, header: &str| -> Value {
        let curl = r#"curl -sS --cacert roots.pem -H "authorization: Bearer $(cat token)""#;
        lab.sh(format!(
            "{curl} -H '{header}' https://127.0.0.1:{}{path}",
            lab.port(1, 0)
        ))
        .json()
    };
    let has = |header| {
        ["labels", "operator_labels"].map(|name| get("/v1/nodes", header)["nodes"][0].get(name).is_some())
    };
    assert_eq!(has("Palyra-Fields: 0.2"), [true, false]);
    assert_eq!(has("Palyra-Fields: 0.3"), [true, true]);
    assert_eq!(get("/v1/nodes", "Palyra-Fields: 7")["status"], 400);
    let schemas = &get("/openapi.json", "X: y")["components"]["schemas"];
    assert!(schemas["node.NodeInfo"].get("additionalProperties").is_none());
    assert_eq!(schemas["vault.SetSecretRequest"]["additionalProperties"], false);
}
