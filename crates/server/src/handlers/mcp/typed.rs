//! Offers chosen capabilities as tools of their own, with the node's input schema. A call of one is an `invoke`.
//!
//! Only the user chooses them, because a node writes their descriptions and schemas, and those reach a model's prompt.

use palyra_control::Error;
use palyra_proto::node::v1::Capability;
use palyra_state::Digest;
use serde_json::{Map, Value, json};

use super::message::quoted;
use super::output::start;
use super::{Exchange, catalog, is_transient, reads};

/// The most typed tools. Each takes room in every prompt.
const TOOLS_MAX: usize = 32;
/// The longest tool name. Model APIs accept 64 characters, of which clients use some for the server's name.
const NAME_MAX: usize = 48;
/// The most bytes of a node's description of a tool.
const DESCRIPTION_MAX: usize = 1_024;
/// The argument that holds the idempotency key. It is not `key`, which capabilities use themselves.
const KEY: &str = "idempotency_key";

/// A capability of one node, as a tool.
#[derive(Debug)]
pub(super) struct Typed {
    /// Has only letters, digits, `_` and `-`. It contains `__`, which no fixed tool's name does.
    pub(super) name: String,
    node: String,
    capability: String,
}

/// Parses comma-separated lists of `NODE:CAPABILITY`.
pub(super) fn parse(lists: &[String]) -> Result<Vec<Typed>, String> {
    let mut pairs = Vec::new();
    for text in lists.iter().flat_map(|list| list.split(',')) {
        let pair = text
            .rsplit_once(':')
            .map(|(node, name)| (node.trim(), name.trim()));
        let pair = pair.filter(|(node, name)| !node.is_empty() && !name.is_empty() && text.len() <= 256);
        pairs.push(pair.ok_or_else(|| format!("E2280: capability {} is not NODE:CAPABILITY", quoted(text)))?);
    }
    pairs.sort_unstable();
    pairs.dedup();
    if pairs.len() > TOOLS_MAX {
        return Err(format!(
            "E2280: choose at most {TOOLS_MAX} capabilities; the tool invoke reaches the others"
        ));
    }
    let plain = |(node, capability): &(&str, &str)| {
        let prefix = if node.starts_with(|first: char| first.is_ascii_alphabetic()) {
            ""
        } else {
            "n"
        };
        format!("{prefix}{node}__{capability}")
            .replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
    };
    let typed = pairs.iter().map(|pair| {
        let mut name = plain(pair);
        if name.len() > NAME_MAX || pairs.iter().any(|other| other != pair && plain(other) == name) {
            let digest = Digest::of(format!("{pair:?}").as_bytes()).to_string();
            name = format!("{}__{}", start(&name, NAME_MAX - 10), start(&digest, 8));
        }
        Typed {
            name,
            node: pair.0.to_owned(),
            capability: pair.1.to_owned(),
        }
    });
    Ok(typed.collect())
}

/// Whether a schema describes an object, as the arguments of a tool must be.
fn is_object(schema: &Value) -> bool {
    schema.get("type").is_none_or(|kind| kind == "object")
}

/// Whether the schema's properties can be the tool's arguments. Otherwise the input is the one argument `input`. Model
/// APIs refuse a tool that combines schemas at its top, or has an argument with an unusual name.
fn is_flat(schema: &Value) -> bool {
    let is_plain = |name: &String| {
        (1..=64).contains(&name.len())
            && name
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
    };
    let keywords = ["oneOf", "anyOf", "allOf", "not", "enum", "const", "if", "$ref"];
    is_object(schema)
        && keywords.iter().all(|keyword| schema.get(keyword).is_none())
        && schema["properties"]
            .as_object()
            .is_none_or(|all| all.keys().all(is_plain))
}

/// The name of Palyra's argument for the idempotency key. It gives way to a parameter of the capability.
fn key_name(schema: &Value) -> String {
    let (mut name, text) = (KEY.to_owned(), schema.to_string());
    while text.contains(&format!("\"{name}\"")) {
        name.insert_str(0, "palyra_");
    }
    name
}

/// Removes `x-mcp-header`, with which a node could make a client copy arguments into HTTP headers. Also makes local
/// references start at `root`, the schema's new place.
fn adapt(schema: &mut Value, root: &str) {
    match schema {
        Value::Object(fields) => {
            fields.retain(|name, _| name != "x-mcp-header");
            if let Some(Value::String(reference)) = fields.get_mut("$ref")
                && (reference == "#" || reference.starts_with("#/"))
            {
                reference.insert_str(1, root);
            }
            fields.values_mut().for_each(|it| adapt(it, root));
        }
        Value::Array(items) => items.iter_mut().for_each(|it| adapt(it, root)),
        _ => {}
    }
}

/// Makes a node's schema one that clients accept. They reject the whole list of tools if one schema is malformed.
fn tool_schema(text: &str) -> Value {
    let mut schema = palyra_host::json::parse(text.as_bytes())
        .ok()
        .filter(Value::is_object)
        .unwrap_or_else(|| json!({}));
    let (key, is_flat) = (key_name(&schema), is_flat(&schema));
    adapt(&mut schema, if is_flat { "" } else { "/properties/input" });
    if !is_flat {
        schema = json!({"properties": {"input": schema}, "required": ["input"]});
    }
    if let Some(fields) = schema.as_object_mut() {
        fields.retain(|name, value| match name.as_str() {
            "properties" => value.is_object(),
            "required" => value
                .as_array()
                .is_some_and(|names| names.iter().all(Value::is_string)),
            "$schema" => value.is_string(),
            name => name != "description",
        });
    }
    schema["type"] = "object".into();
    schema["properties"][key] = json!({"type": "string", "description": catalog::KEY});
    let properties = schema["properties"]
        .as_object_mut()
        .into_iter()
        .flat_map(Map::values_mut);
    properties
        .filter(|it| !it.is_object())
        .for_each(|it| *it = json!({}));
    schema
}

