//! Admission: authenticates the caller again on every call and on every message of a stream.
//!
//! The listener has already verified the TLS chain, and `apply` later decides what the caller may do to a given record.
//! A valid certificate is not enough: its fingerprint must be in the state, and neither it nor its holder may be
//! revoked. A replica that may have missed a revocation admits no node.

use std::sync::atomic::Ordering;

use palyra_pki::{PeerIdentity, Role as CertificateRole};
use palyra_platform as platform;
use palyra_state::access::{self, Role};
use palyra_state::identity::{self, Certificate, CertificateKind, CertificateStatus, DeviceStatus};
use palyra_state::rights::{Permission, Rights};
use palyra_state::teams::{self, Teams};
use palyra_state::{Code, Fingerprint, Id, Read, Reject, backup};

use crate::base::caller::{Access, Caller, ForTeams};
use crate::base::convert::millis;
use crate::base::error::{Error, Refusal};
use crate::components::connections::{ConnectionGuard, Unwelcome};
use crate::components::outbox::End;
use crate::components::registry::Entry;
use crate::control::Control;

impl Control {
    /// Admits an operator who has a permission, or returns the reason for refusing.
    ///
    /// Fails with [`Error::Stale`] if this replica may have missed a revocation. An operator who is limited to teams
    /// passes only on the handle that [`Control::admit_call`] has returned for them.
    pub fn admit_operator(
        &self,
        peer: &PeerIdentity,
        permission: Permission<'static>,
    ) -> Result<Caller, Error> {
        self.check_fresh()?;
        let rights = self.authorise(peer, Access::view(permission))?;
        self.check_own_teams(&rights.operator().name, rights.teams())?;
        Ok(Caller::of(&rights))
    }

    /// Admits an operator to a call, and returns the handle that serves it with the records of their teams.
    pub fn admit_call(&self, peer: &PeerIdentity, access: Access) -> Result<(Control, Caller), Error> {
        self.check_fresh()?;
        let rights = self.authorise(peer, access)?;
        self.note_use(&rights, access.permission);
        Ok(self.serving(&rights, access))
    }

    /// Like [`Control::admit_call`], without the staleness check. It does not count as a use of the right.
    pub fn admit_local_call(&self, peer: &PeerIdentity, access: Access) -> Result<(Control, Caller), Error> {
        self.check_not_in_drill()?;
        Ok(self.serving(&self.authorise(peer, access)?, access))
    }

    /// The rights of a credential that has been authenticated, from local state.
    #[must_use]
    pub fn rights_of(&self, peer: &PeerIdentity) -> Rights {
        self.replica()
            .look(|state| Rights::of(state, peer.id.id(), fingerprint(peer)))
    }

    /// Decides whether these rights allow a call, for a page that offers it.
    pub fn check_access(&self, rights: &Rights, access: Access) -> Result<(), Reject> {
        self.replica().look(|state| access.check(state, rights))
    }

    fn serving(&self, rights: &Rights, access: Access) -> (Control, Caller) {
        let teams = rights.teams().filter(|_| access.teams == ForTeams::View);
        (self.within(teams), Caller::of(rights))
    }

    /// Authenticates an operator from local state, and returns their rights if those allow `access`.
    pub(crate) fn authorise(&self, peer: &PeerIdentity, access: Access) -> Result<Rights, Error> {
        self.replica().look(|state| {
            let rights = self.authenticate(state, peer)?;
            // Deliberate bug for the fault harness: only apply looks at a list of rights, so reads ignore it.
            if rights.has_list() && palyra_fault::planted("rights-list-unread") {
                return Ok(rights);
            }
            match access.check(state, &rights) {
                Ok(()) => Ok(rights),
                Err(mut reject) if reject.kind() == Code::RoleTooLow => {
                    reject.args[0].insert_str(0, "operator/");
                    Err(reject.naming_credential(state, rights.credential()).into())
                }
                Err(reject) => Err(reject.into()),
            }
        })
    }

    /// Checks that this handle reads exactly the caller's teams. If they have changed, the client calls again.
    pub(crate) fn check_teams(&self, caller: &Caller) -> Result<(), Error> {
        let Caller::Operator {
            name,
            role,
            fingerprint,
            ..
        } = caller
        else {
            return self.check_own_teams("", None);
        };
        // An admin is never limited, which saves a read.
        let limit = |state: &dyn Read| teams::restriction_of(state, name, *fingerprint).teams;
        let teams = if *role < Role::Admin {
            self.replica().look(limit)
        } else {
            None
        };
        self.check_own_teams(name, teams)
    }

