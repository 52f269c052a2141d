//! Makes every call in the table of calls, and loads every page of the console, as one team beside another.
//!
//! All that the other team has carries its name, [`MARKER`]. No response may contain that name or one of its ids, a
//! request for its object must fare like one for an object that does not exist, and it must be unchanged afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use palyra_tests::lab::Lab;
use serde_json::{Value, json};

use super::{add_operator, cluster};
use crate::bundle_kit::Author;
use crate::ports::{listen, open, works};

const MARKER: &str = "zeppelin";

/// `WORD` stands for the team's name.
const CAPABILITIES: &str = r#"
[[capability]]
name = "copy"
program = "/bin/sh"
args = ["-c", 'echo WORD >&2; cat "$PALYRA_INPUT_DIR/in" "$PALYRA_INPUT_DIR/in" >"$PALYRA_OUTPUT_DIR/WORD"; cat']
effect = "idempotent"
input_files = [{ name = "in", max_size = "1kB" }]
output_files = [{ name = "WORD" }]

[[capability]]
name = "WORD.fail"
description = "WORD"
program = "/bin/sh"
args = ["-c", "echo WORD >&2; exit 1"]
effect = "idempotent"

[[check]]
name = "WORD"
program = "/bin/sh"
args = ["-c", "echo WORD; exit 2"]
every = "1h"

[[port]]
name = "WORD"
address = 9
"#;

/// The values for the placeholders in `cases.txt`.
type Objects = BTreeMap<&'static str, String>;

/// The id of a record, or of the first one inside it.
fn first_id(value: &Value) -> Option<String> {
    match value {
        Value::Array(all) => all.iter().find_map(first_id),
        Value::Object(all) => {
            (value["id"].as_str().map(str::to_owned)).or_else(|| all.values().find_map(first_id))
        }
        _ => None,
    }
}

/// Starts the machines of a team: `WORD-1` is online, `WORD-2` is offline, and `WORD-3` waits for its approval.
fn enrol(lab: &mut Lab, word: &str) {
    let ports = std::fs::read_to_string(lab.path().join("node.toml")).unwrap();
    let file = lab.path().join(format!("{word}.toml"));
    std::fs::write(file, ports + &CAPABILITIES.replace("WORD", word)).unwrap();
    let own = |line: &str| format!("--context {word} {}", line.replace("WORD", word));
    lab.ok(own("pairing key create WORD --uses 9 --file WORD.key"));
    for node in ["WORD-1", "WORD-2", "WORD-3"] {
        let trust = "--trusted-keys WORD-keys.toml --allow-writable-keys";
        let run = format!("node run --capabilities WORD.toml {trust} --transport grpc -l WORD-agent=WORD");
        let line = format!("palyra {run} --name {node} --data-dir {node} --ticket-file WORD.key");
        lab.spawn(&node.replace("WORD", word), line.replace("WORD", word));
        if node != "WORD-3" {
            lab.ok(own(&format!("pairing approve {node} --wait --yes")));
            lab.await_job_on(&node.replace("WORD", word));
        }
    }
    lab.ok(format!("node label {word}-1 site={word} {word}=yes"));
    lab.stop(&format!("{word}-2"));
    lab.until(own("node describe WORD-2"), |node| node["status"] != "online");
}

