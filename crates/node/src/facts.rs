//! Reports the machine's facts while a session lasts. [`machine`] and [`inventory`] read them.
//!
//! Invariants: the agent sends facts only if they differ from those that the cluster has; a change is sent only after
//! two readings agree, so a value that comes and goes causes no log entry; a failed report never ends the session.

mod addresses;
pub(crate) mod choices;
mod excerpts;
mod hardware;
mod inventory;
pub(crate) mod machine;
pub(crate) mod name;
#[cfg(test)]
mod tests;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use palyra_client::{Connection, link};
use palyra_proto::node::v1::{ReportFactsRequest, ReportInventoryRequest};
use palyra_types::facts::{
    ADDED_NAMES, BUNDLE, INVENTORY, MCP_FAILING, OS_IMAGE, OS_SLOT, STATE, UNAVAILABLE, check_of, digest,
    is_optional,
};
use tokio::sync::{OnceCell, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::base::CALL;
use crate::mcp::Servers;
use crate::runner_client;

/// The time between two readings of the facts.
const INTERVAL: Duration = Duration::from_secs(30);
/// Likewise on a metered link, so that a fact that keeps changing costs little.
const METERED_INTERVAL: Duration = Duration::from_secs(3_600);
/// The first and the longest backoff after a failed report.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10 * 60));
/// The longest backoff on a metered link. A cluster of an earlier release is asked again for as long as it runs.
const METERED_BACKOFF: Duration = Duration::from_secs(4 * 3_600);
/// How long the upload of a list of packages may take.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a job that changed an [`Extra`] fact waits for the report.
const EXTRA_WAIT: Duration = Duration::from_secs(10);

/// How long the cluster keeps the facts of the last agent while this one looks at its bundles.
const INCOMPLETE_WAIT: Duration = Duration::from_secs(5);

/// The maximum number of failing MCP servers that are reported, so that the other facts still fit.
const MCP_FAILING_MAX: usize = 8;

/// The value of each fact, by name.
type Facts = BTreeMap<String, String>;

/// The size of the fact [`UNAVAILABLE`] in bytes, so that the other facts still fit.
const UNAVAILABLE_MAX: usize = 640;

/// The fact that lists what the agent cannot offer; `None` if it offers everything. Each cause gets an equal share.
pub(crate) fn unavailable(obstacles: &[String]) -> Option<(String, String)> {
    let share = UNAVAILABLE_MAX.checked_div(obstacles.len())?.max(80);
    let cut = |text: &str, most: usize| text[..text.floor_char_boundary(most)].replace(char::is_control, " ");
    let all = Vec::from_iter(obstacles.iter().map(|text| cut(text, share - 2)));
    Some((UNAVAILABLE.to_owned(), cut(&all.join("; "), UNAVAILABLE_MAX)))
}

/// Owns the task that reports facts over the current session's connection.
pub(crate) struct Reporter {
    task: JoinSet<()>,
    extra: Arc<Extra>,
    /// Reads the machine's facts.
    pub(crate) machine: fn() -> Facts,
}

/// Facts that the agent sets itself, such as the versions of its bundles. A change is reported at once.
#[derive(Default)]
pub(crate) struct Extra {
    facts: watch::Sender<Facts>,
    delivery: watch::Sender<Delivery>,
    /// Whether the agent has just started, and is still looking at its bundles.
    is_incomplete: watch::Sender<bool>,
    packages: inventory::Packages,
    excerpts: excerpts::Excerpts,
    /// The serial number, once the root runner has answered.
    serial: OnceCell<Option<String>>,
    /// The booted slot and the version of its image, once the root runner has answered.
    slot: OnceCell<Facts>,
}

/// The state of the report of the last change to the [`Extra`] facts.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Delivery {
    #[default]
    Done,
    Pending,
    /// The report is retried after a backoff.
    Failed,
}

/// The part of the agent that sets a fact.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    Checks,
    Bundles,
    Other,
}

impl Group {
    fn of(fact: &str) -> Group {
        if check_of(fact).is_some() {
            Group::Checks
        } else if fact.starts_with(BUNDLE) || fact.starts_with(STATE) {
            Group::Bundles
        } else {
            Group::Other
        }
    }
}

impl Extra {
    /// Holds back the first report of a session, for at most [`INCOMPLETE_WAIT`].
    pub(crate) fn set_incomplete(&self, is_incomplete: bool) {
        self.is_incomplete.send_replace(is_incomplete);
    }

