//! The features of this machine ([`Ability`]) that faults depend on, detected by trying them.

use std::collections::BTreeMap;
use std::process::Command;

use serde::{Deserialize, Serialize};

use crate::inside::{self, Ground};
use crate::net::filter::FILTERS;

/// A prerequisite of a nemesis or setting.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Ability {
    /// Network namespaces with a bridge and nftables rules.
    Network,
    /// TAP devices.
    Tap,
    /// FUSE file systems.
    Fuse,
    /// Memory and CPU limits through cgroups.
    Cgroups,
    /// Time namespaces.
    TimeNamespace,
    /// The library that moves a process's wall clock.
    Skew,
    /// The binary of an earlier release.
    OldBinary,
    /// A daemon that supports a short log, so that snapshots are needed soon.
    ShortLog,
    /// The workload runs node machines.
    Hosts,
    /// The cluster has at least five replicas, which the ring partition needs.
    Ring,
}

/// The abilities that are available, and the reason for each missing one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abilities(BTreeMap<Ability, Result<(), String>>);

impl Abilities {
    /// Returns the abilities that the isolation level `ground` provides. Later probes add more.
    #[must_use]
    pub fn of(ground: Ground) -> Abilities {
        let mut abilities = Abilities::default();
        let filters = || inside::attempt(Command::new("env"), FILTERS);
        match ground.is_apart().then(filters) {
            Some(Ok(())) => abilities.yes(Ability::Network),
            Some(Err(why)) => abilities.no(Ability::Network, why),
            None => abilities.no(
                Ability::Network,
                "there are no namespaces here; see jepsen doctor",
            ),
        }
        abilities
    }

    /// Marks an ability as available.
    pub fn yes(&mut self, ability: Ability) {
        self.0.insert(ability, Ok(()));
    }

    /// Marks an ability as unavailable, with the reason.
    pub fn no(&mut self, ability: Ability, why: impl Into<String>) {
        self.0.insert(ability, Err(why.into()));
    }

    /// Checks that an ability is available.
    ///
    /// # Errors
    /// The reason why it is unavailable.
    pub fn has(&self, ability: Ability) -> Result<(), String> {
        let unknown = || Err("nobody has tried it; see jepsen doctor".to_owned());
        self.0.get(&ability).cloned().unwrap_or_else(unknown)
    }

    /// Checks that all of `needs` are available.
    ///
    /// # Errors
    /// The first missing ability, and the reason.
    pub fn have(&self, needs: &[Ability]) -> Result<(), String> {
        for need in needs {
            self.has(*need).map_err(|why| format!("it needs {need}: {why}"))?;
        }
        Ok(())
    }
}
