//! Which requests are traced, and the export of their spans by OTLP over HTTP.
//!
//! Invariants: a span that finds the queue full is dropped and counted; a wrong variable turns tracing off and never
//! keeps a replica from serving.

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use flate2::write::GzEncoder;
use http::{HeaderMap, Request, StatusCode, header};
use palyra_platform::trace::{self, Context, Kind, Record, Span};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::settings::{Sampler, Settings};
use super::{Page, lock, otlp};
use crate::config::Config;
use crate::outbound::{Client, Trust, read_certificates};

/// The pauses before the tries of one batch, in seconds: a collector's restart loses nothing.
const PAUSES: [u64; 4] = [0, 1, 2, 4];

static SAMPLER: OnceLock<Sampler> = OnceLock::new();
static EXPORTED: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);
static PROBLEM: Mutex<String> = Mutex::new(String::new());

tokio::task_local! {
    /// The context of the HTTP request that is being translated into a call.
    static INCOMING: Option<Context>;
}

fn parent_in(headers: &HeaderMap) -> Option<Context> {
    Context::parse(headers.get("traceparent")?.to_str().ok()?)
}

/// Has the calls that `work` makes for an HTTP request continue that request's trace.
pub(crate) fn continuing<B, F: Future>(
    request: Request<B>,
    work: impl FnOnce(Request<B>) -> F,
) -> impl Future<Output = F::Output> {
    let parent = SAMPLER.get().and_then(|_| parent_in(request.headers()));
    INCOMING.scope(parent, work(request))
}

/// The first span of a request at this replica.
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

/// Why spans do not reach the collector; empty when they do, or tracing is not asked for.
pub(super) fn problem() -> String {
    lock(&PROBLEM).clone()
}

/// A problem is logged once, not for each batch.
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
        "Spans that the collector took.",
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
        })
    }

    /// Exports a batch when it is full or its time is over, and what is left at the stop.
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
                let counter = if self.export(batch).await {
                    &EXPORTED
                } else {
                    &DROPPED
                };
                counter.fetch_add(count, Ordering::Relaxed);
            } else if stop.is_cancelled() {
                return;
            }
        }
    }

    /// Whether the collector took the batch.
    async fn export(&self, batch: Vec<Record>) -> bool {
        let body = Bytes::from(otlp::encode(&self.settings.resource, batch));
        for pause in PAUSES {
            sleep(Duration::from_secs(pause)).await;
            match timeout(self.settings.timeout, self.post(body.clone())).await {
                Ok(Ok(status)) if status.is_success() => {
                    set_problem("");
                    return true;
                }
                Ok(Ok(status)) => {
                    set_problem(&format!("the collector answers {status}"));
                    if !matches!(status.as_u16(), 429 | 502..=504) {
                        break;
                    }
                }
                Ok(Err(error)) => set_problem(&format!("the collector cannot be reached: {error:#}")),
                Err(_) => set_problem("the collector does not answer in time"),
            }
        }
        false
    }

    async fn post(&self, mut body: Bytes) -> Result<StatusCode> {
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
        let response = self.client.send(request).await?;
        Ok(response.status())
    }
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
        key.context("OTEL_EXPORTER_OTLP_CLIENT_KEY names no key in PEM")?,
    ))
}
