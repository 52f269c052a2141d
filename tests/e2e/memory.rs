//! Memory on real processes: the guide, other replicas, scopes, text from files, the console, and a restore.

use std::io::{Read as _, Write as _};

use palyra_tests::lab::Lab;

fn lab(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

fn add_operator(lab: &Lab, name: &str, context: &str) {
    lab.ok(format!(
        "operator add {name} --role operator --out {context}.json"
    ));
    lab.ok(format!("context add {context} --credential {context}.json"));
}

/// The texts of a list or of a recall's hits.
fn texts(lab: &Lab, arguments: &str) -> Vec<String> {
    let found = lab.json(format!("memory {arguments}"));
    let text = |it: &serde_json::Value| it.get("item").unwrap_or(it)["text"].as_str().unwrap().to_owned();
    found["items"].as_array().unwrap().iter().map(text).collect()
}

#[test]
fn item_is_recalled_at_every_replica_until_it_is_forgotten() {
    let lab = lab(3);
    let at = |id| format!("--endpoint {}", lab.node_addr(id));
    for (writer, reader) in [(1, 2), (2, 3), (3, 1)] {
        let text = format!("marmalade from r{writer}");
        lab.ok(format!("memory add {text} --key jar {}", at(writer)));
        assert_eq!(texts(&lab, &format!("recall marmalade {}", at(reader))), [text]);
    }
    lab.run("memory recall marmalade").exits(0, "from admin*key jar");
    let id = lab.ok("memory ls -o name");
    lab.ok(format!("memory rm {} {}", &id[20..], at(2)));
    assert!(texts(&lab, &format!("recall marmalade {}", at(3))).is_empty());
    lab.run(format!("memory show {id}")).exits(8, "E2300");

    lab.ok("memory add marmalade for a moment --ttl 1s");
    lab.until("memory status", |status| status["items"] == 0);
    let journal = lab.run("journal ls --action memory -o json");
    journal.exits(0, "memory.swept");
    assert!(!journal.has("marmalade") && !journal.has("jar"), "{journal}");
    recall_from_a_provider_that_quotes_its_input(&lab);
    assert!((1..=3).all(|id| !lab.log(id).contains("marmalade")));
}

/// Starts a provider that answers every request with this status and body. Returns its URL.
fn provider_that_answers(status: u16, body: &'static str) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/v1", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length");
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = write!(stream, "{head}: {}\r\n\r\n{body}", body.len());
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    url
}

fn recall_from_a_provider_that_quotes_its_input(lab: &Lab) {
    lab.ok("provider set quoting --url test --model embed");
    lab.ok("memory add marmalade");
    lab.ok("memory model embed");
    lab.until("memory status", |status| status["embedded"] == 1);
    let error = r#"{"error": {"message": "cannot embed marmalade"}}"#;
    for (status, body) in [(500, error), (200, error), (200, "cannot embed marmalade")] {
        let url = provider_that_answers(status, body);
        lab.ok(format!(
            "provider set quoting --url {url} --loopback --model embed"
        ));
        lab.run("memory recall marmalade")
            .exits(0, "cannot embed marmalade");
    }
}

#[test]
fn guide_works_and_scopes_are_isolated() {
    let lab = lab(1);
    add_operator(&lab, "ann", "ann");
    add_operator(&lab, "bob", "bob");
    lab.ok("provider set trial --url test --model embed");
    let guide = std::fs::read_to_string("../docs/guides/memory.md").unwrap();
    let guide = guide.split("\n## Where").next().unwrap();
    for block in guide.split("```sh\n").skip(1).take(3) {
        lab.sh(block.split("```").next().unwrap()).ok();
    }
    let own = lab.ok("memory add private quince --context ann -o name");
    lab.ok("project set lab --member ann");
    lab.ok("memory add shared quince --scope Project/Lab --context ann");
    assert_eq!(texts(&lab, "recall quince --context ann"), ["private quince"]);
    assert!(texts(&lab, "recall quince --context bob").is_empty());
    for (command, code, message) in [
        ("ls --scope operator:ann", 3, "E2302"),
        ("recall quince --project lab --context bob", 3, "E2302"),
        (&format!("show {own}"), 8, "E2300"),
        (&format!("show {} --context bob", &own[20..]), 8, "E2300"),
        (&format!("rm {own} --context bob"), 8, "E2300"),
        ("ls --scope team:x", 2, "E2301"),
        ("rm --all --scope '' --yes", 2, "the scope is empty"),
        ("rm --all --project lab", 2, "--yes"),
        ("add $(printf %16385s | tr ' ' x)", 2, "E2304"),
        ("add </dev/null", 2, "empty"),
    ] {
        lab.run(format!("memory {command}")).exits(code, message);
    }
    lab.run("memory status").exits(0, "operator:ann  *1 (14B)");
    assert!(!lab.run("memory status --context bob").has("operator:ann"));
    lab.run("project rm lab").exits(7, "E2305");

    assert!(!lab.run("operator remove bob").has("memory"));
    let removal = lab.run("operator remove ann --reason left");
    removal.exits(0, "deletes 1 memory item of ann");
    removal.exits(0, "deleted 1 memory item of ann");
    add_operator(&lab, "ann", "namesake");
    assert!(texts(&lab, "recall quince --context namesake").is_empty());
    lab.run("memory ls --project lab --context namesake")
        .exits(3, "E2302");
    lab.run("memory rm --all --project lab --yes").exits(0, "1 item");
    lab.ok("project rm lab");
}

fn console_shows_text_as_text(lab: &Lab) {
    let console = format!("https://127.0.0.1:{}/console", lab.port(1, 0));
    let curl = |page: &str, options: &str| {
        let session = "-L -b jar -c jar -H 'Sec-Fetch-Site: same-origin'";
        lab.sh(format!("curl -sSk {session} {options} '{console}/{page}'"))
            .ok()
    };
    let secret = lab.field("session create --role operator", "secret");
    curl("sign-in", &format!("-d secret={secret}"));
    let added = curl(
        "do/remember",
        "-d scope=operator:admin --data-urlencode 'text=<i>plum'",
    );
    let id = lab.ok("memory recall plum --words-only -o name");
    let (item, forget) = (format!("memory/{id}"), format!("do/forget?id={id}"));
    let pages = ["memory?query=plum", &item, &forget].map(|page| curl(page, ""));
    for html in pages.iter().chain([&added]) {
        assert!(html.contains("i&#62;plum") && !html.contains("<i>plum"), "{html}");
    }
    assert!(!curl("do/forget", &format!("-d id={id}")).contains("plum"));
    lab.ok("project set orchard --member admin");
    assert!(curl("memory?scope=orchard", "").contains("do/remember?scope=project%3Aorchard"));
}

#[test]
fn text_stays_text_and_survives_a_restore_with_its_vector() {
    let mut lab = lab(1);
    lab.sh(r"printf 'grün\r\n\033[2Jtwo\r\n' | iconv -f utf-8 -t utf-16 >note.txt")
        .ok();
    let id = lab.ok("memory add --file note.txt -o name");
    let text = "grün\n\u{1b}[2Jtwo";
    for command in ["ls", "recall grün", &format!("show {id}")] {
        let shown = lab.ok(format!("memory {command}"));
        assert!(shown.contains("two") && !shown.contains('\u{1b}'), "{shown:?}");
    }
    console_shows_text_as_text(&lab);
    lab.ok("provider set trial --url test --model embed");
    lab.ok("memory model embed");
    lab.until("memory status", |status| status["embedded"] == 1);
    // Without a provider, a vector after the restore can only have come from the backup.
    lab.ok("provider rm trial");

    lab.restore_from_backup();
    lab.until(format!("memory show {id}"), |it| it["embedded"] == true);
    assert_eq!(texts(&lab, "recall grün --words-only"), [text]);
}
