//! State kept between renewals in `identity/renewal.json`: the renewal counter, and the key of an unanswered request.
//!
//! Invariants: the key and counter are on disk before the request is sent, so a retry is identical and is not mistaken
//! for a request from a cloned machine; an accepted counter is on disk before its certificate.

use palyra_client::fill_random;
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::KeyPair;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use crate::data_dir::DataDir;

const FILE: &str = "identity/renewal.json";

#[derive(Default, Serialize, Deserialize)]
struct Kept {
    /// The counter of the last accepted renewal, or 0 before the first.
    counter: u64,
    /// A request that was not answered, or whose certificate is not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pending: Option<Pending>,
}

#[derive(Serialize, Deserialize)]
struct Pending {
    /// The private key, as PKCS#8 PEM.
    key: String,
    counter: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

/// The key and counter for the next renewal request.
#[derive(Debug)]
pub(crate) struct Request {
    /// A new key, or the key of the unanswered request.
    pub(crate) key: KeyPair,
    /// The last accepted counter plus one.
    pub(crate) counter: u64,
}

/// Saves and returns the next renewal request. A pending one is reused, unless `held` shows that it has completed.
pub(crate) fn prepare(data: &DataDir, held: &[[u8; 32]]) -> Result<Request> {
    let mut kept: Kept = data.read_json(FILE)?.unwrap_or_default();
    if let Some(pending) = &kept.pending {
        let key = KeyPair::from_pem(&pending.key).map_err(|error| broken(data, &error.to_string()))?;
        if !held.contains(&key.spki_sha256()) {
            let counter = pending.counter;
            return Ok(Request { key, counter });
        }
        kept.counter = kept.counter.max(pending.counter);
    }
    let key = KeyPair::generate(&mut fill_random).map_err(Error::internal)?;
    let counter = kept.counter.saturating_add(1);
    kept.pending = Some(Pending {
        key: key.to_pem().to_string(),
        counter,
    });
    data.write_json(FILE, &kept, 0o600)?;
    Ok(Request { key, counter })
}

/// Records the counter that the cluster accepted. Call it before storing the certificate.
pub(crate) fn answered(data: &DataDir, counter: u64) -> Result<()> {
    let mut kept: Kept = data.read_json(FILE)?.unwrap_or_default();
    kept.counter = counter;
    if let Some(pending) = kept.pending.as_mut() {
        pending.counter = counter;
    }
    data.write_json(FILE, &kept, 0o600)
}

/// Records that the certificate is stored, so that the next request uses a new key.
pub(crate) fn stored(data: &DataDir) -> Result<()> {
    let mut kept: Kept = data.read_json(FILE)?.unwrap_or_default();
    kept.pending = None;
    data.write_json(FILE, &kept, 0o600)
}

/// Resets the counter for a new identity.
pub(crate) fn forget(data: &DataDir) -> Result<()> {
    data.remove(FILE)
}

/// Returns the counter of the last accepted renewal.
pub(crate) fn counter(data: &DataDir) -> u64 {
    let kept = data.read_json::<Kept>(FILE).ok().flatten();
    kept.map_or(0, |kept| kept.counter)
}

fn broken(data: &DataDir, why: &str) -> Error {
    Error::new(
        Kind::Precondition,
        "N0104",
        format!("{} is broken: {why}", data.dir().join(FILE).display()),
        "restore the file from a copy, or pair again: palyra node pair --replace",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> (tempfile::TempDir, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(&dir.path().join("home")).unwrap();
        (dir, data)
    }

    #[test]
    fn renewal_request_is_reused_until_its_certificate_is_stored() {
        let (_dir, data) = data();
        let first = prepare(&data, &[]).unwrap();
        let again = prepare(&data, &[[7; 32]]).unwrap();
        assert_eq!(
            (first.key.spki_sha256(), first.counter),
            (again.key.spki_sha256(), again.counter)
        );
        assert_eq!((first.counter, counter(&data)), (1, 0));
        answered(&data, 1).unwrap();
        let after_a_crash = prepare(&data, &[]).unwrap();
        assert_eq!(after_a_crash.key.spki_sha256(), first.key.spki_sha256());
        assert_eq!((after_a_crash.counter, counter(&data)), (1, 1));
        stored(&data).unwrap();
        let next = prepare(&data, &[]).unwrap();
        assert_ne!(next.key.spki_sha256(), first.key.spki_sha256());
        assert_eq!(next.counter, 2);
    }

    #[test]
    fn new_renewal_request_starts_once_the_previous_certificate_is_stored() {
        let (_dir, data) = data();
        let first = prepare(&data, &[]).unwrap();
        // The cluster returns a higher counter than requested, as it does when an operator has confirmed this machine.
        answered(&data, 9).unwrap();
        let next = prepare(&data, &[first.key.spki_sha256()]).unwrap();
        assert_ne!(next.key.spki_sha256(), first.key.spki_sha256());
        assert_eq!(next.counter, 10);
    }

    #[test]
    fn renewal_fails_if_its_request_cannot_be_saved() {
        let (_dir, data) = data();
        std::fs::create_dir(data.dir().join("identity/renewal.json.tmp")).unwrap();
        assert_eq!(prepare(&data, &[]).unwrap_err().code, "N0001");
    }
}
