//! Validates and normalises the value, hosts and header of a secret.
//!
//! Errors never echo the input, because people paste secret values into header and URL fields.

use std::collections::BTreeSet;
use std::net::IpAddr;

use palyra_proto::vault::v1::SetSecretRequest;
use palyra_state::limits;
use palyra_state::vault::{PLACEHOLDER, SecretScope, ServiceScope};

use crate::base::error::Error;
use crate::base::selector::name_of;

/// Headers that a secret may not set, besides `Proxy-*`: routing, framing and hop-by-hop headers.
const RESERVED: [&str; 10] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// The maximum length of a DNS label, in bytes.
const LABEL_MAX: usize = 63;

/// Validates a value, after trimming the byte order mark and whitespace that editors and `echo` add. A service's value
/// with several lines, such as a private key, keeps its whitespace.
pub(super) fn value(given: &str, is_for_service: bool) -> Result<&str, Error> {
    let whole = given.trim_start_matches('\u{feff}');
    let value = if is_for_service && whole.trim().contains('\n') {
        whole
    } else {
        whole.trim()
    };
    let cause = if value.is_empty() {
        "it is empty".to_owned()
    } else if value.len() > limits::SECRET_VALUE {
        format!("it has more than {} bytes", limits::SECRET_VALUE)
    } else if !is_for_service && !is_printable(value) {
        "it has several lines, or characters that an HTTP header cannot hold".to_owned()
    } else {
        return Ok(value);
    };
    let form = if is_for_service {
        "text"
    } else {
        "one line of ASCII"
    };
    Err(Error::invalid(
        "value",
        cause,
        format!("send the credential as {form}"),
    ))
}

pub(super) fn binding(request: &SetSecretRequest) -> Result<SecretScope, Error> {
    let hosts: Result<BTreeSet<_>, _> = request.hosts.iter().map(|given| host(given)).collect();
    let tools = BTreeSet::from_iter(request.tools.iter().map(|tool| tool.trim().to_owned()));
    let (header, template) = match request.header.as_str() {
        "" => ("", ""),
        given => header(given)?,
    };
    let service = |it: &palyra_proto::vault::v1::ServiceScope| {
        Ok::<_, Error>(ServiceScope {
            bundle: it.bundle.trim().to_ascii_lowercase(),
            credential: it.credential.trim().to_owned(),
            team: name_of(&it.team),
            labels: crate::base::labels::trimmed("labels", &it.labels)?,
        })
    };
    Ok(SecretScope {
        service: request.service.as_ref().map(service).transpose()?,
        hosts: Vec::from_iter(hosts?),
        header: header.to_owned(),
        template: template.to_owned(),
        tools: Vec::from_iter(tools),
        plain: request.plain,
    })
}

fn host(given: &str) -> Result<String, Error> {
    let given = given.trim();
    let bare = given.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(address) = bare.unwrap_or(given).parse::<IpAddr>() {
        return Ok(address.to_canonical().to_string());
    }
    let name = given.strip_suffix('.').unwrap_or(given).to_ascii_lowercase();
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=LABEL_MAX).contains(&label.len()) && label.bytes().all(is_plain)
    };
    // Reject a name whose last label is a number, such as 127.1, because resolvers treat it as an IP address.
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_number = last.starts_with("0x") || last.bytes().all(|byte| byte.is_ascii_digit());
    let cause = if name.starts_with(['*', '.']) {
        "a secret is not bound to wildcards or suffixes"
    } else if name.contains([':', '/']) {
        "a host has no scheme, port or path"
    } else if !name.is_ascii() {
        "an international name is written in its xn-- form"
    } else if is_number || name.len() > limits::SECRET_HOST || !name.split('.').all(is_label) {
        "one is neither a DNS name nor an IP address"
    } else {
        return Ok(name);
    };
    Err(Error::invalid(
        "hosts",
        cause,
        "name each host exactly, such as api.example.com",
    ))
}

fn header(given: &str) -> Result<(&str, &str), Error> {
    let (name, template) = given.split_once(':').unwrap_or((given, ""));
    let (name, template) = (name.trim(), template.trim());
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let lower = name.to_ascii_lowercase();
    let cause = if name.is_empty() || !name.bytes().all(is_token) || !is_printable(template) {
        "it is not an HTTP header"
    } else if RESERVED.contains(&lower.as_str()) || lower.starts_with("proxy-") {
        "this header controls the connection, and cannot hold a secret"
    } else if template.matches(PLACEHOLDER).count() != 1 {
        "it needs {} once, in the place of the value"
    } else {
        return Ok((name, template));
    };
    Err(Error::invalid(
        "header",
        cause,
        "write it as 'Authorization: Bearer {}' or 'X-Api-Key: {}'",
    ))
}

fn is_printable(text: &str) -> bool {
    text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
}
