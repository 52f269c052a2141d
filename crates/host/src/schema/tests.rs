//! Tests of the ways to write a schema, and of the list of its parameters.

use super::*;

const COMPACT: &str = concat!(
    r#"{"type":"object","required":["zone"],"#,
    r#""properties":{"zone":{"type":"string","description":"é"},"a":{"default":1.5}}}"#
);

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    input_schema: InputSchema,
}

fn load(toml: &str, dir: &Path) -> Result<String, String> {
    let entry: Entry = toml::from_str(toml).map_err(|error| error.message().to_owned())?;
    entry.input_schema.load(dir)
}

#[test]
fn table_text_and_file_give_the_same_schema_in_the_authors_order() {
    let dir = tempfile::tempdir().unwrap();
    let pretty = format!("{:#}", serde_json::from_str::<Value>(COMPACT).unwrap());
    let saved = format!("\u{feff}{}", pretty.replace('\n', "\r\n"));
    std::fs::write(dir.path().join("bom.json"), &saved).unwrap();
    let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(dir.path().join("utf16.json"), utf16).unwrap();
    for toml in [
        "[input_schema]\ntype = 'object'\nrequired = ['zone']\n\
         properties.zone = { type = 'string', description = 'é' }\nproperties.a.default = 1.5",
        "input_schema = { type = 'object', required = ['zone'], properties = \
         { zone = { type = 'string', description = 'é' }, a = { default = 1.5 } } }",
        &format!("input_schema = '''\n  {pretty}\n'''"),
        "input_schema = 'bom.json'",
        "input_schema = './utf16.json'",
    ] {
        assert_eq!(load(toml, dir.path()).as_deref(), Ok(COMPACT), "{toml}");
    }
    assert_eq!(load("", dir.path()).as_deref(), Ok(""));
}

#[test]
fn unusable_schema_is_refused_with_its_cause() {
    let long = format!("{{ description = '{}' }}", "x".repeat(MAX));
    let deep = format!("'{{\"a\":{}{}}}'", "[".repeat(DEPTH), "]".repeat(DEPTH));
    for (value, cause) in [
        ("'missing.json'", "(/nowhere/missing.json) cannot be read"),
        ("'{\"a\": }'", "not valid JSON: expected value at line 1"),
        ("'{“a”: 1}'", "typographic quote"),
        ("'[1]'", "must be a JSON object"),
        ("true", "must be a JSON object"),
        ("{ default = 2026-01-01 }", "in quotes"),
        ("{ maximum = inf }", "inf or nan"),
        (&long, "the limit is 8192"),
        (&deep, "64 levels"),
    ] {
        let error = load(&format!("input_schema = {value}"), Path::new("/nowhere")).unwrap_err();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn each_parameter_is_described_in_one_line() {
    let schema = r#"{"required":["b"],"properties":{
        "b":{"type":["string","null"],"description":"two\nlines"},
        "a\nz":{"enum":["x",1],"default":"x"},
        "n":{"anyOf":[{"type":"null"},{"type":"integer"}],"title":"N"},
        "list":{"type":"array","items":{"type":"string"}},
        "odd":true}}"#;
    assert_eq!(
        describe(schema),
        "\n    b (string, required): two lines\n    a z (\"x\" | 1, default \"x\")\n    n (integer): N\
         \n    list (array of string)\n    odd (any)"
    );
    for schema in ["", "[]", r#"{"properties":[1],"required":7}"#] {
        assert_eq!(describe(schema), "");
    }
}
