//! Records counts, durations and trace spans for operator calls from gRPC, the HTTP API and the console.
//!
//! Metric labels come only from the call table and gRPC's status codes, never from a request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use http::{HeaderMap, Response};
use palyra_platform::Stopwatch;
use palyra_platform::trace::Span;
use palyra_proto::debug::v1::CallCount;
use tonic::Code;

use super::histogram::Histogram;
use super::{Page, lock, traces};

/// The gRPC status names, indexed by code and spelt as standard gRPC dashboards expect.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// The status codes that indicate a server-side failure.
const FAULTS: [Code; 4] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::Internal,
    Code::Unavailable,
];

/// The meters by call name. A call has one meter even if two listeners serve it.
static METERS: Mutex<BTreeMap<&str, CallMeter>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Default)]
struct Counts {
    codes: [u64; CODES.len()],
    durations: Histogram,
}

/// The meter of one call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CallMeter {
    name: &'static str,
    service: &'static str,
    method: &'static str,
    counts: Arc<Mutex<Counts>>,
}

impl CallMeter {
    /// Returns the meter for the path `/package.Service/Method`.
    pub(crate) fn of(path: &'static str) -> CallMeter {
        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or_default();
        let fresh = CallMeter {
            name,
            service,
            method,
            counts: Arc::default(),
        };
        lock(&METERS).entry(name).or_insert(fresh).clone()
    }

    /// Starts measuring a request.
    pub(crate) fn begin(&self, headers: &HeaderMap) -> Measurement {
        Measurement {
            meter: self.clone(),
            watch: Stopwatch::start(),
            span: traces::request_span(self.name, headers),
            code: Code::Cancelled,
        }
    }
}

/// The measurement of a running request. It is recorded on drop, so cancelled requests are counted too.
pub(crate) struct Measurement {
    meter: CallMeter,
    watch: Stopwatch,
    span: Span,
    code: Code,
}

impl Measurement {
    /// Runs the request and records its status from the response headers. For a stream, timing ends when it opens.
    pub(crate) async fn around<B: 'static, E: 'static>(
        mut self,
        work: BoxFuture<'static, Result<Response<B>, E>>,
    ) -> Result<Response<B>, E> {
        let response = self.span.scope(work).await?;
        let code = response.headers().get("grpc-status");
        self.code = code.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
        Ok(response)
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        let Measurement { meter, span, .. } = self;
        let us = u64::try_from(self.watch.elapsed().as_micros()).unwrap_or(u64::MAX);
        let code = CODES[self.code as usize];
        tracing::debug!(call = meter.name, code, us, "answered");
        span.text("rpc.system", "grpc");
        span.text("rpc.service", meter.service);
        span.text("rpc.method", meter.method);
        span.number("rpc.grpc.status_code", self.code as u64);
        if FAULTS.contains(&self.code) {
            span.fail(code);
        }
        let mut counts = lock(&meter.counts);
        counts.codes[self.code as usize] += 1;
        counts.durations.record(us);
    }
}

/// Returns the service, method and counts of each call used so far. Unused calls are omitted to avoid empty series.
fn used() -> Vec<(&'static str, &'static str, Counts)> {
    let meters = lock(&METERS);
    let all = meters
        .values()
        .map(|meter| (meter.service, meter.method, *lock(&meter.counts)));
    all.filter(|(.., counts)| counts.durations.count() > 0).collect()
}

pub(super) fn counts() -> Vec<CallCount> {
    let counts = used().into_iter().map(|(service, method, counts)| CallCount {
        call: format!("{}/{method}", service.rsplit('.').next().unwrap_or(service)),
        count: counts.durations.count(),
        errors: counts.codes[Code::Unknown as usize..].iter().sum(),
        total_us: counts.durations.sum_us,
    });
    counts.collect()
}

pub(super) fn write(page: &mut Page) {
    let labelled = |(service, method, counts)| {
        (
            format!("grpc_service=\"{service}\",grpc_method=\"{method}\""),
            counts,
        )
    };
    let used: Vec<(String, Counts)> = used().into_iter().map(labelled).collect();
    let name = "grpc_server_handled_total";
    page.family(name, "counter", "Completed operator and proxy calls.");
    for (labels, counts) in &used {
        for (number, (code, count)) in (0..).zip(CODES.iter().zip(counts.codes)) {
            // Export failure counters even while they are 0. Otherwise Prometheus's `rate` would miss the first
            // failures.
            if count > 0 || FAULTS.contains(&Code::from_i32(number)) {
                page.sample(name, &format!("{labels},grpc_code=\"{code}\""), count);
            }
        }
    }
    let name = "grpc_server_handling_seconds";
    page.family(
        name,
        "histogram",
        "Time until a call returns its response or opens its stream.",
    );
    for (labels, counts) in &used {
        counts.durations.write(page, name, labels);
    }
}
