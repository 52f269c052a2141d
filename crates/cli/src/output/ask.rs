//! Questions to the person at the terminal.
//!
//! Invariant: only what is typed after a question appeared answers it. Lines that were pasted together would otherwise
//! answer what nobody has read.

use std::io::{IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, QueueSelector, tcflush, tcgetattr, tcsetattr};

use super::table::harmless;
use crate::failure::{Failure, Result};

/// Whether a person sits at both ends.
pub(crate) fn interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks, and answers the line that was typed.
pub(crate) fn ask(question: &str) -> Result<String> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        // A terminal that cannot forget is asked all the same.
        let _ = tcflush(&stdin, QueueSelector::IFlush);
    }
    let mut stderr = std::io::stderr();
    stderr.write_all(harmless(question).as_bytes())?;
    stderr.flush()?;
    let mut line = String::new();
    stdin.read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// [`ask`] at a terminal, which does not show what is typed.
pub(crate) fn ask_hidden(question: &str) -> Result<String> {
    let stdin = std::io::stdin();
    let before = tcgetattr(&stdin).map_err(std::io::Error::from)?;
    let mut hidden = before.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&stdin, OptionalActions::Now, &hidden).map_err(std::io::Error::from)?;
    let answer = ask(question);
    // The flush keeps further pasted lines from the shell.
    let _ = tcsetattr(&stdin, OptionalActions::Flush, &before);
    answer
}

/// Whether the answer to a question is yes.
pub(crate) fn agreed(question: &str) -> Result<bool> {
    let answer = ask(&format!("{question} [y/N] "))?;
    Ok(matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Says what is about to happen and has it confirmed; `again` is the command that needs no answer.
///
/// Errors: nobody is there to ask, or the answer was not yes.
pub(crate) fn confirm(what: &str, again: &str) -> Result {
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
