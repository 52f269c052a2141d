//! Metrics for the messages that this replica sent to receivers while it was the leader.

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control) {
    let name = "palyra_notification_attempts_total";
    let help = "This replica's attempts to deliver a message to a receiver, by outcome.";
    page.family(name, "counter", help);
    for (outcome, count) in control.delivery_attempts() {
        page.sample(name, &format!("outcome=\"{outcome}\""), count);
    }
}
