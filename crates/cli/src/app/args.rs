//! The clap command tree and the layout of `--help`. Each noun declares its own verbs in its module.

pub(super) mod man;
pub(super) mod uniform;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command as Tree, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::{extras, nouns};

/// The commands of `palyra --help`, which must fit a terminal of 80 columns and 24 lines.
const DAILY_COMMANDS: [&str; 14] = [
    "node",
    "logs",
    "ssh",
    "pairing",
    "device",
    "bundle",
    "deployment",
    "rollout",
    "apply",
    "cluster",
    "backup",
    "operator",
    "doctor",
    "console",
];

/// The end of `palyra --help`.
const FURTHER_HELP: &str = "\
All commands:      palyra commands
Global options:    palyra options
Create a cluster:  palyra cluster init --help";

const FIRST_STEPS: &str = "\
First steps:
  palyra cluster init --data-dir r1      # for other machines: --listen-host IP
  palyrad run --config r1/palyrad.toml
  palyra pairing code                    # enrol a machine
  palyra node check --help               # declare the programs that a node offers
  palyra node ls";

const EXIT_CODES: &str = "\
Exit codes:
  0 ok            1 internal       2 usage             3 auth
  4 unreachable   5 unsupported    6 policy            7 precondition
  8 not found     9 no quorum     10 stale            11 conflict
 12 partial      13 unknown       14 a check found problems
 75 the agent's data directory does not exist yet";

/// The last line of every command's help. It replaces the list of global options.
const FOOTER: &str = "Global options, such as -o json and --context: palyra options";

/// The help line that explains where to set defaults for the global options.
const DEFAULTS: &str = "Set defaults for them in ~/.config/palyra/config.toml; see palyra config ls";

/// The help group of the commands that [`Command`] declares itself.
const GROUPS: &[(&str, &[&str])] = &[(
    "This program",
    &[
        "login",
        "logout",
        "context",
        "config",
        "whoami",
        "can-i",
        "version",
        "explain",
        "commands",
        "options",
        "completion",
        "man",
    ],
)];

/// Enrol a fleet of machines, monitor them, and run and deploy programs on them
#[derive(Debug, Parser)]
#[command(name = "palyra", version = palyra_version::FULL, about, after_help = overview())]
#[command(mut_subcommands = uniform::apply)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// All top-level commands.
#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process has one value of this type")]
pub(crate) enum Command {
    #[command(flatten)]
    Core(nouns::Command),
    #[command(flatten)]
    Extra(extras::Command),
    /// Set your default output format, colours and time zone
    #[command(subcommand)]
    Config(crate::app::settings::Verb),
    /// Manage contexts (the clusters and credentials saved on this machine)
    #[command(subcommand, alias = "contexts")]
    Context(crate::app::context::Verb),
    /// Sign in through a browser, or as a CI job, and save a short-lived token
    #[command(
        after_help = "Example:\n  palyra login https://palyra.example:7440\n  palyra login\n  \
                      palyra login https://palyra.example:7440 --operator shop-ci"
    )]
    Login(crate::app::login::Login),
    /// Revoke and delete the token that `palyra login` saved
    #[command(after_help = "Example:\n  palyra logout")]
    Logout,
    /// Show the operator name and role that you are signed in with
    #[command(after_help = "Example:\n  palyra whoami")]
    Whoami,
    /// Say whether you, or another credential, may do something, and which step refuses it
    #[command(
        after_help = "Example:\n  palyra can-i --list\n  palyra can-i deploy shop --as admin/ci --node till-1\n\n\
        The exit code is 0 if the answer is yes or needs an approval, and that of a denied command otherwise."
    )]
    CanI(crate::nouns::can_i::CanI),
    /// Show the versions of this program and of the replicas
    #[command(after_help = "Example:\n  palyra version -o json")]
    Version,
    /// Show the cause of an error code, and what to do about it
    #[command(after_help = "Example:\n  palyra explain E0304")]
    Explain {
        /// The code from an error message or a warning, such as E0304
        code: String,
    },
    /// List all commands
    #[command(after_help = "Example:\n  palyra commands")]
    Commands,
    /// Show the global options and the exit codes
    #[command(after_help = "Example:\n  palyra options")]
    Options,
    /// Print the tab completion script for a shell
    #[command(
        after_help = "Example:\n  palyra completion bash > ~/.local/share/bash-completion/completions/palyra"
    )]
    Completion {
        /// The shell to print the script for
        shell: Shell,
    },
    /// Write a manual page for each command
    #[command(after_help = "Example:\n  palyra man --dir ~/.local/share/man/man1")]
    Man {
        /// The directory to write the pages to. It is created if missing
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

fn overview() -> String {
    format!("{FIRST_STEPS}\n\n{EXIT_CODES}")
}

/// Parses a command line. Formatting the help takes longer than parsing, so it is done only if something is printed.
pub(crate) fn parse(words: &[OsString]) -> std::result::Result<ArgMatches, clap::Error> {
    let parsed = Cli::command().try_get_matches_from(words);
    parsed.or_else(|_| tree().try_get_matches_from(words))
}

/// The command tree for errors and `--help`, where each command shows a one-line footer instead of the global options.
/// Manual pages list all options, so they are generated from [`Cli`] directly.
pub(crate) fn tree() -> Tree {
    let hidden = |arg: Arg| {
        let everywhere = arg.is_global_set();
        arg.hide(everywhere)
    };
    let root = Cli::command().mut_args(hidden).mut_subcommands(with_footer);
    let root = root.mut_subcommand("node", with_node_groups);
    let daily = section(&root, "Daily commands", &DAILY_COMMANDS);
    let template = format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{daily}\n{FURTHER_HELP}");
    root.help_template(template)
}

fn with_footer(command: Tree) -> Tree {
    let help = command.get_after_help().map_or_else(String::new, |help| {
        crate::shared::hint::folded(&help.to_string()) + "\n"
    });
    command.mut_subcommands(with_footer).after_help(help + FOOTER)
}

/// Lists the verbs of `palyra node` under two headings, because some ask the cluster and others act on this machine.
fn with_node_groups(node: Tree) -> Tree {
    let head = node.get_styles().get_header();
    let section = |title: &str, is_local: bool| {
        let is_listed = |verb: &&Tree| palyra_agent::Verb::has_subcommand(verb.get_name()) == is_local;
        let rows = node.get_subcommands().filter(is_listed).cloned();
        let list = Tree::new("node").subcommands(rows).disable_help_subcommand(true);
        format!(
            "{head}{title}:{head:#}\n{}",
            list.help_template("{subcommands}").render_help()
        )
    };
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}\n{}\n{head}Options:{head:#}\n{{options}}{{after-help}}",
        section("Fleet commands, which ask the cluster", false),
        section("Commands for the agent on this machine", true),
    );
    node.help_template(template)
}

