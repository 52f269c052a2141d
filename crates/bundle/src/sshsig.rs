//! SSH public keys ([`PublicKey`]) and the signatures of `ssh-keygen -Y sign` ([`Signature`]), as specified in
//! OpenSSH's `PROTOCOL.sshsig` and `PROTOCOL.u2f`.
//!
//! Invariant: a key has exactly one accepted encoding, so comparing encodings tells whether two keys are distinct.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, SHA512, digest};
use aws_lc_rs::signature::{
    self as crypto, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

/// The namespace of bundle signatures. It keeps a signature of a Git commit or a file from counting as one.
pub const NAMESPACE: &str = "palyra-bundle";
const MAGIC: &[u8] = b"SSHSIG";
const BEGIN: &str = "-----BEGIN SSH SIGNATURE-----";
const END: &str = "-----END SSH SIGNATURE-----";
const SUPPORTED: &str = "use an Ed25519 key, an ECDSA key, or an RSA key of 2048 to 8192 bits";

/// Reads the SSH wire format of RFC 4251.
struct Wire<'a>(&'a [u8]);

impl<'a> Wire<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = u32::from_be_bytes(self.bytes(4)?.try_into().ok()?);
        self.bytes(length.try_into().ok()?)
    }

    fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.string()?).ok()
    }

    /// Reads a positive integer in its shortest encoding, and returns it without the sign byte.
    fn integer(&mut self) -> Option<&'a [u8]> {
        match self.string()? {
            [0, rest @ ..] if rest.first()? & 0x80 != 0 => Some(rest),
            all @ [1..=0x7f, ..] => Some(all),
            _ => None,
        }
    }

    fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Material {
    Ed25519(Vec<u8>),
    /// The uncompressed point. Its length identifies the curve.
    Ecdsa(Vec<u8>),
    Rsa {
        e: Vec<u8>,
        n: Vec<u8>,
    },
}

/// An SSH public key. It parses from and displays as the line of a `.pub` file, without the comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    encoded: Vec<u8>,
    kind: String,
    material: Material,
    /// For a key on a hardware token: the FIDO application, which the token includes in what it signs.
    application: Option<Vec<u8>>,
}

impl PublicKey {
    /// The fingerprint that `ssh-keygen -l` prints, such as `SHA256:uNiVz…`.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!(
            "SHA256:{}",
            STANDARD_NO_PAD.encode(digest(&SHA256, &self.encoded))
        )
    }

    /// The key's type, such as `ssh-ed25519`.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.kind
    }

    fn decode(encoded: &[u8]) -> Option<PublicKey> {
        let mut wire = Wire(encoded);
        let kind = wire.text()?;
        let mut point = |curve: &str, length: usize| {
            let (named, point) = (wire.text()?, wire.string()?);
            (named == curve && point.len() == length && point[0] == 4)
                .then(|| Material::Ecdsa(point.to_vec()))
        };
        let material = match kind {
            "ecdsa-sha2-nistp256" | "sk-ecdsa-sha2-nistp256@openssh.com" => point("nistp256", 65)?,
            "ecdsa-sha2-nistp384" => point("nistp384", 97)?,
            "ecdsa-sha2-nistp521" => point("nistp521", 133)?,
            "ssh-ed25519" | "sk-ssh-ed25519@openssh.com" => {
                Material::Ed25519(wire.string().filter(|key| key.len() == 32)?.to_vec())
            }
            "ssh-rsa" => Material::Rsa {
                e: wire.integer()?.to_vec(),
                n: wire
                    .integer()
                    .filter(|n| (256..=1024).contains(&n.len()))?
                    .to_vec(),
            },
            _ => return None,
        };
        let application = if kind.starts_with("sk-") {
            Some(wire.string()?.to_vec())
        } else {
            None
        };
        wire.end()?;
        Some(PublicKey {
            encoded: encoded.to_vec(),
            kind: kind.to_owned(),
            material,
            application,
        })
    }

    /// Returns `Some` if `signature`, in the wire format, is this key's signature of `message`.
    fn verify(&self, message: &[u8], signature: &[u8]) -> Option<()> {
        let mut wire = Wire(signature);
        let (algorithm, signature) = (wire.text()?, wire.string()?);
        let message = match &self.application {
            None => message.to_vec(),
            Some(application) => {
                let flags_and_counter = wire.bytes(5)?;
                let (application, message) = (digest(&SHA256, application), digest(&SHA256, message));
                [application.as_ref(), flags_and_counter, message.as_ref()].concat()
            }
        };
        wire.end()?;
        match &self.material {
            Material::Rsa { e, n } => {
                let parameters = match algorithm {
                    "rsa-sha2-256" => &crypto::RSA_PKCS1_2048_8192_SHA256,
                    "rsa-sha2-512" => &crypto::RSA_PKCS1_2048_8192_SHA512,
                    _ => return None,
                };
                let signature = padded(signature, n.len())?;
                RsaPublicKeyComponents { n, e }
                    .verify(parameters, &message, &signature)
                    .ok()
            }
            _ if algorithm != self.kind => None,
            Material::Ed25519(key) => UnparsedPublicKey::new(&crypto::ED25519, key)
                .verify(&message, signature)
                .ok(),
            Material::Ecdsa(point) => {
                let width = point.len() / 2;
                let curve: &'static dyn VerificationAlgorithm = match width {
                    32 => &crypto::ECDSA_P256_SHA256_FIXED,
                    48 => &crypto::ECDSA_P384_SHA384_FIXED,
                    _ => &crypto::ECDSA_P521_SHA512_FIXED,
                };
                let mut pair = Wire(signature);
                let fixed = [padded(pair.integer()?, width)?, padded(pair.integer()?, width)?].concat();
                pair.end()?;
                UnparsedPublicKey::new(curve, point).verify(&message, &fixed).ok()
            }
        }
    }
}

