//! Style rules that the compiler does not check: a module doc in every file, file and line lengths, no leftover
//! markers, working links in the documentation, and a page for every error code.
#![allow(clippy::unwrap_used)]

mod determinism;
mod layers;
mod links;
mod modules;
mod results;
mod rights;

use std::collections::BTreeSet;
use std::path::PathBuf;

/// The most lines in a source file, including tests and generated code.
const FILE_LINES_MAX: usize = 600;
/// The most characters in a source line. Code is formatted to 110, and comments may be slightly longer.
const LINE_CHARS_MAX: usize = 120;

fn root() -> PathBuf {
    std::env::current_dir()
        .unwrap()
        .ancestors()
        .nth(2)
        .unwrap()
        .to_path_buf()
}

/// Returns the path and text of every file with one of the suffixes, outside the build and run directories.
fn files(endings: &[&str]) -> Vec<(PathBuf, String)> {
    let root = root();
    walkdir::WalkDir::new(&root)
        .into_iter()
        .filter_entry(|entry| {
            let name = entry.file_name().to_string_lossy();
            name != "target" && name != ".git" && name != ".run" && name != ".lab"
        })
        .filter_map(Result::ok)
        .filter(|entry| entry.file_type().is_file())
        .filter(|entry| {
            endings
                .iter()
                .any(|e| entry.path().to_string_lossy().ends_with(e))
        })
        .map(|entry| {
            let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
            (entry.path().strip_prefix(&root).unwrap().to_path_buf(), text)
        })
        .collect()
}

fn report(problems: Vec<String>) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

#[test]
fn every_source_file_has_module_doc() {
    let problems = files(&[".rs"])
        .into_iter()
        .filter(|(_, text)| !text.lines().take(3).any(|line| line.starts_with("//!")))
        .map(|(path, _)| format!("{}: no module doc at the top", path.display()))
        .collect();
    report(problems);
}

#[test]
fn files_and_lines_stay_within_length_limits() {
    let mut problems = Vec::new();
    for (path, text) in files(&[".rs"]) {
        let lines = text.lines().count();
        if lines > FILE_LINES_MAX {
            problems.push(format!(
                "{}: {lines} lines, at most {FILE_LINES_MAX}",
                path.display()
            ));
        }
        for (number, line) in text.lines().enumerate() {
            if line.chars().count() > LINE_CHARS_MAX && !line.contains("://") {
                problems.push(format!(
                    "{}:{}: over {LINE_CHARS_MAX} characters",
                    path.display(),
                    number + 1
                ));
            }
        }
    }
    report(problems);
}

#[test]
fn sources_contain_no_leftover_markers() {
    // Each marker is split in two, so that this file does not match.
    let leftovers = [
        ["TO", "DO"],
        ["FIX", "ME"],
        ["todo", "!("],
        ["unimple", "mented!("],
        ["dbg", "!("],
        // An ignored test must give a reason that says what runs it instead.
        ["#[ign", "ore]"],
    ];
    let mut problems = Vec::new();
    for (path, text) in files(&[".rs", ".proto", ".toml", ".sh"]) {
        for (number, line) in text.lines().enumerate() {
            for halves in &leftovers {
                if line.contains(&halves.concat()) {
                    problems.push(format!("{}:{}: {}", path.display(), number + 1, halves.concat()));
                }
            }
        }
    }
    report(problems);
}

/// The standard test harness captures `println!`, so `tests/run` would not count such a skip.
#[test]
fn skip_messages_bypass_output_capture() {
    let captured = ["println!(", "\"skipped"].concat();
    let problems = files(&[".rs"])
        .into_iter()
        .filter(|(_, text)| text.contains("test]") && text.contains(&captured))
        .map(|(path, _)| format!("{}: write the skip to std::io::stdout()", path.display()))
        .collect();
    report(problems);
}

/// `cargo test -p` selects other features than the workspace does, and so compiles every library again.
#[test]
fn docs_never_suggest_testing_single_package() {
    let command = ["cargo test", " -p palyra"].concat();
    let problems = files(&[".md", ".rs"])
        .into_iter()
        .filter(|(_, text)| text.contains(&command))
        .map(|(path, _)| format!("{}: use `cargo test --workspace`", path.display()))
        .collect();
    report(problems);
}

/// Returns the error codes (`E` or `N` and four digits) that appear as string literals in the text.
fn codes(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let starts = text.match_indices("\"E").chain(text.match_indices("\"N"));
    for (at, _) in starts {
        let code: String = text[at + 1..].chars().take(5).collect();
        let closed = text[at + 1..].chars().nth(5) == Some('"');
        if closed && code.len() == 5 && code[1..].chars().all(|c| c.is_ascii_digit()) {
            found.insert(code);
        }
    }
    found
}

/// Returns the codes in the state machine's tables of refusals, whose rows begin like `904 NotAllowed Denied:`.
fn refusal_codes(text: &str) -> Vec<String> {
    let rows = text.lines().filter_map(|line| {
        let [number, _name, class] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let number: u16 = number.parse().ok()?;
        class.ends_with(':').then(|| format!("E{number:04}"))
    });
    rows.collect()
}

#[test]
fn error_codes_and_error_pages_match() {
    let used: BTreeSet<String> = files(&[".rs"])
        .into_iter()
        .filter(|(path, _)| path.starts_with("crates") && path.components().any(|c| c.as_os_str() == "src"))
        .flat_map(|(_, text)| codes(&text).into_iter().chain(refusal_codes(&text)))
        .collect();
    let pages: BTreeSet<String> = std::fs::read_dir(root().join("docs/errors"))
        .unwrap()
        .filter_map(|entry| {
            entry
                .ok()?
                .file_name()
                .to_string_lossy()
                .strip_suffix(".md")
                .map(String::from)
        })
        .filter(|name| name.starts_with(['E', 'N']))
        .collect();
    let mut problems: Vec<String> = used
        .difference(&pages)
        .map(|c| format!("docs/errors/{c}.md is missing"))
        .collect();
    let unused = pages.difference(&used);
    problems.extend(unused.map(|c| format!("docs/errors/{c}.md: nothing answers with this code")));
    report(problems);
}

/// A crate that includes a page is compiled again after each change to that page. Only `palyra explain` needs that.
#[test]
fn sources_include_no_documentation_except_error_pages() {
    let includes = |line: &str| line.contains(&["include_", "str!("].concat()) && line.contains(".md\"");
    let problems = files(&[".rs"])
        .into_iter()
        .filter(|(_, text)| {
            text.lines()
                .any(|line| includes(line) && !line.contains("docs/errors/"))
        })
        .map(|(path, _)| format!("{}: read the page when the test runs", path.display()))
        .collect();
    report(problems);
}

#[test]
fn decision_index_lists_every_record() {
    let index = std::fs::read_to_string(root().join("docs/design/decisions/README.md")).unwrap();
    let problems = std::fs::read_dir(root().join("docs/design/decisions"))
        .unwrap()
        .filter_map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned()))
        .filter(|name| name.ends_with(".md") && name != "README.md" && !index.contains(name.as_str()))
        .map(|name| format!("docs/design/decisions/README.md does not list {name}"))
        .collect();
    report(problems);
}

#[test]
fn bincode_stays_in_one_file() {
    let users: Vec<String> = files(&[".rs"])
        .into_iter()
        .filter(|(_, text)| text.contains(&["bincode", "::"].concat()))
        .map(|(path, _)| path.display().to_string())
        .collect();
    assert!(
        users.len() <= 1,
        "bincode is for one disposable cache only, and stands in {users:?}"
    );
}
