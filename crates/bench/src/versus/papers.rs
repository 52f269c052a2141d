//! A P-256 CA and one certificate, shared by all servers and clients of a comparison.

use std::sync::Arc;

use anyhow::Result;
use palyra_pki::tls::{cluster_client_provider, provider};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The CA certificate, the shared certificate and its key, in PEM.
pub(super) struct Papers {
    pub(super) authority: String,
    pub(super) own: String,
    pub(super) key: String,
}

impl Papers {
    /// Generates a new CA and a certificate for localhost.
    pub(super) fn make() -> Result<Papers> {
        let authority_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut authority = CertificateParams::new(Vec::new())?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let authority_certificate = authority.self_signed(&authority_key)?;
        let issuer = Issuer::new(authority, &authority_key);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut own = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
        own.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        own.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        Ok(Papers {
            authority: authority_certificate.pem(),
            own: own.signed_by(&key, &issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Returns client and server configs for mutual TLS 1.3 as a cluster has it, without session resumption.
    pub(super) fn configs(&self) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>)> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.as_bytes())?)?;
        let roots = Arc::new(roots);
        let own = vec![CertificateDer::from_pem_slice(self.own.as_bytes())?];
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build()?;
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(own.clone(), key.clone_key())?;
        let mut client = ClientConfig::builder_with_provider(cluster_client_provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(own, key)?;
        client.resumption = Resumption::disabled();
        Ok((Arc::new(client), Arc::new(server)))
    }
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    use super::*;

    #[test]
    fn the_key_and_the_key_agreement_are_those_of_a_cluster() {
        let papers = Papers::make().unwrap();
        let key = PrivateKeyDer::from_pem_slice(papers.key.as_bytes()).unwrap();
        palyra_pki::KeyPair::from_pkcs8(key.secret_der()).unwrap();

        let (client, _) = papers.configs().unwrap();
        assert_eq!(client.crypto_provider().kx_groups[0].name(), NamedGroup::X25519);
    }
}
