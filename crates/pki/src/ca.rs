//! Issues certificates. The cluster has a [`Root`] CA, and each replica has an intermediate CA ([`Authority`]).
//!
//! Callers decide who may have a certificate. They issue it, commit a record of it, and only then return it.
//!
//! Invariants: names and key usages come from the arguments, never from the signing request; a leaf never outlives its
//! issuer; an intermediate CA cannot issue CAs (path length 0); serial numbers are 127 random bits.

mod crl;
mod extension;

pub use crl::{Crl, Revoked, RevokedFor};
pub use extension::extension_of;

use std::net::IpAddr;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateDer;
use time::OffsetDateTime;

use crate::codec::{Fingerprint, sha256};
use crate::entropy::draw;
use crate::identity::{IdentityError, parse_certificate, to_ms};
use crate::keys::{KeyError, KeyPair, check_csr};
use crate::moment::date;
use crate::{Entropy, Role, SpiffeId, TrustDomain};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The lifetime of a root CA in milliseconds: ten years.
pub const ROOT_VALIDITY_MS: u64 = 3653 * DAY_MS;
/// The lifetime of a replica's intermediate CA in milliseconds: one year.
pub const AUTHORITY_VALIDITY_MS: u64 = 365 * DAY_MS;
/// The default lifetime of a node's certificate in milliseconds: 24 hours.
pub const NODE_VALIDITY_MS: u64 = DAY_MS;
/// How far certificates are backdated, in milliseconds, so that a peer with a slow clock accepts them. A short-lived
/// certificate is backdated by at most a quarter of its lifetime.
pub const BACKDATE_MS: u64 = 5 * 60 * 1000;
/// The maximum number of DNS names and IP addresses in a certificate.
pub const MAX_NAMES: usize = 32;

/// The error returned when a certificate cannot be issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CaError {
    /// The signing request or key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A name or the issuer's certificate is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The private key isn't the certificate's.
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    /// The certificate is not a CA certificate.
    #[error("the certificate is not a certificate authority")]
    NotAnAuthority,
    /// The issuer's certificate has expired.
    #[error(
        "the issuing certificate expired on {}, and this machine's clock shows {}; renew it first",
        date(*.not_after_ms), date(*.now_ms)
    )]
    IssuerExpired {
        /// The issuer's expiry time, in Unix milliseconds.
        not_after_ms: u64,
        /// The current time according to the caller, in Unix milliseconds.
        now_ms: u64,
    },
    /// The requested identity belongs to another trust domain.
    #[error("{id} is not in this authority's trust domain {domain}")]
    OtherDomain {
        /// The requested identity.
        id: String,
        /// The issuer's trust domain.
        domain: String,
    },
    /// The host names or addresses are malformed, too many, or not allowed for this identity.
    #[error("{0}")]
    Names(String),
    /// The clock or the validity can't be written into a certificate.
    #[error("the time {0} ms can't be written into a certificate")]
    Time(u64),
    /// Encoding the certificate failed.
    #[error("the certificate could not be encoded: {0}")]
    Encoding(String),
}

/// A newly issued certificate, with the metadata that the registry stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCert {
    /// The certificate, DER.
    pub der: Vec<u8>,
    /// SHA-256 of `der`.
    pub fingerprint: Fingerprint,
    /// The serial number, lower-case hexadecimal.
    pub serial: String,
    /// First millisecond of validity.
    pub not_before_ms: u64,
    /// The expiry time in Unix milliseconds, rounded down to a whole second.
    pub not_after_ms: u64,
    /// SHA-256 of the subject public key info.
    pub spki_sha256: [u8; 32],
}

/// The validity period, key hash and serial number of a CA certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// First millisecond of validity.
    pub not_before_ms: u64,
    /// Last millisecond of validity.
    pub not_after_ms: u64,
    /// SHA-256 of the subject public key info.
    pub spki_sha256: [u8; 32],
    /// The serial number, big endian.
    pub serial: Vec<u8>,
}

/// Parses the DER certificate of a root or intermediate CA.
pub fn describe(der: &[u8]) -> Result<Described, IdentityError> {
    let parsed = parse_certificate(der)?;
    Ok(Described {
        not_before_ms: to_ms(parsed.validity().not_before.timestamp()),
        not_after_ms: to_ms(parsed.validity().not_after.timestamp()),
        spki_sha256: sha256(parsed.public_key().raw),
        serial: parsed.tbs_certificate.raw_serial().to_vec(),
    })
}

