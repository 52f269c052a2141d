//! Metrics for the resource pools that operators share, and for requests rejected by limits.

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control) {
    let pools = control.pool_usage();
    let name = "palyra_pool_used";
    page.family(name, "gauge", "Amount of a shared pool in use.");
    for pool in &pools {
        page.sample(name, &format!("pool=\"{}\"", pool.name), pool.used);
    }
    let name = "palyra_pool_bound";
    page.family(name, "gauge", "The size of a shared pool.");
    for pool in &pools {
        page.sample(name, &format!("pool=\"{}\"", pool.name), pool.bound);
    }
    let name = "palyra_limit_refusals_total";
    page.family(
        name,
        "counter",
        "Requests rejected by a limit, or before they were written to the log.",
    );
    for (reason, count) in control.limit_refusals() {
        page.sample(name, &format!("reason=\"{reason}\""), count);
    }
}
