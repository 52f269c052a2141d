//! The rules that make all commands alike: `-y`, the synonyms of verbs, `--out` and `help`.
//!
//! [`apply`] only adds to the command tree. A name that a command already has keeps its meaning.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command as Tree};

/// The names that one verb of a noun answers to, and the verbs that get them if the noun has none of these names.
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["ls", "list"], &[]),
    (&["describe", "show", "get"], &["status"]),
    (&["rm", "remove", "delete"], &["revoke", "unset", "close"]),
];

/// The commands whose option for an output file or directory has another name than `--out`.
const OUTPUTS: &[(&str, &str)] = &[
    ("pairing ticket", "file"),
    ("pairing key create", "file"),
    ("browser screenshot", "file"),
    ("worker add", "ticket-file"),
    ("egress add", "ticket-file"),
    ("export", "file"),
    ("run start", "output-dir"),
    ("run fetch", "output-dir"),
    ("man", "dir"),
];

/// The nouns whose objects cannot simply be deleted, and what to do instead of `rm`.
const INSTEAD_OF_RM: &[(&str, &str)] = &[
    ("job", "to stop a job: palyra job cancel ID"),
    ("run", "to stop a run: palyra run cancel ID"),
    ("task", "to stop a task: palyra task cancel ID"),
    ("rollout", "to stop a rollout: palyra rollout cancel NAME"),
    (
        "approval",
        "to take back a request: palyra approval withdraw ID --reason TEXT",
    ),
    (
        "worker",
        "to remove a worker: palyra worker drain NAME, then palyra device rm NAME",
    ),
    (
        "cluster",
        "to remove a replica: palyra cluster remove-replica NAME",
    ),
    (
        "model",
        "to remove the provider of a model: palyra provider rm NAME",
    ),
];

/// Applies the rules to a top-level command and to all commands below it.
pub(super) fn apply(command: Tree) -> Tree {
    apply_below("", command)
}

fn apply_below(parent: &str, command: Tree) -> Tree {
    let path = format!("{parent}{}", command.get_name());
    if !command.has_subcommands() {
        let output = OUTPUTS.iter().find(|row| row.0 == path).map(|row| row.1);
        let with_out = |arg: Arg| match output.is_some() && arg.get_long() == output {
            true => arg.visible_alias("out"),
            false => arg,
        };
        return palyra_agent::program::with_yes(command.mut_args(with_out));
    }
    let path = path + " ";
    let command = command.mut_subcommands(|verb| apply_below(&path, verb));
    // A new verb would hide an argument with the same spelling.
    if command.get_positionals().next().is_some() {
        return command.disable_help_subcommand(true);
    }
    SYNONYMS.iter().fold(command, |noun, (names, others)| {
        let verb = names
            .iter()
            .chain(*others)
            .find_map(|name| noun.find_subcommand(name));
        let verb = verb.map(|verb| verb.get_name().to_owned());
        let free = Vec::from_iter(
            names
                .iter()
                .copied()
                .filter(|name| noun.find_subcommand(name).is_none()),
        );
        noun.mut_subcommands(|it| match verb.as_deref() == Some(it.get_name()) {
            true => it.visible_aliases(&free),
            false => it,
        })
    })
}

/// Moves a `-y` that precedes the verb, as in `palyra -y job cancel ID`, to the verb's options.
pub(crate) fn move_yes(words: &mut [OsString]) {
    let end = words.iter().position(|it| it == "--").unwrap_or(words.len());
    let Some(at) = words[..end].iter().position(|it| it == "-y" || it == "--yes") else {
        return;
    };
    let is_unexpected = |error: clap::Error| {
        error.kind() == ErrorKind::UnknownArgument
            && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(it)) if words[at] == **it)
    };
    if at + 1 < end
        && super::tree()
            .try_get_matches_from(&*words)
            .is_err_and(is_unexpected)
    {
        words[at..end].rotate_left(1);
    }
}

