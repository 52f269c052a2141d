//! The counters of the QUIC listener, for `/metrics`.

use std::sync::atomic::{AtomicU64, Ordering};

/// QUIC counters since the process started.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) open: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) retries: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) calls: AtomicU64,
    pub(crate) faults: AtomicU64,
}

impl Meter {
    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the counters as (name, help, value).
    pub(crate) fn counters(&self) -> [(&'static str, &'static str, u64); 5] {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        [
            (
                "quic_connections_total",
                "QUIC connections that completed their handshake.",
                read(&self.accepted),
            ),
            (
                "quic_retries_total",
                "QUIC handshakes that required address validation.",
                read(&self.retries),
            ),
            (
                "quic_refused_total",
                "QUIC connections rejected by a limit or a failed handshake.",
                read(&self.refused),
            ),
            ("quic_calls_total", "Calls over QUIC.", read(&self.calls)),
            (
                "quic_faults_total",
                "QUIC calls rejected by the framing layer.",
                read(&self.faults),
            ),
        ]
    }

    pub(crate) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
