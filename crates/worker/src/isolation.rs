//! [`Claims`]: the isolation that the worker attests for each tool, and whether it runs on a replica's machine.
//!
//! Invariants: a tool is claimed only after the self-test has built its sandbox with all of [`PROCESS`]; a run that
//! requires isolation cannot start without those parts, whatever the worker has attested.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use crate::config::{Config, Tool};
use crate::egress::uplink::Uplink;
use crate::warden::spec::Spec;

/// The sandbox parts that the isolation `process` consists of.
const PROCESS: [&str; 5] = ["landlock", "pidns", "mountns", "netns", "seccomp"];
/// The names of the levels, by their number in the protocol.
const LEVELS: [&str; 3] = ["none", "process", "wasm"];
/// How long the worker's start waits for the names of replicas to resolve.
const RESOLVE_WITHIN: Duration = Duration::from_secs(2);

/// The facts about this machine that the worker states in its attestation.
#[derive(Default)]
pub(crate) struct Claims {
    /// For each tested tool, whether its sandbox had all of [`PROCESS`].
    confined: Mutex<BTreeMap<String, bool>>,
    local: Arc<AtomicBool>,
    /// Whether the last challenge accepted these claims, which a cluster does from feature level 5.
    pub(crate) are_accepted: AtomicBool,
}

impl Claims {
    /// The number of the isolation level that the worker guarantees for a tool.
    pub(crate) fn isolation(&self, tool: &Tool) -> u32 {
        let confined = self.confined.lock().unwrap_or_else(PoisonError::into_inner);
        match confined.get(&tool.name) {
            Some(true) if tool.wasm.is_some() => 2,
            Some(true) => 1,
            _ => 0,
        }
    }

    /// Records a tool's self-test. Returns whether the result differs from an earlier one.
    pub(crate) fn record(&self, tool: &Tool, is_confined: bool) -> bool {
        let mut confined = self.confined.lock().unwrap_or_else(PoisonError::into_inner);
        confined.insert(tool.name.clone(), is_confined) == Some(!is_confined)
    }

    /// Checks the isolation that a lease offer requires. An unknown level is never met.
    pub(crate) fn check(&self, tool: &Tool, required: u32) -> Result<(), String> {
        if self.isolation(tool) >= required {
            return Ok(());
        }
        let level = LEVELS.get(required as usize).unwrap_or(&"of a newer release");
        Err(format!(
            "the run requires the isolation {level}, which this worker does not offer for {}",
            tool.name
        ))
    }

    /// Whether a replica's address was one of this machine's at the last lookup.
    pub(crate) fn is_local(&self) -> bool {
        self.local.load(Ordering::Relaxed)
    }

    /// Looks up the replicas' addresses in a thread, because a name may resolve slowly. With `wait`, blocks briefly.
    pub(crate) fn locate(&self, uplink: &Arc<Uplink>, wait: bool) {
        let (local, uplink, (done, finished)) =
            (Arc::clone(&self.local), Arc::clone(uplink), mpsc::channel());
        let started = std::thread::Builder::new().spawn(move || {
            if let Ok(endpoints) = uplink.endpoints() {
                let resolved = endpoints
                    .iter()
                    .filter_map(|endpoint| endpoint.to_socket_addrs().ok());
                local.store(resolved.flatten().any(is_own), Ordering::Relaxed);
            }
            let _ = done.send(());
        });
        if wait && started.is_ok() {
            let _ = finished.recv_timeout(RESOLVE_WITHIN);
        }
    }
}

/// Whether an address belongs to this machine. Connecting a UDP socket sends nothing: the kernel only picks the source
/// address, which equals the destination if that is local.
fn is_own(address: SocketAddr) -> bool {
    let socket = match address {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let source = || socket.and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
    address.ip().is_loopback() || source().is_ok_and(|source| source.ip() == address.ip())
}

/// Why the configuration rules out every claim, whatever the machine supports.
pub(crate) fn ruled_out(config: &Config) -> Option<&'static str> {
    (config.allow_network && !config.egress.is_on())
        .then_some("allow_network lets a run use the machine's own network; use an egress proxy instead")
}

/// Makes a spec refuse to start without the whole process sandbox.
pub(crate) fn require_process(spec: &mut Spec) {
    spec.require.retain(|part| !PROCESS.contains(&part.as_str()));
    spec.require.extend(PROCESS.map(str::to_owned));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_is_refused_unless_the_self_test_confirmed_its_isolation() {
        let tool =
            |rest: &str| toml::from_str::<Tool>(&format!("name = 't'\nauthority = 'ops'\n{rest}")).unwrap();
        let (native, wasm) = (tool("command = ['./t']"), tool("wasm = './t.cwasm'"));
        let claims = Claims::default();
        let met = |tool| [0, 1, 2, 3].map(|level| claims.check(tool, level).is_ok());
        assert_eq!(met(&wasm), [true, false, false, false]);
        assert!(!claims.record(&native, true));
        assert_eq!(met(&native), [true, true, false, false]);
        assert_eq!(met(&wasm), [true, true, true, false]);
        assert!(
            claims.record(&native, false),
            "a lost part needs a new attestation"
        );
        assert_eq!(met(&wasm), [true, false, false, false]);
    }
}
