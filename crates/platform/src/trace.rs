//! Request tracing: [`Span`]s and their W3C trace context. The server crate handles sampling and export.
//!
//! Invariant: until [`install`] is called, a span costs one atomic load. It allocates nothing and reads neither a clock
//! nor a random number, so spans do not affect a simulation's replay.

use std::fmt;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;

static SINK: OnceLock<Box<dyn Fn(Record) + Send + Sync>> = OnceLock::new();

tokio::task_local! {
    static CURRENT: Context;
}

/// Turns tracing on for this process. `sink` gets each span that ends, and must not block.
pub fn install(sink: impl Fn(Record) + Send + Sync + 'static) {
    SINK.get_or_init(|| Box::new(sink));
}

/// The content of a `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The trace id.
    pub trace_id: u128,
    /// The parent span's id, or 0 for the first span of a trace.
    pub span_id: u64,
    /// Whether the parent is recorded.
    pub sampled: bool,
}

impl Context {
    /// Reads a `traceparent`. A later version may have more fields, which are ignored.
    pub fn parse(text: &str) -> Option<Context> {
        let mut fields = text.trim().split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            let is_hex = field
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(field, 16).ok().filter(|_| is_hex)
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        let known = version != 0xff && (version > 0 || fields.next().is_none());
        (known && trace_id != 0 && span_id != 0).then_some(Context {
            trace_id,
            span_id: u64::try_from(span_id).ok()?,
            sampled: flags & 1 == 1,
        })
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{:032x}-{:016x}-{:02x}",
            self.trace_id,
            self.span_id,
            u8::from(self.sampled)
        )
    }
}

/// The kind of a span, numbered as in OTLP.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Work within a process.
    Internal = 1,
    /// Serves a request from another process.
    Server = 2,
    /// Calls another process.
    Client = 3,
}

/// The value of an attribute.
#[derive(Clone, Debug)]
pub enum Value {
    /// A string.
    Text(String),
    /// An integer.
    Number(u64),
}

/// A recorded span.
#[derive(Clone, Debug)]
pub struct Record {
    /// The name of the operation.
    pub name: &'static str,
    /// The span's kind: internal, server or client.
    pub kind: Kind,
    /// The trace id and the parent span.
    pub parent: Context,
    /// The span's id.
    pub id: u64,
    /// The start time, measured from the Unix epoch.
    pub start: Duration,
    /// The span's duration.
    pub duration: Duration,
    /// The span's attributes, as keys and values.
    pub attributes: Vec<(&'static str, Value)>,
    /// The error message, if the operation failed.
    pub error: Option<String>,
}

/// A span that ends when it is dropped. The default one records nothing.
#[derive(Debug, Default)]
pub struct Span(Option<Box<(Record, Instant)>>);

impl Span {
    /// Begins a span that the caller has decided to record.
    pub fn begin(name: &'static str, kind: Kind, parent: Context) -> Span {
        let record = Record {
            name,
            kind,
            parent,
            id: crate::random_u64().max(1),
            start: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            duration: Duration::ZERO,
            attributes: Vec::new(),
            error: None,
        };
        Span(Some(Box::new((record, Instant::now()))))
    }

    /// Starts a child of the current span (set by [`Span::scope`]). Without a current span, records nothing.
    #[inline]
    pub fn child(name: &'static str, kind: Kind) -> Span {
        let parent = SINK.get().and_then(|_| CURRENT.try_with(|current| *current).ok());
        parent.map_or_else(Span::default, |parent| Span::begin(name, kind, parent))
    }

    /// Starts a child of a span in another process, given that span's `traceparent` header.
    #[inline]
    pub fn remote(name: &'static str, traceparent: &str) -> Span {
        let parent = SINK.get().and_then(|_| Context::parse(traceparent));
        parent.map_or_else(Span::default, |parent| Span::begin(name, Kind::Server, parent))
    }

    /// Whether this span is being recorded for export.
    #[inline]
    pub fn is_recorded(&self) -> bool {
        self.0.is_some()
    }

    #[inline]
    fn context(&self) -> Option<Context> {
        self.0.as_deref().map(|(record, _)| Context {
            trace_id: record.parent.trace_id,
            span_id: record.id,
            sampled: true,
        })
    }

    /// The header for a call made in this span; empty when the span is not recorded.
    #[inline]
    pub fn traceparent(&self) -> String {
        self.context()
            .map(|context| context.to_string())
            .unwrap_or_default()
    }

    /// Runs `work` with this span as the parent of any new spans. Spawned tasks do not inherit the parent.
    pub fn scope<'a, T: 'a>(&self, work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        match self.context() {
            Some(context) => Box::pin(CURRENT.scope(context, work)),
            None => work,
        }
    }

    /// Adds a string attribute.
    pub fn text(&mut self, key: &'static str, value: impl fmt::Display) {
        if let Some((record, _)) = self.0.as_deref_mut() {
            record.attributes.push((key, Value::Text(value.to_string())));
        }
    }

    /// Adds an integer attribute.
    #[inline]
    pub fn number(&mut self, key: &'static str, value: u64) {
        if let Some((record, _)) = self.0.as_deref_mut() {
            record.attributes.push((key, Value::Number(value)));
        }
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, cause: impl fmt::Display) {
        if let Some((record, _)) = self.0.as_deref_mut() {
            record.error = Some(cause.to_string());
        }
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if let Some(open) = self.0.take()
            && let Some(sink) = SINK.get()
        {
            let (mut record, began) = *open;
            record.duration = began.elapsed();
            sink(record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "00-000000000000000000000000000000ab-00000000000000cd-01";

    #[test]
    fn malformed_traceparent_is_rejected() {
        let read = |text: &str| Context::parse(text).map(|context| context.to_string());
        assert_eq!(read(HEADER).as_deref(), Some(HEADER));
        assert_eq!(read(&format!("01{}-more", &HEADER[2..])).as_deref(), Some(HEADER));
        for (from, to) in [
            ("ab", "00"),
            ("cd", "00"),
            ("ab", "AB"),
            ("00-", "ff-"),
            ("-01", "-01-x"),
            ("-01", "-+1"),
        ] {
            assert_eq!(read(&HEADER.replacen(from, to, 1)), None, "{to}");
        }
    }

    #[test]
    fn spans_are_not_recorded_or_propagated_when_tracing_is_off() {
        let span = Span::remote("call", HEADER);
        assert!(!span.is_recorded() && span.traceparent().is_empty());
    }
}
