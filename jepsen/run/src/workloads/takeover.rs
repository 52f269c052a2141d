//! The `takeover` workload: all voters in three distant [`Zones`] are lost, and `palyra cluster recover` creates a new
//! cluster from a standby and the log archive.
//!
//! The first client revokes devices, and the others write as in `recover`. The standby is cut off before the loss, so
//! that only the archive has the last confirmed revocations. Checks: `palyra_jepsen_check::takeover`,
//! `palyra_jepsen_check::recover`, `zones.round-trip` and `cluster.procedure`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use palyra_client::new_ulid;
use palyra_jepsen_check::Kind as Outcome;
use palyra_jepsen_check::takeover::{ACCESS, ARCHIVE_ONLY, CONFIRMED, END_ACCESS};
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_testkit::session::EndKind;
use palyra_testkit::{Transport, retry};
use serde_json::json;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::fleet::{self, Machine};
use super::operator::{Asked, Operator};
use super::procedures::dwell;
use super::revocation::try_certificate;
use super::zones::{self, POLL, Zones, await_successes, await_writes, cut_off};
use super::{Kind, Workload, recover};
use crate::abilities::Ability;
use crate::record::End;
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "takeover",
    does: "writes and revocations, while all voters are lost: a standby takes over with every confirmed ending",
    usual: &[],
    make: || {
        Box::new(Takeover {
            writes: (recover::KIND.make)(),
            zones: Zones::default(),
            devices: OnceCell::new(),
        })
    },
};

/// The standby has a zone of its own, so it survives the voters' zones.
const STANDBY_ZONE: &str = "d";
/// The number of devices. The revocations before the loss use fewer than half of them.
const DEVICES: u32 = 40;
/// The pause after a revocation. A revocation archives all earlier writes, so only writes in a pause can be lost.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a revocation waits for its enforcement, in milliseconds.
const ENFORCE_MS: u32 = 3_000;
/// Call timeout. A revocation also waits up to three seconds for the archive.
const CALL: Duration = Duration::from_secs(10);

struct Takeover {
    writes: Box<dyn Workload>,
    zones: Zones,
    /// The standby knows all devices as trusted, so a lost revocation restores an access. The first is never revoked.
    devices: OnceCell<Vec<Machine>>,
}

#[async_trait]
impl Workload for Takeover {
    fn name(&self) -> &'static str {
        KIND.name
    }

    fn needs(&self) -> &'static [Ability] {
        zones::NEEDS
    }

    fn clients(&self) -> u64 {
        2
    }

    /// Restores the default length of the log. The leader would purge the harness's short log before it has archived
    /// the entries, and the standby cannot replay an archive with a gap.
    fn settings(&self) -> &'static str {
        "[raft]\nlog_entries = 100000\n"
    }

    fn floors(&self) -> &'static [&'static str] {
        self.writes.floors()
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        self.writes.prepare(run).await?;
        let mut devices = Vec::new();
        for number in 1..=DEVICES {
            devices.push(fleet::pair(&run.cluster, &format!("d{number}")).await?);
        }
        ensure!(self.devices.set(devices).is_ok(), "prepared twice");
        self.zones.spread(run).await?;
        start_archive(run).await?;
        self.zones.join(run, "standby", STANDBY_ZONE).await?;
        self.zones.measure(run).await
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        match number {
            0 => self.revoke_devices(run).await,
            _ => self.writes.client(run, number).await,
        }
    }

    async fn procedure(&self, run: &Arc<Run>) -> Option<Result<String>> {
        let _membership = run.membership.lock().await;
        Some(self.take_over(run).await)
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        self.writes.finish(run).await?;
        for id in run.cluster.voters() {
            for device in self.devices()? {
                record_access(run, device, id).await;
            }
        }
        Ok(())
    }
}

impl Takeover {
    fn devices(&self) -> Result<&Vec<Machine>> {
        self.devices.get().context("the workload was not prepared")
    }

    async fn revoke_devices(&self, run: &Arc<Run>) -> Result<()> {
        let mut operator = Operator::new(run, "revoker")?;
        let mut remaining = self.devices()?.iter().skip(1).peekable();
        while run.is_loading()
            && let Some(device) = remaining.peek()
        {
            operator.roam(true);
            // A device that may be revoked is not used again: a second revocation would write no journal row.
            if revoke(&mut operator, device).await != Outcome::Fail {
                remaining.next();
            }
            tokio::select! {
                () = sleep(PAUSE) => {},
                () = run.load_ended() => {},
            }
        }
        Ok(())
    }

