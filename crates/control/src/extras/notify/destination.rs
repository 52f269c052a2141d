//! [`Destination`]: a receiver's URL and headers, which are sealed as one text.
//!
//! Invariants: a header stays with the URL that it was given for, so a credential never follows a new URL; no error
//! quotes a value.

use std::collections::BTreeMap;

use palyra_host::url::Parts;
use palyra_proto::notify::v1::CreateReceiverRequest;
use palyra_state::notify::{Format, URL_MAX};
use zeroize::Zeroizing;

use crate::base::error::Error;

/// The entry that holds PagerDuty's routing key. It goes into the body, and is not sent as a header.
pub(super) const ROUTING_KEY: &str = "routing_key";
/// The most bytes of all headers. With the URL, they must fit into one sealed value.
const HEADERS_MAX: usize = 4096;
/// The headers that the sender sets itself, besides those of Standard Webhooks.
const RESERVED: &str = "connection content-length content-type host proxy-authorization transfer-encoding \
    x-amz-content-sha256 x-amz-date x-amz-security-token";

/// Where messages go, and the credentials for that place.
#[derive(Default, PartialEq)]
pub(super) struct Destination {
    pub(super) url: Zeroizing<String>,
    /// The values by name, in lower case.
    pub(super) headers: BTreeMap<String, Zeroizing<String>>,
}

impl Destination {
    /// Parses the stored form: the URL, and then a line for each header.
    pub(super) fn parse(text: &str) -> Destination {
        let mut lines = text.split('\n');
        let url = lines.next().unwrap_or_default().to_owned().into();
        let headers = lines.filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned().into()));
        Destination {
            url,
            headers: headers.collect(),
        }
    }

    pub(super) fn to_text(&self) -> Zeroizing<String> {
        let mut text = self.url.clone();
        for (name, value) in &self.headers {
            text.extend(["\n", name, ": ", value]);
        }
        text
    }

    /// Reads a request. A user and password in its URL become Basic authentication. While the URL stays, so do the
    /// stored headers and routing key, unless the request has others or `none`.
    pub(super) fn of(
        request: &CreateReceiverRequest,
        stored: Option<&Destination>,
    ) -> Result<Destination, Error> {
        let (url, user) = split_user(clean_url(&request.url)?);
        let removes = request.headers.trim().eq_ignore_ascii_case("none");
        let mut headers = parse_headers(if removes { "" } else { &request.headers })?;
        let basic = user.map(|user| ("authorization", palyra_host::proxy::basic_authorization(user)));
        let key = Some(request.routing_key.trim()).filter(|key| !key.is_empty());
        for (name, value) in basic
            .into_iter()
            .chain(key.map(|key| (ROUTING_KEY, key.to_owned())))
        {
            add(&mut headers, name, &value)?;
        }
        let kept = stored.filter(|stored| url.is_empty() || *stored.url == url);
        let has_others = headers.keys().any(|name| name != ROUTING_KEY);
        for (name, value) in kept
            .iter()
            .filter(|_| !removes)
            .flat_map(|stored| &stored.headers)
        {
            if !has_others || name == ROUTING_KEY {
                headers.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        let url = kept.map_or_else(|| url.into(), |stored| stored.url.clone());
        if url.is_empty() {
            return Err(Error::invalid(
                "url",
                "it is missing",
                "give the URL that the messages are sent to",
            ));
        }
        let destination = Destination { url, headers };
        if destination.to_text().len() > destination.url.len() + HEADERS_MAX {
            return Err(invalid_headers(&format!(
                "together they have more than {HEADERS_MAX} bytes"
            )));
        }
        Ok(destination)
    }

    /// Refuses headers that cannot take effect with this format or a bucket, and a missing routing key.
    pub(super) fn check(&self, format: Format, is_bucket: bool) -> Result<(), Error> {
        match (
            format == Format::Pagerduty,
            self.headers.contains_key(ROUTING_KEY),
        ) {
            (true, false) => Err(Error::invalid(
                "routing_key",
                "it is missing",
                "give the service's integration key",
            )),
            (false, true) => Err(Error::invalid(
                "routing_key",
                "it needs the format pagerduty",
                "leave it out",
            )),
            _ if is_bucket && self.headers.keys().any(|name| !name.starts_with("x-amz-")) => Err(
                invalid_headers("a bucket takes only headers that start with x-amz-"),
            ),
            _ => Ok(()),
        }
    }

    /// The URL to post to. Without a version and `wait`, Discord gives its waiting times in milliseconds, and responds
    /// before it has saved the message.
    pub(super) fn url_for(&self, format: Format) -> Zeroizing<String> {
        let mut url = self.url.clone();
        if format == Format::Discord {
            for unversioned in ["/api/webhooks/", "/api/v6/webhooks/", "/api/v7/webhooks/"] {
                url = url.replacen(unversioned, "/api/v10/webhooks/", 1).into();
            }
            if !url.contains("wait=") {
                let separator = if url.contains('?') { "&" } else { "?" };
                url.extend([separator, "wait=true"]);
            }
        }
        url
    }
}

fn invalid_headers(cause: &str) -> Error {
    Error::invalid(
        "headers",
        cause,
        "write each on a line, as in Authorization: Bearer TOKEN",
    )
}

fn add(headers: &mut BTreeMap<String, Zeroizing<String>>, name: &str, value: &str) -> Result<(), Error> {
    if value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
        return Err(invalid_headers(&format!(
            "the value of {name} is empty, or is not printable ASCII"
        )));
    }
    match headers.insert(name.to_owned(), value.to_owned().into()) {
        Some(_) => Err(invalid_headers(&format!("{name} is given twice"))),
        None => Ok(()),
    }
}

