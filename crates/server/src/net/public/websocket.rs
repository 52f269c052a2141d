//! The replica's end of the WebSocket [`Tunnel`].

use palyra_control::Pipe;
use palyra_quic::tunnel::{Tunnel, limits};
use tokio_websockets::ServerBuilder;

/// Returns the bytes that a connection carries in WebSocket frames, after the HTTP upgrade.
pub(crate) fn carried_by(connection: Box<dyn Pipe>) -> Box<dyn Pipe> {
    Box::new(Tunnel::new(
        ServerBuilder::new().limits(limits()).serve(connection),
    ))
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures::FutureExt as _;
    use palyra_quic::tunnel::RECEIVED_MAX;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Encodes a client's frame, masked with zeros.
    fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
        [&[first, 0x80 | payload.len() as u8, 0, 0, 0, 0], payload].concat()
    }

    #[tokio::test]
    async fn tunnel_joins_frames_answers_pings_and_still_reads_after_its_shutdown() {
        let (mut client, server) = tokio::io::duplex(1024);
        let mut server = carried_by(Box::new(server));
        server.write_all(b"hi").await.unwrap();
        server.shutdown().await.unwrap();
        let frames = [
            (0x02, "a"),
            (0x80, "b"),
            (0x89, "?"),
            (0x82, ""),
            (0x82, "c"),
            (0x88, ""),
        ];
        let sent = frames.map(|(first, payload)| frame(first, payload.as_bytes()));
        client.write_all(&sent.concat()).await.unwrap();
        let (mut carried, mut answers) = (String::new(), Vec::new());
        server.read_to_string(&mut carried).await.unwrap();
        drop(server);
        client.read_to_end(&mut answers).await.unwrap();
        assert_eq!(carried, "abc");
        assert_eq!(answers, b"\x82\x02hi\x8a\x01?\x88\x00");
    }

    #[tokio::test]
    async fn tunnel_refuses_text_unmasked_and_oversized_frames() {
        let oversized = [
            &[0x82, 0xff][..],
            &(RECEIVED_MAX as u64 + 1).to_be_bytes(),
            &[0; 4],
        ]
        .concat();
        for refused in [frame(0x81, b"a"), b"\x82\x01a".to_vec(), oversized] {
            let (mut client, server) = tokio::io::duplex(1024);
            client.write_all(&refused).await.unwrap();
            let read = carried_by(Box::new(server)).read_u8().now_or_never();
            assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[tokio::test]
    async fn tunnel_stops_reading_from_a_client_that_reads_no_pongs() {
        let (mut client, server) = tokio::io::duplex(1024);
        let mut server = carried_by(Box::new(server));
        let ping = frame(0x89, &[7; 125]);
        let mut sent = 0;
        while sent < 1_000 && client.write_all(&ping).now_or_never().is_some() {
            sent += 1;
            assert!(server.read_u8().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        assert!(sent < 100, "{sent} pings were read");
    }
}
