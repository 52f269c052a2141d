//! The text formats of pairing [`Ticket`]s and [`JoinToken`]s, which an operator pastes or scans.
//!
//! Only the cluster can tell whether a ticket is still valid; this module just parses and formats.
//!
//! Format: `palyra-ticket.` or `palyra-join.`, then unpadded base64url of: the byte 0x01; the fields (32-bit big-endian
//! length, bytes) cluster id, ticket or token id, secret (16 bytes), root pin (SHA-256 of the root's public key info)
//! and each endpoint `host:port`; and the first four bytes of SHA-256 over the prefix and all earlier bytes. The
//! checksum only detects typing errors; security comes from the secret.
//!
//! Invariants: the text is never longer than [`MAX_TEXT`]; parsing accepts only what formatting produces.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use zeroize::{Zeroize, Zeroizing};

use crate::Entropy;
use crate::codec::{Fields, derive, sha256};
use crate::entropy::draw;
use crate::identity::is_ulid;

/// The longest text of a ticket or join token, in characters.
pub const MAX_TEXT: usize = 4096;
/// The maximum number of endpoints in a ticket or join token.
pub const MAX_ENDPOINTS: usize = 9;
/// The longest endpoint, in characters.
pub const MAX_ENDPOINT: usize = 260;

const FORM: u8 = 1;
const CHECKSUM: usize = 4;

/// The error returned for an invalid ticket or join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TicketError {
    /// The text has the wrong prefix. A ticket may have been given instead of a join token, or the reverse.
    #[error("the text has to begin with {expected:?}{}", if *.other { "; this is another kind" } else { "" })]
    Prefix {
        /// The prefix that was expected.
        expected: &'static str,
        /// Whether the text begins with the prefix of the other kind.
        other: bool,
    },
    /// Longer than [`MAX_TEXT`].
    #[error("the text has {0} characters, more than the {MAX_TEXT} allowed")]
    TooLong(usize),
    /// Characters that aren't base64url.
    #[error("the text holds characters that do not belong in it; copy it again, in one piece")]
    Characters,
    /// The checksum is wrong: characters are missing or changed.
    #[error("the text is damaged: characters are missing or changed; copy it again, in one piece")]
    Checksum,
    /// A newer release created the text in this format version.
    #[error("the text has format {0}, which this release does not know; update this program")]
    Form(u8),
    /// A part is missing or has the wrong size.
    #[error("the text has no valid {0}")]
    Part(&'static str),
    /// An endpoint isn't `host:port`.
    #[error("{0:?} is not a valid endpoint: expected host:port")]
    Endpoint(String),
    /// The number of endpoints is zero or above [`MAX_ENDPOINTS`].
    #[error("{0} endpoints; 1 to {MAX_ENDPOINTS} are allowed")]
    EndpointCount(usize),
}

/// A secret of 128 uniform bits. Zeroized on drop, never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 16]);

impl Secret {
    /// Generates a random secret.
    pub fn generate(rng: &mut dyn Entropy) -> Self {
        Self(draw(rng))
    }

    /// Creates a secret from exactly 16 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, TicketError> {
        bytes
            .try_into()
            .map(Self)
            .map_err(|_| TicketError::Part("secret"))
    }

    /// The secret's bytes. Encrypt them before storing them.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A pairing ticket: everything that a node needs to find a cluster, to know that it is the right one, and to
/// prove that it was invited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The cluster's id, a ULID.
    pub cluster_id: String,
    /// The ticket's id, a ULID; not secret.
    pub id: String,
    /// The secret with which the node proves that it was invited.
    pub secret: Secret,
    /// SHA-256 of the root's public key info.
    pub root_pin: [u8; 32],
    /// The `host:port` addresses of 1 to [`MAX_ENDPOINTS`] enrolment listeners.
    pub endpoints: Vec<String>,
}

impl Ticket {
    /// The prefix of every ticket's text.
    pub const PREFIX: &'static str = "palyra-ticket.";

    /// Formats the ticket as text. Fails if an id is not a ULID or the endpoints are invalid.
    pub fn to_text(&self) -> Result<Zeroizing<String>, TicketError> {
        encode(
            (Self::PREFIX, FORM),
            &self.cluster_id,
            &self.id,
            &self.secret,
            &self.root_pin,
            &self.endpoints,
        )
    }

    /// Reads a ticket; space around it is ignored.
    pub fn parse(text: &str) -> Result<Self, TicketError> {
        let (cluster_id, id, secret, root_pin, endpoints) =
            decode((Self::PREFIX, FORM), JoinToken::PREFIX, text)?;
        Ok(Self {
            cluster_id,
            id,
            secret,
            root_pin,
            endpoints,
        })
    }