/// Gives a team an operator and one of everything, and names each after the team.
fn populate(lab: &mut Lab, author: &Author, word: &str) -> (Objects, std::net::TcpStream) {
    add_operator(lab, word, &format!("--role operator --team {word}"));
    enrol(lab, word);
    let own = |line: &str| format!("--context {word} {}", line.replace("WORD", word));
    let shell = open(&listen(
        lab,
        word,
        &format!("palyra {}", own("node connect WORD-1 echo")),
    ));
    let binding = format!("--team {word} --bundle shared --credential password -l {word}=yes");
    lab.ok(format!("secret set {word} {binding} <<<{word}"));
    lab.sh(format!("echo {word:_<8} >{word}.in")).ok();
    let job = lab.json(own(
        r#"node invoke WORD-1 copy --input '"WORD"' --file in=WORD.in"#,
    ));
    for line in [
        &format!("bundle push {}", author.hello(word, "1")),
        "deployment set WORD --bundle WORD@1 -l site=WORD --reason WORD",
        r#"rollout start WORD.fail --name WORD --all --input '"WORD"' --no-wait --yes"#,
        r#"schedule create WORD --cron @yearly --node WORD-1 --capability echo --input '"WORD"'"#,
        "node silence WORD --all --for 1h --reason WORD",
        "token create --name spare",
    ] {
        lab.ok(own(line));
    }
    lab.until(own("rollout describe WORD"), |response| {
        response["rollout"]["targets"]["failed"] == 1
    });
    let id = |line: &str| first_id(&lab.until(own(line), |response| first_id(response).is_some())).unwrap();
    let token = lab.ok(own("token create --name WORD -o name"));
    let caller = Caller::new(lab, token);
    let session = lab.json(own("session create"));
    // A session that nobody has opened expires after a minute.
    caller.sign_in(session["secret"].as_str().unwrap());
    let bundle = caller.curl(&format!("/v1/bundles/{word}/1"), &[]).1;
    let head = bundle.parse::<Value>().unwrap()["bundle"]["head_digest"]
        .as_str()
        .unwrap()
        .to_owned();
    let objects = [
        ("<word>", word.to_owned()),
        ("<node>", id("device describe WORD-1")),
        ("<job>", first_id(&job).unwrap()),
        (
            "<queued>",
            id("node invoke WORD-2 echo --no-wait --deliver-within 1h"),
        ),
        ("<file>", lab.sh(format!("sha256sum <{word}.in | cut -c-64")).ok()),
        ("<head>", head),
        ("<rollout>", id("rollout describe WORD")),
        ("<connection>", id("connection ls")),
        (
            "<approval>",
            id("connection request WORD-1 --port guarded --reason WORD --no-wait"),
        ),
        ("<pairing>", id("pairing ls --status pending_approval")),
        ("<session>", first_id(&session).unwrap()),
    ];
    (objects.into(), shell)
}

/// A caller of the API with a token.
struct Caller<'a> {
    lab: &'a Lab,
    token: String,
    /// The method and path of each operation.
    routes: BTreeMap<String, (String, String)>,
}

impl Caller<'_> {
    fn new(lab: &Lab, token: String) -> Caller<'_> {
        let routes = BTreeMap::new();
        let mut caller = Caller { lab, token, routes };
        let document: Value = caller.curl("/openapi.json", &[]).1.parse().unwrap();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, definition) in methods.as_object().unwrap() {
                let operation = definition["operationId"].as_str().unwrap().to_owned();
                caller
                    .routes
                    .insert(operation, (method.to_uppercase(), path.clone()));
            }
        }
        caller
    }

    /// Returns the status and the body. A stream that stays open is read for three seconds.
    fn curl(&self, path: &str, more: &[&str]) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args(["-skg", "-w", "\n%{http_code}"]);
        curl.args([
            "--max-time",
            if path.starts_with("/v1/events") { "3" } else { "60" },
        ]);
        if path.starts_with("/console") || path.contains("/auth/") {
            curl.args(["-L", "-b", "jar", "-c", "jar"]);
        } else {
            curl.args(["--oauth2-bearer", &self.token]);
        }
        curl.args(more)
            .arg(format!("https://127.0.0.1:{}{path}", self.lab.port(1, 0)));
        let output = curl.current_dir(self.lab.path()).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let (body, status) = text.rsplit_once('\n').unwrap();
        (status.parse().unwrap(), body.to_owned())
    }

    /// Opens a browser session, whose cookie replaces any earlier one.
    fn sign_in(&self, secret: &str) {
        let _ = std::fs::remove_file(self.lab.path().join("jar"));
        let (status, body) = self.curl(
            "/v1/auth/sign-in",
            &["-d", &json!({"secret": secret}).to_string()],
        );
        assert_eq!(status, 204, "{body}");
    }

    /// Sends a message that has `text` in field 2. Returns the trailers with the body.
    fn grpc(&self, path: &str, text: &str) -> (u16, String) {
        let length = u8::try_from(text.len()).unwrap();
        let frame = [&[0, 0, 0, 0, length + 2, 0x12, length], text.as_bytes()].concat();
        let frame = if text.is_empty() { vec![0; 5] } else { frame };
        std::fs::write(self.lab.path().join("frame"), frame).unwrap();
        let options = ["-i", "--http2", "-H", "content-type: application/grpc"];
        let (_, all) = self.curl(path, &[&options[..], &["--data-binary", "@frame"]].concat());
        let code = all.split_once("grpc-status: ").expect(path).1;
        let status = match code.split_whitespace().next() {
            Some("0") => 200,
            Some("7") => 403,
            _ => 409,
        };
        (
            status,
            all.replace("date:", "")
                .lines()
                .filter(|line| !line.ends_with("GMT"))
                .collect(),
        )
    }

    fn call(&self, call: &Call, request: &str) -> (u16, String) {
        if let Some(text) = request.strip_prefix("grpc:") {
            return self.grpc(&call.path, text);
        } else if let Some((tool, input)) = request.strip_prefix("mcp:").and_then(|rest| rest.split_once(' '))
        {
            let params = json!({"name": tool, "arguments": input.parse::<Value>().unwrap()});
            let message = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params});
            let (status, body) = self.curl("/mcp", &["--json", &message.to_string()]);
            return (
                if body.contains(r#""isError":true"#) {
                    404
                } else {
                    status
                },
                body,
            );
        }
        let (method, mut path) = self.routes[&call.operation].clone();
        if request.starts_with('{') {
            return self.curl(&path, &["--json", request]);
        }
        let mut query = Vec::new();
        for (name, value) in request.split('&').filter_map(|pair| pair.split_once('=')) {
            match path.contains(&format!("{{{name}}}")) {
                true => path = path.replace(&format!("{{{name}}}"), value),
                false => query.push(format!("{name}={value}")),
            }
        }
        self.curl(&format!("{path}?{}", query.join("&")), &["-X", &method])
    }
}

