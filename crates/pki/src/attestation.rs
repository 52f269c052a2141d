//! Signs a worker's attestation evidence: statements, egress bindings and software-generated hardware quotes.
//!
//! This module only signs bytes. The caller encodes a statement (prost's `encode_to_vec` is canonical), and
//! `palyra_state::workers` verifies it during apply; `docs/design/protocol/attestation.md` has the format. Invariant:
//! every signed message is prefixed with a label, so a signature of one kind is never valid as another.
//!
//! [`TestProvider`] simulates hardware: anyone with its key file can attest to anything. A policy that lists its key
//! accepts its quotes as hardware evidence, so use it only for tests and for trying out a policy.

use rcgen::PublicKeyData as _;

use crate::KeyPair;
use crate::keys::KeyError;

/// The prefix of a signed worker statement.
pub const STATEMENT_LABEL: &[u8] = b"palyra worker attestation v1\0";
/// The prefix of a signed egress binding.
pub const EGRESS_LABEL: &[u8] = b"palyra egress binding v1\0";
/// The prefix of a signed hardware quote.
pub const QUOTE_LABEL: &[u8] = b"palyra hardware quote v1\0";

/// Returns the public key in the form that statements and policies use: a DER SubjectPublicKeyInfo.
pub fn public_key(key: &KeyPair) -> Vec<u8> {
    key.subject_public_key_info()
}

/// Signs an encoded statement with the worker's identity key: ECDSA P-256 with SHA-256, ASN.1.
///
/// # Errors
/// The cryptography library fails to sign.
pub fn sign_statement(key: &KeyPair, statement: &[u8]) -> Result<Vec<u8>, KeyError> {
    key.sign_message(&[STATEMENT_LABEL, statement].concat())
}

/// Signs the attestation of an egress proxy.
///
/// # Errors
/// The cryptography library fails to sign.
pub fn sign_proxy_statement(key: &KeyPair, statement: &[u8]) -> Result<Vec<u8>, KeyError> {
    key.sign_message(&[b"palyra egress attestation v1\0", statement].concat())
}

/// An egress proxy's signed statement that it serves one worker: `palyra.worker.v1.EgressBinding`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressBinding {
    /// The proxy's name in the attestation policy.
    pub proxy: String,
    /// The worker's ULID.
    pub worker_id: [u8; 16],
    /// The start of validity, in Unix milliseconds.
    pub not_before_ms: u64,
    /// The expiry time (exclusive), in Unix milliseconds.
    pub expires_at_ms: u64,
    /// The proxy's signature.
    pub signature: Vec<u8>,
}

impl EgressBinding {
    /// Creates a binding of a worker to a proxy, signed with the proxy's key.
    ///
    /// # Errors
    /// The cryptography library fails to sign.
    pub fn sign(
        key: &KeyPair,
        proxy: &str,
        worker_id: [u8; 16],
        not_before_ms: u64,
        expires_at_ms: u64,
    ) -> Result<Self, KeyError> {
        let mut binding = Self {
            proxy: proxy.to_owned(),
            worker_id,
            not_before_ms,
            expires_at_ms,
            signature: Vec::new(),
        };
        binding.signature = key.sign_message(&[EGRESS_LABEL, &binding.encode()].concat())?;
        Ok(binding)
    }

    /// Returns the canonical encoding, as stored in files. The signed bytes omit the `signature` field.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, self.proxy.as_bytes());
        put_bytes(&mut out, 2, &self.worker_id);
        put_number(&mut out, 3, self.not_before_ms);
        put_number(&mut out, 4, self.expires_at_ms);
        put_bytes(&mut out, 5, &self.signature);
        out
    }
}

/// A signed quote from hardware or a test provider: `palyra.worker.v1.HardwareQuote`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HardwareQuote {
    /// The provider's name in the attestation policy.
    pub provider: String,
    /// The statement's nonce.
    pub nonce: [u8; 32],
    /// The image, build and artifact digests, concatenated.
    pub digests: [u8; 96],
    /// The provider's signature.
    pub signature: Vec<u8>,
}

impl HardwareQuote {
    /// Returns the canonical encoding. The signed bytes omit the `signature` field.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, self.provider.as_bytes());
        put_bytes(&mut out, 2, &self.nonce);
        put_bytes(&mut out, 3, &self.digests);
        put_bytes(&mut out, 4, &self.signature);
        out
    }
}

/// Attests to a worker's digests: hardware in production, a software key in tests.
pub trait QuoteProvider {
    /// Returns a quote over the digests (image, build, artifact) and the current challenge's nonce.
    ///
    /// # Errors
    /// The provider cannot produce a quote.
    fn quote(&self, nonce: [u8; 32], digests: [[u8; 32]; 3]) -> Result<HardwareQuote, KeyError>;
}

