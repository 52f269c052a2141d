//! Formats the commands in hints and help so that they work when pasted into a shell.

use std::path::{Path, PathBuf};

use clap::ArgMatches;

/// The subcommands of `palyra node` that act on this machine's agent, and so accept `--data-dir`.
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
/// The line width at which help examples are split, so that clap does not wrap them on a narrow terminal.
pub(crate) const COLUMNS: usize = 80;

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

/// The agent's data directory, if the command line specifies one.
pub(crate) fn agent_data_dir(matches: &ArgMatches) -> Option<&Path> {
    let ("node" | "worker", mut matches) = matches.subcommand()? else {
        return None;
    };
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    matches.try_get_one("data_dir").ok()?.map(PathBuf::as_path)
}

/// Adds `--data-dir` to the commands in `text` that would otherwise act on the default directory.
pub(crate) fn with_data_dir(text: &str, folder: Option<&Path>) -> String {
    let Some(folder) = folder.filter(|_| !text.contains("--data-dir")) else {
        return text.to_owned();
    };
    LOCAL_VERBS.iter().fold(text.to_owned(), |text, verb| {
        let command = ["palyra", "node", verb].join(" ");
        text.replace(&command, &format!("{command} --data-dir {}", quoted(folder)))
    })
}

/// Splits long example commands with a trailing backslash, because clap's own wrapping would make them invalid.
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
