//! The approvals page: pending requests, open pairing codes and past decisions.

use palyra_proto::approval::v1::{ApprovalInfo, GetApprovalPolicyResponse, ListApprovalsResponse};
use palyra_proto::pairing::v1::ListCodesResponse;

use super::tasks;
use crate::actions::table as action;
use crate::list::List;
use crate::params::Params;
use crate::view::{
    Body, Note, Page, Row, Section, Span, actor, link, number, quiet, row, state, strong, text, time,
};
use crate::visit::{Result, Visit};

/// Why a request cannot be allowed by the operator who made it.
pub(super) const OWN: &str = "you requested this, so another operator must decide";

static APPROVALS: List = List {
    path: "approvals",
    title: "Pairing and approvals",
    call: "ApprovalService/List",
    command: "palyra approval ls",
    columns: &[
        ("Request", "name"),
        ("State", "state"),
        ("Requested~", "created"),
        ("By~", ""),
        ("Decided by~", ""),
        ("Reason~", ""),
    ],
    boxes: &[("text", "Search")],
    sort: "",
    has_states: true,
    actions: &[],
};

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListApprovalsResponse>(APPROVALS.call, APPROVALS.request(view))
        .await;
    let mut links = tasks::of_approvals(visit, found.as_ref().map_or(&[], |found| &found.approvals)).await;
    let listed = |one: &ApprovalInfo| approval_row(one, links.remove(&one.id).unwrap_or(Span::Nothing));
    let mut page = APPROVALS.page(
        visit,
        view,
        found.map(|found| (found.approvals.iter().map(listed).collect(), found.page)),
    )?;
    let open: ListCodesResponse = visit.get("PairingService/ListCodes").await?;
    let codes = open.codes.iter().map(|code| {
        let name = format!("C{}", code.number);
        row![code.id;
            [strong(&name), quiet(&code.method)],
            [text(&code.device_name)],
            [time(code.expires_at_ms)],
            [number(code.attempts)],
            [actor(&code.issued_by)],
            [action::REVOKE_CODE.button(visit, &name)],
        ]
    });
    let codes = Section::table(
        "Open codes",
        &["Code", "For", "Expires~", "Attempts~", "By~", "Action"],
        codes.collect(),
    );
    let mut notes = waiting(visit, 50).await?;
    if notes.is_empty() {
        notes.push(Note::new(
            "good",
            vec![text("No requests are waiting for a decision.")],
            Vec::new(),
        ));
    }
    page.sections
        .splice(..0, [Section::new("Waiting", Body::Notes(notes)), codes]);
    Ok(Page {
        head: vec![
            action::MINT_PIN.button(visit, ""),
            action::MINT_TICKET.button(visit, ""),
        ],
        ..page
    })
}

fn approval_row(approval: &ApprovalInfo, task: Span) -> Row {
    let scope = match (approval.subject.as_str(), approval.scope.as_str()) {
        ("schedule", "once") => "every run",
        (_, scope) => scope,
    };
    row![approval.id;
        [strong(approval.prompt.as_ref().map_or("", |prompt| &prompt.title))],
        [state(&approval.state), quiet(scope), task],
        [time(approval.requested_at_ms)],
        [actor(&approval.requested_by)],
        [actor(&approval.decided_by)],
        [quiet(&approval.reason)],
    ]
}

pub(super) async fn four_eyes(visit: &Visit<'_>) -> Result<bool> {
    let rules: GetApprovalPolicyResponse = visit.get("ApprovalService/GetPolicy").await?;
    Ok(rules.policy.is_some_and(|policy| policy.four_eyes))
}

/// Whether the request needs a second operator, and the visitor is the one who made it.
pub(super) fn is_own(visit: &Visit<'_>, approval: &ApprovalInfo, four_eyes: bool) -> bool {
    (four_eyes || ["rollout", "connection"].contains(&&*approval.subject))
        && approval.requested_by.trim_start_matches("operator/") == visit.operator
}

/// Returns the oldest pending requests, each with buttons to approve and reject it.
pub(super) async fn waiting(visit: &Visit<'_>, most: u32) -> Result<Vec<Note>> {
    let found: ListApprovalsResponse = visit.ask(APPROVALS.call, Params::of("limit", most)).await?;
    let four_eyes = four_eyes(visit).await?;
    let mut links = tasks::of_approvals(visit, &found.approvals).await;
    let note = |approval: ApprovalInfo| {
        let (no, yes) = if approval.subject == "pairing" {
            (&action::REJECT, &action::APPROVE)
        } else if approval.subject == "connection" {
            (&action::DENY, &action::ALLOW_CONNECTIONS)
        } else {
            (&action::DENY, &action::ALLOW)
        };
        let answers = vec![
            no.button(visit, &approval.id),
            yes.button(visit, &approval.id)
                .off_if(is_own(visit, &approval, four_eyes), OWN),
        ];
        let is_unbound = approval.subject == "grant" && approval.digest.is_empty();
        let line = vec![
            strong(approval.prompt.unwrap_or_default().title),
            quiet("· any parameters, any network").when(is_unbound),
            link(format!("rollouts/{}", approval.subject_id), "Show targets")
                .when(approval.subject == "rollout"),
            links.remove(&approval.id).unwrap_or(Span::Nothing),
            quiet("· expires"),
            time(approval.expires_at_ms),
        ];
        Note::new("warn", line, answers)
    };
    let mut notes: Vec<Note> = found.approvals.into_iter().map(note).collect();
    if found.page.is_some_and(|page| !page.next.is_empty()) {
        notes.push(Note::new(
            "warn",
            vec![link("approvals?states=pending", "More pending requests")],
            Vec::new(),
        ));
    }
    Ok(notes)
}
