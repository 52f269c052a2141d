//! Sets up the virtual network and the adjustable clocks that a run's faults need.
//!
//! Unneeded parts are left out: without clock faults, no library is preloaded.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail};

use crate::abilities::{Abilities, Ability};
use crate::cli::Usage;
use crate::clock::{self, Clocks};
use crate::inside::Ground;
use crate::nemesis::Asked;
use crate::net::Fabric;
use crate::net::bridge::Bridge;
use crate::net::tap::Tap;
use crate::run::Settings;

/// Probes the abilities that this machine and these settings allow.
#[must_use]
pub fn abilities(ground: Ground, settings: &Settings) -> Abilities {
    let mut abilities = Abilities::of(ground);
    let mut note = |ability, tried: Result<(), String>| match tried {
        Ok(()) => abilities.yes(ability),
        Err(why) => abilities.no(ability, why),
    };
    note(Ability::Tap, taps(ground, settings));
    note(
        Ability::Skew,
        clock::library().map(|_| ()).map_err(|error| format!("{error:#}")),
    );
    note(
        Ability::TimeNamespace,
        clock::time_namespaces().map_err(|error| format!("{error:#}")),
    );
    abilities
}

/// Records the abilities that depend on the number of replicas and of node machines (`hosts`).
pub fn scene(abilities: &mut Abilities, settings: &Settings, hosts: u64) {
    if hosts > 0 {
        abilities.yes(Ability::Hosts);
    } else {
        let why = format!("the workload {} has no machines", settings.workload);
        abilities.no(Ability::Hosts, why);
    }
    if settings.replicas >= 5 {
        abilities.yes(Ability::Ring);
    } else {
        abilities.no(
            Ability::Ring,
            "a ring of majorities has five replicas: --replicas 5",
        );
    }
}

fn taps(ground: Ground, settings: &Settings) -> Result<(), String> {
    if !ground.is_apart() {
        return Err("there are no namespaces here; see jepsen doctor".to_owned());
    }
    if settings.fabric == "bridge" {
        return Err("--fabric bridge was asked for, and it forwards frames as they are".to_owned());
    }
    palyra_jepsen_switch::Tap::here("jepsen-try")
        .map(|_| ())
        .map_err(|error| error.to_string())
}

fn needed(asked: &[Asked], ability: Ability) -> bool {
    asked.iter().any(|asked| asked.kind.needs.contains(&ability))
}

/// Builds the requested fabric. `auto` is the kernel's bridge, unless a fault or the workload needs the TAP
/// switch.
///
/// # Errors
/// [`Usage`] for an unknown fabric; otherwise when it can't be built.
pub async fn fabric(
    settings: &Settings,
    asked: &[Asked],
    workload_needs: &[Ability],
) -> Result<Arc<dyn Fabric>> {
    let own = match settings.fabric.as_str() {
        "tap" => true,
        "bridge" => false,
        "auto" => needed(asked, Ability::Tap) || workload_needs.contains(&Ability::Tap),
        other => bail!(Usage(format!("--fabric {other}: it is auto, bridge or tap"))),
    };
    Ok(if own {
        Arc::new(Tap::build(settings.seed).await?)
    } else {
        Arc::new(Bridge::build().await?)
    })
}

/// Sets up the replicas' clocks. `folder` holds the shared pages of the shiftable ones.
///
/// # Errors
/// When `--boot-offsets` was requested but is not supported.
pub fn clocks(settings: &Settings, asked: &[Asked], folder: &Path) -> Result<Clocks> {
    let library = if needed(asked, Ability::Skew) {
        clock::library().ok()
    } else {
        None
    };
    let seed = settings.boot_offsets.then_some(settings.seed);
    if seed.is_some() {
        clock::time_namespaces()
            .map_err(|error| error.context("--boot-offsets can't be had on this machine"))?;
    }
    Ok(Clocks::new(folder, library, seed))
}
