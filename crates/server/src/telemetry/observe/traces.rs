//! Samples requests for tracing, and exports their spans with OTLP over HTTP ([`Exporter`]).
//!
//! If the queue is full, spans are dropped and counted. An invalid variable disables tracing but never stops the
//! replica.

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use flate2::write::GzEncoder;
use http::{HeaderMap, Request, Response, header};
use palyra_platform::trace::{self, Context, Kind, Record, Span};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::settings::{Sampler, Settings};
use super::{Page, lock, otlp};
use crate::base::config::Config;
use crate::net::outbound::{Client, Trust, read_certificates};

/// The delay in seconds before each attempt to send a batch. The total is long enough for a collector to restart.
const PAUSES: [u64; 4] = [0, 1, 2, 4];
/// The longest `Retry-After` that is honoured, so that a wrong header cannot turn tracing off for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// The maximum response size. A response contains only a count and a message.
const RESPONSE_MAX: usize = 64 << 10;

static SAMPLER: OnceLock<Sampler> = OnceLock::new();
static EXPORTED: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);
static PROBLEM: Mutex<String> = Mutex::new(String::new());

tokio::task_local! {
    /// The trace context of the HTTP request that is being translated into a gRPC call.
    static INCOMING: Option<Context>;
}

fn parent_in(headers: &HeaderMap) -> Option<Context> {
    Context::parse(headers.get("traceparent")?.to_str().ok()?)
}

/// Runs `work` so that the gRPC calls it makes continue the HTTP request's trace.
pub(crate) fn continuing<B, F: Future>(
    request: Request<B>,
    work: impl FnOnce(Request<B>) -> F,
) -> impl Future<Output = F::Output> {
    let parent = SAMPLER.get().and_then(|_| parent_in(request.headers()));
    INCOMING.scope(parent, work(request))
}

/// Starts a request's server span, or returns a disabled span if the request is not sampled.
pub(super) fn request_span(name: &'static str, headers: &HeaderMap) -> Span {
    let Some(sampler) = SAMPLER.get() else {
        return Span::default();
    };
    let parent = parent_in(headers).or_else(|| INCOMING.try_with(|parent| *parent).ok()?);
    let parent = parent.unwrap_or_else(|| {
        let mut id = [0; 16];
        palyra_platform::fill_random(&mut id);
        Context {
            trace_id: u128::from_be_bytes(id),
            span_id: 0,
            sampled: false,
        }
    });
    if sampler.takes(parent) {
        Span::begin(name, Kind::Server, parent)
    } else {
        Span::default()
    }
}

/// Returns the current export error, or an empty string if export works or tracing is off.
pub(super) fn problem() -> String {
    lock(&PROBLEM).clone()
}

/// Records the current export error. Logs it only when it changes, not for every batch.
fn set_problem(problem: &str) {
    if std::mem::replace(&mut *lock(&PROBLEM), problem.to_owned()) != problem {
        match problem {
            "" => tracing::info!("traces are exported again"),
            cause => tracing::warn!(cause, "traces are not exported"),
        }
    }
}

pub(super) fn write(page: &mut Page) {
    let (exported, dropped) = (EXPORTED.load(Ordering::Relaxed), DROPPED.load(Ordering::Relaxed));
    page.counter(
        "palyra_trace_spans_exported_total",
        "Spans accepted by the collector.",
        exported,
    );
    page.counter(
        "palyra_trace_spans_dropped_total",
        "Spans lost to a full queue or a failed export.",
        dropped,
    );
}

/// Turns tracing on if the environment asks for it.
pub(super) fn start(config: &Config) -> Option<Exporter> {
    let settings = Settings::read(&|name| std::env::var(name).ok()).transpose()?;
    let exporter = settings.and_then(|settings| Exporter::install(settings, config));
    exporter
        .inspect_err(|error| set_problem(&format!("{error:#}")))
        .ok()
}

pub(super) struct Exporter {
    settings: Settings,
    client: Client,
    spans: mpsc::Receiver<Record>,
    /// The earliest time for the next request, as set by the collector's `Retry-After`.
    not_before: Instant,
}

