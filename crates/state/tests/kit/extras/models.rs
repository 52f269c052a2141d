//! Test kit for models. It uses the model `m`, the project `p` with root in it, and a budget `b` of 1,000 tokens a day.

use palyra_state::models::{
    self, Budget, Expire, Extend, Kind, Offer, Project, Provider, Remove, Reserve, SetBudget, SetProject,
    SetProvider, Settle, Window,
};
use palyra_state::{Actor, Command, Id, tables};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, id_at, operator};

pub const EXTRA: Extra = Extra {
    name: "models",
    errors: ("E18", "Models and budgets"),
    command: |_, name, _| command(name, 0),
    histories: 4,
    step,
    samples,
    cases: include_str!("models.txt"),
    rights: &[
        "call: model_calls models.reserve",
        "setting: providers projects budgets models.set_provider models.set_project models.set_budget",
        "data: budget_usage budget_history",
        "immediate: models.remove",
        "system: models.extend models.settle models.expire",
    ],
};

pub const VERBS: [&str; 8] = [
    "set_provider",
    "set_project",
    "set_budget",
    "remove",
    "reserve",
    "extend",
    "settle",
    "expire",
];

pub fn call(number: u64) -> Id {
    id_at(1, number)
}

pub fn budget(change: impl FnOnce(&mut Budget)) -> SetBudget {
    let mut budget = Budget {
        name: "b".to_owned(),
        window: Window::Day.into(),
        tokens: Some(1_000),
        ..Budget::default()
    };
    change(&mut budget);
    SetBudget { budget, reset: false }
}

pub fn project(name: &str, member: &str) -> SetProject {
    SetProject {
        project: Project {
            name: name.to_owned(),
            members: vec![member.to_owned()],
        },
    }
}

pub fn reserve(number: u64, wall_ms: u64) -> Reserve {
    Reserve {
        call_id: call(number),
        model: "m".to_owned(),
        least: 100,
        wanted: 600,
        wall_ms,
        ..Reserve::default()
    }
}

pub fn reserve_for_payer() -> Reserve {
    Reserve {
        payer: "ann/ci".to_owned(),
        project: "p".to_owned(),
        ..reserve(1, 1)
    }
}

pub fn settle(number: u64, tokens: u32, wall_ms: u64) -> Settle {
    Settle {
        call_id: call(number),
        tokens,
        is_estimate: true,
        provider: "one".to_owned(),
        outcome: "cut".to_owned(),
        wall_ms,
    }
}

pub fn command(verb: &str, number: u64) -> Command {
    match verb.trim_start_matches("models.") {
        "set_provider" => {
            let models = vec![Offer {
                name: "m".to_owned(),
                upstream: "theirs".to_owned(),
            }];
            let provider = Provider {
                name: "one".to_owned(),
                url: "http://localhost/v1".to_owned(),
                models,
                secret: "key".to_owned(),
                priority: 1,
                loopback: true,
                timeout_ms: 1_000,
                step: 512,
                settings: None,
            };
            SetProvider { provider }.into()
        }
        "set_project" => project("p", "root").into(),
        "set_budget" => budget(|it| it.principal = ["", models::EACH][number as usize % 2].to_owned()).into(),
        "remove" => Remove {
            kind: Kind::Budget.into(),
            name: "b".to_owned(),
        }
        .into(),
        "reserve" => reserve(number, 1).into(),
        "extend" => Extend {
            call_id: call(number),
            wanted: 900,
            wall_ms: 1,
        }
        .into(),
        "settle" => settle(number, 50, 1).into(),
        "expire" => Expire { wall_ms: 1 }.into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Builds a provider with every setting filled in.
pub fn provider_with_settings() -> SetProvider {
    let one = |entry: &str| vec![entry.to_owned()];
    let settings = models::Settings {
        no_stream: true,
        omit: one("stream_options"),
        max_tokens_field: "max_tokens".to_owned(),
        headers: one("X-Title: shop"),
        pass_headers: one("anthropic-beta"),
        extra_secrets: one("gateway"),
        query: "?api-version=1".to_owned(),
    };
    let provider = Provider {
        name: "one".to_owned(),
        models: vec![Offer {
            name: "m".to_owned(),
            upstream: "m".to_owned(),
        }],
        secret: "key".to_owned(),
        settings: Some(settings),
        ..Provider::default()
    };
    SetProvider { provider }
}

/// Applies one step of a random history.
pub fn step(world: &mut World, chance: u8) {
    let at = usize::from(chance) % VERBS.len();
    let actor = if at < 5 { operator("root") } else { Actor::System };
    let number = u64::from(chance / 8 % 3);
    // Some calls finish on a later day, which moves the budget's counts to its history.
    let day = u64::from(chance / 64);
    match VERBS[at] {
        "settle" if day > 0 => world.run(actor, settle(number, 50, day * palyra_state::limits::DAY)),
        verb => world.run(actor, command(verb, number)),
    };
}

fn samples(all: &mut Samples) {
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
    let past = models::WindowUsage {
        until: 86_400_000,
        spent: 50,
        requests: 2,
    };
    add(all, "budget_history", &past);
    add(all, "reserve.payer", &reserve_for_payer());
    add(all, "provider.settings", &provider_with_settings().provider);
    for verb in VERBS {
        add_command(all, command(verb, 1));
    }
}
