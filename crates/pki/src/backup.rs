//! Signs backups with the root CA's key: ECDSA P-256 with SHA-256 over a label and the file's digest.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use crate::Root;
use crate::identity::parse_certificate;
use crate::keys::KeyError;

/// Distinguishes backup signatures from those of certificates and CRLs, whose messages start with 0x30.
const LABEL: &[u8] = b"palyra backup v1";

/// Signs the digest of a backup.
pub fn sign(root: &Root, digest: &[u8]) -> Result<Vec<u8>, KeyError> {
    root.key().sign_message(&[LABEL, digest].concat())
}

/// Whether the root with this certificate (DER) has signed the digest.
pub fn is_signed(root: &[u8], digest: &[u8], signature: &[u8]) -> bool {
    parse_certificate(root).is_ok_and(|root| {
        UnparsedPublicKey::new(
            &ECDSA_P256_SHA256_ASN1,
            &root.public_key().subject_public_key.data,
        )
        .verify(&[LABEL, digest].concat(), signature)
        .is_ok()
    })
}