/// The top-level commands, grouped by help heading in the order in which the headings first appear.
fn groups() -> Vec<(&'static str, Vec<String>)> {
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for (title, names) in [nouns::GROUPS, extras::GROUPS, GROUPS].concat() {
        let names = names
            .iter()
            .map(|name| name.to_lowercase().replace("sshconfig", "ssh-config"));
        match groups.iter_mut().find(|group| group.0 == title) {
            Some(group) => group.1.extend(names),
            None => groups.push((title, names.collect())),
        }
    }
    groups
}

/// Formats a heading, and below it each of these top-level commands with its summary.
fn section(root: &Tree, title: &str, names: &[impl AsRef<str>]) -> String {
    let head = root.get_styles().get_header();
    let mut text = format!("{head}{title}:{head:#}\n");
    for name in names {
        let name = name.as_ref();
        let summary = root.find_subcommand(name).and_then(Tree::get_about);
        text += &format!("  {name:<12}{}\n", summary.cloned().unwrap_or_default());
    }
    text
}

/// Runs `palyra commands`.
pub(crate) fn commands(global: &Global) -> Result {
    let root = Cli::command();
    let mut template = format!("{{usage-heading}} {{usage}}\n\n{FIRST_STEPS}\n\n");
    for (title, names) in groups() {
        template += &section(&root, title, &names);
        template.push('\n');
    }
    template += &format!("{FOOTER}\n{DEFAULTS}");
    let list = root.help_template(template).render_help();
    global.out().write(&list.to_string())
}

/// Runs `palyra options`.
pub(crate) fn options(global: &Global) -> Result {
    let shared = Cli::command();
    let shared = shared.get_arguments().filter(|arg| arg.is_global_set()).cloned();
    let mut all = Tree::new("palyra")
        .disable_help_flag(true)
        .help_template("These options work with every command:\n\n{options}{after-help}")
        .after_help(format!("{DEFAULTS}\n\n{EXIT_CODES}"))
        .args(shared.map(|arg| arg.help_heading(None::<&str>)));
    global.out().write(&format!("{}\n", all.render_help()))
}

