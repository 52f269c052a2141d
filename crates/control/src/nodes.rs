//! Nodes: registration and renewal by the nodes themselves, and how operators look at them.

pub(crate) mod info;

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::get_nodes_response::Answer;
use palyra_state::access::Role;
use palyra_state::nodes::{self as records, Capability, Register};
use palyra_state::{Code, Id, Reject, Reply, tables};

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::base::{convert, selector};
use crate::components::endpoints::Endpoint;
use crate::components::lists::{Query, kinds};
use crate::control::Control;
use crate::liveness::LastSeen;
use crate::nodes::info::node_info;

/// Questions of one stream that are looked into at a time.
const LOOKS: usize = 4;

/// What a node says of itself.
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// A ULID, the same for each try; empty for a fresh one.
    pub request_id: String,
    /// Operating system and architecture, `linux/x86_64`.
    pub platform: String,
    /// Version of the agent.
    pub agent_version: String,
    /// What it can do.
    pub capabilities: Vec<Capability>,
    /// Free labels.
    pub labels: BTreeMap<String, String>,
    /// How long it may be offline before it counts as gone; 0: as the cluster has it, `limits::NEVER`: as long as
    /// it takes.
    pub lost_after_ms: u64,
    /// Dispatches that it takes at a time; 0: as many as there may be.
    pub max_concurrency: u32,
    /// Dispatches that may wait for it; 0: as many as there may be.
    pub queue_limit: u32,
}

/// What registration answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registered {
    /// Counts changes of the registration.
    pub generation: u64,
    /// Where the replicas are.
    pub endpoints: Vec<Endpoint>,
    /// The entry.
    pub write: WriteInfo,
}

impl Control {
    /// Records what a node can do. The caller has been admitted as node, under its own device id.
    ///
    /// # Errors
    /// What the state machine refuses.
    pub async fn register(&self, caller: &Caller, registration: Registration) -> Result<Registered, Error> {
        let (generation, write) = self.record_registration(caller, registration).await?;
        Ok(Registered {
            generation,
            endpoints: self.endpoints(),
            write,
        })
    }

    /// [`Control::register`] for a node that knows where the replicas are: the generation, and the entry.
    pub(crate) async fn record_registration(
        &self,
        caller: &Caller,
        registration: Registration,
    ) -> Result<(u64, WriteInfo), Error> {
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
            return Err(self.odd_reply("nodes.register"));
        };
        self.fresh_after(written.receipt)?;
        Ok((registered.generation, written.info))
    }

    /// One page of the nodes that match.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad query or page, and what a read can say.
    pub async fn list_nodes(
        &self,
        _caller: &Caller,
        request: wire::ListNodesRequest,
    ) -> Result<wire::ListNodesResponse, Error> {
        let mut query = Query::new(
            &kinds::NODES,
            request.query,
            request.page.as_ref(),
            &request.status,
        )?;
        let (view, info) = self.read(request.read).await?;
        query.selector = query.selector.and(request.labels.into());
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::NODES);
        let seen = self.last_seen(&records).await;
        let nodes = records
            .into_iter()
            .zip(seen)
            .map(|(node, seen)| node_info(&view, node, seen))
            .collect();
        Ok(wire::ListNodesResponse {
            nodes,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// One node, by device id, prefix or name.
    ///
    /// # Errors
    /// [`Error::Rejected`] when there is none, and what a read can say.
    pub async fn get_node(
        &self,
        _caller: &Caller,
        request: wire::GetNodeRequest,
    ) -> Result<wire::GetNodeResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::node(&view, &request.device_id)?;
        let node = records::node(&view, id).ok_or_else(|| Reject::new(Code::NodeUnknown, [&id]))?;
        let seen = self.last_seen(std::slice::from_ref(&node)).await;
        let seen = seen.first().copied().unwrap_or(LastSeen::Never);
        Ok(wire::GetNodeResponse {
            node: Some(node_info(&view, node, seen)),
            read: Some(info),
        })
    }

    /// [`Control::get_node`] for each of many requests, in their order. The caller is admitted anew for each.
    pub fn get_nodes(
        &self,
        origin: Origin,
        requests: BoxStream<'static, Result<wire::GetNodeRequest, Error>>,
    ) -> Answers<wire::GetNodesResponse> {
        let control = self.clone();
        let answers = requests.map(move |request| {
            let (control, admitted) = (
                control.clone(),
                control.admit_operator(&origin.peer, Role::Viewer),
            );
            async move {
                let answer = match control.get_node(&admitted?, request?).await {
                    Ok(found) => Answer::Found(found),
                    Err(error) => Answer::Refused(convert::detail(&error, control.replica_id())),
                };
                Ok(wire::GetNodesResponse { answer: Some(answer) })
            }
        });
        answers.buffered(LOOKS).boxed()
    }
}

/// The device of a caller that was admitted as node.
fn node_id(caller: &Caller) -> Result<Id, Error> {
    match caller {
        Caller::Node { device_id, .. } => Ok(*device_id),
        other => Err(Error::Internal(format!(
            "{:?} was let into a node's call",
            other.actor()
        ))),
    }
}
