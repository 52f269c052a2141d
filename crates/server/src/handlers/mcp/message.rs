//! Parses the JSON-RPC messages of MCP, and checks them against their HTTP headers. Pure functions.
//!
//! Each request is judged alone. It uses the current revision if its `_meta` names that revision. Otherwise it uses an
//! older revision, in which a client begins with `initialize`; the server keeps nothing from that handshake.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value, json};

/// The supported revisions, newest first. The older ones do not differ in the methods that Palyra offers.
pub(super) const REVISIONS: [&str; 4] = ["2026-07-28", "2025-11-25", "2025-06-18", "2025-03-26"];
const REVISION_KEY: &str = "io.modelcontextprotocol/protocolVersion";
const CAPABILITIES_KEY: &str = "io.modelcontextprotocol/clientCapabilities";
/// The longest request id in bytes. Every response repeats the id.
const ID_MAX: usize = 256;

const PARSE_ERROR: i32 = -32700;
const INVALID_REQUEST: i32 = -32600;
pub(super) const METHOD_NOT_FOUND: i32 = -32601;
pub(super) const INVALID_PARAMS: i32 = -32602;
const HEADER_MISMATCH: i32 = -32020;
const UNSUPPORTED_REVISION: i32 = -32022;

/// A valid request.
#[derive(Debug)]
pub(super) struct Request {
    id: Value,
    pub(super) method: String,
    pub(super) params: Map<String, Value>,
    /// Whether the request uses the current revision.
    pub(super) is_current: bool,
}

/// A JSON-RPC response, and the status with which HTTP sends it.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    body: Value,
}

impl Reply {
    /// The response as JSON.
    pub(crate) fn text(&self) -> String {
        palyra_host::json::write(&self.body)
    }
}

/// Shortens a client's text for an error message.
pub(super) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(64).collect::<String>())
}

fn refusal(id: &Value, code: i32, message: &str) -> Reply {
    Reply {
        status: StatusCode::BAD_REQUEST,
        body: json!({"jsonrpc": "2.0", "id": id, "error": {"code": code, "message": message}}),
    }
}

impl Request {
    pub(super) fn answer(&self, result: Value) -> Reply {
        let mut body = json!({"jsonrpc": "2.0", "id": self.id});
        body["result"] = result;
        Reply {
            status: StatusCode::OK,
            body,
        }
    }

    pub(super) fn refuse(&self, code: i32, message: &str) -> Reply {
        let status = match code {
            // Older clients treat any other status as a failure of the transport.
            _ if !self.is_current => StatusCode::OK,
            METHOD_NOT_FOUND => StatusCode::NOT_FOUND,
            _ => StatusCode::BAD_REQUEST,
        };
        Reply {
            status,
            ..refusal(&self.id, code, message)
        }
    }
}

/// Parses one message. Returns `None` for a notification or a response, which need no reply.
pub(super) fn parse(text: &[u8], headers: Option<&HeaderMap>) -> Result<Option<Request>, Reply> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let invalid = |id: &Value, cause| Err(refusal(id, INVALID_REQUEST, cause));
    let mut message = match palyra_host::json::parse(text) {
        Ok(Value::Object(message)) => message,
        Ok(_) => return invalid(&Value::Null, "send one JSON object; batches are not supported"),
        Err(error) => return Err(refusal(&Value::Null, PARSE_ERROR, &format!("not JSON: {error}"))),
    };
    let is_response = message.contains_key("result") || message.contains_key("error");
    if is_response && !message.contains_key("method") {
        return Ok(None);
    }
    let id = match message.remove("id") {
        None => Value::Null,
        Some(id) if palyra_host::json::string(&id).is_some_and(|text| text.len() <= ID_MAX) => id,
        Some(id) if id.is_i64() || id.is_u64() => id,
        Some(_) => {
            return invalid(
                &Value::Null,
                "id must be an integer, or a string of at most 256 bytes",
            );
        }
    };
    let is_rpc = message.get("jsonrpc").is_some_and(|version| version == "2.0");
    let Some(Value::String(method)) = message.remove("method").filter(|_| is_rpc) else {
        return invalid(&id, r#"a request needs "jsonrpc": "2.0" and a method"#);
    };
    if id.is_null() {
        return Ok(None);
    }
    let params = match message.remove("params") {
        Some(Value::Object(params)) => params,
        None | Some(Value::Null) => Map::new(),
        Some(_) => return invalid(&id, "params must be an object"),
    };
    let mut request = Request {
        id,
        method,
        params,
        is_current: false,
    };
    request.is_current = is_current(&request, headers)?;
    if let Some(headers) = headers {
        check_header(&request, headers, "Mcp-Method", &request.method)?;
        if let ("tools/call", Some(Value::String(name))) = (&*request.method, request.params.get("name")) {
            check_header(&request, headers, "Mcp-Name", name)?;
        }
    }
    Ok(Some(request))
}

/// Checks the revision that the request's body and header name, and returns whether it is the current one.
fn is_current(request: &Request, headers: Option<&HeaderMap>) -> Result<bool, Reply> {
    let meta = request.params.get("_meta").unwrap_or(&Value::Null);
    let in_body = meta[REVISION_KEY].as_str();
    if let (Some(revision), Some(headers)) = (in_body, headers)
        && !header_is(headers, "mcp-protocol-version", revision).unwrap_or(false)
    {
        return Err(mismatch(request, "MCP-Protocol-Version", revision));
    }
    let in_header = headers
        .and_then(|headers| headers.get("mcp-protocol-version"))
        // `initialize` negotiates the revision in its parameters.
        .filter(|_| request.method != "initialize")
        .map(|value| value.to_str().unwrap_or_default().trim());
    let revision = in_body.or(in_header);
    if let Some(unknown) = revision.filter(|revision| !REVISIONS.contains(revision)) {
        let mut reply = refusal(&request.id, UNSUPPORTED_REVISION, "unsupported protocol version");
        let requested: String = unknown.chars().take(64).collect();
        reply.body["error"]["data"] = json!({"supported": REVISIONS, "requested": requested});
        return Err(reply);
    }
    let is_current = revision == Some(REVISIONS[0]) || request.method == "server/discover";
    if is_current && (in_body.is_none() || !meta[CAPABILITIES_KEY].is_object()) {
        let cause = format!("params._meta needs {REVISION_KEY} and {CAPABILITIES_KEY}");
        return Err(refusal(&request.id, INVALID_PARAMS, &cause));
    }
    Ok(is_current)
}

