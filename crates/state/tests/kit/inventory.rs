//! Test kit for the inventory and the history of failures: commands, golden samples and steps of random histories.

use palyra_state::failures::{self, Failure};
use palyra_state::inventory::{self, Change, ReportInventory, System};
use palyra_state::nodes::{self, ReportFacts};
use palyra_state::{Digest, Feature, Id, cluster, dispatch, journal, rollouts};

use super::World;
use super::labels::report;
use super::samples::{Samples, add, add_command, id};

/// The digest of the system with this number.
pub fn system(number: usize) -> Digest {
    Digest::of(number.to_string().as_bytes())
}

/// Reports that a node has the system with this number.
pub fn has_system(device_id: Id, number: usize) -> ReportFacts {
    report(device_id, &format!("inventory={}", system(number)))
}

/// Uploads a list of this size. Apply does not read it.
pub fn upload(device_id: Id, number: usize, size: usize) -> ReportInventory {
    ReportInventory {
        device_id,
        digest: system(number),
        list: vec![b'x'; size].into(),
    }
}

/// Reports these facts with an excerpt for the first.
pub fn fails(device_id: Id, facts: &[(&str, &str)], log: &str) -> ReportFacts {
    ReportFacts {
        device_id,
        values: facts
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        excerpts: [(facts[0].0.to_owned(), log.to_owned())].into(),
    }
}

/// Sometimes reports a node's system or a failure, depending on a random number. Nodes share a few systems.
pub fn step(world: &mut World, chance: u8) {
    if !(64..96).contains(&chance) || !cluster::has(&world.state, Feature::Inventory) {
        return;
    }
    let name = format!("n{}", chance % 4);
    let device_id = world.id(&name);
    let node = world.node(&name);
    let number = world.index as usize % 3;
    if chance < 80 {
        world.run(node.clone(), has_system(device_id, number));
        world.run(node, upload(device_id, number, 10 + number));
    } else {
        let mut command = fails(
            device_id,
            &[("check.disk", ["critical", "warning", "ok"][number])],
            "full",
        );
        let stored = nodes::reported_facts(&world.state, device_id).values;
        command
            .values
            .extend(stored.into_iter().filter(|(name, _)| name == "inventory"));
        world.run(node, command);
    }
}

pub fn samples(all: &mut Samples) {
    add_command(all, upload(id(1), 1, 2).into());
    add(
        all,
        "shape.report_facts.excerpts",
        &fails(id(1), &[("check.disk", "critical")], "full"),
    );
    let stored = System {
        nodes: 1,
        size: 2,
        unused_since: 3,
        only_node: Some(id(1)),
    };
    add(all, "record.system", &stored);
    let changes = vec![Change {
        at: 1,
        digest: Some(system(1)),
        uploaded: 2,
    }];
    add(all, "record.inventory_history", &inventory::History { changes });
    let totals = inventory::Totals {
        bytes: 1,
        unused_bytes: 2,
        complete_since: 3,
    };
    add(all, "record.system_totals", &totals);
    let failure = Failure {
        fact: "check.disk".to_owned(),
        state: "critical".to_owned(),
        cause: "full".to_owned(),
        began_at: 1,
        ended_at: 2,
        team: "north".to_owned(),
        excerpt: 3,
    };
    let history = failures::History {
        failures: vec![failure],
        refilled_at: 4,
    };
    add(all, "record.failure_history", &history);
    add(
        all,
        "record.excerpt_totals",
        &failures::Totals { bytes: 1, last: 2 },
    );
    let stream = journal::Stream {
        unit: "till".to_owned(),
        ..Default::default()
    };
    add(all, "shape.stream.unit", &stream);
    let submit = dispatch::Submit {
        parameters: "unit=till".to_owned(),
        ..Default::default()
    };
    add(all, "shape.submit.parameters", &submit);
    let start = rollouts::Start {
        parameters: "unit=till".to_owned(),
        ..Default::default()
    };
    add(all, "shape.start.parameters", &start);
    let firing = palyra_state::schedules::Firing {
        parameters: "unit=till".to_owned(),
        ..Default::default()
    };
    add(all, "shape.firing.parameters", &firing);
    let step = palyra_state::tasks::Append {
        parameters: "unit=till".to_owned(),
        ..Default::default()
    };
    add(all, "shape.append.parameters", &step);
}
