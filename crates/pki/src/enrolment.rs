//! Enrolment keys: the [`KeyFile`] that machines hold, the [`ServerKey`] that the cluster holds, and their proofs.
//! `docs/design/protocol/pairing.md` specifies the bytes.
//!
//! A key file pins a signing key of its own instead of the root CA, so it outlives a rotation of the root. Many
//! machines share the file, so the server proves itself with a signature: knowing the file is not enough to pose as the
//! cluster. Invariant: both proofs cover the server's TLS certificate, so they are useless on another server's channel.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rcgen::PublicKeyData as _;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::Entropy;
use crate::codec::{Fields, derive, sha256};
use crate::keys::{KeyError, KeyPair};
use crate::ticket::{self, JoinToken, Secret, Ticket, TicketError};

/// The format byte of a key file. It has a ticket's prefix, so an older agent reports that it needs an update.
pub(crate) const FORM: u8 = 2;

/// The content of an enrolment key file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFile {
    /// The cluster's id, a ULID.
    pub cluster_id: String,
    /// The key's id, a ULID; not secret.
    pub id: String,
    /// The secret with which a machine proves that it holds the file.
    pub secret: Secret,
    /// SHA-256 of the public half of the key's [`ServerKey`].
    pub server_pin: [u8; 32],
    /// The `host:port` addresses of 1 to [`ticket::MAX_ENDPOINTS`] enrolment listeners.
    pub endpoints: Vec<String>,
}

impl KeyFile {
    /// Generates a key: the file for the machines, and the cluster's half.
    pub fn generate(
        cluster_id: String,
        id: String,
        endpoints: Vec<String>,
        rng: &mut dyn Entropy,
    ) -> Result<(KeyFile, ServerKey), KeyError> {
        let signing = KeyPair::generate(rng)?;
        let file = KeyFile {
            cluster_id,
            id,
            secret: Secret::generate(rng),
            server_pin: sha256(signing.der_bytes()),
            endpoints,
        };
        let proof_key = file.proof_key();
        Ok((file, ServerKey { proof_key, signing }))
    }

    /// Formats the key as one line of text. Fails like [`Ticket::to_text`].
    pub fn to_text(&self) -> Result<Zeroizing<String>, TicketError> {
        let (cluster_id, id) = (&self.cluster_id, &self.id);
        ticket::encode(
            (Ticket::PREFIX, FORM),
            cluster_id,
            id,
            &self.secret,
            &self.server_pin,
            &self.endpoints,
        )
    }

    /// Reads a key; space around it is ignored. A ticket fails with [`TicketError::Form`].
    pub fn parse(text: &str) -> Result<KeyFile, TicketError> {
        let (cluster_id, id, secret, server_pin, endpoints) =
            ticket::decode((Ticket::PREFIX, FORM), JoinToken::PREFIX, text)?;
        Ok(KeyFile {
            cluster_id,
            id,
            secret,
            server_pin,
            endpoints,
        })
    }

    fn proof_key(&self) -> Zeroizing<[u8; 32]> {
        let context = [self.cluster_id.as_bytes(), self.id.as_bytes()];
        Zeroizing::new(derive(
            self.secret.as_bytes(),
            "palyra enrolment v1 key",
            &context,
        ))
    }

    /// The machine's proof that it holds this file.
    pub fn prove(&self, exchange: &Exchange<'_>) -> [u8; 32] {
        exchange.node_proof(&self.proof_key())
    }

    /// The six check digits of the machine with this public key.
    pub fn sas(&self, device_id: &str, spki_sha256: &[u8; 32]) -> String {
        sas(&self.proof_key(), device_id, spki_sha256)
    }

    /// Whether the pinned key signed this exchange and the trust bundle with the digest `trust`.
    pub fn check_server(
        &self,
        exchange: &Exchange<'_>,
        trust: &[u8; 32],
        public_key: &[u8],
        signature: &[u8],
    ) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key);
        sha256(public_key) == self.server_pin && key.verify(&exchange.signed(trust), signature).is_ok()
    }
}

/// The cluster's half of an enrolment key.
pub struct ServerKey {
    proof_key: Zeroizing<[u8; 32]>,
    signing: KeyPair,
}

impl std::fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerKey(..)")
    }
}

impl ServerKey {
    /// The proof key, then the signing key in PKCS#8. Seal it before storing it.
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new([self.proof_key.as_slice(), self.signing.to_pkcs8()].concat())
    }

    /// Reads the output of [`ServerKey::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<ServerKey, KeyError> {
        let (proof_key, pkcs8) = bytes.split_first_chunk::<32>().ok_or(KeyError::BadKey)?;
        Ok(ServerKey {
            proof_key: Zeroizing::new(*proof_key),
            signing: KeyPair::from_pkcs8(pkcs8)?,
        })
    }

    /// Whether `proof` is a machine's proof over this exchange. Runs in constant time.
    pub fn check_node(&self, exchange: &Exchange<'_>, proof: &[u8]) -> bool {
        exchange
            .node_proof(&self.proof_key)
            .as_slice()
            .ct_eq(proof)
            .into()
    }

    /// The same digits as [`KeyFile::sas`].
    pub fn sas(&self, device_id: &str, spki_sha256: &[u8; 32]) -> String {
        sas(&self.proof_key, device_id, spki_sha256)
    }

    /// The public key that the file pins: an uncompressed P-256 point.
    pub fn public_key(&self) -> &[u8] {
        self.signing.der_bytes()
    }

    /// Signs the exchange and the digest of the trust bundle.
    pub fn sign(&self, exchange: &Exchange<'_>, trust: &[u8; 32]) -> Result<Vec<u8>, KeyError> {
        self.signing.sign_message(&exchange.signed(trust))
    }
}

