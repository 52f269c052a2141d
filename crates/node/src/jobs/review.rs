//! Checks capability files against this machine: its root runner, and the paths that copies must not expose.

use std::path::PathBuf;

use palyra_capability::{Action, Capability, Reviewed, invalid, review_entries};

/// Reads capability files as the agent would, and checks that their programs can be started. Runs nothing.
#[must_use]
pub fn review(files: &[PathBuf]) -> Vec<Reviewed> {
    let mut all = review_entries(files, palyra_runner::obstacle);
    review_directories(files, &mut all);
    all
}

/// Checks the directories of `file.get` and `file.put`, for an agent with the default data directory and these files.
fn review_directories(files: &[PathBuf], all: &mut [Reviewed]) {
    let entries: Vec<Capability> = all.iter().filter_map(|it| it.capability.clone()).collect();
    let machine = crate::jobs::files::Machine {
        data: &crate::data_dir::default_dir(),
        owners: &Default::default(),
        options: &crate::config::options::Options {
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
            palyra_capability::load(&[file]).unwrap_err().message,
            all[1].problem,
            "as an agent says it"
        );
    }
}
