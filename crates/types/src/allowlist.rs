//! The egress allowlist, and its verdict on a scheme, a host, a port and the host's addresses.
//!
//! What never lives here: lookups, sockets, and IDNA (names arrive in ASCII). Invariants: an empty list allows
//! nothing; one refused address refuses the name; no entry opens loopback, link-local or metadata addresses.

mod address;
mod canonical;
mod target;

use std::net::IpAddr;

pub use address::PRIVATE_RANGES;
use address::{Range, Scope};
pub use target::{Host, Target, split_authority, split_url};

/// The destinations and limits of a lease. Verdicts expect the form that [`Allowlist::canonical`] returns.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Allowlist {
    /// `http`, `https` or both.
    #[prost(string, repeated, tag = "1")]
    pub schemes: Vec<String>,
    /// Exact names and IP addresses.
    #[prost(string, repeated, tag = "2")]
    pub hosts: Vec<String>,
    /// Names that are allowed with every name below them.
    #[prost(string, repeated, tag = "3")]
    pub dns_suffixes: Vec<String>,
    /// TCP ports.
    #[prost(uint32, repeated, tag = "4")]
    pub ports: Vec<u32>,
    /// CIDR ranges inside [`PRIVATE_RANGES`] or 100.64.0.0/10 that a listed host may lie in.
    #[prost(string, repeated, tag = "5")]
    pub allow_private: Vec<String>,
    /// Addresses, and names with every name below them, whose refusal quarantines no worker.
    #[prost(string, repeated, tag = "6")]
    pub tolerated: Vec<String>,
    /// Open connections of a lease; 0 is 256.
    #[prost(uint32, tag = "7")]
    pub max_connections: u32,
    /// Bytes that a lease sends to servers; 0 is 1 GiB.
    #[prost(uint64, tag = "8")]
    pub max_sent_bytes: u64,
    /// Bytes that a lease receives from servers; 0 is 16 GiB.
    #[prost(uint64, tag = "9")]
    pub max_received_bytes: u64,
    /// Silence after which a connection is closed; 0 is ten minutes.
    #[prost(uint64, tag = "10")]
    pub idle_timeout_ms: u64,
}

/// The limits of an [`Allowlist`], with the defaults filled in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Open connections, and requests under way.
    pub connections: u32,
    /// Bytes to servers.
    pub sent_bytes: u64,
    /// Bytes from servers.
    pub received_bytes: u64,
    /// Silence in both directions.
    pub idle_ms: u64,
}

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The stable code, which has a page in `docs/errors`.
    pub code: &'static str,
    /// `form`, `schemes`, `hosts`, `ports`, `allow_private`, `address` or `dns`; the proxy has further ones.
    pub rule: &'static str,
    /// The cause, in printable ASCII.
    pub message: String,
    /// Whether the refusal quarantines the worker.
    pub counts: bool,
}

impl Denial {
    /// A denial that quarantines no worker.
    #[must_use]
    pub fn new(code: &'static str, rule: &'static str, message: impl Into<String>) -> Denial {
        Denial {
            code,
            rule,
            message: message.into(),
            counts: false,
        }
    }

    /// The request names no destination, or one that parsers read differently.
    #[must_use]
    pub fn malformed(message: impl Into<String>) -> Denial {
        Denial::new("E1300", "form", message)
    }

    /// The resolver gave no address.
    #[must_use]
    pub fn unresolved(message: impl Into<String>) -> Denial {
        Denial::new("E1306", "dns", message)
    }
}

/// The entry that allows a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed<'a> {
    /// `hosts` or `dns_suffixes`.
    pub rule: &'static str,
    /// The entry of that list.
    pub entry: &'a str,
}

