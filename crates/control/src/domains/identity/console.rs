//! Support for the web console: this replica's status, and hand-over tickets that move a browser session to another
//! replica.
//!
//! Tickets are encrypted rather than stored, because every open page gets fresh tickets and few are ever used.

use std::time::Duration;

use palyra_pki::seal::Purpose;
use palyra_platform as platform;
use palyra_proto::cluster::v1::FleetCounts;
use palyra_state::{Read, cluster, tables};

use crate::base::convert::millis;
use crate::control::Control;

/// The TTL of a ticket that moves a browser session to another replica. It allows for failure detection and an
/// election.
pub const HAND_OVER_LIFE: Duration = Duration::from_secs(60);
/// The time without quorum contact after which the console shows a warning. It is longer than a normal election.
const QUORUM_AGE: Duration = Duration::from_secs(4);

/// This replica's status for the console, taken from its local state only.
#[derive(Debug)]
pub struct Standing {
    /// This replica's name.
    pub name: String,
    /// This replica's enrolment address and, after a comma, its public address if it has one.
    pub enrol_addr: String,
    /// Whether this replica had contact with a quorum in the last few seconds.
    pub has_quorum: bool,
    /// The other members that serve HTTP: id and address.
    pub others: Vec<(u64, String)>,
    /// The id and name of every replica, including removed ones.
    pub names: Vec<(u64, String)>,
    /// Fleet-wide counts. The approval count includes every kind of approval.
    pub fleet: FleetCounts,
    /// Whether the cluster has workers, or anything else for untrusted tools.
    pub uses_workers: bool,
    /// Whether the cluster has providers, or anything else for language models.
    pub uses_models: bool,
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
        let replicas = cluster::replicas(&view);
        let names = replicas
            .iter()
            .map(|replica| (replica.id, replica.name.clone()))
            .collect();
        let members = replicas.into_iter().filter(cluster::Replica::serves_clients);
        let others =
            members.filter(|other| other.id != self.replica_id() && !other.addresses.http.is_empty());
        let own = cluster::replica(&view, self.replica_id()).unwrap_or_default();
        Standing {
            name: own.name,
            enrol_addr: match own.addresses.public.as_str() {
                "" => own.addresses.enrol,
                public => format!("{},{public}", own.addresses.enrol),
            },
            has_quorum: self.hears_quorum(),
            others: others.map(|other| (other.id, other.addresses.http)).collect(),
            names,
            fleet: crate::domains::cluster::status::fleet(&view),
            uses_workers: uses_workers(&view),
            uses_models: uses_models(&view),
            now_ms: self.now_ms(&view),
        }
    }

    /// Returns the time for sealed tickets. It does not go back with log time, because a reset cannot correct them.
    pub(crate) fn ticket_time(&self) -> u64 {
        palyra_state::clock::stamp(&self.replica().view(), self.replica().log_ms())
    }

    /// Encrypts a browser session's secret into a ticket that only replica `to` accepts, for [`HAND_OVER_LIFE`].
    #[must_use]
    pub fn seal_hand_over(&self, secret: &str, to: u64) -> Option<Vec<u8>> {
        let ends = self.ticket_time() + millis(HAND_OVER_LIFE);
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

    /// Returns the session secret in a hand-over ticket, if the ticket is for this replica and has not expired.
    #[must_use]
    pub fn open_hand_over(&self, ticket: &[u8]) -> Option<String> {
        let plain = self
            .open_sealed(Purpose::SessionHandOver, &self.replica_id().to_be_bytes(), ticket)
            .ok()?;
        secret_of(&plain, self.ticket_time())
    }
}

fn uses_workers(view: &dyn Read) -> bool {
    !tables::WORKERS.is_empty(view)
        || !tables::FLEET_POLICY.is_empty(view)
        || !tables::RUNS.is_empty(view)
        || !tables::GRANTS.is_empty(view)
        || !tables::EGRESS_POLICY.is_empty(view)
        || !tables::EGRESS_PROXIES.is_empty(view)
}

fn uses_models(view: &dyn Read) -> bool {
    !tables::PROVIDERS.is_empty(view)
        || !tables::PROJECTS.is_empty(view)
        || !tables::BUDGETS.is_empty(view)
        || !tables::TASKS.is_empty(view)
        || !tables::MEMORY_SCOPES.is_empty(view)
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
    fn session_hand_over_ticket_has_a_stable_encoding_with_an_expiry() {
        let golden = b"\0\0\0\0\0\0\x01\x02secret";
        assert_eq!(ticket(258, "secret"), golden);
        assert_eq!(Purpose::SessionHandOver.as_str(), "session-hand-over");
        assert_eq!(Purpose::SignInState.as_str(), "sign-in-state");
        assert_eq!(secret_of(golden, 257).as_deref(), Some("secret"));
        assert_eq!(secret_of(golden, 258), None);
    }
}
