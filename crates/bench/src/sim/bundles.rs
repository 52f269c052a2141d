//! The bundle of a simulated node. An [`Installer`] fetches no files, and reports the facts that an agent would.

use palyra_bundle::{Delivery, Report};
use palyra_client::Connection;
use palyra_proto::node::v1 as wire;
use palyra_state::facts;
use palyra_testkit::session::{End, describe};
use serde_json::Value;

/// Runs the `bundle.install` jobs of one session.
pub(super) struct Installer {
    connection: Connection,
    report: Report,
}

impl Installer {
    pub(super) fn new(connection: Connection) -> Installer {
        Installer {
            connection,
            report: Report::default(),
        }
    }

    /// Takes the job's version and configuration, and reports them. A plain job keeps the present configuration.
    pub(super) async fn install(&mut self, device_id: &str, job: &wire::Assignment) -> Result<(), End> {
        let input: Value = serde_json::from_slice(&job.payload).unwrap_or_default();
        let [name, version] = ["name", "version"].map(|key| input[key].as_str().unwrap_or_default());
        if self.report.highest != version.parse().ok() {
            self.report.kept = std::mem::replace(&mut self.report.highest, version.parse().ok());
        }
        if let Ok(delivery) = serde_json::from_slice::<Delivery>(&job.configuration) {
            self.report.config = delivery.config.digest();
        }
        let request = wire::ReportFactsRequest {
            device_id: device_id.to_owned(),
            facts: [(facts::bundle(name), version.to_owned())].into(),
            checks: [([facts::STATE, name].concat(), self.report.to_string())].into(),
        };
        // A busy replica may refuse the report. An agent then repeats it.
        let mut attempts = 1;
        while let Err(failure) = self.connection.report_facts(request.clone()).await {
            if attempts == 100 {
                return Err(End::lost(describe(&failure)));
            }
            attempts += 1;
            tokio::time::sleep(std::time::Duration::from_millis(500 + super::below(1_000))).await;
        }
        Ok(())
    }
}
