//! Limits responses to the fields of release 0.2 or 0.3, for clients that were generated from its OpenAPI document.
//!
//! Those documents forbid other fields in a response. Later ones allow them, so this list never grows.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::HeaderMap;
use palyra_control::Error;
use palyra_json::FieldFilter;
use prost_reflect::FieldDescriptor;

use super::{openapi, text_of};

const HEADER: &str = "palyra-fields";

/// The field numbers of each message, by its name in the OpenAPI document.
type Fields = BTreeMap<&'static str, Vec<u32>>;

static OF_0_2: LazyLock<Fields> = LazyLock::new(|| fields_of(&["0.2"]));
static OF_0_3: LazyLock<Fields> = LazyLock::new(|| fields_of(&["0.2", "0.3"]));

fn fields_of(releases: &[&str]) -> Fields {
    let mut fields = Fields::new();
    for line in include_str!("released.txt").lines() {
        let mut words = line.split(' ');
        if words.next().is_some_and(|release| releases.contains(&release)) {
            let numbers = fields.entry(words.next().unwrap_or_default()).or_default();
            for (first, last) in words.map(|range| range.split_once('-').unwrap_or((range, range))) {
                numbers.extend(first.parse().unwrap_or(1)..=last.parse().unwrap_or(0));
            }
        }
    }
    fields
}

/// A message that the release lacks belongs to a newer route, and is shown whole.
fn has(fields: &Fields, field: &FieldDescriptor) -> bool {
    let known = fields.get(openapi::short(field.parent_message()).as_str());
    known.is_none_or(|numbers| numbers.contains(&field.number()))
}

/// The fields that a request asks for with the header `Palyra-Fields`; all of them without it.
pub(super) fn asked(headers: &HeaderMap) -> Result<FieldFilter, Error> {
    match text_of(headers, HEADER).map(str::trim) {
        None => Ok(|_| true),
        Some("0.2") => Ok(|field| has(&OF_0_2, field)),
        Some("0.3") => Ok(|field| has(&OF_0_3, field)),
        Some(_) => Err(Error::invalid(
            "Palyra-Fields",
            "it is unknown",
            "send 0.2 or 0.3, or leave it out",
        )),
    }
}
