//! `[[port]]` entries. A port is loaded as a capability named `port:NAME`, so it shares the rules for duplicates,
//! faults and reloads. The cluster cannot invoke it; the agent connects to it.

use std::time::Duration;

use palyra_pki::Address;
use palyra_types::names::{PORT_RULE, is_port};
use serde::Deserialize;

use super::{Action, Builtin, Capability, Entry, builtin, parse_duration};

/// The start of the name of a port's capability.
pub const PREFIX: &str = "port:";

/// A TCP port that the machine's owner lets operators connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The name by which operators select the port.
    pub name: String,
    /// The address to which the agent connects.
    pub address: Address,
    /// How long one connection may last.
    pub max_duration: Option<Duration>,
}

#[derive(PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PortEntry {
    name: String,
    /// Text, or a number.
    address: toml::Value,
    max_duration: Option<String>,
}

impl From<PortEntry> for Entry {
    fn from(port: PortEntry) -> Entry {
        Entry {
            name: Some(format!("{PREFIX}{}", port.name)),
            port: Some(Box::new(port)),
            ..Entry::default()
        }
    }
}

/// Parses `HOST:PORT`, or the number of a port on 127.0.0.1.
///
/// Errors: a message that shows the forms.
pub fn parse_address(text: &str) -> Result<Address, String> {
    let (host, port) = text.trim().rsplit_once(':').unwrap_or(("", text.trim()));
    let whole = format!("{}:{port}", if host.is_empty() { "127.0.0.1" } else { host });
    let address = whole
        .parse::<Address>()
        .ok()
        .filter(|address| address.port() != 0 && port.parse() == Ok(address.port()));
    address.ok_or_else(|| {
        format!("{text:?} is not an address: write 22, 127.0.0.1:22, [::1]:22 or printer.lan:631")
    })
}

impl PortEntry {
    pub(super) fn check(self) -> Result<Capability, String> {
        let name = self.name.to_lowercase();
        if !is_port(&name) {
            return Err(format!("{:?} is not valid: {PORT_RULE}", self.name));
        }
        let address = match self.address {
            toml::Value::Integer(number) => parse_address(&number.to_string())?,
            other => parse_address(other.as_str().unwrap_or_default())?,
        };
        let max_duration = self.max_duration.as_deref().map(parse_duration).transpose()?;
        if max_duration.is_some_and(|limit| limit.as_secs() == 0) {
            return Err("`max_duration` must be at least 1s; leave it out for no limit".to_owned());
        }
        let base = builtin::make(
            &format!("{PREFIX}{name}"),
            &format!("connects to {address}"),
            Builtin::Echo,
        );
        Ok(Capability {
            action: Action::Port(Port {
                name,
                address,
                max_duration,
            }),
            ..base
        })
    }
}

/// A port that an option lists.
pub fn listed(name: &str, address: &str) -> Result<Capability, String> {
    PortEntry {
        name: name.to_owned(),
        address: address.into(),
        max_duration: None,
    }
    .check()
}

impl Capability {
    /// The port, if this is a `[[port]]` entry.
    pub fn port(&self) -> Option<&Port> {
        if let Action::Port(port) = &self.action {
            Some(port)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_port_and_defaults_to_loopback() {
        for port in (1..=u16::MAX).step_by(257) {
            for (typed, host) in [
                ("", "127.0.0.1"),
                (" :", "127.0.0.1"),
                ("[::1]:", "::1"),
                ("printer.lan:", "printer.lan"),
            ] {
                let address = parse_address(&format!("{typed}{port}\r")).unwrap();
                assert_eq!((address.plain_host(), address.port()), (host, port));
            }
        }
        for text in [
            "",
            "0",
            "65536",
            "-1",
            "printer",
            "10.0.0.7",
            "::1",
            "fe80::22",
            "a b:22",
            "22-25",
            "/run/docker.sock",
        ] {
            assert!(parse_address(text).is_err(), "{text:?}");
        }
    }
}