impl Allowlist {
    /// The whole verdict. `answers` are the addresses of a name, and are ignored for an IP address.
    ///
    /// # Errors
    /// The first rule that refuses.
    pub fn judge(&self, target: &Target, answers: &[IpAddr]) -> Result<Listed<'_>, Denial> {
        let listed = self.judge_target(target)?;
        if target.host.address().is_none() {
            self.judge_answers(&target.host, answers)?;
        }
        Ok(listed)
    }

    /// The half of the verdict that precedes the lookup, so that a refused name never reaches a resolver.
    ///
    /// # Errors
    /// The first rule that refuses.
    pub fn judge_target(&self, target: &Target) -> Result<Listed<'_>, Denial> {
        let Target { scheme, host, port } = target;
        if !self.schemes.contains(scheme) {
            return Err(self.deny(
                host,
                "E1301",
                "schemes",
                format!("the scheme {scheme} is not in `schemes`"),
            ));
        }
        let listed = self.judge_host(host)?;
        if !self.ports.contains(&u32::from(*port)) {
            return Err(self.deny(host, "E1303", "ports", format!("port {port} is not in `ports`")));
        }
        Ok(listed)
    }

    /// The verdict on a host, whatever the scheme and port.
    ///
    /// # Errors
    /// When the host is not listed, or is a refused address.
    pub fn judge_host(&self, host: &Host) -> Result<Listed<'_>, Denial> {
        if let Some(address) = host.address() {
            self.judge_answers(host, &[address])?;
        } else if host.is_under("localhost") {
            return Err(self.deny(
                host,
                "E1305",
                "address",
                format!("{host} is never allowed (loopback)"),
            ));
        }
        if let Some(entry) = self.hosts.iter().find(|entry| *entry == host.as_str()) {
            return Ok(Listed { rule: "hosts", entry });
        }
        if let Some(entry) = self.dns_suffixes.iter().find(|entry| host.is_under(entry)) {
            return Ok(Listed {
                rule: "dns_suffixes",
                entry,
            });
        }
        Err(self.deny(
            host,
            "E1302",
            "hosts",
            format!("{host} is neither in `hosts` nor under `dns_suffixes`"),
        ))
    }

    /// The half of the verdict that follows the lookup.
    ///
    /// # Errors
    /// When there is no answer, or any answer is refused.
    pub fn judge_answers(&self, host: &Host, answers: &[IpAddr]) -> Result<(), Denial> {
        if answers.is_empty() {
            return Err(Denial::unresolved(format!("{host} has no address")));
        }
        let mut decision = Ok(());
        for address in answers.iter().map(IpAddr::to_canonical) {
            let subject = || match host.address() {
                Some(_) => host.to_string(),
                None => format!("{host} resolves to {address}, which"),
            };
            match address::scope(address) {
                // A special address outranks a private one, because widening `allow_private` would not help.
                Scope::Special(purpose) => {
                    let message = format!("{} is never allowed ({purpose})", subject());
                    return Err(self.deny(host, "E1305", "address", message));
                }
                Scope::Private if decision.is_ok() && !self.opens(address) => {
                    let message = format!("{} is private and not in `allow_private`", subject());
                    decision = Err(self.deny(host, "E1304", "allow_private", message));
                }
                Scope::Private | Scope::Public => {}
            }
        }
        decision
    }

    /// A denial that counts unless the host is tolerated.
    #[must_use]
    pub fn deny(&self, host: &Host, code: &'static str, rule: &'static str, message: String) -> Denial {
        let tolerated = self
            .tolerated
            .iter()
            .any(|entry| entry == host.as_str() || host.is_under(entry));
        Denial {
            code,
            rule,
            message,
            counts: !tolerated,
        }
    }

    /// The limits in force. The defaults fit a package manager's parallel downloads and a slow model's answer.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let or = |value: u64, default| if value == 0 { default } else { value };
        Limits {
            connections: if self.max_connections == 0 {
                256
            } else {
                self.max_connections
            },
            sent_bytes: or(self.max_sent_bytes, 1 << 30),
            received_bytes: or(self.max_received_bytes, 16 << 30),
            idle_ms: or(self.idle_timeout_ms, 600_000),
        }
    }

    fn opens(&self, address: IpAddr) -> bool {
        self.allow_private
            .iter()
            .any(|range| Range::parse(range).is_ok_and(|range| range.contains(address)))
    }
}
