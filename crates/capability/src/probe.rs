//! [`Probe`]: the target of a `[[check]]` with `http` or `tcp`. The agent connects to it, and starts no program.
//!
//! Invariant: a bundle's setting, which nobody signs, can choose only the port. Its value becomes a number, and is
//! never inserted into the text of an address or a request.

use std::fmt;
use std::num::NonZeroU16;

use palyra_bundle::{Config, Rules, is_value_name};
use palyra_pki::Address;

use crate::parse_address;

const ONLY_THE_PORT: &str = "only the port can be a setting, as in 127.0.0.1:{{ settings.port }}";

/// A TCP connection or an HTTP request that shows whether an application works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The host and the port. The port is a placeholder while `port_setting` is set.
    address: Address,
    /// The setting that has the port, until its value is known.
    port_setting: Option<String>,
    /// `None` for a TCP probe.
    pub request: Option<Request>,
}

/// The `GET` request of an HTTP probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Whether the URL's scheme is `https`.
    pub uses_tls: bool,
    /// The path and the query. It starts with a slash, and has only visible ASCII characters.
    pub target: String,
}

impl Request {
    /// The port of a URL that names none.
    pub fn default_port(&self) -> u16 {
        if self.uses_tls { 443 } else { 80 }
    }
}

impl Probe {
    /// Parses the value of `tcp`.
    pub fn tcp(text: &str) -> Result<Probe, String> {
        if text.contains(['/', '@', '?', '#']) {
            return Err("`tcp` takes a port or HOST:PORT, such as \"127.0.0.1:6379\", and no URL".to_owned());
        }
        let (address, port_setting) = take_setting(text.trim())?;
        Ok(Probe {
            address: parse_address(&address).map_err(|why| why.replacen(&address, text, 1))?,
            port_setting,
            request: None,
        })
    }

    /// Parses the value of `http`. An error does not quote the URL, which may contain a password or a token.
    pub fn http(url: &str) -> Result<Probe, String> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or_default();
        let uses_tls = scheme.eq_ignore_ascii_case("https");
        if !uses_tls && !scheme.eq_ignore_ascii_case("http") {
            return Err("`http` must be a URL, such as \"http://127.0.0.1:8090/health\"".to_owned());
        }
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if authority.contains('@') {
            return Err(
                "`http` cannot have a user name or a password; use a `program` to sign in".to_owned(),
            );
        } else if target.contains("{{") {
            return Err(ONLY_THE_PORT.to_owned());
        } else if target.contains('#') {
            return Err("a server never gets the part of a URL after #; remove it, or write %23".to_owned());
        } else if !target.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("the path in `http` must be percent-encoded, as in %20 for a space".to_owned());
        }
        let request = Request {
            uses_tls,
            target: format!("/{}", target.strip_prefix('/').unwrap_or(target)),
        };
        let (authority, port_setting) = take_setting(authority)?;
        if authority.matches(':').count() > 1 && !authority.starts_with('[') {
            return Err("an IPv6 address in a URL needs brackets, as in http://[::1]:8090/".to_owned());
        }
        let address = Address::read(&format!("http://{authority}"), request.default_port())
            .map_err(|error| format!("the address in `http` is not valid: {}", error.cause))?;
        Ok(Probe {
            address,
            port_setting,
            request: Some(request),
        })
    }

    /// The name of the setting from which the probe still needs its port.
    pub fn port_setting(&self) -> Option<&str> {
        self.port_setting.as_deref()
    }

    /// The address to connect to, or why the probe has none.
    pub fn address(&self) -> Result<&Address, String> {
        match &self.port_setting {
            Some(name) => Err(format!("the setting {name} is not a port from 1 to 65535")),
            None => Ok(&self.address),
        }
    }

    /// Takes the port from its setting. If the value is not a port, [`Probe::address`] reports that.
    pub(crate) fn resolve(&mut self, rules: &Rules, config: &Config) {
        let value = self.port_setting().and_then(|name| config.setting(rules, name));
        if let Some(port) = value.and_then(|text| text.parse::<NonZeroU16>().ok()) {
            self.address = self.address.at(port.get());
            self.port_setting = None;
        }
    }
}

/// Leaves out the query, which may contain a token.
impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut address = self.address.to_string();
        if let Some(name) = &self.port_setting {
            let host = address.trim_end_matches(|c: char| c.is_ascii_digit());
            address = format!("{host}{{{{ settings.{name} }}}}");
        }
        let Some(request) = &self.request else {
            return f.write_str(&address);
        };
        let scheme = if request.uses_tls { "https" } else { "http" };
        let path = request.target.split('?').next().unwrap_or_default();
        write!(f, "{scheme}://{address}{path}")
    }
}

/// Returns the address with a placeholder for a port of the form `{{ settings.NAME }}`, and that name.
fn take_setting(address: &str) -> Result<(String, Option<String>), String> {
    let Some((before, rest)) = address.split_once("{{") else {
        return Ok((address.to_owned(), None));
    };
    let is_port = before.is_empty() || before.ends_with(':');
    let name = rest
        .strip_suffix("}}")
        .and_then(|inner| inner.trim().strip_prefix("settings."))
        .filter(|name| is_port && is_value_name(name))
        .ok_or(ONLY_THE_PORT)?;
    Ok((format!("{before}1"), Some(name.to_owned())))
}

#[cfg(test)]
mod tests;