/// Adds leading zeros to a big-endian number.
fn padded(number: &[u8], width: usize) -> Option<Vec<u8>> {
    let mut all = vec![0; width.checked_sub(number.len())?];
    all.extend_from_slice(number);
    Some(all)
}

impl FromStr for PublicKey {
    type Err = String;

    /// The error never quotes the text, which may be a private key that was pasted by mistake.
    fn from_str(line: &str) -> Result<PublicKey, String> {
        if line.contains("PRIVATE KEY") {
            return Err("this is a private key; paste the line from its .pub file instead".to_owned());
        }
        if line.trim().lines().count() > 1 {
            return Err("a public key is one line, and each key needs its own entry".to_owned());
        }
        let mut words = line.trim_start_matches('\u{feff}').split_whitespace();
        let (kind, encoded) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let decoded = STANDARD.decode(encoded).ok();
        let Some(encoded) = decoded.filter(|encoded| Wire(encoded).text() == Some(kind)) else {
            return Err(
                "this is not a public key; paste the line from a .pub file, as in ssh-ed25519 AAAA..."
                    .to_owned(),
            );
        };
        PublicKey::decode(&encoded)
            .ok_or_else(|| format!("the key is incomplete or not supported; {SUPPORTED}"))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, STANDARD.encode(&self.encoded))
    }
}

/// A parsed signature. It proves nothing until [`Signature::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signature {
    key: PublicKey,
    namespace: Vec<u8>,
    hash: Vec<u8>,
    value: Vec<u8>,
}

impl Signature {
    /// Parses the text that `ssh-keygen -Y sign` writes.
    ///
    /// # Errors
    /// The text is malformed, or the key is not supported.
    pub fn parse(armored: &str) -> Result<Signature, String> {
        let malformed = || "a signature is malformed".to_owned();
        let body = armored
            .trim()
            .strip_prefix(BEGIN)
            .and_then(|rest| rest.strip_suffix(END));
        let body: String = body.ok_or_else(malformed)?.split_ascii_whitespace().collect();
        let bytes = STANDARD.decode(body).map_err(|_| malformed())?;
        // The format requires that the reserved field is ignored. As in OpenSSH, it is empty in the signed data.
        let [key, namespace, _reserved, hash, value] = fields(&bytes).ok_or_else(malformed)?;
        Ok(Signature {
            key: PublicKey::decode(key)
                .ok_or_else(|| format!("a signature's key is not supported; {SUPPORTED}"))?,
            namespace: namespace.to_vec(),
            hash: hash.to_vec(),
            value: value.to_vec(),
        })
    }

    /// Parses and verifies a signature, and returns its key.
    pub(crate) fn check(armored: &str, manifest: &[u8]) -> Result<PublicKey, String> {
        let signature = Signature::parse(armored)?;
        signature.verify(manifest).map(|()| signature.key)
    }

    /// The key that the signature names.
    #[must_use]
    pub fn key(&self) -> &PublicKey {
        &self.key
    }

    /// Checks that the key signed `manifest` in the namespace [`NAMESPACE`].
    ///
    /// # Errors
    /// It did not. The text names the key and the cause.
    pub fn verify(&self, manifest: &[u8]) -> Result<(), String> {
        let refuse = |why: &str| Err(format!("the signature of {} {why}", self.key.fingerprint()));
        // Planted: a signature made for another purpose counts.
        if self.namespace != NAMESPACE.as_bytes() && !palyra_fault::planted("bundle-any-namespace") {
            let found = String::from_utf8_lossy(&self.namespace[..self.namespace.len().min(64)]);
            return refuse(&format!("is for the namespace {found:?}, not {NAMESPACE:?}"));
        }
        let hashed = match self.hash.as_slice() {
            b"sha256" => digest(&SHA256, manifest),
            b"sha512" => digest(&SHA512, manifest),
            _ => return refuse("uses an unknown hash"),
        };
        let mut signed = MAGIC.to_vec();
        for field in [
            self.namespace.as_slice(),
            &[],
            self.hash.as_slice(),
            hashed.as_ref(),
        ] {
            signed.extend_from_slice(&(field.len() as u32).to_be_bytes());
            signed.extend_from_slice(field);
        }
        // Planted: naming a trusted key is enough.
        if self.key.verify(&signed, &self.value).is_none()
            && !palyra_fault::planted("bundle-signature-unchecked")
        {
            return refuse("does not match the manifest, so one of them was altered");
        }
        Ok(())
    }
}

/// Splits a signature of version 1 into its key, namespace, reserved field, hash name and value.
fn fields(bytes: &[u8]) -> Option<[&[u8]; 5]> {
    let mut wire = Wire(bytes.strip_prefix(MAGIC)?.strip_prefix(&[0, 0, 0, 1])?);
    let fields = [
        wire.string()?,
        wire.string()?,
        wire.string()?,
        wire.string()?,
        wire.string()?,
    ];
    wire.end().map(|()| fields)
}
