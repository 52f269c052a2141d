//! Applies a session's [`Link`]: grants it after the attach, takes the node's figures, and reschedules the watchdog.

use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::node::v1 as wire;

use crate::base::convert::millis;
use crate::components::link::{JobEvent, Link};
use crate::components::registry::{Entry, Transport};
use crate::control::Control;
use crate::domains::nodes::sessions::Session;

impl Session {
    /// Grants the link that the node asked for in its `Attach`, and states the result in `attached`.
    pub fn grant_link(&self, asked: &wire::LinkInfo, attached: &mut wire::Attached) {
        let timings = self.control.timings();
        let usage = wire::LinkUsage {
            sent_bytes: asked.sent_bytes,
            received_bytes: asked.received_bytes,
            round_trip_ms: asked.round_trip_ms,
            memory_percent: asked.memory_percent,
            disk_percent: asked.disk_percent,
        };
        let wanted = Duration::from_millis(asked.heartbeat_interval_ms);
        let Some(link) = Link::grant(timings, &asked.kind, wanted, usage) else {
            return;
        };
        let granted = link.info();
        attached.link = granted.kind;
        attached.heartbeat_interval_ms = granted.heartbeat_interval_ms;
        attached.heartbeat_timeout_ms = millis(link.patience(timings, Duration::ZERO, platform::now()));
        *self.entry.link.lock() = Some(link);
    }

    /// Records what the node has measured about its link.
    pub fn report_link(&self, usage: wire::LinkUsage) {
        if let Some(link) = self.entry.link.lock().as_mut() {
            link.report(usage, &self.control.registry().link_totals);
        }
    }
}

impl Control {
    /// Returns the longest silence that does not end the session.
    pub(crate) fn patience(&self, entry: &Entry, silence: Duration) -> Duration {
        let timings = self.timings();
        match (entry.link.lock().as_ref(), entry.transport) {
            (Some(link), _) => link.patience(timings, silence, platform::now()),
            // A polling node needs extra time between two polls.
            (None, Transport::Poll) => timings.heartbeat_timeout * 2,
            (None, _) => timings.heartbeat_timeout,
        }
    }

    /// Watches a node more closely, because a job is being sent to it or its result has arrived.
    pub(crate) fn watch_job(&self, entry: &Entry, event: JobEvent) {
        let (silence, now) = (entry.unheard_for(), platform::now());
        let shortens = (entry.link.lock().as_mut()).is_some_and(|link| link.job(event, silence, now));
        if shortens {
            self.registry().look_again(entry, now);
        }
    }

    /// Returns the bytes that nodes have reported during their sessions here: (kind of link, sent, received).
    #[must_use]
    pub fn link_bytes(&self) -> [(&'static str, u64, u64); 2] {
        self.registry().link_totals.read()
    }
}
