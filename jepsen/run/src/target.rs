//! Selects the replicas that a fault affects.
//!
//! `--target` gives a [`Target`]. The seed turns it into an [`Aim`] for the plan: positions among the members, or a
//! role. The aim is resolved to replica ids only when the fault starts, because a long run may replace all of its
//! replicas.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::chance::Chance;

/// The kind of target requested for a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Target {
    /// Any one replica.
    One,
    /// The largest minority of the replicas.
    Minority,
    /// The smallest majority of the replicas.
    Majority,
    /// All replicas.
    All,
    /// The leader at the time the fault starts.
    Leader,
    /// A follower at the time the fault starts.
    Follower,
    /// The member at this position in id order. `r2` is replica 2 until a replica is replaced.
    #[strum(to_string = "r{0}")]
    Replica(u64),
}

/// The target of one planned fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Aim {
    /// No specific replica.
    Nobody,
    /// The leader at the time the fault starts.
    Leader,
    /// The follower at this position when the fault starts.
    Follower(u64),
    /// The members at these positions in id order, counted from 1.
    These(Vec<u64>),
}

impl Target {
    /// The valid values, for error messages.
    pub const GRAMMAR: &'static str =
        "one, minority, majority, all, leader, follower, or a replica such as r2";

    /// Randomly chooses which of `members` a fault of this target kind affects.
    #[must_use]
    pub fn draw(self, chance: &mut Chance, members: &[u64]) -> Aim {
        let some = |chance: &mut Chance, count: usize| {
            let mut all = members.to_vec();
            chance.shuffle(&mut all);
            all.truncate(count.max(1));
            all.sort_unstable();
            Aim::These(all)
        };
        let minority = members.len().saturating_sub(1) / 2;
        match self {
            Target::One => some(chance, 1),
            Target::Minority => some(chance, minority),
            Target::Majority => some(chance, members.len() / 2 + 1),
            Target::All => Aim::These(members.to_vec()),
            Target::Leader => Aim::Leader,
            Target::Follower => Aim::Follower(chance.below(members.len().max(2) as u64 - 1)),
            Target::Replica(id) => Aim::These(vec![id]),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        Ok(match text {
            "one" => Target::One,
            "minority" => Target::Minority,
            "majority" => Target::Majority,
            "all" => Target::All,
            "leader" => Target::Leader,
            "follower" => Target::Follower,
            other => Target::Replica(
                replica(other).ok_or_else(|| format!("{text:?} is no target; it is {}", Target::GRAMMAR))?,
            ),
        })
    }
}

fn replica(text: &str) -> Option<u64> {
    let number = text.strip_prefix('r')?.parse().ok()?;
    (number > 0).then_some(number)
}

impl Aim {
    /// Resolves the aim to current replica ids.
    ///
    /// # Errors
    /// Why no replica matches.
    pub fn resolve(&self, members: &[u64], leader: Option<u64>) -> Result<Vec<u64>, String> {
        let leads = || leader.ok_or_else(|| "nobody leads at the moment".to_owned());
        match self {
            Aim::Nobody => Ok(Vec::new()),
            Aim::Leader => Ok(vec![leads()?]),
            Aim::Follower(place) => {
                let leader = leads()?;
                let others: Vec<u64> = members.iter().copied().filter(|id| *id != leader).collect();
                let place = usize::try_from(*place).unwrap_or(0) % others.len().max(1);
                let found = others.get(place).copied();
                Ok(vec![found.ok_or_else(|| "there is no follower".to_owned())?])
            }
            Aim::These(places) => {
                let there = at_places(places, members);
                if there.is_empty() {
                    return Err(format!("there is no {self}: the members are {}", members.len()));
                }
                Ok(there)
            }
        }
    }
}

/// Returns the members at the given positions in id order, counted from 1.
#[must_use]
pub(crate) fn at_places(places: &[u64], members: &[u64]) -> Vec<u64> {
    let mut sorted = members.to_vec();
    sorted.sort_unstable();
    let at = |place: &u64| sorted.get(usize::try_from(*place).ok()?.checked_sub(1)?).copied();
    places.iter().filter_map(at).collect()
}

impl fmt::Display for Aim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Aim::Nobody => f.write_str("-"),
            Aim::Leader => f.write_str("leader"),
            Aim::Follower(place) => write!(f, "follower#{place}"),
            Aim::These(ids) => {
                let names: Vec<String> = ids.iter().map(|id| format!("r{id}")).collect();
                f.write_str(&names.join(","))
            }
        }
    }
}

