//! Network partitions of various shapes.
//!
//! Except in `hosts`, clients can still reach every replica, so that the responses of an isolated replica get checked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;

use super::{Evidence, Fault, Kind, Nemesis, Scene};
use crate::abilities::Ability;
use crate::chance::Chance;
use crate::net::{Layer, Rule, Rules, Seat, between};
use crate::plan::Step;
use crate::run::Run;
use crate::target::{Target, at_places};

macro_rules! kind {
    ($name:literal, $shape:expr, $does:literal $(, $need:expr)?) => {
        Kind {
            name: $name,
            argument: None,
            does: $does,
            needs: &[Ability::Network $(, $need)?],
            all: Some(""),
            make: |_| {
                Ok(Box::new(Partition {
                    name: $name,
                    shape: $shape,
                }))
            },
        }
    };
}

pub(super) const KINDS: &[Kind] = &[
    kind!(
        "partition:halves",
        Shape::Halves,
        "a majority and a minority, drawn at random, don't hear each other"
    ),
    kind!(
        "partition:leader",
        Shape::Alone(Target::Leader),
        "the leader hears no replica and no machine; clients reach it"
    ),
    kind!(
        "partition:one",
        Shape::Alone(Target::One),
        "one replica hears no replica and no machine; clients reach it"
    ),
    kind!(
        "partition:ring",
        Shape::Ring,
        "each replica hears a majority, and no two hear the same one (5 replicas)",
        Ability::Ring
    ),
    kind!(
        "partition:bridge",
        Shape::Bridge,
        "two halves that only one follower in the middle hears both of"
    ),
    kind!(
        "partition:oneway-in",
        Shape::OneWay(true),
        "a replica hears no other, and is heard"
    ),
    kind!(
        "partition:oneway-out",
        Shape::OneWay(false),
        "a replica is heard by no other, and hears them"
    ),
    kind!(
        "partition:peers-only",
        Shape::PeersOnly,
        "the leader hears no replica; machines and clients reach it"
    ),
    kind!(
        "partition:hosts",
        Shape::Hosts,
        "machines of the fleet are cut off from some replicas, or from all",
        Ability::Hosts
    ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Halves,
    Alone(Target),
    Ring,
    Bridge,
    OneWay(bool),
    PeersOnly,
    Hosts,
}

struct Partition {
    name: &'static str,
    shape: Shape,
}

struct Parted {
    layer: Layer,
    links: usize,
    isolated: Vec<u64>,
}

#[async_trait]
impl Nemesis for Partition {
    fn name(&self) -> &str {
        self.name
    }

    fn targets(&self) -> &'static [Target] {
        match self.shape {
            Shape::Alone(Target::Leader) | Shape::PeersOnly => &[Target::Leader],
            Shape::Alone(_) => &[Target::One],
            Shape::OneWay(_) => &[Target::Leader, Target::Follower],
            // The bridging replica must be a follower: a leader in that position would still reach every replica.
            Shape::Bridge => &[Target::Follower],
            Shape::Halves | Shape::Ring | Shape::Hosts => &[],
        }
    }

    fn lasts(&self) -> (Duration, Duration) {
        // Some partitions last longer than the time for which an isolated replica may keep serving.
        (Duration::from_secs(1), Duration::from_secs(10))
    }

    /// Picks a random order of the replicas. For a `hosts` partition, picks a machine and the replicas it cannot reach.
    fn draw(&self, chance: &mut Chance, scene: &Scene) -> String {
        let mut order = scene.replicas.clone();
        chance.shuffle(&mut order);
        let mut words: Vec<String> = order.iter().map(|id| format!("r{id}")).collect();
        if self.shape == Shape::Hosts {
            // Cut the machine off from one replica, or from all.
            let from = if chance.percent(50) { 1 } else { words.len() };
            words.truncate(from);
            let host = chance.between(1, scene.hosts.max(1));
            words.push(format!("h{host}"));
        }
        words.join(",")
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let members = run.cluster.replicas();
        let hosts = run.hosts();
        let rules = rules(self.shape, &members, &hosts, &step.draw, targets)?;
        let links = rules.len();
        let isolated = isolated(&rules, &members);
        let layer = run.net.put(rules).await?;
        Ok(Box::new(Parted {
            layer,
            links,
            isolated,
        }))
    }
}

#[async_trait]
impl Fault for Parted {
    fn isolated(&self) -> Vec<u64> {
        self.isolated.clone()
    }

    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let dropped = run.net.lift(self.layer).await?;
        let seen = format!("{} directions were cut, {dropped} packets dropped", self.links);
        Ok(Evidence::when(dropped > 0, seen))
    }
}

