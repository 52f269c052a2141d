//! The list of grants, which are permissions to run one tool once.

use palyra_proto::approval::v1::{GrantInfo, ListGrantsResponse};

use super::parts::first_step;
use crate::actions::table as action;
use crate::list::List;
use crate::params::Params;
use crate::view::{Page, Row, actor, because, item, mono, row, state, strong, time};
use crate::visit::{Result, Visit};
use crate::words::short;

const STATES: [&str; 6] = ["pending", "active", "used", "denied", "revoked", "expired"];

static GRANTS: List = List {
    path: "grants",
    title: "Grants",
    call: "GrantService/List",
    command: "palyra grant ls",
    columns: &[
        ("Tool", ""),
        ("State", ""),
        ("Requested by~", ""),
        ("Created~", ""),
        ("Expires~", ""),
        ("Id~", ""),
        ("Action", ""),
    ],
    boxes: &[],
    sort: "",
    has_states: false,
    actions: &[],
};

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let request = GRANTS.plain_request(view).and("state", view.get("states"));
    let found = visit.ask::<ListGrantsResponse>(GRANTS.call, request).await;
    let row = |it: &GrantInfo| -> Row {
        let is_open = ["pending", "active"].contains(&it.state.as_str());
        row![it.id;
            [if it.used_at_ms == 0 { strong(&it.tool) } else { item("runs", &it.run_id, &it.tool) }],
            [state(&it.state), because(&it.reason)],
            [actor(&it.requested_by)],
            [time(it.created_at_ms)],
            [time(it.expires_at_ms).when(is_open)],
            [mono(short(&it.id))],
            [action::REVOKE_GRANT.button(visit, &it.id).when(is_open)],
        ]
    };
    let first = first_step(
        "No grants yet",
        "A grant permits one run of one tool, after an approval. Starting a run asks for one.",
        "palyra grant create --run new --tool TOOL",
    );
    let rows = found.map(|found| (found.grants.iter().map(row).collect(), found.page));
    GRANTS.plain_page(visit, view, &STATES, rows, first)
}
