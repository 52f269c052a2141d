//! The tree of commands. Each noun's own verbs stand with their code.

use std::path::PathBuf;

use clap::{Arg, Command as Tree, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::failure::Result;
use crate::session::Global;

const FIRST_STEPS: &str = "\
First steps:
  palyra cluster init --data-dir r1      # for other machines: --listen-host IP
  palyrad run --config r1/palyrad.toml
  palyra pairing code                    # lets a machine in
  palyra node check --help               # how a machine offers your programs
  palyra node ls";

const EXIT_CODES: &str = "\
Exit codes:
  0 ok            1 internal       2 usage             3 auth
  4 unreachable   5 unsupported    6 policy            7 precondition
  8 not found     9 no quorum     10 stale            11 conflict
 12 partial      13 unknown       14 a check found problems
 75 the agent's folder is not there yet";

/// What the help of each command ends with, in place of the options that all of them have.
const FOOTER: &str = "Options of every command, such as -o json and --context: palyra options";

/// Where the answer to "every time?" is.
const DEFAULTS: &str = "Your defaults for them: ~/.config/palyra/config.toml, or palyra config ls";

/// How the overview arranges the nouns.
const GROUPS: &[(&str, &[&str])] = &[
    ("Machines", &["node", "device", "pairing"]),
    (
        "Work",
        &["job", "run", "schedule", "worker", "lease", "grant", "approval"],
    ),
    ("Models", &["model", "task", "provider", "project", "budget"]),
    ("Egress and secrets", &["egress", "secret", "vault"]),
    (
        "Cluster",
        &[
            "cluster", "backup", "console", "ca", "operator", "policy", "limit", "token", "session",
            "journal", "search",
        ],
    ),
    ("Diagnosis", &["doctor", "top", "debug"]),
    (
        "This program",
        &[
            "login",
            "logout",
            "context",
            "config",
            "whoami",
            "version",
            "options",
            "completion",
            "man",
        ],
    ),
];

/// A replicated control plane for a fleet of machines: pair them, see them, run things on them.
#[derive(Debug, Parser)]
#[command(name = "palyra", version, about, after_help = overview(), disable_help_subcommand = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What can be done.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// The cluster itself: its birth, health and replicas
    #[command(subcommand)]
    Cluster(crate::cluster::Verb),
    /// The cluster's roots and authorities, and their rotation
    #[command(subcommand)]
    Ca(crate::ca::Verb),
    /// Let machines in: codes, tickets, approvals
    #[command(subcommand)]
    Pairing(crate::pairing::Verb),
    /// The fleet's nodes, and the agent on this machine
    #[command(subcommand, alias = "nodes")]
    Node(crate::node::Verb),
    /// Identities of paired machines, and their revocation
    #[command(subcommand, alias = "devices")]
    Device(crate::device::Verb),
    /// What was asked of nodes, and what came of it
    #[command(subcommand, alias = "jobs")]
    Job(crate::job::Verb),
    /// Nodes that run other people's work
    #[command(subcommand, alias = "workers")]
    Worker(crate::worker::Verb),
    /// Runs of tools on workers, with files in and out
    #[command(subcommand, alias = "runs")]
    Run(crate::run::Verb),
    /// Which worker is bound to which run, and until when
    #[command(subcommand, alias = "leases")]
    Lease(crate::lease::Verb),
    /// What waits for a person to decide it
    #[command(subcommand, alias = "approvals")]
    Approval(crate::approval::Verb),
    /// Permission to run one tool once
    #[command(subcommand, alias = "grants")]
    Grant(crate::grant::Verb),
    /// What the tools on workers may reach
    #[command(subcommand)]
    Egress(crate::egress::Verb),
    /// Finds words in the journal, and in the output of jobs and runs
    #[command(after_help = "Example:\n  palyra search disk full web-1")]
    Search(crate::journal::search::Search),
    /// Jobs and runs that start by the clock
    #[command(subcommand, alias = "schedules")]
    Schedule(crate::schedule::Verb),
    /// Language models: ask one, or serve them to local programs
    #[command(subcommand, alias = "models")]
    Model(crate::model::Verb),
    /// The servers behind the models
    #[command(subcommand, alias = "providers")]
    Provider(crate::model::provider::Verb),
    /// Operators and tokens whose model calls count together
    #[command(subcommand, alias = "projects")]
    Project(crate::model::project::Verb),
    /// Limits on the tokens and requests of model calls
    #[command(subcommand, alias = "budgets")]
    Budget(crate::model::budget::Verb),
    /// A model that works with jobs and runs as its tools
    #[command(subcommand, alias = "tasks")]
    Task(crate::task::Verb),
    /// The whole state in one sealed file, and the way back
    #[command(subcommand)]
    Backup(crate::backup::Verb),
    /// Who did what: the record of every accepted action
    #[command(
        after_help = "Example:\n  palyra journal --since yesterday --actor anna\n  palyra journal --subject web-1"
    )]
    Journal(crate::journal::Journal),
    /// Who may operate the cluster
    #[command(subcommand, alias = "operators")]
    Operator(crate::operator::Verb),
    /// Who may use which capability or tool on which nodes
    #[command(subcommand, alias = "policies")]
    Policy(crate::policy::Verb),
    /// Rate limits, and each operator's share of the cluster
    #[command(subcommand, alias = "limits")]
    Limit(crate::limit::Verb),
    /// Credentials that tools use and never see
    #[command(subcommand, alias = "secrets")]
    Secret(crate::secret::Verb),
    /// The key that seals secrets, and its rotation
    #[command(subcommand)]
    Vault(crate::vault::Verb),
    /// What programs show to the HTTP API
    #[command(subcommand, alias = "tokens")]
    Token(crate::token::Verb),
    /// Opens the web console, signed in as you
    #[command(alias = "ui", after_help = "Example:\n  palyra console --print --role viewer")]
    Console(crate::console::Console),
    /// Browser sessions of operators
    #[command(subcommand, alias = "sessions")]
    Session(crate::browser::Verb),
    /// Checks the cluster, and says how to mend what it finds
    #[command(after_help = "Example:\n  palyra doctor\n  palyra doctor --fail-on critical -o json")]
    Doctor(crate::doctor::Doctor),
    /// The load of each replica and the busiest calls, live
    #[command(after_help = "Example:\n  palyra top\n  palyra top -n 1 -o json")]
    Top(crate::top::Top),
    /// Log levels, and a bundle for a bug report
    #[command(subcommand)]
    Debug(crate::debug::Verb),
    /// What this user wants everywhere: format, colour, time zone
    #[command(subcommand)]
    Config(crate::settings::Verb),
    /// Clusters that this machine knows
    #[command(subcommand, alias = "contexts")]
    Context(crate::context::Verb),
    /// Signs this machine in through a browser, for a working day
    #[command(after_help = "Example:\n  palyra login https://palyra.example:7440\n  palyra login")]
    Login(crate::login::Login),
    /// Revokes and deletes the token of a login
    #[command(after_help = "Example:\n  palyra logout")]
    Logout,
    /// Who the cluster takes you for
    #[command(after_help = "Example:\n  palyra whoami")]
    Whoami,
    /// Versions of this program and of the replicas
    #[command(after_help = "Example:\n  palyra version -o json")]
    Version,
    /// The options that every command has, and the exit codes
    #[command(after_help = "Example:\n  palyra options")]
    Options,
    /// Completion for a shell
    #[command(
        after_help = "Example:\n  palyra completion bash > ~/.local/share/bash-completion/completions/palyra"
    )]
    Completion {
        /// Which shell
        shell: Shell,
    },
    /// Writes manual pages, one for each command
    #[command(after_help = "Example:\n  palyra man --dir ~/.local/share/man/man1")]
    Man {
        /// The folder for them; made when there is none
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

fn overview() -> String {
    format!("{FIRST_STEPS}\n\n{EXIT_CODES}")
}

/// The commands as they are typed and told: the help of one begins with its own options, and those of all stand behind
/// one line. Manual pages are whole, and made from [`Cli`] itself.
pub(crate) fn tree() -> Tree {
    let hidden = |arg: Arg| {
        let everywhere = arg.is_global_set();
        arg.hide(everywhere)
    };
    let root = Cli::command().mut_args(hidden).mut_subcommands(with_footer);
    let template = format!(
        "{{before-help}}{{about}}\n\n{{usage-heading}} {{usage}}\n\n{FIRST_STEPS}\n\n{}{{after-help}}",
        grouped(&root).trim_end()
    );
    root.help_template(template)
        .after_help(format!("{FOOTER}\n{DEFAULTS}"))
}

fn with_footer(command: Tree) -> Tree {
    let help = command
        .get_after_help()
        .map_or_else(String::new, |help| crate::hint::folded(&help.to_string()) + "\n");
    command.mut_subcommands(with_footer).after_help(help + FOOTER)
}

fn grouped(root: &Tree) -> String {
    let head = root.get_styles().get_header();
    let mut text = String::new();
    for (title, names) in GROUPS {
        text += &format!("{head}{title}:{head:#}\n");
        for name in *names {
            let about = root.find_subcommand(name).and_then(Tree::get_about);
            text += &format!(
                "  {name:<12}{}\n",
                about.map(ToString::to_string).unwrap_or_default()
            );
        }
        text.push('\n');
    }
    text
}

/// `palyra options`.
pub(crate) fn options(global: &Global) -> Result {
    let shared = Cli::command();
    let shared = shared.get_arguments().filter(|arg| arg.is_global_set()).cloned();
    let mut all = Tree::new("palyra")
        .disable_help_flag(true)
        .help_template("These options can be given to every command:\n\n{options}{after-help}")
        .after_help(format!("{DEFAULTS}\n\n{EXIT_CODES}"))
        .args(shared.map(|arg| arg.help_heading(None::<&str>)));
    global.out().write(&format!("{}\n", all.render_help()))
}

#[cfg(test)]
mod hints;

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(command: &clap::Command, path: &str, out: &mut Vec<(String, clap::Command)>) {
        let path = format!("{path} {}", command.get_name());
        if command.get_subcommands().next().is_none() {
            out.push((path.clone(), command.clone()));
        }
        for sub in command.get_subcommands() {
            leaves(sub, &path, out);
        }
    }

    #[test]
    fn the_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example_that_this_program_understands() {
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
    fn every_command_has_a_manual_page() {
        let dir = std::env::temp_dir().join(format!("palyra-man-{}", palyra_client::new_ulid()));
        let global = Cli::try_parse_from(["palyra", "whoami"]).unwrap().global;
        crate::man::write(&global, &dir).unwrap();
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
    fn the_unit_starts_what_this_program_understands() {
        let unit = std::fs::read_to_string("../../packaging/palyra-node.service").unwrap();
        let start = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="))
            .unwrap();
        Cli::try_parse_from(start.split(' ')).unwrap();
    }

    /// What the documentation and the errors tell people to type. An example may leave arguments out or name
    /// them in capitals; a verb or a flag that is not there is a lie.
    #[test]
    fn the_documentation_types_what_this_program_understands() {
        use clap::error::ErrorKind;
        let root = std::path::Path::new(".").join("../..");
        let mut files = vec![root.join("README.md")];
        for folder in ["docs", "docs/errors", "docs/decisions", "docs/protocol"] {
            let entries = std::fs::read_dir(root.join(folder)).unwrap();
            files.extend(
                entries
                    .map(|entry| entry.unwrap().path())
                    .filter(|path| path.extension().is_some_and(|e| e == "md")),
            );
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
                    .split(['#', '&', ';', '…'])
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

    /// Splits like a shell: quotes, and nothing behind a pipe or a redirection.
    pub(super) fn words(line: &str) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();
        let (mut quote, mut open) = (None, false);
        for c in line.chars() {
            match (quote, c) {
                (None, '|') => break,
                (None, '<') if line.contains(" < ") => break,
                (None, '>') => {
                    // The number of the channel in `2>`.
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
