//! Support for the web console: this replica's status, and hand-over tickets that move a browser session to another
//! replica.
//!
//! A ticket is sealed instead of stored, because every open page holds fresh tickets and few are ever used.

use std::time::Duration;

use palyra_pki::seal::Purpose;
use palyra_platform as platform;
use palyra_proto::cluster::v1::FleetCounts;
use palyra_state::cluster;

use crate::base::convert::millis;
use crate::control::Control;

/// The TTL of a hand-over ticket: long enough for a page to notice a lost replica and for an election.
pub const HAND_OVER_LIFE: Duration = Duration::from_secs(60);
/// The console reports a lost quorum after this time. A normal election is shorter.
const QUORUM_AGE: Duration = Duration::from_secs(4);

/// This replica's status for the console, taken from its local state only.
#[derive(Debug)]
pub struct Standing {
    /// This replica's name.
    pub name: String,
    /// This replica's enrolment address.
    pub enrol_addr: String,
    /// See [`Control::hears_quorum`].
    pub has_quorum: bool,
    /// The other members that serve HTTP: id and address.
    pub others: Vec<(u64, String)>,
    /// Counters of the fleet; approvals of every kind are counted.
    pub fleet: FleetCounts,
    /// The current log time, which timestamps and deadlines in records use.
    pub now_ms: u64,
}

impl Control {
    /// Whether this replica had contact with a quorum in the last few seconds.
    #[must_use]
    pub fn hears_quorum(&self) -> bool {
        self.quorum_age() <= QUORUM_AGE.min(self.staleness())
    }

    /// Returns this replica's status for the console.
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
            fleet: crate::domains::cluster::status::fleet(&view),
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
    fn ticket_encoding_is_stable_and_ticket_expires() {
        let golden = b"\0\0\0\0\0\0\x01\x02secret";
        assert_eq!(ticket(258, "secret"), golden);
        assert_eq!(Purpose::SessionHandOver.as_str(), "session-hand-over");
        assert_eq!(Purpose::SignInState.as_str(), "sign-in-state");
        assert_eq!(secret_of(golden, 257).as_deref(), Some("secret"));
        assert_eq!(secret_of(golden, 258), None);
    }
}
