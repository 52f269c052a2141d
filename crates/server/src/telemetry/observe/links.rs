//! Metrics for the links of nodes. They are totals: `palyra node describe` shows one node's figures.

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control) {
    let name = "palyra_node_link_bytes_total";
    let help = "IP bytes that nodes reported during their sessions at this replica.";
    page.family(name, "counter", help);
    for (link, sent, received) in control.link_bytes() {
        page.sample(name, &format!("link=\"{link}\",direction=\"from_node\""), sent);
        page.sample(name, &format!("link=\"{link}\",direction=\"to_node\""), received);
    }
}