/// Rejects a header that differs from the body, because a proxy may have routed or authorised the request by it.
fn check_header(request: &Request, headers: &HeaderMap, name: &str, wanted: &str) -> Result<(), Reply> {
    match header_is(headers, name, wanted).unwrap_or(!request.is_current) {
        true => Ok(()),
        false => Err(mismatch(request, name, wanted)),
    }
}

fn mismatch(request: &Request, name: &str, wanted: &str) -> Reply {
    let cause = format!("the header {name} must be {}, as in the body", quoted(wanted));
    refusal(&request.id, HEADER_MISMATCH, &cause)
}

/// Whether every value of a header is `wanted`. Returns `None` if the header is absent.
fn header_is(headers: &HeaderMap, name: &str, wanted: &str) -> Option<bool> {
    headers.get(name)?;
    Some(headers.get_all(name).iter().all(|value| {
        let value = value.as_bytes().trim_ascii();
        match value
            .strip_prefix(b"=?base64?")
            .and_then(|rest| rest.strip_suffix(b"?="))
        {
            Some(encoded) if name == "Mcp-Name" => {
                STANDARD.decode(encoded).is_ok_and(|it| it == wanted.as_bytes())
            }
            _ => value == wanted.as_bytes(),
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADERS: [(&str, &str); 3] = [
        ("mcp-protocol-version", "2026-07-28"),
        ("mcp-method", "tools/call"),
        ("mcp-name", "wait"),
    ];

    fn call() -> String {
        let meta = json!({REVISION_KEY: REVISIONS[0], CAPABILITIES_KEY: {}});
        let params = json!({"name": "wait", "arguments": {"id": "é"}, "_meta": meta});
        json!({"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": params}).to_string()
    }

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let parsed = pairs
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        parsed.collect::<HeaderMap>()
    }

    fn code(text: &str, pairs: &[(&'static str, &str)]) -> i64 {
        let parsed = parse(text.as_bytes(), Some(&headers(pairs)));
        parsed.map_or_else(|reply| reply.body["error"]["code"].as_i64().unwrap(), |_| 0)
    }

    #[test]
    fn headers_must_agree_with_the_body() {
        let [revision, method, name] = HEADERS;
        assert_eq!(code(&format!("\u{feff}{}\r\n", call()), &HEADERS), 0);
        assert_eq!(
            code(&call(), &[revision, method, ("mcp-name", "=?base64?d2FpdA==?=")]),
            0
        );
        for wrong in [
            &[method, name][..],
            &[revision, name],
            &[revision, method],
            &[revision, method, name, ("mcp-name", "invoke")],
            &[("mcp-protocol-version", "2025-11-25"), method, name],
        ] {
            assert_eq!(code(&call(), wrong), -32020, "{wrong:?}");
        }
        let old = r#"{"jsonrpc":"2.0","id":"a","method":"tools/call","params":{"name":"invoke"}}"#;
        assert_eq!(code(old, &[]), 0);
        assert_eq!(code(old, &[name]), -32020);
        assert_eq!(code(old, &[revision]), -32602);
        assert_eq!(code(old, &[("mcp-protocol-version", "1999-01-01")]), -32022);
        assert_eq!(code(&format!("[{old}]"), &[]), -32600);
    }

    #[test]
    fn damaged_message_is_refused_or_means_what_its_headers_say() {
        let pieces = [
            "", "\"", "{", "}", "[", "null", "7", "-1.5", "\\u0000", "\\ud800", ",", "x", "\n", "é",
        ];
        let (mut seed, mut seen) = (0x9e37_79b9_7f4a_7c15_u64, [0; 3]);
        let mut below = |bound: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        };
        for _ in 0..4_000 {
            let mut text = call().into_bytes();
            for _ in 0..=below(2) {
                let at = below(text.len());
                text.splice(
                    at..text.len().min(at + below(4)),
                    pieces[below(pieces.len())].bytes(),
                );
            }
            let sent: Value = palyra_host::json::parse(&text).unwrap_or_default();
            match parse(&text, Some(&headers(&HEADERS))) {
                Ok(Some(request)) => {
                    assert!(request.is_current && request.method == "tools/call", "{sent}");
                    let name = sent["params"]["name"].as_str();
                    assert!(name.is_none_or(|name| name == "wait"), "{sent}");
                    assert_eq!(request.answer(Value::Null).body["id"], sent["id"]);
                    seen[0] += 1;
                }
                Ok(None) => {
                    assert!(sent.get("id").is_none(), "{sent}");
                    seen[1] += 1;
                }
                Err(Reply { status, body }) => {
                    assert!(status == 400 && body["error"]["code"].is_i64(), "{sent}");
                    assert!(body["id"].is_null() || body["id"] == sent["id"], "{sent}");
                    seen[2] += 1;
                }
            }
        }
        assert!(seen.iter().all(|count| *count > 10), "{seen:?}");
    }
}
