//! Nodes: registration and renewal by the nodes themselves, and how operators look at them.

pub(crate) mod info;

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use palyra_proto::common::v1::{PageInfo, WriteInfo};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::get_nodes_response::Answer;
use palyra_state::access::Role;
use palyra_state::labels::Selector;
use palyra_state::nodes::{self as records, Capability, Node, NodeStatus, Register};
use palyra_state::{Code, Id, Reject, Reply};
use prost::Message as _;

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::base::limits::PAGE_BYTES;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::{convert, selector};
use crate::components::endpoints::Endpoint;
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

    /// Nodes by device id; `status` may be empty.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad status or page, and what a read can say.
    pub async fn list_nodes(
        &self,
        _caller: &Caller,
        request: wire::ListNodesRequest,
    ) -> Result<wire::ListNodesResponse, Error> {
        let labels = label_selector(request.labels, &request.selector)?;
        let (view, info) = self.read(request.read).await?;
        let wanted = match request.status.as_str() {
            "" => None,
            text => Some(NodeStatus::parse(text).ok_or_else(|| {
                let cause = format!("{:?} is no status", text.chars().take(32).collect::<String>());
                Error::invalid("status", cause, "use online, suspect, offline or gone")
            })?),
        };
        let limit = page_size(request.page.as_ref());
        let mut after = page_start(request.page.as_ref())?;
        let mut items: Vec<Node> = Vec::new();
        let mut fits = Fits::default();
        while items.len() <= limit && !fits.is_full() {
            let page = match wanted {
                Some(status) => records::by_status(&view, status, after, limit),
                None => records::nodes(&view, after, limit),
            };
            let Some(last) = page.last() else { break };
            after = Some(last.device_id);
            items.extend(page.into_iter().filter(|node| labels.matches(&node.labels)));
            fits.count(&items);
        }
        let limit = fits.cut(limit);
        let next = next_page(&mut items, limit, |node| node.device_id.to_string());
        let seen = self.last_seen(&items).await;
        let items = items
            .into_iter()
            .zip(seen)
            .map(|(node, seen)| node_info(&view, node, seen))
            .collect();
        Ok(wire::ListNodesResponse {
            nodes: items,
            page: Some(PageInfo { next }),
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

/// How many of a list's nodes fit one answer.
#[derive(Debug, Default)]
struct Fits {
    items: usize,
    bytes: usize,
}

impl Fits {
    /// Goes on counting, until the answer is full.
    fn count(&mut self, nodes: &[Node]) {
        for node in &nodes[self.items..] {
            if self.is_full() {
                return;
            }
            self.bytes += node.encoded_len();
            self.items += 1;
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }

    /// The length of a page that may have `limit` entries. A full one leaves out the node that filled it, so
    /// that something is seen to follow.
    fn cut(&self, limit: usize) -> usize {
        if self.is_full() {
            limit.min(self.items - 1).max(1)
        } else {
            limit
        }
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

/// What a list of nodes selects: by labels, and by the text of a selector, both.
fn label_selector(labels: BTreeMap<String, String>, text: &str) -> Result<Selector, Error> {
    let equal = Selector::from(labels);
    if text.is_empty() {
        return Ok(equal);
    }
    let asked = Selector::parse(text).map_err(|cause| {
        let next = "select as kubectl does: role=web,site!=brno";
        Error::invalid("selector", cause, next)
    })?;
    Ok(equal.and(asked))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(bytes: usize) -> Node {
        Node {
            agent_version: "x".repeat(bytes),
            ..Node::default()
        }
    }

    #[test]
    fn a_page_ends_where_an_answer_would_be_too_large() {
        let mut fits = Fits::default();
        fits.count(&[node(10), node(20)]);
        assert_eq!((fits.is_full(), fits.cut(500)), (false, 500));
        fits.count(&[node(10), node(20), node(PAGE_BYTES), node(1), node(1)]);
        assert_eq!((fits.is_full(), fits.cut(500), fits.cut(1)), (true, 2, 1));
    }
}