/// A software quote provider. Its quotes prove only possession of its key.
#[derive(Debug)]
pub struct TestProvider {
    name: String,
    key: KeyPair,
}

impl TestProvider {
    /// Creates a provider with a name and key that the attestation policy lists.
    pub fn new(name: &str, key: KeyPair) -> Self {
        Self {
            name: name.to_owned(),
            key,
        }
    }
}

impl QuoteProvider for TestProvider {
    fn quote(&self, nonce: [u8; 32], digests: [[u8; 32]; 3]) -> Result<HardwareQuote, KeyError> {
        let mut joined = [0; 96];
        joined.copy_from_slice(digests.as_flattened());
        let mut quote = HardwareQuote {
            provider: self.name.clone(),
            nonce,
            digests: joined,
            signature: Vec::new(),
        };
        quote.signature = self.key.sign_message(&[QUOTE_LABEL, &quote.encode()].concat())?;
        Ok(quote)
    }
}

/// Appends a protobuf bytes or string field, unless it is empty.
fn put_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(tag << 3 | 2);
        put_varint(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

/// Appends a protobuf varint field, unless it is 0.
fn put_number(out: &mut Vec<u8>, tag: u8, value: u64) {
    if value != 0 {
        out.push(tag << 3);
        put_varint(out, value);
    }
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

    use super::*;
    use crate::testing::Seeded;

    fn holds(key: &KeyPair, label: &[u8], message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key.der_bytes())
            .verify(&[label, message].concat(), signature)
            .is_ok()
    }

    /// Uses the test vector in the protocol document, which the state's tests compare with prost's encoding.
    #[test]
    fn attestation_messages_match_protocol_test_vector() {
        #[allow(clippy::disallowed_methods)]
        let text = std::fs::read_to_string("../../docs/design/protocol/attestation.md").unwrap();
        let vector = text.split("```\n").nth(1).unwrap().replace('\n', "");
        for label in [STATEMENT_LABEL, EGRESS_LABEL, QUOTE_LABEL] {
            let label = String::from_utf8_lossy(label).replace('\0', "\\0");
            assert!(text.contains(&format!("`\"{label}\"`")), "{label}");
        }
        let binding = EgressBinding {
            proxy: "egress-1".to_owned(),
            worker_id: [7; 16],
            not_before_ms: 1_000,
            expires_at_ms: 300,
            signature: vec![7; 3],
        };
        assert!(vector.contains(&hex::encode(binding.encode())));
        let quote = HardwareQuote {
            provider: "tp".to_owned(),
            nonce: [7; 32],
            digests: [7; 96],
            signature: vec![7; 3],
        };
        assert!(vector.contains(&hex::encode(quote.encode())));
    }

    #[test]
    fn attestation_signature_verifies_only_with_its_own_context_label() {
        let key = KeyPair::generate(&mut Seeded::new(1)).unwrap();
        let signature = sign_statement(&key, b"statement").unwrap();
        assert!(holds(&key, STATEMENT_LABEL, b"statement", &signature));
        assert!(!holds(&key, EGRESS_LABEL, b"statement", &signature));
        assert!(!holds(&key, STATEMENT_LABEL, b"statemenT", &signature));

        let mut binding = EgressBinding::sign(&key, "egress-1", [7; 16], 1, 2).unwrap();
        let signature = std::mem::take(&mut binding.signature);
        assert!(holds(&key, EGRESS_LABEL, &binding.encode(), &signature));
        binding.expires_at_ms += 1;
        assert!(!holds(&key, EGRESS_LABEL, &binding.encode(), &signature));
    }

    #[test]
    fn hardware_quote_signature_covers_the_digests_and_nonce() {
        let key = KeyPair::generate(&mut Seeded::new(2)).unwrap();
        let public = KeyPair::from_pkcs8(key.to_pkcs8()).unwrap();
        let provider = TestProvider::new("tp", key);
        let mut quote = provider.quote([1; 32], [[2; 32], [3; 32], [4; 32]]).unwrap();
        assert_eq!(
            (quote.digests[0], quote.digests[32], quote.digests[95]),
            (2, 3, 4)
        );
        let signature = std::mem::take(&mut quote.signature);
        assert!(holds(&public, QUOTE_LABEL, &quote.encode(), &signature));
        quote.nonce[0] ^= 1;
        assert!(!holds(&public, QUOTE_LABEL, &quote.encode(), &signature));
    }

    #[test]
    fn public_key_is_encoded_as_spki() {
        let key = KeyPair::generate(&mut Seeded::new(3)).unwrap();
        assert_eq!(crate::sha256(&public_key(&key)), key.spki_sha256());
        assert_eq!(public_key(&key).len(), 91);
    }
}
