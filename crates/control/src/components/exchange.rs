//! [`Exchanges`]: the pairing handshakes in progress on this replica, kept in memory for two minutes.
//!
//! An exchange belongs to the connection that started it, and is removed when used. A client may resend a correct proof
//! on the same connection, and gets the same response. The number of exchanges is bounded, in total and per source. A
//! PIN exchange is never evicted, because starting it used up one of the PIN's limited attempts.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use palyra_pki::{Transcript, pin};
use palyra_platform::{self as platform, Instant};
use palyra_state::Id;
use palyra_state::pairing::Prove;
use zeroize::Zeroizing;

use crate::base::caller::{EnrolSource, network_of};
use crate::base::error::{Error, Refusal};
use crate::base::limits::EXCHANGE_LIFE;
use crate::base::sync::Mutex;

/// Identifies an exchange: the server nonce of a ticket exchange, or the attempt id of a PIN exchange.
pub(crate) type Key = [u8; 32];

/// A PIN exchange between its second and its third message.
pub(crate) struct PinExchange {
    pub(crate) attempt_id: Id,
    pub(crate) code_id: Id,
    pub(crate) device_id: Id,
    pub(crate) csr_sha256: [u8; 32],
    pub(crate) server: pin::ServerState,
    pub(crate) transcript: Transcript,
}

/// A verified proof that only needs to be committed and answered.
#[derive(Clone)]
pub(crate) struct Proof {
    /// The digest of the proving message, used to recognise a retry.
    pub(crate) message: [u8; 32],
    /// Chosen by this replica and reused on retries, so that the proof is applied only once.
    pub(crate) request_id: Id,
    pub(crate) prove: Prove,
    pub(crate) key: Zeroizing<Vec<u8>>,
    pub(crate) transcript: Transcript,
}

/// The current stage of a pairing handshake.
pub(crate) enum Stage {
    /// The server has issued a nonce.
    Nonce,
    /// The server has sent the second OPAQUE message.
    Pin(Box<PinExchange>),
    /// The client's proof has been verified.
    Proved(Box<Proof>),
}

struct Exchange {
    connection: u64,
    network: String,
    started: Instant,
    stage: Stage,
}

/// All pairing exchanges in progress on this replica.
pub(crate) struct Exchanges {
    open: Mutex<BTreeMap<Key, Exchange>>,
    limit: usize,
    per_network: usize,
}

impl fmt::Debug for Exchanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Exchanges({})", self.open.lock().len())
    }
}

impl Exchanges {
    pub(crate) fn new(limit: usize, per_network: usize) -> Exchanges {
        Exchanges {
            open: Mutex::new(BTreeMap::new()),
            limit,
            per_network,
        }
    }

    /// Makes room for one more exchange, or fails with [`Error::Busy`]. From the caller's network, it evicts the oldest
    /// nonce or the oldest cached proof, whichever kind is more numerous. From other networks, it evicts only nonces.
    pub(crate) fn make_room(&self, source: &EnrolSource) -> Result<(), Error> {
        self.clear(&mut self.open.lock(), &network(&source.address))
    }

    fn clear(&self, open: &mut BTreeMap<Key, Exchange>, network: &str) -> Result<(), Error> {
        open.retain(|_, exchange| exchange.started.elapsed() < EXCHANGE_LIFE);
        let same = open
            .values()
            .filter(|exchange| exchange.network == network)
            .count();
        if same >= self.per_network && !push_out(open, Some(network)) {
            return Err(Error::Busy {
                what: "pairing exchanges from this address",
            });
        }
        if open.len() >= self.limit && !push_out(open, None) {
            return Err(Error::Busy {
                what: "pairing exchanges",
            });
        }
        Ok(())
    }

    /// Stores an exchange, after making room for it. Fails like [`Exchanges::make_room`].
    pub(crate) fn put(&self, key: Key, source: &EnrolSource, stage: Stage) -> Result<(), Error> {
        let network = network(&source.address);
        let mut open = self.open.lock();
        self.clear(&mut open, &network)?;
        let exchange = Exchange {
            connection: source.connection,
            network,
            started: platform::now(),
            stage,
        };
        open.insert(key, exchange);
        Ok(())
    }

