//! Handlers with which nodes register their capabilities, and operators list and inspect nodes.

use std::collections::BTreeMap;

use palyra_replica::View;
use palyra_state::rights::Rights;
use palyra_state::rights::permissions::{CONNECT, READ};
use palyra_state::{Id, Read};
use std::collections::BTreeSet;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::get_nodes_response::Answer;
use palyra_state::labels::Selector;
use palyra_state::nodes::{self as records, Capability, Register};
use palyra_state::{Code, Feature, Reject, Reply, tables};

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::base::{convert, selector, viewer};
use crate::components::endpoints::Endpoint;
use crate::components::lists::{Query, Summary, kinds, selector_with};
use crate::control::Control;
use crate::domains::nodes::info::{add_facts, node_info};
use crate::domains::nodes::liveness::LastSeen;
use crate::domains::nodes::schemas::add_schemas;

/// How many requests of one `get_nodes` stream are processed concurrently.
const LOOKS: usize = 4;

/// A node's description of itself.
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// A ULID that stays the same across retries. If empty, a fresh one is used.
    pub request_id: String,
    /// Operating system and architecture, `linux/x86_64`.
    pub platform: String,
    /// Version of the agent.
    pub agent_version: String,
    /// The capabilities that the node offers.
    pub capabilities: Vec<Capability>,
    /// Free-form labels.
    pub labels: BTreeMap<String, String>,
    /// How long the node may be offline before it counts as gone. 0 means the cluster's default, and `limits::NEVER`
    /// means no limit.
    pub lost_after_ms: u64,
    /// How many jobs the node runs at a time. 0 means the cluster's maximum.
    pub max_concurrency: u32,
    /// How many jobs may be queued for the node. 0 means the cluster's maximum.
    pub queue_limit: u32,
    /// The input schemas by capability. If there are none, the stored ones stay.
    pub schemas: BTreeMap<String, String>,
}

/// The response to a [`Registration`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registered {
    /// A counter that rises with each change of the registration.
    pub generation: u64,
    /// The addresses of the replicas.
    pub endpoints: Vec<Endpoint>,
    /// The log entry that recorded the registration.
    pub write: WriteInfo,
    /// Whether the capabilities' files were stored, which needs feature level 5.
    pub stores_files: bool,
}

impl Control {
    /// Records a node's registration. The caller must already be admitted as that node.
    pub async fn register(&self, caller: &Caller, registration: Registration) -> Result<Registered, Error> {
        let stores_files = self.replica().has(Feature::JobFiles);
        let (generation, write) = self.record_registration(caller, registration).await?;
        Ok(Registered {
            stores_files,
            generation,
            endpoints: self.endpoints(),
            write,
        })
    }

