//! Finds the target of a stream to a port that a node lists, and asks for the approval of such streams.
//!
//! The node decides whether it has the port. `relay` decides whether the caller may connect, for as long as it is open.

use std::collections::BTreeSet;

use palyra_policy::Action;
use palyra_proto::connection::v1::{RequestAccessRequest, RequestAccessResponse};
use palyra_proto::stream::v1::{NodePort, Target, target::Kind};
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::policy::{Principal, Resource};
use palyra_state::ports::RequestAccess;
use palyra_state::rollouts::Selection;
use palyra_state::{Code, Id, Read, Reject, identity, limits, names};

use super::relay::judge;
use super::target::Route;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::error::stream::StreamRefusal;
use crate::base::selector::{self, device_name};
use crate::components::evaluator::Usage;
use crate::control::Control;
use crate::domains::work::approvals::port_names;
use crate::domains::work::rollouts::selection;

/// Finds a device that is not revoked. A name that two such devices share is refused, even if only one is online.
pub(super) fn trusted(state: &dyn Read, typed: &str) -> Result<Id, Error> {
    let id = selector::host(state, typed.trim())?;
    match identity::device(state, id).map(|device| device.status()) {
        Some(identity::DeviceStatus::Trusted) => Ok(id),
        Some(_) => Err(Error::bad_value(
            "node",
            typed,
            "a trusted node: its device is revoked",
            "palyra device ls",
        )),
        None => Err(Error::not_found("node", typed)),
    }
}

/// Refuses a node that is away, so that the caller does not wait for it.
pub(super) fn check_connected(state: &dyn Read, device_id: Id) -> Result<(), Error> {
    match nodes::node(state, device_id).map(|node| node.status()) {
        Some(NodeStatus::Online | NodeStatus::Suspect) => Ok(()),
        _ => Err(StreamRefusal::NodeOffline {
            node: device_name(state, device_id),
            may_return: false,
        }
        .into()),
    }
}

pub(super) fn resolve(state: &dyn Read, caller: &Caller, port: &NodePort) -> Result<Route, Error> {
    let device_id = trusted(state, &port.node)?;
    let name = port.name.trim().to_lowercase();
    let node = device_name(state, device_id);
    if !names::is_port(&name) {
        let next =
            format!("use a name that the machine's owner has listed: palyra node describe {device_id}");
        return Err(Error::bad_value("port", &port.name, "the name of a port", next));
    }
    check_connected(state, device_id)?;
    let kind = Some(Kind::Node(NodePort {
        node: device_id.to_string(),
        name: name.clone(),
    }));
    Ok(Route {
        device_id,
        target: Target { kind },
        // The limit is for each operator, so that one of them cannot use up a machine's connections.
        name: format!("{} on the node {node}", caller.actor()),
        run_id: None,
        needs: (Action::Connect, name),
    })
}

/// The nodes of a request.
fn requested(view: &dyn Read, request: &RequestAccessRequest, ports: &[String]) -> Result<Vec<Id>, Error> {
    let mut ids = BTreeSet::new();
    if request.nodes.is_empty() == request.selector.trim().is_empty() {
        return Err(Error::invalid(
            "nodes",
            "the nodes must be given in one way",
            "give their names, or -l",
        ));
    } else if request.nodes.is_empty() {
        selection::check(view, &request.selector, "try it: palyra node ls -l SELECTOR")?;
        let matching = Selection {
            selector: request.selector.clone(),
            ..Selection::default()
        };
        ids.extend(
            selection::selected(view, &matching)
                .map(|(id, _)| id)
                .take(limits::ACCESS_NODES + 1),
        );
    }
    if ids.len() + request.nodes.len() > limits::ACCESS_NODES || ports.len() > limits::PORTS {
        let cause = format!(
            "an approval covers at most {} nodes and {} ports",
            limits::ACCESS_NODES,
            limits::PORTS
        );
        return Err(Error::invalid("nodes", cause, "make several requests"));
    }
    for node in &request.nodes {
        // An exact name needs no scan, which would be repeated for each node here.
        let exact = selector::device(view, node).map_or(node.clone(), |id| id.to_string());
        ids.insert(trusted(view, &exact)?);
    }
    Ok(ids.into_iter().collect())
}

/// Warns of the nodes that do not list a port. Fails if none lists it.
fn check_listed(view: &dyn Read, ids: &[Id], ports: &[String]) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    for port in ports {
        let lacks = |id: &&Id| {
            nodes::reported_facts(view, **id)
                .ports()
                .all(|listed| listed != port)
        };
        match (ids.iter().find(lacks), ids.iter().filter(lacks).count()) {
            (None, _) => {}
            (_, count) if count == ids.len() => {
                return Err(Error::bad_value(
                    "ports",
                    port,
                    "a port of any of these nodes",
                    "palyra node describe NODE",
                ));
            }
            (Some(first), count) => warnings.push(format!(
                "the port {port} is missing on {count} of the nodes, such as {}",
                device_name(view, *first)
            )),
        }
    }
    Ok(warnings)
}

impl Control {
    /// Opens an approval of connections, unless the access policy would deny one of them anyway.
    pub async fn request_access(
        &self,
        caller: &Caller,
        request: RequestAccessRequest,
    ) -> Result<RequestAccessResponse, Error> {
        // The approval has the request's id, so that a retry returns the same approval.
        let id = self.request_id(&request.request_id)?;
        let actor = caller.actor();
        self.barrier().await?;
        let prepared = self.evaluate(move |view, evaluator| {
            let ports = port_names(&request.ports.join(","));
            let devices = requested(view, &request, &ports)?;
            let principal =
                Principal::of(view, &actor).ok_or_else(|| Reject::new(Code::NoSuchOperator, [&actor]))?;
            for node in devices.iter().filter_map(|id| Resource::of(view, *id)) {
                for port in &ports {
                    let usage = Usage {
                        principal: principal.clone(),
                        action: Action::Connect,
                        name: port.clone(),
                    };
                    judge(view, evaluator, &usage, &node)?;
                }
            }
            let mut warnings = check_listed(view, &devices, &ports)?;
            warnings.extend(selection::selector_warnings(view, &request.selector));
            let command = RequestAccess {
                approval_id: id,
                devices,
                ports,
                duration_ms: request.duration_ms,
                reason: request.reason,
            };
            Ok::<_, Error>((command, warnings))
        });
        let (command, warnings) = prepared.await?;
        let (approval, write) = self.write_approval(caller, id, id, command).await?;
        Ok(RequestAccessResponse {
            approval: Some(approval),
            warnings,
            write: Some(write),
        })
    }
}
