//! Samples the replicas' state hashes and memory during a soak run.
//!
//! Two different hashes at the same index are reported. Memory is checked only for processes that ran throughout,
//! excluding the warm-up in which caches fill.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_client::Client;
use palyra_proto::cluster::v1::StatusResponse;
use serde_json::json;
use tokio::time::interval;
use tokio_util::sync::CancellationToken;

use crate::report::Report;
use crate::usage::Usage;

const PERIOD: Duration = Duration::from_secs(1);

/// Samples the cluster once a second.
pub(super) struct Watch {
    client: Client,
    dir: PathBuf,
    seen: Watched,
}

/// The collected samples.
#[derive(Debug, Default)]
pub(super) struct Watched {
    looks: usize,
    hashes: BTreeMap<u64, String>,
    /// Number of hash comparisons at an index that was already seen.
    compared: u64,
    differing: Vec<u64>,
    /// Resident KiB at each sample, by replica and process id.
    memory: BTreeMap<(u64, u32), Vec<u64>>,
}

impl Watch {
    /// Creates a watch for the cluster whose pid files are in `dir`.
    pub(super) fn new(client: Client, dir: &Path) -> Watch {
        Watch {
            client: client.with_timeout(Duration::from_secs(2)),
            dir: dir.to_path_buf(),
            seen: Watched::default(),
        }
    }

    /// Collects samples until `stop` is cancelled.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Watched {
        let mut ticks = interval(PERIOD);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            self.seen.looks += 1;
            for id in 1..=3 {
                let pid = std::fs::read_to_string(self.dir.join(format!("r{id}.pid")));
                let pid = pid.ok().and_then(|pid| pid.parse::<u32>().ok());
                // A process that was just killed has no usage to read.
                if let Some((pid, Ok(usage))) = pid.map(|pid| (pid, Usage::of(pid))) {
                    self.seen
                        .memory
                        .entry((id, pid))
                        .or_default()
                        .push(usage.resident_kib);
                }
            }
            if let Ok(status) = self.client.status().await {
                self.seen.compare(&status);
            }
        }
        self.seen
    }
}

impl Watched {
    fn compare(&mut self, status: &StatusResponse) {
        let told = status
            .replicas
            .iter()
            .filter(|replica| !replica.state_hash.is_empty());
        for replica in told {
            let index = replica.applied_index;
            match self.hashes.get(&index) {
                None => drop(self.hashes.insert(index, replica.state_hash.clone())),
                Some(known) => {
                    self.compared += 1;
                    if *known != replica.state_hash {
                        self.differing.push(index);
                    }
                }
            }
        }
    }

    /// Returns the median memory (KiB) in each half of the run, for each process that was never restarted.
    fn halves(&self) -> Vec<(u64, u64, u64)> {
        let whole = |samples: &&Vec<u64>| samples.len() * 10 >= self.looks * 9 && samples.len() >= 10;
        let lived = self.memory.iter().filter(|(_, samples)| whole(samples));
        lived
            .map(|((id, _), samples)| {
                let steady = &samples[samples.len() / 10..];
                let (first, second) = steady.split_at(steady.len() / 2);
                (*id, median(first), median(second))
            })
            .collect()
    }

    /// Adds the results to the report. `growth` is the allowed memory ratio of the second half to the first.
    pub(super) fn tell(&self, report: &mut Report, growth: f64) {
        let halves = self.halves();
        let mut most: f64 = 0.0;
        for (id, first, second) in &halves {
            #[expect(clippy::cast_precision_loss, reason = "KiB of a process")]
            let ratio = *second as f64 / *first as f64;
            most = most.max(ratio);
            let columns = ["replica", "first_half_mib", "second_half_mib", "ratio"];
            let row = vec![json!(id), json!(first / 1024), json!(second / 1024), json!(ratio)];
            report.row("resident memory", &columns, row);
        }
        if halves.is_empty() {
            report.note("no process lived through the whole time: nothing is said of memory");
        } else {
            let text = format!("memory is flat: in the second half at most {growth} times the first");
            report.promise(&text, most <= growth, format!("{most:.2}"));
        }
        let text = "replicas seen at one index under load have one state hash there";
        let found = format!(
            "{} of {} differ {:?}",
            self.differing.len(),
            self.compared,
            self.differing
        );
        report.promise(text, self.differing.is_empty(), found);
    }
}

fn median(samples: &[u64]) -> u64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use palyra_proto::cluster::v1::ReplicaStatus;

    use super::*;

    #[test]
    fn different_state_hashes_at_the_same_index_are_reported() {
        let status = |told: &[(u64, &str)]| StatusResponse {
            replicas: told
                .iter()
                .map(|(applied_index, hash)| ReplicaStatus {
                    applied_index: *applied_index,
                    state_hash: (*hash).to_owned(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let mut seen = Watched::default();
        seen.compare(&status(&[(5, "a"), (5, "a"), (0, "")]));
        seen.compare(&status(&[(6, "b"), (5, "x")]));
        assert_eq!((seen.compared, &seen.differing[..]), (2, &[5][..]));
    }

    #[test]
    fn memory_check_ignores_short_lived_processes() {
        let mut seen = Watched {
            looks: 100,
            ..Watched::default()
        };
        let rising = (0..100).map(|look| if look < 10 { 1 } else { 100 + look });
        seen.memory.insert((1, 11), rising.collect());
        seen.memory.insert((2, 12), vec![7; 50]);
        let halves = seen.halves();
        assert_eq!(halves.len(), 1);
        let (id, first, second) = halves[0];
        assert!(id == 1 && first > 100 && second > first, "{halves:?}");
    }
}
