//! Named rights, the effects that they judge, and automation that outlives its author, on real replicas and agents.

mod automation;
mod calls;
mod effects;
mod lists;

use palyra_tests::lab::{Lab, Outcome};

/// Adds an operator with these options, and a context of the same name.
fn add_operator(lab: &Lab, name: &str, options: &str) {
    lab.ok(format!("operator add {name} {options} --out {name}.json"));
    lab.ok(format!("context add {name} --credential {name}.json"));
}

/// An API token, with which commands can be run.
struct Token(String);

impl Token {
    /// Runs `palyra token create ARGUMENTS` as the first admin.
    fn create(lab: &Lab, arguments: &str) -> Token {
        Token(lab.ok(format!("token create {arguments} -o name")))
    }

    fn run(&self, lab: &Lab, arguments: impl AsRef<str>) -> Outcome {
        lab.sh(format!("PALYRA_TOKEN={} palyra {}", self.0, arguments.as_ref()))
    }
}