impl Exporter {
    fn install(mut settings: Settings, config: &Config) -> Result<Exporter> {
        for (key, value) in [
            ("service.name", "palyrad"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.instance.id", &config.replica.name),
            ("palyra.cluster_id", &config.replica.cluster_id),
        ] {
            settings
                .resource
                .entry(key.to_owned())
                .or_insert_with(|| value.to_owned());
        }
        let client = Client::new(trust(&settings)?)?;
        let (queue, spans) = mpsc::channel(settings.queue);
        trace::install(move |record| {
            if queue.try_send(record).is_err() {
                DROPPED.fetch_add(1, Ordering::Relaxed);
            }
        });
        SAMPLER.get_or_init(|| settings.sampler);
        tracing::info!(collector = settings.url.host(), "tracing is on");
        Ok(Exporter {
            settings,
            client,
            spans,
            not_before: Instant::now(),
        })
    }

    /// Exports each batch when it is full or its delay has elapsed, and flushes the remaining spans at shutdown.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
        let Settings {
            batch: most, delay, ..
        } = self.settings;
        loop {
            let mut batch = Vec::new();
            let filled = async {
                while batch.len() < most
                    && let Some(record) = self.spans.recv().await
                {
                    batch.push(record);
                }
            };
            tokio::select! {
                biased;
                _ = timeout(delay, filled) => {}
                () = stop.cancelled() => {}
            }
            let count = batch.len() as u64;
            if count > 0 {
                let body = otlp::encode(&self.settings.resource, batch);
                let accepted = self.export(body.into(), count, stop).await;
                EXPORTED.fetch_add(accepted, Ordering::Relaxed);
                DROPPED.fetch_add(count - accepted, Ordering::Relaxed);
            } else if stop.is_cancelled() {
                return;
            }
        }
    }

    /// Sends a batch of `count` spans, and returns how many of them the collector accepted.
    async fn export(&mut self, body: Bytes, count: u64, stop: &CancellationToken) -> u64 {
        for pause in PAUSES {
            sleep(Duration::from_secs(pause)).await;
            if Instant::now() < self.not_before
                && stop
                    .run_until_cancelled(sleep_until(self.not_before))
                    .await
                    .is_none()
            {
                break;
            }
            match timeout(self.settings.timeout, self.post(body.clone())).await {
                Ok(Ok(response)) if response.status().is_success() => {
                    // The specification forbids a retry after a partial success.
                    let (rejected, reason) = otlp::rejected(response.body());
                    match rejected {
                        0 => set_problem(""),
                        _ => set_problem(&format!(
                            "the collector rejects spans: {:.200}",
                            reason.replace(char::is_control, " ")
                        )),
                    }
                    return count.saturating_sub(rejected);
                }
                Ok(Ok(response)) => {
                    let status = response.status();
                    set_problem(&format!("the collector returned {status}"));
                    if !matches!(status.as_u16(), 429 | 502..=504) {
                        break;
                    }
                    self.not_before = Instant::now() + retry_after(response.headers()).unwrap_or_default();
                }
                Ok(Err(error)) => set_problem(&format!("the collector cannot be reached: {error:#}")),
                Err(_) => set_problem("the request to the collector timed out"),
            }
        }
        0
    }

    async fn post(&self, mut body: Bytes) -> Result<Response<Bytes>> {
        let mut request =
            Request::post(&self.settings.url).header(header::CONTENT_TYPE, "application/x-protobuf");
        if self.settings.gzip {
            let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            packed.write_all(&body)?;
            body = packed.finish()?.into();
            request = request.header(header::CONTENT_ENCODING, "gzip");
        }
        let mut request = request.body(body)?;
        request.headers_mut().extend(self.settings.headers.clone());
        let (head, body) = self.client.send(request).await?.into_parts();
        let body = axum::body::to_bytes(body, RESPONSE_MAX).await.unwrap_or_default();
        Ok(Response::from_parts(head, body))
    }
}

