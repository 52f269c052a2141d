//! Seals (encrypts and authenticates) secrets at rest with the cluster's key encryption key ([`Kek`]).
//!
//! The caller reads and writes the key file and stores the blobs.
//!
//! Invariants: a blob decrypts only with the same KEK, purpose and context, so blobs cannot be swapped between records;
//! a blob reveals only the length of its secret.
//!
//! Blob format: the byte 0x01, a 12-byte nonce, then the AES-256-GCM-SIV ciphertext with its 16-byte tag. The
//! additional data is the fields (32-bit big-endian length, bytes) `palyra seal v1`, purpose and context.

use std::fmt;

use aes_gcm_siv::aead::{Aead, KeyInit, Payload};
use aes_gcm_siv::{Aes256GcmSiv, Nonce};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use crate::Entropy;
use crate::codec::{Fields, hmac256};
use crate::entropy::draw;

/// The maximum size of a secret that can be encrypted, in bytes.
pub const MAX_SECRET: usize = 64 * 1024;
/// The number of bytes that sealing adds to a secret.
pub const OVERHEAD: usize = 1 + NONCE + TAG;
const NONCE: usize = 12;
const TAG: usize = 16;
const FORM: u8 = 1;
const LABEL: &[u8] = b"palyra seal v1";
const HEADER: &str = "palyra key encryption key, form 1";

/// The use of a sealed secret. It is authenticated, so a blob cannot be decrypted for another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The cluster root's private key; context: cluster id.
    RootKey,
    /// A replica's intermediate CA key or leaf key; context: cluster id, replica id and the kind of key.
    ReplicaKey,
    /// The PAKE verifier of a PIN code; context: code id.
    PinVerifier,
    /// A pairing ticket's key; context: ticket id.
    TicketKey,
    /// The cluster's half of an enrolment key; context: key id.
    EnrolmentKey,
    /// A join token's secret; context: token id.
    JoinSecret,
    /// The KEK in transit to a joining replica; context: the join transcript's hash.
    KekHandOver,
    /// A browser session's secret in transit to another replica; context: that replica's id.
    SessionHandOver,
    /// The `state` parameter of a single sign-on; context: the cookie of the browser that started it.
    SignInState,
    /// The data key of a secret's version; context: the secret's name.
    DataKey,
    /// A secret's value, under its data key; context: the secret's name.
    SecretValue,
    /// The key from which each lease's seed is derived; no context.
    LeaseSeed,
    /// An old KEK, encrypted with its successor; no context.
    Predecessor,
    /// The secret key for the backup store; no context.
    StoreKey,
    /// The URL or a secret of a receiver of notifications; context: the receiver's name.
    Receiver,
}

impl Purpose {
    /// Returns this purpose's label, which is part of the authenticated data.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RootKey => "root-key",
            Self::ReplicaKey => "replica-key",
            Self::PinVerifier => "pin-verifier",
            Self::TicketKey => "ticket-key",
            Self::EnrolmentKey => "enrolment-key",
            Self::JoinSecret => "join-secret",
            Self::KekHandOver => "kek-hand-over",
            Self::SessionHandOver => "session-hand-over",
            Self::SignInState => "sign-in-state",
            Self::DataKey => "data-key",
            Self::SecretValue => "secret-value",
            Self::LeaseSeed => "lease-seed",
            Self::Predecessor => "predecessor",
            Self::StoreKey => "store-key",
            Self::Receiver => "receiver",
        }
    }
}

