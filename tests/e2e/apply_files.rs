//! The reader and the writers of configuration files, through `palyra apply --offline`. No cluster is needed.

use std::path::Path;
use std::process::Command;

use palyra_tests::cluster::{Answer, binary, output};
use serde_json::{Map, Value, json};
use tempfile::TempDir;

const REFERENCE: &str = "../docs/reference/apply.md";

/// The blocks of code in this language on a page.
pub(crate) fn blocks(page: &str, language: &str) -> Vec<String> {
    let (text, start) = (std::fs::read_to_string(page).unwrap(), format!("```{language}\n"));
    let blocks = text.split(&start).skip(1);
    (blocks.map(|rest| rest.split_once("```").unwrap().0.to_owned())).collect()
}

/// The reference's example of each kind.
pub(crate) fn example() -> String {
    blocks(REFERENCE, "toml").remove(0)
}

/// A text as editors save it: plain, with a byte order mark, with CRLF, and as UTF-16 of both byte orders.
pub(crate) fn encodings(text: &str) -> [Vec<u8>; 5] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        text.into(),
        format!("\u{feff}{text}").into(),
        text.replace('\n', "\r\n").into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

struct Dir(TempDir);

impl Dir {
    fn new() -> Dir {
        Dir(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    fn palyra(&self, arguments: &str) -> Answer {
        let mut command = Command::new(binary("palyra"));
        command
            .current_dir(self.0.path())
            .env("PALYRA_HOME", self.0.path().join(".home"));
        output(command.env_remove("PALYRA_OUTPUT").args(arguments.split(' ')))
    }

    /// The objects in `path`, written in `format`.
    #[track_caller]
    fn convert(&self, path: &str, format: &str) -> String {
        let answer = self.palyra(&format!("apply --offline -f {path} -o {format}"));
        assert_eq!(answer.code, 0, "{path}: {}{}", answer.out, answer.err);
        answer.out
    }

    #[track_caller]
    fn read(&self, name: &str, content: impl AsRef<[u8]>) -> Value {
        self.write(name, content);
        serde_json::from_str(&self.convert(name, "json")).unwrap()
    }

    fn problems(&self, path: &str) -> Vec<Value> {
        let answer = self.palyra(&format!("apply --offline -f {path} -o json"));
        assert_eq!(answer.code, 2, "{}", answer.err);
        let all: Value = serde_json::from_str(&answer.out).expect(&answer.err);
        all["problems"].as_array().unwrap().clone()
    }
}

fn expect_file(path: &str, generated: &str) {
    if std::fs::read_to_string(path).unwrap() != generated {
        let may_update = std::env::var("UPDATE_EXPECT").is_ok();
        assert!(may_update, "{path} is out of date; UPDATE_EXPECT=1 rewrites it");
        std::fs::write(path, generated).unwrap();
    }
}

/// The rows of the reference for the keys of one table and of the tables in it.
fn rows(prefix: &str, table: &Value) -> String {
    let mut text = String::new();
    for (key, field) in table["properties"].as_object().into_iter().flatten() {
        let mut help = field["description"]
            .as_str()
            .unwrap()
            .trim_end_matches('.')
            .to_owned();
        if let Some(words) = field["enum"].as_array() {
            let words = Vec::from_iter(words.iter().map(|word| format!("`{}`", word.as_str().unwrap())));
            help += &format!(". One of {}", words.join(", "));
        }
        let rules = table["allOf"].as_array().into_iter().flatten();
        let mark = match rules
            .into_iter()
            .find(|rule| rule.to_string().contains(&format!("\"{key}\"")))
        {
            Some(rule) if rule["oneOf"].is_array() => {
                let keys = [0, 1].map(|at| rule["oneOf"][at]["required"][0].as_str().unwrap());
                &format!(" (this or `{}`)", keys[usize::from(keys[0] == key)])
            }
            Some(_) => " (required)",
            None => "",
        };
        let is_secret = field["maxProperties"] == 1;
        let mark = if is_secret { " (secret)" } else { mark };
        text += &format!("| `{prefix}{key}`{mark} | {help} |\n");
        if !is_secret && !help.contains("with the keys of a schedule's") {
            text += &rows(&format!("{prefix}{key}."), field);
            text += &rows(&format!("{prefix}{key}[]."), &field["items"]);
        }
    }
    text
}

/// Validates TOML files with Python's `jsonschema`. Returns whether all are valid, or `None` without that package.
pub(crate) fn is_valid(files: &[&Path]) -> Option<bool> {
    let python = |script: &str| {
        let mut command = Command::new("python3");
        command
            .args(["-c", script, "../docs/apply.schema.json"])
            .args(files);
        command.output().is_ok_and(|ended| ended.status.success())
    };
    if !python("import jsonschema, tomllib") {
        palyra_tests::skip("validating against the schema needs Python with jsonschema");
        return None;
    }
    Some(python(
        "import json, jsonschema, sys, tomllib\n\
         for name in sys.argv[2:]: jsonschema.validate(tomllib.load(open(name, 'rb')), json.load(open(sys.argv[1])))",
    ))
}

#[test]
fn schema_and_reference_are_current() {
    let dir = Dir::new();
    let text = dir.palyra("export --schema").out;
    expect_file("../docs/apply.schema.json", &text);
    let (schema, page): (Value, _) = (
        serde_json::from_str(&text).unwrap(),
        std::fs::read_to_string(REFERENCE).unwrap(),
    );
    let mut page = format!("{}-->\n", page.split_once("-->\n").unwrap().0);
    let whole = dir.read("example.toml", blocks(REFERENCE, "toml").concat());
    for (key, kind) in schema["properties"].as_object().unwrap() {
        if kind["type"] != "object" {
            continue;
        }
        assert!(whole[key].is_object(), "the example lacks {key}");
        let (name, rows) = match &kind["additionalProperties"] {
            Value::Bool(_) => ("", rows("", kind)),
            one => (".NAME", rows("", one)),
        };
        page += &format!("\n### `{key}{name}`\n{}\n", kind["description"].as_str().unwrap());
        if !rows.is_empty() {
            page += &format!("\n| key | meaning |\n|---|---|\n{rows}");
        }
    }
    expect_file(REFERENCE, &page);

    let short = dir.read("example.yaml", &blocks(REFERENCE, "yaml")[0]);
    assert_eq!(
        (&short["budgets"], &short["labels"]),
        (&whole["budgets"], &whole["labels"])
    );
    dir.read("guide.toml", &blocks("../docs/guides/apply.md", "toml")[0]);
    dir.write("wrong.toml", example().replace("tokens =", "token ="));
    let [example, guide, wrong] =
        ["example.toml", "guide.toml", "wrong.toml"].map(|name| dir.0.path().join(name));
    if let Some(accepts) = is_valid(&[&example, &guide]) {
        assert!(accepts, "the schema refuses an example");
        assert_eq!(is_valid(&[&wrong]), Some(false));
    }
}

#[test]
fn spellings_of_one_configuration_give_the_same_objects() {
    let dir = Dir::new();
    let yaml = "x-base: &base { per: Day, tokens: '1,500,000' }\nbudgets:\n  a: { <<: *base, each: yes }\n---\n---\n\
        labels:\n  007: { v: 1.10, country: no, hex: 0x10, on: true, day: 2026-01-02 }\n\
        notifications:\n  ops:\n    on: node.offline, job.failed\n    Alive-Every: off\n\
        access_policy: { file: rules.cedar }\n";
    let toml = "[budgets.a]\nper = 'day'\ntokens = '1.5M'\neach = true\n\
        [labels.007]\nv = 1.10\ncountry = 'no'\nhex = 0x10\non = true\nday = 2026-01-02\n\
        [notifications.ops]\nevents = ['node.offline', 'job.failed']\nalive_every = 0\n\
        [access_policy]\ntext = '''\n// é\npermit (principal, action, resource);\n'''\n";
    let cedar = "// é\npermit (principal, action, resource);\n";
    let expected = json!({
        "access_policy": { "text": cedar },
        "budgets": { "a": { "tokens": "1500k", "per": "day", "each": true } },
        "labels": { "007": { "v": "1.10", "country": "no", "hex": "0x10", "on": "true", "day": "2026-01-02" } },
        "notifications": { "ops": {
            "url": { "env": "NOTIFY_OPS_URL" }, "events": ["node.offline", "job.failed"], "alive_every": "0s",
        } },
    });
    for ((yaml, toml), cedar) in (encodings(yaml).iter().zip(encodings(toml))).zip(encodings(cedar)) {
        dir.write("sub/rules.cedar", cedar);
        assert_eq!(dir.read("sub/a.YML", yaml), expected);
        assert_eq!(dir.read("sub/a.toml", toml), expected);
    }
    assert_eq!(dir.read("sub/no-extension", yaml), expected);
    assert_eq!(dir.read("sub/no-extension", toml), expected);
}

/// A file's extension and text, and the line and a part of the message of one of its problems.
const MISTAKES: &[(&str, &str, u64, &str)] = &[
    ("toml", "\n[budget.a]", 2, "did you mean `budgets`?"),
    ("toml", "[budgets.a]\n\ntokns = 1", 3, "did you mean `tokens`?"),
    ("toml", "[budgets.b]\ntokens = '1,5M'", 2, "comma with a unit"),
    ("toml", "[budgets.c]\ntokens = 5", 1, "`per` is missing"),
    ("toml", "[[budgets]]\nname = 'a'", 1, "one table for each name"),
    ("toml", "a = 1\nb = “x”\n", 2, "typographic quote"),
    ("toml", "[labels.a.example]\nx = 1", 1, "has a dot in quotes"),
    ("toml", "[enrolment_keys.a]\nuses = 1\nttl = 90", 3, "write 90d"),
    ("toml", "[enrolment_keys.b]\nuses = 5000000000", 2, "from 1 to"),
    (
        "toml",
        "[schedules.a]\ncron = '@daily'\nevery = '1h'",
        3,
        "only one of",
    ),
    ("toml", "[egress]\nports = [70000]", 2, "1 to 65535"),
    (
        "toml",
        "[notifications.a]\nurl = 'https://h/hunter2'",
        2,
        "is a secret",
    ),
    (
        "toml",
        "[notifications.b]\nurl.env = 'https://h/hunter2'",
        2,
        "name of a variable",
    ),
    ("toml", "[access_policy]\nfile = 'gone'", 2, "cannot read"),
    ("yaml", "schedules:\n  b:\n    cron: */5 * * * *", 3, "in quotes"),
    (
        "yaml",
        "schedules:\n  c:\n    rollout:\n      selector: !role",
        4,
        "in quotes",
    ),
    (
        "yaml",
        "schedules:\n  d:\n    job:\n      node: x\n      timeout: 5s",
        5,
        "`deadline`?",
    ),
    (
        "yaml",
        "labels:\n  b:\n    x: 1\n    x: 2",
        4,
        "already on line 3",
    ),
    (
        "yaml",
        "labels:\n  c: {x: 1}\n---\nlabels:\n  C: {y: 2}",
        5,
        "already defined at",
    ),
    ("yaml", "labels:\n  d:\n    x: 1\n    y:", 4, "has no value"),
    ("yaml", "labels:\n\te: {}", 2, "not tabs"),
    ("yaml", "set: a\n---\nset: b", 3, "each set on its own"),
    ("yaml", "# é\ndevice_policy:\n  # recovery: 1d", 2, "is empty"),
    ("yaml", "- a", 1, "needs a table"),
    (
        "yaml",
        "notifications:\n  c:\n    events: []",
        3,
        "`events` is empty",
    ),
    ("toml", "[notifications.d]\non = ' , '", 2, "`on` is empty"),
    ("json", "{\n\"labels\": ]", 2, "invalid JSON"),
];

#[test]
fn mistakes_get_their_line_and_cause() {
    let dir = Dir::new();
    let levels = (1..30).map(|n| format!("x-{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9)));
    let bomb = format!("x-0: &a0 [x]\n{}", String::from_iter(levels));
    let wide = format!("x-a: &a {}\nx-b: [{}]", "x".repeat(100_000), "*a,".repeat(10_000));
    let (deep, large) = (format!("a: {}", "[".repeat(500_000)), "#".repeat(5 << 20));
    let digits = format!(
        "x-a: &a 0.{}\nx-b: [{}]",
        "1".repeat(100_000),
        "*a,".repeat(30_000)
    );
    let quoted = format!("x-a: {}", "[\"]\",".repeat(60_000));
    let chain = String::from_iter((1..200).map(|n| format!("x-{n}: &a{n} [*a{}]\n", n - 1)));
    let chain = format!("x-0: &a0 x\n{chain}");
    let key = ["a"; 70].join(".");
    let keys = format!("x-a = {}1{}", format!("{{{key} = ").repeat(70), "}".repeat(70));
    let tables = String::from_iter((0..4000).map(|n| format!("x-{n}.{key} = 1\n")));
    let mut cases = MISTAKES.to_vec();
    cases.extend([
        ("yaml", digits.as_str(), 2, "too many values"),
        ("yaml", &quoted, 1, "nested too deeply"),
        ("yaml", &chain, 129, "nested too deeply"),
        ("json", &deep[3..], 1, "nested too deeply"),
        ("toml", &keys, 1, "nested too deeply"),
        ("toml", &tables, u64::MAX, "too many values"),
        ("yaml", bomb.as_str(), u64::MAX, "too many values"),
        ("yaml", &wide, u64::MAX, "too many values"),
        ("yaml", &deep, 1, "nested too deeply"),
        ("toml", &large, 0, "larger than"),
    ]);
    let mut paths = Vec::new();
    for (at, (extension, text, ..)) in cases.iter().enumerate() {
        paths.push(format!("all/{at}.{extension}"));
        dir.write(&paths[at], text);
    }
    let problems = dir.problems(&paths.join(" "));
    for (at, (extension, _, line, cause)) in cases.iter().enumerate() {
        let own = Vec::from_iter(
            problems
                .iter()
                .filter(|it| it["file"] == format!("all/{at}.{extension}")),
        );
        let is_expected = |it: &&Value| {
            (*line == u64::MAX || it["line"] == *line) && it["message"].as_str().unwrap().contains(cause)
        };
        assert!(
            own.iter().any(is_expected),
            "{at}: no {cause:?} on line {line}: {own:?}"
        );
    }
    assert!(!json!(problems).to_string().contains("hunter2"));
}

#[test]
fn repeated_mistakes_do_not_fill_the_memory() {
    let dir = Dir::new();
    let keys = String::from_iter((0..1000).map(|n| format!("k{n} = 1\n")));
    dir.write("a.toml", format!("[budgets.{}]\n{keys}", "a".repeat(1 << 20)));
    let problems = dir.problems("a.toml");
    assert!(
        problems.len() < 10
            && problems
                .iter()
                .any(|it| it.to_string().contains("the rest was not read"))
    );
}

#[test]
fn phone_number_in_yaml_keeps_its_plus() {
    let job = "schedules: {s: {every: 1h, job: {node: n, capability: c, input: [+420123456789, +7]}}}";
    let read = Dir::new().read("a.yaml", job);
    assert_eq!(read["schedules"]["s"]["job"]["input"], r#"["+420123456789",7]"#);
}

#[test]
fn input_keeps_its_digits_and_the_order_of_its_keys() {
    let dir = Dir::new();
    let input = r#"{"z":1.10,"sim":89420310123456789012,"b":[1234e56,-0,94.52706955539223,1E+2],"a":0.5}"#;
    let job = format!(
        r#"{{"schedules":{{"s":{{"every":"1h","job":{{"node":"n","capability":"c","input":{input}}}}}}}}}"#
    );
    let toml = job[1..job.len() - 1]
        .replace(':', "=")
        .replace("0.5", "+0.5")
        .replace("1234e", "1_234e");
    for (name, text) in [
        ("a.json", job.clone()),
        ("a.yaml", job.replace("0.5", ".5")),
        ("a.toml", toml),
    ] {
        dir.write(name, text);
        for format in ["toml", "yaml", "json"] {
            let again = dir.read(&format!("again.{format}"), dir.convert(name, format));
            assert_eq!(
                again["schedules"]["s"]["job"]["input"], input,
                "{name} through {format}"
            );
        }
    }
}

#[test]
fn directory_names_the_json_configuration_that_it_skips() {
    let dir = Dir::new();
    dir.write("d/a.toml", "[labels.a]\nx = 1");
    dir.write("d/b.json", r#"{"labels": {"b": {"x": "\ud83d\ude00"}}}"#);
    dir.write("d/schema.json", r#"{"type": "object"}"#);
    let skipped = dir.palyra("apply --offline -f d").err;
    assert!(
        skipped.contains("d/b.json is skipped") && !skipped.contains("schema.json"),
        "{skipped}"
    );
    let both = dir.palyra("apply --offline -f d -f d/b.json -o yaml");
    assert!(both.out.contains('😀') && both.err.is_empty(), "{}", both.err);
}

#[test]
fn directories_skip_only_hidden_and_foreign_files() {
    let dir = Dir::new();
    for name in [".hidden.toml", ".git/a.yaml", "a.toml~", "README.md"] {
        dir.write(&format!("config/{name}"), "[not valid");
    }
    dir.write("blank.yaml", "# nothing\n");
    for path in ["config", "blank.yaml", "-"] {
        let answer = dir.palyra(&format!("apply -f {path} --set a --prune --yes"));
        assert!(answer.code == 2 && answer.err.contains("E2831"), "{}", answer.err);
    }
    dir.write("config/a.toml", "[labels.a]\nx = 1");
    dir.write("config/deep/er/b.yml", "labels: { b: { x: 2 } }");
    std::os::unix::fs::symlink("..", dir.0.path().join("config/deep/loop")).unwrap();
    let all: Value = serde_json::from_str(&dir.convert("config -f config/a.toml", "json")).unwrap();
    assert_eq!(all, json!({ "labels": { "a": { "x": "1" }, "b": { "x": "2" } } }));
    let unnamed = dir.palyra("apply -f config --prune --yes");
    assert!(
        unnamed.code == 2 && unnamed.err.contains("name of the set"),
        "{}",
        unnamed.err
    );

    dir.write("config/c.toml", "\n[labels.b]");
    assert_eq!(
        dir.problems("config")[0]["message"],
        "is already defined at config/c.toml:2"
    );
    std::os::unix::fs::symlink("gone", dir.0.path().join("config/shared")).unwrap();
    assert_eq!(dir.palyra("apply --offline -f config").code, 8);
}

/// Pieces of text that mean something in TOML, in YAML or to a terminal.
const PIECES: &str = "a|no|on|null|~|1.10|0x1|-|- |: |#| #|'|'''|\"|\\|\n|\n|\n\n|\r|\t| |  |é|😀|\u{1b}|\u{7f}|\
    \u{85}|\u{2028}|\u{feff}|\u{202e}|<<|*a|&a|!|%|@|[|]|{|}|,|=|.|---|...|?|>";

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = (self.0.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn text(&mut self) -> String {
        let pieces = Vec::from_iter(PIECES.split('|'));
        (0..=self.below(5))
            .map(|_| pieces[self.below(pieces.len())])
            .collect()
    }

    fn value(&mut self, depth: usize) -> Value {
        match self.below(if depth == 0 { 4 } else { 6 }) {
            0 => json!([json!(true), json!(-7), json!(u64::MAX), json!(0.5), Value::Null][self.below(5)]),
            1..=3 => self.text().into(),
            4 => (0..self.below(4)).map(|_| self.value(depth - 1)).collect(),
            _ => self.table(depth - 1),
        }
    }

    fn table(&mut self, depth: usize) -> Value {
        Map::from_iter((0..=self.below(3)).map(|_| (self.text(), self.value(depth)))).into()
    }
}

#[test]
fn random_configurations_survive_every_format() {
    let (dir, mut random, mut given) = (Dir::new(), Random(36), json!({}));
    for at in 0..300 {
        given["labels"][format!("{at}{}x", random.text())] = json!({ random.text(): random.text() });
        given["schedules"][format!("s{at}")] = json!({
            "cron": "@daily",
            "start_within": format!("{}ms", (1 + random.below(99)) * [1, 1000, 3_600_000][random.below(3)]),
            "task": { "model": "m", "prompt": format!("p{}", random.text()) },
            "job": { "node": "n", "capability": "c", "input": random.table(2).to_string() },
        });
    }
    let first = dir.read("given.json", given.to_string());
    assert_eq!(first["labels"], given["labels"]);
    for (name, schedule) in given["schedules"].as_object().unwrap() {
        let read = &first["schedules"][name];
        assert_eq!(read["task"], schedule["task"]);
        let input = &read["job"]["input"];
        let input = input.as_str().map_or_else(|| input.to_string(), str::to_owned);
        assert_eq!(input, schedule["job"]["input"]);
    }
    for format in ["toml", "yaml"] {
        let text = dir.convert("given.json", format);
        assert!(!text.contains(['\u{1b}', '\u{202e}', '\r']));
        let again = dir.read(&format!("again.{format}"), &encodings(&text)[3]);
        // Comparing the texts also compares the order of keys.
        assert!(
            again.to_string().as_str() == first.to_string().as_str(),
            "{format} changed it"
        );
    }
}

#[test]
fn damaged_files_never_crash_the_reader() {
    let (dir, mut random) = (Dir::new(), Random(3));
    dir.write("example.toml", example());
    for format in ["toml", "yaml"] {
        let text = Vec::from_iter(dir.convert("example.toml", format).chars());
        for at in 0..200 {
            let (mut damaged, start) = (text.clone(), random.below(text.len()));
            let end = text.len().min(start + [0, 1, 9, 9999][random.below(4)]);
            damaged.splice(start..end, random.text().chars());
            dir.write(&format!("all/{at}.{format}"), String::from_iter(damaged));
        }
    }
    let problems = dir.problems("all");
    assert!(problems.len() > 400);
    for it in problems {
        let text = std::fs::read_to_string(dir.0.path().join(it["file"].as_str().unwrap())).unwrap();
        let line = usize::try_from(it["line"].as_u64().unwrap()).unwrap();
        assert!((1..=text.lines().count().max(1)).contains(&line), "{it}");
    }
}
