//! Validates a provider's settings from an admin, and converts stored settings to wire messages and dialects.

use std::collections::BTreeSet;

use palyra_openai::{Dialect, LIMIT_FIELDS, front};
use palyra_proto::model::v1 as wire;
use palyra_state::models::{Provider, Settings};

use crate::base::error::Error;

/// Whether a text can be the value of a header.
pub(super) fn is_header_value(value: &str) -> bool {
    value.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Validates a header name. Errors never echo the input, because it may contain a key.
fn header_name(field: &'static str, typed: &str) -> Result<String, Error> {
    let name = typed.trim().to_lowercase();
    if front::is_forwardable(&name) {
        return Ok(name);
    }
    Err(Error::invalid(
        field,
        "the name is not valid, is set by Palyra, or is that of a credential",
        "store the key as a secret with its own --header, and add --secret, which can be repeated",
    ))
}

fn header(typed: &str) -> Result<String, Error> {
    let (name, value) = typed
        .split_once(':')
        .filter(|(_, value)| is_header_value(value) && !value.trim().is_empty())
        .ok_or_else(|| Error::invalid("header", "it has no value in ASCII", "write it as 'Name: value'"))?;
    Ok(format!("{}: {}", header_name("header", name)?, value.trim()))
}

fn omitted(typed: &str) -> Result<String, Error> {
    let field = typed.trim();
    if Dialect::can_omit(field) {
        return Ok(field.to_owned());
    }
    let next = match field {
        "stream" => "use --no-stream",
        _ => "name a field such as stream_options or messages.reasoning_content",
    };
    Err(Error::invalid(
        "omit",
        format!("{field:.64} is not a field that can be left out"),
        next,
    ))
}

fn each(typed: &[String], check: impl Fn(&str) -> Result<String, Error>) -> Result<Vec<String>, Error> {
    let all: Result<BTreeSet<_>, _> = typed.iter().map(|one| check(one)).collect();
    all.map(Vec::from_iter)
}

/// Validates provider settings. Returns `None` if all are defaults, so that the command works at older feature levels.
pub(super) fn checked(given: &wire::ProviderSettings, query: String) -> Result<Option<Settings>, Error> {
    let max_tokens_field = given.max_tokens_field.trim();
    if !max_tokens_field.is_empty() && !LIMIT_FIELDS.contains(&max_tokens_field) {
        let cause = format!("{max_tokens_field:.64} is not a field for the token limit");
        return Err(Error::invalid(
            "max_tokens_field",
            cause,
            "use max_tokens or max_completion_tokens",
        ));
    }
    let settings = Settings {
        no_stream: given.no_stream,
        omit: each(&given.omit, omitted)?,
        max_tokens_field: max_tokens_field.to_owned(),
        headers: each(&given.headers, header)?,
        pass_headers: each(&given.pass_headers, |name| header_name("pass_header", name))?,
        extra_secrets: each(&given.extra_secrets, |name| Ok(name.trim().to_owned()))?,
        query,
    };
    let names: BTreeSet<_> = settings
        .headers
        .iter()
        .map(|line| line.split(':').next())
        .collect();
    if names.len() < settings.headers.len() {
        return Err(Error::invalid(
            "header",
            "a name is given twice",
            "join its values with commas",
        ));
    }
    Ok(Some(settings).filter(|settings| *settings != Settings::default()))
}

pub(super) fn to_wire(settings: Settings) -> wire::ProviderSettings {
    wire::ProviderSettings {
        no_stream: settings.no_stream,
        omit: settings.omit,
        max_tokens_field: settings.max_tokens_field,
        headers: settings.headers,
        pass_headers: settings.pass_headers,
        extra_secrets: settings.extra_secrets,
    }
}

pub(super) fn dialect(provider: &Provider) -> Dialect {
    let settings = provider.settings.clone().unwrap_or_default();
    Dialect {
        no_stream: settings.no_stream,
        omit: settings.omit,
        max_tokens_field: settings.max_tokens_field,
    }
}