/// Parses `Retry-After`, given as seconds or as a date, and caps it at [`RETRY_AFTER_MAX`].
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = palyra_openai::retry_after(headers, std::time::SystemTime::now())?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

fn trust(settings: &Settings) -> Result<Trust> {
    let advice = "set OTEL_EXPORTER_OTLP_CERTIFICATE to the collector's CA certificate";
    if settings.url.scheme_str() != Some("https") {
        return Ok(Trust::none(advice));
    }
    // Errors name the variable and not its value, which may be a key that was pasted in place of a path.
    let trust = match &settings.ca_file {
        Some(path) => Trust::none(advice)
            .and(read_certificates(path.as_ref()).context("OTEL_EXPORTER_OTLP_CERTIFICATE")?),
        None => Trust::system(advice),
    };
    let Some((chain, key)) = &settings.identity else {
        return Ok(trust);
    };
    let chain = read_certificates(chain.as_ref()).context("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE")?;
    let key = palyra_host::text::read(key.as_ref()).context("OTEL_EXPORTER_OTLP_CLIENT_KEY")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok();
    Ok(trust.with_identity(
        chain,
        key.context("OTEL_EXPORTER_OTLP_CLIENT_KEY is not a PEM key file")?,
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::response::IntoResponse as _;
    use http::StatusCode;

    use super::*;

    /// Creates an exporter with a mock collector that always returns this response. Also returns the request counter.
    async fn exporter(status: StatusCode, body: &'static [u8]) -> (Exporter, Arc<AtomicU64>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&requests);
        let collector = axum::Router::new().fallback(move || async move {
            counted.fetch_add(1, Ordering::Relaxed);
            (status, [(header::RETRY_AFTER, "60")], body).into_response()
        });
        tokio::spawn(axum::serve(listener, collector).into_future());
        let settings = Settings::read(&|name| (name == "OTEL_EXPORTER_OTLP_ENDPOINT").then(|| url.clone()));
        let exporter = Exporter {
            settings: settings.unwrap().unwrap(),
            client: Client::new(Trust::none("")).unwrap(),
            spans: mpsc::channel(1).1,
            not_before: Instant::now(),
        };
        (exporter, requests)
    }

    /// These cases share one test because the export error is global state.
    #[tokio::test]
    async fn trace_exporter_honours_partial_success_and_retry_after_responses() {
        let stop = CancellationToken::new();
        // partial_success { rejected_spans: 3, error_message: "too old" }
        let (mut partial, requests) = exporter(StatusCode::OK, b"\x0a\x0b\x08\x03\x12\x07too old").await;
        assert_eq!(partial.export(Bytes::new(), 5, &stop).await, 2);
        assert_eq!(problem(), "the collector rejects spans: too old");
        assert_eq!(requests.load(Ordering::Relaxed), 1);

        let (mut whole, _) = exporter(StatusCode::OK, b"{}").await;
        assert_eq!(whole.export(Bytes::new(), 5, &stop).await, 5);
        assert_eq!(problem(), "");

        // A stopping replica drops its batches instead of waiting, and sends nothing in the meantime.
        stop.cancel();
        let (mut throttled, requests) = exporter(StatusCode::TOO_MANY_REQUESTS, b"").await;
        let began = Instant::now();
        for _ in 0..2 {
            assert_eq!(throttled.export(Bytes::new(), 5, &stop).await, 0);
        }
        assert_eq!(requests.load(Ordering::Relaxed), 1);
        assert!(throttled.not_before >= began + Duration::from_secs(60));
    }

    #[test]
    fn retry_after_header_is_parsed_as_seconds_or_a_date_up_to_a_limit() {
        for (value, expected) in [
            ("7", Some(Duration::from_secs(7))),
            ("999999", Some(RETRY_AFTER_MAX)),
            ("Fri, 01 Jan 2100 00:00:00 GMT", Some(RETRY_AFTER_MAX)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", None),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, value.parse().unwrap())]);
            assert_eq!(retry_after(&headers), expected, "{value}");
        }
    }
}
