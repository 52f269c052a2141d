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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_equals_that_of_the_reference_library() {
        let secret = WebhookSecret::parse("whsec_AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB").unwrap();
        let expected = "v1,xw1cY1xdoqrK+MlQLDPbSB5pvSIi6K4Pe82bh9fr3YM=";
        assert_eq!(secret.sign("msg_1", 1_700_000_000, b"{}"), expected);
    }

    #[test]
    fn secret_of_an_allowed_size_is_read_in_every_spelling() {
        for size in 0..100_u8 {
            let key: Vec<u8> = (0..size).map(|at| at.wrapping_mul(size)).collect();
            let bare = STANDARD.encode(&key);
            let text = format!("{PREFIX}{bare}");
            let saved = format!("\u{feff}{text}\r\n");
            for typed in [text.as_str(), saved.as_str(), bare.trim_end_matches('=')] {
                let read = WebhookSecret::parse(typed).map(|it| it.to_text().to_string());
                assert_eq!(read, KEY_BYTES.contains(&key.len()).then(|| text.clone()));
            }
        }
    }
}
