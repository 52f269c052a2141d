//! What the product tells people to type: each command in a text of any crate is one that this program takes.

use std::path::Path;

use clap::Command as Tree;
use clap::error::ErrorKind;

use super::tests::words;

/// What may stand where a text has a value: most are ids, some numbers, some other options, some nothing.
const VALUES: [&str; 8] = [
    "01ARZ3NDEKTSV4RRFFQ69G5FAV",
    "7",
    "admin",
    "--yes",
    "--allow",
    "--tool=lint",
    "once",
    "",
];

/// A text in the sources, and the line that it begins in.
struct Text {
    line: usize,
    text: String,
}

/// The string literals of a file, but for those of its tests.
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
            // A quote as a character.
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
                // A byte string is part of a format, and no hint.
                found.extend((before != 'b').then_some(Text { line: begun, text }));
            }
            _ => {}
        }
        before = c;
    }
    found
}

/// The commands in a text, each up to what ends it there.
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
        // Three dots stand for a value.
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

/// The command with a value in each of its gaps, in all ways.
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

/// Whether it is taken as it stands. What follows in small letters may be the rest of a sentence.
fn is_taken(command: &str, tree: &Tree) -> bool {
    let mut words = words(command);
    loop {
        match tree.clone().try_get_matches_from(&words) {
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
fn each_hint_is_a_command_that_runs() {
    let tree = super::tree();
    let (mut count, mut problems) = (0, Vec::new());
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
                        if !filled(&command).iter().any(|command| is_taken(command, &tree)) {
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
fn a_hint_that_lacks_something_is_found() {
    let tree = super::tree();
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
        .map(|command| filled(command).iter().any(|command| is_taken(command, &tree)))
        .collect();
    assert_eq!(taken, [true, false], "a rejection takes a reason");
    assert!(is_taken("palyra cluster status shows them", &tree));
    assert!(!is_taken("palyra node status --of x", &tree));
    let source = "let a = \"x \\\"y\\\" \\\n   z\"; // \"no\"\nlet b = '\"'; let c = \"two\";";
    let texts: Vec<String> = literals(source).into_iter().map(|one| one.text).collect();
    assert_eq!(texts, ["x \"y\" z", "two"]);
}
