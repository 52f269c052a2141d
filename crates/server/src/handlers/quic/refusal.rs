//! [`Refusal`] builds the Initial packet that refuses a connection with a reason, which `quinn-proto` leaves empty.
//!
//! The layout is that of RFC 9000, sections 17.2.2 and 19.19. The packet is far smaller than the one that it answers.

use quinn_proto::ConnectionId;
use quinn_proto::crypto::ServerConfig;

/// A long header of type Initial, with a packet number of one byte.
const INITIAL: u8 = 0xC0;
/// CONNECTION_CLOSE with the transport error CONNECTION_REFUSED, caused by no frame.
const REFUSED: [u8; 3] = [0x1C, 0x02, 0x00];
/// The most bytes of a connection id.
const MAX_CID_SIZE: usize = 20;
/// The most bytes of a reason.
const REASON_MAX: usize = 255;

/// The fields of a client's Initial packet that its refusal needs.
pub(super) struct Refusal {
    version: u32,
    to_server: ConnectionId,
    to_client: ConnectionId,
}

impl Refusal {
    /// Reads the long header at the start of `datagram`.
    pub(super) fn of(datagram: &[u8]) -> Option<Refusal> {
        let (version, mut rest) = datagram.get(1..)?.split_first_chunk()?;
        let mut id = || {
            let (length, bytes) = rest.split_first()?;
            let (id, after) = bytes.split_at_checked(usize::from(*length))?;
            rest = after;
            (id.len() <= MAX_CID_SIZE).then(|| ConnectionId::new(id))
        };
        Some(Refusal {
            version: u32::from_be_bytes(*version),
            to_server: id()?,
            to_client: id()?,
        })
    }

    /// Returns the protected packet.
    pub(super) fn packet(&self, crypto: &dyn ServerConfig, reason: &str) -> Option<Vec<u8>> {
        let keys = crypto.initial_keys(self.version, &self.to_server).ok()?;
        let two_bytes = |number: usize| Some((0x4000 | u16::try_from(number).ok()?).to_be_bytes());
        let reason = &reason.as_bytes()[..reason.floor_char_boundary(REASON_MAX)];
        let tag = vec![0; keys.packet.local.tag_len()];
        let payload = [&REFUSED[..], &two_bytes(reason.len())?, reason, &tag].concat();
        let mut packet = vec![INITIAL];
        packet.extend(self.version.to_be_bytes());
        for id in [self.to_client, self.to_server] {
            packet.push(u8::try_from(id.len()).ok()?);
            packet.extend_from_slice(&id);
        }
        // An empty token, the length of the rest, and packet number 0.
        packet.push(0);
        packet.extend(two_bytes(1 + payload.len())?);
        packet.push(0);
        let header = packet.len();
        packet.extend(payload);
        keys.packet.local.encrypt(0, &mut packet, header);
        keys.header.local.encrypt(header - 1, &mut packet);
        Some(packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_read_only_if_it_is_whole_and_valid() {
        let header = |length: u8| {
            [
                &[INITIAL, 0, 0, 0, 1, length][..],
                &vec![7; length.into()],
                &[2, 8, 9],
            ]
            .concat()
        };
        for length in 0..=u8::MAX {
            let whole = header(length);
            let read = Refusal::of(&whole).map(|refusal| {
                (
                    refusal.version,
                    refusal.to_server.len(),
                    refusal.to_client.to_vec(),
                )
            });
            assert_eq!(read, (length <= 20).then(|| (1, length.into(), vec![8, 9])));
            assert!((0..whole.len()).all(|cut| Refusal::of(&whole[..cut]).is_none()));
        }
    }
}
