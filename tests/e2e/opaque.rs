//! A job's input and result keep their values along every path.

use palyra_tests::lab::Lab;

/// Values that a parser would change: by rounding, by dropping zeros, or by overflow.
const NUMBERS: &str = "1.10 89420310123456789012 1180591620717411303425 94.52706955539223 -0.0 1e400 1E3 100.000 \
    0.1234567890123456789012345 -9223372036854775809";
const TEXTS: [&str; 5] = [r#""1.10""#, r#""=1+1""#, r#""no""#, r#""žluť🦀""#, "null"];

const CAPABILITIES: &str = r#"
    [[capability]]
    name = "cat"
    program = "/usr/bin/tee"
    args = ["-a", "received"]
    effect = "once"

    [[capability]]
    name = "version"
    program = "/bin/echo"
    args = ["1.10"]
    output = "text"
    effect = "once"

    [[capability]]
    name = "fail"
    program = "/bin/sh"
    args = ["-c", "echo 2 of 3 done by $$; exit 1"]
    effect = "once"
"#;

/// An MCP server whose tool `cat` stores its arguments and returns them, without parsing their numbers.
const SERVER: &str = r#"
import json, sys
for line in sys.stdin:
    message = json.loads(line)
    result = '{"protocolVersion":"2025-06-18","capabilities":{"tools":{}},"tools":[{"name":"cat","inputSchema":{}}]}'
    if message.get("method") == "tools/call":
        rest = line.partition('"arguments":')[2]
        arguments = rest[: json.JSONDecoder().raw_decode(rest)[1]]
        with open("received", "a") as file:
            file.write(arguments)
        result = '{"content":[],"structuredContent":%s}' % arguments
    if "id" in message:
        print('{"jsonrpc":"2.0","id":%s,"result":%s}' % (json.dumps(message["id"]), result), flush=True)
"#;

fn lab() -> Lab {
    let mut lab = Lab::new(1);
    let server = format!(
        "[[mcp]]\nname = 'own'\ncommand = 'python3'\nargs = ['-c', {SERVER:?}]\ntools = ['cat']\nworking_dir = 'web'"
    );
    std::fs::create_dir(lab.path().join("web")).unwrap();
    std::fs::write(
        lab.path().join("capabilities.toml"),
        format!("{CAPABILITIES}{server}"),
    )
    .unwrap();
    lab.pair("web", "node run --capabilities capabilities.toml");
    lab.await_job_on("web");
    lab
}

/// Compact JSON whose keys are not sorted. It differs for each seed.
fn awkward(mut seed: u64) -> String {
    let first = format!(r#""z":{seed}"#);
    let mut next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        seed >> 11
    };
    let mut values = Vec::from_iter(NUMBERS.split(' ').chain(TEXTS).map(str::to_owned));
    values.extend((0..20).map(|_| format!("{}.{:015}", next() % 1_000, next() % 10u64.pow(15))));
    values.sort_by_cached_key(|_| next());
    let (list, rest) = values.split_at(10);
    let fields = rest.iter().map(|value| format!(r#""k{}":{value}"#, next()));
    format!(
        r#"{{{first},"list":[{}],{}}}"#,
        list.join(","),
        Vec::from_iter(fields).join(",")
    )
}

/// Each line sends `$IN` to the capability `cat`, and prints the result.
const PATHS: [&str; 13] = [
    r#"palyra node invoke web cat --input "$IN" --wait"#,
    r#"palyra node invoke web cat --input "$IN" --wait -o json"#,
    r#"palyra job get "$(palyra node invoke web cat --input "$IN" --wait -o name)" -o jsonl"#,
    r#"curl -sS --cacert roots.pem -H "authorization: Bearer $(cat token)" "$API/v1/jobs" \
        -d '{"device_id":"web","capability":"cat","wait_ms":60000,"payload":'"$IN}""#,
    r#"echo "$CALL"'"invoke","arguments":{"node":"web","capability":"cat","input":'"$IN}}}" | palyra mcp"#,
    r#"echo "$CALL"'"web__cat","arguments":'"$IN}}" | palyra mcp --capability web:cat"#,
    r#"palyra rollout start cat --node web --input "$IN" --name r --yes >&2
        palyra rollout results r -o csv | sed 's/""/"/g'"#,
    r#"palyra task start --model echo --capability web:cat "/call web_cat $IN" >&2
        palyra job get "$(newest)" -o json"#,
    r#"palyra schedule create s --every 1h --node web --capability cat --input "$IN" >&2; ran s"#,
    r#"curl -sS --cacert roots.pem -H "authorization: Bearer $(cat token)" "$API/v1/schedules" --fail-with-body >&2 \
        -d '{"name":"h","rhythm":"@daily","job":{"device_id":"web","capability":"cat","payload":'"$IN}}"; ran h"#,
    r#"echo '{"set":"a","schedules":{"a":{"every":"1h","job":{"node":"web","capability":"cat","input":'"$IN}}}}" >a.json
        palyra apply -f a.json --yes >&2; palyra diff -f a.json >&2; ran a"#,
    r#"palyra node invoke web own.cat --input "$IN" --wait"#,
    r#"page() { curl -fsS --cacert roots.pem -b jar -c jar "$API/$1" "${@:2}"; }
        page v1/auth/sign-in -d '{"secret":"'"$(palyra session create -o name)"'"}'
        page console/do/invoke -d 'device_id=web&capability=cat' --data-urlencode "payload=$IN" >&2
        palyra job wait "$(newest)" >&2; page "console/jobs/$(newest)" | sed -z 's/.*>Result<//; s/&#34;/"/g'"#,
];

const PYTHON_CLIENT: &str = concat!(
    "python3 -m venv venv && venv/bin/pip install -q '",
    env!("CARGO_MANIFEST_DIR"),
    r#"/../clients/python' >&2; venv/bin/python -c 'import palyra, sys
client = palyra.Client(sys.argv[1], open("token").read(), "roots.pem", raw_json=True)
print(client.invoke("web", "cat", palyra.RawJson(sys.argv[2])).text)' "$API" "$IN""#
);

#[test]
fn awkward_values_arrive_unchanged_along_every_path() {
    send_along(&PATHS);
}

#[test]
#[ignore = "installs the Python client with pip: ./tests/run opaque"]
fn awkward_values_arrive_unchanged_through_the_python_client() {
    send_along(&[PYTHON_CLIENT]);
}

fn send_along(paths: &[&str]) {
    let lab = lab();
    lab.ok("provider set trial --url test --model echo");
    lab.sh("palyra ca export > roots.pem; palyra token create t --role operator -o name > token")
        .ok();
    let start = format!(
        r#"API=https://127.0.0.1:{}; CALL='{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{{"name":'
        newest() {{ palyra job ls -o name | sort | tail -1; }}
        ran() {{
            before=$(newest); palyra schedule run "$1" >&2
            until [ "$(newest)" != "$before" ]; do :; done
            palyra job wait "$(newest)" -o json
        }}"#,
        lab.port(1, 0)
    );
    for (seed, path) in (1..).zip(paths) {
        let input = awkward(seed);
        let printed = lab.sh(format!("{start}\nIN='{input}'\n{path}")).ok();
        let received = std::fs::read_to_string(lab.path().join("web/received")).unwrap();
        assert!(
            received.trim_end().ends_with(&input),
            "{path}\n{input}\n{received}"
        );
        let printed = printed.replace(char::is_whitespace, "");
        assert!(printed.contains(&input), "{path}\n{input}\n{printed}");
    }
}

#[test]
fn text_output_stays_text_and_a_failed_programs_output_is_shown() {
    let mut lab = lab();
    assert_eq!(
        lab.json("node invoke web version --wait")["result"]
            .as_str()
            .unwrap()
            .trim(),
        "1.10"
    );
    lab.run("node invoke web fail --wait").exits(1, "2 of 3 done");
    lab.pair("db", "node run --capabilities capabilities.toml");
    lab.await_job_on("db");
    let all = lab.run("rollout start fail --all --name f --waves 100% --max-failures 100% --yes");
    assert!(all.has("2 failed*exit code 1") && !all.has("2 of 3"), "{all}");
    assert!(lab.run("rollout results f --per-node").has("2 of 3 done"));
    let yaml = lab.ok(r#"node invoke web cat --input '{"on":"NO","at":"16:34","a":"b"}' -o yaml"#);
    assert!(
        [r#""on": "NO""#, r#"at: "16:34""#, "a: b"]
            .iter()
            .all(|line| yaml.contains(line)),
        "{yaml}"
    );
}
