//! Fleet features in combination, as an operator types them, on real agents.

mod deployments;
mod faults;
mod health;
mod limits;
mod order;
mod params;
mod rights;
mod trials;
mod working;

use std::ops::Deref;

use palyra_tests::lab::Lab;

use crate::bundle_kit::Author;

/// `mark` and `wipe` append their input to `runs` in the data directory, and fail if `broken` exists there. `NODE`
/// stands for the node's directory for copies.
const CAPABILITIES: &str = r#"
[[capability]]
name = "mark"
program = "/bin/sh"
args = ["-c", "cat >>runs; echo >>runs; [ ! -e broken ] && echo '\"marked\"'"]
effect = "idempotent"

[[capability]]
name = "wipe"
program = "/bin/sh"
args = ["-c", "cat >>runs; echo >>runs; [ ! -e broken ] && echo '\"zeppelin\"'"]
effect = "once"

[[capability]]
name = "reboot"
program = "/bin/sh"
args = ["-c", "echo rebooted >>runs"]
effect = "once"
reboots = true

[[capability]]
builtin = "file.put"
directories = ["NODE"]

[[capability]]
builtin = "file.get"
directories = ["NODE"]
"#;

/// A cluster with the nodes `n1`, `n2` and so on, at the site `oslo`. Rollouts take them in that order.
/// A node without a session is offline after a second, and deployments retry as soon.
pub(crate) struct Site {
    pub(crate) lab: Lab,
    pub(crate) author: Author,
}

impl Site {
    pub(crate) fn new(count: usize) -> Site {
        let lab = Lab::with_settings(1, "timers.suspect_for = '1s'");
        let author = Author::new();
        std::fs::write(lab.path().join("keys.toml"), author.trust(&["app"])).unwrap();
        let mut site = Site { lab, author };
        (1..=count).for_each(|number| site.add(&format!("n{number}")));
        site
    }

    fn add(&mut self, name: &str) {
        let files = self.path().join(format!("{name}-files"));
        std::fs::create_dir(&files).unwrap();
        let text = CAPABILITIES.replace("NODE", files.to_str().unwrap());
        std::fs::write(self.path().join(format!("{name}.toml")), text).unwrap();
        self.lab.pair(name, &agent(name));
        self.await_job_on(name);
    }

    /// Kills the agent, and waits until the cluster knows.
    pub(crate) fn switch_off(&mut self, name: &str) {
        self.lab.stop(name);
        self.until(format!("node describe {name}"), |node| node["status"] != "online");
    }

    pub(crate) fn switch_on(&mut self, name: &str) {
        let line = format!(
            "palyra {} --data-dir {name} --ticket-file {name}.ticket",
            agent(name)
        );
        self.lab.spawn(name, line);
        self.until(format!("node describe {name}"), |node| node["status"] == "online");
    }

    /// The inputs with which `mark` and `wipe` have run on the node.
    fn runs(&self, name: &str) -> String {
        let runs = std::fs::read_to_string(self.path().join(name).join("runs")).unwrap_or_default();
        Vec::from_iter(runs.split_whitespace()).join(" ")
    }

    /// Pushes a version of the bundle `app`, whose capability is `app.greet`.
    pub(crate) fn push(&self, version: &str) {
        self.ok(format!("bundle push {}", self.author.hello("app", version)));
    }

    /// Waits until the cluster lists exactly these nodes for the selector.
    #[track_caller]
    fn await_selection(&self, selector: &str, names: &str) {
        let list = format!("node ls -l '{selector}' | awk 'NR > 1 {{ print $1 }}' | sort | xargs");
        self.repeat(list, |outcome| outcome.code == 0 && outcome.ok() == names);
    }

    /// Adds entries to the node's capability file, and reloads it.
    fn define(&self, name: &str, entries: &str) {
        let path = self.path().join(format!("{name}.toml"));
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + entries).unwrap();
        self.ok(format!("node reload {name}"));
    }

    pub(crate) fn set_policy(&self, rules: &str) {
        self.ok(format!("policy set -f - --yes <<<'{rules}'"));
    }
}

/// The agents use gRPC, because a replica notices a killed agent's closed TCP connection at once.
fn agent(name: &str) -> String {
    let keys = "--trusted-keys keys.toml --allow-writable-keys";
    format!("node run --capabilities {name}.toml {keys} --transport grpc -l site=oslo")
}

impl Deref for Site {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}