    /// Replaces the facts of one group.
    pub(crate) fn set(&self, group: Group, mut facts: Facts) {
        self.facts.send_if_modified(|old| {
            facts.extend(
                old.clone()
                    .into_iter()
                    .filter(|(name, _)| Group::of(name) != group),
            );
            let is_new = *old != facts;
            if is_new {
                self.expect_report();
            }
            *old = facts;
            is_new
        });
    }

    /// Turns the inventory on or off.
    pub(crate) fn set_inventory(&self, is_enabled: bool) {
        if self.packages.enable(is_enabled) {
            self.read_again();
        }
    }

    /// Has all facts read and reported at once, as after a job that may have changed packages.
    pub(crate) fn read_again(&self) {
        self.expect_report();
        self.facts.send_modify(|_| {});
    }

    /// Makes [`Extra::sent`] wait. Without a session it does not, because the next one begins with a report.
    fn expect_report(&self) {
        let has_session = self.facts.receiver_count() > 0;
        let delivery = if has_session {
            Delivery::Pending
        } else {
            Delivery::Done
        };
        self.delivery.send_replace(delivery);
    }

    /// Adds the inventory, and the values that only root can read, to the machine's facts.
    async fn complete(&self, facts: &mut Facts) {
        if let Some(reading) = self.packages.current(facts).await {
            facts.insert(INVENTORY.to_owned(), reading.fact.clone());
        }
        if palyra_capability::standard::has_rauc()
            && let Ok(slot) = self.slot.get_or_try_init(read_slot).await
        {
            facts.extend(slot.clone());
        }
        if facts.contains_key("serial") || !Path::new(palyra_runner::SERIAL_FILE).exists() {
            return;
        }
        let ask = || async {
            runner_client::serial()
                .await
                .map(|text| hardware::real_serial(&text))
        };
        if let Ok(Some(serial)) = self.serial.get_or_try_init(ask).await {
            facts.insert("serial".to_owned(), serial.clone());
        }
    }

    async fn completed(&self) {
        let mut is_incomplete = self.is_incomplete.subscribe();
        let _ = timeout(INCOMPLETE_WAIT, async {
            drop(is_incomplete.wait_for(|it| !it).await)
        })
        .await;
    }

    /// Waits for the report of the last change, for at most [`EXTRA_WAIT`]. Returns false if it failed or took longer.
    pub(crate) async fn sent(&self) -> bool {
        let mut delivery = self.delivery.subscribe();
        let ended = timeout(EXTRA_WAIT, delivery.wait_for(|state| *state != Delivery::Pending)).await;
        matches!(ended, Ok(Ok(state)) if *state == Delivery::Done)
    }
}

async fn read_slot() -> Result<Facts, String> {
    let status = runner_client::os_status().await?;
    let found = [(OS_SLOT, status.slot), (OS_IMAGE, status.version)];
    let known = found.into_iter().filter(|(_, value)| !value.is_empty());
    Ok(known
        .map(|(name, value)| (name.to_owned(), machine::clean(&value)))
        .collect())
}

impl Reporter {
    pub(crate) fn new(extra: Arc<Extra>) -> Reporter {
        Reporter {
            task: JoinSet::new(),
            extra,
            machine: machine::read,
        }
    }

    /// Starts reporting. `stored` is the digest of the cluster's copy; it is empty if the replica is too old for facts.
    pub(crate) fn start(
        &mut self,
        connection: &Connection,
        device_id: &str,
        stored: &[u8],
        servers: Arc<Servers>,
    ) {
        self.stop();
        self.extra.delivery.send_replace(Delivery::Done);
        if stored.is_empty() {
            return;
        }
        self.extra.excerpts.on_session(stored);
        let (connection, device_id) = (connection.clone(), device_id.to_owned());
        let (extra, own, machine) = (Arc::clone(&self.extra), Arc::clone(&self.extra), self.machine);
        let mut changes = extra.facts.subscribe();
        let turn = Arc::new(tokio::sync::Mutex::new(()));
        let send = move |facts: Facts| {
            let (connection, device_id, extra) = (connection.clone(), device_id.clone(), Arc::clone(&extra));
            let report = async move { report(&connection, device_id, &extra, facts).await };
            let turn = Arc::clone(&turn);
            async move {
                // A further change must not cancel a report, because the replica would refuse the next for a while.
                let turn = turn.lock_owned().await;
                tokio::spawn(async move { (report.await, drop(turn)).0 })
                    .await
                    .unwrap_or(false)
            }
        };
        let read = move || {
            let mut failing = servers.failing();
            failing.truncate(MCP_FAILING_MAX);
            let extra = own.facts.borrow().clone();
            let own = Arc::clone(&own);
            async move {
                let mut facts = spawn_blocking(machine).await.unwrap_or_default();
                own.complete(&mut facts).await;
                facts.extend(extra);
                if !failing.is_empty() {
                    facts.insert(MCP_FAILING.to_owned(), failing.join(" "));
                }
                facts
            }
        };
        let mut stored = stored.to_vec();
        let extra = Arc::clone(&self.extra);
        self.task.spawn(async move {
            extra.completed().await;
            loop {
                // After a change, a digest that matches nothing has the facts sent.
                tokio::select! {
                    biased;
                    Ok(()) = changes.changed() => {}
                    () = keep_current(std::mem::take(&mut stored), &read, &send) => {}
                }
            }
        });
    }

