//! Address ranges, and the classification of an address by the IANA special-purpose registries.
//!
//! Invariant: every block in the registries is denied, and so is IPv6 outside 2000::/3. Two blocks embed an IPv4
//! address and are classified by it: ::ffff:0:0/96 and 64:ff9b::/96.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The ranges that `allow_private = true` stands for, in canonical order.
pub const PRIVATE_RANGES: [&str; 4] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"];

/// The ranges that a policy can allow. 100.64.0.0/10, which overlay networks use, must be listed explicitly.
const PRIVATE: [Range; 5] = [
    v4([10, 0, 0, 0], 8),
    v4([100, 64, 0, 0], 10),
    v4([172, 16, 0, 0], 12),
    v4([192, 168, 0, 0], 16),
    v6([0xfc00, 0, 0], 7),
];
const GLOBAL_UNICAST: Range = v6([0x2000, 0, 0], 3);
const NAT64: Range = v6([0x64, 0xff9b, 0], 96);

const SPECIAL: &[(Range, &str)] = &[
    (v4([0, 0, 0, 0], 8), "this network"),
    (v4([127, 0, 0, 0], 8), "loopback"),
    (v4([169, 254, 0, 0], 16), "link-local"),
    (v4([192, 0, 0, 0], 24), "IETF protocol assignments"),
    (v4([192, 0, 2, 0], 24), "documentation"),
    (v4([192, 31, 196, 0], 24), "AS112"),
    (v4([192, 52, 193, 0], 24), "multicast tunnels"),
    (v4([192, 88, 99, 0], 24), "6to4 relays"),
    (v4([192, 175, 48, 0], 24), "AS112"),
    (v4([198, 18, 0, 0], 15), "benchmarking"),
    (v4([198, 51, 100, 0], 24), "documentation"),
    (v4([203, 0, 113, 0], 24), "documentation"),
    (v4([224, 0, 0, 0], 4), "multicast"),
    (v4([240, 0, 0, 0], 4), "reserved"),
    (v6([0, 0, 0], 128), "unspecified"),
    (v6([0, 0, 0], 127), "loopback"),
    (v6([0x2001, 0, 0], 32), "Teredo"),
    (v6([0x2001, 0, 0], 23), "IETF protocol assignments"),
    (v6([0x2001, 0xdb8, 0], 32), "documentation"),
    (v6([0x2002, 0, 0], 16), "6to4"),
    (v6([0x2620, 0x4f, 0x8000], 48), "AS112"),
    (v6([0x3ffe, 0, 0], 16), "reserved"),
    (v6([0x3fff, 0, 0], 20), "documentation"),
    (v6([0xfe80, 0, 0], 10), "link-local"),
    (v6([0xff00, 0, 0], 8), "multicast"),
    // Cloud metadata services outside the link-local block. They would expose the proxy machine's credentials.
    (v4([100, 100, 100, 200], 32), "cloud metadata"),
    (v4([168, 63, 129, 16], 32), "cloud metadata"),
    (v6([0xfd00, 0xc1, 0], 64), "cloud metadata"),
    (v6([0xfd00, 0xec2, 0], 64), "cloud metadata"),
    (v6([0xfd20, 0xce, 0], 64), "cloud metadata"),
];

pub(super) enum Scope {
    Public,
    /// Refused unless `allow_private` covers it.
    Private,
    /// Always refused; the text is the block's purpose.
    Special(&'static str),
}

/// The scope of an address that went through [`IpAddr::to_canonical`].
pub(super) fn scope(address: IpAddr) -> Scope {
    if let Some((_, purpose)) = SPECIAL.iter().find(|(range, _)| range.contains(address)) {
        return Scope::Special(purpose);
    }
    if PRIVATE.iter().any(|range| range.contains(address)) {
        return Scope::Private;
    }
    match address {
        // A DNS64 resolver returns a NAT64 address for every IPv4-only server, so classify the embedded address.
        IpAddr::V6(translated) if NAT64.contains(address) => {
            let [.., a, b, c, d] = translated.octets();
            match scope(IpAddr::from([a, b, c, d])) {
                Scope::Public => Scope::Public,
                _ => Scope::Special("NAT64 of an address that is not public"),
            }
        }
        IpAddr::V6(_) if !GLOBAL_UNICAST.contains(address) => Scope::Special("not global unicast"),
        _ => Scope::Public,
    }
}

/// A CIDR range.
#[derive(Clone, Copy)]
pub(super) struct Range {
    first: IpAddr,
    prefix: u32,
}

const fn v4([a, b, c, d]: [u8; 4], prefix: u32) -> Range {
    Range {
        first: IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
        prefix,
    }
}

const fn v6([a, b, c]: [u16; 3], prefix: u32) -> Range {
    Range {
        first: IpAddr::V6(Ipv6Addr::new(a, b, c, 0, 0, 0, 0, 0)),
        prefix,
    }
}

/// An address's bits, left-aligned so that one prefix comparison serves IPv4 and IPv6.
fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Range {
    /// Parses a range such as `10.1.0.0/16`, or a single address.
    pub(super) fn parse(text: &str) -> Result<Range, &'static str> {
        const FORM: &str = "a range is written like 10.1.0.0/16";
        let (first, prefix) = text
            .split_once('/')
            .map_or((text, None), |(first, prefix)| (first, Some(prefix)));
        let first: IpAddr = first.parse().map_err(|_| FORM)?;
        let width = if first.is_ipv4() { 32 } else { 128 };
        let prefix = prefix
            .map_or(Ok(width), str::parse)
            .ok()
            .filter(|prefix| *prefix <= width)
            .ok_or(FORM)?;
        if bits(first).trailing_zeros() < 128 - prefix {
            return Err("bits are set behind the prefix; write the range's first address, or no prefix");
        }
        Ok(Range { first, prefix })
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.first.is_ipv4() == address.is_ipv4()
            && (bits(self.first) ^ bits(address)).leading_zeros() >= self.prefix
    }

    pub(super) fn is_private(&self) -> bool {
        PRIVATE
            .iter()
            .any(|range| range.contains(self.first) && range.prefix <= self.prefix)
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}
