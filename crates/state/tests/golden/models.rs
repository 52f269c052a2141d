//! Golden samples of providers, projects, budgets and calls.

use std::collections::BTreeMap;

use palyra_state::{Actor, Envelope, models, tables};

use super::records::{add, id};
use crate::kit::World;
use crate::kit::models::{VERBS, call, command, provider_with_settings, step};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let mut world = World::born();
    world.raise_level(4);
    for chance in [0, 1, 10, 4, 6, 4] {
        step(&mut world, chance);
    }
    let state = &world.state;
    add(all, "provider", &models::providers(state)[0]);
    add(all, "project", &models::projects(state)[0]);
    add(all, "budget", &models::budgets(state)[0]);
    add(all, "budget_usage", &models::usages(state, "b")[0]);
    add(
        all,
        "model_call",
        &tables::MODEL_CALLS.get(state, call(0)).unwrap(),
    );
    add(all, "provider.settings", &provider_with_settings().provider);
    for verb in VERBS {
        all.insert(
            format!("command.models.{verb}"),
            Envelope::new(id(9), Actor::System, command(verb, 1)).encode(),
        );
    }
}