    /// Removes and returns an exchange, if it belongs to this connection and has not expired.
    pub(crate) fn take(&self, key: &Key, source: &EnrolSource) -> Option<Stage> {
        let mut open = self.open.lock();
        let found = open.get(key)?;
        // A message on another connection must not remove the exchange.
        if found.connection != source.connection || found.started.elapsed() >= EXCHANGE_LIFE {
            return None;
        }
        open.remove(key).map(|exchange| exchange.stage)
    }
}

/// Evicts the oldest exchange that can be restarted without using up a pairing attempt. Returns false if none can.
fn push_out(open: &mut BTreeMap<Key, Exchange>, network: Option<&str>) -> bool {
    // When many machines pair from one address, cached proofs would fill its quota, and each new nonce would evict the
    // previous one. So evict from the more numerous kind first.
    let same = |exchange: &Exchange| network == Some(exchange.network.as_str());
    let of_network = || open.values().filter(|exchange| same(exchange));
    let kept = of_network().filter(|exchange| matches!(exchange.stage, Stage::Proved(_)));
    let more_kept = kept.count() * 2 > of_network().count();
    let rank = |exchange: &Exchange| match exchange.stage {
        Stage::Nonce if network.is_none() || same(exchange) => Some(u8::from(more_kept)),
        Stage::Proved(_) if same(exchange) => Some(u8::from(!more_kept)),
        Stage::Nonce | Stage::Proved(_) | Stage::Pin(_) => None,
    };
    let droppable = open
        .iter()
        .filter_map(|(key, exchange)| Some(((rank(exchange)?, exchange.started), *key)));
    let Some((_, oldest)) = droppable.min() else {
        return false;
    };
    open.remove(&oldest).is_some()
}

/// Returns the network of an IP address. A text that is not an address is returned unchanged.
pub(crate) fn network(address: &str) -> String {
    let parsed = address.parse::<IpAddr>();
    parsed.map_or_else(|_| address.to_owned(), |address| network_of(address).to_string())
}

/// The key of a PIN exchange.
pub(crate) fn attempt_key(attempt_id: Id) -> Key {
    let mut key = [0; 32];
    key[..16].copy_from_slice(&attempt_id.to_bytes());
    key
}

/// Checks that a request field has exactly 32 bytes. Fails with [`Error::Invalid`] otherwise.
pub(crate) fn exactly_32(field: &'static str, bytes: &[u8]) -> Result<[u8; 32], Error> {
    bytes
        .try_into()
        .map_err(|_| Error::invalid(field, format!("{} bytes", bytes.len()), "send exactly 32 bytes"))
}

