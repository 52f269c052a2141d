//! The plain HTTP listener for health checks, metrics and revocation lists. It binds to loopback by default.
//!
//! No endpoint changes state or waits for a quorum. `/health/live` succeeds while the process runs, and `/health/ready`
//! only while the replica can serve nodes.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// A snapshot of a replica's readiness and metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// The reason why the replica cannot serve nodes, or `None` if it is ready.
    pub(crate) not_ready: Option<String>,
    /// The Raft role: leader, follower, candidate or learner.
    pub(crate) role: &'static str,
    /// The metric values.
    pub(crate) figures: Vec<Figure>,
}

/// A single metric and its current value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figure {
    /// The metric's name, without the `palyra_` prefix.
    pub(crate) name: &'static str,
    /// The metric's type.
    pub(crate) kind: Kind,
    /// The metric's `HELP` text.
    pub(crate) help: &'static str,
    /// The current value.
    pub(crate) value: u64,
}

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A value that can go up and down.
    Gauge,
    /// A value that only increases.
    Counter,
}

/// A function that collects a [`Sample`].
pub(crate) type Source = Arc<dyn Fn() -> Sample + Send + Sync>;

/// Serves until `stop` is cancelled.
pub(crate) async fn serve(
    socket: TcpListener,
    source: Source,
    process: Arc<dyn palyra_control::Process>,
    lists: crate::telemetry::crl::Lists,
    stop: CancellationToken,
) -> std::io::Result<()> {
    let app = Router::new()
        .route("/health/live", get(async || "live\n"))
        .route("/health/ready", get(async move || answer_ready(&source())))
        .route(
            "/metrics",
            get(async move || {
                let process = Arc::clone(&process);
                (
                    [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
                    palyra_platform::blocking(move || process.metrics()).await,
                )
            }),
        )
        .merge(crate::telemetry::crl::routes(lists));
    axum::serve(socket, app)
        .with_graceful_shutdown(async move { stop.cancelled().await })
        .await
}

fn answer_ready(sample: &Sample) -> impl IntoResponse + use<> {
    match &sample.not_ready {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {cause}\n")),
    }
}

/// Formats a sample in the Prometheus text format.
pub(crate) fn render(sample: &Sample) -> String {
    let mut out = String::with_capacity(4096);
    let mut figure = |name: &str, kind: Kind, help: &str, value: &dyn std::fmt::Display| {
        let kind = if kind == Kind::Gauge { "gauge" } else { "counter" };
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
    };
    let ready = u8::from(sample.not_ready.is_none());
    figure(
        "palyra_ready",
        Kind::Gauge,
        "1 if the replica is ready to serve nodes.",
        &ready,
    );
    for Figure {
        name,
        kind,
        help,
        value,
    } in &sample.figures
    {
        figure(&format!("palyra_{name}"), *kind, help, value);
    }
    let _ = writeln!(
        out,
        "# HELP palyra_role The replica's role in its Raft group.\n# TYPE palyra_role gauge"
    );
    for role in ["leader", "follower", "candidate", "learner"] {
        let _ = writeln!(
            out,
            "palyra_role{{role=\"{role}\"}} {}",
            u8::from(role == sample.role)
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_rendered_in_prometheus_text_format() {
        let sample = Sample {
            not_ready: None,
            role: "leader",
            figures: vec![
                Figure {
                    name: "term",
                    kind: Kind::Gauge,
                    help: "Raft term.",
                    value: 3,
                },
                Figure {
                    name: "syncs_total",
                    kind: Kind::Counter,
                    help: "Syncs.",
                    value: 12,
                },
            ],
        };
        let text = render(&sample);
        for line in [
            "palyra_ready 1",
            "# TYPE palyra_term gauge",
            "palyra_term 3",
            "# TYPE palyra_syncs_total counter",
            "palyra_syncs_total 12",
            "palyra_role{role=\"leader\"} 1",
            "palyra_role{role=\"follower\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }
}