/// A row of the table of calls.
struct Call {
    operation: String,
    path: String,
    is_open: bool,
    /// The lines of `cases.txt` for it: the line's number, whether it is marked `taken`, and the request.
    cases: Vec<(usize, bool, &'static str)>,
}

fn calls() -> Vec<Call> {
    let mut service = "";
    let mut all = Vec::new();
    let rows = include_str!("../../../crates/proto/calls.txt").lines();
    for row in rows.filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let name = row.split_whitespace().next().unwrap();
        if !row.starts_with(' ') {
            service = name;
            continue;
        }
        let noun = service.rsplit('.').next().unwrap().trim_end_matches("Service");
        let operation = format!("{noun}_{name}");
        let case = |(number, line): (usize, &'static str)| {
            let (first, request) = line.split_once(' ').unwrap_or((line, ""));
            let rest = request.trim().strip_prefix("taken ");
            (first == operation).then(|| (number, rest.is_some(), rest.unwrap_or(request.trim())))
        };
        let cases = Vec::from_iter(include_str!("cases.txt").lines().enumerate().filter_map(case));
        let is_open = row.contains("teams=");
        assert_eq!(
            is_open,
            !cases.is_empty(),
            "{operation} needs a line in cases.txt if it is open to teams"
        );
        all.push(Call {
            path: format!("/{service}/{name}"),
            operation,
            is_open,
            cases,
        });
    }
    all
}

fn fill(text: &str, objects: &Objects) -> String {
    (objects.iter()).fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
}

/// Replaces the values that a request has sent, since a response may repeat them.
fn without_echo(response: &str, request: &str, objects: &Objects) -> String {
    let sent = objects.iter().filter(|(name, _)| request.contains(*name));
    sent.fold(response.to_owned(), |text, (name, value)| {
        text.replace(value, name)
    })
}

/// Leaves out what differs between any two responses: times, log indexes and new ids.
fn gist(response: &str) -> Vec<&str> {
    let words = response.split(|c: char| !c.is_alphanumeric() && !"<>".contains(c));
    Vec::from_iter(words.filter(|word| !word.is_empty() && !word.starts_with(|c: char| c.is_ascii_digit())))
}

/// Follows every link of the console from its first page. Returns the address, status and text of each page.
fn pages(caller: &Caller<'_>) -> Vec<(String, u16, String)> {
    caller.sign_in(&caller.lab.ok("--context aster session create -o name"));
    let mut next = vec!["/console/".to_owned()];
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    while let Some(address) = next.pop() {
        let (status, page) = caller.curl(&address, &[]);
        let links = page
            .split("href=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        for link in links
            .filter(|link| link.starts_with("/console"))
            .map(|link| link.replace("&#38;", "&"))
        {
            // Filters combine without end, so each is tried once for a page.
            let (path, query) = link.split_once('?').unwrap_or((&link, ""));
            let names = query.split('&').map(|pair| pair.split('=').next().unwrap());
            if names.filter(|name| seen.insert(format!("{path}?{name}"))).count() > 0 {
                next.push(link);
            }
        }
        all.push((address, status, page));
    }
    all
}

/// Names and ids that nothing has. An id keeps its time, which may affect a hint.
fn absent(theirs: &Objects) -> Objects {
    let unknown = |(name, value): (&&'static str, &String)| match value.len() {
        26 => (*name, format!("{}00000000", &value[..18])),
        64 => (*name, format!("{:064}", name.as_bytes()[1])),
        _ => (*name, "zucchini".to_owned()),
    };
    theirs.iter().map(unknown).collect()
}

/// One of the other team's names and ids that occurs in the text.
fn leak<'a>(theirs: &'a Objects, text: &str) -> Option<&'a String> {
    let text = text.to_lowercase();
    theirs.values().find(|name| text.contains(&name.to_lowercase()))
}

