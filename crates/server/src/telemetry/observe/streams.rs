//! Metrics for byte streams. The number of open streams is in the metrics of the pool `streams`.

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control) {
    let (name, (to_node, from_node)) = ("palyra_stream_bytes_total", control.stream_bytes());
    page.family(name, "counter", "Bytes that this replica relayed in streams.");
    page.sample(name, "direction=\"to_node\"", to_node);
    page.sample(name, "direction=\"from_node\"", from_node);
}