    /// Stops reporting, and releases the connection.
    pub(crate) fn stop(&mut self) {
        self.task = JoinSet::new();
    }
}

/// Sends the facts, and the list of packages if the cluster asks for it. Returns whether the cluster has all of that.
async fn report(connection: &Connection, device_id: String, extra: &Extra, sent: Facts) -> bool {
    let (checks, rest): (Facts, Facts) = sent.clone().into_iter().partition(|(name, _)| is_optional(name));
    let (added_facts, facts): (Facts, Facts) = rest
        .into_iter()
        .partition(|(name, _)| ADDED_NAMES.contains(&name.as_str()));
    let has_checks = !checks.is_empty();
    let has_added_facts = !added_facts.is_empty();
    let request = ReportFactsRequest {
        device_id: device_id.clone(),
        facts,
        checks,
        added_facts,
        excerpts: extra.excerpts.collect(&sent).await,
    };
    let excerpts = request.excerpts.len();
    let answer = timeout(link::stretch(CALL), connection.report_facts(request)).await;
    tracing::debug!(?answer, "reported the facts");
    let mut is_complete = false;
    let mut delivery = Delivery::Failed;
    if let Ok(Ok(stored)) = answer {
        delivery = Delivery::Done;
        extra.excerpts.accepted(&sent, excerpts);
        // A cluster that is still being upgraded gets the newer facts with a retry.
        is_complete = (stored.has_checks || !has_checks) && (stored.has_added_facts || !has_added_facts);
        if stored.lacks_inventory {
            is_complete &= upload_inventory(connection, device_id, extra).await;
        }
    }
    if extra
        .facts
        .borrow()
        .iter()
        .all(|(name, value)| sent.get(name) == Some(value))
    {
        extra.delivery.send_replace(delivery);
    }
    is_complete
}

async fn upload_inventory(connection: &Connection, device_id: String, extra: &Extra) -> bool {
    let Some(reading) = extra.packages.last().await else {
        return false;
    };
    let list = reading.list.clone().into();
    let upload = connection.report_inventory(ReportInventoryRequest { device_id, list });
    let answer = timeout(link::stretch(UPLOAD_TIMEOUT), upload).await;
    tracing::debug!(?answer, "uploaded the list of packages");
    matches!(answer, Ok(Ok(_)))
}

/// Reads the facts periodically, and sends them when their digest is not `stored`. `send` returns whether the cluster
/// accepted them. Never returns.
async fn keep_current<R, S>(mut stored: Vec<u8>, read: impl Fn() -> R, send: impl Fn(Facts) -> S)
where
    R: Future<Output = Facts>,
    S: Future<Output = bool>,
{
    let (mut previous, mut backoff) = (None, BACKOFF.0);
    loop {
        let facts = read().await;
        let current = digest(&facts).to_bytes();
        let is_settled = previous.replace(current).is_none_or(|before| before == current);
        if is_settled && current != *stored {
            if !send(facts).await {
                sleep(backoff).await;
                let longest = if link::is_metered() {
                    METERED_BACKOFF
                } else {
                    BACKOFF.1
                };
                backoff = (backoff * 2).min(longest);
                continue;
            }
            (stored, backoff) = (current.to_vec(), BACKOFF.0);
        }
        sleep(if link::is_metered() {
            METERED_INTERVAL
        } else {
            INTERVAL
        })
        .await;
    }
}