    fn check_own_teams(&self, name: &str, teams: Option<Teams>) -> Result<(), Error> {
        match (teams, self.teams()) {
            (teams, own) if teams.as_ref() == own => Ok(()),
            (Some(teams), None) => Err(Reject::new(Code::NotForTeams, [&name, &teams]).into()),
            _ => Err(Refusal::TeamsChanged.into()),
        }
    }

    /// Admits an operator without the staleness check, for status calls that must work without a quorum.
    pub fn admit_operator_local(&self, peer: &PeerIdentity) -> Result<Caller, Error> {
        let rights = self.replica().look(|state| self.authenticate(state, peer))?;
        Ok(Caller::of(&rights))
    }

    /// Authenticates a node. Fails with [`Error::Stale`] if this replica may have missed a revocation.
    pub fn admit_node(&self, peer: &PeerIdentity) -> Result<Caller, Error> {
        self.check_fresh()?;
        let device_id = self.replica().look(|state| self.node_of(peer, state))?;
        Ok(Caller::Node {
            device_id,
            fingerprint: fingerprint(peer),
        })
    }

    /// Admits a node, and checks that the device id in its message is that of its certificate.
    ///
    /// Fails with [`Error::Invalid`] if `claimed` is not a ULID, and with [`Error::Rejected`] if it names another
    /// device.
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

    /// Authenticates the sender of a session message, like [`Control::admit_node_as`]. The result is cached until the
    /// record of the device or of its certificate changes.
    pub(crate) fn admit_message(
        &self,
        entry: &Entry,
        peer: &PeerIdentity,
        claimed: &str,
    ) -> Result<Caller, Error> {
        // Read the counter before the check, so that a concurrent change invalidates the cache for the next message.
        let changes = self
            .replica()
            .trust_changes(entry.device_id, fingerprint(&entry.peer));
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

    /// Fails with [`Error::Stale`] or [`Error::NotServing`] unless this replica may serve callers.
    pub fn check_fresh(&self) -> Result<(), Error> {
        self.check_not_in_drill()?;
        self.check_quorum_contact()?;
        if self.is_passive() {
            return Err(Error::NotServing {
                cause: "it is a standby or a spare",
            });
        }
        Ok(())
    }

    fn check_not_in_drill(&self) -> Result<(), Error> {
        if self.replica().is_isolated() {
            return Err(Error::NotServing {
                cause: "a drill has cut it off",
            });
        }
        Ok(())
    }

    /// Returns [`Error::Stale`] unless this replica had contact with a quorum recently enough to rely on its state.
    pub fn check_quorum_contact(&self) -> Result<(), Error> {
        let age = self.quorum_age();
        // Deliberate bug for the fault harness: a stale replica keeps serving.
        if age > self.staleness() && !palyra_fault::planted("stale-serves-on") {
            return Err(Error::Stale { age_ms: millis(age) });
        }
        Ok(())
    }

    fn authenticate(&self, state: &dyn Read, peer: &PeerIdentity) -> Result<Rights, Error> {
        backup::check_open_to(state, peer.id.id())?;
        let shown = fingerprint(peer);
        if access::is_token_key(shown) {
            access::check_token(state, shown, peer.id.id(), self.now_ms(state))?;
        } else {
            self.certificate_of(peer, CertificateRole::Operator, state)?;
        }
        let name = peer.id.id();
        let operator =
            access::operator(state, name).ok_or_else(|| Reject::new(Code::NoSuchOperator, [&name]))?;
        // Reading the time costs a lookup, which only an operator with an expiry needs.
        let now = if operator.expires_at == 0 {
            0
        } else {
            self.now_ms(state)
        };
        operator.check_access(now)?;
        Ok(Rights::of_record(state, operator, shown))
    }

    fn node_of(&self, peer: &PeerIdentity, view: &dyn Read) -> Result<Id, Error> {
        let view = view.whole();
        backup::check_open(view)?;
        let certificate = self.certificate_of(peer, CertificateRole::Node, view)?;
        let device_id = Id::parse(&certificate.subject)
            .ok_or_else(|| Error::Internal(format!("certificate of device {:?}", certificate.subject)))?;
        let device =
            identity::device(view, device_id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&device_id]))?;
        match device.status() {
            DeviceStatus::Trusted => Ok(device_id),
            // Deliberate bug for the fault harness: admit a revoked device. The state machine has the same bug.
            DeviceStatus::Revoked if palyra_fault::planted("revoked-let-in") => Ok(device_id),
            DeviceStatus::Revoked => Err(Reject::new(Code::DeviceRevoked, [&device_id]).into()),
        }
    }

    /// Returns the record of the presented certificate, if it is known, currently valid and not revoked.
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
        // Deliberate bug for the fault harness: a stream stays open after its certificate expires.
        if now_ms > peer.not_after_ms && !palyra_fault::planted("expiry-unwatched") {
            return Err(Reject::new(Code::CertificateExpired, [&shown, &peer.not_after_ms]).into());
        }
        let certificate = identity::certificate_by_fingerprint(view, shown)
            .filter(|known| known.kind() == kind_of(role) && known.subject == peer.id.id())
            .ok_or_else(|| Reject::new(Code::CertificateUnknown, [&shown]))?;
        if certificate.status() == CertificateStatus::Revoked && !palyra_fault::planted("revoked-let-in") {
            // If the whole device is revoked, report that: it is more useful than a certificate's fingerprint.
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

    /// Returns the peer as if it had presented its current certificate, if a renewal has replaced the one that it did
    /// present. Only an open stream may use this: a replaced certificate opens nothing.
    pub(crate) fn renewal_of(&self, peer: &PeerIdentity) -> Option<PeerIdentity> {
        let new = self.replica().look(|state| {
            let old = identity::certificate_by_fingerprint(state, fingerprint(peer));
            let old = old.filter(|it| it.status() == CertificateStatus::Superseded)?;
            let all = identity::certificates_of(state, old.kind(), &old.subject);
            all.into_iter()
                .rfind(|it| it.status() == CertificateStatus::Active)
        })?;
        Some(PeerIdentity {
            fingerprint: new.fingerprint.to_bytes(),
            not_after_ms: new.not_after,
            ..peer.clone()
        })
    }

    /// Checks whether a connection may stay open, by authenticating its peer again. Does not require quorum contact.
    pub(crate) fn may_stay(&self, peer: &PeerIdentity) -> Result<(), Error> {
        match peer.id.role() {
            CertificateRole::Operator => self.admit_operator_local(peer).map(drop),
            CertificateRole::Node => self.replica().look(|state| self.node_of(peer, state)).map(drop),
            other => Err(Refusal::WrongRole {
                found: other.to_string(),
                expected: "node or operator",
            }
            .into()),
        }
    }
}