/// The host names and IP addresses in a server's certificate. Empty for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames {
    /// DNS names.
    pub dns: Vec<String>,
    /// IP addresses.
    pub ips: Vec<IpAddr>,
}

impl HostNames {
    /// Splits hosts into IP addresses and DNS names, adds `localhost`, and removes duplicates.
    pub fn from_hosts<S: AsRef<str>>(hosts: impl IntoIterator<Item = S>) -> Self {
        let mut names = Self {
            dns: vec!["localhost".to_owned()],
            ips: Vec::new(),
        };
        for host in hosts {
            let host = host.as_ref().trim_start_matches('[').trim_end_matches(']');
            match host.parse::<IpAddr>() {
                Ok(ip) if ip.is_unspecified() || names.ips.contains(&ip) => {}
                Ok(ip) => names.ips.push(ip),
                Err(_) if host.is_empty() || names.dns.iter().any(|known| known == host) => {}
                Err(_) => names.dns.push(host.to_owned()),
            }
        }
        names
    }
}

/// The cluster's root CA: self-signed, P-256, valid for ten years. It mainly signs intermediate CAs.
#[derive(Debug)]
pub struct Root(Signer);

impl Root {
    /// Creates a cluster's first root CA with a key from `rng`, valid from five minutes before `now_ms`.
    pub fn create(
        cluster_id: &str,
        domain: &TrustDomain,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<Self, CaError> {
        Self::create_next(cluster_id, 1, domain, now_ms, rng)
    }

    /// Creates the cluster's `number`-th root CA. Every root after the first has the number in its subject.
    pub fn create_next(
        cluster_id: &str,
        number: u32,
        domain: &TrustDomain,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<Self, CaError> {
        let key = KeyPair::generate(rng)?;
        let name = match number {
            0 | 1 => format!("palyra {cluster_id} root"),
            later => format!("palyra {cluster_id} root {later}"),
        };
        let mut params = base_params(&name, domain, now_ms, ROOT_VALIDITY_MS, u64::MAX, rng)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(encoding)?;
        Self::open(certificate.der().to_vec(), key)
    }

    /// Loads a root CA from its DER certificate and key. Fails if they do not match or the certificate is not a CA.
    pub fn open(der: Vec<u8>, key: KeyPair) -> Result<Self, CaError> {
        Signer::open(der, Arc::new(key)).map(Self)
    }

    /// The root certificate, DER.
    pub fn der(&self) -> &[u8] {
        &self.0.der
    }

    /// The root CA's private key. Encrypt it before storing it.
    pub fn key(&self) -> &KeyPair {
        &self.0.key
    }

    /// The root CA's expiry time, in Unix milliseconds.
    pub fn not_after_ms(&self) -> u64 {
        self.0.not_after_ms
    }

    /// The trust domain that the root is for.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.0.domain
    }

    /// SHA-256 of the root's public key info: the pin in tickets and join tokens.
    pub fn pin(&self) -> [u8; 32] {
        self.0.key.spki_sha256()
    }

    /// Signs a replica's first intermediate CA (path length 0, one year) for the key in its signing request.
    pub fn sign_authority(
        &self,
        csr_der: &[u8],
        replica_id: u64,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        self.sign_next_authority(csr_der, replica_id, 1, now_ms, rng)
    }

    /// Signs a replica's `number`-th intermediate CA. Every CA after the first has the number in its subject, because
    /// verifiers look up an issuer and its CRL by subject.
    pub fn sign_next_authority(
        &self,
        csr_der: &[u8],
        replica_id: u64,
        number: u32,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        let request = check_csr(csr_der)?;
        let name = match number {
            0 | 1 => format!("palyra replica {replica_id} authority"),
            later => format!("palyra replica {replica_id} authority {later}"),
        };
        self.certify(&name, &request.public_key, u64::MAX, now_ms, rng)
    }

    /// Cross-signs an intermediate CA from another of the cluster's roots, keeping its key, subject and expiry. Chains
    /// through either root are then valid.
    pub fn certify_authority(
        &self,
        authority_der: &[u8],
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        let signed = Certified::read(authority_der)?;
        self.certify(&signed.name, &signed.public_key, signed.not_after_ms, now_ms, rng)
    }

    /// Re-signs an intermediate CA for a year from `now_ms`, keeping its key and subject.
    pub fn extend_authority(
        &self,
        authority_der: &[u8],
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        let signed = Certified::read(authority_der)?;
        self.certify(&signed.name, &signed.public_key, u64::MAX, now_ms, rng)
    }

    fn certify(
        &self,
        name: &str,
        public_key: &impl PublicKeyData,
        end_ms: u64,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        let limit = self.0.usable_until(now_ms)?.min(end_ms);
        let mut params = base_params(name, &self.0.domain, now_ms, AUTHORITY_VALIDITY_MS, limit, rng)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        self.0.sign(params, public_key)
    }

    /// Signs a revocation list (CRL) for certificates that this root CA issued.
    pub fn sign_crl(&self, crl: &Crl) -> Result<Vec<u8>, CaError> {
        self.0.sign_crl(crl)
    }

    /// Issues a leaf directly from the root CA; see [`Authority::issue_from_csr`]. A joining replica gets such a
    /// certificate, so that it does not depend on the intermediate CA of the replica that admitted it.
    pub fn issue_from_csr(
        &self,
        csr_der: &[u8],
        id: &SpiffeId,
        validity_ms: u64,
        names: &HostNames,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        self.0.issue(csr_der, id, validity_ms, names, now_ms, rng)
    }
}

/// The fields of an intermediate CA's certificate that are reused when it is re-signed.
struct Certified {
    name: String,
    public_key: SubjectPublicKeyInfo,
    not_after_ms: u64,
}

impl Certified {
    fn read(der: &[u8]) -> Result<Self, CaError> {
        let signed = parse_certificate(der)?;
        let name = signed.subject().iter_common_name().next();
        let name = name.and_then(|name| name.as_str().ok());
        match name.filter(|_| signed.is_ca()) {
            Some(name) => Ok(Self {
                name: name.to_owned(),
                public_key: SubjectPublicKeyInfo::from_der(signed.public_key().raw).map_err(encoding)?,
                not_after_ms: to_ms(signed.validity().not_after.timestamp()),
            }),
            None => Err(CaError::NotAnAuthority),
        }
    }
}

/// A replica's intermediate CA. Its key never leaves the replica.
#[derive(Debug)]
pub struct Authority(Signer);

impl Authority {
    /// Loads an intermediate CA from its DER certificate and key. Fails if they do not match or the certificate is not
    /// a CA.
    pub fn new(der: Vec<u8>, key: impl Into<Arc<KeyPair>>) -> Result<Self, CaError> {
        Signer::open(der, key.into()).map(Self)
    }

