//! A [`Keyring`] holds several key encryption keys, as a replica does during a rekey. Keys can also wrap other keys.
//!
//! A sealed blob does not name its key. Each key is tried in turn until the authentication tag matches.

use zeroize::Zeroizing;

use crate::Entropy;
use crate::codec::hmac256;
use crate::seal::{Kek, Purpose, SealError};

/// A set of key encryption keys, in the order in which they were added.
#[derive(Debug, Clone, Default)]
pub struct Keyring(Vec<Kek>);

impl Keyring {
    /// Parses the concatenated contents of one or more key files.
    pub fn from_text(text: &str) -> Result<Self, SealError> {
        let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
        if lines.is_empty() {
            return Err(SealError::KeyFile("it is empty"));
        }
        let mut ring = Self::default();
        for file in lines.chunks(2) {
            ring.add(&Kek::from_text(&Zeroizing::new(file.join("\n")))?);
        }
        Ok(ring)
    }

    /// Returns the keys in key file format, concatenated.
    pub fn to_text(&self) -> Zeroizing<String> {
        let texts: Vec<_> = self.0.iter().map(Kek::to_text).collect();
        Zeroizing::new(
            texts
                .iter()
                .map(|text| text.as_str())
                .collect::<Vec<_>>()
                .concat(),
        )
    }

    /// Adds a key, unless the ring already has it.
    pub fn add(&mut self, kek: &Kek) {
        if self.get(&kek.id()).is_none() {
            self.0.push(kek.clone());
        }
    }

    /// Unwraps and adds older keys from `sealed`, a chain in which each key is encrypted with its successor.
    pub fn add_predecessors(&mut self, sealed: &[impl AsRef<[u8]>]) {
        for blob in sealed.iter().rev() {
            let opened = self.open(Purpose::Predecessor, &[], blob.as_ref());
            if let Ok(kek) = opened.and_then(|bytes| Kek::from_bytes(&bytes)) {
                self.add(&kek);
            }
        }
    }

    /// All keys.
    pub fn keys(&self) -> &[Kek] {
        &self.0
    }

    /// The key with this [`Kek::id`].
    pub fn get(&self, id: &str) -> Option<&Kek> {
        self.0.iter().find(|kek| kek.id() == id)
    }

    /// Decrypts a blob that was sealed with any of the ring's keys.
    pub fn open(
        &self,
        purpose: Purpose,
        context: &[u8],
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let opened = self
            .0
            .iter()
            .rev()
            .find_map(|kek| kek.open(purpose, context, blob).ok());
        opened.ok_or(SealError::WontOpen(purpose.as_str()))
    }
}

impl Kek {
    /// Encrypts another key with this key.
    pub fn wrap(
        &self,
        purpose: Purpose,
        context: &[u8],
        key: &Kek,
        rng: &mut dyn Entropy,
    ) -> Result<Vec<u8>, SealError> {
        self.seal(purpose, context, key.bytes(), rng)
    }

    /// Derives 32 secret bytes from this key and `context`, using HMAC-SHA-256.
    pub fn derive(&self, context: &[u8]) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(hmac256(self.bytes(), &[b"palyra derive v1", context]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_key_can_decrypt_data_of_older_keys_but_not_vice_versa() {
        let rng = &mut |out: &mut [u8]| out.fill(7);
        let keys = [1, 2, 3].map(|byte| Kek::from_bytes(&[byte; 32]).unwrap());
        let links = [1, 2].map(|at| {
            keys[at]
                .wrap(Purpose::Predecessor, &[], &keys[at - 1], rng)
                .unwrap()
        });
        for (held, key) in keys.iter().enumerate() {
            let mut ring = Keyring(vec![key.clone()]);
            ring.add_predecessors(&links);
            for (sealer, key) in keys.iter().enumerate() {
                let blob = key.seal(Purpose::DataKey, b"git", b"x", rng).unwrap();
                assert_eq!(ring.open(Purpose::DataKey, b"git", &blob).is_ok(), sealer <= held);
            }
        }
    }

    #[test]
    fn purpose_labels_and_keyring_text_format_are_stable() {
        let purposes = [
            Purpose::DataKey,
            Purpose::SecretValue,
            Purpose::LeaseSeed,
            Purpose::Predecessor,
        ];
        assert_eq!(
            purposes.map(Purpose::as_str),
            ["data-key", "secret-value", "lease-seed", "predecessor"]
        );
        let second = Kek::from_bytes(&[1; 32]).unwrap().to_text();
        let text = [include_str!("../tests/golden/kek.key"), &second].concat();
        let read = Keyring::from_text(&text.replace('\n', "\r\n\r\n")).unwrap();
        assert_eq!(*read.to_text(), text);
        assert!(Keyring::from_text("").is_err() && Keyring::from_text(&(text + "more")).is_err());
    }
}
