//! The name of this program in messages: `jepsen` in a checkout, and `palyra-jepsen` when a package installed it.

use anyhow::{Result, ensure};

use crate::cli::Usage;

const INSTALLED: &str = "palyra-jepsen";

/// Returns the command that starts this program.
pub(crate) fn name() -> &'static str {
    match std::env::current_exe() {
        Ok(path) if path.ends_with(INSTALLED) => INSTALLED,
        _ => "jepsen",
    }
}

/// Puts [`name`] into the hints of an error or a help text, which have the form "see jepsen COMMAND".
pub(crate) fn name_hints(text: &str) -> String {
    text.replace("see jepsen ", &format!("see {} ", name()))
}

/// Applies [`name`] to the help of every subcommand.
pub(crate) fn name_help(command: clap::Command) -> clap::Command {
    command.name(name()).mut_subcommands(|subcommand| {
        let needs_checkout = matches!(subcommand.get_name(), "sim" | "mutants");
        if needs_checkout && name() == INSTALLED {
            return subcommand.hide(true);
        }
        subcommand.mut_args(|argument| match argument.get_help().map(ToString::to_string) {
            Some(help) => argument.help(name_hints(&help)),
            None => argument,
        })
    })
}

/// Refuses a subcommand whose programs are not in the packages.
pub(crate) fn require_checkout(subcommand: &str) -> Result<()> {
    ensure!(
        name() != INSTALLED,
        Usage(format!(
            "{subcommand} needs programs that the package does not have; in a checkout of Palyra's sources, run: \
             ./jepsen/jepsen {subcommand}"
        ))
    );
    Ok(())
}

/// Quotes one word of a command that the user may paste into a shell.
pub(crate) fn quote(word: &str) -> String {
    let is_plain = word
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "-_./=:,".contains(letter));
    if is_plain && !word.is_empty() {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
