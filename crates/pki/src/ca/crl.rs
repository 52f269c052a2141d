//! Certificate revocation lists (RFC 5280) for external consumers. Replicas check the registry instead.
//!
//! Invariant: a CA lists only certificates that it issued itself.

use rcgen::{
    CertificateRevocationListParams, Issuer, KeyIdMethod, RevocationReason, RevokedCertParams, SerialNumber,
};
use rustls_pki_types::CertificateDer;

use super::{CaError, Signer, encoding, moment};

/// The revocation reason in a CRL entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevokedFor {
    /// The device or operator was revoked.
    PrivilegeWithdrawn,
    /// The replica was removed, together with its intermediate CA.
    Cessation,
}

/// One entry of a certificate revocation list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoked {
    /// The certificate's serial number, big endian.
    pub serial: Vec<u8>,
    /// The revocation time, in Unix milliseconds.
    pub revoked_at_ms: u64,
    /// The revocation reason.
    pub reason: RevokedFor,
}

/// An unsigned certificate revocation list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crl {
    /// The CRL number, which increases with each list from the same issuer.
    pub number: u64,
    /// The time at which the list is issued, in Unix milliseconds.
    pub this_update_ms: u64,
    /// The time by which the next list will be issued, in Unix milliseconds.
    pub next_update_ms: u64,
    /// The revoked certificates.
    pub revoked: Vec<Revoked>,
}

impl Signer {
    /// Signs a revocation list and returns it as DER.
    pub(super) fn sign_crl(&self, crl: &Crl) -> Result<Vec<u8>, CaError> {
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(self.der.as_slice()), &*self.key)
            .map_err(encoding)?;
        let revoked: Result<Vec<RevokedCertParams>, CaError> = crl.revoked.iter().map(entry).collect();
        let params = CertificateRevocationListParams {
            this_update: moment(crl.this_update_ms)?,
            next_update: moment(crl.next_update_ms)?,
            crl_number: SerialNumber::from_slice(&number_bytes(crl.number)),
            issuing_distribution_point: None,
            revoked_certs: revoked?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = params.signed_by(&issuer).map_err(encoding)?;
        Ok(signed.der().to_vec())
    }
}

/// Encodes a number as a minimal, positive DER integer.
fn number_bytes(number: u64) -> Vec<u8> {
    let mut bytes: Vec<u8> = number
        .to_be_bytes()
        .into_iter()
        .skip_while(|byte| *byte == 0)
        .collect();
    if bytes.first().is_none_or(|first| first & 0x80 != 0) {
        bytes.insert(0, 0);
    }
    bytes
}

fn entry(revoked: &Revoked) -> Result<RevokedCertParams, CaError> {
    let reason = match revoked.reason {
        RevokedFor::PrivilegeWithdrawn => RevocationReason::PrivilegeWithdrawn,
        RevokedFor::Cessation => RevocationReason::CessationOfOperation,
    };
    Ok(RevokedCertParams {
        serial_number: SerialNumber::from_slice(&revoked.serial),
        revocation_time: moment(revoked.revoked_at_ms)?,
        reason_code: Some(reason),
        invalidity_date: None,
    })
}
