//! The capability with which a worker or proxy reports its software to `palyra worker upgrade` and its relatives.
//!
//! It runs the `palyra` program on disk, not the running one, so its result describes the agent after a restart.

use std::path::Path;
use std::time::Duration;

use super::{Action, Capability, DEFAULT_GRACE, Effect, MAX_OUTPUT, Program, Retry};

/// The capability's name.
pub const MEASURE: &str = "system.measure";

/// The agent's role besides being a node.
#[derive(Clone, Copy)]
pub enum Role<'a> {
    /// A worker, with its data directory and, unless that is in `node.toml`, its configuration file.
    Worker(&'a Path, Option<&'a Path>),
    /// An egress proxy.
    Proxy,
}

/// The capability for this role. `None` if a path cannot be determined.
pub fn capability(role: Role<'_>) -> Option<Capability> {
    let mut args = match role {
        Role::Proxy => vec!["egress".to_owned(), "measure".to_owned()],
        Role::Worker(data, file) => {
            let data = format!("--data-dir={}", data.to_str()?);
            let mut args = vec!["worker".to_owned(), "measure".to_owned(), data];
            if let Some(file) = file {
                args.push(format!("--config={}", std::path::absolute(file).ok()?.to_str()?));
            }
            args
        }
    };
    args.push("--output=json".to_owned());
    Some(Capability {
        name: MEASURE.to_owned(),
        description: "the digests of the software that this agent would run after a restart".to_owned(),
        input_schema: super::NO_INPUT.to_owned(),
        effect: Effect::Idempotent,
        timeout: Duration::from_secs(290),
        concurrency: 1,
        queue_limit: 0,
        retry: Retry::default(),
        grace: DEFAULT_GRACE,
        local_mediation: false,
        reboots: false,
        max_output: MAX_OUTPUT,
        prints_text: false,
        files: super::Files::default(),
        params: None,
        user: None,
        interruptible: true,
        every: None,
        action: Action::Program(Program {
            settings: None,
            path: std::env::current_exe().ok()?,
            args,
            working_dir: None,
            // The worker looks for the Wasm runner in `PATH`.
            env: vec!["PATH".to_owned()],
            data_paths: Vec::new(),
        }),
    })
}
