//! Workers for tests: the real `palyra worker run` with its tool and configuration, and the policy that admits it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use palyra_proto::approval::v1::{CreateGrantRequest, DecideRequest, GrantInfo};
use palyra_proto::run::v1::{GetRunRequest, RunInfo};
use palyra_proto::worker::v1::{FleetPolicy, GetWorkerRequest, WorkerInfo};
use palyra_testkit::worker::{Tool, set_policy};
use serde_json::Value;

use crate::cluster::{Cluster, eventually};
use crate::node::Agent;

/// A tool that sums the second column of all CSV files in `in`. It first logs one line per step, every 200 ms.
const SUM: &str = r#"#!/bin/sh
set -e
params=$(cat)
steps=$(echo "$params" | sed -n 's/.*"steps": *\([0-9]*\).*/\1/p')
i=0
while [ "$i" -lt "${steps:-1}" ]; do
    i=$((i + 1))
    echo "step $i of attempt $PALYRA_ATTEMPT" >&2
    sleep 0.2
done
ls in/*.csv > /dev/null
sum=$(cat in/*.csv | awk -F, '{ s += $2 } END { print s + 0 }')
echo "{\"sum\":$sum}" > out/sum.json
echo "{\"sum\":$sum}"
"#;

/// A directory with a worker's tool and configuration.
#[derive(Debug, Clone)]
pub struct Shop {
    /// The path of `worker.toml`.
    pub config: PathBuf,
    dir: PathBuf,
}

impl Shop {
    /// Writes the tool `csv.sum` and a configuration that offers it.
    #[must_use]
    pub fn open(cluster: &Cluster, name: &str, slots: u32) -> Self {
        let dir = cluster.path().join(format!("shop-{name}"));
        std::fs::create_dir_all(&dir).unwrap();
        let config = dir.join("worker.toml");
        let text = format!(
            "slots = {slots}\nrequire = []\n\n[[tools]]\nname = \"csv.sum\"\nauthority = \"ops\"\n\
             command = [\"./sum.sh\"]\n"
        );
        std::fs::write(&config, text).unwrap();
        let shop = Self { config, dir };
        shop.write_tool(SUM);
        shop
    }

    /// Replaces the tool's script.
    pub fn write_tool(&self, text: &str) {
        let tool = self.dir.join("sum.sh");
        std::fs::write(&tool, text).unwrap();
        std::fs::set_permissions(&tool, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Reads the tool's script.
    #[must_use]
    pub fn tool(&self) -> String {
        std::fs::read_to_string(self.dir.join("sum.sh")).unwrap()
    }

    /// Restores the tool's original script.
    pub fn restore_tool(&self) {
        self.write_tool(SUM);
    }

    /// Returns the digests that a worker with this configuration attests.
    #[must_use]
    pub fn digests(&self, cluster: &Cluster) -> Value {
        let config = self.config.display().to_string();
        let answer = cluster.palyra(&["worker", "run", "--config", &config, "--digests", "-o", "json"]);
        serde_json::from_str(&answer.ok().out).unwrap()
    }
}

impl Cluster {
    /// Starts `palyra worker run` on a paired data directory.
    #[must_use]
    pub fn start_worker(&self, dir: &Path, shop: &Shop) -> Agent {
        self.start_agent("worker", dir, Some(("--config", &shop.config)))
    }

    /// Sets and returns a policy that admits workers with this tool and configuration.
    pub async fn admit(&self, shop: &Shop) -> FleetPolicy {
        let digests = shop.digests(self);
        let one = |name: &str| vec![digests[name].as_str().unwrap().to_owned()];
        let tool = Tool {
            name: "csv.sum",
            authority: "ops",
            session: "",
        };
        let mut policy = FleetPolicy {
            images: one("image"),
            builds: one("build"),
            artifacts: one("artifact"),
            supervisors: one("supervisor"),
            max_attestation_life_ms: 3_600_000,
            ..tool.policy(10, 4)
        };
        "supervisor".clone_into(&mut policy.capabilities[0].min_evidence);
        let present = self.client().worker_policy().await.unwrap().policy;
        let same = FleetPolicy {
            version: 0,
            set_at_ms: 0,
            set_by: String::new(),
            ..present.unwrap_or_default()
        };
        if same != policy {
            self.set_policy(policy.clone()).await;
        }
        policy
    }

    /// Replaces the worker policy, whatever its current version.
    pub async fn set_policy(&self, policy: FleetPolicy) {
        set_policy(&self.client(), policy, "a test").await.unwrap();
    }

    /// Reads a worker's record. Returns `None` if the call fails or the worker is unknown.
    pub async fn worker(&self, id: &str) -> Option<WorkerInfo> {
        let request = GetWorkerRequest {
            id: id.to_owned(),
            read: None,
        };
        self.client().get_worker(request).await.ok()?.worker
    }

    /// Waits until a worker is in the given lifecycle state.
    pub async fn worker_is(&self, id: &str, lifecycle: &str) -> WorkerInfo {
        eventually(&format!("worker {id} to be {lifecycle}"), async || {
            self.worker(id)
                .await
                .filter(|worker| worker.lifecycle == lifecycle)
        })
        .await
    }

    /// Waits until a run satisfies `is`. `what` describes the condition for the panic message.
    pub async fn run_is(&self, id: &str, what: &str, is: impl Fn(&RunInfo) -> bool) -> RunInfo {
        let client = self.client();
        eventually(&format!("run {id} {what}"), async || {
            let request = GetRunRequest {
                id: id.to_owned(),
                read: None,
            };
            client.get_run(request).await.ok()?.run.filter(|run| is(run))
        })
        .await
    }

    /// Creates and approves a grant for one run of `tool`.
    pub async fn granted(&self, tool: &str) -> GrantInfo {
        let client = self.client();
        let request = CreateGrantRequest {
            grant_id: palyra_client::new_ulid(),
            run_id: palyra_client::new_ulid(),
            tool: tool.to_owned(),
            summary: "a test".to_owned(),
            ..CreateGrantRequest::default()
        };
        let grant = client.create_grant(request).await.unwrap().grant.unwrap();
        let decide = DecideRequest {
            id: grant.approval_id.clone(),
            decision: "allow".to_owned(),
            reason: "a test".to_owned(),
            ..DecideRequest::default()
        };
        client.decide_approval(decide).await.unwrap();
        grant
    }
}
