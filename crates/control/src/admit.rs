//! Admission: who calls, decided anew on each call and on each message of a stream.
//!
//! What never lives here: TLS (the listener has verified the chain) and what a caller may do to a certain
//! thing (`apply` decides that, at the entry's place in the log). Invariants: nobody is admitted by the
//! certificate alone: the registry must know its fingerprint, and neither it nor its holder may be revoked;
//! no node is admitted by a replica that may have missed a revocation.

use std::sync::atomic::Ordering;

use palyra_pki::{PeerIdentity, Role as CertificateRole};
use palyra_platform as platform;
use palyra_state::access::{self, OperatorStatus, Role};
use palyra_state::identity::{self, Certificate, CertificateKind, CertificateStatus, DeviceStatus};

use palyra_state::{Code, Fingerprint, Id, Read, Reject};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::{Error, Refusal};
use crate::components::connections::{ConnectionGuard, Unwelcome};
use crate::components::outbox::End;
use crate::components::registry::Entry;
use crate::control::Control;

impl Control {
    /// Admits an operator whose role is at least `needed`.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::Rejected`] with the reason; [`Error::Stale`] when this replica may have
    /// missed a revocation.
    pub fn admit_operator(&self, peer: &PeerIdentity, needed: Role) -> Result<Caller, Error> {
        self.check_fresh()?;
        self.operator_of(peer, needed)
    }

    /// Admits an operator for what must also work without a quorum: to see where the cluster stands.
    ///
    /// # Errors
    /// As [`Control::admit_operator`], save [`Error::Stale`].
    pub fn admit_operator_local(&self, peer: &PeerIdentity) -> Result<Caller, Error> {
        self.operator_of(peer, Role::Viewer)
    }

    /// Admits a node.
    ///
    /// # Errors
    /// As [`Control::admit_operator`].
    pub fn admit_node(&self, peer: &PeerIdentity) -> Result<Caller, Error> {
        self.check_fresh()?;
        let device_id = self.replica().look(|state| self.node_of(peer, state))?;
        Ok(Caller::Node {
            device_id,
            fingerprint: fingerprint(peer),
        })
    }

    /// Admits a node whose message names a device: it must be the certificate's.
    ///
    /// # Errors
    /// As [`Control::admit_node`]; [`Error::Invalid`] when the text is no ULID; [`Error::Rejected`] when it
    /// is another device's.
    pub fn admit_node_as(&self, peer: &PeerIdentity, claimed: &str) -> Result<Caller, Error> {
        let caller = self.admit_node(peer)?;
        let claimed_id = crate::base::selector::parse_id("device_id", claimed)?;
        match &caller {
            Caller::Node { device_id, .. } if *device_id == claimed_id => Ok(caller),
            _ => Err(Reject::new(
                Code::NotYours,
                [&format!("node/{}", peer.id.id()), &format!("node/{claimed}")],
            )
            .into()),
        }
    }

    /// [`Control::admit_node_as`] for a message in a session. The state is asked again when anything has changed in it
    /// that the last answer rests on.
    pub(crate) fn admit_message(
        &self,
        entry: &Entry,
        peer: &PeerIdentity,
        claimed: &str,
    ) -> Result<Caller, Error> {
        // Read first: what changes from here on is seen by the next message.
        let changes = self.replica().trust_changes();
        let in_time = (peer.not_before_ms..=peer.not_after_ms).contains(&platform::wall_ms());
        let known = entry.admitted.load(Ordering::Acquire) == changes
            && in_time
            && peer.fingerprint == entry.peer.fingerprint
            && Id::parse(claimed) == Some(entry.device_id);
        if known {
            self.check_fresh()?;
            return Ok(Caller::Node {
                device_id: entry.device_id,
                fingerprint: fingerprint(peer),
            });
        }
        let caller = self.admit_node_as(peer, claimed)?;
        entry.admitted.store(changes, Ordering::Release);
        Ok(caller)
    }

    /// Whether this replica has heard from a quorum lately enough to serve nodes.
    ///
    /// # Errors
    /// [`Error::Stale`].
    pub fn check_fresh(&self) -> Result<(), Error> {
        let age = self.quorum_age();
        // Planted: what this replica knew once is good for ever.
        if age > self.staleness() && !palyra_fault::planted("stale-serves-on") {
            return Err(Error::Stale { age_ms: millis(age) });
        }
        Ok(())
    }

    fn operator_of(&self, peer: &PeerIdentity, needed: Role) -> Result<Caller, Error> {
        self.replica().look(|state| self.operator_in(state, peer, needed))
    }

