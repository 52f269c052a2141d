//! Metrics for the public port and the WebSocket tunnel.

use super::Page;

pub(super) fn write(page: &mut Page) {
    let name = "palyra_public_connections_total";
    let help =
        "Connections to the public port and WebSocket tunnels, by the listener that they were passed to.";
    page.family(name, "counter", help);
    for (via, target, count) in crate::net::public::counts() {
        page.sample(name, &format!("via=\"{via}\",target=\"{target}\""), count);
    }
}
