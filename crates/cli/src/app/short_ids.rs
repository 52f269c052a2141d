//! Expands the id suffixes that tables show into full ids before a command runs.
//!
//! Replicas accept full ids, id prefixes and names. Suffixes are resolved here, so they work with a cluster of any
//! release. A name or a prefix takes precedence over a suffix. Text that matches no suffix is sent as typed.

use std::ffi::OsString;
use std::time::Duration;

use clap::ArgMatches;
use palyra_client::Class;

use crate::app::args;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::lookup::{self, Kind, Resource};
use crate::shared::output::table::ID_MIN;

/// The maximum number of ids listed in the error for an ambiguous suffix.
const NAMED: usize = 5;

/// An argument that may be an id suffix.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Typed {
    path: Vec<String>,
    argument: String,
    kind: Kind,
    text: String,
}

/// Whether `text` looks like a ULID suffix. A word of only lowercase letters counts as a name.
fn may_be_end(text: &str) -> bool {
    let letter = |byte: u8| byte.is_ascii_alphanumeric() && !b"ILOU".contains(&byte.to_ascii_uppercase());
    (ID_MIN..26).contains(&text.len())
        && text.bytes().all(letter)
        && text
            .bytes()
            .any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// The arguments of a command line that may be id suffixes.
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
                | Kind::Deployment
                | Kind::Operator
                | Kind::Receiver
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

/// The command line with the typed suffix replaced by the full id `whole`.
fn replaced(words: &[OsString], typed: &Typed, whole: &str) -> Option<Vec<OsString>> {
    (1..words.len()).find_map(|at| {
        let before = words[at].to_str()?.strip_suffix(&typed.text)?;
        if !before.is_empty() && !before.ends_with('=') {
            return None;
        }
        let mut next = words.to_vec();
        next[at] = format!("{before}{whole}").into();
        // The same text may appear in another argument, such as a reason, so check which argument changed.
        let matches = args::parse(&next).ok()?;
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

/// The full id that ends with `text`. `None` if there is none, or if `text` is a name or an id prefix.
pub(crate) fn whole(known: &[Resource], text: &str) -> Result<Option<String>> {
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
            let message = format!(
                "{text} is ambiguous: it is the suffix of {} ids: {shown}",
                several.len()
            );
            Err(Failure::local(
                Class::Conflict,
                message,
                "type a longer suffix, or the full id",
            ))
        }
    }
}

/// The command line with id suffixes expanded, or `None` if nothing was expanded.
pub(crate) async fn expand(
    global: &Global,
    words: &[OsString],
    matches: &ArgMatches,
) -> Result<Option<Vec<OsString>>> {
    let mut next = None;
    for typed in typed(matches) {
        let mut client = lookup::client(
            global.context.as_deref(),
            global.endpoint.as_deref(),
            global.cacert.as_deref(),
        )?;
        if let Some(timeout) = global.timeout {
            client = client.with_timeout(timeout.min(LOOKUP_TIMEOUT));
        }
        // Ignore errors: the caller may lack permission to list, and the command reports its own errors.
        let known = lookup::list(&client, typed.kind).await.unwrap_or_default();
        if let Some(whole) = whole(&known, &typed.text)? {
            next = replaced(next.as_deref().unwrap_or(words), &typed, &whole).or(next);
        }
    }
    Ok(next)
}

/// The maximum timeout for looking up an id, even if `--timeout` is longer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> (Vec<OsString>, Vec<Typed>) {
        let words: Vec<OsString> = text.split(' ').map(OsString::from).collect();
        let matches = args::tree().try_get_matches_from(&words).unwrap();
        (words, typed(&matches))
    }

    #[test]
    fn argument_is_looked_up_only_if_it_looks_like_an_id_suffix() {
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
    fn id_suffix_is_expanded_only_in_arguments_that_take_an_id() {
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
    fn id_suffix_is_expanded_only_if_unique_and_not_a_name_or_prefix() {
        let known: Vec<Resource> = ["01ARZ3NDEKTSV4RRFFQ69G5FAV", "01ARZ3NDEKTSV4RRFFQ70G5FAV"]
            .map(|id| Resource {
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
