//! Checks that every `palyra` command quoted in a string literal of any crate parses.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Command as Tree;
use clap::error::ErrorKind;

use super::tests::words;
use crate::shared::hint::{COLUMNS, agent_data_dir, with_data_dir};

/// Sample values to try in place of a format placeholder: an id, a number, a label, a word, an option or nothing.
const VALUES: [&str; 10] = [
    "01ARZ3NDEKTSV4RRFFQ69G5FAV",
    "7",
    "site=oslo",
    "admin",
    "failed",
    "--yes",
    "--allow",
    "--tool=lint",
    "once",
    "",
];

/// A string literal and the line on which it starts.
struct Text {
    line: usize,
    text: String,
}

/// The string literals of a source file, excluding its test module.
fn literals(source: &str) -> Vec<Text> {
    let source = source
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let mut found = Vec::new();
    let mut chars = source.chars().peekable();
    let (mut line, mut before) = (1, ' ');
    while let Some(c) = chars.next() {
        match c {
            '\n' => line += 1,
            '/' if chars.peek() == Some(&'/') => {
                while chars.peek().is_some_and(|c| *c != '\n') {
                    chars.next();
                }
            }
            // The character literal `'"'` does not start a string.
            '"' if before == '\'' => {}
            '"' => {
                let begun = line;
                let mut text = String::new();
                while let Some(c) = chars.next().filter(|c| *c != '"') {
                    line += usize::from(c == '\n');
                    match c {
                        '\\' => match chars.next() {
                            Some('n') => text.push('\n'),
                            Some('0') => text.push('\0'),
                            Some('\n') => {
                                line += 1;
                                while chars.peek().is_some_and(|c| c.is_whitespace()) {
                                    line += usize::from(chars.next() == Some('\n'));
                                }
                            }
                            Some(other) => text.push(other),
                            None => {}
                        },
                        c => text.push(c),
                    }
                }
                // Skip byte strings, because they hold binary data and not messages for users.
                found.extend((before != 'b').then_some(Text { line: begun, text }));
            }
            _ => {}
        }
        before = c;
    }
    found
}

/// Extracts the `palyra` commands from a text. Each extends to the next delimiter.
fn commands(text: &str, tree: &Tree) -> Vec<String> {
    let begins = text.match_indices("palyra ").filter(|(at, _)| {
        let before = text[..*at].chars().next_back();
        before.is_none_or(|c| matches!(c, '`' | '(') || c.is_whitespace())
    });
    let found = begins.map(|(at, _)| {
        let rest = &text[at..];
        let ends = ["\n", "`", ";", ", ", ": ", " (", ")", " >", " < ", " | ", "  "];
        let end = ends.iter().filter_map(|end| rest.find(end)).min();
        let command = &rest[..end.unwrap_or(rest.len())];
        // Strip a full stop, but keep `...`, which is a placeholder.
        let sentence = command.strip_suffix('.').filter(|rest| !rest.ends_with('.'));
        sentence.unwrap_or(command).replace(['<', '>'], "")
    });
    let of_ours = |command: &String| {
        let noun = command.split(' ').nth(1).unwrap_or_default();
        let is_label = command.contains(" v1") || command.contains('\0') || command.contains(" data folder");
        tree.find_subcommand(noun).is_some() && !is_label
    };
    found.filter(of_ours).collect()
}

/// Every way to fill the command's placeholders with [`VALUES`].
fn filled(command: &str) -> Vec<String> {
    let Some((before, rest)) = command.split_once('{') else {
        return vec![command.to_owned()];
    };
    let rest = rest.split_once('}').map_or("", |(_, rest)| rest);
    let ends = filled(rest);
    let all = VALUES
        .iter()
        .flat_map(|value| ends.iter().map(move |end| format!("{before}{value}{end}")));
    all.collect()
}