impl From<Aim> for String {
    fn from(aim: Aim) -> String {
        aim.to_string()
    }
}

impl TryFrom<String> for Aim {
    type Error = String;

    fn try_from(text: String) -> Result<Aim, String> {
        if let Some(place) = text.strip_prefix("follower#") {
            let place = place.parse().map_err(|_| format!("{text:?} has no number"))?;
            return Ok(Aim::Follower(place));
        }
        match text.as_str() {
            "-" => Ok(Aim::Nobody),
            "leader" => Ok(Aim::Leader),
            list => {
                let ids: Option<Vec<u64>> = list.split(',').map(replica).collect();
                ids.map(Aim::These).ok_or_else(|| {
                    format!(
                        "{list:?} is no aim of a plan: it is -, leader, follower#N, or replicas such as r1,r3"
                    )
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

    fn drawn(target: Target, seed: u64) -> Aim {
        target.draw(&mut Chance::of(seed), &FIVE)
    }

    #[test]
    fn fault_target_parser_accepts_only_known_targets() {
        for text in ["one", "minority", "majority", "all", "leader", "follower", "r2"] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), text);
        }
        for wrong in ["", "r", "r0", "rx", "leaders", "2"] {
            assert!(
                wrong.parse::<Target>().unwrap_err().contains("such as r2"),
                "{wrong}"
            );
        }
    }

    #[test]
    fn fault_target_selects_the_requested_number_of_replicas() {
        let count = |target, seed| match drawn(target, seed) {
            Aim::These(ids) => ids.len(),
            other => panic!("{other}"),
        };
        for seed in 0..50 {
            assert_eq!(drawn(Target::One, seed), drawn(Target::One, seed));
            let counts =
                [Target::One, Target::Minority, Target::Majority, Target::All].map(|of| count(of, seed));
            assert_eq!(counts, [1, 2, 3, 5]);
        }
        let hit: std::collections::BTreeSet<_> =
            (0..50).map(|seed| drawn(Target::One, seed).to_string()).collect();
        assert_eq!(hit.len(), 5, "each replica's turn comes");
        assert_eq!(
            Target::Minority.draw(&mut Chance::of(1), &[1]),
            Aim::These(vec![1])
        );
    }

    #[test]
    fn planned_fault_target_resolves_to_current_replica_ids() {
        assert_eq!(Aim::Leader.resolve(&FIVE, Some(4)), Ok(vec![4]));
        assert!(Aim::Leader.resolve(&FIVE, None).is_err());
        for place in 0..9 {
            assert_ne!(Aim::Follower(place).resolve(&FIVE, Some(2)).unwrap(), [2]);
        }
        assert!(Aim::Follower(0).resolve(&[1], Some(1)).is_err());
        assert_eq!(Aim::These(vec![2, 9]).resolve(&FIVE, None), Ok(vec![2]));
        let replaced = [2, 6, 7];
        assert_eq!(Aim::These(vec![1, 3]).resolve(&replaced, None), Ok(vec![2, 7]));
        assert!(
            Aim::These(vec![9])
                .resolve(&FIVE, None)
                .unwrap_err()
                .contains("r9")
        );
    }

    #[test]
    fn planned_fault_target_round_trips_through_json() {
        for aim in [Aim::Nobody, Aim::Leader, Aim::Follower(3), Aim::These(vec![1, 5])] {
            let text = serde_json::to_string(&aim).unwrap();
            assert_eq!(serde_json::from_str::<Aim>(&text).unwrap(), aim);
        }
        assert!(serde_json::from_str::<Aim>("\"r1,x\"").is_err());
    }
}
