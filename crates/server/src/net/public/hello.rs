//! Reads a TLS ClientHello, however it is split into records and packets, and picks a listener by its ALPN list.

use palyra_pki::tls::{ALPN_ENROL, ALPN_GRPC, ALPN_REPLICA, ALPN_STREAM};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The most bytes that are read to find a ClientHello. One with a post-quantum key share has under 2 KiB.
const MAX: usize = 32 * 1024;

/// The listener that a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Node,
    /// The node listener of this replica and no other, for a node's end of a byte stream.
    Replica(u64),
    Enrol,
    /// Everything else, including bytes that are not TLS.
    Http,
}

/// Returns the target and all bytes that were read. Returns `None` if the connection closes or exceeds [`MAX`] first.
pub(super) async fn read(pipe: &mut (impl AsyncRead + Unpin)) -> Option<(Target, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
    loop {
        let (known, room) = (bytes.len(), (MAX - bytes.len()) as u64);
        let count = (&mut *pipe).take(room).read_buf(&mut bytes).await;
        count.ok().filter(|count| *count > 0)?;
        let mut new = &bytes[known..];
        while !new.is_empty() {
            acceptor.read_tls(&mut new).ok()?;
            let target = match acceptor.accept() {
                Ok(None) => continue,
                Ok(Some(hello)) => target(&Vec::from_iter(hello.client_hello().alpn().into_iter().flatten())),
                Err(_) => Target::Http,
            };
            return Some((target, bytes));
        }
    }
}

fn target(offered: &[&[u8]]) -> Target {
    // An operator with a token offers the stream protocol beside HTTP/1.1, and upgrades at the HTTP listener.
    if offered.contains(&ALPN_STREAM) && !offered.contains(&&b"http/1.1"[..]) {
        let id = |name: &&[u8]| {
            str::from_utf8(name)
                .ok()?
                .strip_prefix(ALPN_REPLICA)?
                .parse()
                .ok()
        };
        offered.iter().find_map(id).map_or(Target::Node, Target::Replica)
    } else if offered.contains(&ALPN_GRPC) {
        Target::Node
    } else if offered.contains(&ALPN_ENROL) {
        Target::Enrol
    } else {
        Target::Http
    }
}

#[cfg(test)]
mod tests {
    use palyra_pki::tls::{Clock, SeenServer, client_unverified_for_pin_pairing};
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Returns a ClientHello in records of at most `record` bytes.
    fn hello(offered: &str, record: usize) -> Vec<u8> {
        let alpn = Vec::from_iter(offered.split_whitespace().map(str::as_bytes));
        let config = client_unverified_for_pin_pairing(SeenServer::new(), &Clock::new(|| 0), &alpn).unwrap();
        let mut client = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
        let mut whole = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut whole).unwrap();
        }
        // Remove the header of each record, of which a very long ClientHello has several.
        let message = Vec::from_iter(whole.chunks(5 + 16_384).flat_map(|record| &record[5..]).copied());
        let framed = |part: &[u8]| [&whole[..3], &(part.len() as u16).to_be_bytes(), part].concat();
        message.chunks(record).flat_map(framed).collect()
    }

    /// Reads the bytes in packets of at most `packet` bytes.
    async fn route(bytes: Vec<u8>, packet: usize) -> Option<(Target, Vec<u8>)> {
        let (mut client, mut server) = tokio::io::duplex(packet);
        tokio::spawn(async move { client.write_all(&bytes).await });
        read(&mut server).await
    }

    #[tokio::test]
    async fn client_hello_is_routed_by_alpn_in_any_fragmentation() {
        for (offered, expected) in [
            ("palyra-grpc/1 h2", Target::Node),
            ("h2 palyra-enrol/1", Target::Enrol),
            ("palyra-stream/1 h2", Target::Node),
            ("palyra-stream/1 h2 palyra-replica/7", Target::Replica(7)),
            ("palyra-grpc/1 h2 palyra-replica/7", Target::Node),
            ("http/1.1 palyra-stream/1", Target::Http),
            ("h2 palyra-grpc/2", Target::Http),
            ("", Target::Http),
        ] {
            for (record, packet) in [(16_384, 65_536), (16_384, 1), (1, 65_536), (3, 7), (700, 536)] {
                let bytes = hello(offered, record);
                let routed = route(bytes.clone(), packet).await;
                assert!(routed == Some((expected, bytes)), "{offered}: {record}, {packet}");
            }
        }
    }

    #[tokio::test]
    async fn plain_http_goes_to_the_http_listener_and_a_cut_or_oversized_hello_nowhere() {
        let plain = b"GET / HTTP/1.1\r\n\r\n".to_vec();
        assert_eq!(route(plain.clone(), 64).await, Some((Target::Http, plain)));
        assert_eq!(route(hello("h2", 100)[..150].to_vec(), 64).await, None);
        let huge = Vec::from_iter((0..200).map(|index| format!("{index:0200}"))).join(" ");
        assert_eq!(
            route(hello(&format!("palyra-grpc/1 {huge}"), 16_384), 65_536).await,
            None
        );
    }
}
