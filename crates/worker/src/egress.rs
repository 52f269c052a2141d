//! The worker's side of egress, and the handshake messages that it shares with the proxy.
//!
//! ```text
//! tool ── 127.0.0.1:3128 (`listener`) ── supervisor (`dial`) ── mutual TLS ── proxy ── server
//! ```

pub mod binding;
pub(crate) mod bundle;
mod dial;
pub(crate) mod listener;
pub mod uplink;

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The ALPN protocol between workers and proxies.
pub const ALPN: &[u8] = b"palyra-egress/1";
/// The maximum size of a handshake message. It must fit a certificate that names the hosts of all of a run's secrets.
const GREETING_MAX: u32 = 256 * 1024;

/// Raises the open-file limit to the hard limit. Each relayed connection needs two descriptors.
pub fn raise_file_limit() -> nix::Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)
}

/// Writes a handshake message, prefixed with its length in four bytes.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &message.encode_to_vec()].concat())
        .await?;
    stream.flush().await
}

/// Reads a message written by [`send`].
pub async fn receive<T: Message + Default>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > GREETING_MAX {
        return Err(io::Error::other(format!("a greeting of {length} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    T::decode(bytes.as_slice()).map_err(io::Error::other)
}