fn parse_headers(text: &str) -> Result<BTreeMap<String, Zeroizing<String>>, Error> {
    let is_name = |name: &str| {
        (1..=63).contains(&name.len())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let mut headers = BTreeMap::new();
    for line in text
        .trim_start_matches('\u{feff}')
        .lines()
        .filter(|line| !line.trim().is_empty())
    {
        let header = line.split_once(':').filter(|(name, _)| is_name(name.trim()));
        let (name, value) =
            header.ok_or_else(|| invalid_headers("a line does not start with a name and a colon"))?;
        let name = name.trim().to_ascii_lowercase();
        if name.starts_with("webhook-") || RESERVED.split(' ').any(|reserved| reserved == name) {
            return Err(invalid_headers(&format!("the cluster sets {name} itself")));
        }
        add(&mut headers, &name, value.trim())?;
    }
    Ok(headers)
}

/// Removes what surrounds a pasted URL, and its fragment, which is never sent.
fn clean_url(typed: &str) -> Result<&str, Error> {
    let url = typed.trim_matches(|one: char| one.is_whitespace() || "\u{feff}\"'<>".contains(one));
    let cause = match url.len() {
        _ if url.contains(char::is_control) => "it has several lines".to_owned(),
        _ if has_split_password(url) => "write /, ? and # in a password as %2F, %3F and %23".to_owned(),
        length if length > URL_MAX => format!("it has {length} bytes; the limit is {URL_MAX}"),
        _ => return Ok(url.split_once('#').map_or(url, |(url, _)| url)),
    };
    Err(Error::invalid("url", cause, "give the URL alone"))
}

/// Whether a password seems to contain a character that ends the host, so that the user would be taken for the host.
fn has_split_password(url: &str) -> bool {
    let url = Parts::of(url);
    let path = url.tail();
    let port = url.server.split_once(':');
    let port = port.filter(|_| url.user.is_none() && !url.server.contains('['));
    path.contains('@') && port.is_some_and(|(_, port)| port.parse::<u16>().is_err() || path.starts_with('#'))
}

/// Returns the URL without its `USER:PASSWORD@`, and that part.
fn split_user(url: &str) -> (String, Option<&str>) {
    let parts = Parts::of(url);
    match parts.scheme.as_ref().zip(parts.user) {
        Some((scheme, user)) => (format!("{scheme}://{}{}", parts.server, parts.tail()), Some(user)),
        None => (url.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(url: &str, headers: &str, stored: Option<&str>) -> Result<String, String> {
        let request = CreateReceiverRequest {
            url: url.to_owned(),
            headers: headers.to_owned(),
            ..Default::default()
        };
        let destination = Destination::of(&request, stored.map(Destination::parse).as_ref())
            .map_err(|error| error.to_string())?;
        assert!(Destination::parse(&destination.to_text()) == destination);
        Ok(destination.to_text().to_string())
    }

    #[test]
    fn headers_stay_with_the_url_that_they_were_given_for() {
        let stored = "https://a/t@b\nauthorization: Basic YW5uOnBAc3M=\nx-team: a: b";
        let typed = read("https://ann:p%40ss@a/t@b", "\u{feff}X-Team : a: b\r\n\r\n", None);
        assert_eq!(typed.unwrap(), stored);
        assert_eq!(read("", "", Some(stored)).unwrap(), stored);
        assert_eq!(read("https://a/t@b", "", Some(stored)).unwrap(), stored);
        assert_eq!(read("", "None", Some(stored)).unwrap(), "https://a/t@b");
        assert_eq!(read("", "a: b", Some(stored)).unwrap(), "https://a/t@b\na: b");
        assert_eq!(
            read("https://other/", "", Some(stored)).unwrap(),
            "https://other/"
        );
    }

    #[test]
    fn mistake_in_a_header_is_refused_without_its_value() {
        let long = format!("a: {}", "s3cret".repeat(700));
        for headers in [
            "s3cret",
            "Bearer s3cret: x",
            "a: s3cret\rb",
            "Host: s3cret",
            "Authorization: s3cret",
            &long,
        ] {
            let refusal = read("https://ann:s3cret@a/", headers, None).unwrap_err();
            assert!(!refusal.contains("s3cret"), "{refusal}");
        }
        for url in ["https://a/\nb: c", "https://ann:ab/cd@a/", "https://ann:12#34@a/"] {
            assert!(read(url, "", None).is_err(), "{url}");
        }
    }
}
