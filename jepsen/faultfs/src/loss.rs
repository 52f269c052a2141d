//! Simulates a [`PowerLoss`]: decides which unsynced changes reached the disk anyway.
//!
//! `store` tracks what is synced. Every choice derives from the seed, so a power loss is reproducible.

use std::collections::{BTreeMap, HashMap, HashSet};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::content::pieces;
use crate::image::{Edit, Rename};
use crate::store::Store;

/// Which unsynced changes survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// No unsynced change survives.
    Nothing,
    /// All pages and directory changes before a random point survive, as on a disk that writes in order.
    Prefix,
    /// Like `Prefix`, but the last page is only partly written.
    Torn,
    /// Each file keeps its own random prefix of changes, and so do the directory entries. This models files that are
    /// written back independently, each in order.
    PerFile,
    /// Each page survives at random, so later bytes may survive while earlier bytes read as zeros. This models a page
    /// cache and disk that write in any order.
    Scatter,
}

/// The parameters of a simulated power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PowerLoss {
    /// Which unsynced bytes and directory entries survive.
    pub keep: Keep,
    /// If true, directory entries are durable only after a sync of their directory, as in POSIX. Otherwise any sync
    /// makes all earlier creates, renames and unlinks durable, as in ext4 and XFS.
    pub strict_dir: bool,
    /// The seed for all random choices.
    pub seed: u64,
}

/// Counts of what a power loss discarded and kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Unsynced page writes, truncations and holes that were lost.
    pub edits: u64,
    /// Unsynced page writes, truncations and holes that survived.
    pub kept_edits: u64,
    /// Written bytes that were lost.
    pub bytes: u64,
    /// Creates, links, renames and unlinks that were lost.
    pub names: u64,
    /// Unsynced creates, links, renames and unlinks that survived.
    pub kept_names: u64,
    /// Bytes of the last page that was written in part.
    pub torn: u64,
}

impl Lost {
    /// Whether the power loss discarded any change.
    pub fn any(&self) -> bool {
        self.edits + self.names + self.torn > 0
    }
}

/// The smallest change that is kept or lost as a whole.
enum Unit {
    /// A part of a write.
    Bytes {
        node: u64,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// A truncation or a hole.
    Shape {
        node: u64,
        edit: Edit,
    },
    Name(Rename),
}

impl Store {
    /// Discards unsynced changes as `loss` specifies, and restarts from the rest. Open handles become invalid.
    pub(crate) fn lose_power(&mut self, loss: &PowerLoss) -> Lost {
        let mut chance = SmallRng::seed_from_u64(loss.seed);
        if !loss.strict_dir {
            for waiting in self.names.values().filter(|waiting| waiting.journaled) {
                self.durable.rename(&waiting.change);
            }
            self.names.retain(|_, waiting| !waiting.journaled);
        }
        let units = self.units();
        let mut lost = Lost::default();
        let kept = choose(&units, loss, &mut chance);
        let last = kept.iter().rposition(|kept| *kept);
        for (place, (unit, kept)) in units.iter().zip(kept).enumerate() {
            let torn = loss.keep == Keep::Torn && Some(place) == last;
            self.settle(unit, kept, torn.then_some(&mut chance), &mut lost);
        }
        self.restart();
        lost
    }

    /// Returns all unsynced changes in order, with writes split into pages.
    fn units(&self) -> Vec<Unit> {
        let mut units = BTreeMap::new();
        for (number, (node, edit)) in &self.edits {
            let node = *node;
            let cut = match edit {
                Edit::Write { offset, bytes } => pieces(*offset, bytes.len())
                    .map(|piece| Unit::Bytes {
                        node,
                        offset: offset + piece.of.start as u64,
                        bytes: bytes[piece.of].to_vec(),
                    })
                    .collect(),
                shape => vec![Unit::Shape {
                    node,
                    edit: shape.clone(),
                }],
            };
            units.insert(*number, cut);
        }
        for (number, waiting) in &self.names {
            units.insert(*number, vec![Unit::Name(waiting.change.clone())]);
        }
        units.into_values().flatten().collect()
    }

