//! [`LeaseAuthority`] is the CA with which an egress proxy intercepts the TLS connections of one lease.
//!
//! Invariants: its keys and subject depend only on the seed and the lease, so one proxy's CA certificate verifies
//! another proxy's leaves; it always has name constraints for both DNS names and IP addresses.

use std::net::IpAddr;

use aws_lc_rs::hmac;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyUsagePurpose, NameConstraints, SerialNumber,
};
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use time::{Duration, OffsetDateTime};

use crate::{KeyPair, sha256, tls};

/// Certificates are backdated because a worker's clock may be behind the proxy's.
const BACKDATED: Duration = Duration::days(1);
/// One year: longer than any lease, but short enough for clients that reject long-lived certificates.
const LIFETIME: Duration = Duration::days(365);

/// Why a key or certificate could not be made.
#[derive(Debug, thiserror::Error)]
#[error("the lease's certificate cannot be made: {0}")]
pub struct InterceptionError(String);

fn failed(cause: impl ToString) -> InterceptionError {
    InterceptionError(cause.to_string())
}

/// The CA key and the leaf key for intercepting one lease's connections.
#[derive(Debug)]
pub struct LeaseAuthority {
    key: KeyPair,
    leaf_key: KeyPair,
}

impl LeaseAuthority {
    /// Derives the keys with HMAC-SHA-256 in counter mode.
    pub fn derive(seed: &[u8; 32], lease: &str) -> Result<Self, InterceptionError> {
        let seed = hmac::Key::new(hmac::HMAC_SHA256, seed);
        let mut counter = 0u32;
        let mut stream = |out: &mut [u8]| {
            for block in out.chunks_mut(32) {
                counter += 1;
                let input = format!("palyra lease authority\0{counter}\0{lease}");
                block.copy_from_slice(&hmac::sign(&seed, input.as_bytes()).as_ref()[..block.len()]);
            }
        };
        Ok(Self {
            key: KeyPair::generate(&mut stream).map_err(failed)?,
            leaf_key: KeyPair::generate(&mut stream).map_err(failed)?,
        })
    }

    /// Returns the self-signed CA certificate, constrained to these host names (with subdomains) and addresses.
    pub fn certificate_pem(&self, hosts: &[&str], now_ms: u64) -> Result<String, InterceptionError> {
        let mut params = self.authority_params();
        params.name_constraints = Some(constraints(hosts));
        stamp(&mut params, &format!("authority {}", hosts.join(" ")), now_ms)?;
        Ok(params.self_signed(&self.key).map_err(failed)?.pem())
    }

    /// Builds a TLS server configuration with a new leaf certificate for `host`.
    pub fn server_config(&self, host: &str, now_ms: u64) -> Result<ServerConfig, InterceptionError> {
        let mut params = CertificateParams::new([host.to_owned()]).map_err(failed)?;
        // Omit the common name: it is limited to 64 characters and would be checked against the name constraints.
        params.distinguished_name = organization();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        stamp(&mut params, host, now_ms)?;
        let issuer = Issuer::new(self.authority_params(), &self.key);
        let leaf = params.signed_by(&self.leaf_key, &issuer).map_err(failed)?;
        let key = PrivatePkcs8KeyDer::from(self.leaf_key.to_pkcs8().to_vec());
        ServerConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_no_client_auth()
            .with_single_cert(vec![leaf.der().clone()], key.into())
            .map_err(failed)
    }

    fn authority_params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        let name = format!("Lease authority {}", hex::encode(&self.key.spki_sha256()[..8]));
        params.distinguished_name = organization();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }
}

fn organization() -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "Palyra egress proxy");
    name
}

/// Sets the validity period, and a serial number derived from the time and subject.
fn stamp(params: &mut CertificateParams, subject: &str, now_ms: u64) -> Result<(), InterceptionError> {
    let now = OffsetDateTime::from_unix_timestamp((now_ms / 1000).cast_signed()).map_err(failed)?;
    (params.not_before, params.not_after) = (now - BACKDATED, now.saturating_add(LIFETIME));
    params.serial_number = Some(SerialNumber::from_slice(
        &sha256(format!("{now_ms} {subject}").as_bytes())[..16],
    ));
    Ok(())
}

fn constraints(hosts: &[&str]) -> NameConstraints {
    let subnet = |address, prefix| GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(address, prefix));
    let subtree = |host: &&str| match host.parse::<IpAddr>() {
        Ok(address) => subnet(address, if address.is_ipv4() { 32 } else { 128 }),
        Err(_) => GeneralSubtree::DnsName((*host).to_owned()),
    };
    let mut permitted_subtrees: Vec<_> = hosts.iter().map(subtree).collect();
    let mut excluded_subtrees = Vec::new();
    // Constrain both DNS names and IP addresses, because X.509 allows any name of a type that is not listed.
    if hosts.iter().all(|host| host.parse::<IpAddr>().is_err()) {
        excluded_subtrees = vec![subnet([0u8; 4].into(), 0), subnet([0u8; 16].into(), 0)];
    }
    if hosts.iter().all(|host| host.parse::<IpAddr>().is_ok()) {
        permitted_subtrees.push(GeneralSubtree::DnsName("invalid".to_owned()));
    }
    NameConstraints {
        permitted_subtrees,
        excluded_subtrees,
    }
}
