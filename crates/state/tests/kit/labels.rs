//! Test kit for operator labels and facts: commands, golden samples and steps of random histories.

use std::collections::BTreeMap;

use palyra_state::labels::Changes;
use palyra_state::nodes::{self, Facts, Label, ReportFacts};
use palyra_state::{Feature, Id, cluster, identity, policy};

use super::samples::{Samples, add, add_command, id};
use super::{World, operator};

/// Parses `name=value` pairs that are separated by commas.
pub fn map(text: &str) -> BTreeMap<String, String> {
    Changes::parse([text]).unwrap().set
}

/// Builds the command for changes such as `site=oslo,role-`.
pub fn label(device_id: Id, changes: &str) -> Label {
    let changes = Changes::parse([changes]).unwrap();
    Label {
        device_id,
        set: changes.set,
        remove: changes.remove.into_iter().collect(),
        reason: "moved".to_owned(),
    }
}

pub fn report(device_id: Id, facts: &str) -> ReportFacts {
    ReportFacts {
        excerpts: Default::default(),
        device_id,
        values: map(facts),
    }
}

/// Sometimes labels a node or reports its facts, depending on a random number.
pub fn step(world: &mut World, chance: u8) {
    if chance >= 32 || !cluster::has(&world.state, Feature::FactSelectors) {
        return;
    }
    let name = format!("n{}", chance % 4);
    let (device_id, node) = (world.id(&name), world.node(&name));
    let claimed = nodes::node(&world.state, device_id).map(|node| node.labels);
    match chance / 4 {
        0 | 1 => world.run(operator("root"), label(device_id, "site=oslo,role-")),
        2 => world.run(operator("root"), label(device_id, "site-,role=web")),
        kernel => world.run(node, report(device_id, &format!("os=debian,kernel={kernel}"))),
    };
    assert_eq!(
        nodes::node(&world.state, device_id).map(|node| node.labels),
        claimed
    );
}

pub fn samples(all: &mut Samples) {
    let facts = Facts {
        values: map("os=debian"),
        changed_at: 2,
        refilled_at: 3,
        ..Facts::default()
    };
    add(all, "record.facts", &facts);
    let device = identity::Device {
        labels: map("site=oslo"),
        ..identity::Device::default()
    };
    add(all, "record.device.labelled", &device);
    let resource = policy::Resource {
        operator_labels: device.labels,
        ..policy::Resource::default()
    };
    add(all, "record.policy_resource.labelled", &resource);
    add_command(all, label(id(1), "site=oslo,role-").into());
    add_command(all, report(id(1), "os=debian").into());
}
