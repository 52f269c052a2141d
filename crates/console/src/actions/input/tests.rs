//! Tests of generated fields: their HTML, and the JSON that a submitted form becomes.

use askama::Template;
use palyra_host::schema::parameters;
use serde_json::json;

use super::*;

#[derive(Template)]
#[template(path = "input.html")]
struct Html<'a> {
    input: &'a InputField,
}

const SCHEMA: &str = r#"{"required":["name","mode"],"properties":{"name":{"type":"string"},"n":{"type":"integer"},
    "x":{"type":"number"},"on":{"type":"boolean"},"mode":{"enum":["a",1],"default":"a"},"list":{"type":"array"}}}"#;

fn submit(form: &str, raw: &str) -> std::result::Result<String, String> {
    json(&parameters(SCHEMA), &Params::parse(form.as_bytes()), raw).map_err(|failure| failure.message)
}

#[test]
fn fields_replace_properties_of_the_raw_json_which_alone_is_sent_unchanged() {
    assert_eq!(
        submit("in-name=7&in-n=%2B07&in-x=", "").unwrap(),
        r#"{"name":"7","n":7,"mode":"a"}"#
    );
    assert_eq!(
        submit("in-mode=1&in-x=.5", r#"{"mode":"a","name":"","more":1}"#).unwrap(),
        r#"{"mode":1,"name":"","more":1,"x":0.5}"#
    );
    assert_eq!(submit("", "[1.10]").unwrap(), "[1.10]");
}

#[test]
fn invalid_field_is_refused_by_name() {
    for (form, raw, cause) in [
        ("", "", "“name” is empty"),
        ("in-name=a&in-n=1.5", "", "“n” must be a whole number"),
        ("in-name=a&in-x=1,5", "", "“x” must be a number"),
        ("in-name=a&in-x=NaN", "", "“x” must be a number"),
        ("in-name=a&in-on=yes", "", "“on” is not one of"),
        ("in-name=a&in-list=a,b", "", "“list” is not JSON"),
        ("in-name=a", "[1]", "must be an object"),
        ("in-name=a&in-gone=1", "{}", "not those that the form showed"),
    ] {
        let refused = submit(form, raw).unwrap_err();
        assert!(refused.contains(cause), "{form}: {refused}");
    }
}

#[test]
fn text_of_a_schema_cannot_become_markup_or_reorder_the_page() {
    let evil = "\"'></textarea></select><script>\u{202e}";
    for property in [
        json!({"type": "string", "description": evil, "default": evil}),
        json!({"type": evil, "title": evil}),
        json!({"enum": [evil]}),
    ] {
        let listed = parameters(&json!({"properties": {evil: property}}).to_string());
        let typed = Params::of(&name_of(&listed[0]), "\"></textarea><script>");
        let input = &fields(&listed, &typed)[0];
        let html = Html { input }.render().unwrap();
        assert!(!html.contains("<script") && !html.contains("\"'"), "{html}");
        let shown = [&input.label, &input.hint]
            .into_iter()
            .chain(input.options.iter().map(|it| &it.1));
        assert!(shown.into_iter().all(|text| !text.contains('\u{202e}')), "{html}");
    }
}

#[test]
fn any_input_typed_into_its_generated_form_becomes_the_same_json() {
    const PIECES: [&str; 12] = [
        "a", "é", " ", "\"", "&", "=", "%41", "+", "\r\n", "\\", "<", "in-",
    ];
    let mut state = 1_u64;
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(state >> 33).unwrap() % limit
    };
    for _ in 0..500 {
        let (mut properties, mut input) = (Map::new(), Map::new());
        for at in 0..=below(5) {
            let text = String::from_iter((0..below(4)).map(|_| PIECES[below(PIECES.len())]));
            let number = i32::try_from(below(2_000)).unwrap() - 1_000;
            let (property, value) = match below(6) {
                0 => (
                    json!({"type": "string"}),
                    json!(format!("1{}1", text.replace("\r\n", ""))),
                ),
                1 => (json!({"type": "integer"}), json!(number)),
                2 => (json!({"type": "number"}), json!(f64::from(number) + 0.25)),
                3 => (json!({"type": "boolean"}), json!(number > 0)),
                4 => (
                    json!({"enum": [number, text, null]}),
                    json!([number, text, null])[below(3)].clone(),
                ),
                _ => (json!({}), json!({"k": [text, number]})),
            };
            properties.insert(format!("{text}{at}"), property);
            input.extend((below(4) > 0).then_some((format!("{text}{at}"), value)));
        }
        let listed = parameters(&json!({ "properties": properties }).to_string());
        let mut body = form_urlencoded::Serializer::new(String::new());
        for (field, parameter) in fields(&listed, &Params::default()).iter().zip(&listed) {
            let typed = match (input.get(&parameter.name), field.kind) {
                (None, _) => String::new(),
                (Some(Value::String(text)), "text") => text.clone(),
                (Some(value), _) => value.to_string(),
            };
            assert!(
                field.options.is_empty() || typed.is_empty() || field.options.iter().any(|it| it.0 == typed)
            );
            body.append_pair(&field.name, &typed);
        }
        let sent = json(&listed, &Params::parse(body.finish().as_bytes()), "").unwrap();
        assert_eq!(sent, Value::Object(input).to_string());
    }
}
