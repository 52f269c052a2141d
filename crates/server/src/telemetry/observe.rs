//! Observability of this process: the `/metrics` page, process statistics for `palyra doctor`, and traces.
//!
//! Nothing here waits for a quorum, and no request waits for a trace collector.

mod calls;
mod deliveries;
mod histogram;
mod journal;
mod links;
mod otlp;
mod pools;
mod process;
mod public;
mod settings;
mod streams;
mod traces;
mod transfers;
mod work;

use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palyra_control::{Control, Process};
use palyra_platform::{Stopwatch, wall_ms};
use palyra_proto::debug::v1::Vitals;
use palyra_replica::Replica;
use tokio::net::TcpListener;

use crate::base::config::Config;
use crate::base::{logging, open_files};
use crate::net::listener::Stop;
use crate::net::tls::Tls;
use crate::telemetry::http::{self, Source};

pub(crate) use calls::CallMeter;
pub(crate) use histogram::record_sync;
pub(crate) use traces::continuing;

/// Provides this process's metrics, logs and settings to `/metrics` and to the control plane's reports.
pub(crate) struct Observer {
    config: Config,
    tls: Arc<Tls>,
    control: Control,
    replica: Replica,
    source: Source,
    started_ms: u64,
    uptime: Stopwatch,
    leader_changes: AtomicU64,
}

impl Observer {
    pub(crate) fn new(
        config: &Config,
        tls: &Arc<Tls>,
        control: &Control,
        replica: &Replica,
        source: Source,
    ) -> Arc<Observer> {
        let observer = Arc::new(Observer {
            config: config.clone(),
            tls: Arc::clone(tls),
            control: control.clone(),
            replica: replica.clone(),
            source,
            started_ms: wall_ms(),
            uptime: Stopwatch::start(),
            leader_changes: AtomicU64::new(0),
        });
        control.attach_process(Arc::<Observer>::downgrade(&observer));
        observer
    }

    /// Serves health checks, metrics and revocation lists, and exports spans, until shutdown.
    pub(crate) fn serve(
        self: Arc<Self>,
        socket: TcpListener,
        stop: &Stop,
    ) -> impl Future<Output = anyhow::Result<()>> + Send + use<> {
        let (control, stop) = (self.control.clone(), stop.gently.clone());
        let lists: crate::telemetry::crl::Lists = Arc::new(move || control.crls());
        let exporter = traces::start(&self.config);
        async move {
            let served = http::serve(socket, self.source.clone(), self.clone(), lists, stop.clone());
            let exported = async {
                if let Some(exporter) = exporter {
                    Box::pin(exporter.run(&stop)).await;
                }
                Ok(())
            };
            let counted = async { Ok(stop.run_until_cancelled(self.count_leaders()).await) };
            tokio::try_join!(served, exported, counted)?;
            Ok(())
        }
    }

    /// Counts leader changes. The first leader after startup does not count; a re-election of the same replica does.
    async fn count_leaders(&self) {
        let mut last = None;
        loop {
            let status = self.replica.status();
            if let Some(now) = status.leader.map(|leader| (leader, status.term))
                && last.replace(now).is_some_and(|before| before != now)
            {
                self.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            // Sleep so that this loop does not spin after Raft has stopped.
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.replica.changed(Duration::from_secs(1)).await;
        }
    }

    fn write_certificates(&self, page: &mut Page) {
        let name = "palyra_certificate_expiry_timestamp_seconds";
        page.family(
            name,
            "gauge",
            "Unix time at which each certificate in this replica's chain expires.",
        );
        let (authority, root) = self.control.authority_and_root_ends();
        for (which, end_ms) in [
            ("replica", self.tls.not_after_ms()),
            ("authority", authority),
            ("root", root),
        ] {
            if end_ms > 0 {
                page.sample(name, &format!("certificate=\"{which}\""), end_ms / 1000);
            }
        }
        let life = self.config.certificates.replica_validity.get().as_secs();
        page.gauge(
            "palyra_certificate_lifetime_seconds",
            "Lifetime of this replica's certificate.",
            life,
        );
    }
}

impl Process for Observer {
    fn vitals(&self) -> Vitals {
        let usage = process::usage();
        let (authority_not_after_ms, root_not_after_ms) = self.control.authority_and_root_ends();
        let (syncs, recent) = histogram::syncs();
        let percentile = |percent: usize| {
            recent
                .get(recent.len().saturating_sub(1) * percent / 100)
                .copied()
        };
        Vitals {
            uptime_ms: self.uptime.elapsed_ms(),
            wall_ms: wall_ms(),
            log_ms: self.replica.log_ms(),
            not_ready: (self.source)().not_ready.unwrap_or_default(),
            cpu_ms: usage.cpu_ms,
            resident_bytes: usage.resident_bytes,
            open_files: usage.open_files,
            open_files_limit: usage.open_files_limit,
            open_files_needed: open_files::needed(&self.config.limits),
            applied_index: self.replica.status().applied,
            syncs: syncs.count(),
            sync_us: syncs.sum_us,
            recent_syncs: recent.len() as u64,
            sync_median_us: percentile(50).unwrap_or(0),
            sync_p99_us: percentile(99).unwrap_or(0),
            certificate_not_after_ms: self.tls.not_after_ms(),
            certificate_life_ms: self.config.certificates.replica_validity.get().as_secs() * 1000,
            authority_not_after_ms,
            root_not_after_ms,
            log_level: logging::level(),
            calls: calls::counts(),
            trace_problem: traces::problem(),
        }
    }

