//! Checks capability files and reports every problem, not only the first.
//!
//! Invariant: an entry that passes here is accepted by the agent, because both use the same parser.

use std::path::PathBuf;

use super::load::{Names, entries, invalid};
use super::{Action, Capability};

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

/// Reads capability files as the agent would, and checks that their programs can be started. Runs nothing.
#[must_use]
pub fn review(files: &[PathBuf]) -> Vec<Reviewed> {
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
                    it @ Capability {
                        action: Action::Program(program),
                        ..
                    },
                ) => it.obstacle(program),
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
    review_directories(files, &mut all);
    all
}

/// Checks the directories of `file.get` and `file.put`, for an agent with the default data directory and these files.
fn review_directories(files: &[PathBuf], all: &mut [Reviewed]) {
    let entries: Vec<Capability> = all.iter().filter_map(|it| it.capability.clone()).collect();
    let machine = crate::jobs::files::Machine {
        data: &crate::data_dir::default_dir(),
        owners: &Default::default(),
        options: &crate::Options {
            capabilities: files.to_vec(),
            ..Default::default()
        },
        entries: entries.iter().collect(),
    };
    let programs = crate::jobs::files::Programs::of(&machine);
    for it in all {
        if let Some(Action::Copy {
            writes: true,
            directories,
        }) = it.capability.as_ref().map(|it| &it.action)
        {
            for conflict in directories.iter().flat_map(|it| programs.conflicts(&it.real)) {
                let why = format!("the agent starts, but file.put refuses some copies: {conflict}");
                match conflict.is_whole {
                    true => it.problem = invalid(&it.file, it.line, &why).message,
                    false => it.warnings.push(why),
                }
            }
        }
        if let Some(Err(error)) = it.capability.as_ref().map(|entry| machine.check(entry)) {
            it.problem = invalid(&it.file, it.line, &error.message).message;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_file_check_reports_every_invalid_entry() {
        let dir = tempfile::tempdir().unwrap();
        let entry = |name: &str, program: &str| {
            format!("[[capability]]\nname = \"{name}\"\nprogram = \"{program}\"\neffect = \"once\"\n")
        };
        let file = dir.path().join("caps.toml");
        let names = [
            ("a", "/bin/sh"),
            ("b", "/nowhere"),
            ("a", "/bin/sh"),
            ("c", "/bin/sh"),
        ];
        let text: Vec<String> = names.iter().map(|(name, program)| entry(name, program)).collect();
        std::fs::write(&file, text.concat()).unwrap();
        let broken = dir.path().join("broken.toml");
        std::fs::write(&broken, "colour = 1\n").unwrap();
        let all = review(&[file.clone(), broken]);
        let found: Vec<_> = all
            .iter()
            .map(|one| (one.name.as_str(), one.problem.is_empty()))
            .collect();
        assert_eq!(
            found,
            [("a", true), ("b", false), ("a", false), ("c", true), ("", false)]
        );
        assert!(all[1].problem.contains("caps.toml:5: ") && all[1].problem.contains("/nowhere"));
        assert!(all[2].problem.contains("caps.toml:9: ") && all[2].problem.contains("exists already"));
        assert!(all[4].problem.contains("broken.toml:1: "), "{}", all[4].problem);
        assert_eq!(
            super::super::load(&[file]).unwrap_err().message,
            all[1].problem,
            "as an agent says it"
        );
    }
}
