//! Input schemas on real processes: from the capability file and the worker's configuration to the CLI, the console and
//! a model.

use std::io::Read as _;
use std::net::TcpListener;

use palyra_tests::lab::Lab;
use serde_json::{Value, json};

/// Returns the first block of code in this language from the guide.
fn from_guide(language: &str) -> String {
    let guide = std::fs::read_to_string("../docs/guides/input-schemas.md").unwrap();
    let (_, rest) = guide.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

fn lab() -> Lab {
    let lab = Lab::new(1);
    lab.until("cluster status", |status| {
        status["feature_level"].as_u64() >= Some(5)
    });
    lab
}

fn write(lab: &Lab, name: &str, text: &str) {
    std::fs::write(lab.path().join(name), text).unwrap();
}

fn schema_of<'a>(node: &'a Value, name: &str) -> &'a Value {
    let mut all = node["capabilities"].as_array().unwrap().iter();
    &all.find(|it| it["name"] == name).unwrap()["input_schema"]
}

fn schema_rows(lab: &Lab) -> usize {
    let rows = lab.json("journal ls --action node.schemas_changed");
    rows["items"].as_array().unwrap().len()
}

#[test]
fn schemas_of_the_guide_reach_the_cli_the_console_and_a_model() {
    let mut lab = lab();
    write(&lab, "capabilities.toml", &from_guide("toml"));
    lab.pair("web-1", "node run --capabilities capabilities.toml");
    lab.await_job_on("web-1");
    let shown = lab.sh(from_guide("sh"));
    for line in from_guide("text").lines() {
        shown.exits(0, line.trim());
    }
    let node = lab.json("node describe web-1");
    let properties = schema_of(&node, "greet")["properties"].as_object().unwrap();
    assert_eq!(Vec::from_iter(properties.keys()), ["name", "language", "times"]);
    assert!(!lab.ok("node ls -o json").contains("input_schema"));

    lab.stop("web-1");
    lab.spawn(
        "web-1",
        "palyra node run --data-dir web-1 --capabilities capabilities.toml",
    );
    lab.until("node describe web-1", |now| {
        now["session_epoch"].as_u64() > node["session_epoch"].as_u64()
    });
    assert_eq!(schema_rows(&lab), 1);

    console_builds_the_input_from_fields(&lab);
    lab.add_worker();
    lab.run("worker policy show")
        .exits(0, "column (integer): The column");
    let tool = &lab.json("worker policy show")["capabilities"][0];
    assert_eq!(tool["input_schema"]["properties"]["column"]["minimum"], 1);
    let again = lab.run("worker policy show -o toml | palyra worker policy set -f - --yes");
    again.exits(0, "nothing changes");
    model_sees_the_schemas(&lab);

    // The agent stays stopped, so the schemas can only come from the backup.
    lab.stop("web-1");
    lab.restore_from_backup();
    assert_eq!(
        schema_of(&lab.until("node describe web-1", |_| true), "greet"),
        schema_of(&node, "greet")
    );
    assert_eq!(lab.json("worker policy show")["capabilities"][0], *tool);
}

