//! `palyra explain`: prints the page of an error code. The pages are part of the program, so this needs no cluster.

use palyra_client::Class;
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;

/// Each code with its page, in Markdown.
const PAGES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/error_pages.rs"));

#[derive(Serialize)]
struct Page {
    code: &'static str,
    text: &'static str,
}

/// Prints the page of the code in `given`.
pub(crate) fn explain(global: &Global, given: &str) -> Result {
    let Some(wanted) = code_in(given) else {
        return Err(Failure::usage(
            format!("{given:?} is not an error code"),
            "give the letter and the four digits from the message: palyra explain E0304",
        ));
    };
    let Some(&(code, text)) = PAGES.iter().find(|(code, _)| *code == wanted) else {
        return Err(Failure::local(
            Class::NotFound,
            format!("this release has no error code {wanted}"),
            "check the code; if a newer replica reported it, use the palyra of that release: palyra version",
        ));
    };
    global.out().plain(&Page { code, text }, text)
}

/// Finds the code in what people copy from a message: `E0304`, `e304`, `error[E0304]:` or `docs/errors/E0304.md`.
fn code_in(text: &str) -> Option<String> {
    let text = text.to_ascii_uppercase();
    text.split(|c: char| !c.is_ascii_alphanumeric()).find_map(|word| {
        let (letter, digits) = word.split_at(usize::from(word.starts_with(['E', 'N'])));
        let number: u16 = digits.parse().ok().filter(|_| (3..=4).contains(&digits.len()))?;
        Some(format!(
            "{}{number:04}",
            if letter.is_empty() { "E" } else { letter }
        ))
    })
}