    fn metrics(&self) -> String {
        let mut page = Page(http::render(&(self.source)()));
        let labels = format!(
            "version=\"{}\",replica={:?},cluster_id=\"{}\"",
            env!("CARGO_PKG_VERSION"),
            self.config.replica.name,
            self.control.cluster_id()
        );
        page.family(
            "palyra_build_info",
            "gauge",
            "Always 1. The labels describe this process.",
        );
        page.sample("palyra_build_info", &labels, 1);
        page.gauge(
            "palyra_has_leader",
            "Whether a leader is known.",
            u8::from(self.replica.leader().is_some()),
        );
        let changes = self.leader_changes.load(Ordering::Relaxed);
        page.counter(
            "palyra_leader_changes_total",
            "New leaders seen after the first.",
            changes,
        );
        page.gauge(
            "palyra_time_seconds",
            "Current wall clock time, as Unix time.",
            wall_ms() as f64 / 1e3,
        );
        page.gauge(
            "process_start_time_seconds",
            "Unix time at which the replica started serving.",
            self.started_ms / 1000,
        );
        process::usage().write(&mut page);
        self.write_certificates(&mut page);
        let name = "palyra_disk_fsync_duration_seconds";
        page.family(name, "histogram", "Syncs of the database's write-ahead log.");
        histogram::syncs().0.write(&mut page, name, "");
        journal::write(
            &mut page,
            &self.control,
            self.replica.log_ms(),
            &self.config.replica.data_dir,
        );
        work::write(&mut page, &self.control, &self.replica);
        calls::write(&mut page);
        pools::write(&mut page, &self.control);
        streams::write(&mut page, &self.control);
        deliveries::write(&mut page, &self.control);
        transfers::write(&mut page, &self.control);
        links::write(&mut page, &self.control);
        public::write(&mut page);
        traces::write(&mut page);
        page.0
    }

    fn log(&self) -> String {
        logging::recent_lines()
    }

    /// Formats the configuration for debug bundles. Only listed sections are included, so a new one cannot leak a
    /// secret.
    fn settings(&self) -> String {
        let Config {
            replica,
            listen,
            advertise,
            limits,
            quic,
            timers,
            certificates,
            raft,
            ..
        } = &self.config;
        format!(
            "{replica:?}\n{listen:?}\n{advertise:?}\n{limits:?}\n{quic:?}\n{timers:?}\n{certificates:?}\n{raft:?}\n"
        )
    }

    fn set_log_level(&self, level: &str, ttl: Duration) -> Result<(), String> {
        logging::override_filter(level, ttl)
    }
}

/// Metrics in the text format of Prometheus.
#[derive(Default)]
struct Page(String);

impl Page {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            _ => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help);
        self.sample(name, "", value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "counter", help);
        self.sample(name, "", value);
    }
}

/// Locks a mutex and ignores poisoning, so that counters stay usable after a panic.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
