//! The PROXY protocol, versions 1 and 2, with which a load balancer names its client at the start of a connection.
//!
//! Only the source address is used. A header without one, such as a health check's, leaves the balancer as the source.
//! The TLVs of version 2 are skipped.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::io::AsyncReadExt as _;

use super::{Arrival, replay};

const V1: &[u8] = b"PROXY ";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The longest header of version 1, by the specification.
const V1_MAX: usize = 107;
/// The longest header of version 2 that is accepted. The TLVs of known balancers need a few hundred bytes.
const V2_MAX: usize = 8 * 1024;

/// The start of a connection.
#[derive(Debug, PartialEq, Eq)]
enum Start {
    /// More bytes are needed to decide.
    Incomplete,
    /// The connection speaks another protocol.
    NoHeader,
    Invalid,
    /// A header of this many bytes, and the client that it names.
    Header(usize, Option<SocketAddr>),
}

/// Whether the bytes start like a PROXY header.
pub(crate) fn is_header(bytes: &[u8]) -> bool {
    bytes.starts_with(V1) || bytes.starts_with(V2)
}

/// Removes the header from a connection and applies its source. Returns `None` if the connection closes first, as a
/// health check does, and otherwise the reason to refuse it.
pub(super) async fn read(arrival: Arrival, is_required: bool) -> Result<Option<Arrival>, &'static str> {
    let Arrival { mut pipe, source } = arrival;
    let mut bytes = Vec::with_capacity(256);
    let (length, client) = loop {
        if pipe.read_buf(&mut bytes).await.unwrap_or(0) == 0 {
            return Ok(None);
        }
        match parse(&bytes) {
            Start::Incomplete => {}
            Start::NoHeader if is_required => {
                return Err("the source is in listen.proxy_protocol_from, but sent no PROXY header");
            }
            Start::NoHeader => break (0, None),
            Start::Invalid => return Err("the source sent an invalid PROXY header"),
            Start::Header(length, client) => break (length, client),
        }
    };
    Ok(Some(Arrival {
        pipe: replay(bytes.split_off(length), pipe),
        source: client.unwrap_or(source),
    }))
}

fn parse(bytes: &[u8]) -> Start {
    if bytes.starts_with(V1) {
        version_1(bytes)
    } else if let Some(rest) = bytes.strip_prefix(V2) {
        version_2(rest)
    } else if V1.starts_with(bytes) || V2.starts_with(bytes) {
        Start::Incomplete
    } else {
        Start::NoHeader
    }
}

fn version_1(bytes: &[u8]) -> Start {
    let Some(end) = bytes.iter().take(V1_MAX).position(|byte| *byte == b'\n') else {
        return if bytes.len() < V1_MAX {
            Start::Incomplete
        } else {
            Start::Invalid
        };
    };
    let line = bytes[..end].strip_suffix(b"\r");
    let line = line.and_then(|line| str::from_utf8(line).ok());
    let words: Vec<&str> = line.unwrap_or_default().split(' ').collect();
    let (address, port) = match words[..] {
        [_, "UNKNOWN", ..] => return Start::Header(end + 1, None),
        [_, "TCP4", from, _, port, _] => (from.parse().map(IpAddr::V4), port.parse()),
        [_, "TCP6", from, _, port, _] => (from.parse().map(IpAddr::V6), port.parse()),
        _ => return Start::Invalid,
    };
    match (address, port) {
        (Ok(address), Ok(port)) => {
            Start::Header(end + 1, Some(SocketAddr::new(address.to_canonical(), port)))
        }
        _ => Start::Invalid,
    }
}

