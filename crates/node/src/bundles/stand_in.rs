//! [`StandIn`]: installs bundles on a simulated node, without files.

use std::sync::Mutex;

use palyra_bundle::{Delivery, Report};
use palyra_capability::Outcome;
use palyra_types::facts;
use serde_json::Value;

use crate::base::task::Task;
use crate::facts::{Extra, Group};

/// Takes the place of a simulated node's store of bundles.
#[derive(Default)]
pub(crate) struct StandIn(Mutex<Report>);

impl StandIn {
    /// Takes the job's version and configuration, and reports them. A plain job keeps the present configuration.
    pub(crate) async fn install(&self, reported: &Extra, task: &Task) -> Outcome {
        let input: Value = serde_json::from_slice(&task.payload).unwrap_or_default();
        let [name, version] = ["name", "version"].map(|key| input[key].as_str().unwrap_or_default());
        let state = {
            let mut report = self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            if report.highest != version.parse().ok() {
                report.kept = std::mem::replace(&mut report.highest, version.parse().ok());
            }
            if let Ok(delivery) = serde_json::from_slice::<Delivery>(&task.configuration) {
                report.config = delivery.config.digest();
            }
            ([facts::STATE, name].concat(), report.to_string())
        };
        reported.set(
            Group::Bundles,
            [(facts::bundle(name), version.to_owned()), state].into(),
        );
        reported.sent().await;
        Outcome::Succeeded(task.payload.clone())
    }
}
