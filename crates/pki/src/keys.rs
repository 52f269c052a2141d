//! P-256 key pairs ([`KeyPair`]) and certificate signing requests.
//!
//! [`crate::ca`] issues certificates and [`crate::seal`] encrypts keys. This module does no file I/O.
//!
//! Invariants: a private key exists only as zeroized PKCS#8 and inside the crypto provider, and is never printed; only
//! the public key is taken from a signing request, after its signature is verified.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::encoding::AsBigEndian as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
};
use ecdsa::hazmat::sign_prehashed_rfc6979;
use rcgen::{CertificateParams, DistinguishedName, PublicKeyData, SigningKey, SubjectPublicKeyInfo};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use crate::Entropy;
use crate::codec::sha256;

/// The maximum size of a DER certificate signing request in bytes.
pub const MAX_CSR: usize = 4 * 1024;
/// The maximum size of the description in a signing request. The rest of [`MAX_CSR`] holds the key and the signature.
pub const MAX_DESCRIPTION: usize = MAX_CSR - 320;
/// The private extension that holds the description.
const DESCRIPTION_OID: [u64; 3] = [2, 25, 0x7061_6c79_7261];
/// The maximum size of a PKCS#8 private key in bytes.
pub const MAX_KEY: usize = 1024;

/// The maximum size of a PEM key file. It is large because the file may also hold a certificate chain.
const MAX_PEM: usize = 64 * 1024;
const KEY_PEM_LABEL: &str = "PRIVATE KEY";
const PUBLIC_KEY_OID: &str = "1.2.840.10045.2.1";
const P256_OID: &str = "1.2.840.10045.3.1.7";
const ECDSA_SHA256_OID: &str = "1.2.840.10045.4.3.2";

/// Whether signatures are deterministic. Set by [`sign_repeatably`].
static REPEATABLE: AtomicBool = AtomicBool::new(false);

/// Makes all later signatures in this process deterministic (RFC 6979): the same key and message give the same
/// signature. They are equally secure and verify in the same way, but signing is slower. Simulations use this so that
/// runs repeat exactly.
pub fn sign_repeatably() {
    REPEATABLE.store(true, Ordering::Relaxed);
}

/// The error returned for an invalid key or signing request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Not a P-256 private key in PKCS#8.
    #[error("not a P-256 private key in PKCS#8 form")]
    BadKey,
    /// The key is protected by a password.
    #[error("the key has a password; `openssl pkey -in FILE -out NEW` writes it without")]
    Encrypted,
    /// The text holds no private key, or several.
    #[error("it holds {0} private keys in PEM, where one is needed")]
    KeyCount(usize),
    /// The crypto provider or the entropy source failed to produce a usable key.
    #[error("cannot generate a key: the source of randomness returned unusable bytes")]
    Generation,
    /// The request is larger than [`MAX_CSR`].
    #[error("the signing request has {0} bytes, more than the {MAX_CSR} allowed")]
    CsrTooLarge(usize),
    /// The bytes are not a PKCS#10 request, or have trailing data.
    #[error("not a PKCS#10 signing request in DER form")]
    CsrMalformed,
    /// The request's key is not ECDSA P-256.
    #[error("the signing request holds another kind of key; only ECDSA P-256 with SHA-256 is accepted")]
    CsrKeyType,
    /// The request isn't signed by the key inside it.
    #[error("the signing request is not signed by the key that it holds")]
    CsrSignature,
}

/// A P-256 key pair. The private half is zeroized on drop; `Debug` shows the public half's hash only.
pub struct KeyPair {
    pkcs8: Zeroizing<Vec<u8>>,
    pair: EcdsaKeyPair,
}

impl KeyPair {
    /// Generates a key from `rng` by rejection sampling (FIPS 186-5, A.2.2); about one candidate in 2^32 is out of
    /// range. Returns [`KeyError::Generation`] after 16 such candidates, since the source must be broken.
    pub fn generate(rng: &mut dyn Entropy) -> Result<Self, KeyError> {
        // ECPrivateKey (RFC 5915) without its public half, which the provider computes.
        const HEAD: [u8; 7] = [0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
        const TAIL: [u8; 12] = [
            0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
        ];
        for _ in 0..16 {
            let mut sec1 = Zeroizing::new([0u8; 51]);
            sec1[..7].copy_from_slice(&HEAD);
            rng.fill(&mut sec1[7..39]);
            sec1[39..].copy_from_slice(&TAIL);
            let Ok(pair) =
                EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_ASN1_SIGNING, sec1.as_slice())
            else {
                continue;
            };
            let document = pair.to_pkcs8v1().map_err(|_| KeyError::Generation)?;
            return Self::from_pkcs8(document.as_ref());
        }
        Err(KeyError::Generation)
    }

