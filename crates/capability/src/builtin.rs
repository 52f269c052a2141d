//! The definitions of the capabilities that are built into the agent.

use std::time::Duration;

use super::{Action, Builtin, Capability, DEFAULT_GRACE, Effect, MAX_OUTPUT, NO_INPUT, RELOAD, Retry};

const ANY_INPUT: &str = r#"{"type":"object","properties":{},"additionalProperties":true}"#;

pub(super) fn make(name: &str, description: &str, builtin: Builtin) -> Capability {
    Capability {
        name: name.to_owned(),
        description: description.to_owned(),
        input_schema: if builtin == Builtin::Echo {
            ANY_INPUT
        } else {
            NO_INPUT
        }
        .to_owned(),
        effect: Effect::Idempotent,
        timeout: Duration::from_secs(10),
        concurrency: 16,
        queue_limit: 0,
        retry: Retry::default(),
        grace: DEFAULT_GRACE,
        local_mediation: false,
        reboots: false,
        max_output: MAX_OUTPUT,
        prints_text: false,
        files: super::Files::default(),
        action: Action::Builtin(builtin),
        params: None,
        user: None,
        interruptible: true,
        every: None,
    }
}

/// The capabilities that every node offers.
pub fn builtins() -> Vec<Capability> {
    vec![
        make("echo", "answers what it was sent", Builtin::Echo),
        make(
            "system.health",
            "load, memory, disk and uptime of the machine",
            Builtin::SystemHealth,
        ),
        make(
            "system.identity",
            "who this node is and which replica serves it",
            Builtin::SystemIdentity,
        ),
    ]
}

/// An idempotent capability that the agent runs, one job at a time. `schema` is compact JSON.
pub fn long(name: &str, description: &str, schema: &str, builtin: Builtin) -> Capability {
    Capability {
        input_schema: schema.to_owned(),
        // A large file takes hours on a slow link. The job's deadline is the limit that operators choose.
        timeout: super::MAX_TIMEOUT,
        concurrency: 1,
        ..make(name, description, builtin)
    }
}

/// The capability [`RELOAD`].
pub fn reload() -> Capability {
    Capability {
        timeout: Duration::from_secs(30),
        concurrency: 1,
        ..make(
            RELOAD,
            "reads the machine's capability files again",
            Builtin::SystemReload,
        )
    }
}
