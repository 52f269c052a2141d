//! The node's identity: pairing, the certificate in use, its renewal, and recovery after it has expired.

pub(crate) mod credentials;
mod enrol;
mod key;
pub mod pair;
pub(crate) mod recover;
pub(crate) mod renewal;
mod timer;
