//! What the console needs beside the operators' calls: how this replica stands, and tickets that carry a browser's
//! session to another one.
//!
//! A ticket is sealed and not recorded, because every open page holds fresh ones and nearly none is ever used.

use std::time::Duration;

use palyra_pki::seal::Purpose;
use palyra_platform as platform;
use palyra_proto::cluster::v1::FleetCounts;
use palyra_state::cluster;

use crate::base::convert::millis;
use crate::control::Control;

/// A ticket lasts while a page notices that its replica is lost, and the others elect a leader.
pub const HAND_OVER_LIFE: Duration = Duration::from_secs(60);
/// An election takes less than this, and is not told as a lost quorum.
const QUORUM_AGE: Duration = Duration::from_secs(4);

/// How this replica stands, by its own state: no other is asked.
#[derive(Debug)]
pub struct Standing {
    /// Its name.
    pub name: String,
    /// Where machines enrol here.
    pub enrol_addr: String,
    /// See [`Control::hears_quorum`].
    pub has_quorum: bool,
    /// The other members that serve HTTP: id and address.
    pub others: Vec<(u64, String)>,
    /// Counters of the fleet; approvals of every kind are counted.
    pub fleet: FleetCounts,
    /// The log's time, which records and deadlines have.
    pub now_ms: u64,
}

impl Control {
    /// Whether this replica has heard a quorum within the last seconds.
    #[must_use]
    pub fn hears_quorum(&self) -> bool {
        self.quorum_age() <= QUORUM_AGE.min(self.staleness())
    }

    /// How this replica stands.
    #[must_use]
    pub fn standing(&self) -> Standing {
        let view = self.replica().view();
        let members = cluster::replicas(&view)
            .into_iter()
            .filter(cluster::Replica::is_member);
        let others =
            members.filter(|other| other.id != self.replica_id() && !other.addresses.http.is_empty());
        let own = cluster::replica(&view, self.replica_id()).unwrap_or_default();
        Standing {
            name: own.name,
            enrol_addr: own.addresses.enrol,
            has_quorum: self.hears_quorum(),
            others: others.map(|other| (other.id, other.addresses.http)).collect(),
            fleet: crate::cluster::fleet(&view),
            now_ms: self.now_ms(&view),
        }
    }

    /// A session's secret, sealed for the replica `to` and for [`HAND_OVER_LIFE`].
    #[must_use]
    pub fn seal_hand_over(&self, secret: &str, to: u64) -> Option<Vec<u8>> {
        let ends = self.replica().log_ms() + millis(HAND_OVER_LIFE);
        let plain = ticket(ends, secret);
        self.kek()
            .ok()?
            .seal(
                Purpose::SessionHandOver,
                &to.to_be_bytes(),
                &plain,
                &mut platform::fill_random,
            )
            .ok()
    }

    /// The secret in a ticket that was sealed for this replica and has not expired.
    #[must_use]
    pub fn open_hand_over(&self, ticket: &[u8]) -> Option<String> {
        let plain = self
            .open_sealed(Purpose::SessionHandOver, &self.replica_id().to_be_bytes(), ticket)
            .ok()?;
        secret_of(&plain, self.replica().log_ms())
    }
}

pub(crate) fn ticket(ends: u64, secret: &str) -> Vec<u8> {
    [&ends.to_be_bytes(), secret.as_bytes()].concat()
}

pub(crate) fn secret_of(ticket: &[u8], now: u64) -> Option<String> {
    let (ends, secret) = ticket.split_first_chunk()?;
    String::from_utf8(secret.to_vec())
        .ok()
        .filter(|_| now < u64::from_be_bytes(*ends))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_keeps_its_bytes_and_expires() {
        let golden = b"\0\0\0\0\0\0\x01\x02secret";
        assert_eq!(ticket(258, "secret"), golden);
        assert_eq!(Purpose::SessionHandOver.as_str(), "session-hand-over");
        assert_eq!(Purpose::SignInState.as_str(), "sign-in-state");
        assert_eq!(secret_of(golden, 257).as_deref(), Some("secret"));
        assert_eq!(secret_of(golden, 258), None);
    }
}
