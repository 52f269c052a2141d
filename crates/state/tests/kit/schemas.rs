//! Test kit for input schemas: commands, golden samples and steps of random histories.

use palyra_state::schemas::{self, ReportSchemas, Schema, SchemaSet};
use palyra_state::workers::TrustedCapability;
use palyra_state::{Digest, Feature, Id, cluster};

use super::samples::{Samples, add, add_command, id};
use super::{World, commands};

/// A schema that differs for each number.
pub fn schema(number: impl std::fmt::Display) -> String {
    format!(r#"{{"title":"{number}"}}"#)
}

/// Builds a report from pairs of a capability and the text of its schema.
pub fn report(device_id: Id, pairs: &[(&str, &str)]) -> ReportSchemas {
    let pairs = pairs
        .iter()
        .map(|&(name, text)| (name.to_owned(), text.to_owned()));
    ReportSchemas {
        device_id,
        schemas: pairs.collect(),
    }
}

/// Sometimes reports a node's schemas or drops a capability, depending on a random number. Nodes and the worker policy
/// choose from the same few schemas.
pub fn step(world: &mut World, chance: u8) {
    if !(32..64).contains(&chance) || !cluster::has(&world.state, Feature::InputSchemas) {
        return;
    }
    let name = format!("n{}", chance % 4);
    let (device_id, node) = (world.id(&name), world.node(&name));
    let mut register = commands::register(world, &name);
    let (echo, pay) = (schema(chance % 3), schema(chance / 4 % 2));
    match chance / 4 % 8 {
        0 => world.run(node, report(device_id, &[("pay", "")])),
        1 => {
            register.capabilities.pop();
            world.run(node, register)
        }
        _ => world.run(node, report(device_id, &[("echo", &echo), ("pay", &pay)])),
    };
}

pub fn samples(all: &mut Samples) {
    let text = schema(1);
    let addresses = [("echo", schemas::address(&text)), ("pay", Digest::ZERO)];
    let set = SchemaSet {
        addresses: addresses.map(|(name, at)| (name.to_owned(), at)).into(),
    };
    add(all, "record.schema_set", &set);
    add(all, "shape.schemas_digest", &schemas::digest(&set.addresses));
    add_command(all, report(id(1), &[("echo", &text), ("pay", "")]).into());
    let tool = TrustedCapability {
        input_schema: text.clone(),
        ..TrustedCapability::default()
    };
    add(all, "shape.trusted_capability.input_schema", &tool);
    add(all, "record.schema", &Schema { text, references: 2 });
}
