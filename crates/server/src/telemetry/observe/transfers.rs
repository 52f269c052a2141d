//! Metrics for blob transfers and the upkeep of the blob directory. The number of running transfers is in the metrics
//! of the pool `blob_transfers`.

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control) {
    let (name, report) = ("palyra_blob_transfer_bytes_total", control.blob_report());
    page.family(
        name,
        "counter",
        "Bytes of blobs that this replica sent and received.",
    );
    page.sample(name, "direction=\"from_client\"", report.from_clients);
    page.sample(name, "direction=\"to_client\"", report.to_clients);
    page.sample(name, "direction=\"from_replica\"", report.from_replicas);
    page.sample(name, "direction=\"to_replica\"", report.to_replicas);
    let name = "palyra_blob_upkeep_total";
    page.family(
        name,
        "counter",
        "Blob files that this replica found damaged, repaired or collected.",
    );
    page.sample(name, "event=\"damaged\"", report.damaged);
    page.sample(name, "event=\"repaired\"", report.repaired);
    page.sample(name, "event=\"collected\"", report.collected);
}
