//! Sends readiness, watchdog and stop notifications to systemd (sd_notify(3)), if `NOTIFY_SOCKET` is set.
//!
//! No notification depends on a quorum: a restart cannot restore a majority, and the first replica to boot must not
//! wait for the others.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;
use std::{env, io};

use palyra_replica::Replica;
use socket2::{Domain, SockAddr, Socket, Type};

/// The maximum interval between updates of the line in `systemctl status`.
const STATUS: Duration = Duration::from_secs(2);

/// Sends a state notification, such as `READY=1`, to systemd.
pub(crate) fn notify(state: &str) {
    if let Some(address) = env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&address, state)
    {
        tracing::warn!(%error, state, "systemd was not notified");
    }
}

fn send(address: &OsStr, state: &str) -> io::Result<()> {
    let mut address = address.as_bytes().to_vec();
    // A leading `@` means an abstract socket, whose real address starts with a zero byte.
    if let Some(first @ b'@') = address.first_mut() {
        *first = 0;
    }
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket
        .send_to(state.as_bytes(), &SockAddr::unix(OsStr::from_bytes(&address))?)
        .map(drop)
}

/// Reports readiness, and pings the watchdog as long as the runtime and the replica stay responsive.
pub(crate) async fn report(replica: Replica) {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = env::var("WATCHDOG_USEC")
        .ok()
        .and_then(|text| text.parse().ok())
        .filter(|micros| *micros > 0);
    let pause = watchdog.map_or(STATUS, |micros| STATUS.min(Duration::from_micros(micros) / 3));
    loop {
        let status = replica.status();
        let leader = status.leader.map_or("no leader is known".to_owned(), |id| {
            format!("replica {id} leads")
        });
        // READY is repeated, because a datagram is dropped when systemd's queue is full.
        notify(&format!(
            "READY=1\nWATCHDOG=1\nSTATUS={}; {leader}",
            status.role.as_str()
        ));
        tokio::time::sleep(pause).await;
    }
}
