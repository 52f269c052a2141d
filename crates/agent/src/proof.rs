//! The PIN and ticket options for pairing, and the pairing's progress messages.
//!
//! Every secret can come from a file, because other users of a machine can read the command lines of its processes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use clap::Args;
use palyra_host::text;
use palyra_node::pair::PairMethod;
use palyra_node::{PairEvent, PairUi};
use palyra_output::failure::{Failure, Result};
use palyra_output::hint::quoted;
use palyra_output::time::span;
use palyra_output::{note, table};
use zeroize::Zeroizing;

use crate::ticket_text;

/// The secret that proves this machine was invited: a PIN or a ticket.
#[derive(Debug, Args)]
pub(crate) struct Proof {
    /// The eight-digit PIN from `palyra pairing code`. Spaces and dashes are ignored
    #[arg(long, value_name = "DIGITS", requires = "enrol")]
    #[arg(conflicts_with_all = ["pin_file", "ticket", "ticket_file"])]
    pin: Option<String>,
    /// Read the PIN from this file
    #[arg(long, value_name = "FILE", requires = "enrol", conflicts_with_all = ["ticket", "ticket_file"])]
    pin_file: Option<PathBuf>,
    /// The pairing code's number (C3 or 3). Needed only if several codes are open
    #[arg(long, value_name = "NUMBER", value_parser = parse_code)]
    #[arg(default_value = "0", hide_default_value = true)]
    code: u32,
    /// The replicas' enrolment addresses. Overrides those in a ticket, and lets a paired node find moved replicas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) enrol: Vec<String>,
    /// The text from `palyra pairing ticket` or `palyra pairing key create`
    #[arg(long, value_name = "TEXT", conflicts_with = "ticket_file")]
    ticket: Option<String>,
    /// Read the ticket or enrolment key from this file
    #[arg(long, value_name = "FILE")]
    ticket_file: Option<PathBuf>,
}

fn parse_code(text: &str) -> std::result::Result<u32, String> {
    let digits = text.strip_prefix(['C', 'c']).unwrap_or(text);
    digits
        .parse()
        .map_err(|_| format!("{text:?} is not a code number: write C3 or 3"))
}

impl Proof {
    /// The options of a command that needs only the addresses.
    pub(crate) fn without_pin(
        enrol: Vec<String>,
        ticket: Option<String>,
        ticket_file: Option<PathBuf>,
    ) -> Proof {
        Proof {
            pin: None,
            pin_file: None,
            code: 0,
            enrol,
            ticket,
            ticket_file,
        }
    }

    /// Like [`Proof::method`], for a command that starts the agent in this directory. A paired machine does not need
    /// the file with its secret any more, and its owner may have deleted or overwritten it.
    pub(crate) fn method_for_start(mut self, data_dir: &Path) -> Result<(PairMethod, TicketFile)> {
        // Only a regular file can be read twice.
        let is_spoilt = |file: &Path| !file.exists() || (file.is_file() && secret(None, Some(file)).is_err());
        let is_useless =
            |file: &mut PathBuf| file != Path::new("-") && identity(data_dir).is_some() && is_spoilt(file);
        self.ticket_file.take_if(is_useless);
        self.pin_file.take_if(is_useless);
        self.method()
    }

    /// The pairing method for these options. Without a secret, it resumes an interrupted pairing.
    pub(crate) fn method(self) -> Result<(PairMethod, TicketFile)> {
        let pin = secret(self.pin, self.pin_file.as_deref())?;
        if let Some(pin) = pin {
            let method = PairMethod::Pin {
                pin,
                code: self.code,
                endpoints: self.enrol,
            };
            return Ok((method, TicketFile::default()));
        }
        let Some(ticket) = secret(self.ticket, self.ticket_file.as_deref())? else {
            return Ok((PairMethod::ResumeAt(self.enrol), TicketFile::default()));
        };
        if self.code != 0 {
            note("--code is for a PIN, and has no effect with a ticket");
        }
        // A paired node starts even with an unreadable ticket, so the problem is reported only if pairing needs it.
        let found = ticket_text::find(&ticket);
        let file = TicketFile {
            path: self.ticket_file,
            problem: found.as_ref().err().copied(),
        };
        Ok((PairMethod::ticket_at(found.unwrap_or(ticket), &self.enrol)?, file))
    }
}

/// The identity in this data directory, if it has a readable one.
pub(crate) fn identity(data_dir: &Path) -> Option<palyra_node::data_dir::NodeRecord> {
    palyra_node::DataDir::open(data_dir).ok()?.record().ok()?
}

/// The error code for a ticket that cannot be parsed.
const UNREADABLE: &str = "N0205";
/// The error code for a background agent that exited at once. The message quotes the agent's own error.
const EXITED: &str = "N0109";
/// The error codes of an agent that the cluster has revoked or does not know.
const REFUSED: [&str; 2] = ["N0501", "N0503"];

/// The `--ticket-file` option, if it was given, for use in error messages.
#[derive(Debug, Default)]
pub(crate) struct TicketFile {
    path: Option<PathBuf>,
    /// Why the file has no usable ticket.
    problem: Option<&'static str>,
}

