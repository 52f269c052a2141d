//! Completion in the shell: the shell asks this program, and this program the cluster.
//!
//! Invariants: a cluster that does not answer costs a moment, and nothing is told of it; files are offered only where a
//! file is meant. The engine is clap's: docs/decisions/completion.md.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, Command};
use clap_complete::Shell;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use palyra_client::Class;

use crate::args;
use crate::failure::{Failure, Result};
use crate::known::{self, Kind, Known};
use crate::output::table::id_end;
use crate::session::Global;

/// By which the shell says that it asks, and which shell it is.
const ASKED: &str = "PALYRA_COMPLETE";
/// How long somebody who pressed a key waits at most.
const PATIENCE: Duration = Duration::from_secs(1);

/// Answers the shell and ends the process, when it is the shell that asks.
pub(crate) fn answer() {
    CompleteEnv::with_factory(tree).var(ASKED).complete();
}

/// Prints what a shell reads to complete this program's arguments.
pub(crate) fn script(global: &Global, shell: Shell) -> Result {
    let name = shell.to_string();
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let known = shells.completer(&name).ok_or_else(|| {
        Failure::local(
            Class::Unsupported,
            format!("{name} is not completed"),
            "palyra completion --help",
        )
    })?;
    known.write_registration(ASKED, "palyra", "palyra", "palyra", &mut script)?;
    if shell == Shell::Zsh {
        // From a folder of functions, the first key finds this file in place of the function.
        let first = "[ \"${funcstack[1]}\" = _palyra ] && _clap_dynamic_completer_palyra \"$@\"\n";
        script.extend_from_slice(first.as_bytes());
    }
    global.out().write(&String::from_utf8_lossy(&script))
}

/// The commands, with what completes their arguments.
fn tree() -> Command {
    with_values(args::tree(), &[])
}

fn with_values(command: Command, path: &[&str]) -> Command {
    let command = command.mut_args(|arg| match Kind::of(path, arg.get_id().as_str()) {
        Some(kind) => with_known(arg, kind),
        None => arg,
    });
    command.mut_subcommands(|verb| {
        let name = verb.get_name().to_owned();
        with_values(verb, &[path, &[name.as_str()]].concat())
    })
}

fn with_known(arg: Arg, kind: Kind) -> Arg {
    arg.add(ArgValueCompleter::new(move |typed: &OsStr| {
        let known = ask(kind).unwrap_or_default();
        offered(known, &typed.to_string_lossy())
    }))
}

/// What the cluster of the command that is being typed knows; nothing when it does not say in time.
fn ask(kind: Kind) -> Option<Vec<Known>> {
    if kind == Kind::Context {
        return known::contexts().ok();
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let words: Vec<String> = std::env::args().collect();
    let given = |option: &str, variable: &str| said(&words, option).or_else(|| std::env::var(variable).ok());
    let (context, endpoints) = (
        given("--context", "PALYRA_CONTEXT"),
        given("--endpoint", "PALYRA_ENDPOINTS"),
    );
    let cacert = given("--cacert", "PALYRA_CACERT").map(std::path::PathBuf::from);
    let found = runtime.block_on(async {
        let client = known::client(context.as_deref(), endpoints.as_deref(), cacert.as_deref()).ok()?;
        let list = known::list(&client, kind);
        tokio::time::timeout(PATIENCE, list).await.ok()?.ok()
    });
    runtime.shutdown_background();
    found
}

/// The value of an option in a line that may not be complete.
fn said(words: &[String], option: &str) -> Option<String> {
    words
        .iter()
        .enumerate()
        .find_map(|(at, word)| match word.strip_prefix(option) {
            Some("") => words.get(at + 1).cloned(),
            Some(rest) => rest.strip_prefix('=').map(str::to_owned),
            None => None,
        })
}

/// Names, and of what has none the end of its id, the newest first. Who has begun to type a whole id gets whole ones.
fn offered(known: Vec<Known>, typed: &str) -> Vec<CompletionCandidate> {
    let ids: BTreeSet<String> = known
        .iter()
        .map(|one| one.id.clone())
        .filter(|id| !id.is_empty())
        .collect();
    let length = id_end(&ids);
    let called = |one: &Known| match one.name.as_str() {
        "" => one.id[one.id.len().saturating_sub(length)..].to_owned(),
        name => name.to_owned(),
    };
    let upper = typed.to_ascii_uppercase();
    let mut seen = BTreeSet::new();
    let mut found: Vec<CompletionCandidate> = Vec::new();
    for whole in [false, true] {
        for one in known.iter().rev() {
            let (value, typed) = if whole {
                (one.id.clone(), upper.as_str())
            } else {
                (called(one), typed)
            };
            if !value.is_empty() && value.starts_with(typed) && seen.insert(value.clone()) {
                let about = Some(one.about.clone()).filter(|about| !about.is_empty());
                let order = Some(found.len());
                let candidate = CompletionCandidate::new(value).help(about.map(Into::into));
                found.push(candidate.display_order(order));
            }
        }
        if !found.is_empty() {
            break;
        }
    }
    found
}

/// A value that is one of these words as far as this program knows. A cluster may know more of them: it decides.
pub(crate) fn one_of(words: &'static [&'static str]) -> Words {
    Words(words)
}

/// See [`one_of`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Words(&'static [&'static str]);

impl TypedValueParser for Words {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        _arg: Option<&Arg>,
        value: &OsStr,
    ) -> std::result::Result<String, clap::Error> {
        let text = value.to_str().map(str::to_owned);
        text.ok_or_else(|| clap::Error::new(clap::error::ErrorKind::InvalidUtf8).with_cmd(command))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(known: &[(&str, &str)], typed: &str) -> Vec<String> {
        let known = known.iter().map(|(id, name)| Known {
            id: (*id).to_owned(),
            name: (*name).to_owned(),
            about: String::new(),
        });
        let found = offered(known.collect(), typed);
        found
            .iter()
            .map(|one| one.get_value().to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn names_are_offered_and_ends_of_ids_where_there_are_none() {
        let (first, second) = ("01ARZ3NDEKTSV4RRFFQ69G5FAV", "01ARZ3NDEKTSV4RRFFQ69G5FBW");
        let nodes = [(first, "web-1"), (second, "web-2"), (second, "web-2")];
        assert_eq!(
            values(&nodes, ""),
            ["web-2", "web-1"],
            "the newest first, each once"
        );
        assert_eq!(values(&nodes, "web-1"), ["web-1"]);
        assert_eq!(values(&nodes, "01arz3ndektsv4rrffq69g5fa"), [first]);
        let jobs = [(first, ""), (second, "")];
        assert_eq!(values(&jobs, ""), ["9G5FBW", "9G5FAV"]);
        assert_eq!(values(&jobs, "x"), Vec::<String>::new());
    }

    #[test]
    fn a_line_that_is_not_complete_names_its_cluster() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let context = |line| said(&words(line), "--context");
        assert_eq!(
            context("palyra --context prod node describe "),
            Some("prod".to_owned())
        );
        assert_eq!(context("palyra node ls --context=prod"), Some("prod".to_owned()));
        assert_eq!(context("palyra node ls --contexts prod"), None);
        assert_eq!(context("palyra node ls --context"), None);
    }
}
