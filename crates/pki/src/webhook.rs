//! Secrets and signatures of webhooks, as Standard Webhooks 1.0.0 specifies them for symmetric keys.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use zeroize::Zeroizing;

use crate::codec::hmac256;
use crate::entropy::{Entropy, draw};

const PREFIX: &str = "whsec_";
/// The sizes of a key that the specification allows, in bytes.
const KEY_BYTES: RangeInclusive<usize> = 24..=64;

/// A key that signs webhooks.
pub struct WebhookSecret(Zeroizing<Vec<u8>>);

impl WebhookSecret {
    /// Generates a key of 32 bytes.
    pub fn generate(rng: &mut dyn Entropy) -> WebhookSecret {
        WebhookSecret(Zeroizing::new(Zeroizing::new(draw::<32>(rng)).to_vec()))
    }

    /// Parses `whsec_` and 24 to 64 bytes in base64. The prefix and the padding are optional, and surrounding
    /// whitespace and a byte order mark are ignored.
    #[must_use]
    pub fn parse(text: &str) -> Option<WebhookSecret> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let encoded = text.strip_prefix(PREFIX).unwrap_or(text).trim_end_matches('=');
        if encoded.len() > 2 * KEY_BYTES.end() {
            return None;
        }
        let key = Zeroizing::new(STANDARD_NO_PAD.decode(encoded).ok()?);
        KEY_BYTES.contains(&key.len()).then_some(WebhookSecret(key))
    }

    /// Returns the text that a receiver's library takes.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(PREFIX.to_owned());
        STANDARD.encode_string(&*self.0, &mut text);
        text
    }

    /// Returns one entry of the header `webhook-signature`. `timestamp` is in Unix seconds.
    #[must_use]
    pub fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let tag = hmac256(&self.0, &[format!("{id}.{timestamp}.").as_bytes(), body]);
        format!("v1,{}", STANDARD.encode(tag))
    }
}
