//! Test kit for memory. The items are in the scope of `root`, and the embedding model is `m`.

use palyra_state::memory::{self, Embedding, Forget, Item, Remember, SetModel, StoreVectors, Sweep};
use palyra_state::reply::MemoryStored;
use palyra_state::shares::Pool;
use palyra_state::{Accepted, Actor, Command, Id, Reply, tables};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "memory",
    errors: ("E23", "Memory, routines and the history of budgets"),
    command: |world, name, _| command(world, name.trim_start_matches("memory."), 1),
    histories: 4,
    step,
    samples,
    cases: include_str!("memory.txt"),
    rights: &[
        // An item starts no work. An operator's own scope is deleted with the operator, and a project's items stay.
        "data: memory_scopes memory_items memory_keys memory_vectors memory_changes memory.remember",
        "setting: memory_totals memory.set_model",
        "immediate: memory.forget",
        "system: memory.store_vectors memory.sweep",
    ],
};

const VERBS: [&str; 5] = ["remember", "forget", "set_model", "store_vectors", "sweep"];

pub fn note(scope: &str, key: &str, text: &str) -> Remember {
    Remember {
        scope: scope.to_owned(),
        key: key.to_owned(),
        text: text.to_owned(),
        ..Remember::default()
    }
}

pub fn model(name: &str) -> SetModel {
    SetModel {
        model: name.to_owned(),
    }
}

/// Vectors of the current model for these items.
pub fn vectors(world: &World, ids: impl IntoIterator<Item = Id>) -> StoreVectors {
    let embedding = |id| Embedding {
        id,
        bytes: vec![1, 0, 255].into(),
    };
    StoreVectors {
        generation: memory::totals(&world.state).generation,
        vectors: ids.into_iter().map(embedding).collect(),
        ..StoreVectors::default()
    }
}

/// All stored items, including those that wait for a sweep.
pub fn items(world: &World) -> Vec<Item> {
    tables::MEMORY_ITEMS.list(&world.state, (), usize::MAX)
}

/// Builds a command. `variant` chooses among its forms.
fn command(world: &World, verb: &str, variant: u8) -> Command {
    let key = ["", "a", "b", "c"][usize::from(variant % 4)];
    let first = items(world).first().map(|it| it.id);
    match verb {
        "remember" => Remember {
            ttl_ms: [0, 3_000, 1][usize::from(variant % 3)],
            ..note("", key, "The disk of db-1 is slow.")
        }
        .into(),
        "forget" => Forget {
            id: first.filter(|_| key == "b"),
            scope: String::new(),
            key: key.replace('b', ""),
            all: key.is_empty(),
        }
        .into(),
        "set_model" => model(if key.is_empty() { "" } else { "m" }).into(),
        "store_vectors" => vectors(world, items(world).iter().take(3).map(|it| it.id)).into(),
        "sweep" => Sweep {}.into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Applies one step of a random history.
fn step(world: &mut World, chance: u8) {
    let at = usize::from(chance % 7).saturating_sub(2);
    let actor = if at < 3 { operator("root") } else { Actor::System };
    let variant = chance.wrapping_add(world.index as u8);
    world.run(actor, command(world, VERBS[at], variant));
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(5);
    super::models::step(&mut world, 0);
    let remember = Remember {
        ttl_ms: 5,
        task_id: Some(crate::kit::samples::id(3)),
        ..note("", "a", "text")
    };
    world.accept(operator("root"), remember.clone());
    world.accept(operator("root"), model("m"));
    world.accept(Actor::System, command(&world, "store_vectors", 1));
    let (state, it) = (&world.state, items(&world).remove(0));
    let scope = memory::Scope {
        barred: vec!["ann".to_owned()],
        ..memory::scopes(state).remove(0)
    };
    let totals = memory::Totals {
        cleared: vec![7],
        ..memory::totals(state)
    };
    let item = Item {
        token: "ci".to_owned(),
        ..it.clone()
    };
    add(all, "memory_item", &item);
    add(all, "memory_scope", &scope);
    add(all, "memory_totals", &totals);
    add(all, "memory_vector", &memory::vector(state, it.id, 1).unwrap());
    let reply = Some(Reply::MemoryStored(MemoryStored {
        id: it.id,
        replaced: true,
    }));
    add(all, "reply.memory_stored", &Accepted { reply });
    all.insert("enum.pool.memory_bytes".to_owned(), vec![Pool::MemoryBytes as u8]);
    let rows = state.iter().filter(|(key, _)| key[0] >= 0xF0);
    all.insert(
        "key.memory".to_owned(),
        rows.flat_map(|(key, _)| key.to_vec()).collect(),
    );
    let forget = Forget {
        id: Some(it.id),
        scope: "project:p".to_owned(),
        key: "a".to_owned(),
        all: true,
    };
    add_command(
        all,
        Remember {
            scope: forget.scope.clone(),
            ..remember
        }
        .into(),
    );
    add_command(all, forget.into());
    for verb in &VERBS[2..] {
        add_command(all, command(&world, verb, 1));
    }
}
