//! Ids as tables show them, on the command line: the end of one stands for the whole.
//!
//! Replicas know whole ids, their beginnings, and names. An end is looked up here, so that a cluster of any release
//! understands it. Invariants: a name and the beginning of an id win over an end; what is no end of anything goes to
//! the cluster as it was typed.

use std::ffi::OsString;
use std::time::Duration;

use clap::ArgMatches;
use palyra_client::Class;

use crate::args;
use crate::failure::{Failure, Result};
use crate::known::{self, Kind, Known};
use crate::output::table::ID_MIN;
use crate::session::Global;

/// How many ids are named when an end is that of several.
const NAMED: usize = 5;

/// An argument that may be the end of an id.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Typed {
    path: Vec<String>,
    argument: String,
    kind: Kind,
    text: String,
}

/// Whether a table could have shown this of an id: its characters, and no word of small letters, which is a name.
fn may_be_end(text: &str) -> bool {
    let letter = |byte: u8| byte.is_ascii_alphanumeric() && !b"ILOU".contains(&byte.to_ascii_uppercase());
    (ID_MIN..26).contains(&text.len())
        && text.bytes().all(letter)
        && text
            .bytes()
            .any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// The arguments of a line that may be ends of ids.
fn typed(matches: &ArgMatches) -> Vec<Typed> {
    let (mut matches, mut path) = (matches, Vec::new());
    while let Some((name, inner)) = matches.subcommand() {
        path.push(name.to_owned());
        matches = inner;
    }
    let names: Vec<&str> = path.iter().map(String::as_str).collect();
    let ids = matches.ids().filter_map(|id| {
        let kind = Kind::of(&names, id.as_str())?;
        let has_ids = !matches!(
            kind,
            Kind::Context
                | Kind::Operator
                | Kind::Schedule
                | Kind::Secret
                | Kind::Token
                | Kind::Replica
                | Kind::Capability
                | Kind::Tool
        );
        let ends = values(matches, id.as_str())
            .into_iter()
            .filter(|text| has_ids && may_be_end(text));
        let typed = ends.map(|text| Typed {
            path: path.clone(),
            argument: id.to_string(),
            kind,
            text,
        });
        Some(typed.collect::<Vec<_>>())
    });
    ids.flatten().collect()
}

fn values(matches: &ArgMatches, argument: &str) -> Vec<String> {
    let raw = matches.try_get_raw(argument).ok().flatten().into_iter().flatten();
    raw.filter_map(|value| value.to_str().map(str::to_owned))
        .collect()
}

/// The line with `whole` in the place of what was typed.
fn replaced(words: &[OsString], typed: &Typed, whole: &str) -> Option<Vec<OsString>> {
    (1..words.len()).find_map(|at| {
        let before = words[at].to_str()?.strip_suffix(&typed.text)?;
        if !before.is_empty() && !before.ends_with('=') {
            return None;
        }
        let mut next = words.to_vec();
        next[at] = format!("{before}{whole}").into();
        // The same letters may stand elsewhere, as in a reason.
        let matches = args::tree().try_get_matches_from(&next).ok()?;
        let inner = typed
            .path
            .iter()
            .try_fold(&matches, |matches, name| matches.subcommand_matches(name))?;
        values(inner, &typed.argument)
            .iter()
            .any(|value| value == whole)
            .then_some(next)
    })
}

/// The whole id that `text` is the end of; nothing when it is no end, or something else first.
pub(crate) fn whole(known: &[Known], text: &str) -> Result<Option<String>> {
    let upper = text.to_ascii_uppercase();
    if known
        .iter()
        .any(|one| one.name == text || one.id.starts_with(&upper))
    {
        return Ok(None);
    }
    let mut ids: Vec<&str> = known.iter().map(|one| one.id.as_str()).collect();
    ids.retain(|id| id.ends_with(&upper));
    ids.dedup();
    match ids.as_slice() {
        [] => Ok(None),
        [one] => Ok(Some((*one).to_owned())),
        several => {
            let shown = several[..several.len().min(NAMED)].join(", ");
            let message = format!("{text} is the end of {} ids: {shown}", several.len());
            Err(Failure::local(
                Class::Conflict,
                message,
                "type more of its end, or the whole",
            ))
        }
    }
}

/// The line with whole ids in the place of their ends; nothing when there are none in it.
pub(crate) async fn widened(
    global: &Global,
    words: &[OsString],
    matches: &ArgMatches,
) -> Result<Option<Vec<OsString>>> {
    let mut next = None;
    for typed in typed(matches) {
        let mut client = known::client(
            global.context.as_deref(),
            global.endpoint.as_deref(),
            global.cacert.as_deref(),
        )?;
        if let Some(timeout) = global.timeout {
            client = client.with_timeout(timeout.min(LOOK));
        }
        // Whoever cannot list may still be answered, and is told the rest by the command itself.
        let known = known::list(&client, typed.kind).await.unwrap_or_default();
        if let Some(whole) = whole(&known, &typed.text)? {
            next = replaced(next.as_deref().unwrap_or(words), &typed, &whole).or(next);
        }
    }
    Ok(next)
}

/// How long the look takes at most when the command itself may take long.
const LOOK: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> (Vec<OsString>, Vec<Typed>) {
        let words: Vec<OsString> = text.split(' ').map(OsString::from).collect();
        let matches = args::tree().try_get_matches_from(&words).unwrap();
        (words, typed(&matches))
    }

    #[test]
    fn only_what_may_be_an_end_is_looked_up() {
        for (text, may) in [
            ("9G5FAV", true),
            ("9g5fav", true),
            ("KTSVRR", true),
            ("server", false),
            ("web-1", false),
            ("9G5FA", false),
            ("9G5FAL", false),
            ("01ARZ3NDEKTSV4RRFFQ69G5FAV", false),
        ] {
            assert_eq!(may_be_end(text), may, "{text}");
        }
    }

    #[test]
    fn an_end_is_replaced_where_the_id_is_meant_and_nowhere_else() {
        let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
        for (before, after) in [
            ("palyra job describe 9G5FAV", "palyra job describe ID"),
            (
                "palyra pairing reject --reason 9G5FAV 9G5FAV",
                "palyra pairing reject --reason 9G5FAV ID",
            ),
            (
                "palyra -o json job ls --node=9G5FAV",
                "palyra -o json job ls --node=ID",
            ),
            (
                "palyra device revoke 9G5FAV --reason x",
                "palyra device revoke ID --reason x",
            ),
            ("palyra worker drain 9G5FAV --yes", "palyra worker drain ID --yes"),
        ] {
            let (words, typed) = line(before);
            assert_eq!(typed.len(), 1, "{before}");
            let next = replaced(&words, &typed[0], id).unwrap();
            let next: Vec<&str> = next.iter().map(|word| word.to_str().unwrap()).collect();
            assert_eq!(next.join(" "), after.replace("ID", id));
        }
        assert!(line("palyra node invoke web-1 9G5FAV").1.is_empty());
    }

    #[test]
    fn names_and_beginnings_win_and_two_ends_are_told() {
        let known: Vec<Known> = ["01ARZ3NDEKTSV4RRFFQ69G5FAV", "01ARZ3NDEKTSV4RRFFQ70G5FAV"]
            .map(|id| Known {
                id: id.to_owned(),
                name: "G5FAV7".to_owned(),
                about: String::new(),
            })
            .to_vec();
        let found = |text| whole(&known, text).map_err(|failure| failure.exit_code());
        assert_eq!(found("9g5fav"), Ok(Some(known[0].id.clone())));
        assert_eq!(found("G5FAV7"), Ok(None), "a name");
        assert_eq!(found("01ARZ3"), Ok(None), "a beginning");
        assert_eq!(found("ABCDEF"), Ok(None));
        assert_eq!(found("G5FAV"), Err(11));
    }
}
