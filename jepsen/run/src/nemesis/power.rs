//! Simulates power loss on all targets at once.
//!
//! The replicas get SIGKILL, and then their disks drop unsynced data according to a randomly chosen rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use palyra_jepsen_faultfs::{Keep, Lost, PowerLoss};

use super::{Evidence, Fault, Kind, Nemesis, Scene, revive};
use crate::abilities::Ability;
use crate::chance::Chance;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

pub(super) const KINDS: &[Kind] = &[Kind {
    name: "power",
    argument: None,
    does: "SIGKILL, and what was not synced is lost: in order, torn, file by file, or all of it; then a start",
    needs: &[Ability::Fuse],
    all: Some(""),
    make: |_| Ok(Box::new(Power)),
}];

struct Power;

/// The rules for which unsynced data survives, with their names in a plan. [`Keep::Scatter`] is excluded: it corrupts
/// the middle of a log, and a replica rightly refuses to start from that.
const KEEPS: &[(&str, Keep)] = &[
    ("nothing", Keep::Nothing),
    ("prefix", Keep::Prefix),
    ("torn", Keep::Torn),
    ("file-by-file", Keep::PerFile),
];

/// Draws parameters such as `torn strict-dir 17`: the rule, whether new names need a directory sync, and a seed.
fn draw(chance: &mut Chance) -> String {
    let (word, _) = chance.one(KEEPS);
    let names = if chance.percent(50) {
        "strict-dir"
    } else {
        "journal"
    };
    format!("{word} {names} {}", chance.below(1 << 32))
}

pub(super) fn read(draw: &str) -> Result<PowerLoss> {
    let words: Vec<&str> = draw.split(' ').collect();
    let &[keep, names, seed] = words.as_slice() else {
        bail!("{draw:?} is no loss of power; such as: torn strict-dir 17");
    };
    let found = KEEPS.iter().find(|(word, _)| *word == keep);
    let (_, keep) = found.with_context(|| format!("{keep:?} is nothing that a loss of power keeps"))?;
    Ok(PowerLoss {
        keep: *keep,
        strict_dir: names == "strict-dir",
        seed: seed.parse().with_context(|| format!("{seed:?} is no seed"))?,
    })
}

struct Out {
    lost: BTreeMap<u64, (u32, Lost)>,
}

/// Kills the targets and drops their unsynced data. Skips replicas that are not running.
pub(super) async fn cut(
    run: &Arc<Run>,
    loss: &PowerLoss,
    targets: &[u64],
) -> Result<BTreeMap<u64, (u32, Lost)>> {
    let disks = targets.iter().map(|id| run.cluster.disks().handle(*id));
    let disks = disks.collect::<Result<Vec<_>>>()?;
    let kills = targets.iter().map(|id| run.cluster.kill(*id));
    let killed = futures::future::join_all(kills).await;
    let mut lost = BTreeMap::new();
    for ((id, pid), disk) in targets.iter().zip(killed).zip(disks) {
        // Another fault may have stopped the replica already.
        if let Ok(pid) = pid {
            let own = PowerLoss {
                seed: loss.seed ^ id,
                ..*loss
            };
            lost.insert(*id, (pid, disk.power_loss(&own)));
        }
    }
    Ok(lost)
}

#[async_trait]
impl Nemesis for Power {
    fn name(&self) -> &str {
        "power"
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::All, Target::Minority, Target::Leader, Target::One]
    }

    fn draw(&self, chance: &mut Chance, _: &Scene) -> String {
        draw(chance)
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let lost = cut(run, &read(&step.draw)?, targets).await?;
        anyhow::ensure!(!lost.is_empty(), "none of {targets:?} was running");
        Ok(Box::new(Out { lost }))
    }
}

#[async_trait]
impl Fault for Out {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let served = futures::future::join_all(self.lost.keys().map(|id| revive::serves(run, *id))).await;
        served.into_iter().collect::<Result<()>>()?;
        let mut happened = true;
        let mut seen = Vec::new();
        for (id, (old, lost)) in &self.lost {
            let alive = std::path::Path::new(&format!("/proc/{old}")).exists();
            happened &= !alive && run.cluster.pid(*id) != Some(*old);
            seen.push(format!("r{id}: process {old} is gone, {}", tell(lost)));
        }
        Ok(Evidence::when(happened, seen.join("; ")))
    }
}

/// Describes the data that was lost.
pub(super) fn tell(lost: &Lost) -> String {
    if *lost == Lost::default() {
        return "all had been synced".to_owned();
    }
    format!(
        "not synced: {} edits of {} lost ({} bytes), {} names of {} lost, {} bytes torn off",
        lost.edits,
        lost.edits + lost.kept_edits,
        lost.bytes,
        lost.names,
        lost.names + lost.kept_names,
        lost.torn
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_power_loss_parameters_can_be_parsed() {
        let mut chance = Chance::of(3);
        let mut keeps = Vec::new();
        for _ in 0..200 {
            let loss = read(&draw(&mut chance)).unwrap();
            assert!(loss.keep != Keep::Scatter);
            if !keeps.contains(&(loss.keep, loss.strict_dir)) {
                keeps.push((loss.keep, loss.strict_dir));
            }
        }
        assert_eq!(keeps.len(), 2 * KEEPS.len(), "every way comes");
        for wrong in ["", "torn", "half strict-dir 1", "torn journal x"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
