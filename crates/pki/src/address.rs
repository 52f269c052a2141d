//! Addresses as people type and save them: `r1.example:7441`, `https://R1.example/`, `::1`, `[fe80::1%eth0]:7441`.
//!
//! What never lives here: looking names up. Invariants: whoever takes an address from a command line, a file or the
//! environment reads it here, so that a spelling works everywhere or nowhere; what an [`Address`] prints is read back
//! as the same one, by every release; a text with two meanings is refused with both.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use crate::layout::{self, BASE_PORT, NODE_PORT};

/// The longest host name that DNS has.
const MAX_HOST: usize = 253;
/// So much of a text is quoted.
const SHOWN: usize = 80;

/// Where somebody listens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

/// Why a text is no address, and what to write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is no address: {cause}")]
pub struct AddressError {
    /// The text, or its beginning.
    pub text: String,
    /// What is wrong with it.
    pub cause: &'static str,
    /// What is probably meant, or an example: `r1.example:7441`.
    pub right: String,
}

impl AddressError {
    /// What is wrong and what to write, in one line.
    #[must_use]
    pub fn told(&self) -> String {
        format!("{self}; write {}", self.right)
    }
}

/// What is wrong, and what to write instead; an example when that is empty.
type Problem = (&'static str, String);

impl Address {
    /// Reads an address. Where it has no port, the port is `usual`: that of the service which is asked for.
    pub fn read(text: &str, usual: u16) -> Result<Address, AddressError> {
        read(text, Some(usual)).map_err(|problem| refuse(text, problem, usual))
    }

    /// The host, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The host as it is called elsewhere too: without the zone of an IPv6 address, which is an interface of this
    /// machine.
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

    /// Reads an address that names its port.
    fn from_str(text: &str) -> Result<Address, AddressError> {
        read(text, None).map_err(|problem| refuse(text, problem, BASE_PORT + NODE_PORT))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&layout::address(&self.host, self.port, 0))
    }
}

/// Reads a host to which a port is given elsewhere. It comes without brackets.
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
                Err(("its end may be a port or not", right))
            }
            (None, None) => Err(("it has colons and is no IPv6 address", String::new())),
        },
    }
}

fn host_alone(text: &str) -> Result<String, Problem> {
    const PORT: &str = "a port has no place in it";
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

/// What is left without space, scheme, and the slash or full stop behind it.
fn bare(text: &str) -> Result<String, Problem> {
    // Files from other systems begin with a byte order mark, which is no space.
    let text = text.trim_matches(|symbol: char| symbol.is_whitespace() || symbol == '\u{feff}');
    let (is_url, rest) = text
        .split_once("://")
        .map_or((false, text), |(_, rest)| (true, rest));
    let (place, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if !path.trim_matches(['/', '.']).is_empty() {
        return Err(("a path has no place in it", place.to_owned()));
    }
    if let Some((_, place)) = place.rsplit_once('@') {
        return Err(("a user has no place in it", place.to_owned()));
    }
    let place = place.trim_end_matches('.');
    if place.is_empty() {
        return Err(("it is empty", String::new()));
    }
    // A URL escapes the zone's percent sign.
    Ok(if is_url {
        place.replace("%25", "%")
    } else {
        place.to_owned()
    })
}

/// What stands in brackets, and what follows them: nothing, or a colon and more.
fn bracketed(text: &str) -> Result<Option<(&str, &str)>, Problem> {
    let Some(rest) = text.strip_prefix('[') else {
        return Ok(None);
    };
    match rest.split_once(']') {
        Some((inside, after)) if after.is_empty() || after.starts_with(':') => Ok(Some((inside, after))),
        _ => Err(("its brackets are not those of [::1]:7441", String::new())),
    }
}

/// An IPv6 address without brackets, and a port behind it.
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

/// An IP address in its one spelling; of IPv6 also with a zone.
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
