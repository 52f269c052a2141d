//! Notifications and audit exports. Admins manage receivers through [`calls`]. On the leader, the watcher turns the
//! journal and the state into messages in each receiver's outbox, and the sender delivers them.

pub(crate) mod calls;
pub(crate) mod deliver;
mod destination;
pub mod events;
mod export;
pub mod format;
pub(crate) mod settings;
pub mod watch;

use palyra_pki::Purpose;
use zeroize::Zeroizing;

use crate::base::error::Error;
use crate::control::handle::Handle;

/// Unseals the URL or a secret of the receiver `name`. The text must reach no reply, log or journal row.
pub(crate) fn unseal(handle: &Handle, name: &str, sealed: &[u8]) -> Result<Zeroizing<String>, Error> {
    let bytes = handle.open_sealed(Purpose::Receiver, name.as_bytes(), sealed)?;
    Ok(Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Seals the URL or a secret of the receiver `name`.
pub(crate) fn seal(handle: &Handle, name: &str, text: &str) -> Result<bytes::Bytes, Error> {
    let sealed = handle.seal(Purpose::Receiver, name.as_bytes(), text.as_bytes());
    sealed.map(Into::into)
}