/// Returns the links to cut. `order` is the step's random draw.
fn rules(shape: Shape, members: &[u64], hosts: &[u64], order: &str, targets: &[u64]) -> Result<Rules> {
    let replicas = |ids: &[u64]| ids.iter().map(|id| Seat::Replica(*id)).collect::<Vec<_>>();
    let machines: Vec<Seat> = hosts.iter().map(|number| Seat::Host(*number)).collect();
    let (struck, rest) = (replicas(targets), {
        let rest: Vec<u64> = members
            .iter()
            .copied()
            .filter(|id| !targets.contains(id))
            .collect();
        replicas(&rest)
    });
    let table = around(order, members);
    Ok(match shape {
        Shape::Halves => {
            ensure!(members.len() > 1, "one replica has no halves");
            let (majority, minority) = table.split_at(members.len() / 2 + 1);
            between(majority, minority, Rule::CUT)
        }
        Shape::Alone(_) => {
            let others: Vec<Seat> = rest.iter().copied().chain(machines).collect();
            ensure!(!others.is_empty(), "there is nobody to be cut off from");
            between(&struck, &others, Rule::CUT)
        }
        Shape::PeersOnly => {
            ensure!(!rest.is_empty(), "there is no other replica");
            between(&struck, &rest, Rule::CUT)
        }
        Shape::OneWay(deaf) => {
            ensure!(!rest.is_empty(), "there is no other replica");
            let both = between(&struck, &rest, Rule::CUT);
            let into = |way: &(Seat, Seat)| struck.contains(&way.1);
            both.into_iter().filter(|(way, _)| into(way) == deaf).collect()
        }
        Shape::Ring => {
            ensure!(table.len() >= 5, "a ring needs five replicas: --replicas 5");
            ring(&table)
        }
        Shape::Bridge => {
            ensure!(table.len() >= 3, "a bridge needs three replicas");
            ensure!(struck.len() == 1, "a bridge needs one follower in the middle");
            let sides: Vec<Seat> = table.into_iter().filter(|seat| !struck.contains(seat)).collect();
            let (left, right) = sides.split_at(sides.len() / 2);
            between(left, right, Rule::CUT)
        }
        Shape::Hosts => hosts_cut(order, members, &machines)?,
    })
}

/// Returns the members that cannot exchange messages in both directions with a majority.
fn isolated(rules: &Rules, members: &[u64]) -> Vec<u64> {
    let cut = |from: u64, to: u64| rules.contains_key(&(Seat::Replica(from), Seat::Replica(to)));
    let talks = |one: u64, other: u64| one == other || !cut(one, other) && !cut(other, one);
    let quorum = members.len() / 2 + 1;
    let alone = members.iter().copied().filter(|id| {
        let heard = members.iter().filter(|other| talks(*id, **other));
        heard.count() < quorum
    });
    alone.collect()
}

fn hosts_cut(order: &str, members: &[u64], machines: &[Seat]) -> Result<Rules> {
    ensure!(!machines.is_empty(), "this workload has no machines");
    let chosen = order
        .rsplit(",h")
        .next()
        .and_then(|number| number.parse::<usize>().ok());
    let machine = machines[chosen.unwrap_or(1).saturating_sub(1) % machines.len()];
    Ok(between(&[machine], &seats(order, members), Rule::CUT))
}

/// Returns the members at the positions listed in `order`.
fn seats(order: &str, members: &[u64]) -> Vec<Seat> {
    let places = order
        .split(',')
        .filter_map(|word| word.strip_prefix('r')?.parse().ok());
    let ids = at_places(&places.collect::<Vec<u64>>(), members);
    ids.into_iter().map(Seat::Replica).collect()
}

/// Returns the members in the drawn order, with any extra members at the end.
fn around(order: &str, members: &[u64]) -> Vec<Seat> {
    let mut table: Vec<Seat> = seats(order, members);
    for id in members {
        if !table.contains(&Seat::Replica(*id)) {
            table.push(Seat::Replica(*id));
        }
    }
    table
}