/// Maps an admission error to the reason for closing a connection or session. An expired or not yet valid certificate
/// does not count as revoked, because its holder may reconnect with another. Nor does the hold of a restored cluster.
pub(crate) fn end_of(refused: &Error) -> End {
    match refused {
        Error::Rejected(reject) if matches!(reject.kind(), Code::CertificateExpired | Code::TokenExpired) => {
            End::Expired
        }
        Error::Rejected(reject) if reject.kind() == Code::CertificateSuperseded => End::Replaced,
        Error::Rejected(reject) if reject.kind() == Code::ClusterHeld => End::Lost,
        Error::Refused(Refusal::NotYetValid { .. }) => End::Expired,
        _ => End::Revoked,
    }
}

/// Returns the fingerprint of the peer's certificate, as the state machine's type.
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
    /// Registers an mTLS connection of a node or operator. The server must close the connection when
    /// [`ConnectionGuard::closed`] resolves.
    ///
    /// Returns [`Unwelcome`] if admission refuses the peer, or with [`Error::Busy`] if there are too many connections.
    pub fn accept(&self, peer: &PeerIdentity, source: &str) -> Result<ConnectionGuard, Box<Unwelcome>> {
        let entered = self.connections().enter(peer.clone(), source.to_owned());
        let mut guard = entered.map_err(|error| Box::new(Unwelcome { error, stays: None }))?;
        match self.may_stay(peer) {
            Ok(()) => {
                self.connections().limit_node_connections(peer);
                Ok(guard)
            }
            Err(error) => {
                // A refused operator's connection stays open, so its denials are counted per call instead.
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

    /// Returns the number of open node and operator connections on this replica.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.connections().count()
    }

    /// Closes the connections whose credentials are no longer valid. Checks only those of `subject`, if it is given.
    pub(crate) fn recheck_connections(&self, subject: Option<&str>) {
        let connections = self.connections();
        let candidates = subject.map_or_else(|| connections.all(), |subject| connections.of_subject(subject));
        for (id, peer) in candidates {
            if let Err(error) = self.may_stay(&peer) {
                if self
                    .renewal_of(&peer)
                    .is_some_and(|new| self.may_stay(&new).is_ok() && connections.renew(id, new))
                {
                    continue;
                }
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
    fn expired_or_replaced_certificate_is_not_reported_as_revoked() {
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