/// The error returned when sealing or decrypting fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SealError {
    /// The secret is larger than [`MAX_SECRET`].
    #[error("a secret of {0} bytes can't be sealed; at most {MAX_SECRET} are allowed")]
    TooLarge(usize),
    /// The blob is too short or has an unknown format version.
    #[error("not a sealed secret, or one of a newer form")]
    Malformed,
    /// Authentication failed: the KEK, purpose or context is wrong, or the blob was modified.
    #[error("the sealed {0} does not open: another key encryption key, another record, or changed bytes")]
    WontOpen(&'static str),
    /// The text is not a valid key file.
    #[error("not a key encryption key file: {0}")]
    KeyFile(&'static str),
}

/// The cluster's key encryption key: 32 bytes, zeroized on drop, never printed.
#[derive(Clone)]
pub struct Kek(Zeroizing<[u8; 32]>);

impl Kek {
    /// Generates a random key.
    pub fn generate(rng: &mut dyn Entropy) -> Self {
        Self(Zeroizing::new(draw(rng)))
    }

    /// Creates a key from exactly 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SealError> {
        let key = bytes
            .try_into()
            .map_err(|_| SealError::KeyFile("a key has exactly 32 bytes"))?;
        Ok(Self(Zeroizing::new(key)))
    }

    /// The text of a key file: a header line, then the key in base64.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!(
            "{HEADER}\n{}\n",
            *Zeroizing::new(STANDARD.encode(self.0.as_slice()))
        ))
    }

    /// Reads the text of a key file; the key may be base64 or hexadecimal. Refuses another header, another
    /// length and anything after the key.
    pub fn from_text(text: &str) -> Result<Self, SealError> {
        if text.len() > 512 {
            return Err(SealError::KeyFile("it is too long"));
        }
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        if lines.next() != Some(HEADER) {
            return Err(SealError::KeyFile(
                "the first line is not the header of a key file",
            ));
        }
        let (Some(line), None) = (lines.next(), lines.next()) else {
            return Err(SealError::KeyFile(
                "exactly one line with the key is expected after the header",
            ));
        };
        let decoded = if line.len() == 64 {
            hex::decode(line).ok()
        } else {
            STANDARD.decode(line).ok()
        };
        let decoded =
            Zeroizing::new(decoded.ok_or(SealError::KeyFile("the key is neither base64 nor hexadecimal"))?);
        Self::from_bytes(&decoded)
    }

    /// Returns a 16-digit hexadecimal id that does not reveal the key, for comparing the keys of two replicas.
    pub fn id(&self) -> String {
        hex::encode(&hmac256(self.0.as_slice(), &[b"palyra kek id"])[..8])
    }

    /// Seals a secret for a purpose and context.
    pub fn seal(
        &self,
        purpose: Purpose,
        context: &[u8],
        secret: &[u8],
        rng: &mut dyn Entropy,
    ) -> Result<Vec<u8>, SealError> {
        seal_under(&self.0, purpose, context, secret, rng)
    }

    /// Decrypts a blob that [`Kek::seal`] created with the same purpose and context.
    pub fn open(
        &self,
        purpose: Purpose,
        context: &[u8],
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, SealError> {
        open_under(&self.0, purpose, context, blob)
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for Kek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kek({})", self.id())
    }
}

pub(crate) fn seal_under(
    key: &[u8; 32],
    purpose: Purpose,
    context: &[u8],
    secret: &[u8],
    rng: &mut dyn Entropy,
) -> Result<Vec<u8>, SealError> {
    if secret.len() > MAX_SECRET {
        return Err(SealError::TooLarge(secret.len()));
    }
    let nonce: [u8; NONCE] = draw(rng);
    let aad = additional_data(purpose, context);
    let ciphertext = Aes256GcmSiv::new(key.into())
        .encrypt(
            &Nonce::from(nonce),
            Payload {
                msg: secret,
                aad: aad.as_bytes(),
            },
        )
        .map_err(|_| SealError::TooLarge(secret.len()))?;
    let mut blob = Vec::with_capacity(OVERHEAD + secret.len());
    blob.push(FORM);
    blob.extend_from_slice(&nonce);
    blob.extend_from_slice(&ciphertext);
    Ok(blob)
}

pub(crate) fn open_under(
    key: &[u8; 32],
    purpose: Purpose,
    context: &[u8],
    blob: &[u8],
) -> Result<Zeroizing<Vec<u8>>, SealError> {
    if blob.len() < OVERHEAD || blob.len() > OVERHEAD + MAX_SECRET || blob[0] != FORM {
        return Err(SealError::Malformed);
    }
    let (nonce, ciphertext) = blob[1..]
        .split_first_chunk::<NONCE>()
        .ok_or(SealError::Malformed)?;
    let aad = additional_data(purpose, context);
    Aes256GcmSiv::new(key.into())
        .decrypt(
            &Nonce::from(*nonce),
            Payload {
                msg: ciphertext,
                aad: aad.as_bytes(),
            },
        )
        .map(Zeroizing::new)
        .map_err(|_| SealError::WontOpen(purpose.as_str()))
}