/// Tries what is not in the table of calls: pages, downloads and connections. Returns the faults of the pages.
fn other_paths(caller: &Caller<'_>, own: &Objects, theirs: &Objects) -> Vec<String> {
    let mut faults = Vec::new();
    let pages = pages(caller);
    assert!(
        pages.iter().any(|(address, ..)| address.contains(&own["<job>"])),
        "the links were not followed"
    );
    for (address, status, page) in &pages {
        if *status != 200 || page.contains("E3100") || leak(theirs, page).is_some() {
            faults.push(format!(
                "{address} gave {status}, and reveals {:?}",
                leak(theirs, page)
            ));
        }
    }
    let download = format!(
        "/v1/blobs/{}/content?holder.kind=job&holder.id={}",
        theirs["<file>"], theirs["<job>"]
    );
    assert_eq!(caller.curl(&download, &[]).0, 404);
    caller
        .lab
        .run(format!(
            "--context aster node connect {} echo --stdio",
            theirs["<node>"]
        ))
        .exits(8, "no node");
    faults
}

/// A machine reports its list of trusted keys, so each team's machines have their own.
fn write_trusted_keys(lab: &Lab, author: &Author) {
    for word in ["aster", MARKER] {
        let list = lab.path().join(format!("{word}-keys.toml"));
        std::fs::write(list, author.trust(&[word])).unwrap();
    }
}

#[test]
fn team_neither_sees_nor_changes_anything_of_another() {
    let mut lab = cluster();
    let author = Author::new();
    let calls = calls();
    write_trusted_keys(&lab, &author);
    lab.ok(format!("pairing ticket --name {MARKER} --file ticket"));
    lab.ok("approval policy set --connections guarded");
    let (own, _shell) = populate(&mut lab, &author, "aster");
    let (theirs, shell) = populate(&mut lab, &author, MARKER);
    // Work of the whole cluster is hidden too, even on the team's own machine.
    lab.ok(format!(
        r#"rollout start echo --node aster-1 --node {MARKER}-1 --input '"{MARKER}"' --yes"#
    ));
    let absent = absent(&theirs);
    let caller = Caller::new(
        &lab,
        lab.ok("--context aster token create --name test --role operator --connect -o name"),
    );
    let their_journal = || {
        lab.ok(format!(
            "--context {MARKER} journal --last 1000 -o jsonl | grep -v 'node\\.'"
        ))
    };
    let before = their_journal();
    let mut faults = Vec::new();
    let send = |call: &Call, request: &str, objects: &Objects| {
        let text = fill(&request.replace("<own>", &own["<node>"]), objects);
        let (status, response) = caller.call(call, &text);
        (status, without_echo(&response, request, objects))
    };

    for call in calls.iter().filter(|call| !call.is_open) {
        let (status, response) = caller.grpc(&call.path, "");
        if status != 403 || leak(&theirs, &response).is_some() {
            faults.push(format!("{} is not refused: {response}", call.operation));
        }
    }
    let cases = calls
        .iter()
        .flat_map(|call| call.cases.iter().map(move |case| (case.0, (call, case))));
    let cases = BTreeMap::from_iter(cases);
    for (call, (_, is_taken, request)) in cases.values() {
        let (status, response) = send(call, request, &theirs);
        let case = format!("{} {request} gave {status} {response}", call.operation);
        if let Some(value) = leak(&theirs, &response) {
            faults.push(format!("{value} is revealed: {case}"));
        } else if *is_taken && !response.contains("E3105") {
            faults.push(format!("the name is not refused: {case}"));
        } else if !is_taken && theirs.keys().any(|name| request.contains(name)) {
            let (usual, text) = send(call, request, &absent);
            if (usual, gist(&text)) != (status, gist(&response)) {
                faults.push(format!("{case}\n  but for an absent object {usual} {text}"));
            }
        }
    }
    faults.extend(other_paths(&caller, &own, &theirs));
    assert_eq!(their_journal(), before);
    assert!(works(&shell));

    // The same requests find the team's own objects, so they were not refused for being malformed.
    for (call, (_, _, request)) in cases.values() {
        let (status, response) = send(call, request, &own);
        // The token is not the owner of what its operator has made or uploaded.
        let is_found = [200, 403, 409].contains(&status) || response.contains("E2500");
        if leak(&theirs, &response).is_some()
            || response.contains("E3100")
            || (request.contains('<') && !is_found)
        {
            faults.push(format!(
                "on its own: {} {request} gave {status} {response}",
                call.operation
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    assert_eq!(their_journal(), before);
}
