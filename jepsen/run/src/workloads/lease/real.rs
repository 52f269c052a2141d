//! Real workers (`palyra worker run`) in their own namespaces, with a tool that logs timestamps while it runs.
//!
//! The checks use these logs, not the workers' own reports. The tool appends the machine's uptime every tenth of a
//! second.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use palyra_proto::run::v1::WorkspaceScope;
use palyra_proto::worker::v1::FleetPolicy;
use serde_json::{Value, json};

use super::TOOL;
use crate::machines::{Machine, enlist, text};
use crate::record::{Clock, End};
use crate::run::Run;

/// Twice the resolution of `/proc/uptime`, which counts hundredths of a second.
const COARSE_NS: u64 = 20_000_000;

/// The tool's script. It logs the uptime until it finishes, with one atomic write per line.
const HOLD: &str = r#"#!/bin/sh
params=$(cat)
ms=$(echo "$params" | sed -n 's/.*"hold_ms": *\([0-9]*\).*/\1/p')
beats=$PALYRA_WORKSPACE/beats/$PALYRA_RUN_ID.$PALYRA_FENCE
left=$(( ${ms:-500} / 100 + 1 ))
while [ "$left" -gt 0 ]; do
    left=$((left - 1))
    read -r up _ < /proc/uptime
    echo "$up" >> "$beats"
    sleep 0.1
done
echo '{}'
"#;

/// The real workers of a run.
pub(super) struct Real {
    machines: Vec<Machine>,
    config: PathBuf,
    beats: PathBuf,
    digests: Value,
    /// The run's clock at uptime 0, in nanoseconds. May be negative.
    origin: i128,
}

/// Where the tool may write.
pub(super) fn scope() -> WorkspaceScope {
    WorkspaceScope {
        root: "beats".to_owned(),
        allowed: vec!["beats".to_owned()],
        read_only: Vec::new(),
    }
}

impl Real {
    /// Pairs the machines and computes the digests that they will attest.
    pub(super) async fn prepare(run: &Arc<Run>, count: u64, slots: u32) -> Result<Real> {
        let shop = run.cluster.data().join("shop");
        let beats = shop.join("workspace/beats");
        std::fs::create_dir_all(&beats)?;
        // Each slot runs as a different user, so the directory must be writable by all.
        std::fs::set_permissions(&beats, std::fs::Permissions::from_mode(0o777))?;
        palyra_testkit::write_file(&shop.join("hold.sh"), HOLD, 0o755)?;
        let config = shop.join("worker.toml");
        let workspace = shop.join("workspace");
        let written = format!(
            "slots = {slots}\nrequire = []\nuid_base = 0\nworkspaces = {{ beats = {:?} }}\n\n[[tools]]\nname = \
             \"{}\"\nauthority = \"{}\"\ncommand = [\"./hold.sh\"]\n",
            text(&workspace)?,
            TOOL.name,
            TOOL.authority
        );
        std::fs::write(&config, written)?;
        let mut machines = Vec::new();
        for _ in 0..count {
            machines.push(enlist(run).await?);
        }
        let first = machines.first().context("no real workers")?;
        let digests = digests(run, &config, &first.folder).await?;
        Ok(Real {
            origin: origin(run.record.clock())?,
            machines,
            config,
            beats,
            digests,
        })
    }

    /// Adds the digests that these workers attest to `policy`.
    pub(super) fn allow(&self, policy: &mut FleetPolicy) {
        let measured = |name: &str| self.digests[name].as_str().map(str::to_owned);
        policy.images.extend(measured("image"));
        policy.builds.extend(measured("build"));
        policy.artifacts.extend(measured("artifact"));
        policy.supervisors.extend(measured("supervisor"));
    }

    /// Starts the workers.
    pub(super) fn start(&self, run: &Arc<Run>) -> Result<()> {
        for machine in &self.machines {
            run.machines
                .keep(run, machine, &["worker", "run", "--config", text(&self.config)?])?;
        }
        Ok(())
    }

    /// Records in the history when each tool was running, from its log.
    pub(super) fn tell_held(&self, run: &Run) -> Result<()> {
        let mut process = run.record.process();
        for entry in std::fs::read_dir(&self.beats)? {
            let path = entry?.path();
            let Some((id, fence)) = named(&path) else { continue };
            let lines = std::fs::read_to_string(&path)?;
            let moments: Vec<u64> = lines.lines().filter_map(|line| self.moment(line)).collect();
            let (Some(first), Some(last)) = (moments.first(), moments.last()) else {
                continue;
            };
            // Shrink the interval to the time in which the lease was certainly held.
            let value = json!({
                "run": id,
                "fence": fence,
                "from": first + COARSE_NS,
                "to": last.saturating_sub(COARSE_NS),
            });
            let call = process.invoke("held", value.clone(), None, None);
            process.end(call, End::ok(value));
        }
        Ok(())
    }

    fn moment(&self, uptime: &str) -> Option<u64> {
        u64::try_from(self.origin + nanos(uptime)?).ok()
    }
}

fn named(path: &Path) -> Option<(String, u64)> {
    let (run, fence) = path.file_name()?.to_str()?.rsplit_once('.')?;
    Some((run.to_owned(), fence.parse().ok()?))
}

/// Parses an uptime such as `12.34` into nanoseconds.
fn nanos(uptime: &str) -> Option<i128> {
    let (seconds, hundredths) = uptime.trim().split_once('.')?;
    let (seconds, hundredths): (i128, i128) = (seconds.parse().ok()?, hundredths.parse().ok()?);
    Some((seconds * 100 + hundredths) * 10_000_000)
}

fn origin(clock: Clock) -> Result<i128> {
    let uptime = std::fs::read_to_string("/proc/uptime").context("/proc/uptime")?;
    let up = uptime
        .split(' ')
        .next()
        .and_then(nanos)
        .context("/proc/uptime is not what it should be")?;
    Ok(i128::from(clock.nanos()) - up)
}

async fn digests(run: &Run, config: &Path, folder: &Path) -> Result<Value> {
    let paths = ["--config", text(config)?, "--data-dir", text(folder)?];
    let arguments = [["worker", "run", "--digests", "-ojson"], paths].concat();
    let output = run.cluster.palyra(&arguments).await?;
    serde_json::from_str(&output).context("palyra worker run --digests prints no JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_values_and_tool_log_file_names_are_parsed() {
        assert_eq!(nanos("12.34\n"), Some(12_340_000_000));
        assert_eq!(nanos("x"), None);
        assert_eq!(named(Path::new("/a/01RUN.77")), Some(("01RUN".to_owned(), 77)));
        assert_eq!(named(Path::new("/a/none")), None);
    }
}
