//! The subset of the OTLP protobuf messages needed to export spans. `tests/suites/observe` checks them with
//! OpenTelemetry's decoder.
//!
//! A list that always has one item is declared as a single field, which protobuf encodes the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_platform::trace::{Record, Value};
use prost::Message;

const STATUS_ERROR: i32 = 2;

/// Encodes spans as the body of an OTLP export request.
pub(super) fn encode(resource: &BTreeMap<String, String>, records: Vec<Record>) -> Vec<u8> {
    let attributes = resource
        .iter()
        .map(|(key, value)| attribute((key, Value::Text(value.clone()))))
        .collect();
    let resource_spans = ResourceSpans {
        resource: Resource { attributes },
        scope_spans: ScopeSpans {
            scope: Scope {
                name: "palyra".to_owned(),
            },
            spans: records.into_iter().map(span).collect(),
        },
    };
    ExportRequest { resource_spans }.encode_to_vec()
}

/// Returns how many spans the collector rejected in a successful response, and why. An undecodable body counts as none
/// rejected.
pub(super) fn rejected(response: &[u8]) -> (u64, String) {
    let partial = ExportResponse::decode(response)
        .unwrap_or_default()
        .partial_success;
    (
        partial.rejected_spans.try_into().unwrap_or(0),
        partial.error_message,
    )
}

fn span(record: Record) -> Span {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    Span {
        trace_id: record.parent.trace_id.to_be_bytes().into(),
        span_id: record.id.to_be_bytes().into(),
        parent_span_id: match record.parent.span_id {
            0 => Vec::new(),
            id => id.to_be_bytes().into(),
        },
        name: record.name.to_owned(),
        kind: record.kind as i32,
        start_time_unix_nano: nanos(record.start),
        end_time_unix_nano: nanos(record.start + record.duration),
        attributes: record.attributes.into_iter().map(attribute).collect(),
        status: record.error.map(|message| Status {
            message,
            code: STATUS_ERROR,
        }),
    }
}

fn attribute((key, value): (&str, Value)) -> KeyValue {
    let (string_value, int_value) = match value {
        Value::Text(text) => (Some(text), None),
        Value::Number(number) => (None, Some(number)),
    };
    KeyValue {
        key: key.to_owned(),
        value: AnyValue {
            string_value,
            int_value,
        },
    }
}

#[derive(Message)]
struct ExportRequest {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Message)]
struct ExportResponse {
    #[prost(message, required, tag = "1")]
    partial_success: PartialSuccess,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_spans: ScopeSpans,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, required, tag = "1")]
    scope: Scope,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Span {
    #[prost(bytes, tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes, tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes, tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

#[derive(Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
    #[prost(uint64, optional, tag = "3")]
    int_value: Option<u64>,
}