#[cfg(test)]
mod hints;
#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn leaves(command: &clap::Command, path: &str, out: &mut Vec<(String, clap::Command)>) {
        let path = format!("{path} {}", command.get_name());
        if command.get_subcommands().next().is_none() {
            out.push((path.clone(), command.clone()));
        }
        for sub in command.get_subcommands() {
            leaves(sub, &path, out);
        }
    }

    #[test]
    fn command_tree_passes_clap_assertions() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        let mut all = Vec::new();
        leaves(&Cli::command(), "", &mut all);
        assert!(all.len() > 40, "{}", all.len());
        for (path, command) in all {
            let help = command
                .get_after_help()
                .unwrap_or_else(|| panic!("{path} has no example"))
                .to_string();
            assert!(help.starts_with("Example"), "{path}: {help}");
            let examples = help
                .lines()
                .map(str::trim)
                .filter(|line| line.starts_with("palyra "));
            let mut count = 0;
            for example in examples {
                let words = words(example);
                count += 1;
                if let Err(error) = Cli::try_parse_from(&words) {
                    panic!("{path}: {example}\n{error}");
                }
            }
            assert!(count > 0, "{path} has no example");
        }
    }

    #[test]
    fn every_command_has_manual_page() {
        let dir = std::env::temp_dir().join(format!("palyra-man-{}", palyra_client::new_ulid()));
        let global = Cli::try_parse_from(["palyra", "whoami"]).unwrap().global;
        man::write(&global, &dir).unwrap();
        let mut all = Vec::new();
        leaves(&Cli::command(), "", &mut all);
        for (path, _) in all.iter().filter(|(_, command)| !command.is_hide_set()) {
            let page = format!("{}.1", path.trim().replace(' ', "-"));
            let text =
                std::fs::read_to_string(dir.join(&page)).unwrap_or_else(|error| panic!("{page}: {error}"));
            assert!(text.contains("Example:"), "{page}");
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn command_line_in_the_systemd_unit_is_valid() {
        let unit = std::fs::read_to_string("../../packaging/palyra-node.service").unwrap();
        let start = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="))
            .unwrap();
        Cli::try_parse_from(start.split(' ')).unwrap();
    }

    /// An example in the documentation may omit arguments or use placeholders, but its verbs and flags must exist.
    #[test]
    fn commands_in_the_docs_use_only_existing_subcommands_and_flags() {
        use clap::error::ErrorKind;
        let root = std::path::Path::new(".").join("../..");
        let mut files = vec![root.join("README.md")];
        let mut dirs = vec![root.join("docs")];
        while let Some(dir) = dirs.pop() {
            for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    dirs.push(path);
                } else if path.extension().is_some_and(|e| e == "md") && !path.ends_with(reference::PAGE) {
                    files.push(path);
                }
            }
        }
        let mut count = 0;
        for file in files {
            let text = std::fs::read_to_string(&file).unwrap();
            let in_lines = text
                .lines()
                .map(str::trim)
                .filter(|line| line.starts_with("palyra "));
            let in_words = text
                .split('`')
                .skip(1)
                .step_by(2)
                .filter(|code| code.starts_with("palyra "));
            for command in in_lines.chain(in_words.filter(|code| !code.contains('\n'))) {
                let command = command
                    .split(['#', '&', ';', '…', '\\'])
                    .next()
                    .unwrap_or_default()
                    .trim();
                let words = words(command);
                count += 1;
                if let Err(error) = Cli::try_parse_from(&words) {
                    let known = !matches!(
                        error.kind(),
                        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument
                    );
                    assert!(known, "{}: {command}\n{error}", file.display());
                }
            }
        }
        assert!(count > 50, "{count}");
    }

    /// Splits a line like a shell: handles quotes, and stops at a pipe or a redirection.
    pub(super) fn words(line: &str) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();
        let (mut quote, mut open) = (None, false);
        for c in line.chars() {
            match (quote, c) {
                (None, '|') => break,
                (None, '<') if line.contains(" < ") => break,
                (None, '>') => {
                    // Drop the file descriptor number of `2>`.
                    open &= !word.chars().all(|c| c.is_ascii_digit());
                    break;
                }
                (None, '\'' | '"') => (quote, open) = (Some(c), true),
                (Some(q), c) if q == c => quote = None,
                (None, ' ') => {
                    if open {
                        words.push(std::mem::take(&mut word));
                    }
                    open = false;
                }
                (_, c) => {
                    word.push(c);
                    open = true;
                }
            }
        }
        if open {
            words.push(word);
        }
        words
    }
}