/// Cuts links so that each replica reaches only its nearest neighbours, which form a majority with it.
fn ring(table: &[Seat]) -> Rules {
    let count = table.len();
    let reach = (count / 2).div_ceil(2);
    let mut cut = BTreeSet::new();
    for one in 0..count {
        for other in 0..count {
            let apart = one.abs_diff(other).min(count - one.abs_diff(other));
            if one != other && apart > reach {
                cut.insert((table[one], table[other]));
            }
        }
    }
    cut.into_iter().map(|way| (way, Rule::CUT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

    fn cut(shape: Shape, members: &[u64], order: &str, targets: &[u64]) -> Rules {
        rules(shape, members, &[1], order, targets).unwrap()
    }

    fn hears(rules: &Rules, from: u64, to: u64) -> bool {
        !rules.contains_key(&(Seat::Replica(from), Seat::Replica(to)))
    }

    #[test]
    fn partition_into_halves_keeps_the_majority_connected() {
        let rules = cut(Shape::Halves, &FIVE, "r3,r5,r1,r2,r4", &[]);
        assert!(hears(&rules, 3, 5) && hears(&rules, 1, 3) && hears(&rules, 2, 4));
        assert!(!hears(&rules, 3, 2) && !hears(&rules, 4, 1));
        assert!(this(Shape::Halves, &[1]).is_err());
    }

    fn this(shape: Shape, members: &[u64]) -> Result<Rules> {
        rules(shape, members, &[], "", &members[..1])
    }

    #[test]
    fn isolated_replica_is_cut_off_from_other_replicas_and_nodes() {
        let rules = cut(Shape::Alone(Target::Leader), &[1, 2, 3], "", &[2]);
        assert!(!hears(&rules, 2, 1) && !hears(&rules, 3, 2) && hears(&rules, 1, 3));
        assert!(rules.contains_key(&(Seat::Host(1), Seat::Replica(2))));
        assert!(
            !rules
                .keys()
                .any(|(from, to)| *from == Seat::Clients || *to == Seat::Clients)
        );
        let peers = cut(Shape::PeersOnly, &[1, 2, 3], "", &[2]);
        assert!(!peers.contains_key(&(Seat::Host(1), Seat::Replica(2))));
    }

    #[test]
    fn one_way_partition_blocks_only_one_direction() {
        let deaf = cut(Shape::OneWay(true), &[1, 2, 3], "", &[1]);
        assert!(!hears(&deaf, 2, 1) && hears(&deaf, 1, 2));
        let mute = cut(Shape::OneWay(false), &[1, 2, 3], "", &[1]);
        assert!(hears(&mute, 2, 1) && !hears(&mute, 1, 2));
    }

    #[test]
    fn ring_partition_connects_each_replica_to_a_different_majority() {
        let rules = cut(Shape::Ring, &FIVE, "r1,r2,r3,r4,r5", &[]);
        let heard = |id: u64| -> Vec<u64> {
            FIVE.iter()
                .copied()
                .filter(|from| *from == id || hears(&rules, *from, id))
                .collect()
        };
        let sets: BTreeSet<Vec<u64>> = FIVE.iter().map(|id| heard(*id)).collect();
        assert_eq!(sets.len(), 5);
        assert!(sets.iter().all(|set| set.len() == 3));
        assert!(
            this(Shape::Ring, &[1, 2, 3])
                .unwrap_err()
                .to_string()
                .contains("--replicas 5")
        );
    }

    #[test]
    fn middle_replica_of_a_bridge_partition_reaches_both_sides() {
        let rules = cut(Shape::Bridge, &FIVE, "r1,r2,r3,r4,r5", &[3]);
        assert!(
            FIVE.iter()
                .all(|id| hears(&rules, 3, *id) && hears(&rules, *id, 3))
        );
        assert!(!hears(&rules, 1, 4) && hears(&rules, 1, 2) && hears(&rules, 4, 5));
        let nobody = super::rules(Shape::Bridge, &FIVE, &[], "", &[]);
        assert!(nobody.unwrap_err().to_string().contains("in the middle"));
    }

    #[test]
    fn partition_reports_which_replicas_cannot_reach_a_quorum() {
        let halves = cut(Shape::Halves, &FIVE, "r3,r5,r1,r2,r4", &[]);
        assert_eq!(isolated(&halves, &FIVE), [2, 4]);
        let ring = cut(Shape::Ring, &FIVE, "r1,r2,r3,r4,r5", &[]);
        assert!(isolated(&ring, &FIVE).is_empty());
        let deaf = cut(Shape::OneWay(true), &[1, 2, 3], "", &[1]);
        assert_eq!(isolated(&deaf, &[1, 2, 3]), [1]);
    }

    #[test]
    fn host_partition_separates_the_chosen_machine_from_the_chosen_replica() {
        let rules = cut(Shape::Hosts, &[1, 2, 3], "r2,h1", &[]);
        assert_eq!(rules.len(), 2);
        assert!(rules.contains_key(&(Seat::Host(1), Seat::Replica(2))));
        let replaced = cut(Shape::Hosts, &[1, 3, 4], "r2,h1", &[]);
        assert!(replaced.contains_key(&(Seat::Host(1), Seat::Replica(3))));
        assert!(hosts_cut("r1,h1", &[1], &[]).is_err());
    }
}