    /// Reads PKCS#8 in DER form. Refuses other curves, other algorithms and more than [`MAX_KEY`] bytes.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        if der.len() > MAX_KEY {
            return Err(KeyError::BadKey);
        }
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der).map_err(|_| KeyError::BadKey)?;
        Ok(Self {
            pkcs8: Zeroizing::new(der.to_vec()),
            pair,
        })
    }

    /// Reads the one private key of a PEM text, in PKCS#8 or in SEC 1 as `openssl ecparam -genkey` writes it.
    /// Certificates and parameters beside it are skipped.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        if text.len() > MAX_PEM {
            return Err(KeyError::BadKey);
        }
        let mut blocks = pem::parse_many(text).map_err(|_| KeyError::BadKey)?;
        blocks.retain(|block| block.tag().ends_with(KEY_PEM_LABEL));
        let [block] = <[pem::Pem; 1]>::try_from(blocks).map_err(|blocks| KeyError::KeyCount(blocks.len()))?;
        if block.tag().starts_with("ENCRYPTED") || block.headers().get("DEK-Info").is_some() {
            return Err(KeyError::Encrypted);
        }
        let is_sec1 = block.tag() == "EC PRIVATE KEY";
        let der = Zeroizing::new(block.into_contents());
        if !is_sec1 {
            return Self::from_pkcs8(&der);
        }
        let pair = EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_ASN1_SIGNING, &der)
            .map_err(|_| KeyError::BadKey)?;
        Self::from_pkcs8(pair.to_pkcs8v1().map_err(|_| KeyError::BadKey)?.as_ref())
    }

    /// The private key in PKCS#8 DER form. Encrypt it before storing it.
    pub fn to_pkcs8(&self) -> &Zeroizing<Vec<u8>> {
        &self.pkcs8
    }

    /// The private key as a PEM block `PRIVATE KEY`.
    pub fn to_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(pem::encode(&pem::Pem::new(KEY_PEM_LABEL, self.pkcs8.to_vec())))
    }

    /// SHA-256 of the subject public key info.
    pub fn spki_sha256(&self) -> [u8; 32] {
        sha256(&self.subject_public_key_info())
    }

    /// Signs a message: ECDSA P-256 with SHA-256, ASN.1. The caller must prefix the message with its own label.
    pub(crate) fn sign_message(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        if REPEATABLE.load(Ordering::Relaxed) {
            return self.sign_by_message(message);
        }
        let signature = self.pair.sign(&SystemRandom::new(), message);
        signature
            .map(|signature| signature.as_ref().to_vec())
            .map_err(|_| KeyError::Generation)
    }

    /// Signs deterministically; see [`sign_repeatably`]. Uses the raw scalar, because `p256`'s signing key types first
    /// compute the public key, which takes as long as signing.
    fn sign_by_message(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let failed = |_| KeyError::Generation;
        let number = self.pair.private_key().as_be_bytes().map_err(failed)?;
        let key = p256::SecretKey::from_slice(number.as_ref()).map_err(|_| KeyError::Generation)?;
        let (signature, _) = sign_prehashed_rfc6979::<p256::NistP256, sha2::Sha256>(
            &key.to_nonzero_scalar(),
            &sha256(message),
            &[],
        );
        Ok(signature.to_der().as_bytes().to_vec())
    }

    /// Creates a signing request (PKCS#10, DER) that holds only the public key. The issuer chooses the names.
    pub fn make_csr(&self) -> Result<Vec<u8>, KeyError> {
        self.make_described_csr(&[])
    }

    /// Like [`KeyPair::make_csr`], with a description of at most [`MAX_DESCRIPTION`] bytes for the operator who
    /// approves the request. [`csr_description`] reads it. It never enters a certificate.
    pub fn make_described_csr(&self, description: &[u8]) -> Result<Vec<u8>, KeyError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        if !description.is_empty() {
            let extension = rcgen::CustomExtension::from_oid_content(&DESCRIPTION_OID, description.to_vec());
            params.custom_extensions.push(extension);
        }
        let request = params.serialize_request(self).map_err(|_| KeyError::Generation)?;
        Ok(request.der().to_vec())
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", hex::encode(self.spki_sha256()))
    }
}

