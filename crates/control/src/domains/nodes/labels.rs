//! Handlers with which nodes report their facts, and operators count the fleet's labels and facts.
//!
//! Invariant: a report reaches the log only if it would change the node's facts, and each node has one in flight.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use palyra_proto::label::v1::{ListLabelsRequest, ListLabelsResponse};
use palyra_state::nodes::{self, ReportFacts};
use palyra_state::{Id, facts};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::sync::Mutex;
use crate::base::viewer;
use crate::components::lists::{Summary, parse_selector};
use crate::control::Control;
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
    #[must_use]
    pub fn facts_digest(&self, device_id: &str) -> Bytes {
        let read = |id| self.replica().look(|state| nodes::reported_facts(state, id));
        let stored = Id::parse(device_id).map(read).unwrap_or_default();
        Bytes::copy_from_slice(&facts::digest(&stored.values).to_bytes())
    }

    /// Stores a node's facts if they have changed. The caller must already be admitted as that node.
    pub async fn report_facts(&self, caller: &Caller, values: BTreeMap<String, String>) -> Result<(), Error> {
        let device_id = node_id(caller)?;
        let (reports, now) = (self.handle().local::<Mutex<InFlight>>(), self.replica().log_ms());
        if !reports.lock().begin(device_id, now) {
            return Err(Error::Busy {
                what: "reports of facts",
            });
        }
        let stored = self.store_facts(caller, ReportFacts { device_id, values }).await;
        reports.lock().nodes.remove(&device_id);
        stored
    }

    async fn store_facts(&self, caller: &Caller, report: ReportFacts) -> Result<(), Error> {
        let (view, _) = self.read(None).await?;
        if report.replaces(&view, self.now_ms(&view))?.is_some() {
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
