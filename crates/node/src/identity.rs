//! The node's identity: pairing, the certificate in use, its renewal, and recovery after it has expired.

pub(crate) mod credentials;
mod enrol;
#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod golden;
mod key;
pub mod pair;
pub(crate) mod recover;
pub(crate) mod renewal;
mod timer;
