//! The options and settings that give scripts from releases 0.2 and 0.3 their behaviour back, as in the upgrade guide.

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

#[test]
fn option_and_header_hide_the_result_of_a_failed_job() {
    const FAILS: &str = "[[capability]]\nname = 'fails'\nprogram = '/bin/sh'\nargs = ['-c', 'echo 42; exit 1']\n\
                         effect = 'idempotent'";
    let mut lab = Lab::new(1);
    std::fs::write(lab.path().join("fails.toml"), FAILS).unwrap();
    lab.pair("web", "node run --capabilities fails.toml");
    lab.await_job_on("web");

    assert_eq!(lab.ok("node invoke web fails || echo $?"), "42\n1");
    assert_eq!(
        lab.ok("node invoke web fails --no-failed-results || echo $?"),
        "1"
    );
    let id = lab.ok("job ls --state failed -o name | head -n 1");
    let result = |line: String| lab.sh(line).json()["result"].clone();
    assert_eq!(
        result(format!("PALYRA_NO_FAILED_RESULTS=0 palyra job get {id} -o json")),
        42
    );
    assert_eq!(
        result(format!("PALYRA_NO_FAILED_RESULTS=1 palyra job get {id} -o json")),
        Value::Null
    );
    assert_eq!(
        result("palyra node invoke web echo --input 7 --no-failed-results -o json".to_owned()),
        7
    );

    lab.run("rollout start fails --all --name all --yes");
    let outputs = |options: &str| lab.ok(format!("rollout results all -o json {options} || true"));
    for form in ["", "--per-node"] {
        assert!(outputs(form).contains("\"output\": 42"), "{}", outputs(form));
        assert!(outputs(&format!("{form} --no-failed-results")).contains("\"output\": null"));
    }

    lab.sh("palyra ca export > roots.pem; palyra token create t --role admin -o name > token")
        .ok();
    let get = |header: &str| {
        let curl = r#"curl -sS --cacert roots.pem -H "authorization: Bearer $(cat token)""#;
        lab.sh(format!(
            "{curl} -H '{header}' https://127.0.0.1:{}/v1/jobs/{id}",
            lab.port(1, 0)
        ))
        .json()
    };
    assert_eq!(get("Palyra-Fields: 0.3")["dispatch"]["result"], 42);
    let omitted = get("Palyra-Failed-Results: omit")["dispatch"].take();
    assert_eq!(
        (&omitted["state"], &omitted["result"]),
        (&"failed".into(), &Value::Null)
    );
    assert_eq!(get("Palyra-Failed-Results: no")["status"], 400);
}

#[test]
fn token_with_shared_ownership_extends_the_key_of_another_token() {
    let lab = Lab::new(1);
    lab.ok("ca export > roots.pem");
    for (name, option) in [("maker", ""), ("plain", ""), ("shared", "--shared-ownership")] {
        lab.ok(format!(
            "token create {name} --role operator {option} -o name > {name}"
        ));
    }
    let with_token = |name: &str, arguments: &str| {
        let endpoint = format!("--endpoint 127.0.0.1:{} --cacert roots.pem", lab.port(1, 0));
        lab.sh(format!(
            "PALYRA_TOKEN=$(cat {name}) palyra {arguments} {endpoint}"
        ))
    };
    with_token("maker", "pairing key create shops --uses 1 --file shops.key").ok();
    assert_eq!(with_token("plain", "pairing key extend shops --uses 2").code, 3);
    with_token("shared", "pairing key extend shops --uses 2").ok();
    assert_eq!(
        with_token("plain", "token create wider --shared-ownership").code,
        3
    );
}
