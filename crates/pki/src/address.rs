//! Parses addresses as people type them: `r1.example:7441`, `https://R1.example/`, `::1`, `[fe80::1%eth0]:7441`.
//!
//! Names are not resolved here. Invariants: every address from a command line, a file or the environment is parsed
//! here, so a spelling works everywhere or nowhere; every release parses a printed [`Address`] to the same value;
//! ambiguous input is rejected with an error that shows both meanings.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use crate::layout::{self, BASE_PORT, NODE_PORT};

/// The maximum length of a DNS host name.
const MAX_HOST: usize = 253;
/// Maximum characters of the input that an error quotes.
const SHOWN: usize = 80;

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

/// The error for an invalid address, with a suggested correction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid address: {cause}")]
pub struct AddressError {
    /// The input, truncated if it is long.
    pub text: String,
    /// Why the input is invalid.
    pub cause: &'static str,
    /// The likely intended address, or an example such as `r1.example:7441`.
    pub right: String,
}

impl AddressError {
    /// Formats the error and the suggested correction as one line.
    #[must_use]
    pub fn told(&self) -> String {
        format!("{self}; write {}", self.right)
    }
}

/// A cause and a suggested correction. An empty suggestion is replaced by an example.
type Problem = (&'static str, String);

impl Address {
    /// Parses an address. `usual` is the default port.
    pub fn read(text: &str, usual: u16) -> Result<Address, AddressError> {
        read(text, Some(usual)).map_err(|problem| refuse(text, problem, usual))
    }

    /// The host, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The host without an IPv6 zone, which only has meaning on the local machine.
    #[must_use]
    pub fn plain_host(&self) -> &str {
        self.host.split('%').next().unwrap_or(&self.host)
    }

    /// The port, never 0.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The same host at another port.
    #[must_use]
    pub fn at(&self, port: u16) -> Address {
        Address {
            host: self.host.clone(),
            port,
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    /// Parses an address that must include a port.
    fn from_str(text: &str) -> Result<Address, AddressError> {
        read(text, None).map_err(|problem| refuse(text, problem, BASE_PORT + NODE_PORT))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&layout::address(&self.host, self.port, 0))
    }
}

/// Parses a host without a port, and returns it without brackets.
pub fn read_host(text: &str) -> Result<String, AddressError> {
    host_alone(text).map_err(|problem| refuse(text, problem, 0))
}

fn refuse(text: &str, (cause, right): Problem, port: u16) -> AddressError {
    let example = || match port {
        0 => "r1.example".to_owned(),
        port => format!("r1.example:{port}"),
    };
    AddressError {
        text: text.chars().take(SHOWN).collect(),
        cause,
        right: if right.is_empty() { example() } else { right },
    }
}

fn read(text: &str, usual: Option<u16>) -> Result<Address, Problem> {
    let bare = bare(text)?;
    let alone = |host: String| match usual {
        Some(port) => Ok(Address { host, port }),
        None => Err((
            "its port is missing",
            layout::address(&host, BASE_PORT, NODE_PORT),
        )),
    };
    let both = |host: String, port: &str| match port_of(port) {
        Some(port) => Ok(Address { host, port }),
        None => {
            let port = usual.unwrap_or(BASE_PORT + NODE_PORT);
            Err((
                "a port is a number from 1 to 65535",
                layout::address(&host, port, 0),
            ))
        }
    };
    if let Some((inside, after)) = bracketed(&bare)? {
        let host = host_of(inside)?;
        return match after.strip_prefix(':') {
            Some(port) => both(host, port),
            None => alone(host),
        };
    }
    match bare.rsplit_once(':') {
        None if port_of(&bare).is_some() => Err(("it is a port without a host", format!("127.0.0.1:{bare}"))),
        None => alone(host_of(&bare)?),
        Some(("", port)) => Err(("its host is missing", format!("127.0.0.1:{port}"))),
        Some((host, port)) if !host.contains(':') => both(host_of(host)?, port),
        Some(_) => match (ip(&bare), unbracketed(&bare)) {
            (None, Some((host, port))) => Ok(Address { host, port }),
            (Some(_), Some((host, port))) if layout::usual_offset(port).is_some() => {
                Ok(Address { host, port })
            }
            (Some(whole), None) => alone(whole),
            (Some(whole), Some((host, port))) => {
                let whole = layout::address(&whole, usual.unwrap_or(BASE_PORT + NODE_PORT), 0);
                let right = format!("{} or {whole}", layout::address(&host, port, 0));
                Err(("its last part could be a port or part of the address", right))
            }
            (None, None) => Err(("it has colons and is not an IPv6 address", String::new())),
        },
    }
}

fn host_alone(text: &str) -> Result<String, Problem> {
    const PORT: &str = "it must not include a port";
    let bare = bare(text)?;
    if bare == "*" {
        return Err((
            "all addresses of a machine are 0.0.0.0, or ::",
            "0.0.0.0".to_owned(),
        ));
    }
    if let Some((inside, after)) = bracketed(&bare)? {
        let host = host_of(inside)?;
        return if after.is_empty() {
            Ok(host)
        } else {
            Err((PORT, host))
        };
    }
    match (ip(&bare), unbracketed(&bare)) {
        (Some(_), Some((host, port))) if layout::usual_offset(port).is_some() => Err((PORT, host)),
        (Some(whole), _) => Ok(whole),
        (None, Some((host, _))) => Err((PORT, host)),
        (None, None) => match bare.split_once(':') {
            Some((host, _)) => Err((PORT, host_of(host)?)),
            None => host_of(&bare),
        },
    }
}

/// Strips whitespace, the URL scheme, and any trailing slash or full stop.
fn bare(text: &str) -> Result<String, Problem> {
    // Files from other systems may start with a byte order mark, which does not count as whitespace.
    let text = text.trim_matches(|symbol: char| symbol.is_whitespace() || symbol == '\u{feff}');
    let (is_url, rest) = text
        .split_once("://")
        .map_or((false, text), |(_, rest)| (true, rest));
    let (place, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if !path.trim_matches(['/', '.']).is_empty() {
        return Err(("it must not include a path", place.to_owned()));
    }
    if let Some((_, place)) = place.rsplit_once('@') {
        return Err(("it must not include a user name", place.to_owned()));
    }
    let place = place.trim_end_matches('.');
    if place.is_empty() {
        return Err(("it is empty", String::new()));
    }
    // In a URL, the `%` before an IPv6 zone is escaped as `%25`.
    Ok(if is_url {
        place.replace("%25", "%")
    } else {
        place.to_owned()
    })
}

/// Splits `[host]:port` into the host and the remainder. Returns `None` if there are no brackets.
fn bracketed(text: &str) -> Result<Option<(&str, &str)>, Problem> {
    let Some(rest) = text.strip_prefix('[') else {
        return Ok(None);
    };
    match rest.split_once(']') {
        Some((inside, after)) if after.is_empty() || after.starts_with(':') => Ok(Some((inside, after))),
        _ => Err(("its brackets must be placed as in [::1]:7441", String::new())),
    }
}

/// Parses an IPv6 address without brackets that is followed by a port.
fn unbracketed(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port_of(port).filter(|_| !port.starts_with('0'))?;
    let host = host.trim_end_matches('.');
    host.contains(':').then(|| ip(host))?.zip(Some(port))
}

fn port_of(text: &str) -> Option<u16> {
    let is_number = text.bytes().all(|digit| digit.is_ascii_digit());
    text.parse().ok().filter(|port| is_number && *port != 0)
}

/// Returns the canonical form of an IP address. An IPv6 address may have a zone.
fn ip(text: &str) -> Option<String> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some(ip.to_string());
    }
    let (ip, zone) = text.split_once('%')?;
    let ip: Ipv6Addr = ip.parse().ok()?;
    (!zone.is_empty() && zone.bytes().all(is_plain)).then(|| format!("{ip}%{zone}"))
}

fn host_of(text: &str) -> Result<String, Problem> {
    let name = text.trim_end_matches('.');
    if let Some(ip) = ip(name) {
        return Ok(ip);
    }
    if name.is_empty() {
        return Err(("its host is missing", String::new()));
    }
    if name.len() > MAX_HOST || !name.bytes().all(is_plain) {
        return Err((
            "a host is an IP address, or a name of a-z, 0-9, '.', '-' and '_'",
            String::new(),
        ));
    }
    Ok(name.to_ascii_lowercase())
}

fn is_plain(symbol: u8) -> bool {
    symbol.is_ascii_alphanumeric() || matches!(symbol, b'.' | b'-' | b'_')
}

#[cfg(test)]
mod tests;
