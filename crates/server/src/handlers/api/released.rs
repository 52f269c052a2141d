//! The request headers with which a client asks for the responses of an earlier release.
//!
//! `Palyra-Fields` limits responses to the fields of release 0.2 or 0.3, whose OpenAPI documents forbid other fields.
//! Later documents allow them, so this list never grows. `Palyra-Failed-Results` hides the output of failed programs.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::HeaderMap;
use palyra_control::Error;
use palyra_json::FieldFilter;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _};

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

/// Whether a request has the header `Palyra-Failed-Results: omit`.
pub(super) fn omits_failed_results(headers: &HeaderMap) -> Result<bool, Error> {
    match text_of(headers, "palyra-failed-results").map(str::trim) {
        None => Ok(false),
        Some(value) if value.eq_ignore_ascii_case("omit") => Ok(true),
        Some(_) => Err(Error::invalid(
            "Palyra-Failed-Results",
            "it is unknown",
            "send omit, or leave it out",
        )),
    }
}

/// Removes the results of failed jobs and runs from the response of the call at the gRPC `path`.
pub(super) fn without_failed_results(path: &str, response: DynamicMessage) -> DynamicMessage {
    palyra_proto::failed_results::omit(path, &response.encode_to_vec())
        .and_then(|edited| DynamicMessage::decode(response.descriptor(), edited.as_slice()).ok())
        .unwrap_or(response)
}