    /// Derives the key for pairing proofs. The cluster stores this key, sealed, instead of the secret.
    pub fn key(&self) -> Zeroizing<[u8; 32]> {
        ticket_key(&self.secret, &self.cluster_id, &self.id)
    }
}

/// The key of a ticket's pairing proofs: HMAC-SHA256(secret, fields(`palyra ticket v1 key`, cluster id,
/// ticket id)).
pub fn ticket_key(secret: &Secret, cluster_id: &str, ticket_id: &str) -> Zeroizing<[u8; 32]> {
    let context = [cluster_id.as_bytes(), ticket_id.as_bytes()];
    Zeroizing::new(derive(secret.as_bytes(), "palyra ticket v1 key", &context))
}

/// A join token lets a new replica find its cluster, authenticate it, and prove that it was invited. The secret also
/// encrypts the KEK in transit; see [`crate::join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The cluster's id, a ULID.
    pub cluster_id: String,
    /// The token's id, a ULID; not secret.
    pub id: String,
    /// The secret with which the new replica proves that it was invited.
    pub secret: Secret,
    /// SHA-256 of the root's public key info.
    pub root_pin: [u8; 32],
    /// The `host:port` addresses of 1 to [`MAX_ENDPOINTS`] enrolment listeners.
    pub endpoints: Vec<String>,
}

impl JoinToken {
    /// The prefix of every join token's text.
    pub const PREFIX: &'static str = "palyra-join.";

    /// Formats the token as text. Fails in the same cases as [`Ticket::to_text`].
    pub fn to_text(&self) -> Result<Zeroizing<String>, TicketError> {
        encode(
            (Self::PREFIX, FORM),
            &self.cluster_id,
            &self.id,
            &self.secret,
            &self.root_pin,
            &self.endpoints,
        )
    }

    /// Reads a join token; space around it is ignored.
    pub fn parse(text: &str) -> Result<Self, TicketError> {
        let (cluster_id, id, secret, root_pin, endpoints) =
            decode((Self::PREFIX, FORM), Ticket::PREFIX, text)?;
        Ok(Self {
            cluster_id,
            id,
            secret,
            root_pin,
            endpoints,
        })
    }
}

/// Whether `text` is `host:port` with a host name, an IPv4 address or an IPv6 address in brackets, and a port
/// from 1 to 65535.
pub fn check_endpoint(text: &str) -> Result<(), TicketError> {
    let bad = || TicketError::Endpoint(text.chars().take(MAX_ENDPOINT).collect());
    let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
    let port_fits = !port.starts_with(['0', '+']) && port.parse::<u16>().is_ok_and(|port| port > 0);
    let host_fits = match host.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')) {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
            !host.is_empty() && host.bytes().all(plain)
        }
    };
    if text.len() <= MAX_ENDPOINT && port_fits && host_fits {
        Ok(())
    } else {
        Err(bad())
    }
}

/// Whether a list of endpoints may be put into a ticket, token or credential.
pub fn check_endpoints(endpoints: &[String]) -> Result<(), TicketError> {
    if endpoints.is_empty() || endpoints.len() > MAX_ENDPOINTS {
        return Err(TicketError::EndpointCount(endpoints.len()));
    }
    endpoints.iter().try_for_each(|endpoint| check_endpoint(endpoint))
}

fn checksum(prefix: &str, body: &[u8]) -> [u8; CHECKSUM] {
    let mut all = Zeroizing::new(prefix.as_bytes().to_vec());
    all.extend_from_slice(body);
    let mut out = [0u8; CHECKSUM];
    out.copy_from_slice(&sha256(&all)[..CHECKSUM]);
    out
}

