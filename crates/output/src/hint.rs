//! Formats the commands in hints and help so that they work when pasted into a shell.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::ArgMatches;

/// The subcommands of `palyra node` that act on this machine's agent, and so accept `--data-dir`.
const LOCAL_VERBS: [&str; 9] = [
    "pair",
    "run",
    "start",
    "stop",
    "restart",
    "reload",
    "status",
    "install",
    "uninstall",
];
/// The line width at which help examples are split, so that clap does not wrap them on a narrow terminal.
pub const COLUMNS: usize = 80;

/// The subcommands of `palyra-agent`, if this process is that program.
static AGENT_VERBS: OnceLock<Vec<String>> = OnceLock::new();

/// Declares that this process is `palyra-agent`, which has these subcommands of `palyra node`.
pub fn set_standalone(verbs: Vec<String>) {
    // A second call would name the same subcommands.
    let _ = AGENT_VERBS.set(verbs);
}

/// Whether this process is `palyra-agent`.
pub fn is_standalone() -> bool {
    AGENT_VERBS.get().is_some()
}

/// In `palyra-agent`, rewrites the commands for this machine's agent, because `palyra` may not be installed. The
/// operators' commands stay as they are. Notes and failures pass through here.
pub fn localised(text: &str) -> String {
    const NOUN: &str = concat!("palyra", " node ");
    let Some(verbs) = AGENT_VERBS.get() else {
        return text.to_owned();
    };
    let mut parts = text.split(NOUN);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        let word = part.split(|c: char| !c.is_alphanumeric() && c != '-').next();
        let is_local = verbs.iter().any(|verb| Some(verb.as_str()) == word);
        text + if is_local { "palyra-agent " } else { NOUN } + part
    })
}

/// In `palyra-agent`, adds to a next step that its command is for an operator, unless the text says so already.
pub(crate) fn attributed(next: String) -> String {
    let names = |noun: &&str| next.contains(&["palyra", noun, ""].join(" "));
    if is_standalone()
        && ["cluster", "pairing", "device", "ca"].iter().any(names)
        && !next.contains("operator")
    {
        return next + " (an operator runs `palyra`, on another machine)";
    }
    next
}

/// Quotes a path for a shell where that is needed.
pub fn quoted(path: &Path) -> String {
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
pub fn agent_data_dir(matches: &ArgMatches) -> Option<&Path> {
    let ("node" | "worker", matches) = matches.subcommand()? else {
        return None;
    };
    data_dir(matches)
}

/// The `--data-dir` of the innermost subcommand.
pub fn data_dir(mut matches: &ArgMatches) -> Option<&Path> {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    matches.try_get_one("data_dir").ok()?.map(PathBuf::as_path)
}

/// Adds `--data-dir` to the commands in `text` that would otherwise act on the default directory.
pub fn with_data_dir(text: &str, folder: Option<&Path>) -> String {
    let Some(folder) = folder.filter(|_| !text.contains("--data-dir")) else {
        return text.to_owned();
    };
    LOCAL_VERBS.iter().fold(text.to_owned(), |text, verb| {
        let command = ["palyra", "node", verb].join(" ");
        text.replace(&command, &format!("{command} --data-dir {}", quoted(folder)))
    })
}

/// Splits long example commands with a trailing backslash, because clap's own wrapping would make them invalid.
pub fn folded(help: &str) -> String {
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

    #[test]
    fn standalone_agent_rewrites_its_own_commands_and_attributes_the_others() {
        set_standalone(vec!["run".to_owned(), "stop".to_owned()]);
        assert_eq!(
            localised("`palyra node stop`, palyra node ls, palyra node runs; palyra node run"),
            "`palyra-agent stop`, palyra node ls, palyra node runs; palyra-agent run"
        );
        assert!(attributed("see: palyra cluster status".to_owned()).contains("an operator runs"));
        for clear in ["ask an operator: palyra pairing code", "palyra-agent stop"] {
            assert_eq!(attributed(clear.to_owned()), clear);
        }
    }
}
