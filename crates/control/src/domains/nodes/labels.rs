//! Handlers with which nodes report their facts, and operators count the fleet's labels and facts.
//!
//! Invariant: a report reaches the log only if it would change the node's facts, and each node has one in flight.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use palyra_proto::label::v1::{ListLabelsRequest, ListLabelsResponse};
use palyra_state::nodes::{self, ReportFacts};
use palyra_state::{Digest, Id, Read, facts, failures};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::sync::Mutex;
use crate::base::viewer;
use crate::components::lists::{Summary, parse_selector};
use crate::control::Control;
use crate::domains::nodes::inventory;
use crate::domains::nodes::registration::node_id;

/// How long a report whose call was cancelled may block the node's next one, in milliseconds.
const ABANDONED_MS: u64 = 30_000;

/// The nodes whose reports are being committed. Concurrent reports would all pass the rate limit, because it sees only
/// applied ones.
#[derive(Default)]
struct InFlight {
    nodes: BTreeSet<Id>,
    cleared_at: u64,
}

impl InFlight {
    /// Adds a node, and returns whether it had no report in flight.
    fn begin(&mut self, node: Id, now: u64) -> bool {
        if now.saturating_sub(self.cleared_at) > ABANDONED_MS {
            self.nodes.clear();
            self.cleared_at = now;
        }
        self.nodes.insert(node)
    }
}

impl Control {
    /// The digest of the facts that a node has reported, from which its agent sees whether it must report them again.
    /// It matches no facts while the node's inventory is missing, because the reply to a report asks for that.
    #[must_use]
    pub fn facts_digest(&self, device_id: &str) -> Bytes {
        let digest_of = |state: &dyn Read| {
            let stored = Id::parse(device_id).map(|id| nodes::reported_facts(state, id));
            let stored = stored.unwrap_or_default();
            if inventory::is_lacking(state, &stored) {
                return Digest::ZERO;
            }
            facts::digest(&stored.values)
        };
        Bytes::copy_from_slice(&self.replica().look(digest_of).to_bytes())
    }

    /// Stores a node's facts if they have changed. The caller must already be admitted as that node.
    pub async fn report_facts(&self, caller: &Caller, values: BTreeMap<String, String>) -> Result<(), Error> {
        self.report_facts_with(caller, values, BTreeMap::new()).await
    }

    /// Like [`Control::report_facts`], with excerpts of the logs of what has begun to fail.
    pub async fn report_facts_with(
        &self,
        caller: &Caller,
        values: BTreeMap<String, String>,
        excerpts: BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let device_id = node_id(caller)?;
        let report = ReportFacts {
            device_id,
            values,
            excerpts,
        };
        self.one_report_at_a_time(device_id, self.store_facts(caller, report))
            .await
    }

    /// Runs `report` unless the node has another report of its facts or its inventory in flight.
    pub(super) async fn one_report_at_a_time(
        &self,
        device_id: Id,
        report: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let reports = self.handle().local::<Mutex<InFlight>>();
        if !reports.lock().begin(device_id, self.replica().log_ms()) {
            return Err(Error::Busy {
                what: "reports of facts",
            });
        }
        let stored = report.await;
        reports.lock().nodes.remove(&device_id);
        stored
    }

    async fn store_facts(&self, caller: &Caller, mut report: ReportFacts) -> Result<(), Error> {
        let (view, _) = self.read(None).await?;
        let now = self.now_ms(&view);
        if report.replaces(&view, now)?.is_some() {
            report.excerpts = failures::admit(&view, report.device_id, now, report.excerpts);
            drop(view);
            self.write(self.fresh_id(), caller.actor(), report).await?;
        }
        Ok(())
    }

    /// Counts the trusted devices that have each label or fact.
    pub async fn list_labels(
        &self,
        caller: &Caller,
        request: ListLabelsRequest,
    ) -> Result<ListLabelsResponse, Error> {
        let selector = parse_selector(&request.selector)?;
        viewer::check_selector(caller, &selector)?;
        if request.name.trim().starts_with(facts::PREFIX) {
            // The name of a fact is also a selector, and the parser refuses an unknown fact.
            parse_selector(&request.name)?;
        }
        let is_viewer = viewer::is_viewer(caller);
        let summary = Summary::new(selector, request.name.trim(), request.facts, is_viewer);
        let (view, read) = self.read(request.read).await?;
        Ok(ListLabelsResponse {
            read: Some(read),
            ..self.lists().summarize(self.replica(), &view, summary).await
        })
    }
}
