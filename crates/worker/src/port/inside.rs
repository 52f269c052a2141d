//! The sandbox's side of a tool's port: the init process creates a TCP socket for each request of the supervisor.
//!
//! Invariants: init connects to the supervisor before the tool starts; it creates sockets only in a network namespace
//! of the lease's own.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::SOCKET;
use crate::netns;
use crate::warden::spec::Spec;

/// The stack size of the thread that serves the supervisor. It counts towards the lease's memory.
const STACK: usize = 128 * 1024;

/// Connects to the supervisor if the tool has a port. Call it while the lease's directory is still visible.
pub(crate) fn attach(spec: &Spec) -> io::Result<Option<UnixStream>> {
    let dir = spec.port_dir.as_deref();
    dir.map(|dir| netns::at_socket(dir, SOCKET, UnixStream::connect))
        .transpose()
}

/// Brings up the loopback interface if the tool has a port. `held` lists the sandbox features applied so far.
pub(crate) fn prepare(spec: &Spec, held: &[String]) -> Result<(), String> {
    if spec.port_dir.is_none() {
        return Ok(());
    }
    // Whatever `require` says: without the namespace, the port would be one of the worker's machine.
    if !held.iter().any(|part| part == "netns") {
        return Err("a tool with a port needs a network namespace, which is not available".to_owned());
    }
    netns::loopback_up().map_err(|error| format!("cannot bring up the loopback interface: {error}"))
}

/// Starts a thread that responds to each byte from the supervisor with a new, unconnected TCP socket.
pub(crate) fn serve(attached: io::Result<Option<UnixStream>>) -> io::Result<()> {
    let Some(mut supervisor) = attached? else {
        return Ok(());
    };
    let respond = move || -> io::Result<()> {
        loop {
            supervisor.read_exact(&mut [0])?;
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None);
            let sent = socket
                .map_err(io::Error::from)
                .and_then(|socket| netns::send(&supervisor, &socket));
            if sent.is_err() {
                // A response without a socket fails this request only.
                io::Write::write_all(&mut supervisor, &[0])?;
            }
        }
    };
    std::thread::Builder::new()
        .stack_size(STACK)
        .spawn(respond)
        .map(drop)
}
