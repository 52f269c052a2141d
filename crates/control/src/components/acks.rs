//! [`Acks`]: acknowledgements of the trust bundle that are not committed yet.

use std::collections::BTreeSet;

use palyra_state::ca::Acknowledge;
use palyra_state::{Id, limits};

/// The devices and operators that have acknowledged one generation of the trust bundle.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    generation: u64,
    pub(crate) devices: BTreeSet<Id>,
    pub(crate) operators: BTreeSet<String>,
}

impl Acks {
    /// Switches to another generation, and drops the acknowledgements of the previous one.
    pub(crate) fn turn_to(&mut self, generation: u64) {
        if self.generation != generation {
            *self = Acks {
                generation,
                ..Acks::default()
            };
        }
    }

    pub(crate) fn take(&mut self) -> Option<Acknowledge> {
        let devices: Vec<Id> = self.devices.iter().take(limits::ACK_BATCH).copied().collect();
        let operators: Vec<String> = self.operators.iter().take(limits::ACK_BATCH).cloned().collect();
        if devices.is_empty() && operators.is_empty() {
            return None;
        }
        for id in &devices {
            self.devices.remove(id);
        }
        for name in &operators {
            self.operators.remove(name);
        }
        Some(Acknowledge {
            generation: self.generation,
            devices,
            operators,
        })
    }

    pub(crate) fn give_back(&mut self, batch: Acknowledge) {
        if self.generation == batch.generation {
            self.devices.extend(batch.devices);
            self.operators.extend(batch.operators);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_ack_batch_is_requeued_unless_trust_bundle_changed() {
        let mut acks = Acks::default();
        acks.turn_to(2);
        acks.devices
            .extend([Id::from_bytes([1; 16]), Id::from_bytes([2; 16])]);
        let batch = acks.take().unwrap();
        assert_eq!((batch.generation, batch.devices.len()), (2, 2));
        assert_eq!(acks.take(), None);
        acks.give_back(batch.clone());
        assert_eq!(acks.take().unwrap().devices.len(), 2);
        acks.turn_to(3);
        acks.give_back(batch);
        assert_eq!(
            acks.take(),
            None,
            "nobody asks for the second generation any more"
        );
    }

    #[test]
    fn ack_batch_size_is_bounded() {
        let mut acks = Acks::default();
        acks.turn_to(1);
        let number = |n: u128| Id::from_bytes(n.to_be_bytes());
        acks.devices
            .extend((0..limits::ACK_BATCH as u128 + 3).map(number));
        assert_eq!(acks.take().unwrap().devices.len(), limits::ACK_BATCH);
        assert_eq!(acks.take().unwrap().devices.len(), 3);
    }
}