impl Typed {
    async fn find(&self, exchange: &Exchange) -> Result<Option<Capability>, Error> {
        let node = reads::node(exchange, &self.node).await?;
        Ok(node
            .capabilities
            .into_iter()
            .find(|it| it.name == self.capability))
    }

    /// Describes the tool for `tools/list`. A missing node or capability must not take the other tools away, so the
    /// description reports it.
    pub(super) async fn definition(&self, exchange: &Exchange) -> Result<Value, Error> {
        let (capability, about) = match self.find(exchange).await {
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => (Capability::default(), format!("Unavailable: {error}.")),
            Ok(None) => (
                Capability::default(),
                "Unavailable: the node does not offer it.".to_owned(),
            ),
            Ok(Some(found)) => {
                let schema: Value = serde_json::from_str(&found.input_schema).unwrap_or_default();
                let text = schema["description"].as_str().unwrap_or(&found.description);
                let quoted = json!({"untrusted_data": start(text, DESCRIPTION_MAX)});
                let about = (!text.is_empty()).then(|| format!("The node describes it as {quoted}"));
                (found, about.unwrap_or_default())
            }
        };
        let description = format!(
            "Run the capability {} on the node {}. {about}",
            self.capability, self.node
        );
        Ok(json!({
            "name": self.name,
            "description": description.trim_end(),
            "inputSchema": tool_schema(&capability.input_schema),
            "annotations": {
                "readOnlyHint": false, "destructiveHint": true, "idempotentHint": capability.effect == "idempotent",
            },
        }))
    }

    /// Converts the tool's arguments to those of `invoke`.
    pub(super) async fn invoke_arguments(
        &self,
        exchange: &Exchange,
        mut given: Map<String, Value>,
    ) -> Result<Map<String, Value>, Error> {
        let schema = self.find(exchange).await?.unwrap_or_default().input_schema;
        let schema = serde_json::from_str(&schema).unwrap_or_default();
        let key = given.shift_remove(&key_name(&schema)).unwrap_or_default();
        // A client may still send the fields of an object one by one, as it did with a server of release 0.3.
        let is_wrapped = !is_flat(&schema) && given.len() == 1 && given.contains_key("input");
        let input = match is_object(&schema) && !is_wrapped {
            true => given.into(),
            false => given.remove("input").unwrap_or_default(),
        };
        let (node, capability) = (self.node.as_str().into(), self.capability.as_str().into());
        let all = [
            ("node", node),
            ("capability", capability),
            ("input", input),
            ("key", key),
        ];
        Ok(all
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_that_assistants_refuse_becomes_the_argument_input() {
        for text in [
            r##"{"oneOf":[{"$ref":"#/$defs/a"}],"$defs":{"a":{"required":["id"]}}}"##,
            r##"{"properties":{"a b":{"$ref":"#/$defs/a"}},"$defs":{"a":{}}}"##,
        ] {
            let schema = tool_schema(text);
            assert_eq!(schema["required"], json!(["input"]), "{schema}");
            assert!(is_flat(&schema) && schema.pointer("/properties/input/$defs/a").is_some());
            assert!(
                schema.to_string().contains("#/properties/input/$defs/a"),
                "{schema}"
            );
        }
        let wide = r#""maximum":89420310123456789012"#;
        let schema = tool_schema(&format!(r#"{{"properties":{{"sim":{{{wide}}}}}}}"#));
        assert!(palyra_host::json::write(&schema).contains(wide));
        let own = tool_schema(r#"{"properties":{"idempotency_key":{"type":"integer"}}}"#);
        assert_eq!(own["properties"][KEY]["type"], "integer");
        assert_eq!(own["properties"]["palyra_idempotency_key"]["type"], "string");
    }

    #[test]
    fn typed_tool_names_are_valid_and_unique() {
        let long = "n".repeat(60);
        let list = format!("web-1:fs.read, web-1:fs.read,a:b.c,a:b_c,7é:x,{long}:a,{long}:b");
        let mut names: Vec<String> = parse(&[list]).unwrap().into_iter().map(|it| it.name).collect();
        assert!(names.contains(&"web-1__fs_read".to_owned()), "{names:?}");
        for name in &names {
            assert!(name.len() <= NAME_MAX && name.as_bytes()[0].is_ascii_alphabetic() && name.is_ascii());
        }
        names.dedup();
        assert_eq!(names.len(), 6);
        assert!(parse(&["echo".to_owned()]).is_err());
    }

    #[test]
    fn malformed_schema_becomes_one_that_clients_accept() {
        let odd = r#"{"required": 5, "$schema": 1, "properties": {"a": true, "b": {"x-mcp-header": "B"}}}"#;
        let mut schema = tool_schema(odd);
        schema["properties"].as_object_mut().unwrap().remove(KEY).unwrap();
        assert_eq!(
            schema,
            json!({"type": "object", "properties": {"a": {}, "b": {}}})
        );
        assert_eq!(
            tool_schema(r#"{"type": "array"}"#)["properties"]["input"]["type"],
            "array"
        );
        assert_eq!(tool_schema(r#"{"properties": []}"#)["type"], "object");
    }
}
