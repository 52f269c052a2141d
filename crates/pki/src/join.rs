//! The cryptography of `palyrad join`: a new replica proves that it has a join token, and receives the key encryption
//! key (KEK) encrypted with that token.
//!
//! The caller validates and consumes the token, and [`crate::ca`] issues the certificates.
//!
//! Invariants: the proof covers both signing requests, the name and the addresses, so none can be swapped in transit;
//! decrypting the KEK requires the token and exactly this request.

use zeroize::Zeroizing;

use crate::codec::{Fields, derive, hmac256, same, sha256};
use crate::seal::{Purpose, SealError, open_under, seal_under};
use crate::ticket::Secret;
use crate::{Entropy, Kek};

/// The first field of every join transcript.
pub const LABEL: &str = "palyra join v1";

/// A new replica's request to join the cluster.
#[derive(Debug, Clone)]
pub struct JoinRequest<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The token's id.
    pub token_id: &'a str,
    /// The signing request for the replica's certificate, DER.
    pub replica_csr: &'a [u8],
    /// The signing request for the replica's intermediate CA, DER.
    pub authority_csr: &'a [u8],
    /// The replica's name.
    pub name: &'a str,
    /// The replica's addresses, in the order in which they are sent.
    pub addresses: &'a [String],
    /// The hash of the enrolment server's certificate as seen by this side (`tls-server-end-point`).
    pub server_end_point: [u8; 32],
}

impl JoinRequest<'_> {
    /// SHA-256 over the fields label, cluster id, token id, SHA-256 of both signing requests, name, each
    /// address, and the server's end point.
    pub fn hash(&self) -> [u8; 32] {
        let mut fields = Fields::default();
        fields.push(LABEL.as_bytes());
        fields.push(self.cluster_id.as_bytes());
        fields.push(self.token_id.as_bytes());
        fields.push(&sha256(self.replica_csr));
        fields.push(&sha256(self.authority_csr));
        fields.push(self.name.as_bytes());
        let mut addresses = Fields::default();
        for address in self.addresses {
            addresses.push(address.as_bytes());
        }
        fields.push(addresses.as_bytes());
        fields.push(&self.server_end_point);
        sha256(fields.as_bytes())
    }

    /// Proves possession of the join token: HMAC-SHA256(derived key, `palyra join v1 replica` || hash).
    pub fn proof(&self, secret: &Secret) -> [u8; 32] {
        hmac256(
            proof_key(secret).as_slice(),
            &[b"palyra join v1 replica", &self.hash()],
        )
    }

    /// Whether `proof` was made with this token over this request, compared in constant time.
    pub fn check_proof(&self, secret: &Secret, proof: &[u8]) -> bool {
        same(&self.proof(secret), proof)
    }

    /// The cluster's proof for its response: HMAC-SHA256(derived key, `palyra join v1 cluster` || hash || SHA-256 of
    /// the response's parts as fields). `docs/design/protocol/pairing.md` defines the order of the parts.
    pub fn answer_proof(&self, secret: &Secret, parts: &[&[u8]]) -> [u8; 32] {
        let mut fields = Fields::default();
        for part in parts {
            fields.push(part);
        }
        let answer = sha256(fields.as_bytes());
        hmac256(
            proof_key(secret).as_slice(),
            &[b"palyra join v1 cluster", &self.hash(), &answer],
        )
    }

    /// Verifies the cluster's `proof` over these response parts, in constant time.
    pub fn check_answer_proof(&self, secret: &Secret, parts: &[&[u8]], proof: &[u8]) -> bool {
        same(&self.answer_proof(secret, parts), proof)
    }

    /// Encrypts the KEK so that decrypting it requires this token and this request.
    pub fn wrap_kek(&self, secret: &Secret, kek: &Kek, rng: &mut dyn Entropy) -> Result<Vec<u8>, SealError> {
        seal_under(
            &wrap_key(secret),
            Purpose::KekHandOver,
            &self.hash(),
            kek.bytes(),
            rng,
        )
    }

    /// Decrypts the output of [`JoinRequest::wrap_kek`].
    pub fn unwrap_kek(&self, secret: &Secret, blob: &[u8]) -> Result<Kek, SealError> {
        Kek::from_bytes(&open_under(
            &wrap_key(secret),
            Purpose::KekHandOver,
            &self.hash(),
            blob,
        )?)
    }
}

fn proof_key(secret: &Secret) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(derive(secret.as_bytes(), "palyra join v1 proof key", &[]))
}

fn wrap_key(secret: &Secret) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(derive(secret.as_bytes(), "palyra join v1 wrap key", &[]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{CLUSTER, DEVICE, Seeded};

    fn request(addresses: &[String]) -> JoinRequest<'_> {
        JoinRequest {
            cluster_id: CLUSTER,
            token_id: DEVICE,
            replica_csr: b"replica",
            authority_csr: b"authority",
            name: "r2",
            addresses,
            server_end_point: [5; 32],
        }
    }

    #[test]
    fn wrapped_key_decrypts_only_with_the_same_join_token_and_request() {
        let mut rng = Seeded::new(1);
        let (secret, other) = (Secret::generate(&mut rng), Secret::generate(&mut rng));
        let kek = Kek::generate(&mut rng);
        let addresses = ["a:1".to_owned(), "b:2".to_owned()];
        let asked = request(&addresses);
        let blob = asked.wrap_kek(&secret, &kek, &mut rng).unwrap();
        assert_eq!(asked.unwrap_kek(&secret, &blob).unwrap().id(), kek.id());
        assert!(asked.unwrap_kek(&other, &blob).is_err());
        let renamed = JoinRequest {
            name: "r3",
            ..request(&addresses)
        };
        assert!(renamed.unwrap_kek(&secret, &blob).is_err());
        assert!(asked.unwrap_kek(&secret, &blob[..blob.len() - 1]).is_err());
    }

    #[test]
    fn join_proof_covers_every_request_field() {
        let secret = Secret::generate(&mut Seeded::new(2));
        let addresses = ["a:1".to_owned(), "b:2".to_owned()];
        let joined = ["a:1b:2".to_owned()];
        let proof = request(&addresses).proof(&secret);
        assert!(request(&addresses).check_proof(&secret, &proof));
        assert!(!request(&addresses).check_proof(&secret, &proof[1..]));
        assert!(!request(&addresses).check_proof(&Secret::generate(&mut Seeded::new(3)), &proof));
        let changed = [
            JoinRequest {
                cluster_id: DEVICE,
                ..request(&addresses)
            },
            JoinRequest {
                token_id: CLUSTER,
                ..request(&addresses)
            },
            JoinRequest {
                replica_csr: b"authority",
                ..request(&addresses)
            },
            JoinRequest {
                authority_csr: b"replica",
                ..request(&addresses)
            },
            JoinRequest {
                name: "r1",
                ..request(&addresses)
            },
            JoinRequest {
                server_end_point: [6; 32],
                ..request(&addresses)
            },
            request(&addresses[..1]),
            request(&joined),
        ];
        let answer = request(&addresses).answer_proof(&secret, &[b"a", b"b"]);
        assert!(request(&addresses).check_answer_proof(&secret, &[b"a", b"b"], &answer));
        assert!(!request(&addresses).check_answer_proof(&secret, &[b"ab", b""], &answer));
        assert!(!changed[0].check_answer_proof(&secret, &[b"a", b"b"], &answer));
        assert!(!request(&addresses).check_answer_proof(&secret, &[b"a", b"b"], &proof));
        for (index, other) in changed.iter().enumerate() {
            assert!(!other.check_proof(&secret, &proof), "case {index}");
        }
    }
}
