//! The canonical form of an allowlist, its size limits, and warnings about entries that have no effect.
//!
//! Invariant: canonicalisation is idempotent.

use std::collections::BTreeSet;

use prost::Message as _;

use super::{Allowlist, Host, Range};

/// The maximum entries per list. Kept small because each request scans the lists.
const ENTRIES_MAX: usize = 1024;
/// The maximum size of an allowlist, which must fit in one log entry.
const BYTES_MAX: usize = 64 * 1024;
/// The highest allowed `max_connections`. A connection costs the proxy up to four file descriptors.
const CONNECTIONS_MAX: u32 = 16_384;
/// The longest allowed idle timeout: one day.
const IDLE_MS_MAX: u64 = 86_400_000;
/// The maximum number of characters of an entry that an error message quotes.
const QUOTED_MAX: usize = 80;

impl Allowlist {
    /// The same allowlist, trimmed, in lower case, sorted and without duplicates.
    ///
    /// # Errors
    /// A sentence that names the key, the entry and the cause.
    pub fn canonical(&self) -> Result<Allowlist, String> {
        bounded("ports", self.ports.len())?;
        if let Some(port) = self.ports.iter().find(|port| !(1..=65_535).contains(*port)) {
            return Err(format!("`ports` has {port}: a port is a number from 1 to 65535"));
        }
        if self.max_connections > CONNECTIONS_MAX {
            return Err(format!("`max_connections` is at most {CONNECTIONS_MAX}"));
        }
        if self.idle_timeout_ms > IDLE_MS_MAX {
            return Err("`idle_timeout` is at most 24h".to_owned());
        }
        let canonical = Allowlist {
            schemes: list("schemes", &self.schemes, scheme)?,
            hosts: list("hosts", &self.hosts, |entry| Ok(host(entry)?.as_str().to_owned()))?,
            dns_suffixes: list("dns_suffixes", &self.dns_suffixes, suffix)?,
            ports: BTreeSet::from_iter(self.ports.iter().copied())
                .into_iter()
                .collect(),
            allow_private: list("allow_private", &self.allow_private, range)?,
            tolerated: list("tolerated", &self.tolerated, |entry| {
                Ok(domain(entry)?.as_str().to_owned())
            })?,
            ..*self
        };
        match canonical.encoded_len() {
            ..=BYTES_MAX => Ok(canonical),
            bytes => Err(format!(
                "the lists have {bytes} bytes together, at most {BYTES_MAX}"
            )),
        }
    }

    /// Warning messages about lists and entries that allow nothing.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (subject, empty) in [
            ("`schemes` is", self.schemes.is_empty()),
            (
                "`hosts` and `dns_suffixes` are",
                self.hosts.is_empty() && self.dns_suffixes.is_empty(),
            ),
            ("`ports` is", self.ports.is_empty()),
        ] {
            if empty {
                warnings.push(format!("{subject} empty, so nothing is allowed"));
            }
        }
        for host in self
            .hosts
            .iter()
            .chain(&self.dns_suffixes)
            .flat_map(|entry| Host::parse(entry))
        {
            if let Err(denial) = self.judge_host(&host) {
                warnings.push(format!("an entry has no effect: {}", denial.message));
            }
        }
        warnings
    }

    /// The entries of this allowlist that are not in `other`, formatted as `key=value`.
    #[must_use]
    pub fn beyond(&self, other: &Allowlist) -> Vec<String> {
        self.entries().difference(&other.entries()).cloned().collect()
    }

    fn entries(&self) -> BTreeSet<String> {
        let ports = self.ports.iter().map(u32::to_string).collect();
        let lists = [
            ("schemes", &self.schemes),
            ("hosts", &self.hosts),
            ("dns_suffixes", &self.dns_suffixes),
            ("ports", &ports),
            ("allow_private", &self.allow_private),
            ("tolerated", &self.tolerated),
        ];
        let limits = [
            ("max_connections", self.max_connections.into()),
            ("max_sent_bytes", self.max_sent_bytes),
            ("max_received_bytes", self.max_received_bytes),
            ("idle_timeout_ms", self.idle_timeout_ms),
        ];
        let listed = lists
            .into_iter()
            .flat_map(|(key, list)| list.iter().map(move |value| format!("{key}={value}")));
        let set = limits.into_iter().filter(|(_, value)| *value != 0);
        listed
            .chain(set.map(|(key, value)| format!("{key}={value}")))
            .collect()
    }
}

fn bounded(key: &str, entries: usize) -> Result<(), String> {
    if entries > ENTRIES_MAX {
        return Err(format!("`{key}` has {entries} entries, at most {ENTRIES_MAX}"));
    }
    Ok(())
}

fn list(
    key: &str,
    entries: &[String],
    read: fn(&str) -> Result<String, &'static str>,
) -> Result<Vec<String>, String> {
    bounded(key, entries.len())?;
    let mut sorted = BTreeSet::new();
    for entry in entries {
        sorted.insert(read(entry.trim_ascii()).map_err(|cause| {
            let quoted: String = entry.escape_default().take(QUOTED_MAX).collect();
            format!("`{key}` has \"{quoted}\": {cause}")
        })?);
    }
    Ok(sorted.into_iter().collect())
}

fn scheme(entry: &str) -> Result<String, &'static str> {
    let scheme = entry.to_ascii_lowercase();
    match scheme.as_str() {
        "http" | "https" => Ok(scheme),
        _ => Err("the schemes are http and https, which also carry WebSockets and gRPC"),
    }
}

fn host(entry: &str) -> Result<Host, &'static str> {
    Host::parse(entry).map_err(|cause| {
        if entry.contains('*') || entry.starts_with('.') {
            "there are no patterns; a plain name in `dns_suffixes` or `tolerated` covers all names below it"
        } else if entry.contains(['/', ':']) {
            "write one name or address, without scheme, port, path or prefix length"
        } else {
            cause
        }
    })
}

/// Parses a domain, accepting the leading dot that Squid and `NO_PROXY` use.
fn domain(entry: &str) -> Result<Host, &'static str> {
    host(entry.strip_prefix('.').unwrap_or(entry))
}

fn suffix(entry: &str) -> Result<String, &'static str> {
    let host = domain(entry)?;
    match host.address() {
        Some(_) => Err("an address belongs in `hosts`"),
        None => Ok(host.as_str().to_owned()),
    }
}

fn range(entry: &str) -> Result<String, &'static str> {
    let range = Range::parse(entry)?;
    if !range.is_private() {
        return Err(
            "a range must lie in 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10 or fc00::/7",
        );
    }
    Ok(range.to_string())
}
