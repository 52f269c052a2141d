//! Interactive prompts on the terminal.
//!
//! Input typed before a prompt appeared is discarded. Otherwise pasted lines could answer a prompt that nobody has
//! read.

use std::io::{IsTerminal, Write};

#[cfg(unix)]
use rustix::termios::{LocalModes, OptionalActions, QueueSelector, tcflush, tcgetattr, tcsetattr};

use super::table::harmless;
use crate::failure::{Failure, Result};

/// Whether both standard input and standard error are terminals.
pub fn interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Prints a prompt and returns the line that the user types.
pub fn ask(question: &str) -> Result<String> {
    let stdin = std::io::stdin();
    #[cfg(unix)]
    if stdin.is_terminal() {
        // If pending input cannot be discarded, prompt anyway.
        let _ = tcflush(&stdin, QueueSelector::IFlush);
    }
    let mut stderr = std::io::stderr();
    stderr.write_all(harmless(question).as_bytes())?;
    stderr.flush()?;
    let mut line = String::new();
    stdin.read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Like [`ask`], but without echoing the input. Needs a terminal.
#[cfg(unix)]
pub fn ask_hidden(question: &str) -> Result<String> {
    let stdin = std::io::stdin();
    let before = tcgetattr(&stdin).map_err(std::io::Error::from)?;
    let mut hidden = before.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&stdin, OptionalActions::Now, &hidden).map_err(std::io::Error::from)?;
    let answer = ask(question);
    // The flush stops further pasted lines from reaching the shell.
    let _ = tcsetattr(&stdin, OptionalActions::Flush, &before);
    answer
}

/// Asks a yes/no question, and returns true for yes.
pub fn agreed(question: &str) -> Result<bool> {
    let answer = ask(&format!("{question} [y/N] "))?;
    Ok(matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Prints `what` and asks for confirmation. `again` is the command that skips the prompt.
///
/// Fails if there is no terminal, or if the user does not answer yes.
pub fn confirm(what: &str, again: &str) -> Result {
    let next = format!("repeat with --yes: {again}");
    if !interactive() {
        let message = format!("{what}. This has to be confirmed: add --yes");
        return Err(Failure::usage(message, next));
    }
    if agreed(&format!("{what}. Go on?"))? {
        return Ok(());
    }
    Err(Failure::usage("not confirmed; nothing was done", next))
}