fn console_builds_the_input_from_fields(lab: &Lab) {
    let console = format!("https://127.0.0.1:{}/console", lab.port(1, 0));
    let curl = |page: &str, form: &str| {
        let session = "-b jar -c jar -H 'Sec-Fetch-Site: same-origin'";
        let form = if form.is_empty() {
            String::new()
        } else {
            format!("-d '{form}'")
        };
        lab.sh(format!("curl -sSk {session} {form} '{console}/{page}'"))
            .ok()
    };
    curl(
        "sign-in",
        &format!("secret={}", lab.field("session create", "secret")),
    );
    let target = "device_id=web-1&capability=greet";
    let form = curl(&format!("do/invoke?{target}"), "");
    assert!(
        form.contains(r#"<select name="in-language""#) && form.contains("name (required)"),
        "{form}"
    );
    let refused = curl("do/invoke", &format!("{target}&in-name=Ann&in-times=two"));
    assert!(
        refused.contains("must be a whole number") && refused.contains(r#"value="Ann""#),
        "{refused}"
    );
    let fields = "in-name=Ann&in-times=2&in-language=%22cs%22";
    curl(
        "do/invoke",
        &format!("{target}&{fields}&payload=%7B%22more%22:1%7D"),
    );
    let done = lab.until("job ls -s greet", |jobs| jobs["items"][0]["state"] == "succeeded");
    let job = lab.json(format!("job get {}", done["items"][0]["id"]));
    assert_eq!(
        job["result"],
        json!({"more": 1, "name": "Ann", "language": "cs", "times": 2})
    );

    let plan = "scope=all&capability=greet";
    assert!(curl("do/start-rollout", &format!("{plan}&edit=inputs")).contains(r#"name="in-times""#));
    assert!(curl("do/start-rollout", plan).contains("“name” is empty"));
    let preview = curl("do/start-rollout", &format!("{plan}&{fields}"));
    assert!(
        preview.contains("--input") && preview.contains(":2}"),
        "{preview}"
    );
}

fn model_sees_the_schemas(lab: &Lab) {
    let provider = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/v1", provider.local_addr().unwrap());
    lab.ok(format!("provider set mock --url {url} --model m --loopback"));
    lab.ok("task start hello --model m --capability web-1:greet --tool csv-sum --no-wait");
    let (mut stream, mut request) = (provider.accept().unwrap().0, Vec::new());
    let body = loop {
        let mut chunk = [0; 4096];
        let size = stream.read(&mut chunk).unwrap();
        assert!(size > 0, "the request has no JSON body");
        request.extend(&chunk[..size]);
        let text = String::from_utf8_lossy(&request);
        if let Ok(body) = serde_json::from_str::<Value>(text.split_once("\r\n\r\n").unwrap_or_default().1) {
            break body;
        }
    };
    let function = |at: usize| &body["tools"][at]["function"];
    assert_eq!(function(0)["parameters"]["required"], json!(["name"]));
    assert!(function(0)["description"].as_str().unwrap().contains("web-1"));
    assert_eq!(
        function(1)["parameters"]["properties"]["column"]["type"],
        "integer"
    );
}

#[test]
fn node_with_the_largest_schemas_works_on_each_transport_and_warns() {
    let mut lab = lab();
    let mut file = String::new();
    // With the three built-in capabilities, the node has the maximum of 64.
    for at in 0..61 {
        let description = format!("\u{1b}[2J\nstatus forged{at:x>8000}");
        let schema = json!({"properties": {"p": {"description": description}}});
        write(&lab, &format!("{at}.json"), &format!("\u{feff}{schema:#}"));
        file += &format!("[[capability]]\nname = 'c{at:02}'\nprogram = 'cat'\neffect = 'once'\n");
        file += &format!("input_schema = '{at}.json'\n");
    }
    write(&lab, "many.toml", &file);
    for transport in ["quic", "grpc"] {
        lab.pair(
            transport,
            &format!("node run --transport {transport} --capabilities many.toml"),
        );
        let node = lab.until(format!("node describe {transport}"), |node| {
            node["omitted_schemas"].is_array()
        });
        assert!(schema_of(&node, "c31").is_object() && schema_of(&node, "c32").is_null());
        assert_eq!(schema_of(&node, "system.health")["type"], "object");
        lab.ok(format!("node invoke {transport} c60"));
        let status = format!("node status --data-dir {transport}");
        lab.repeat(status, |status| {
            status.has("input schemas*not stored for c32, c33")
        });
    }
    let shown = lab.ok("node describe quic");
    assert!(
        shown.contains("so not stored: c32") && !shown.contains('\u{1b}'),
        "{shown}"
    );
    assert!(
        !shown.lines().any(|line| line.trim().starts_with("status forged")),
        "{shown}"
    );
    assert_eq!(schema_rows(&lab), 2);
}

#[test]
fn guided_setup_adds_schemas_that_do_not_fit_into_the_pairing_request() {
    let mut lab = lab();
    let tool = "[[tools]]\nname = 'cat'\nauthority = 'acme'\ncommand = ['/bin/cat', '-', 'absent']\n";
    let schema = json!({"description": "x".repeat(5_000), "properties": {"word": {"type": "string"}}});
    write(&lab, "plain.toml", tool);
    write(&lab, "worker.toml", &format!("{tool}input_schema = '{schema}'\n"));
    let digests = |file: &str| lab.json(format!("worker run --config {file} --digests"));
    assert_eq!(
        digests("plain.toml")["artifact"],
        digests("worker.toml")["artifact"]
    );

    lab.spawn("add", "palyra worker add w --yes --ticket-file w.ticket");
    palyra_tests::lab::wait_for("the ticket", || lab.output_of("add").contains("waiting for w"));
    lab.spawn(
        "w",
        "palyra worker join --yes --data-dir w --config worker.toml --ticket-file w.ticket",
    );
    palyra_tests::lab::wait_for("the admission", || lab.exit_code("add").is_some());
    assert_eq!(lab.exit_code("add"), Some(0), "{}", lab.output_of("add"));
    assert_eq!(
        lab.json("worker policy show")["capabilities"][0]["input_schema"],
        schema
    );
    // The tool prints its parameters, and then fails.
    lab.spawn("run", r#"palyra run start --tool cat --params '{"word":"kept"}'"#);
    lab.retry("approval decide $(palyra approval ls --state pending -o name) --allow --yes");
    palyra_tests::lab::wait_for("the run", || lab.exit_code("run").is_some());
    let failed = lab.output_of("run");
    assert!(
        failed.contains("kept") && failed.contains("exit code 1"),
        "{failed}"
    );
}
