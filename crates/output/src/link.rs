//! Formats a node's link, in the same words on the machine and for operators.

use crate::time::span;

/// Returns the lines of `palyra node status` about the link.
#[must_use]
pub fn facts(link: &palyra_node::LinkStatus) -> [(&'static str, String); 4] {
    let rate = link.transfer_rate.map(|rate| format!("{} kB/s", rate / 1_000));
    let times = timing(&link.kind, link.heartbeat_interval_ms, link.round_trip_ms);
    [
        ("link", times),
        ("traffic", traffic(link.sent_bytes, link.received_bytes)),
        ("transfer rate", rate.unwrap_or_default()),
        ("link warning", link.warning.clone()),
    ]
}

/// Describes a link, such as "metered, heartbeat every 2m30s, round trip 640ms". Empty if the kind is unknown.
#[must_use]
pub fn timing(kind: &str, heartbeat_interval_ms: u64, round_trip_ms: u32) -> String {
    let mut text = kind.to_owned();
    if heartbeat_interval_ms > 0 {
        text = format!("{text}, heartbeat every {}", span(heartbeat_interval_ms));
    }
    if round_trip_ms > 0 {
        text = format!("{text}, round trip {round_trip_ms}ms");
    }
    text
}

/// Describes a link's traffic in the decimal units of data plans. Empty if there was none.
#[must_use]
pub fn traffic(sent: u64, received: u64) -> String {
    let size = |bytes: u64| match bytes {
        ..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        _ => format!("{:.1} MB", bytes as f64 / 1e6),
    };
    match (sent, received) {
        (0, 0) => String::new(),
        _ => format!(
            "{} sent, {} received since the agent's start",
            size(sent),
            size(received)
        ),
    }
}