/// The data that both proofs cover. The machine and the replica each build it independently.
#[derive(Debug, Clone, Copy)]
pub struct Exchange<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The key's id.
    pub key_id: &'a str,
    /// The id that the machine asks for.
    pub device_id: &'a str,
    /// The name that the machine asks for.
    pub device_name: &'a str,
    /// The hash of the enrolment listener's certificate (`tls-server-end-point`).
    pub server_end_point: [u8; 32],
    /// The machine's signing request, DER.
    pub csr: &'a [u8],
    /// 32 random bytes chosen by the machine.
    pub node_nonce: [u8; 32],
}

impl Exchange<'_> {
    fn hash(&self) -> [u8; 32] {
        let mut fields = Fields::default();
        let texts = [
            "palyra enrolment v1",
            self.cluster_id,
            self.key_id,
            self.device_id,
            self.device_name,
        ];
        for text in texts {
            fields.push(text.as_bytes());
        }
        for hash in [self.server_end_point, sha256(self.csr), self.node_nonce] {
            fields.push(&hash);
        }
        sha256(fields.as_bytes())
    }

    fn node_proof(&self, key: &[u8; 32]) -> [u8; 32] {
        derive(key, "palyra enrolment v1 node", &[&self.hash()])
    }

    fn signed(&self, trust: &[u8; 32]) -> Vec<u8> {
        [b"palyra enrolment v1 server".as_slice(), &self.hash(), trust].concat()
    }
}

/// The digits depend only on the machine's identity, so they stay the same when it asks again.
fn sas(key: &[u8; 32], device_id: &str, spki_sha256: &[u8; 32]) -> String {
    let digest = derive(
        key,
        "palyra enrolment v1 sas",
        &[device_id.as_bytes(), spki_sha256],
    );
    let number = digest[..8]
        .iter()
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
        % 1_000_000;
    format!("{:03} {:03}", number / 1_000, number % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    const EXCHANGE: Exchange<'static> = Exchange {
        cluster_id: ID,
        key_id: ID,
        device_id: ID,
        device_name: "till",
        server_end_point: [1; 32],
        csr: b"csr",
        node_nonce: [2; 32],
    };

    fn generate(seed: u8) -> (KeyFile, ServerKey) {
        let mut rng = |bytes: &mut [u8]| bytes.fill(seed);
        KeyFile::generate(ID.to_owned(), ID.to_owned(), vec!["r1:7442".to_owned()], &mut rng).unwrap()
    }

    #[test]
    fn enrolment_key_text_round_trips_and_detects_every_changed_character() {
        let (file, _) = generate(7);
        let text = file.to_text().unwrap();
        assert_eq!(KeyFile::parse(&format!(" {}\r\n", *text)), Ok(file));
        assert_eq!(Ticket::parse(&text), Err(TicketError::Form(2)));
        for at in 0..text.len() {
            let mut changed = text.as_bytes().to_vec();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            assert!(
                KeyFile::parse(std::str::from_utf8(&changed).unwrap()).is_err(),
                "{at}"
            );
            assert!(KeyFile::parse(&text[..at]).is_err(), "{at}");
        }
    }

    #[test]
    fn enrolment_proofs_are_bound_to_the_channel_and_the_machine() {
        let (file, server) = generate(7);
        let server = ServerKey::from_bytes(&server.to_bytes()).unwrap();
        let (proof, signature) = (file.prove(&EXCHANGE), server.sign(&EXCHANGE, &[3; 32]).unwrap());
        let accepts = |exchange: &Exchange<'_>, trust| {
            file.check_server(exchange, trust, server.public_key(), &signature)
        };
        assert!(server.check_node(&EXCHANGE, &proof) && accepts(&EXCHANGE, &[3; 32]));
        assert!(!accepts(&EXCHANGE, &[4; 32]), "another trust bundle");
        let changes: [fn(&mut Exchange<'static>); 5] = [
            |it| it.server_end_point = [9; 32],
            |it| it.csr = b"other",
            |it| it.node_nonce = [9; 32],
            |it| it.device_name = "other",
            |it| it.device_id = "other",
        ];
        for change in changes {
            let mut other = EXCHANGE;
            change(&mut other);
            assert!(
                !server.check_node(&other, &proof) && !accepts(&other, &[3; 32]),
                "{other:?}"
            );
        }
        assert_eq!(file.sas(ID, &[5; 32]), server.sas(ID, &[5; 32]));
    }

    #[test]
    fn holder_of_an_enrolment_key_file_cannot_pose_as_the_cluster() {
        let (file, genuine) = generate(7);
        let other = ServerKey {
            proof_key: file.proof_key(),
            ..generate(8).1
        };
        let signature = other.sign(&EXCHANGE, &[3; 32]).unwrap();
        for shown in [other.public_key(), genuine.public_key()] {
            assert!(!file.check_server(&EXCHANGE, &[3; 32], shown, &signature));
        }
    }
}
