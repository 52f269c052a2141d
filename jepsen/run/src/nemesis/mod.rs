//! The [`Nemesis`] trait for fault injectors, and the registry of all of them.
//!
//! To add one, implement [`Nemesis`] in a file here, add a [`Kind`] to that file's `KINDS`, and list it in [`kinds`].
//! `jepsen list nemeses`, `--nemesis`, plans and coverage checks then pick it up.
//!
//! All random choices are made from the seed before the run, so a plan can be replayed. A started fault is always
//! stopped, even if the run is interrupted. A fault counts as *installed* only with evidence from the process, kernel
//! or replicas; a successful command is not enough.

mod admin;
mod behind;
mod clock;
mod damage;
mod delete;
pub(crate) mod disk;
mod failpoint;
mod frames;
mod kill;
pub(crate) mod limits;
mod links;
mod machines;
mod member;
mod noop;
mod partition;
mod pause;
mod power;
mod restart;
mod revive;
mod wan;
mod wrong_start;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::abilities::Ability;
use crate::chance::Chance;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;
use crate::workloads;

/// A fault injector.
#[async_trait]
pub trait Nemesis: Send + Sync {
    /// The name used on the command line, such as `partition:leader` or `loss:20`.
    fn name(&self) -> &str;

    /// The default targets without `--target`; each fault picks one at random. Empty if the nemesis has no target.
    fn targets(&self) -> &'static [Target] {
        &[Target::One]
    }

    /// The minimum and maximum duration, if the plan has room. Both are zero for an instant fault.
    fn lasts(&self) -> (Duration, Duration) {
        (Duration::from_secs(1), Duration::from_secs(5))
    }

    /// The time between faults that a slow nemesis needs. It applies without `--nemesis-interval`.
    fn interval(&self) -> Duration {
        Duration::ZERO
    }

    /// Non-default `palyrad.toml` settings that the nemesis needs, as TOML.
    fn settings(&self) -> &'static str {
        ""
    }

    /// Draws further random parameters, such as a file or a rate, as text that only this nemesis parses.
    fn draw(&self, _chance: &mut Chance, _scene: &Scene) -> String {
        String::new()
    }

    /// Starts the fault on `targets`, the ids of the replicas selected for this step.
    ///
    /// # Errors
    /// When the fault cannot start now. It is reported as *skipped*, and must leave nothing behind.
    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>>;
}

/// A fault that has begun.
#[async_trait]
pub trait Fault: Send {
    /// Returns the replicas that this fault pauses or cuts off from a quorum. Their responses may be stale.
    fn isolated(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Stops the fault and returns the evidence that it took effect.
    ///
    /// # Errors
    /// When it can't be stopped. The outcome is then *indeterminate*, and the final phase cleans up.
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence>;
}

/// Evidence of whether a fault took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// Whether the fault took effect.
    pub happened: bool,
    /// What was seen: `process 211 is gone, 340 serves`, `1,204 packets were dropped`.
    pub seen: String,
}

impl Evidence {
    /// Creates evidence from a result and its description.
    #[must_use]
    pub fn when(happened: bool, seen: impl Into<String>) -> Evidence {
        Evidence {
            happened,
            seen: seen.into(),
        }
    }
}

/// The outcome of a planned fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", content = "why", rename_all = "lowercase")]
pub enum Outcome {
    /// The fault took effect, with this evidence.
    Installed(String),
    /// The fault was not started, for this reason.
    Skipped(String),
    /// The fault was started, but there is no evidence of an effect.
    Indeterminate(String),
}

/// The cluster's layout, from which a nemesis draws its parameters.
#[derive(Clone, Debug)]
pub struct Scene {
    /// Ids of the replicas at the beginning.
    pub replicas: Vec<u64>,
    /// Number of node machines.
    pub hosts: u64,
}

/// An entry in the registry of nemeses.
#[derive(Clone, Copy)]
pub struct Kind {
    /// The name without any argument, such as `partition:leader`.
    pub name: &'static str,
    /// The argument's placeholder, such as `PERCENT`, if the nemesis takes one.
    pub argument: Option<&'static str>,
    /// A one-line description.
    pub does: &'static str,
    /// The abilities that the nemesis requires.
    pub needs: &'static [Ability],
    /// The argument used in the group `all`, or `None` if the nemesis is not in that group.
    pub all: Option<&'static str>,
    /// Creates the nemesis. The argument is empty if there is none.
    pub make: fn(argument: &str) -> Result<Box<dyn Nemesis>>,
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// Returns all kinds of nemesis, in listing order.
#[must_use]
pub fn kinds() -> Vec<Kind> {
    [
        noop::KINDS,
        kill::KINDS,
        pause::KINDS,
        partition::KINDS,
        frames::KINDS,
        wan::KINDS,
        clock::KINDS,
        wrong_start::KINDS,
        failpoint::KINDS,
        links::KINDS,
        restart::KINDS,
        member::KINDS,
        behind::KINDS,
        admin::KINDS,
        power::KINDS,
        disk::KINDS,
        damage::KINDS,
        delete::KINDS,
        limits::KINDS,
        machines::KINDS,
    ]
    .concat()
}

/// A nemesis that was asked for.
pub struct Asked {
    /// The registry entry.
    pub kind: Kind,
    /// The nemesis, configured with its argument.
    pub nemesis: Box<dyn Nemesis>,
}

impl std::fmt::Debug for Asked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.nemesis.name())
    }
}