impl TicketFile {
    /// Names the file in an error about its contents, and in the advice for an agent that must enrol again.
    pub(crate) fn explain(&self, mut error: palyra_node::Error) -> Failure {
        let Some(file) = self.path.as_deref().map(quoted) else {
            return error.into();
        };
        let is_refused =
            |code: &&str| error.code == *code || (error.code == EXITED && error.message.contains(*code));
        if REFUSED.iter().any(is_refused) {
            let lines = error.message.lines().filter(|line| !line.starts_with("  next: "));
            error.message = lines.collect::<Vec<_>>().join("\n");
            error.next = format!(
                "to enrol as a new device: palyra node stop; palyra node pair --replace --ticket-file {file}; \
                 palyra node start"
            );
        } else if error.code == UNREADABLE {
            error.message = match self.problem {
                Some(problem) => format!("{file} {problem}"),
                None => format!("{file}: {}", error.message),
            };
        }
        error.into()
    }
}

fn secret(given: Option<String>, file: Option<&Path>) -> Result<Option<Zeroizing<String>>> {
    match (given, file) {
        (Some(text), _) => Ok(Some(Zeroizing::new(text))),
        (None, Some(path)) => {
            let text =
                text::read_argument(path, text::MAX).map_err(|error| Failure::file("read", path, &error))?;
            Ok(Some(Zeroizing::new(Zeroizing::new(text).trim().to_owned())))
        }
        (None, None) => Ok(None),
    }
}

/// Splits digits into two groups, so that they are easy to read aloud.
pub fn grouped(digits: &str) -> String {
    match digits.split_at_checked(digits.len() / 2) {
        Some((first, second)) if !first.is_empty() => format!("{first} {second}"),
        _ => digits.to_owned(),
    }
}

/// Prints a pairing's progress to standard error.
#[derive(Default)]
pub(crate) struct PairingProgress {
    printed: Mutex<BTreeSet<String>>,
}

impl PairingProgress {
    /// Prints a line only the first time, because a pairing retries several times a second.
    fn note_once(&self, line: &str) {
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        if printed.insert(line.to_owned()) {
            note(line);
        }
    }
}

impl PairUi for PairingProgress {
    fn event(&self, event: PairEvent) {
        match event {
            PairEvent::Trying { endpoint } => self.note_once(&format!("asking {endpoint}")),
            PairEvent::Failed { endpoint, why } => {
                self.note_once(&format!("{endpoint}: {why}; trying another"))
            }
            PairEvent::Resumed => note("resuming the interrupted pairing"),
            PairEvent::Proved {
                sas,
                device_id,
                pairing_id,
                key_fingerprint,
                expires_at_ms,
            } => {
                let sas: String = sas.chars().filter(char::is_ascii_digit).collect();
                let left = span(expires_at_ms.saturating_sub(palyra_client::wall_ms()));
                note(&table::facts(&[
                    ("check digits:", grouped(&sas)),
                    ("device:", device_id),
                    ("key:", key_fingerprint),
                    (
                        "next:",
                        format!(
                            "an operator compares the digits: palyra pairing approve {pairing_id} --sas {sas}"
                        ),
                    ),
                    ("", format!("waiting; the request expires in {left}")),
                ]));
            }
            PairEvent::AlreadyEnrolled => note("already enrolled in this cluster; the key was not used"),
            PairEvent::Approved => note("approved"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairing_code_number_parses_with_or_without_the_c_prefix() {
        assert_eq!(parse_code("C3"), Ok(3));
        assert_eq!(parse_code("12"), Ok(12));
        assert!(parse_code("X").is_err());
    }

    #[test]
    fn refused_agent_is_advised_to_enrol_again_with_its_ticket_file() {
        let file = TicketFile {
            path: Some("ci.key".into()),
            problem: None,
        };
        let shown = |code, message| {
            let error = palyra_node::Error::new(palyra_node::Kind::Auth, code, message, "ask");
            file.explain(error).render(false).unwrap()
        };
        let commands = "palyra node stop; palyra node pair --replace --ticket-file ci.key; palyra node start";
        for text in [
            shown("N0503", "unknown"),
            shown(EXITED, "exited: error[N0501]: revoked\n  next: ask"),
        ] {
            assert!(text.contains(commands) && !text.contains("ask"), "{text}");
        }
        assert!(!shown(EXITED, "exited: error[N0502]").contains(commands));
    }

    #[test]
    fn pairing_secret_can_be_read_from_a_file() {
        let file = std::env::temp_dir().join(format!("palyra-secret-{}", std::process::id()));
        for text in ["1234 5678\n", "\u{feff}1234 5678\r\n"] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(secret(None, Some(&file)).unwrap().unwrap().as_str(), "1234 5678");
        }
        std::fs::write(&file, b"1\0").unwrap();
        let refused = secret(None, Some(&file)).unwrap_err();
        assert!(
            refused.exit_code() == 2 && refused.words().contains("UTF-16"),
            "{}",
            refused.words()
        );
        std::fs::remove_file(&file).unwrap();
        assert!(secret(None, Some(&file)).is_err());
        assert!(secret(None, None).unwrap().is_none());
    }
}