/// Whether the command parses. Trailing lowercase words may be dropped, because they can be prose. `N` and
/// `VERSION` stand for numbers. The tree is reused, because building it takes far longer than parsing a command.
fn is_taken(command: &str, tree: &mut Tree) -> bool {
    let number = |word: String| match word.as_str() {
        "N" | "VERSION" => "7".to_owned(),
        _ => word,
    };
    let mut words: Vec<String> = words(command).into_iter().map(number).collect();
    loop {
        match tree.try_get_matches_from_mut(&words) {
            Err(error) if error.kind() != ErrorKind::DisplayHelp => {}
            _ => return true,
        }
        let is_prose = |word: &String| word.chars().all(|c| c.is_ascii_lowercase());
        if words.len() < 3 || !words.pop().is_some_and(|word| is_prose(&word)) {
            return false;
        }
    }
}

#[test]
fn every_command_suggested_in_a_message_is_valid() {
    // Parsing adds the subcommand `help`, so hints are recognised with a tree that has parsed nothing.
    let (tree, mut parser) = (super::tree(), super::tree());
    let (mut count, mut problems, mut checked) = (0, Vec::new(), BTreeMap::new());
    let mut folders = vec![Path::new("..").to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() && !matches!(name.as_str(), "tests" | "benches") {
                folders.push(path);
            } else if name.ends_with(".rs") && !name.ends_with("tests.rs") && name != "hints.rs" {
                let source = std::fs::read_to_string(&path).unwrap();
                for Text { line, text } in literals(&source) {
                    for command in commands(&text, &tree) {
                        count += 1;
                        let parses = || {
                            filled(&command)
                                .iter()
                                .any(|command| is_taken(command, &mut parser))
                        };
                        if !*checked.entry(command.clone()).or_insert_with(parses) {
                            problems.push(format!("{}:{line}: {command}", path.display()));
                        }
                    }
                }
            }
        }
    }
    assert!(problems.is_empty(), "not taken:\n{}", problems.join("\n"));
    assert!(count > 200, "{count}");
}

#[test]
fn check_of_suggested_commands_detects_a_missing_argument() {
    let mut tree = super::tree();
    let found = commands(
        "approve it (`palyra pairing approve {0} {how}`), or: palyra pairing reject {0}, and wait",
        &tree,
    );
    assert_eq!(
        found,
        ["palyra pairing approve {0} {how}", "palyra pairing reject {0}"]
    );
    let taken: Vec<bool> = found
        .iter()
        .map(|command| filled(command).iter().any(|command| is_taken(command, &mut tree)))
        .collect();
    assert_eq!(taken, [true, false], "a rejection takes a reason");
    assert!(is_taken("palyra cluster status shows them", &mut tree));
    assert!(!is_taken("palyra node status --of x", &mut tree));
    let source = "let a = \"x \\\"y\\\" \\\n   z\"; // \"no\"\nlet b = '\"'; let c = \"two\";";
    let texts: Vec<String> = literals(source).into_iter().map(|one| one.text).collect();
    assert_eq!(texts, ["x \"y\" z", "two"]);
}

#[test]
fn suggested_agent_commands_include_the_users_data_dir_option() {
    let hint = |words: &[&str]| {
        let matches = super::tree().get_matches_from([&["palyra"], words].concat());
        with_data_dir("`palyra node stop`, palyra node ls", agent_data_dir(&matches))
    };
    assert_eq!(
        hint(&["node", "start", "--data-dir", "my node"]),
        "`palyra node stop --data-dir 'my node'`, palyra node ls"
    );
    for other in [&["node", "ls"][..], &["cluster", "init", "--data-dir", "r1"]] {
        assert_eq!(hint(other), "`palyra node stop`, palyra node ls");
    }
}

#[test]
fn help_examples_stay_valid_when_wrapped_at_80_columns() {
    let help = |noun, verb| {
        let shown = super::tree()
            .term_width(COLUMNS)
            .try_get_matches_from(["palyra", noun, verb, "--help"]);
        shown.unwrap_err().to_string()
    };
    assert!(help("cluster", "init").contains("0.0.0.0 \\\n    --advertise-host"));
    let check = help("node", "check");
    let file = &check[check.find("[[capability]]").unwrap()..check.find("Programs get").unwrap()];
    toml::from_str::<toml::Table>(file).unwrap();
}