/// Parses the bytes after the signature.
fn version_2(bytes: &[u8]) -> Start {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    const TCP4: u8 = 0x11;
    const TCP6: u8 = 0x21;
    const UNSPECIFIED: u8 = 0x00;
    const UNIX_STREAM: u8 = 0x31;
    let Some((&[command, family, high, low], rest)) = bytes.split_first_chunk() else {
        return Start::Incomplete;
    };
    let size = usize::from(u16::from_be_bytes([high, low]));
    let length = V2.len() + 4 + size;
    if length > V2_MAX {
        return Start::Invalid;
    }
    let Some(body) = rest.get(..size) else {
        return Start::Incomplete;
    };
    let client = match (command, family) {
        (LOCAL, _) | (PROXY, UNSPECIFIED | UNIX_STREAM) => return Start::Header(length, None),
        (PROXY, TCP4) => source(body).map(|(address, port)| (Ipv4Addr::from_octets(address).into(), port)),
        (PROXY, TCP6) => {
            source(body).map(|(address, port)| (Ipv6Addr::from_octets(address).to_canonical(), port))
        }
        _ => None,
    };
    client.map_or(Start::Invalid, |(address, port)| {
        Start::Header(length, Some(SocketAddr::new(address, port)))
    })
}

/// Reads the source from a block of two addresses of `N` bytes and two ports.
fn source<const N: usize>(body: &[u8]) -> Option<([u8; N], u16)> {
    let &[high, low, _, _] = body.get(2 * N..)?.first_chunk()?;
    Some((*body.first_chunk()?, u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        [V2, &[command, family], &(body.len() as u16).to_be_bytes(), body].concat()
    }

    #[test]
    fn proxy_header_without_a_client_is_accepted_and_a_malformed_one_is_not() {
        for header in [
            b"PROXY UNKNOWN\r\n".to_vec(),
            b"PROXY UNKNOWN ::1 ::1 1 2\r\n".to_vec(),
            v2(0x20, 0x00, b""),
            v2(0x20, 0x11, &[9; 12]),
            v2(0x21, 0x31, &[0; 216]),
        ] {
            assert_eq!(parse(&header), Start::Header(header.len(), None), "{header:?}");
        }
        for header in [
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1 192.0.2.2 65536 2\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n".to_vec(),
            [V1, &[b'x'; 101]].concat(),
            v2(0x21, 0x11, &[9; 11]),
            v2(0x21, 0x12, &[9; 12]),
            v2(0x22, 0x11, &[9; 12]),
            v2(0x11, 0x11, &[9; 12]),
            [V2, &[0x21, 0x11, 0xff, 0xff]].concat(),
        ] {
            assert_eq!(parse(&header), Start::Invalid, "{header:?}");
        }
        for other in [&b"\x16"[..], b"PO", b"\r\nGET"] {
            assert_eq!(parse(other), Start::NoHeader);
        }
    }

    #[test]
    fn proxy_header_gives_its_client_only_when_complete_and_never_takes_later_bytes() {
        let mut seed = 0x5eed_u64;
        let mut random = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 32) as u32
        };
        for _ in 0..2_000 {
            let (v4, port) = (Ipv4Addr::from_bits(random()), random() as u16);
            let v6 = Ipv6Addr::from_bits(u128::from(random() | 1) << 96 | u128::from(random()));
            let (sent, meant, family, octets): (IpAddr, IpAddr, _, _) = match random() % 3 {
                0 => (v4.into(), v4.into(), 4, v4.octets().to_vec()),
                1 => (v6.into(), v6.into(), 6, v6.octets().to_vec()),
                _ => (
                    v4.to_ipv6_mapped().into(),
                    v4.into(),
                    6,
                    v4.to_ipv6_mapped().octets().to_vec(),
                ),
            };
            let mut bytes = if random() % 2 == 0 {
                format!("PROXY TCP{family} {sent} {sent} {port} 443\r\n").into_bytes()
            } else {
                let tlvs = Vec::from_iter((0..random() % 40).map(|_| random() as u8));
                let body = [
                    &octets[..],
                    &vec![7; octets.len()],
                    &port.to_be_bytes(),
                    &[1, 187],
                    &tlvs,
                ]
                .concat();
                v2(0x21, if family == 4 { 0x11 } else { 0x21 }, &body)
            };
            let length = bytes.len();
            assert_eq!(parse(&bytes[..random() as usize % length]), Start::Incomplete);
            bytes.extend((0..random() % 200).map(|_| random() as u8));
            assert_eq!(
                parse(&bytes),
                Start::Header(length, Some(SocketAddr::new(meant, port)))
            );
            bytes[random() as usize % length] = random() as u8;
            assert!(!matches!(parse(&bytes), Start::Header(length, _) if length > bytes.len()));
        }
    }
}
