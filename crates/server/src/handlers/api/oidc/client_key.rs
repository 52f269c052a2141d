//! Client authentication by `private_key_jwt` (RFC 7523): a short-lived JWT signed with the client's own key.

use anyhow::{Context as _, Result};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;
use zeroize::Zeroizing;

use super::encode;
use crate::base::config::OidcSection;

/// The value of `client_assertion_type`.
pub(super) const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// The assertion's lifetime in seconds. It is used immediately, so this only has to cover clock skew.
const LIFETIME: u64 = 120;

pub(super) enum ClientKey {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
}

impl ClientKey {
    /// Reads `client_key_file`, if it is set. The file is read at each use, so a new key needs no restart.
    pub(super) fn read(config: &OidcSection) -> Result<Option<ClientKey>> {
        let Some(path) = &config.client_key_file else {
            return Ok(None);
        };
        let named = format!("client_key_file {}", path.display());
        let pem = Zeroizing::new(palyra_host::text::read(path).context(named.clone())?);
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .ok()
            .and_then(|key| {
                let der = key.secret_der();
                let rsa = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der));
                let p256 = || EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, der);
                rsa.map(ClientKey::Rsa)
                    .or_else(|_| p256().map(ClientKey::P256))
                    .ok()
            });
        key.map(Some)
            .with_context(|| format!("{named} must hold an unencrypted RSA or P-256 private key in PEM"))
    }

    /// A JWT that authenticates the client for one request to `token_endpoint`.
    pub(super) fn assertion(&self, config: &OidcSection, token_endpoint: &str) -> Result<String> {
        let algorithm = match self {
            ClientKey::Rsa(_) => "RS256",
            ClientKey::P256(_) => "ES256",
        };
        let mut header = json!({ "alg": algorithm, "typ": "JWT" });
        if let Some(id) = &config.client_key_id {
            header["kid"] = id.as_str().into();
        }
        let (now, mut unique) = (palyra_platform::wall_ms() / 1_000, [0; 16]);
        palyra_platform::fill_random(&mut unique);
        let claims = json!({
            "iss": config.client_id,
            "sub": config.client_id,
            "aud": token_endpoint,
            "jti": encode(unique),
            "iat": now,
            "exp": now + LIFETIME,
        });
        let text = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let signature = match self {
            ClientKey::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(
                    &RSA_PKCS1_SHA256,
                    &SystemRandom::new(),
                    text.as_bytes(),
                    &mut signature,
                )?;
                encode(signature)
            }
            ClientKey::P256(key) => encode(key.sign(&SystemRandom::new(), text.as_bytes())?),
        };
        Ok(format!("{text}.{signature}"))
    }
}