    fn operator_in(&self, state: &dyn Read, peer: &PeerIdentity, needed: Role) -> Result<Caller, Error> {
        let shown = fingerprint(peer);
        if access::is_token_key(shown) {
            access::check_token(state, shown, peer.id.id(), self.now_ms(state))?;
        } else {
            self.certificate_of(peer, CertificateRole::Operator, state)?;
        }
        let name = peer.id.id();
        let operator =
            access::operator(state, name).ok_or_else(|| Reject::new(Code::NoSuchOperator, [&name]))?;
        if operator.status() != OperatorStatus::Active {
            return Err(Reject::new(Code::OperatorRemoved, [&operator.name]).into());
        }
        let role = access::role_with(state, operator.role(), shown);
        if role < needed {
            let who = format!("operator/{}", operator.name);
            let refusal = Reject::new(Code::RoleTooLow, [&who, &role.as_str(), &needed.as_str()]);
            return Err(refusal.naming_credential(state, shown).into());
        }
        Ok(Caller::Operator {
            name: operator.name,
            role,
            fingerprint: shown,
        })
    }

    fn node_of(&self, peer: &PeerIdentity, view: &dyn Read) -> Result<Id, Error> {
        let certificate = self.certificate_of(peer, CertificateRole::Node, view)?;
        let device_id = Id::parse(&certificate.subject)
            .ok_or_else(|| Error::Internal(format!("certificate of device {:?}", certificate.subject)))?;
        let device =
            identity::device(view, device_id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&device_id]))?;
        match device.status() {
            DeviceStatus::Trusted => Ok(device_id),
            // Planted: as in the state's own rules.
            DeviceStatus::Revoked if palyra_fault::planted("revoked-let-in") => Ok(device_id),
            DeviceStatus::Revoked => Err(Reject::new(Code::DeviceRevoked, [&device_id]).into()),
        }
    }

    /// The registry's record of the certificate that was shown, if it and its time are good.
    fn certificate_of(
        &self,
        peer: &PeerIdentity,
        role: CertificateRole,
        view: &dyn Read,
    ) -> Result<Certificate, Error> {
        if peer.id.trust_domain() != self.trust_domain() {
            let (found, expected) = (
                peer.id.trust_domain().to_string(),
                self.trust_domain().to_string(),
            );
            return Err(Refusal::OtherCluster { found, expected }.into());
        }
        if peer.id.role() != role {
            let found = peer.id.role().to_string();
            return Err(Refusal::WrongRole {
                found,
                expected: role.as_str(),
            }
            .into());
        }
        let shown = fingerprint(peer);
        let now_ms = platform::wall_ms();
        if now_ms < peer.not_before_ms {
            return Err(Refusal::NotYetValid {
                not_before_ms: peer.not_before_ms,
                now_ms,
            }
            .into());
        }
        // Planted: a stream that is open outlives its certificate.
        if now_ms > peer.not_after_ms && !palyra_fault::planted("expiry-unwatched") {
            return Err(Reject::new(Code::CertificateExpired, [&shown, &peer.not_after_ms]).into());
        }
        let certificate = identity::certificate_by_fingerprint(view, shown)
            .filter(|known| known.kind() == kind_of(role) && known.subject == peer.id.id())
            .ok_or_else(|| Reject::new(Code::CertificateUnknown, [&shown]))?;
        if certificate.status() == CertificateStatus::Revoked && !palyra_fault::planted("revoked-let-in") {
            // A revoked device says so itself, which is of more use than the name of a certificate.
            return Err(self.revoked(&certificate, view).into());
        }
        if certificate.status() == CertificateStatus::Superseded {
            return Err(Reject::new(Code::CertificateSuperseded, [&shown, &certificate.subject]).into());
        }
        Ok(certificate)
    }

    fn revoked(&self, certificate: &Certificate, view: &dyn Read) -> Reject {
        let device = match certificate.kind() {
            CertificateKind::Node => {
                Id::parse(&certificate.subject).and_then(|id| identity::device(view, id))
            }
            CertificateKind::Operator | CertificateKind::Replica => None,
        };
        match device {
            Some(device) if device.status() == DeviceStatus::Revoked => {
                Reject::new(Code::DeviceRevoked, [&device.id])
            }
            None if certificate.kind() == CertificateKind::Node => {
                let banned = Id::parse(&certificate.subject).filter(|id| identity::ban(view, *id).is_some());
                match banned {
                    Some(id) => Reject::new(Code::DeviceRevoked, [&id]),
                    None => Reject::new(Code::CertificateRevoked, [&certificate.fingerprint]),
                }
            }
            _ => Reject::new(Code::CertificateRevoked, [&certificate.fingerprint]),
        }
    }

    /// Whether a connection with this certificate may stay open: everything that admission checks but
    /// freshness.
    pub(crate) fn may_stay(&self, peer: &PeerIdentity) -> Result<(), Error> {
        match peer.id.role() {
            CertificateRole::Operator => self.operator_of(peer, Role::Viewer).map(drop),
            CertificateRole::Node => self.replica().look(|state| self.node_of(peer, state)).map(drop),
            other => Err(Refusal::WrongRole {
                found: other.to_string(),
                expected: "node or operator",
            }
            .into()),
        }
    }
}