    /// The intermediate CA's DER certificate, which follows the leaf in every chain.
    pub fn der(&self) -> &[u8] {
        &self.0.der
    }

    /// The intermediate CA's private key. Encrypt it before storing it.
    pub fn key(&self) -> &Arc<KeyPair> {
        &self.0.key
    }

    /// The intermediate CA's expiry time, in Unix milliseconds.
    pub fn not_after_ms(&self) -> u64 {
        self.0.not_after_ms
    }

    /// Signs a revocation list (CRL) for certificates that this intermediate CA issued.
    pub fn sign_crl(&self, crl: &Crl) -> Result<Vec<u8>, CaError> {
        self.0.sign_crl(crl)
    }

    /// Issues a leaf for the key in a signing request. The name, usages and validity come from the arguments.
    /// `validity_ms` counts from `now_ms` and is capped at the intermediate CA's expiry. `names` must be empty unless
    /// the holder is a replica or egress proxy.
    pub fn issue_from_csr(
        &self,
        csr_der: &[u8],
        id: &SpiffeId,
        validity_ms: u64,
        names: &HostNames,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        self.0.issue(csr_der, id, validity_ms, names, now_ms, rng)
    }
}

/// A CA certificate and its private key.
#[derive(Debug)]
struct Signer {
    der: Vec<u8>,
    key: Arc<KeyPair>,
    domain: TrustDomain,
    not_after_ms: u64,
}

impl Signer {
    fn open(der: Vec<u8>, key: Arc<KeyPair>) -> Result<Self, CaError> {
        let certificate = parse_certificate(&der)?;
        if sha256(certificate.public_key().raw) != key.spki_sha256() {
            return Err(CaError::KeyMismatch);
        }
        if !certificate.is_ca() {
            return Err(CaError::NotAnAuthority);
        }
        let organization = certificate
            .subject()
            .iter_organization()
            .next()
            .and_then(|name| name.as_str().ok());
        let domain = TrustDomain::new(organization.unwrap_or_default())?;
        let not_after_ms = to_ms(certificate.validity().not_after.timestamp());
        Ok(Self {
            domain,
            not_after_ms,
            der,
            key,
        })
    }

