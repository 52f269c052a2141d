//! [`Link`]: the kind of link that the owner declared, what the agent asks a replica for, and [`LinkStatus`].
//!
//! Invariants: a metered link is refused where it cannot work; if a replica does not grant it, the agent warns and uses
//! the interval that the replica states.

use std::time::Duration;

use palyra_client::blob::Transfers;
use palyra_client::{Connection, link};
use palyra_host::error::{Error, Kind, Result};
use palyra_proto::node::v1 as wire;

use crate::agent::setup::Setup;
use crate::base::status::LinkStatus;
use crate::config::run::RunConfig;
use crate::config::transport::Choice;
use crate::data_dir::KnownReplica;

/// The longest heartbeat interval that the agent asks for or accepts.
const LONGEST_INTERVAL_MS: u64 = 600_000;
/// The longest interval that a replica of an earlier release may set.
const LONGEST_RELEASED_MS: u64 = 60_000;
/// The warning code for a metered link that the session does not provide.
const NOT_GRANTED: &str = "N1182";
const METERED: &str = "metered";
const STANDARD: &str = "standard";

impl LinkStatus {
    /// Updates the measurements.
    pub(crate) fn refresh(&mut self) {
        let usage = usage();
        self.kind = kind().to_owned();
        self.transfer_rate = Transfers::of_node().rate().bytes_per_second();
        self.round_trip_ms = usage.round_trip_ms;
        (self.sent_bytes, self.received_bytes) = (usage.sent_bytes, usage.received_bytes);
    }

    /// Records what a replica granted to a session over `transport`.
    pub(crate) fn granted(&mut self, attached: &wire::Attached, transport: &str) {
        self.refresh();
        self.heartbeat_interval_ms = attached.heartbeat_interval_ms;
        let warning = match transport {
            _ if !link::is_metered() || attached.link == METERED => String::new(),
            "poll" => format!(
                "{NOT_GRANTED}: the network breaks streams, so the node polls and uses more than a metered link \
                 should; see: palyra node check-network"
            ),
            _ => format!(
                "{NOT_GRANTED}: replica {} is too old for a metered link, so the node uses several MB a day; \
                 upgrade the replicas, and see: palyra cluster upgrade status",
                attached.replica_id
            ),
        };
        if !warning.is_empty() && warning != self.warning {
            tracing::warn!("{warning}");
        }
        self.warning = warning;
    }
}

/// The state of the link that outlasts a session.
#[derive(Default)]
pub(crate) struct Link {
    /// Whether the node is a worker or an egress proxy, whose loss must be noticed quickly.
    pub(crate) is_service: bool,
    /// Whether the last session's address led to another replica than its own, as a load balancer's does.
    pub(crate) is_routed: bool,
    /// A connection that the last session left for the next one.
    pub(crate) ready: Option<(KnownReplica, Connection)>,
    /// The number of consecutive short sessions that were given up in the middle of a large transfer.
    pub(crate) moves: u32,
    /// Limits the concurrent dials of simulated nodes that share a process.
    pub(crate) dials: Option<&'static tokio::sync::Semaphore>,
}

impl Link {
    /// Applies the configured kind of link to this process.
    ///
    /// Errors: a worker or an egress proxy has a metered link.
    pub(crate) fn open(setup: &Setup, config: &RunConfig) -> Result<Link> {
        let is_worker = config.worker.as_ref().is_some_and(|worker| worker.file.is_some());
        let is_service = is_worker || setup.owners.worker.is_some() || config.proxy.is_some();
        check_service(setup.is_metered, is_service)?;
        link::set_metered(setup.is_metered);
        Transfers::of_node().set_rate(setup.transfer_rate);
        Ok(Link {
            is_service,
            ..Link::default()
        })
    }

    /// Returns the part of an `Attach` that asks for this link.
    pub(crate) fn ask(&self) -> wire::Attach {
        wire::Attach {
            link: kind().to_owned(),
            heartbeat_interval_ms: if self.is_service { 0 } else { LONGEST_INTERVAL_MS },
            usage: Some(usage()),
            ..wire::Attach::default()
        }
    }
}

fn kind() -> &'static str {
    if link::is_metered() { METERED } else { STANDARD }
}

/// Returns the heartbeat interval that a replica granted.
pub(crate) fn interval(attached: &wire::Attached) -> Duration {
    let longest = match attached.link.is_empty() {
        true => LONGEST_RELEASED_MS,
        false => LONGEST_INTERVAL_MS,
    };
    Duration::from_millis(attached.heartbeat_interval_ms.clamp(50, longest))
}

/// Returns the measurements that go to the replica.
pub(crate) fn usage() -> wire::LinkUsage {
    let (sent_bytes, received_bytes) = link::bytes();
    let round_trip_ms = link::round_trip().as_micros().div_ceil(1_000);
    let [memory_percent, disk_percent] = crate::facts::usage::percentages();
    wire::LinkUsage {
        memory_percent,
        disk_percent,
        sent_bytes,
        received_bytes,
        round_trip_ms: u32::try_from(round_trip_ms).unwrap_or(u32::MAX),
    }
}

/// Parses the configured kind of link, and returns whether it is metered.
///
/// Errors: an unknown kind, or a metered link over QUIC.
pub(crate) fn is_metered(text: Option<&str>, choice: Choice) -> Result<bool> {
    let text = text.unwrap_or(STANDARD).trim();
    if text.eq_ignore_ascii_case(STANDARD) {
        return Ok(false);
    }
    if !text.eq_ignore_ascii_case(METERED) {
        let shown: String = text.chars().take(32).collect();
        let message = format!("{shown:?} is not a kind of link; use standard or metered");
        let next = "correct `link` in node.toml, or the --link option";
        return Err(Error::new(Kind::Usage, "N1180", message, next));
    }
    if choice == Choice::Quic {
        return Err(Error::new(
            Kind::Usage,
            "N1181",
            "a metered link cannot use QUIC, because routers forget an idle UDP flow between two heartbeats",
            "use --transport auto or --link standard",
        ));
    }
    Ok(true)
}

/// Refuses a metered link for a worker or an egress proxy.
pub(crate) fn check_service(is_metered: bool, is_service: bool) -> Result<()> {
    if !(is_metered && is_service) {
        return Ok(());
    }
    Err(Error::new(
        Kind::Usage,
        "N1181",
        "a worker or an egress proxy cannot use a metered link, because it talks to the cluster every few seconds",
        "remove `link` from node.toml, or use --link standard",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metered_link_is_refused_where_it_cannot_work() {
        let read = |text, choice| is_metered(text, choice).map_err(|error| error.code.to_string());
        assert_eq!(read(None, Choice::Quic), Ok(false));
        assert_eq!(read(Some(" Metered "), Choice::Auto), Ok(true));
        assert_eq!(read(Some("cheap"), Choice::Auto), Err("N1180".to_owned()));
        assert_eq!(read(Some("metered"), Choice::Quic), Err("N1181".to_owned()));
        assert_eq!(check_service(true, true).unwrap_err().code, "N1181");
        assert!(check_service(true, false).is_ok() && check_service(false, true).is_ok());
    }
}
