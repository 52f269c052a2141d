//! The egress [`Allowlist`], which decides whether a scheme, host, port and the host's addresses are allowed.
//!
//! This module does no DNS lookups, I/O or IDNA conversion (names arrive in ASCII). Invariants: an empty list allows
//! nothing; one denied address denies the whole name; no entry allows loopback, link-local or metadata addresses.

mod address;
mod canonical;
mod target;

use std::net::IpAddr;

pub use address::PRIVATE_RANGES;
use address::{Range, Scope};
pub use target::{Host, Target, split_authority, split_url};

/// A lease's allowed destinations and limits. Checks expect the form that [`Allowlist::canonical`] returns.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Allowlist {
    /// `http`, `https` or both.
    #[prost(string, repeated, tag = "1")]
    pub schemes: Vec<String>,
    /// Exact names and IP addresses.
    #[prost(string, repeated, tag = "2")]
    pub hosts: Vec<String>,
    /// Domains that are allowed together with all their subdomains.
    #[prost(string, repeated, tag = "3")]
    pub dns_suffixes: Vec<String>,
    /// TCP ports.
    #[prost(uint32, repeated, tag = "4")]
    pub ports: Vec<u32>,
    /// The private CIDR ranges that a listed host may resolve to. Each must be in [`PRIVATE_RANGES`] or 100.64.0.0/10.
    #[prost(string, repeated, tag = "5")]
    pub allow_private: Vec<String>,
    /// Addresses and domains (with subdomains) for which a denial does not quarantine the worker.
    #[prost(string, repeated, tag = "6")]
    pub tolerated: Vec<String>,
    /// The maximum open connections per lease; 0 means 256.
    #[prost(uint32, tag = "7")]
    pub max_connections: u32,
    /// The maximum bytes that a lease may send to servers; 0 means 1 GiB.
    #[prost(uint64, tag = "8")]
    pub max_sent_bytes: u64,
    /// The maximum bytes that a lease may receive from servers; 0 means 16 GiB.
    #[prost(uint64, tag = "9")]
    pub max_received_bytes: u64,
    /// The idle time after which a connection is closed; 0 means ten minutes.
    #[prost(uint64, tag = "10")]
    pub idle_timeout_ms: u64,
}

/// The limits of an [`Allowlist`], with the defaults filled in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open connections and requests in flight.
    pub connections: u32,
    /// The maximum bytes sent to servers.
    pub sent_bytes: u64,
    /// The maximum bytes received from servers.
    pub received_bytes: u64,
    /// How long a connection may be idle in both directions, in milliseconds.
    pub idle_ms: u64,
}

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The stable code, which has a page in `docs/errors`.
    pub code: &'static str,
    /// The rule that denied it: `form`, `schemes`, `hosts`, `ports`, `allow_private`, `address`, `dns` or a proxy rule.
    pub rule: &'static str,
    /// The cause, in printable ASCII.
    pub message: String,
    /// Whether the refusal quarantines the worker.
    pub counts: bool,
}

/// An entry of `tolerated` that matches every host. A policy cannot contain it: a replica adds it to the terms of a
/// lease whose tool has `tolerate_refusals`.
pub const EVERY_HOST: &str = "*";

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

    /// A denial for a request with a missing or ambiguous destination.
    #[must_use]
    pub fn malformed(message: impl Into<String>) -> Denial {
        Denial::new("E1300", "form", message)
    }

    /// A denial for a name that resolved to no address.
    #[must_use]
    pub fn unresolved(message: impl Into<String>) -> Denial {
        Denial::new("E1306", "dns", message)
    }
}

/// The entry that allows a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed<'a> {
    /// The list that contains the entry: `hosts` or `dns_suffixes`.
    pub rule: &'static str,
    /// The list entry that matches the host.
    pub entry: &'a str,
}

impl Allowlist {
    /// Runs all checks on a destination. `answers` are a name's resolved addresses, and are ignored for an IP address.
    ///
    /// # Errors
    /// The first rule that denies the request.
    pub fn judge(&self, target: &Target, answers: &[IpAddr]) -> Result<Listed<'_>, Denial> {
        let listed = self.judge_target(target)?;
        if target.host.address().is_none() {
            self.judge_answers(&target.host, answers)?;
        }
        Ok(listed)
    }

    /// Runs the checks that precede the DNS lookup, so that a denied name never reaches a resolver.
    ///
    /// # Errors
    /// The first rule that denies the request.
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

    /// Adds the scheme and port of `target`, and its host unless an entry covers it. The result is not canonical.
    ///
    /// # Errors
    /// The allowlist still denies the target, because of its address.
    pub fn add(&mut self, target: &Target) -> Result<(), Denial> {
        if (self.judge_host(&target.host).err()).is_some_and(|denial| denial.rule == "hosts") {
            self.hosts.push(target.host.as_str().to_owned());
        }
        self.schemes.push(target.scheme.clone());
        self.ports.push(target.port.into());
        self.judge_target(target).map(drop)
    }

    /// Checks a host, regardless of scheme and port.
    ///
    /// # Errors
    /// The host is not listed, or is a denied address.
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

    /// Checks the addresses that a DNS lookup returned.
    ///
    /// # Errors
    /// There is no address, or any address is denied.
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
                // Report a special-purpose address before a private one, because `allow_private` cannot allow it.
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

    /// Builds a denial that quarantines the worker, unless the host is in `tolerated`.
    #[must_use]
    pub fn deny(&self, host: &Host, code: &'static str, rule: &'static str, message: String) -> Denial {
        let tolerated = self
            .tolerated
            .iter()
            .any(|entry| entry == EVERY_HOST || entry == host.as_str() || host.is_under(entry));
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