    async fn take_over(&self, run: &Run) -> Result<String> {
        let standby = *run.cluster.learners().first().context("there is no standby")?;
        lose_voters(run, standby).await?;
        let (recovered, report) = run.cluster.recover(standby).await?;
        let index = report["last_index"]
            .as_u64()
            .context("the recovery announces no index")?;
        let standby_index = &report["survey"]["folders"][0]["last_index"];
        // The archive has only committed entries, so every write up to the announced index must be kept.
        let survey = json!({"index": index, "applied": index, "standby": standby_index});
        run.record.fault("survey", survey);
        ensure!(
            report["survey"]["may_lose_writes"] == true,
            "the recovery announces no loss: {report}"
        );
        ensure!(report["held"] != true, "the new cluster is held: {report}");

        self.zones.place(run, recovered, STANDBY_ZONE).await?;
        run.cluster.start(recovered).await?;
        let new_voters = usize::try_from(run.settings.replicas - 1)?;
        for zone in zones::NAMES.into_iter().cycle().take(new_voters) {
            self.zones.join(run, "voter", zone).await?;
        }
        dwell(run).await?;
        self.zones.measure(run).await?;
        Ok(format!(
            "r{standby} had the log up to index {standby_index}, and took over at index {index}"
        ))
    }
}

/// Exports the key, and archives the log in a directory that all replicas share.
async fn start_archive(run: &Run) -> Result<()> {
    let store = run.cluster.data().join("archive").display().to_string();
    let key = run.cluster.data().join("exported.key").display().to_string();
    tokio::fs::create_dir(&store).await?;
    run.cluster
        .palyra(&["vault", "kek", "export", "--out", &key])
        .await?;
    let schedule = ["backup", "schedule", "--every", "1h", "--to", &store, "--log"];
    run.cluster.palyra(&schedule).await?;
    Ok(())
}

/// Cuts off the standby, kills all voters shortly after a confirmed revocation, and stops the standby.
async fn lose_voters(run: &Run, standby: u64) -> Result<()> {
    let cut = cut_off(run, &[standby]).await?;
    run.record
        .fault("standby-cut-off", json!({"replicas": [standby]}));
    let confirmed = await_successes(run, ARCHIVE_ONLY, |op| op.value()["archival"] == CONFIRMED).await;
    confirmed.context("waiting for confirmed revocations")?;
    // This write comes after the last segment, so that the takeover has a loss to announce.
    await_writes(run, 1).await?;
    let voters = run.cluster.voters();
    try_join_all(voters.iter().map(|id| run.cluster.kill(*id))).await?;
    run.record.fault("voters-lost", json!({"replicas": voters}));
    // The cut must outlast the standby, because the kernel still retransmits the entries of the dead voters.
    run.cluster.terminate(standby).await?;
    run.net.lift(cut).await?;
    Ok(())
}

/// Makes one attempt to revoke a device, and records whether the archive has the revocation.
async fn revoke(operator: &mut Operator, device: &Machine) -> Outcome {
    let request_id = new_ulid();
    let request = RevokeDeviceRequest {
        request_id: request_id.clone(),
        device_id: device.device_id.clone(),
        reason: "jepsen".to_owned(),
        wait_ms: ENFORCE_MS,
    };
    let mut asked = Asked::change(END_ACCESS, json!({"device": device.name}), &request_id);
    asked.within = CALL;
    let response = operator.ask(
        asked,
        |channel| async move { FleetServiceClient::new(channel).revoke_device(request).await },
        |revoked| {
            let archival = revoked.write.as_ref().map(|write| write.archival().as_str_name());
            (json!({"archival": archival}), revoked.index)
        },
    );
    match response.await {
        Ok(_) => Outcome::Ok,
        Err(miss) => miss.kind(true),
    }
}

/// Records whether the replica `at` accepts a device or refuses it as revoked. Retries after any other result, because
/// a replica that has just started refuses all nodes.
async fn record_access(run: &Run, device: &Machine, at: u64) {
    let mut process = run.record.process();
    let value = json!({"device": device.name});
    let call = process.invoke(ACCESS, value.clone(), Some(&format!("r{at}")), None);
    let end = match retry(CALL, POLL, || is_accepted(run, device, at)).await {
        Ok(accepted) => End::ok(json!({"device": device.name, "accepted": accepted})),
        Err(error) => End::fail(value, error.to_string()),
    };
    process.end(call, end);
}

async fn is_accepted(run: &Run, device: &Machine, at: u64) -> Result<bool> {
    match try_certificate(run, &device.identity, at, Transport::Grpc).await {
        Ok(()) => Ok(true),
        Err(refusal) if refusal.kind == EndKind::Revoked => Ok(false),
        Err(refusal) => bail!(refusal.reason),
    }
}