/// Parses nemesis names and expands groups: `all`, a workload's [`usual`] set, or a prefix such as `partition`. A group
/// includes only the kinds that `can` accepts. If `can` rejects every kind with a prefix, they are all returned, so
/// that the caller can report why they are unsupported.
///
/// # Errors
/// When a name is unknown or an argument is invalid.
pub fn parse(names: &[String], can: impl Fn(&Kind) -> bool) -> Result<Vec<Asked>> {
    let kinds = kinds();
    let mut asked: Vec<Asked> = Vec::new();
    let mut add = |kind: Kind, argument: &str| -> Result<()> {
        let nemesis = (kind.make)(argument)?;
        if !asked.iter().any(|other| other.nemesis.name() == nemesis.name()) {
            asked.push(Asked { kind, nemesis });
        }
        Ok(())
    };
    for (name, if_able) in &written_out(names)? {
        let group = format!("{name}:");
        let members = || {
            kinds
                .iter()
                .filter(|kind| kind.name.starts_with(&group) && kind.argument.is_none())
        };
        if name == "all" {
            for kind in kinds.iter().filter(|kind| kind.all.is_some() && can(kind)) {
                add(*kind, kind.all.unwrap_or_default())?;
            }
        } else if let Some((kind, argument)) = find(&kinds, name)? {
            if !if_able || can(&kind) {
                add(kind, argument)?;
            }
        } else if members().next().is_some() {
            let able = members().any(&can);
            for kind in members().filter(|kind| can(kind) || !able && !if_able) {
                add(*kind, "")?;
            }
        } else {
            bail!("{name:?} is no nemesis; see jepsen list nemeses");
        }
    }
    Ok(asked)
}

/// Expands the [`usual`] groups. The flag is true for a name that may be skipped if unsupported.
fn written_out(names: &[String]) -> Result<Vec<(String, bool)>> {
    let mut all = Vec::new();
    for name in names {
        let Some(workload) = name.strip_prefix(USUAL_OF) else {
            all.push((name.clone(), false));
            continue;
        };
        let Some(kind) = workloads::kinds().into_iter().find(|kind| kind.name == workload) else {
            bail!("{workload:?} is no workload; see jepsen list workloads");
        };
        all.extend(kind.usual.iter().map(|name| ((*name).to_owned(), true)));
    }
    Ok(all)
}

/// Returns the name of the group of a workload's standard nemeses.
#[must_use]
pub fn usual(workload: &str) -> String {
    format!("{USUAL_OF}{workload}")
}

const USUAL_OF: &str = "usual:";

fn find<'a>(kinds: &[Kind], name: &'a str) -> Result<Option<(Kind, &'a str)>> {
    if let Some(kind) = kinds.iter().find(|kind| kind.name == name) {
        return match (kind.argument, kind.all) {
            (None, _) => Ok(Some((*kind, ""))),
            // The default argument is the one used in the group `all`.
            (Some(_), Some(usual)) => Ok(Some((*kind, usual))),
            (Some(form), None) => bail!("{name} needs an argument: {name}:{form}"),
        };
    }
    let with = kinds
        .iter()
        .filter(|kind| kind.argument.is_some())
        .find_map(|kind| {
            let argument = name.strip_prefix(kind.name)?.strip_prefix(':')?;
            Some((*kind, argument))
        });
    Ok(with)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(asked: &[&str]) -> Result<Vec<String>> {
        let asked: Vec<String> = asked.iter().map(|name| (*name).to_owned()).collect();
        let found = parse(&asked, |_| true)?;
        Ok(found
            .iter()
            .map(|asked| asked.nemesis.name().to_owned())
            .collect())
    }

    #[test]
    fn fault_group_name_expands_to_the_faults_in_the_group() {
        assert_eq!(names(&["kill", "pause", "kill"]).unwrap(), ["kill", "pause"]);
        let partitions = names(&["partition"]).unwrap();
        assert!(partitions.len() >= 6 && partitions.contains(&"partition:ring".to_owned()));
        let error = names(&["partition:nobody"]).unwrap_err().to_string();
        assert!(error.contains("partition:nobody") && error.contains("jepsen list"));
    }

    #[test]
    fn standard_faults_of_a_workload_exclude_unsupported_ones() {
        for kind in workloads::kinds() {
            let found = names(&[&usual(kind.name)]).unwrap();
            assert!(found.len() >= kind.usual.len(), "{}: {found:?}", kind.name);
            let nothing = parse(&[usual(kind.name)], |kind| kind.needs.is_empty()).unwrap();
            assert!(
                nothing.iter().all(|asked| asked.kind.needs.is_empty()),
                "{}",
                kind.name
            );
        }
        assert!(names(&["usual:bank"]).unwrap_err().to_string().contains("bank"));
    }

    #[test]
    fn each_fault_injector_reports_the_name_it_is_registered_under() {
        for kind in kinds() {
            assert!(!kind.does.is_empty() && kind.does.len() < 110, "{}", kind.name);
            let Some(argument) = kind.all.or(kind.argument.is_none().then_some("")) else {
                continue;
            };
            let nemesis = (kind.make)(argument).unwrap();
            assert!(
                nemesis.name().starts_with(kind.name),
                "{} makes {}",
                kind.name,
                nemesis.name()
            );
        }
    }
}