/// Why a connection or session ends whose certificate is refused now. A certificate that is not valid at this
/// time is no revoked one: its holder may come back with another.
pub(crate) fn end_of(refused: &Error) -> End {
    match refused {
        Error::Rejected(reject) if matches!(reject.kind(), Code::CertificateExpired | Code::TokenExpired) => {
            End::Expired
        }
        Error::Rejected(reject) if reject.kind() == Code::CertificateSuperseded => End::Replaced,
        Error::Refused(Refusal::NotYetValid { .. }) => End::Expired,
        _ => End::Revoked,
    }
}

/// The shown certificate's fingerprint, in the state's type.
pub(crate) fn fingerprint(peer: &PeerIdentity) -> Fingerprint {
    Fingerprint::from_bytes(peer.fingerprint)
}

fn kind_of(role: CertificateRole) -> CertificateKind {
    match role {
        CertificateRole::Operator => CertificateKind::Operator,
        CertificateRole::Replica => CertificateKind::Replica,
        CertificateRole::Node | CertificateRole::Worker | CertificateRole::Egress => CertificateKind::Node,
    }
}

impl Control {
    /// Enters an accepted mTLS connection of a node or operator. Wait for [`ConnectionGuard::closed`] beside
    /// the connection's own work.
    ///
    /// # Errors
    /// [`Unwelcome`], with what [`Control::admit_node`] and [`Control::admit_operator_local`] refuse, or with
    /// [`Error::Busy`].
    pub fn accept(&self, peer: &PeerIdentity, source: &str) -> Result<ConnectionGuard, Box<Unwelcome>> {
        let entered = self.connections().enter(peer.clone(), source.to_owned());
        let mut guard = entered.map_err(|error| Box::new(Unwelcome { error, stays: None }))?;
        match self.may_stay(peer) {
            Ok(()) => {
                self.connections().let_in(peer);
                Ok(guard)
            }
            Err(error) => {
                // An operator's connection stays open, and each of its calls is counted.
                if peer.id.role() != CertificateRole::Operator {
                    self.note_denial(Some(peer.id.id()), source, "connect", &error);
                }
                self.connections().refuse(&mut guard, end_of(&error));
                Err(Box::new(Unwelcome {
                    error,
                    stays: Some(guard),
                }))
            }
        }
    }

    /// How many connections of nodes and operators are open on this replica.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.connections().count()
    }

    /// Closes those connections of a subject that admission would refuse now.
    pub(crate) fn recheck_connections(&self, subject: Option<&str>) {
        let connections = self.connections();
        let candidates = subject.map_or_else(|| connections.all(), |subject| connections.of_subject(subject));
        for (id, peer) in candidates {
            if let Err(error) = self.may_stay(&peer) {
                let source = connections.source(id).unwrap_or_default();
                tracing::info!(peer = %peer.id, source, cause = %error, "closing a connection");
                connections.close(id, end_of(&error));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_registry_has_revoked_ends_as_revoked() {
        let at = Id::ZERO;
        let expired = Reject::new(Code::CertificateExpired, [&at, &1]);
        assert_eq!(end_of(&expired.into()), End::Expired);
        let early = Refusal::NotYetValid {
            not_before_ms: 2,
            now_ms: 1,
        };
        assert_eq!(end_of(&early.into()), End::Expired);
        let replaced = Reject::new(Code::CertificateSuperseded, [&at, &1]);
        assert_eq!(end_of(&replaced.into()), End::Replaced);
        for code in [Code::DeviceRevoked, Code::CertificateRevoked] {
            assert_eq!(end_of(&Reject::new(code, [&at]).into()), End::Revoked);
        }
    }
}