    fn usable_until(&self, now_ms: u64) -> Result<u64, CaError> {
        if now_ms >= self.not_after_ms {
            return Err(CaError::IssuerExpired {
                not_after_ms: self.not_after_ms,
                now_ms,
            });
        }
        Ok(self.not_after_ms)
    }

    fn issue(
        &self,
        csr_der: &[u8],
        id: &SpiffeId,
        validity_ms: u64,
        names: &HostNames,
        now_ms: u64,
        rng: &mut dyn Entropy,
    ) -> Result<IssuedCert, CaError> {
        let request = check_csr(csr_der)?;
        if *id.trust_domain() != self.domain {
            return Err(CaError::OtherDomain {
                id: id.to_string(),
                domain: self.domain.to_string(),
            });
        }
        let subject = format!("{} {}", id.role(), id.id());
        let limit = self.usable_until(now_ms)?;
        let mut params = base_params(&subject, &self.domain, now_ms, validity_ms, limit, rng)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(id.role(), Role::Replica | Role::Egress) {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.subject_alt_names = alternative_names(id, names)?;
        self.sign(params, &request.public_key)
    }

    fn sign(
        &self,
        params: CertificateParams,
        public_key: &impl PublicKeyData,
    ) -> Result<IssuedCert, CaError> {
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(self.der.as_slice()), &*self.key)
            .map_err(encoding)?;
        let certificate = params.signed_by(public_key, &issuer).map_err(encoding)?;
        let der = certificate.der().to_vec();
        let parsed = parse_certificate(&der)?;
        Ok(IssuedCert {
            fingerprint: sha256(&der),
            serial: hex::encode(parsed.tbs_certificate.raw_serial()),
            not_before_ms: to_ms(parsed.validity().not_before.timestamp()),
            not_after_ms: to_ms(parsed.validity().not_after.timestamp()),
            spki_sha256: sha256(parsed.public_key().raw),
            der,
        })
    }
}

fn base_params(
    subject: &str,
    domain: &TrustDomain,
    now_ms: u64,
    validity_ms: u64,
    limit_ms: u64,
    rng: &mut dyn Entropy,
) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, domain.as_str());
    name.push(DnType::CommonName, subject);
    params.distinguished_name = name;
    let mut serial: [u8; 16] = draw(rng);
    // Make the serial positive and of constant length, so that DER neither adds nor drops a leading zero.
    serial[0] = (serial[0] & 0x7f) | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    // Limit the backdating, so that most of a very short lifetime is not already in the past.
    let backdate = BACKDATE_MS.min(validity_ms / 4);
    params.not_before = moment(now_ms.saturating_sub(backdate))?;
    params.not_after = moment(now_ms.saturating_add(validity_ms).min(limit_ms))?;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn moment(ms: u64) -> Result<OffsetDateTime, CaError> {
    let seconds = i64::try_from(ms / 1000).map_err(|_| CaError::Time(ms))?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| CaError::Time(ms))
}

fn alternative_names(id: &SpiffeId, names: &HostNames) -> Result<Vec<SanType>, CaError> {
    let count = names.dns.len() + names.ips.len();
    if count > 0 && !matches!(id.role(), Role::Replica | Role::Egress) {
        return Err(CaError::Names(format!(
            "a {} does not listen, so it gets no host names",
            id.role()
        )));
    }
    if count > MAX_NAMES {
        return Err(CaError::Names(format!(
            "{count} host names and addresses; at most {MAX_NAMES} are allowed"
        )));
    }
    let uri = id.to_string().try_into().map_err(encoding)?;
    let mut all = vec![SanType::URI(uri)];
    for dns in &names.dns {
        let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        if dns.is_empty() || dns.len() > 253 || !dns.bytes().all(plain) {
            return Err(CaError::Names(format!("{dns:?} is not a valid host name")));
        }
        all.push(SanType::DnsName(dns.as_str().try_into().map_err(encoding)?));
    }
    all.extend(names.ips.iter().map(|ip| SanType::IpAddress(*ip)));
    Ok(all)
}

fn encoding(error: rcgen::Error) -> CaError {
    CaError::Encoding(error.to_string())
}

#[cfg(test)]
mod tests;
