//! Checks capability files and reports every problem, not only the first.
//!
//! Invariant: an entry that passes here is accepted by the agent, because both use the same parser.

use std::path::PathBuf;

use super::load::{Names, entries, invalid};
use super::{Action, Capability, Program};

/// The result of checking one entry of a capability file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reviewed {
    /// The capability file.
    pub file: PathBuf,
    /// The line where the entry starts. 0 if the whole file cannot be read.
    pub line: usize,
    /// The entry's name. Empty if the whole file cannot be read.
    pub name: String,
    /// The parsed capability. `None` if the agent would reject the file because of this entry.
    pub capability: Option<Capability>,
    /// The problem, with file and line. Empty if the capability can run.
    pub problem: String,
    /// The modules that `file.put` will not write, although it writes other files there.
    pub warnings: Vec<String>,
}

/// Reads capability files as the agent would, and asks `obstacle` why a program cannot be started. Runs nothing.
#[must_use]
pub fn review_entries(
    files: &[PathBuf],
    obstacle: fn(&Capability, &Program) -> Option<String>,
) -> Vec<Reviewed> {
    let mut names = Names::new();
    let mut all = Vec::new();
    for file in files {
        let found = match entries(file) {
            Ok(found) => found,
            Err(error) => {
                all.push(Reviewed {
                    file: file.clone(),
                    line: 0,
                    name: String::new(),
                    capability: None,
                    problem: error.message,
                    warnings: Vec::new(),
                });
                continue;
            }
        };
        for (line, entry) in found {
            let name = entry.name.clone().or(entry.builtin.clone()).unwrap_or_default();
            let taken = names.take(entry, file);
            let problem = match &taken {
                Err(why) => Some(why.clone()),
                Ok(
                    capability @ Capability {
                        action: Action::Program(program),
                        ..
                    },
                ) => obstacle(capability, program),
                Ok(_) => None,
            };
            all.push(Reviewed {
                file: file.clone(),
                line,
                name,
                capability: taken.ok(),
                problem: problem.map_or_else(String::new, |why| invalid(file, line, &why).message),
                warnings: Vec::new(),
            });
        }
    }
    all
}
