//! Finds the paths that a program's entry mentions, from which the program may load code.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::Program;

const QUOTES: [char; 2] = ['"', '\''];

/// Replaces `$NAME` and `${NAME}` with the program's value. An unknown one is `*` within a word, and `.` at its start.
fn expand(text: &str, env: &[(&str, String)]) -> String {
    let mut parts = text.split('$');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, part| {
        let part = part.trim_start_matches('{');
        let rest = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let name = &part[..part.len() - rest.len()];
        let found = env.iter().find(|(known, _)| *known == name);
        let is_within = done.ends_with(|c: char| c.is_alphanumeric() || "/-_.".contains(c));
        let fallback = if is_within { "*" } else { "." };
        let value = found.map_or(fallback, |(_, value)| value.as_str());
        done + value + rest.trim_start_matches('}')
    })
}

/// Every part of `text` that a shell or an option parser could take as a path.
fn words(text: &str) -> Vec<String> {
    let is_operator = |c: char| "=,;|&<>()`@".contains(c) || cfg!(unix) && c == ':';
    // NUL stands for an escaped space.
    let unquoted = text.replace("\\ ", "\0").replace(QUOTES, "");
    let pieces = text
        .split(QUOTES)
        .flat_map(|piece| piece.split(is_operator).chain([piece]));
    let all = pieces.chain(unquoted.split(|c: char| c.is_whitespace() || is_operator(c)));
    // An option's value may be attached, as in `-Ilib` and `-xf/srv/a`.
    let with_values = all.chain([text]).flat_map(|word| {
        let option = word.strip_prefix('-').unwrap_or_default();
        let value = option.trim_start_matches(char::is_alphabetic);
        [word, value, option.get(1..).unwrap_or_default()]
    });
    let words = with_values.filter(|word| !word.is_empty());
    words.map(|word| word.replace('\0', " ")).collect()
}

/// The paths that a program's entry mentions: its file, working directory, arguments and environment.
pub fn mentions(program: &Program, dir: &Path) -> BTreeSet<PathBuf> {
    let names = (crate::sys::ENVIRONMENT.iter().copied()).chain(program.env.iter().map(String::as_str));
    let value = |name| Some((name, std::env::var_os(name)?.to_string_lossy().into_owned()));
    let env: Vec<_> = names.filter_map(value).collect();
    let path = |word: String| match word.strip_prefix("~/").zip(std::env::home_dir()) {
        Some((rest, home)) => home.join(rest),
        None => word.into(),
    };
    let arguments = program
        .args
        .iter()
        .flat_map(|arg| [words(arg), words(&expand(arg, &env))].concat());
    let arguments: BTreeSet<PathBuf> = arguments.map(path).collect();
    let mut all = BTreeSet::from([dir.to_owned(), dir.join(&program.path)]);
    all.extend(
        env.iter()
            .flat_map(|(_, value)| words(value))
            .map(|word| dir.join(word)),
    );
    // A relative path may also start at another argument, as in `cd /srv && sh exchange/run.sh`.
    let bases = arguments
        .iter()
        .map(|argument| dir.join(argument))
        .filter(|path| path.is_dir());
    for base in bases.chain([dir.to_owned()]) {
        all.extend(arguments.iter().map(|argument| base.join(argument)));
    }
    // In `/srv/bin python3`, the path ends at the space unless a file has that name.
    let cut = |path: PathBuf| match path
        .file_name()
        .and_then(|name| name.to_str()?.split_once(char::is_whitespace))
    {
        Some((name, _)) if !path.is_symlink() && !path.exists() => path.with_file_name(name),
        _ => path,
    };
    all.into_iter().map(cut).collect()
}
