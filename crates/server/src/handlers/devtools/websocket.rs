//! The part of a WebSocket client (RFC 6455) that one request and its response need.
//!
//! The peer is untrusted. A frame's length is checked before its payload is read, and memory grows only with the bytes
//! that arrive. No extension is negotiated.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

const FINAL: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const PING: u8 = 9;
const PONG: u8 = 10;
/// The longest payload whose length fits into a frame's second byte. It is also the limit of a control frame.
const SHORT: u8 = 125;

/// Encodes a client's text message of at most 125 bytes.
pub(super) fn short_text(text: &str, mask: [u8; 4]) -> Vec<u8> {
    assert!(
        text.len() <= usize::from(SHORT),
        "the message needs a longer header"
    );
    let masked = text
        .bytes()
        .zip(mask.iter().cycle())
        .map(|(byte, key)| byte ^ key);
    [FINAL | TEXT, MASKED | text.len() as u8]
        .into_iter()
        .chain(mask)
        .chain(masked)
        .collect()
}

/// Reads a server's next text message of at most `limit` bytes, and skips pings and pongs.
///
/// Fails with `FileTooLarge` above the limit, and with `InvalidData` for any other kind of frame.
pub(super) async fn read_text(from: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
    let (mut message, mut expected) = (Vec::new(), TEXT);
    loop {
        let [first, second] = from.read_u16().await?.to_be_bytes();
        // The reserved bits stay in `kind`, so that a frame with one of them is refused.
        let (is_final, kind) = (first & FINAL != 0, first & !FINAL);
        if matches!(kind, PING | PONG) && is_final && second <= SHORT {
            from.read_exact(&mut [0; SHORT as usize][..second.into()]).await?;
            continue;
        }
        let length = match second {
            _ if kind != expected || second & MASKED != 0 => return Err(io::ErrorKind::InvalidData.into()),
            126 => from.read_u16().await?.into(),
            127 => from.read_u64().await?,
            short => short.into(),
        };
        if length > (limit - message.len()) as u64 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if (&mut *from).take(length).read_to_end(&mut message).await? as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_final {
            return Ok(message);
        }
        expected = CONTINUATION;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn read(mut bytes: &[u8], limit: usize) -> Result<Vec<u8>, io::ErrorKind> {
        read_text(&mut bytes, limit)
            .now_or_never()
            .unwrap()
            .map_err(|error| error.kind())
    }

    #[test]
    fn websocket_frames_match_the_examples_of_the_standard() {
        let masked = b"\x81\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58";
        assert_eq!(short_text("Hello", [0x37, 0xfa, 0x21, 0x3d]), masked);
        assert_eq!(read(b"\x01\x03Hel\x80\x02lo", 5).unwrap(), b"Hello");
        for refused in [
            &masked[..],
            b"\x88\x00",
            b"\x82\x01a",
            b"\xc1\x01a",
            b"\x80\x01a",
            b"\x01\x00\x81\x00",
        ] {
            assert_eq!(read(refused, 9), Err(io::ErrorKind::InvalidData), "{refused:?}");
        }
        let huge = b"\x81\x7f\xff\xff\xff\xff\xff\xff\xff\xff";
        assert_eq!(read(huge, 9), Err(io::ErrorKind::FileTooLarge));
    }

    #[test]
    fn websocket_message_survives_any_fragmentation_and_never_exceeds_the_limit() {
        let mut seed = 0x5eed_u64;
        let mut below = |bound: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        };
        for _ in 0..500 {
            let (mut wire, mut message, frames) = (Vec::new(), Vec::new(), 1 + below(4));
            for frame in 0..frames {
                if below(3) == 0 {
                    wire.extend(b"\x89\x02hi");
                }
                let payload = Vec::from_iter((0..1 + below(300)).map(|_| below(256) as u8));
                wire.push(u8::from(frame == 0) | if frame + 1 == frames { FINAL } else { 0 });
                match below(3) {
                    0 if payload.len() <= 125 => wire.push(payload.len() as u8),
                    1 => wire.extend([126].into_iter().chain((payload.len() as u16).to_be_bytes())),
                    _ => wire.extend([127].into_iter().chain((payload.len() as u64).to_be_bytes())),
                }
                wire.extend(&payload);
                message.extend(payload);
            }
            let limit = message.len();
            assert_eq!(read(&wire, limit), Ok(message));
            assert_eq!(read(&wire, limit - 1), Err(io::ErrorKind::FileTooLarge));
            assert_eq!(
                read(&wire[..below(wire.len())], limit),
                Err(io::ErrorKind::UnexpectedEof)
            );
            let at = below(wire.len());
            wire[at] = below(256) as u8;
            assert!(read(&wire, limit).unwrap_or_default().len() <= limit);
        }
    }
}