pub(crate) fn encode(
    (prefix, form): (&'static str, u8),
    cluster_id: &str,
    id: &str,
    secret: &Secret,
    root_pin: &[u8; 32],
    endpoints: &[String],
) -> Result<Zeroizing<String>, TicketError> {
    if !is_ulid(cluster_id) {
        return Err(TicketError::Part("cluster id"));
    }
    if !is_ulid(id) {
        return Err(TicketError::Part("id"));
    }
    check_endpoints(endpoints)?;
    let mut fields = Fields::default();
    for part in [
        cluster_id.as_bytes(),
        id.as_bytes(),
        secret.as_bytes().as_slice(),
        root_pin.as_slice(),
    ] {
        fields.push(part);
    }
    for endpoint in endpoints {
        fields.push(endpoint.as_bytes());
    }
    let mut body = Zeroizing::new(vec![form]);
    body.extend_from_slice(fields.as_bytes());
    let sum = checksum(prefix, &body);
    body.extend_from_slice(&sum);
    let mut text = Zeroizing::new(String::with_capacity(MAX_TEXT));
    text.push_str(prefix);
    URL_SAFE_NO_PAD.encode_string(body.as_slice(), &mut text);
    if text.len() > MAX_TEXT {
        Err(TicketError::TooLong(text.len()))
    } else {
        Ok(text)
    }
}

type Parts = (String, String, Secret, [u8; 32], Vec<String>);

pub(crate) fn decode(
    (prefix, expected): (&'static str, u8),
    other: &'static str,
    text: &str,
) -> Result<Parts, TicketError> {
    let text = text.trim();
    if text.len() > MAX_TEXT {
        return Err(TicketError::TooLong(text.len()));
    }
    let encoded = text.strip_prefix(prefix).ok_or(TicketError::Prefix {
        expected: prefix,
        other: text.starts_with(other),
    })?;
    let body = Zeroizing::new(
        URL_SAFE_NO_PAD
            .decode(encoded)
            .map_err(|_| TicketError::Characters)?,
    );
    let Some((content, sum)) = body.split_last_chunk::<CHECKSUM>() else {
        return Err(TicketError::Checksum);
    };
    if checksum(prefix, content) != *sum {
        return Err(TicketError::Checksum);
    }
    let (form, mut rest) = content.split_first().ok_or(TicketError::Checksum)?;
    if *form != expected {
        return Err(TicketError::Form(*form));
    }
    let cluster_id = ulid_field(&mut rest, "cluster id")?;
    let id = ulid_field(&mut rest, "id")?;
    let secret = Secret::from_bytes(take(&mut rest, "secret")?)?;
    let pin = take(&mut rest, "root pin")?;
    let root_pin = pin.try_into().map_err(|_| TicketError::Part("root pin"))?;
    let mut endpoints = Vec::new();
    while !rest.is_empty() {
        if endpoints.len() == MAX_ENDPOINTS {
            return Err(TicketError::EndpointCount(MAX_ENDPOINTS + 1));
        }
        let endpoint =
            std::str::from_utf8(take(&mut rest, "endpoint")?).map_err(|_| TicketError::Part("endpoint"))?;
        endpoints.push(endpoint.to_owned());
    }
    check_endpoints(&endpoints)?;
    Ok((cluster_id, id, secret, root_pin, endpoints))
}

fn take<'a>(rest: &mut &'a [u8], what: &'static str) -> Result<&'a [u8], TicketError> {
    let (length, tail) = rest.split_first_chunk::<4>().ok_or(TicketError::Part(what))?;
    let length = usize::try_from(u32::from_be_bytes(*length)).map_err(|_| TicketError::Part(what))?;
    if length > tail.len() {
        return Err(TicketError::Part(what));
    }
    let (field, tail) = tail.split_at(length);
    *rest = tail;
    Ok(field)
}

fn ulid_field(rest: &mut &[u8], what: &'static str) -> Result<String, TicketError> {
    let text = std::str::from_utf8(take(rest, what)?).map_err(|_| TicketError::Part(what))?;
    if is_ulid(text) {
        Ok(text.to_owned())
    } else {
        Err(TicketError::Part(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{CLUSTER, DEVICE, Seeded};

    fn ticket(endpoints: &[&str]) -> Ticket {
        Ticket {
            cluster_id: CLUSTER.to_owned(),
            id: DEVICE.to_owned(),
            secret: Secret::generate(&mut Seeded::new(1)),
            root_pin: [7; 32],
            endpoints: endpoints.iter().map(|endpoint| (*endpoint).to_owned()).collect(),
        }
    }

    #[test]
    fn tickets_and_join_tokens_round_trip() {
        let made = ticket(&["127.0.0.1:7442", "[::1]:7452", "r3.example.org:7462"]);
        let text = made.to_text().unwrap();
        assert_eq!(Ticket::parse(&format!("  {}\n", *text)).unwrap(), made);
        let token = JoinToken {
            cluster_id: made.cluster_id.clone(),
            id: made.id.clone(),
            secret: made.secret.clone(),
            root_pin: made.root_pin,
            endpoints: made.endpoints.clone(),
        };
        assert_eq!(JoinToken::parse(&token.to_text().unwrap()).unwrap(), token);
        assert!(!format!("{made:?}").contains(&hex::encode(made.secret.as_bytes())));
    }

    #[test]
    fn parsing_a_ticket_as_a_join_token_reports_the_wrong_kind() {
        let text = ticket(&["a:1"]).to_text().unwrap();
        let error = JoinToken::parse(&text).unwrap_err();
        assert_eq!(
            error,
            TicketError::Prefix {
                expected: "palyra-join.",
                other: true
            }
        );
        // The prefix is part of the checksum, so exchanging it by hand doesn't help.
        let forged = text.replace(Ticket::PREFIX, JoinToken::PREFIX);
        assert_eq!(JoinToken::parse(&forged).unwrap_err(), TicketError::Checksum);
        assert!(matches!(
            Ticket::parse("12345678").unwrap_err(),
            TicketError::Prefix { other: false, .. }
        ));
    }

    #[test]
    fn truncated_or_modified_ticket_is_rejected() {
        let text = ticket(&["127.0.0.1:7442"]).to_text().unwrap();
        for cut in 0..text.len() {
            assert!(Ticket::parse(&text[..cut]).is_err(), "cut at {cut}");
        }
        for index in Ticket::PREFIX.len()..text.len() {
            let mut bytes = text.as_bytes().to_vec();
            bytes[index] = if bytes[index] == b'A' { b'B' } else { b'A' };
            assert!(
                Ticket::parse(std::str::from_utf8(&bytes).unwrap()).is_err(),
                "changed at {index}"
            );
        }
        assert_eq!(
            Ticket::parse("palyra-ticket.a b").unwrap_err(),
            TicketError::Characters
        );
        assert_eq!(
            Ticket::parse(&"x".repeat(5000)).unwrap_err(),
            TicketError::TooLong(5000)
        );
    }

    fn forged(form: u8, fields: &[&[u8]]) -> String {
        let mut encoded = Fields::default();
        for field in fields {
            encoded.push(field);
        }
        let mut body = vec![form];
        body.extend_from_slice(encoded.as_bytes());
        let sum = checksum(Ticket::PREFIX, &body);
        body.extend_from_slice(&sum);
        format!("{}{}", Ticket::PREFIX, URL_SAFE_NO_PAD.encode(body))
    }

    #[test]
    fn ticket_with_valid_checksum_but_invalid_fields_is_rejected() {
        let (cluster, id, secret, pin) = (CLUSTER.as_bytes(), DEVICE.as_bytes(), [1u8; 16], [2u8; 32]);
        let good: [&[u8]; 5] = [cluster, id, &secret, &pin, b"a:1"];
        assert!(Ticket::parse(&forged(1, &good)).is_ok());
        assert_eq!(
            Ticket::parse(&forged(2, &good)).unwrap_err(),
            TicketError::Form(2)
        );
        let cases: [(&[&[u8]], TicketError); 6] = [
            (&good[..4], TicketError::EndpointCount(0)),
            (&good[..2], TicketError::Part("secret")),
            (
                &[b"not a ulid", id, &secret, &pin, b"a:1"],
                TicketError::Part("cluster id"),
            ),
            (
                &[cluster, id, &secret[..15], &pin, b"a:1"],
                TicketError::Part("secret"),
            ),
            (
                &[cluster, id, &secret, &pin[..31], b"a:1"],
                TicketError::Part("root pin"),
            ),
            (
                &[cluster, id, &secret, &pin, b"a"],
                TicketError::Endpoint("a".to_owned()),
            ),
        ];
        for (fields, expected) in cases {
            assert_eq!(Ticket::parse(&forged(1, fields)).unwrap_err(), expected);
        }
        let mut many: Vec<&[u8]> = good[..4].to_vec();
        many.extend(std::iter::repeat_n(b"a:1".as_slice(), 10));
        assert_eq!(
            Ticket::parse(&forged(1, &many)).unwrap_err(),
            TicketError::EndpointCount(10)
        );
    }

    #[test]
    fn ticket_endpoints_must_be_valid_host_port_pairs() {
        for good in ["a:1", "127.0.0.1:65535", "[::1]:7442", "r-1.example_x.org:7442"] {
            assert!(check_endpoint(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:65536",
            "a:+1",
            "a:01",
            "::1:7442",
            "[x]:1",
            "a b:1",
            "http://a:1",
        ] {
            assert!(check_endpoint(bad).is_err(), "{bad}");
        }
        assert!(ticket(&[]).to_text().is_err());
        let long = "h".repeat(250) + ":7442";
        let most = ticket(&[long.as_str(); 9]).to_text().unwrap();
        assert!(most.len() <= MAX_TEXT);
        assert_eq!(
            ticket(&["a:1"; 10]).to_text().unwrap_err(),
            TicketError::EndpointCount(10)
        );
    }

    #[test]
    fn ticket_key_depends_on_ticket_id() {
        let one = ticket(&["a:1"]);
        let mut other = one.clone();
        other.id = CLUSTER.to_owned();
        assert_ne!(*one.key(), *other.key());
    }
}
