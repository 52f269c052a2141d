//! The page with the open connections to ports of nodes and runs.

use palyra_proto::connection::v1::{ConnectionInfo, ListConnectionsResponse};

use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Page, Section, item, link, mono, quiet, row, text, time};
use crate::visit::{Result, Visit};

/// Lists the connections, or with `node` or `port` in the URL some of them.
pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let request = view.only(&["node", "port", "after"]).and("limit", 200);
    let found: ListConnectionsResponse = visit.ask("ConnectionService/ListConnections", request).await?;
    let next = found.page.unwrap_or_default().next;
    let more = link(
        view.only(&["node", "port"]).and("after", &next).at("connections"),
        "More",
    )
    .when(!next.is_empty());
    let rows = found.connections.iter().map(|it: &ConnectionInfo| {
        let port = match &*it.port {
            "" if !it.unit.is_empty() => text(format!("log of {}", it.unit)),
            "" => item("runs", &it.run_id, "of a run"),
            port => link(Params::of("port", port).at("connections"), port),
        };
        let (node, closing) = (item("nodes", &it.device_id, &it.node), quiet("closing").when(it.state != "open"));
        row![
            it.id.clone(); [node], [port], [text(&it.owner)], [time(it.opened_at_ms), closing], [mono(&it.source)],
            [text(&it.replica)], [action::CLOSE_CONNECTION.button(visit, &it.id)]
        ]
    });
    let columns = &["Node", "Port", "Owner", "Opened", "From~", "Replica~", "Action"];
    let table = Section::table("Open connections", columns, rows.collect())
        .aside(vec![more])
        .command("palyra connection ls");
    let head = vec![link("journal?action=stream.closed", "Closed connections")];
    Ok(Page::new("connections", "Connections", head, vec![table]))
}