fn additional_data(purpose: Purpose, context: &[u8]) -> Fields {
    let mut fields = Fields::default();
    fields.push(LABEL);
    fields.push(purpose.as_str().as_bytes());
    fields.push(context);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Seeded;

    #[test]
    fn blob_decrypts_only_with_same_key_purpose_and_context() {
        let mut rng = Seeded::new(1);
        let kek = Kek::generate(&mut rng);
        let other = Kek::generate(&mut rng);
        let blob = kek.seal(Purpose::TicketKey, b"T1", b"secret", &mut rng).unwrap();
        assert_eq!(blob.len(), 6 + OVERHEAD);
        assert_eq!(
            kek.open(Purpose::TicketKey, b"T1", &blob).unwrap().as_slice(),
            b"secret"
        );
        assert_eq!(
            kek.open(Purpose::TicketKey, b"T2", &blob),
            Err(SealError::WontOpen("ticket-key"))
        );
        assert_eq!(
            kek.open(Purpose::RootKey, b"T1", &blob),
            Err(SealError::WontOpen("root-key"))
        );
        assert_eq!(
            other.open(Purpose::TicketKey, b"T1", &blob),
            Err(SealError::WontOpen("ticket-key"))
        );
    }

    #[test]
    fn encryption_distinguishes_an_empty_context_from_a_zero_byte() {
        let mut rng = Seeded::new(2);
        let kek = Kek::generate(&mut rng);
        let blob = kek.seal(Purpose::RootKey, b"", b"x", &mut rng).unwrap();
        assert!(kek.open(Purpose::RootKey, b"\0", &blob).is_err());
    }

    #[test]
    fn modified_or_truncated_blob_fails_to_decrypt() {
        let mut rng = Seeded::new(3);
        let kek = Kek::generate(&mut rng);
        let blob = kek
            .seal(Purpose::RootKey, b"c", b"a secret of some length", &mut rng)
            .unwrap();
        for index in 0..blob.len() {
            let mut bent = blob.clone();
            bent[index] ^= 0x80;
            assert!(kek.open(Purpose::RootKey, b"c", &bent).is_err(), "byte {index}");
            assert!(
                kek.open(Purpose::RootKey, b"c", &blob[..index]).is_err(),
                "cut at {index}"
            );
        }
        assert_eq!(
            kek.open(Purpose::RootKey, b"c", &vec![1; MAX_SECRET + 100]),
            Err(SealError::Malformed)
        );
        let large = kek.seal(Purpose::RootKey, b"c", &vec![0; MAX_SECRET + 1], &mut rng);
        assert_eq!(large, Err(SealError::TooLarge(MAX_SECRET + 1)));
    }

    #[test]
    fn encrypting_a_secret_twice_gives_different_ciphertexts() {
        let mut rng = Seeded::new(4);
        let kek = Kek::generate(&mut rng);
        let first = kek.seal(Purpose::RootKey, b"c", b"same", &mut rng).unwrap();
        assert_ne!(
            first,
            kek.seal(Purpose::RootKey, b"c", b"same", &mut rng).unwrap()
        );
    }

    #[test]
    fn malformed_key_files_are_rejected() {
        let kek = Kek::generate(&mut Seeded::new(5));
        let text = kek.to_text();
        assert_eq!(Kek::from_text(&text).unwrap().id(), kek.id());
        let hexadecimal = format!("{HEADER}\r\n{}\r\n", hex::encode(kek.bytes()));
        assert_eq!(Kek::from_text(&hexadecimal).unwrap().id(), kek.id());
        assert!(!format!("{kek:?}").contains(&STANDARD.encode(kek.bytes())));
        for bad in [
            String::new(),
            HEADER.to_owned(),
            text.replace("form 1", "form 2"),
            format!("{HEADER}\n{}\n", STANDARD.encode([1u8; 31])),
            format!("{HEADER}\n{}\n", STANDARD.encode([1u8; 33])),
            format!("{HEADER}\n{}\n", "zz".repeat(32)),
            format!("{}more\n", *text),
            format!("{HEADER}\n{}", "A".repeat(600)),
        ] {
            assert!(
                matches!(Kek::from_text(&bad), Err(SealError::KeyFile(_))),
                "{bad:?}"
            );
        }
        assert!(Kek::from_bytes(&[0; 16]).is_err());
    }
}
