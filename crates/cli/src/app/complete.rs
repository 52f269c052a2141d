//! Shell completion. The shell calls this program, which looks up names and ids in the cluster.
//!
//! An unreachable cluster delays completion briefly and prints no error. File names are offered only for file
//! arguments. See docs/design/decisions/completion.md for why clap's completion engine is used.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use clap::{Arg, Command};
use clap_complete::Shell;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use palyra_client::Class;

use crate::app::args;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::lookup::{self, Kind, Resource};
use crate::shared::output::table::id_end;

/// The environment variable that marks a completion request and names the shell.
const ASKED: &str = "PALYRA_COMPLETE";
/// The longest time that a completion waits for the cluster.
const TIMEOUT: Duration = Duration::from_secs(1);

/// If the shell called this program for completion, prints the candidates and exits.
pub(crate) fn answer() {
    CompleteEnv::with_factory(tree).var(ASKED).complete();
}

/// Prints the completion script for `shell`.
pub(crate) fn script(global: &Global, shell: Shell) -> Result {
    let name = shell.to_string();
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let known = shells.completer(&name).ok_or_else(|| {
        Failure::local(
            Class::Unsupported,
            format!("completion is not supported for {name}"),
            "palyra completion --help",
        )
    })?;
    known.write_registration(ASKED, "palyra", "palyra", "palyra", &mut script)?;
    if shell == Shell::Zsh {
        // When zsh autoloads this file from `fpath`, the first Tab runs the file itself, so call the completer too.
        let first = "[ \"${funcstack[1]}\" = _palyra ] && _clap_dynamic_completer_palyra \"$@\"\n";
        script.extend_from_slice(first.as_bytes());
    }
    global.out().write(&String::from_utf8_lossy(&script))
}

/// The command tree, with completers attached to its arguments.
fn tree() -> Command {
    // Completion builds the whole tree, and `help` would repeat it below each noun.
    with_values(args::tree().disable_help_subcommand(true), &[])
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

/// Lists the resources of `kind` in the cluster that the command line selects. Returns `None` on error or timeout.
fn ask(kind: Kind) -> Option<Vec<Resource>> {
    if kind == Kind::Context {
        return lookup::contexts().ok();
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
        let client = lookup::client(context.as_deref(), endpoints.as_deref(), cacert.as_deref()).ok()?;
        let list = lookup::list(&client, kind);
        tokio::time::timeout(TIMEOUT, list).await.ok()?.ok()
    });
    runtime.shutdown_background();
    found
}

/// The value of `option` in a possibly incomplete command line.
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

/// The completions for `typed`, newest first: names, or id suffixes for unnamed resources. Falls back to full ids.
fn offered(known: Vec<Resource>, typed: &str) -> Vec<CompletionCandidate> {
    let ids: BTreeSet<String> = known
        .iter()
        .map(|one| one.id.clone())
        .filter(|id| !id.is_empty())
        .collect();
    let length = id_end(&ids);
    let called = |one: &Resource| match one.name.as_str() {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn values(known: &[(&str, &str)], typed: &str) -> Vec<String> {
        let known = known.iter().map(|(id, name)| Resource {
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
    fn completion_offers_names_or_id_suffixes() {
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
    fn completion_reads_the_context_option_from_an_incomplete_command_line() {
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