    /// Like [`Control::register`], but returns only the generation and the log entry, without the endpoints.
    pub(crate) async fn record_registration(
        &self,
        caller: &Caller,
        mut registration: Registration,
    ) -> Result<(u64, WriteInfo), Error> {
        for capability in &mut registration.capabilities {
            // The node's other capabilities must keep working during an upgrade. Its agent registers again later.
            capability
                .files
                .take_if(|_| !self.replica().has(Feature::JobFiles));
        }
        let device_id = node_id(caller)?;
        let request_id = self.request_id(&registration.request_id)?;
        let command = Register {
            device_id,
            platform: registration.platform,
            agent_version: registration.agent_version,
            capabilities: registration.capabilities,
            labels: registration.labels,
            lost_after: registration.lost_after_ms,
            max_concurrency: registration.max_concurrency,
            queue_limit: registration.queue_limit,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Registered(registered) = written.reply else {
            return Err(self.unexpected_reply("nodes.register"));
        };
        if !registration.schemas.is_empty() && self.replica().has(Feature::InputSchemas) {
            // The node works without its schemas. Its next session shows that they are missing, and it reports them.
            if let Err(error) = self.report_schemas(caller, registration.schemas).await {
                tracing::debug!(%device_id, %error, "the input schemas of a registration were not stored");
            }
        }
        self.fresh_after(written.receipt)?;
        Ok((registered.generation, written.info))
    }

    /// Returns one page of the matching nodes. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_nodes(
        &self,
        caller: &Caller,
        request: wire::ListNodesRequest,
    ) -> Result<wire::ListNodesResponse, Error> {
        let mut asked = request.query.unwrap_or_default();
        let selector = selector_with(&std::mem::take(&mut asked.selector), Selector::parse_any_name)?;
        let mut query = Query::new(&kinds::NODES, Some(asked), request.page.as_ref(), &request.status)?;
        let (view, info) = self.read(request.read).await?;
        for (labelled, refusal) in Vec::from_iter(selector.unknown_facts()) {
            let summary = Summary::new(labelled, "", false, true);
            if self.lists().summarize(self.replica(), &view, summary).await.nodes == 0 {
                return Err(Error::invalid(
                    "selector",
                    refusal,
                    "see them with: palyra node labels --facts",
                ));
            }
        }
        query.selector = selector.and(request.labels.into());
        viewer::check_selector(caller, &query.selector)?;
        query.ids = self.connectable_nodes(&view, caller).await;
        let with_facts = request.with_facts || query.selector.facts().next().is_some();
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::NODES);
        let seen = self.last_seen(&records).await;
        let nodes = found.fit(records.into_iter().zip(seen).map(|(node, seen)| {
            let id = node.device_id;
            let mut info = node_info(&view, node, seen);
            if with_facts {
                add_facts(&view, id, &mut info);
            }
            info
        }));
        Ok(wire::ListNodesResponse {
            nodes,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// The only nodes that a caller sees who may connect, but not read.
    async fn connectable_nodes(&self, view: &View, caller: &Caller) -> Option<BTreeSet<Id>> {
        let rights = connect_only(view, caller)?;
        let view = view.clone();
        let find = move || {
            let all = tables::NODES.ids(&view, (), None, usize::MAX).into_iter();
            all.filter(|id| is_connectable(&view, &rights, *id)).collect()
        };
        Some(self.lists().in_turn(find).await)
    }

    /// Returns one node, by device id, id prefix or name.
    pub async fn get_node(
        &self,
        caller: &Caller,
        request: wire::GetNodeRequest,
    ) -> Result<wire::GetNodeResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::node(&view, &request.device_id)?;
        let is_shown = connect_only(&view, caller).is_none_or(|rights| is_connectable(&view, &rights, id));
        let node = records::node(&view, id).filter(|_| is_shown);
        let node = node.ok_or_else(|| Reject::new(Code::NodeUnknown, [&id]))?;
        let seen = self.last_seen(std::slice::from_ref(&node)).await;
        let seen = seen.into_iter().next().unwrap_or(LastSeen::Never);
        let mut node = node_info(&view, node, seen);
        add_facts(&view, id, &mut node);
        add_schemas(&view, id, &mut node);
        Ok(wire::GetNodeResponse {
            node: Some(node),
            read: Some(info),
        })
    }

    /// Serves [`Control::get_node`] for a stream of requests, in order. The caller is authorised again for each.
    pub fn get_nodes(
        &self,
        origin: Origin,
        requests: BoxStream<'static, Result<wire::GetNodeRequest, Error>>,
    ) -> Answers<wire::GetNodesResponse> {
        let control = self.clone();
        let answers = requests.map(move |request| {
            let (control, admitted) = (control.clone(), control.admit_operator(&origin.peer, READ));
            async move {
                let caller = admitted?;
                let answer = match control.get_node(&caller, request?).await {
                    Ok(found) => Answer::Found(viewer::redact(&caller, found)),
                    Err(error) => Answer::Refused(convert::detail(&error, control.replica_id())),
                };
                Ok(wire::GetNodesResponse { answer: Some(answer) })
            }
        });
        answers.buffered(LOOKS).boxed()
    }
}

/// Returns the device id of a caller that was admitted as a node.
pub(crate) fn node_id(caller: &Caller) -> Result<Id, Error> {
    match caller {
        Caller::Node { device_id, .. } => Ok(*device_id),
        other => Err(Error::Internal(format!(
            "{:?} was let into a node's call",
            other.actor()
        ))),
    }
}

/// The rights of a caller who was admitted for the right to connect, and may not read.
fn connect_only(view: &dyn Read, caller: &Caller) -> Option<Rights> {
    Rights::of_actor(view, &caller.actor()).filter(|rights| !rights.may(view, READ))
}

/// Whether a node lists a port to which these rights may connect.
fn is_connectable(view: &dyn Read, rights: &Rights, id: Id) -> bool {
    let facts = records::reported_facts(view, id);
    facts.ports().any(|port| rights.may(view, CONNECT.on(port)))
}
