//! [`Probe`]: an operator who revokes a device and runs a job several times a second, each over a new connection.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use palyra_client::Client;
use palyra_pki::Credential;
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_testkit::{Cluster, Identity, replica};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::report::Report;
use crate::rollout::work::single_job;
use crate::sim::{below, fleet::Fleet};
use crate::spread::{self, Spread};

/// The pause between two probes.
const PAUSE: Duration = Duration::from_millis(200);
/// The number of nodes that get the jobs. They have a process of their own, so that they do not wait behind the others.
pub(super) const TARGETS: usize = 30;

/// The durations of revocations and jobs, from before the connection until the answer.
#[derive(Default)]
pub(super) struct Times {
    revocations: Vec<Duration>,
    jobs: Vec<Duration>,
    /// The error of each one that failed.
    pub(super) failures: Vec<String>,
}

impl Times {
    pub(super) fn add(&mut self, more: Times) {
        self.revocations.extend(more.revocations);
        self.jobs.extend(more.jobs);
        self.failures.extend(more.failures);
    }

    fn spreads(&self) -> [Spread; 2] {
        [&self.revocations, &self.jobs].map(|times| times.iter().copied().collect())
    }

    pub(super) fn job_p99_us(&self) -> f64 {
        let [_, jobs] = self.spreads();
        jobs.quantile_us(0.99)
    }

    /// Returns the larger of the two ratios of the p99.
    pub(super) fn relative_to(&self, idle: &Times) -> f64 {
        let pairs = self.spreads().into_iter().zip(idle.spreads());
        let ratios = pairs.map(|(own, idle)| own.quantile_us(0.99) / idle.quantile_us(0.99));
        ratios.fold(0.0, f64::max)
    }

    pub(super) fn report(&self, name: &str, report: &mut Report) {
        let columns = [&["during", "what"][..], &spread::COLUMNS].concat();
        for (what, spread) in ["revocation", "job"].into_iter().zip(self.spreads()) {
            report.row(
                "operator",
                &columns,
                [vec![json!(name), json!(what)], spread.cells()].concat(),
            );
        }
    }
}

/// The operator, and the devices that are left to revoke.
pub(super) struct Probe {
    operator: Credential,
    addresses: Vec<String>,
    spare: Vec<Identity>,
}

impl Probe {
    pub(super) fn new(cluster: &Cluster, spare: Vec<Identity>) -> Result<Probe> {
        Ok(Probe {
            operator: cluster.operator()?,
            addresses: cluster.addresses(palyra_testkit::Transport::Grpc),
            spare,
        })
    }

    /// Probes until `work` is done, and finishes the probe that is under way. Replica `away` is down or stopping; 0
    /// means that all run.
    pub(super) async fn during<T>(
        &mut self,
        fleet: &Fleet,
        away: u64,
        work: impl Future<Output = T>,
    ) -> (T, Times) {
        let done = tokio_util::sync::CancellationToken::new();
        let working = async { (work.await, done.cancel()).0 };
        let probing = async {
            let mut times = Times::default();
            while !done.is_cancelled() {
                if let Err(error) = self.once(fleet, away, &mut times).await {
                    times.failures.push(format!("{error:#}"));
                }
                sleep(PAUSE).await;
            }
            times
        };
        tokio::join!(working, probing)
    }

    async fn once(&mut self, fleet: &Fleet, away: u64, times: &mut Times) -> Result<()> {
        if let Some(device) = self.spare.pop() {
            let request = RevokeDeviceRequest {
                device_id: device.device_id,
                wait_ms: u32::from(away != 0),
                ..Default::default()
            };
            let client = self.client()?;
            let began = Instant::now();
            let answer = client.revoke_device(request).await.context("a revocation")?;
            times.revocations.push(began.elapsed());
            ensure!(
                away != 0 || answer.pending.is_empty(),
                "a revocation was not enforced in time"
            );
        }
        let from = usize::try_from(below(TARGETS as u64))?;
        let is_there = |node: &usize| ![0, away].contains(&fleet.board().replica_of(*node));
        if let Some(node) = (from..TARGETS).chain(0..from).find(is_there) {
            let client = self.client()?;
            let began = Instant::now();
            let job = single_job(&client, &fleet.device_ids[node])
                .await
                .context("a job")?;
            times.jobs.push(began.elapsed());
            ensure!(job.state == "succeeded", "a job is {}", job.state);
        }
        Ok(())
    }

    fn client(&self) -> Result<Client> {
        replica::client(&self.operator, self.addresses.iter().cloned())
    }
}
