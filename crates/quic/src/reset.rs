//! Lets a restarted replica reset the QUIC connections of its previous process.
//!
//! Without a stateless reset, those peers would wait for their idle timeout. A reset needs the previous process's
//! connection ids and reset tokens, so both are derived from a persistent secret. Neither reveals that secret.

use std::sync::Arc;

use aws_lc_rs::hmac;
use quinn::EndpointConfig;
use quinn_proto::HashedConnectionIdGenerator;

/// Returns endpoint settings derived from `secret`, so that a restarted endpoint can reset its old connections.
#[must_use]
pub fn endpoint(secret: &[u8]) -> EndpointConfig {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let derive = |what: &str| hmac::sign(&secret, what.as_bytes());
    let tokens = derive("palyra quic reset tokens v1");
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, tokens.as_ref())));
    let ids = derive("palyra quic connection ids v1");
    let ids = ids
        .as_ref()
        .iter()
        .take(8)
        .fold(0, |key, byte| key << 8 | u64::from(*byte));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config
}
