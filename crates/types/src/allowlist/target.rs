//! The destination of a request ([`Target`]), parsed strictly.
//!
//! Invariants: a spelling that parsers disagree on is rejected, not interpreted; an error message never quotes rejected
//! text, because it may contain a password and goes into the journal.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use super::Denial;

/// The maximum lengths of a DNS name and of a label (RFC 1035, 2.3.4).
const NAME_MAX: usize = 253;
const LABEL_MAX: usize = 63;
/// The maximum length of a scheme, because a denied scheme is quoted in the journal.
const SCHEME_MAX: usize = 32;

/// A DNS name in lower case without the final dot, or an IP address in its shortest form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host {
    text: String,
    address: Option<IpAddr>,
}

impl Host {
    /// Parses an ASCII name, a dotted-decimal IPv4 address, or an IPv6 address with or without brackets.
    ///
    /// # Errors
    /// A message that explains why the host is invalid.
    pub fn parse(text: &str) -> Result<Host, &'static str> {
        let address = match text.strip_prefix('[') {
            Some(rest) => {
                let inner = rest
                    .strip_suffix(']')
                    .and_then(|inner| inner.parse::<Ipv6Addr>().ok());
                Some(IpAddr::V6(
                    inner.ok_or("brackets must enclose an IPv6 address without a zone")?,
                ))
            }
            None => text.parse().ok(),
        };
        let text = match address {
            Some(address) => address.to_string(),
            None => name(text)?,
        };
        Ok(Host { text, address })
    }

    /// The canonical text; an IPv6 address has no brackets.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The IP address; `None` if the host is a DNS name.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    pub(super) fn is_under(&self, suffix: &str) -> bool {
        let front = self.text.strip_suffix(suffix);
        self.address.is_none() && front.is_some_and(|front| front.is_empty() || front.ends_with('.'))
    }
}

/// Formats the host as in a URL, with brackets around an IPv6 address.
impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V6(_)) => write!(f, "[{}]", self.text),
            _ => f.write_str(&self.text),
        }
    }
}

fn name(text: &str) -> Result<String, &'static str> {
    let text = text.strip_suffix('.').unwrap_or(text);
    if text.is_empty() {
        return Err("the host is missing");
    }
    if text.len() > NAME_MAX {
        return Err("a name has at most 253 characters");
    }
    if !text.is_ascii() {
        return Err("an international name must be in its xn-- form");
    }
    if !text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
    {
        return Err("a name has only letters, digits, hyphens, underscores and dots");
    }
    for label in text.split('.') {
        if label.is_empty() || label.len() > LABEL_MAX {
            return Err("each label of a name has 1 to 63 characters");
        }
        if label.starts_with('-') || label.ends_with('-') {
            return Err("a label neither begins nor ends with a hyphen");
        }
    }
    let name = text.to_ascii_lowercase();
    // Resolvers read a name that ends in a number as an address: 127.1, 0x7f000001, 0177.0.0.1.
    let last = name.rsplit('.').next().unwrap_or_default();
    let (digits, radix) = last.strip_prefix("0x").map_or((last, 10), |digits| (digits, 16));
    if digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err("an IPv4 address is four decimal numbers up to 255 without leading zeros");
    }
    Ok(name)
}

/// The origin that a request goes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The URL scheme, in lower case.
    pub scheme: String,
    /// The name or address.
    pub host: Host,
    /// The port; 0 if the URL has none and its scheme has no default.
    pub port: u16,
}

impl Target {
    /// Validates the parts of a destination. A missing port defaults to the scheme's port.
    ///
    /// # Errors
    /// A denial with the rule `form`.
    pub fn new(scheme: &str, host: &str, port: Option<u16>) -> Result<Target, Denial> {
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        if scheme.is_empty() || scheme.len() > SCHEME_MAX || !scheme.bytes().all(legal) {
            return Err(no_scheme());
        }
        let scheme = scheme.to_ascii_lowercase();
        let port = port.unwrap_or(match scheme.as_str() {
            "http" => 80,
            "https" => 443,
            _ => 0,
        });
        Ok(Target {
            scheme,
            host: Host::parse(host).map_err(Denial::malformed)?,
            port,
        })
    }

    /// Reads a URL whose host is in ASCII.
    ///
    /// # Errors
    /// A denial of the rule `form`.
    pub fn from_url(url: &str) -> Result<Target, Denial> {
        let (scheme, host, port) = split_url(url)?;
        Target::new(scheme, host, port)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", self.scheme, self.host, self.port)
    }
}

fn no_scheme() -> Denial {
    Denial::malformed("a URL begins with http:// or https://")
}

/// Splits a URL into the scheme, host and port that [`Target::new`] takes.
///
/// # Errors
/// A denial of the rule `form`.
pub fn split_url(url: &str) -> Result<(&str, &str, Option<u16>), Denial> {
    if url.chars().any(char::is_control) {
        return Err(Denial::malformed(
            "the URL holds a control character, such as a tab or a line end",
        ));
    }
    let (scheme, rest) = url.split_once("://").ok_or_else(no_scheme)?;
    let (host, port) = split_authority(rest.split(['/', '?', '#']).next().unwrap_or_default())?;
    Ok((scheme, host, port))
}

/// Splits `host[:port]`. An empty port is an absent one (RFC 3986, 3.2.3).
///
/// # Errors
/// A denial of the rule `form`, for userinfo and for a wrong port.
pub fn split_authority(authority: &str) -> Result<(&str, Option<u16>), Denial> {
    if authority.contains('@') {
        return Err(Denial::malformed(
            "a user or password in front of the host is refused",
        ));
    }
    let end = if authority.starts_with('[') {
        authority.find(']').map(|at| at + 1)
    } else {
        authority.find(':')
    };
    let (host, rest) = authority.split_at(end.unwrap_or(authority.len()));
    if matches!(rest, "" | ":") {
        return Ok((host, None));
    }
    let digits = rest
        .strip_prefix(':')
        .filter(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    match digits.and_then(|digits| digits.parse().ok()) {
        None | Some(0) => Err(Denial::malformed(
            "a port is a number from 1 to 65535; an IPv6 address needs brackets",
        )),
        port => Ok((host, port)),
    }
}
