//! [`Url`]: an `http` or `https` URL in the one spelling that is shown, checked and sent.
//!
//! Invariants: the text is printable ASCII without spaces, quotes or backslashes, and has no user or password. The host
//! is read by the same code as in the egress proxy.

use std::fmt::{self, Write as _};

use palyra_types::allowlist::{Target, split_url};

/// The maximum length of a URL in bytes. A consent prompt shows 4 KiB, and a run's result must hold eleven URLs.
const URL_MAX: usize = 4000;

/// A validated `http` or `https` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    pub(crate) origin: Target,
    path: String,
    /// The query with its `?`, or empty.
    query: String,
    /// The fragment with its `#`, or empty.
    fragment: String,
}

impl Url {
    /// Reads an absolute URL as people paste it: in any letter case, with spaces or international characters.
    ///
    /// Errors: the cause, without the URL, which may contain a password.
    pub fn parse(text: &str) -> Result<Url, String> {
        let text = text.trim();
        if !scheme(text).is_some_and(|name| ["http", "https"].contains(&name.to_ascii_lowercase().as_str())) {
            return Err("a URL must begin with http:// or https://".to_owned());
        }
        let (scheme, host, port) = split_url(text).map_err(|denial| denial.message)?;
        let host = if host.is_ascii() {
            host.into()
        } else {
            idna::domain_to_ascii_cow(host.as_bytes(), idna::AsciiDenyList::URL)
                .map_err(|_| "the host is not a valid international domain name")?
        };
        let origin = Target::new(scheme, &host, port).map_err(|denial| denial.message)?;
        let parts = palyra_host::url::Parts::of(text);
        let url = Url {
            origin,
            path: without_dot_segments(&encode(parts.path)),
            query: encode(parts.query),
            fragment: encode(parts.fragment),
        };
        if url.to_string().len() > URL_MAX {
            return Err(format!("a URL has at most {URL_MAX} bytes"));
        }
        Ok(url)
    }

    /// Resolves a link or a redirect against this URL (RFC 3986, 5.2).
    pub(crate) fn join(&self, reference: &str) -> Result<Url, String> {
        let (reference, origin, path) = (reference.trim(), self.site(), &self.path);
        Url::parse(&match reference.as_bytes() {
            _ if scheme(reference).is_some() => reference.to_owned(),
            [b'/', b'/', ..] => format!("{}:{reference}", self.origin.scheme),
            [b'/', ..] => format!("{origin}{reference}"),
            [b'?', ..] => format!("{origin}{path}{reference}"),
            [] | [b'#', ..] => format!("{origin}{path}{}{reference}", self.query),
            _ => {
                let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
                format!("{origin}{directory}/{reference}")
            }
        })
    }

    /// The host, and the port unless it is the scheme's default.
    pub(crate) fn authority(&self) -> String {
        let Target { scheme, host, port } = &self.origin;
        match (scheme.as_str(), port) {
            ("http", 80) | ("https", 443) => host.to_string(),
            _ => format!("{host}:{port}"),
        }
    }

    /// The scheme and the authority.
    pub(crate) fn site(&self) -> String {
        format!("{}://{}", self.origin.scheme, self.authority())
    }

    /// The URL as a request names it, without the fragment.
    pub(crate) fn resource(&self) -> String {
        format!("{}{}{}", self.site(), self.path, self.query)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.resource(), self.fragment)
    }
}

fn scheme(text: &str) -> Option<&str> {
    let (name, _) = text.split_once(':')?;
    let legal = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    (name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(legal)).then_some(name)
}

/// Percent-encodes the bytes that a URL may not contain. Existing escapes stay as they are.
pub(crate) fn encode(text: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let mut encoded = String::new();
    for byte in text.as_ref() {
        if byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(byte) {
            encoded.push(char::from(*byte));
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

fn without_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns `count` texts made of random `pieces`. The seed is fixed.
    pub(in crate::builtin) fn random_texts(pieces: &[&str], count: usize) -> Vec<String> {
        let mut state = 0x9E37_79B9_7F4A_7C15_u64;
        let mut below = move |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % limit
        };
        let text = |_| (0..below(24)).map(|_| pieces[below(pieces.len())]).collect();
        (0..count).map(text).collect()
    }

    #[test]
    fn url_is_normalised_as_people_type_it() {
        for (typed, sent) in [
            (" HTTPS://Shop.Test:443\r\n", "https://shop.test/"),
            ("http://a.test:8080?q=a b#top", "http://a.test:8080/?q=a%20b#top"),
            (
                "https://bücher.test/Köln/%20",
                "https://xn--bcher-kva.test/K%C3%B6ln/%20",
            ),
            ("http://[2001:DB8::1]/a/../b/.", "http://[2001:db8::1]/b/"),
        ] {
            assert_eq!(Url::parse(typed).unwrap().to_string(), sent);
        }
    }

    #[test]
    fn url_with_other_scheme_userinfo_or_control_character_is_refused() {
        let long = format!("https://a.test/{}", "ü".repeat(1000));
        for (typed, cause) in [
            ("a.test/page", "must begin"),
            ("file:///etc/passwd", "must begin"),
            ("--new-window=https://a.test", "must begin"),
            ("https:a.test", "begins with"),
            ("https://bank.test@other.test/", "user or password"),
            ("https://bank.test\\@other.test/", "user or password"),
            ("https://bank.test\\.other.test/", "only letters"),
            ("https://bank.test＠other.test/", "international"),
            ("https://a.test/\u{1b}[2J", "control character"),
            ("https://-a.test/", "hyphen"),
            ("https:///path", "missing"),
            (&long, "at most 4000"),
        ] {
            let why = Url::parse(typed).unwrap_err();
            assert!(why.contains(cause), "{typed}: {why}");
        }
    }

    #[test]
    fn relative_reference_is_resolved_against_the_base() {
        let base = Url::parse("https://a.test/b/c/d?q#f").unwrap();
        for (reference, whole) in [
            ("g", "https://a.test/b/c/g"),
            ("../../../g?x=/../y", "https://a.test/g?x=/../y"),
            ("/g?next=http://b.test", "https://a.test/g?next=http://b.test"),
            ("?y", "https://a.test/b/c/d?y"),
            ("", "https://a.test/b/c/d?q"),
            ("//b.test", "https://b.test/"),
            ("HTTP://b.test/", "http://b.test/"),
        ] {
            assert_eq!(base.join(reference).unwrap().to_string(), whole);
        }
        assert!(base.join("javascript:go()").is_err());
    }

    #[test]
    fn accepted_url_is_stable_and_the_proxy_reads_the_same_origin() {
        let pieces: Vec<&str> = "http://,a.test,/,/,..,.,?,#,@,:,80,\\, ,ü,%,[,],\",\u{202e}"
            .split(',')
            .collect();
        let base = Url::parse("https://base.test/a/b").unwrap();
        let texts = random_texts(&pieces, 2000);
        let urls: Vec<Url> = texts.iter().filter_map(|text| base.join(text).ok()).collect();
        assert!(urls.len() > 1000);
        for url in urls {
            let text = url.to_string();
            assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "{text}");
            assert_eq!(Target::from_url(&text).unwrap(), url.origin);
            assert!(url.resource().parse::<hyper::Uri>().is_ok(), "{text}");
            assert_eq!(Url::parse(&text).unwrap(), url);
        }
    }
}
