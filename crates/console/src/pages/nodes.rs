//! The node list (connection status) and the device list (identity and trust).

use palyra_proto::node::v1::{DeviceInfo, ListDevicesResponse, ListNodesResponse, NodeInfo};

use crate::actions::table as action;
use crate::list::{List, TEXT_AND_LABELS};
use crate::params::Params;
use crate::view::{
    Line, Page, Row, Span, actor, because, item, mono, number, quiet, row, state, strong, time,
};
use crate::visit::{Result, Visit};
use crate::words::{absence, short};

static NODES: List = List {
    path: "nodes",
    title: "Nodes",
    call: "FleetService/ListNodes",
    command: "palyra node ls",
    columns: &[
        ("Node", "name"),
        ("State", "state"),
        ("Since~", "changed"),
        ("Labels~", ""),
        ("Jobs", ""),
        ("Connected~", ""),
        ("Versions~", ""),
    ],
    boxes: &[TEXT_AND_LABELS[0], TEXT_AND_LABELS[1], ("team", "Team")],
    sort: "name",
    has_states: true,
    actions: &[
        &action::START_ROLLOUT,
        &action::LABEL,
        &action::CORDON,
        &action::UNCORDON,
    ],
};

static DEVICES: List = List {
    path: "devices",
    title: "Devices",
    call: "FleetService/ListDevices",
    command: "palyra device ls",
    columns: &[
        ("Device", "name"),
        ("State", "state"),
        ("Paired~", "created"),
        ("By~", ""),
        ("Certificate expires~", ""),
        ("Id~", "id"),
    ],
    boxes: TEXT_AND_LABELS,
    sort: "name",
    has_states: true,
    actions: &[&action::ROTATE],
};

/// The maximum number of labels shown in a row. The node's page shows all labels.
const LABELS: usize = 6;

pub(super) async fn nodes(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListNodesResponse>(NODES.call, NODES.request(view))
        .await;
    let row = |node: &NodeInfo| node_row(visit, node);
    let page = NODES.page(
        visit,
        view,
        found.map(|found| (found.nodes.iter().map(row).collect(), found.page)),
    )?;
    Ok(Page {
        head: vec![action::MINT_PIN.button(visit, "")],
        ..page
    })
}

pub(super) async fn devices(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListDevicesResponse>(DEVICES.call, DEVICES.request(view))
        .await;
    DEVICES.page(
        visit,
        view,
        found.map(|found| (found.devices.iter().map(device_row).collect(), found.page)),
    )
}

fn node_row(visit: &Visit<'_>, node: &NodeInfo) -> Row {
    let why = match &node.cordon {
        Some(cordon) => because(format!("cordoned: {}", cordon.reason).trim_end_matches(": ")),
        None => because(absence(&node.status_reason)).when(node.status != "online"),
    };
    row![node.device_id;
        [item("nodes", &node.device_id, &node.name), team(visit, &node.team)],
        [state(&node.status), why],
        [time(node.status_since_ms)],
        labels(node, LABELS),
        [number(node.open_dispatches)],
        [quiet(connection(visit, node))],
        std::iter::once(quiet(&node.agent_version)).chain(super::bundles::tags(node)).collect::<Line>(),
    ]
}

/// A link to the nodes of a team. It is left out for a visitor who sees only that team.
pub(super) fn team(visit: &Visit<'_>, name: &str) -> Span {
    let list = Params::of("team", name).at("nodes");
    Span::Link("quiet", list, name.to_owned()).when(!name.is_empty() && visit.teams.len() != 1)
}

fn device_row(device: &DeviceInfo) -> Row {
    let good = device
        .certificates
        .iter()
        .filter(|one| ["active", "issued"].contains(&one.status.as_str()));
    row![device.id;
        [item("nodes", &device.id, &device.name)],
        [state(&device.status), because(&device.reason), strong("clone suspected").when(device.suspicion.is_some())],
        [time(device.paired_at_ms)],
        [actor(&device.paired_by)],
        [time(good.map(|one| one.not_after_ms).max().unwrap_or(0))],
        [mono(short(&device.id))],
    ]
}

/// Formats a node's labels, each as a link to the nodes that have that label.
fn labels(node: &NodeInfo, most: usize) -> Line {
    let tag = |(key, value): (&String, &String)| super::labels::tag(key, value, &format!("{key}={value}"));
    node.labels
        .iter()
        .take(most)
        .map(tag)
        .chain([quiet("…").when(node.labels.len() > most)])
        .collect()
}

/// Names the replica that holds the node's session, and the transport. Empty if the node has no session.
pub(super) fn connection(visit: &Visit<'_>, node: &NodeInfo) -> String {
    let holder = visit
        .replica_names
        .iter()
        .find(|(id, _)| *id == node.session_replica);
    holder.map_or_else(String::new, |(_, name)| format!("{name} over {}", node.transport))
}
