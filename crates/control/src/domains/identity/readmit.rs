//! Readmits nodes and operators whose certificates are missing from the state after a restore.
//!
//! `palyra_state::backup` decides who is eligible. A certificate is proposed only after its chain is verified and the
//! caller has proved that it holds the key.

use bytes::Bytes;
use palyra_pki::chain::{Usage, verify_chain};
use palyra_pki::identity::{is_signed_by, issuing_authority};
use palyra_pki::{IssuedCert, PeerIdentity, Role, credential};
use palyra_state::backup::{self, Readmit};
use palyra_state::identity::{CertificateKind, NewCertificate};
use palyra_state::{Id, ca, tables};

use crate::base::error::Error;
use crate::control::Control;
use crate::domains::identity::admit::fingerprint;
use crate::domains::identity::pairing::requests::new_certificate;

impl Control {
    /// Records the certificate (DER) of a verified caller if a restore has lost it. Normal admission follows.
    ///
    /// An error means that the cluster cannot decide now. The server then closes the connection, because a refusal
    /// would make the node stop permanently.
    pub async fn readmit(&self, peer: &PeerIdentity, der: &[u8]) -> Result<(), Error> {
        let kind = match peer.id.role() {
            Role::Node => CertificateKind::Node,
            Role::Operator => CertificateKind::Operator,
            _ => return Ok(()),
        };
        if self.restored_as().is_none()
            || self
                .replica()
                .look(|state| tables::CERTIFICATES.has(state, fingerprint(peer)))
        {
            return Ok(());
        }
        let Some((replica_id, authority_number)) = issuing_authority(der) else {
            return Ok(());
        };
        let issuer = ca::authority(&self.replica().view(), replica_id, authority_number).unwrap_or_default();
        let shown = IssuedCert {
            der: der.to_vec(),
            fingerprint: peer.fingerprint,
            serial: peer.serial.clone(),
            not_before_ms: peer.not_before_ms,
            not_after_ms: peer.not_after_ms,
            spki_sha256: peer.spki_sha256,
        };
        let command = Readmit {
            kind: kind.into(),
            subject: peer.id.id().to_owned(),
            certificate: NewCertificate {
                authority_number,
                ..new_certificate(&shown, replica_id)?
            },
            is_issuer_known: issuer
                .certificates
                .iter()
                .any(|known| is_signed_by(der, &known.der)),
        };
        let now = self.now_ms(&self.replica().view());
        if !backup::may_readmit(&self.replica().view(), &command, now) {
            return Ok(());
        }
        match self.propose(self.fresh_id(), self.as_replica(), command).await {
            Ok(written) => self.applied(written.receipt).await,
            Err(Error::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Readmits a node with an expired certificate after a restore. The node must have proved that it holds the key.
    pub(crate) async fn readmit_expired(&self, device_id: Id, chain: &[Bytes]) -> Result<(), Error> {
        let chain = credential::to_rustls(&chain.iter().map(|der| der.to_vec()).collect::<Vec<_>>());
        let Some(Ok(leaf)) = chain.first().map(|leaf| PeerIdentity::from_der(leaf)) else {
            return Ok(());
        };
        match verify_chain(
            &chain,
            &self.trust_bundle()?,
            Usage::Client,
            &[Role::Node],
            leaf.not_after_ms,
        ) {
            Ok(peer) if Id::parse(peer.id.id()) == Some(device_id) => self.readmit(&peer, &chain[0]).await,
            _ => Ok(()),
        }
    }
}