/// Returns the refusal for a message whose exchange does not exist.
pub(crate) fn unknown(key_is_nonce: bool) -> Error {
    if key_is_nonce {
        Refusal::UnknownNonce.into()
    } else {
        Refusal::UnknownExchange.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(connection: u64, address: &str) -> EnrolSource {
        EnrolSource {
            connection,
            address: address.to_owned(),
            end_point: [0; 32],
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pairing_exchange_is_usable_once_on_its_own_connection_until_expiry() {
        let exchanges = Exchanges::new(8, 4);
        let mine = source(1, "a");
        exchanges.put([1; 32], &mine, Stage::Nonce).unwrap();
        assert!(
            exchanges.take(&[1; 32], &source(2, "a")).is_none(),
            "another connection"
        );
        assert!(
            exchanges.take(&[1; 32], &mine).is_some(),
            "and that did not end it"
        );
        assert!(exchanges.take(&[1; 32], &mine).is_none(), "used");
        exchanges.put([2; 32], &mine, Stage::Nonce).unwrap();
        platform::sleep(EXCHANGE_LIFE).await;
        assert!(exchanges.take(&[2; 32], &mine).is_none(), "too old");
    }

    #[tokio::test(start_paused = true)]
    async fn client_address_evicts_only_its_own_oldest_pairing_exchange() {
        let exchanges = Exchanges::new(8, 2);
        let (mine, other) = (source(1, "a"), source(2, "b"));
        exchanges.put([9; 32], &other, Stage::Nonce).unwrap();
        for key in 1..=3 {
            platform::sleep(std::time::Duration::from_millis(1)).await;
            exchanges.put([key; 32], &mine, Stage::Nonce).unwrap();
        }
        assert!(
            exchanges.take(&[1; 32], &mine).is_none(),
            "the oldest of the same address"
        );
        assert!(exchanges.take(&[3; 32], &mine).is_some());
        assert!(
            exchanges.take(&[9; 32], &other).is_some(),
            "another address is left alone"
        );
    }

    fn transcript() -> Transcript {
        let code = "01JD7Z8QK3M5N7P9R1S3T5V7X9";
        let opening = palyra_pki::transcript::Opening {
            cluster_id: code,
            method: palyra_pki::Method::Pin,
            code_id: code,
            node_id: code,
            server_end_point: [0; 32],
            csr_sha256: [0; 32],
            node_nonce: [0; 32],
            server_nonce: [0; 32],
        };
        Transcript::new(&opening).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn cached_pairing_proofs_do_not_crowd_out_new_nonces() {
        let proved = || {
            Stage::Proved(Box::new(Proof {
                message: [0; 32],
                request_id: Id::ZERO,
                prove: Prove::default(),
                key: Zeroizing::default(),
                transcript: transcript(),
            }))
        };
        let exchanges = Exchanges::new(64, 8);
        let mine = source(1, "a");
        for key in 1..=30 {
            platform::sleep(std::time::Duration::from_millis(1)).await;
            exchanges.put([key; 32], &mine, proved()).unwrap();
        }
        for key in 101..=104 {
            platform::sleep(std::time::Duration::from_millis(1)).await;
            exchanges.put([key; 32], &mine, Stage::Nonce).unwrap();
        }
        for key in 101..=104 {
            assert!(
                exchanges.take(&[key; 32], &mine).is_some(),
                "nonce {key} was pushed out by answers that are kept"
            );
        }
        assert!(
            exchanges.take(&[30; 32], &mine).is_some(),
            "and the newest answer is kept"
        );
    }

    fn pin_stage() -> Stage {
        let rng = &mut |out: &mut [u8]| out.fill(7);
        let code = "01JD7Z8QK3M5N7P9R1S3T5V7X9";
        let typed = pin::Pin::parse("12345678").unwrap();
        let verifier = pin::mint(&typed, code, rng).unwrap();
        let (_, ke1) = pin::client_begin(&typed, rng).unwrap();
        let (server, _) = pin::server_begin(&verifier, code, b"", &ke1, rng).unwrap();
        Stage::Pin(Box::new(PinExchange {
            attempt_id: Id::ZERO,
            code_id: Id::ZERO,
            device_id: Id::ZERO,
            csr_sha256: [0; 32],
            server,
            transcript: transcript(),
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn pin_pairing_exchange_is_never_evicted() {
        let exchanges = Exchanges::new(2, 2);
        let (mine, other) = (source(1, "a"), source(2, "b"));
        exchanges.put([1; 32], &mine, pin_stage()).unwrap();
        exchanges.put([2; 32], &mine, Stage::Nonce).unwrap();
        exchanges.put([3; 32], &other, Stage::Nonce).unwrap();
        assert!(exchanges.take(&[2; 32], &mine).is_none(), "a nonce costs nothing");
        exchanges.put([4; 32], &mine, pin_stage()).unwrap();
        for source in [&mine, &other] {
            assert!(matches!(exchanges.make_room(source), Err(Error::Busy { .. })));
            assert!(exchanges.put([5; 32], source, Stage::Nonce).is_err());
        }
        assert!(matches!(exchanges.take(&[1; 32], &mine), Some(Stage::Pin(_))));
        assert!(matches!(exchanges.take(&[4; 32], &mine), Some(Stage::Pin(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_in_one_ipv6_prefix_share_a_pairing_limit() {
        let exchanges = Exchanges::new(8, 1);
        let (first, second) = (source(1, "2001:db8:1:2::1"), source(2, "2001:db8:1:2:ffff::9"));
        exchanges.put([1; 32], &first, Stage::Nonce).unwrap();
        exchanges.put([2; 32], &second, Stage::Nonce).unwrap();
        assert!(exchanges.take(&[1; 32], &first).is_none(), "one /64");
        exchanges
            .put([3; 32], &source(3, "2001:db8:1:3::1"), Stage::Nonce)
            .unwrap();
        assert!(exchanges.take(&[2; 32], &second).is_some(), "another /64");
        assert_eq!(network("::ffff:192.0.2.1"), "192.0.2.1");
        assert_eq!(network("192.0.2.1"), "192.0.2.1");
    }
}
