//! Helpers for golden samples: the named byte strings that `tests/golden.txt` pins.

use std::collections::BTreeMap;

use palyra_state::{Actor, Command, Envelope, Id};
use prost::Message;

use super::{T0, id_at};

pub type Samples = BTreeMap<String, Vec<u8>>;

/// Adds a sample under `name`, after checking that it survives an encoding round trip.
pub fn add<M: Message + Default + PartialEq + Clone + std::fmt::Debug>(
    all: &mut Samples,
    name: &str,
    sample: &M,
) {
    let bytes = sample.encode_to_vec();
    assert_eq!(M::decode(bytes.as_slice()).unwrap(), *sample, "{name}");
    assert!(all.insert(name.to_owned(), bytes).is_none(), "{name} twice");
}

pub fn id(number: u64) -> Id {
    id_at(T0, number)
}

/// Adds a command under its own name.
pub fn add_command(all: &mut Samples, command: Command) {
    let name = format!("command.{}", command.name());
    all.insert(name, Envelope::new(id(9), Actor::System, command).encode());
}

/// Adds a sample `PREFIX.NAME` of each message, in which only the given fields are set.
macro_rules! add_fields {
    ($all:ident $prefix:literal: $($name:literal $message:path { $($field:ident: $value:expr),* },)*) => {$({
        let mut message = <$message>::default();
        $(message.$field = $value;)*
        add($all, concat!($prefix, ".", $name), &message);
    })*};
}
pub(crate) use add_fields;
