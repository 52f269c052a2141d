//! Test kit for the replacement of machines: golden samples and steps of random histories.

use palyra_state::identity::{Ban, Device, ReplaceDevice};
use palyra_state::{Feature, cluster};

use super::samples::{Samples, add, add_command, id};
use super::{World, operator};

/// Rarely replaces a node, depending on a random number. A replaced node can take no further steps.
pub fn step(world: &mut World, chance: u8) {
    if !(96..99).contains(&chance) || !cluster::has(&world.state, Feature::NamedRights) {
        return;
    }
    let command = ReplaceDevice {
        old_id: world.id(&format!("n{}", chance % 4)),
        new_id: world.id(&format!("n{}", world.index % 4)),
        reason: String::new(),
    };
    world.run(operator("root"), command);
}

pub fn samples(all: &mut Samples) {
    let command = ReplaceDevice {
        old_id: id(1),
        new_id: id(2),
        reason: "broken".to_owned(),
    };
    add_command(all, command.into());
    let device = Device {
        replaced_by: Some(id(2)),
        ..Device::default()
    };
    add(all, "record.device.replaced", &device);
    let ban = Ban {
        replaced_by: Some(id(2)),
        ..Ban::default()
    };
    add(all, "record.ban.replaced", &ban);
}
