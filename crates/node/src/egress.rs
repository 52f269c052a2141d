//! Egress between machines: a node as a proxy, and a worker's connections to proxies.
//!
//! ```text
//! tool ── 127.0.0.1:3128 ── supervisor (`dial`) ── mutual TLS ── proxy (`proxy`, `served`) ── server
//! ```
//!
//! What never lives here: HTTP and the verdict (`palyra_egress`), and the sandbox's end (`worker::outlet`).

pub(crate) mod dial;
mod proxy;
mod served;
pub(crate) mod uplink;

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub(crate) use proxy::start;
pub use proxy::{PORT, ProxyConfig};

const ALPN: &[u8] = b"palyra-egress/1";
/// The largest greeting holds a certificate that names the hosts of all secrets of a run.
const GREETING_MAX: u32 = 256 * 1024;

/// Each relayed connection takes two descriptors, and the usual soft limit is 1,024.
pub(crate) fn raise_file_limit() -> nix::Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &message.encode_to_vec()].concat())
        .await?;
    stream.flush().await
}

async fn receive<T: Message + Default>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > GREETING_MAX {
        return Err(io::Error::other(format!("a greeting of {length} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    T::decode(bytes.as_slice()).map_err(io::Error::other)
}
