//! Generates the OpenAPI 3.1 document from the same protobuf descriptors that define the API.
//!
//! Descriptions come from the comments in the `.proto` files. A copy is committed as `docs/openapi.json`, so that API
//! changes show up in review.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value as Json, json};

use super::calls::{BodyKind, Call};
use super::json::{BytesFormat, BytesFormats};
use super::{blobs, browser, pipeline};

/// The documented error statuses. 500 is omitted because it indicates a bug.
const REFUSALS: &[(&str, &str)] = &[
    ("400", "The request is malformed, or a value is out of range"),
    (
        "401",
        "The token or session is missing, unknown, expired or revoked",
    ),
    ("403", "The caller does not have permission"),
    ("404", "The resource does not exist"),
    ("408", "The body did not arrive in time"),
    ("409", "The request conflicts with the current state"),
    ("410", "The resource has expired"),
    ("412", "The replica has not reached `min_index`"),
    ("413", "The body is too large"),
    ("429", "A limit is reached"),
    ("503", "The replica has no leader or no quorum; nothing changed"),
    (
        "504",
        "The outcome is unknown: send it again with the same `Idempotency-Key`",
    ),
];

/// Builds the OpenAPI document for all calls.
pub(super) fn document(calls: &[Call], forms: &BytesFormats) -> Json {
    let texts = Texts::load();
    let with_body = calls.iter().filter(|call| matches!(call.body, BodyKind::Object));
    let asked = reachable(with_body.map(|call| call.input.clone()));
    let answered = reachable(calls.iter().map(|call| call.output.clone()));
    let mut schemas = Map::new();
    for (name, message) in answered.iter().chain(&asked) {
        let always = !asked.contains_key(name);
        let mut schema = schema_of(message, forms, &texts, always);
        // A request with an unknown field is refused, but a later release may add fields to a response.
        if !answered.contains_key(name) {
            schema["additionalProperties"] = false.into();
        }
        schemas.insert(short(message), schema);
    }
    schemas.insert("Problem".to_owned(), problem());
    let mut paths = Map::new();
    paths.insert(browser::SIGN_IN.to_owned(), json!({ "post": sign_in() }));
    let sign_out = cookie_operation("SignOut", "Ends the cookie's session and clears the cookie.");
    paths.insert(browser::SIGN_OUT.to_owned(), json!({ "post": sign_out }));
    paths.insert(
        pipeline::PATH.to_owned(),
        json!({ "post": pipeline::operation() }),
    );
    paths.insert(blobs::PATH.to_owned(), blobs::operations());
    let problem =
        json!({ "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } });
    let refusal = |(status, text): &(&str, &str)| {
        (
            format!("Problem{status}"),
            json!({ "description": text, "content": problem }),
        )
    };
    let refusals: Map<String, Json> = REFUSALS.iter().map(refusal).collect();
    for call in calls {
        // Omit fields that are sent in the path or a header, or a generated client would ask for them twice.
        if let Some(body) = schemas
            .get_mut(&short(&call.input))
            .and_then(|schema| schema["properties"].as_object_mut())
        {
            body.retain(|name, _| name != "request_id" && call.in_path().all(|part| part != name));
        }
        let path = paths.entry(call.path.clone()).or_insert_with(|| json!({}));
        path[call.method.as_str().to_ascii_lowercase()] = operation(call, forms, &texts);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Palyra",
            "version": "1",
            "description": "All operator calls. Any replica can serve them.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": [{ "token": [] }, { "session": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": refusals,
            "securitySchemes": {
                "session": { "type": "apiKey", "in": "cookie", "name": browser::COOKIE },
                "token": { "type": "http", "scheme": "bearer", "description": "palyra token create NAME" },
            },
        },
    })
}

fn cookie_operation(name: &str, text: &str) -> Json {
    let done =
        json!({ "description": "Done", "headers": { "Set-Cookie": { "schema": { "type": "string" } } } });
    json!({
        "operationId": format!("Session_{name}"),
        "tags": ["Session"],
        "description": text,
        "security": [],
        "responses": responses("204", done),
    })
}

fn sign_in() -> Json {
    let mut operation = cookie_operation(
        "SignIn",
        "Exchanges a single-use sign-in secret for a session cookie.",
    );
    let schema = json!({
        "type": "object",
        "properties": { "secret": { "type": "string" } },
        "required": ["secret"],
        "additionalProperties": false,
    });
    operation["requestBody"] =
        json!({ "required": true, "content": { "application/json": { "schema": schema } } });
    operation
}

/// Builds an operation's responses: one for success, plus the error statuses.
pub(super) fn responses(status: &str, done: Json) -> Json {
    let mut responses = json!({});
    responses[status] = done;
    for (status, _) in REFUSALS {
        responses[status] = json!({ "$ref": format!("#/components/responses/Problem{status}") });
    }
    responses
}

pub(super) fn file(media_type: &str) -> Json {
    json!({ media_type: { "schema": { "type": "string", "format": "binary" } } })
}

/// Returns the given messages and all messages nested in them, keyed by full name.
fn reachable(from: impl Iterator<Item = MessageDescriptor>) -> BTreeMap<String, MessageDescriptor> {
    let mut found = BTreeMap::new();
    let mut open: Vec<MessageDescriptor> = from.collect();
    while let Some(message) = open.pop() {
        if found
            .insert(message.full_name().to_owned(), message.clone())
            .is_some()
        {
            continue;
        }
        for field in message.fields() {
            if let Kind::Message(inner) = field.kind() {
                let inner = if inner.is_map_entry() {
                    inner.map_entry_value_field().kind().as_message().cloned()
                } else {
                    Some(inner)
                };
                open.extend(inner.filter(|inner| !found.contains_key(inner.full_name())));
            }
        }
    }
    found
}

/// Shortens a message name: `palyra.node.v1.NodeInfo` becomes `node.NodeInfo`.
pub(super) fn short(message: &MessageDescriptor) -> String {
    let name = message.full_name();
    let name = name.strip_prefix("palyra.").unwrap_or(name);
    name.replacen(".v1.", ".", 1)
}

fn schema_of(message: &MessageDescriptor, forms: &BytesFormats, texts: &Texts, always: bool) -> Json {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for field in message.fields() {
        let mut schema = type_of(&field, forms, !is_choice(&field));
        let text = texts.of(&message.parent_file(), field.path());
        if !text.is_empty() {
            schema["description"] = text.into();
        }
        if always && !is_choice(&field) {
            required.push(field.name().to_owned());
        }
        properties.insert(field.name().to_owned(), schema);
    }
    let mut schema = json!({ "type": "object", "properties": properties });
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    let text = texts.of(&message.parent_file(), message.path());
    if !text.is_empty() {
        schema["description"] = text.into();
    }
    schema
}

/// Returns whether the field is part of a `oneof`.
fn is_choice(field: &FieldDescriptor) -> bool {
    field
        .containing_oneof()
        .is_some_and(|oneof| !oneof.is_synthetic())
}

fn type_of(field: &FieldDescriptor, forms: &BytesFormats, may_lack: bool) -> Json {
    if field.is_map() {
        let kind = field.kind();
        let value = kind.as_message().map(MessageDescriptor::map_entry_value_field);
        let value = value.map_or(json!({}), |value| single(&value, forms));
        return json!({ "type": "object", "additionalProperties": value });
    }
    let schema = single(field, forms);
    if field.is_list() {
        return json!({ "type": "array", "items": schema });
    }
    if may_lack && field.supports_presence() {
        return json!({ "anyOf": [schema, { "type": "null" }] });
    }
    schema
}

fn single(field: &FieldDescriptor, forms: &BytesFormats) -> Json {
    match field.kind() {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Uint64 | Kind::Fixed64 => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => json!({ "type": "integer", "format": "int32" }),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => json!({ "type": "integer", "format": "int64" }),
        Kind::Float | Kind::Double => json!({ "type": "number" }),
        Kind::Enum(kind) => {
            let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
            json!({ "type": "string", "enum": names })
        }
        Kind::Bytes => match forms.format_of(field) {
            BytesFormat::Json => json!({}),
            BytesFormat::Text | BytesFormat::Certificate => json!({ "type": "string" }),
            BytesFormat::Hash => json!({ "type": "string", "pattern": "^([0-9a-fA-F]{2})*$" }),
            BytesFormat::Anything => json!({ "type": "string", "contentEncoding": "base64" }),
        },
        Kind::Message(message) => json!({ "$ref": format!("#/components/schemas/{}", short(&message)) }),
    }
}

fn operation(call: &Call, forms: &BytesFormats, texts: &Texts) -> Json {
    let service = call.descriptor.parent_service().name();
    let group = service.strip_suffix("Service").unwrap_or(service);
    let mut operation = json!({
        "operationId": format!("{group}_{}", call.descriptor.name()),
        "tags": [group],
        "parameters": parameters(call, forms, texts),
        "responses": responses("200", json!({ "description": "Done", "content": content(call) })),
    });
    if call.method.is_safe() && !call.streams {
        operation["responses"]["304"] =
            json!({ "description": "Unchanged since the `ETag` in `If-None-Match`" });
    }
    let text = texts.of(&call.descriptor.parent_file(), call.descriptor.path());
    if !text.is_empty() {
        operation["description"] = text.into();
    }
    let body = match &call.body {
        BodyKind::Nothing => return operation,
        BodyKind::Object => json!({
            "application/json": {
                "schema": { "$ref": format!("#/components/schemas/{}", short(&call.input)) },
            },
        }),
        BodyKind::Bytes(_) => file("application/octet-stream"),
    };
    operation["requestBody"] = json!({ "content": body });
    operation
}

fn content(call: &Call) -> Json {
    let schema = json!({ "$ref": format!("#/components/schemas/{}", short(&call.output)) });
    if call.answers_with.is_some() {
        file(call.media_type())
    } else if call.streams {
        // OpenAPI 3.1 has no keyword for the schema of a stream item, so use an extension.
        let items = json!({ "schema": { "type": "string" }, "x-item-schema": schema });
        json!({ "application/x-ndjson": items, "text/event-stream": items })
    } else {
        json!({ "application/json": { "schema": schema } })
    }
}

fn parameters(call: &Call, forms: &BytesFormats, texts: &Texts) -> Vec<Json> {
    let file = call.input.parent_file();
    let in_path: BTreeSet<&str> = call.in_path().collect();
    let mut parameters = Vec::new();
    for field in call.input.fields() {
        let name = field.name();
        let text = texts.of(&file, field.path());
        if in_path.contains(name) {
            parameters.push(json!({
                "name": name, "in": "path", "required": true, "description": text,
                "schema": single(&field, forms),
            }));
        } else if name == "request_id" {
            parameters.push(json!({
                "name": "Idempotency-Key", "in": "header",
                "description": "A unique string, such as a UUID. A repeated request gets a response but is not \
                    executed again.",
                "schema": { "type": "string", "minLength": 1 },
            }));
        } else if !matches!(call.body, BodyKind::Object) {
            in_query(&field, name, forms, texts, &mut parameters);
        }
    }
    shorten(&mut parameters, &call.input);
    if call.cursor().is_some() {
        parameters.push(json!({
            "name": "Last-Event-ID", "in": "header",
            "description": "The id of the last event received, from any replica. It overrides `after`.",
            "schema": cursor(),
        }));
    }
    parameters
}

fn cursor() -> Json {
    json!({ "type": "string", "pattern": "^[0-9]{1,15}(\\.[0-9]{1,9})?$" })
}

/// Shortens parameter names such as `page.limit` to `limit` where the short name is unambiguous.
fn shorten(parameters: &mut [Json], input: &MessageDescriptor) {
    for parameter in parameters {
        let Some((_, rest)) = parameter["name"].as_str().and_then(|name| name.split_once('.')) else {
            continue;
        };
        let holds = |field: &FieldDescriptor| {
            field.name() == rest
                || field
                    .kind()
                    .as_message()
                    .is_some_and(|inner| inner.get_field_by_name(rest).is_some())
        };
        if input.get_field_by_name(rest).is_none() && input.fields().filter(holds).count() == 1 {
            parameter["name"] = rest.into();
        }
    }
}

/// Appends the query parameters for a field. A nested message is flattened into dotted names.
fn in_query(field: &FieldDescriptor, name: &str, forms: &BytesFormats, texts: &Texts, to: &mut Vec<Json>) {
    let schema = match field.kind() {
        Kind::Message(_) if field.is_map() => {
            json!({ "type": "array", "items": { "type": "string", "pattern": "^[^=]+=" } })
        }
        Kind::Message(inner) if inner.get_field_by_name("ordinal").is_some() => cursor(),
        Kind::Message(_) if field.is_list() => return,
        Kind::Message(inner) => {
            for part in inner.fields() {
                in_query(&part, &format!("{name}.{}", part.name()), forms, texts, to);
            }
            return;
        }
        // This field is sent as the request body.
        Kind::Bytes if forms.format_of(field) == BytesFormat::Anything => return,
        _ => type_of(field, forms, false),
    };
    let text = texts.of(&field.parent_file(), field.path());
    to.push(json!({ "name": name, "in": "query", "description": text, "schema": schema }));
}

fn problem() -> Json {
    json!({
        "type": "object",
        "description": "RFC 9457 problem details, with the error code and the next step",
        "properties": {
            "type": { "type": "string" },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "code": { "type": "string" },
            "next": { "type": "string" },
            "retryable": { "type": "boolean", "description": "Whether the same request can be retried" },
            "unknown": { "type": "boolean", "description": "Whether the request may have taken effect" },
            "retry_after_ms": { "type": "integer" },
            "leader_id": { "type": "integer" },
            "served_by": { "type": "integer" },
        },
        "required": ["type", "title", "status", "detail", "code", "next", "retryable", "unknown"],
    })
}

/// The `.proto` comments, keyed by file name and source location path. The descriptors of a [`Call`] have none.
struct Texts(BTreeMap<String, BTreeMap<Vec<i32>, String>>);

impl Texts {
    fn load() -> Texts {
        let pool = DescriptorPool::decode(palyra_proto::DESCRIPTORS).expect("the build encoded them");
        let files = pool.files().map(|file| (file.name().to_owned(), comments(&file)));
        Texts(files.collect())
    }

    /// The comment of an element, or an empty string if it has none.
    fn of(&self, file: &FileDescriptor, path: &[i32]) -> String {
        let comment = self.0.get(file.name()).and_then(|known| known.get(path));
        comment.cloned().unwrap_or_default()
    }
}

/// The comments of a file, each on one line, keyed by source location path.
fn comments(file: &FileDescriptor) -> BTreeMap<Vec<i32>, String> {
    let info = file.file_descriptor_proto().source_code_info.as_ref();
    let places = info.into_iter().flat_map(|info| &info.location);
    places
        .filter_map(|place| {
            let text = [place.leading_comments(), place.trailing_comments()].concat();
            let lines: Vec<&str> = text
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty())
                .collect();
            (!lines.is_empty()).then(|| (place.path.clone(), lines.join(" ")))
        })
        .collect()
}