impl PublicKeyData for KeyPair {
    fn der_bytes(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for KeyPair {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.sign_message(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// The public key from a verified signing request.
#[derive(Debug)]
pub struct CsrKey {
    pub(crate) public_key: SubjectPublicKeyInfo,
    /// SHA-256 of the subject public key info.
    pub spki_sha256: [u8; 32],
}

/// Checks a signing request: size, form, key type, and that it is signed by the key it holds. All names and
/// extensions in it are ignored.
pub fn check_csr(der: &[u8]) -> Result<CsrKey, KeyError> {
    if der.len() > MAX_CSR {
        return Err(KeyError::CsrTooLarge(der.len()));
    }
    let (rest, csr) = X509CertificationRequest::from_der(der).map_err(|_| KeyError::CsrMalformed)?;
    if !rest.is_empty() {
        return Err(KeyError::CsrMalformed);
    }
    let info = &csr.certification_request_info;
    let spki = &info.subject_pki;
    let curve = spki
        .algorithm
        .parameters
        .as_ref()
        .and_then(|any| any.as_oid().ok());
    let point = spki.subject_public_key.data.as_ref();
    let right_kind = spki.algorithm.algorithm.to_id_string() == PUBLIC_KEY_OID
        && curve.is_some_and(|oid| oid.to_id_string() == P256_OID)
        && csr.signature_algorithm.algorithm.to_id_string() == ECDSA_SHA256_OID
        && point.len() == 65
        && point[0] == 4;
    if !right_kind {
        return Err(KeyError::CsrKeyType);
    }
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point)
        .verify(info.raw, csr.signature_value.data.as_ref())
        .map_err(|_| KeyError::CsrSignature)?;
    let public_key = SubjectPublicKeyInfo::from_der(spki.raw).map_err(|_| KeyError::CsrKeyType)?;
    Ok(CsrKey {
        public_key,
        spki_sha256: sha256(spki.raw),
    })
}

/// The description in a signing request that [`check_csr`] has accepted; empty if it has none.
#[must_use]
pub fn csr_description(der: &[u8]) -> Vec<u8> {
    let Ok((_, csr)) = X509CertificationRequest::from_der(der) else {
        return Vec::new();
    };
    for attribute in csr.certification_request_info.iter_attributes() {
        if let ParsedCriAttribute::ExtensionRequest(request) = attribute.parsed_attribute() {
            for extension in &request.extensions {
                if extension.oid.iter().is_some_and(|arcs| arcs.eq(DESCRIPTION_OID)) {
                    return extension.value.to_vec();
                }
            }
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Seeded;

    #[test]
    fn description_in_a_signing_request_is_read_back_and_covered_by_the_signature() {
        let key = KeyPair::generate(&mut Seeded::new(7)).unwrap();
        assert!(csr_description(&key.make_csr().unwrap()).is_empty());
        let description = [0xab; MAX_DESCRIPTION];
        let mut csr = key.make_described_csr(&description).unwrap();
        check_csr(&csr).unwrap();
        assert_eq!(csr_description(&csr), description);
        csr[1000] ^= 1;
        assert_eq!(check_csr(&csr).unwrap_err(), KeyError::CsrSignature);
    }

    #[test]
    fn same_entropy_generates_same_key() {
        let first = KeyPair::generate(&mut Seeded::new(7)).unwrap();
        let again = KeyPair::generate(&mut Seeded::new(7)).unwrap();
        let other = KeyPair::generate(&mut Seeded::new(8)).unwrap();
        assert_eq!(first.to_pkcs8(), again.to_pkcs8());
        assert_ne!(first.spki_sha256(), other.spki_sha256());
    }

    #[test]
    fn key_generation_retries_when_the_random_value_is_out_of_range() {
        let mut calls = 0;
        let mut rng = |out: &mut [u8]| {
            calls += 1;
            out.fill(if calls <= 2 {
                0xff * (calls - 1) as u8
            } else {
                0x11
            });
        };
        KeyPair::generate(&mut rng).unwrap();
        assert_eq!(calls, 3, "0 and 2^256-1 are both outside");
        assert_eq!(
            KeyPair::generate(&mut |out: &mut [u8]| out.fill(0)).unwrap_err(),
            KeyError::Generation
        );
    }

    #[test]
    fn keys_round_trip_through_pkcs8_and_pem() {
        let key = KeyPair::generate(&mut Seeded::new(1)).unwrap();
        assert_eq!(
            KeyPair::from_pkcs8(key.to_pkcs8()).unwrap().spki_sha256(),
            key.spki_sha256()
        );
        assert_eq!(
            KeyPair::from_pem(&key.to_pem()).unwrap().spki_sha256(),
            key.spki_sha256()
        );
        assert!(!format!("{key:?}").contains("PRIVATE"));
        assert_eq!(
            KeyPair::from_pkcs8(&key.to_pkcs8()[..60]).unwrap_err(),
            KeyError::BadKey
        );
        assert_eq!(KeyPair::from_pkcs8(&[0x30; 5000]).unwrap_err(), KeyError::BadKey);
        let wrong_label = key.to_pem().replace("PRIVATE KEY", "CERTIFICATE");
        assert_eq!(
            KeyPair::from_pem(&wrong_label).unwrap_err(),
            KeyError::KeyCount(0)
        );
    }

    #[test]
    fn malformed_signing_requests_are_rejected() {
        let key = KeyPair::generate(&mut Seeded::new(2)).unwrap();
        let csr = key.make_csr().unwrap();
        assert_eq!(check_csr(&csr).unwrap().spki_sha256, key.spki_sha256());
        assert_eq!(
            check_csr(&csr[..csr.len() - 1]).unwrap_err(),
            KeyError::CsrMalformed
        );
        assert_eq!(check_csr(&[]).unwrap_err(), KeyError::CsrMalformed);
        let mut longer = csr.clone();
        longer.push(0);
        assert_eq!(check_csr(&longer).unwrap_err(), KeyError::CsrMalformed);
        assert_eq!(
            check_csr(&vec![0x30; MAX_CSR + 1]).unwrap_err(),
            KeyError::CsrTooLarge(MAX_CSR + 1)
        );
    }

    #[test]
    fn bit_flip_in_signing_request_never_yields_another_key() {
        let key = KeyPair::generate(&mut Seeded::new(3)).unwrap();
        let csr = key.make_csr().unwrap();
        let mut accepted = 0;
        for index in 0..csr.len() {
            let mut bent = csr.clone();
            bent[index] ^= 0x01;
            if let Ok(believed) = check_csr(&bent) {
                assert_eq!(believed.spki_sha256, key.spki_sha256(), "byte {index}");
                accepted += 1;
            }
        }
        // The signature does not cover the algorithm identifier, and the parser is lenient about its tag.
        assert!(accepted <= 2, "{accepted} bent requests accepted");
    }

    #[test]
    fn signing_requests_with_other_key_types_are_rejected() {
        for algorithm in [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let csr = CertificateParams::default().serialize_request(&key).unwrap();
            assert_eq!(check_csr(csr.der()).unwrap_err(), KeyError::CsrKeyType);
        }
    }

    #[test]
    fn private_keys_in_openssl_pem_formats_are_parsed() {
        use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
        let key = KeyPair::generate(&mut Seeded::new(1)).unwrap();
        let sec1: EcPrivateKeyRfc5915Der<'_> = key.pair.private_key().as_der().unwrap();
        let block = |label: &str, der: &[u8]| pem::encode(&pem::Pem::new(label, der));
        let read = |text: String| KeyPair::from_pem(&text).map(|key| key.spki_sha256());
        let ecparam = block("EC PARAMETERS", &[6]) + &block("EC PRIVATE KEY", sec1.as_ref());
        let bundle = block("CERTIFICATE", &[0; 3_000]) + &key.to_pem();
        assert_eq!(read(ecparam), Ok(key.spki_sha256()));
        assert_eq!(read(bundle), Ok(key.spki_sha256()));
        assert_eq!(read(key.to_pem().repeat(2)), Err(KeyError::KeyCount(2)));
        assert_eq!(
            read(block("ENCRYPTED PRIVATE KEY", &[0])),
            Err(KeyError::Encrypted)
        );
    }
}