/// Adds the right command to the error for `NOUN rm`, if the noun has no such verb.
pub(crate) fn with_rm_tip(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(verb)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let noun = words
        .windows(2)
        .find(|pair| pair[1] == verb.as_str() && SYNONYMS[2].0.contains(&verb.as_str()));
    let noun = noun
        .and_then(|pair| pair[0].to_str())
        .unwrap_or_default()
        .trim_end_matches('s');
    if let Some((_, tip)) = INSTEAD_OF_RM.iter().find(|row| row.0 == noun) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![(*tip).into()]),
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::super::tests::{leaves, words};
    use super::super::tree;
    use super::*;

    /// The help or the error that a command line prints. Empty if the line is valid.
    fn printed(line: &str) -> String {
        let mut words = Vec::from_iter(words(line).into_iter().map(OsString::from));
        move_yes(&mut words);
        let error = tree().try_get_matches_from(&words).err();
        error
            .map(|error| with_rm_tip(error, &words).to_string())
            .unwrap_or_default()
    }

    fn all_leaves() -> Vec<(String, Tree)> {
        let mut all = Vec::new();
        leaves(&tree(), "", &mut all);
        all
    }

    #[test]
    fn every_command_accepts_y_and_yes() {
        for (path, command) in all_leaves() {
            let yes = command.get_arguments().find(|arg| arg.get_long() == Some("yes"));
            assert_eq!(yes.and_then(Arg::get_short), Some('y'), "{path}");
        }
        assert_eq!(printed("palyra -y device purge x"), "");
        assert_eq!(printed("palyra -o json device --yes purge -- x"), "");
        let matches = tree().get_matches_from(["palyra", "device", "purge", "x", "-y"]);
        assert!(
            matches
                .subcommand()
                .unwrap()
                .1
                .subcommand()
                .unwrap()
                .1
                .get_flag("yes")
        );
    }

    #[test]
    fn every_noun_that_lists_has_describe_and_rm() {
        // Their rows show everything, or their objects only expire or are never removed.
        let without_describe = ["cluster join-token", "node mediation", "team"];
        let without_rm = ["backup", "ca", "inventory", "journal", "node mediation", "team"];
        let (root, mut count) = (tree(), 0);
        for (path, _) in all_leaves()
            .iter()
            .filter(|(_, verb)| verb.get_name_and_visible_aliases().contains(&"ls"))
        {
            let name = path.trim_start_matches(" palyra ").rsplit_once(' ').unwrap().0;
            let noun = name
                .split(' ')
                .fold(&root, |at, word| at.find_subcommand(word).unwrap());
            let has = |verbs: &[&str]| verbs.iter().all(|verb| noun.find_subcommand(verb).is_some());
            assert!(has(&["ls", "list"]), "{name}");
            assert_ne!(
                has(&["describe", "show", "get"]),
                without_describe.contains(&name),
                "{name} describe"
            );
            let has_rm = has(&["rm", "remove", "delete"])
                || printed(&format!("palyra {name} rm x")).contains("tip: to ");
            assert_ne!(has_rm, without_rm.contains(&name), "{name} rm");
            count += 1;
        }
        assert!(count > 30, "{count}");
        let blob = root.find_subcommand("blob").unwrap();
        assert_ne!(
            blob.find_subcommand("get").unwrap().get_name(),
            blob.find_subcommand("describe").unwrap().get_name()
        );
    }

    #[test]
    fn every_command_that_writes_a_file_accepts_out() {
        let mut count = 0;
        for (path, command) in all_leaves() {
            let is_output = |arg: &Arg| {
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                let starts = [
                    "Write the",
                    "Write to",
                    "Download",
                    "The file to",
                    "The directory to write",
                    "The archive",
                ];
                let is_path =
                    arg.get_value_parser().type_id() == std::any::TypeId::of::<std::path::PathBuf>();
                is_path && starts.iter().any(|start| help.starts_with(start)) && !help.contains("to upload")
            };
            let is_out = |arg: &Arg| {
                arg.get_long_and_visible_aliases()
                    .is_some_and(|names| names.contains(&"out"))
            };
            if command.get_arguments().any(is_output) {
                assert!(command.get_arguments().any(is_out), "{path}");
                count += 1;
            }
        }
        assert!(count > 15, "{count}");
        assert_eq!(printed("palyra backup save --out a"), "");
        assert!(printed("palyra backup save").contains("required"));
        assert!(printed("palyra backup save a --out b").contains("cannot be used with"));
    }

    #[test]
    fn help_as_a_verb_prints_the_help() {
        for (line, command) in [
            ("help", ""),
            ("help node", "node"),
            ("job help", "job"),
            ("help job rm", "job rm"),
            ("help pairing key ls", "pairing key ls"),
        ] {
            let expected = printed(&format!("palyra {command} --help"));
            assert_eq!(
                printed(&format!("palyra {line}")).lines().next(),
                expected.lines().next(),
                "{line}"
            );
        }
    }

    #[test]
    fn node_help_separates_the_fleet_from_this_machine() {
        let help = printed("palyra node --help");
        let (fleet, local) = help
            .split_once("Commands for the agent on this machine:")
            .unwrap();
        for verb in tree()
            .find_subcommand("node")
            .unwrap()
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
        {
            let row = format!("\n  {} ", verb.get_name());
            assert_ne!(fleet.contains(&row), local.contains(&row), "{row}");
        }
        assert!(
            fleet.contains("\n  invoke ") && local.contains("\n  install "),
            "{help}"
        );
    }
}
