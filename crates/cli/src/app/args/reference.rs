//! Generates `docs/reference/cli.md` from the command tree, and checks that the page is current.

use clap::{Arg, Command as Tree, CommandFactory};

use super::{Cli, EXIT_CODES, groups};

/// The page's path in the repository.
pub(super) const PAGE: &str = "docs/reference/cli.md";

const INTRO: &str = "# CLI reference

Every command of `palyra`. Add `--help` to a command to see examples.

A test generates this page from the help texts.
To update it, run `UPDATE_EXPECT=1 ./tests/run cli_reference_is_current`.
";

/// Escapes the characters that Markdown would interpret, except in code spans.
fn markdown(text: &str) -> String {
    let escape = |(at, part): (usize, &str)| match at % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    Vec::from_iter(text.split('`').enumerate().map(escape)).join("`")
}

/// Formats an argument as a Markdown list item, with its name, help, values, default and environment variable.
fn item(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, "));
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let mut parts = vec![markdown(help.trim_end_matches('.'))];
    let values = arg.get_possible_values();
    let values = Vec::from_iter(
        values
            .iter()
            .filter(|value| !value.is_hide_set())
            .map(|value| value.get_name()),
    );
    if arg.get_action().takes_values() && !arg.is_hide_default_value_set() {
        let defaults = arg.get_default_values().iter();
        parts.extend(defaults.map(|value| format!("Default: {}", value.display())));
    }
    parts.extend((!values.is_empty()).then(|| format!("Values: {}", values.join(", "))));
    parts.extend(
        arg.get_env()
            .map(|name| format!("Environment: `{}`", name.display())),
    );
    format!("- `{}{arg}`: {}.\n", short.unwrap_or_default(), parts.join(". "))
}

/// Appends the documentation of `command` and its visible subcommands to `page`.
fn describe(command: &Tree, path: &str, page: &mut String) {
    let about = markdown(&command.get_about().unwrap().to_string());
    let is_noun = !path.contains(' ');
    let own = |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
    *page += &format!(
        "\n{} {path}\n\n{}.",
        if is_noun { "##" } else { "###" },
        about.trim_end_matches('.')
    );
    let aliases = Vec::from_iter(command.get_visible_aliases());
    if !aliases.is_empty() {
        *page += &format!(" Aliases: {}.", aliases.join(", "));
    }
    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.lines().next().unwrap().trim_start_matches("Usage: ");
        *page += &format!("\n\n`{usage}`");
    }
    let options: String = command.get_arguments().filter(own).map(item).collect();
    *page += &format!("\n{}{options}", if options.is_empty() { "" } else { "\n" });
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        describe(verb, &format!("{path} {}", verb.get_name()), page);
    }
}

#[test]
fn cli_reference_is_current() {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = format!("{INTRO}\n| Group | Commands |\n|---|---|\n");
    for (title, names) in groups() {
        let links = Vec::from_iter(names.iter().map(|name| format!("[{name}](#{name})")));
        page += &format!("| {title} | {} |\n", links.join(", "));
    }
    let global: String = root
        .get_arguments()
        .filter(|arg| arg.is_global_set())
        .map(item)
        .collect();
    page += &format!("\n## Global options\n\n{global}\n```text\n{EXIT_CODES}\n```\n");
    let names = Vec::from_iter(groups().into_iter().flat_map(|group| group.1));
    assert_eq!(
        names.len(),
        root.get_subcommands().count(),
        "a command is in no help group"
    );
    for name in names {
        describe(root.find_subcommand(&name).unwrap(), &name, &mut page);
    }
    let path = format!("../../{PAGE}");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(
        is_current,
        "{PAGE} is out of date: run this test with UPDATE_EXPECT=1"
    );
}
