//! Commands in hints and help, written so that they work when pasted.

use std::path::{Path, PathBuf};

use clap::ArgMatches;

/// The verbs of `palyra node` that act on a data folder.
const LOCAL_VERBS: [&str; 8] = [
    "pair",
    "run",
    "start",
    "stop",
    "restart",
    "status",
    "install",
    "uninstall",
];
/// Help is wrapped at the terminal's width, which is seldom less than this.
const COLUMNS: usize = 80;

/// Quotes a path for a shell where that is needed.
pub(crate) fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text
        .chars()
        .all(|symbol| symbol.is_alphanumeric() || "/._-+:@".contains(symbol))
    {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Returns the agent's folder, when the command line names one.
pub(crate) fn agent_folder(matches: &ArgMatches) -> Option<&Path> {
    let ("node" | "worker", mut matches) = matches.subcommand()? else {
        return None;
    };
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    matches.try_get_one("data_dir").ok()?.map(PathBuf::as_path)
}

/// Adds `--data-dir` to the commands in `text` that would otherwise act on the default folder.
pub(crate) fn in_folder(text: &str, folder: Option<&Path>) -> String {
    let Some(folder) = folder.filter(|_| !text.contains("--data-dir")) else {
        return text.to_owned();
    };
    LOCAL_VERBS.iter().fold(text.to_owned(), |text, verb| {
        let command = ["palyra", "node", verb].join(" ");
        text.replace(&command, &format!("{command} --data-dir {}", quoted(folder)))
    })
}

/// Continues long example commands with a backslash, because clap would wrap each into two broken commands.
pub(crate) fn folded(help: &str) -> String {
    let mut text = String::new();
    for line in help.lines() {
        let mut rest = line.to_owned();
        while line.starts_with("  palyra") && rest.len() > COLUMNS {
            let options = rest.match_indices(" --").map(|(at, _)| at);
            let Some(at) = options.filter(|at| (4..=COLUMNS - 2).contains(at)).max() else {
                break;
            };
            text += &format!("{} \\\n", &rest[..at]);
            rest = format!("   {}", &rest[at..]);
        }
        text += &rest;
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tree;

    #[test]
    fn hints_name_the_folder_of_the_command_line() {
        let hint = |words: &[&str]| {
            let matches = tree().get_matches_from([&["palyra"], words].concat());
            in_folder("`palyra node stop`, palyra node ls", agent_folder(&matches))
        };
        assert_eq!(
            hint(&["node", "start", "--data-dir", "my node"]),
            "`palyra node stop --data-dir 'my node'`, palyra node ls"
        );
        for other in [&["node", "ls"][..], &["cluster", "init", "--data-dir", "r1"]] {
            assert_eq!(hint(other), "`palyra node stop`, palyra node ls");
        }
    }

    #[test]
    fn examples_survive_eighty_columns() {
        let help = |noun, verb| {
            let shown = tree()
                .term_width(COLUMNS)
                .try_get_matches_from(["palyra", noun, verb, "--help"]);
            shown.unwrap_err().to_string()
        };
        assert!(help("cluster", "init").contains("0.0.0.0 \\\n    --advertise-host"));
        let check = help("node", "check");
        let file = &check[check.find("[[capability]]").unwrap()..check.find("Programs get").unwrap()];
        toml::from_str::<toml::Table>(file).unwrap();
    }
}