    fn settle(&mut self, unit: &Unit, kept: bool, torn: Option<&mut SmallRng>, lost: &mut Lost) {
        match unit {
            Unit::Bytes { bytes, .. } if !kept => {
                lost.edits += 1;
                lost.bytes += bytes.len() as u64;
            }
            Unit::Shape { .. } if !kept => lost.edits += 1,
            Unit::Name(_) if !kept => lost.names += 1,
            Unit::Bytes { node, offset, bytes } => {
                let whole = bytes.len();
                let there = torn.map_or(whole, |chance| chance.random_range(0..whole));
                lost.kept_edits += 1;
                lost.torn += (whole - there) as u64;
                if let Some(content) = self.durable.content_mut(*node)
                    && there > 0
                {
                    content.write(*offset, &bytes[..there]);
                }
            }
            Unit::Shape { node, edit } => {
                lost.kept_edits += 1;
                if let Some(content) = self.durable.content_mut(*node) {
                    edit.apply(content);
                }
            }
            Unit::Name(change) => {
                lost.kept_names += 1;
                self.durable.rename(change);
            }
        }
    }
}

/// Decides which of the unsynced changes survive the power loss.
fn choose(units: &[Unit], loss: &PowerLoss, chance: &mut SmallRng) -> Vec<bool> {
    let strict = loss.strict_dir;
    match loss.keep {
        Keep::Nothing => vec![false; units.len()],
        Keep::Prefix | Keep::Torn => {
            let bound = chance.random_range(0..=units.len());
            (0..units.len()).map(|place| place < bound).collect()
        }
        Keep::PerFile => {
            let mut lengths: HashMap<u64, usize> = HashMap::new();
            for unit in units {
                *lengths.entry(owner(unit, strict)).or_default() += 1;
            }
            // Draw random numbers in the order of `units`, because a hash map's order differs between runs.
            let mut left: HashMap<u64, usize> = HashMap::new();
            let take = |unit| {
                let owner = owner(unit, strict);
                let left = left
                    .entry(owner)
                    .or_insert_with(|| chance.random_range(0..=lengths[&owner]));
                *left = left.checked_sub(1)?;
                Some(())
            };
            let wanted: Vec<bool> = units.iter().map(take).map(|kept| kept.is_some()).collect();
            in_order(units, wanted, strict)
        }
        Keep::Scatter => {
            let coins = (0..units.len()).map(|_| chance.random_bool(0.5)).collect();
            in_order(units, coins, strict)
        }
    }
}

/// A pseudo inode number for the single journal that orders all directory changes.
const JOURNAL: u64 = 0;

/// Returns the ids of the ordered sequences that contain a directory change: its directories, or else [`JOURNAL`].
fn orders(change: &Rename, strict: bool) -> Vec<u64> {
    match strict {
        true => change.folders().collect(),
        false => vec![JOURNAL],
    }
}

/// Returns the id of the ordered sequence that contains a change: its file, its first directory, or [`JOURNAL`].
fn owner(unit: &Unit, strict: bool) -> u64 {
    match unit {
        Unit::Bytes { node, .. } | Unit::Shape { node, .. } => *node,
        Unit::Name(change) => orders(change, strict)[0],
    }
}

/// Keeps directory changes in order: once one is lost, so are all later ones in that directory or journal.
fn in_order(units: &[Unit], wanted: Vec<bool>, strict: bool) -> Vec<bool> {
    let mut stopped: HashSet<u64> = HashSet::new();
    let decide = |(unit, wanted): (&Unit, bool)| {
        let Unit::Name(change) = unit else { return wanted };
        let orders = orders(change, strict);
        let kept = wanted && !orders.iter().any(|order| stopped.contains(order));
        if !kept {
            stopped.extend(orders);
        }
        kept
    };
    units.iter().zip(wanted).map(decide).collect()
}

#[cfg(test)]
mod tests;
