//! The security page: operators, teams, tokens and sessions, and certificate authorities.

use palyra_proto::access::v1::{
    ListOperatorsResponse, ListSessionsResponse, ListTeamsResponse, ListTokensResponse, SessionInfo,
    WhoAmIResponse,
};
use palyra_proto::ca::v1::StatusResponse;
use palyra_proto::cluster::v1::ListJoinTokensResponse;

use super::parts::of_teams;
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{
    Page, Section, Span, actor, item, link, mono, number, quiet, row, state, strong, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{grouped, visible};

const NOT_YOURS: &str = "this requires a session with the admin role; use the command line";

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page> {
    let own = visit
        .get::<WhoAmIResponse>("AccessService/WhoAmI")
        .await?
        .session
        .unwrap_or_default();
    if !visit.is_unlimited() {
        let sections = vec![
            teams(visit).await?,
            tokens(visit).await?,
            sessions(visit, &own).await?,
        ];
        return Ok(Page::new("security", "Security", Vec::new(), sections));
    }
    let ca: StatusResponse = visit.get("CaService/Status").await?;
    let mut sections = vec![
        operators(visit).await?,
        teams(visit).await?,
        tokens(visit).await?,
        sessions(visit, &own).await?,
        roots(&ca),
        rotation(visit, &ca),
        authorities(visit, &ca),
    ];
    if visit.may("ClusterService/ListJoinTokens") {
        sections.extend(join_tokens(visit).await?);
    }
    Ok(Page::new(
        "security",
        "Security",
        vec![
            link("devices?states=revoked", "Revoked devices"),
            link("secrets", "Secrets"),
        ],
        sections,
    ))
}

async fn operators(visit: &Visit<'_>) -> Result<Section> {
    let all = visit
        .get::<ListOperatorsResponse>("AccessService/ListOperators")
        .await?
        .operators;
    let admins = all
        .iter()
        .filter(|one| one.role == "admin" && one.status == "active" && one.company.is_none())
        .count();
    let rows = all.iter().map(|one| {
        let deeds = Params::of("actor", format!("operator/{}", one.name)).at("journal");
        let is_active = one.status == "active";
        let remove = action::REMOVE_OPERATOR.button(visit, &one.name).off_if(
            one.role == "admin" && one.company.is_none() && admins == 1,
            "it is the last admin",
        );
        let restore = action::RESTORE_OPERATOR.button(visit, &one.name);
        let forget = action::FORGET_OPERATOR.button(visit, &one.name);
        let is_locked_out = !is_active && one.company.is_some();
        let added_by = match &one.company {
            Some(person) => text(format!("company sign-in, as {}", person.login)),
            None => actor(&one.created_by),
        };
        let good = one
            .certificates
            .iter()
            .filter(|certificate| ["active", "issued"].contains(&certificate.status.as_str()));
        row![one.name;
            [Span::Link("name", deeds, visible(&one.name))],
            [
                text(&one.role),
                of_teams(&one.teams),
                quiet("work only").when(one.work_only),
                only_rights(&one.allow),
                quiet("service").when(one.service),
                quiet("until").when(one.expires_at_ms != 0),
                time(one.expires_at_ms).when(one.expires_at_ms != 0),
            ],
            [state(&one.status)],
            [time(good.map(|certificate| certificate.not_after_ms).max().unwrap_or(0))],
            [added_by],
            [remove.when(is_active), restore.when(is_locked_out), forget.when(is_locked_out)],
        ]
    });
    Ok(Section::table(
        "Operators",
        &[
            "Name",
            "Role",
            "State",
            "Certificate expires~",
            "Added by~",
            "Action",
        ],
        rows.collect(),
    )
    .command("palyra operator ls"))
}

async fn teams(visit: &Visit<'_>) -> Result<Section> {
    let found: ListTeamsResponse = visit.get("AccessService/ListTeams").await?;
    let rows = found.teams.iter().map(|team| {
        let nodes = Params::of("team", &team.name).at("nodes");
        row![team.name;
            [Span::Link("name", nodes, visible(&team.name))],
            [number(team.devices)],
            [number(team.online)],
            [text(team.operators.join(", "))],
        ]
    });
    let columns = &["Name", "Machines", "Online~", "Operators~"];
    Ok(Section::table("Teams", columns, rows.collect()).command("palyra team ls"))
}

async fn tokens(visit: &Visit<'_>) -> Result<Section> {
    let found: ListTokensResponse = visit.get("TokenService/ListTokens").await?;
    let rows = found.tokens.iter().map(|token| {
        let given = Params::of("name", &token.name).and("operator", &token.operator);
        let revoke = action::REVOKE_TOKEN.button_with(visit, &given);
        row![given;
            [strong(&token.name)],
            [text(&token.operator)],
            [
                text(&token.role),
                of_teams(&token.teams),
                quiet("work only").when(token.work_only),
                only_rights(&token.allow),
                quiet("cannot approve").when(token.no_approve),
                quiet("connects").when(token.connect),
                quiet("shared ownership").when(token.shared_ownership),
            ],
            [time(token.last_used_at_ms)],
            [time(token.expires_at_ms)],
            [revoke.off_if(!visit.overrides_owners, NOT_YOURS).when(!visit.is_viewer())],
        ]
    });
    let section = Section::table(
        "Tokens",
        &["Name", "Operator", "Role~", "Last used~", "Expires~", "Action"],
        rows.collect(),
    );
    Ok(section
        .aside(vec![action::CREATE_TOKEN.button(visit, "")])
        .command("palyra token ls"))
}

async fn sessions(visit: &Visit<'_>, own: &SessionInfo) -> Result<Section> {
    let found: ListSessionsResponse = visit.get("SessionService/ListSessions").await?;
    let rows = found.sessions.iter().map(|session| {
        let is_own = session.id == own.id;
        let revoke = action::REVOKE_SESSION.button(visit, &session.id);
        row![session.id;
            [strong(&session.operator), quiet("this one").when(is_own)],
            [mono(&session.source), quiet("not signed in yet").when(session.status == "pending")],
            [text(&session.role), quiet("cannot approve").when(session.no_approve)],
            [time(session.last_used_at_ms)],
            [time(session.expires_at_ms)],
            [revoke.off_if(!is_own && !visit.overrides_owners, NOT_YOURS).when(is_own || !visit.is_viewer())],
        ]
    });
    Ok(Section::table(
        "Sessions",
        &["Operator", "From", "Role~", "Last used~", "Expires~", "Action"],
        rows.collect(),
    )
    .command("palyra session ls"))
}

/// Lists the join tokens that a new replica can still use. Returns `None` if there are none.
async fn join_tokens(visit: &Visit<'_>) -> Result<Option<Section>> {
    let mut found: ListJoinTokensResponse = visit.get("ClusterService/ListJoinTokens").await?;
    found
        .tokens
        .retain(|token| ["open", "joining"].contains(&token.state.as_str()));
    let rows = found.tokens.iter().map(|token| {
        row![token.id;
            [strong(&token.name)],
            [state(&token.state)],
            [actor(&token.created_by)],
            [time(token.expires_at_ms)],
            [action::REVOKE_JOIN_TOKEN.button(visit, &token.id)],
        ]
    });
    let columns = &["Replica", "State", "Created by~", "Expires~", "Action"];
    let section = Section::table("Join tokens", columns, rows.collect());
    Ok((!found.tokens.is_empty()).then(|| section.command("palyra cluster join-token ls")))
}

fn roots(ca: &StatusResponse) -> Section {
    let rows = ca.roots.iter().rev().map(|root| {
        let begun = mono(root.fingerprint.get(..12).unwrap_or_default());
        row![root.number; [begun], [state(&root.status)], [time(root.not_after_ms)]]
    });
    Section::table("Root CAs", &["Fingerprint", "State", "Expires"], rows.collect()).half()
}

fn rotation(visit: &Visit<'_>, ca: &StatusResponse) -> Section {
    let under_way = ["distribute", "issue"].contains(&ca.phase.as_str());
    let ready = ca.replicas.iter().filter(|replica| replica.ready).count();
    let is_early = ready < ca.replicas.len()
        || match ca.phase.as_str() {
            "distribute" => ca.nodes_missing.iter().any(|node| node.online),
            _ => !ca.nodes_missing.is_empty() || !ca.operators_missing.is_empty(),
        };
    let buttons = vec![
        action::BEGIN_ROOT.button(visit, "").when(!under_way),
        action::REVERT_ROOT.button(visit, &ca.phase).when(under_way),
        action::ADVANCE_ROOT
            .button(visit, &ca.phase)
            .off_if(is_early, "some holders do not have the new root CA yet")
            .when(under_way),
    ];
    let share = |some: u64, all: u64| {
        vec![text(format!(
            "{} of {} have the current root CAs",
            grouped(some),
            grouped(all)
        ))]
    };
    let missing = ca
        .nodes_missing
        .iter()
        .map(|node| item("nodes", &node.device_id, &node.name))
        .chain(ca.operators_missing.iter().map(strong));
    let facts = vec![
        (
            "Phase",
            vec![text(&ca.phase), time(ca.phase_since_ms).when(under_way)],
        ),
        ("Replicas", share(ready as u64, ca.replicas.len() as u64)),
        ("Nodes", share(ca.nodes_acknowledged, ca.nodes)),
        ("Operators", share(ca.operators_acknowledged, ca.operators)),
        ("Missing", missing.collect()),
        ("Warnings", vec![text(ca.warnings.join(". "))]),
    ];
    Section::facts("Root CA rotation", facts).aside(buttons).half()
}

fn authorities(visit: &Visit<'_>, ca: &StatusResponse) -> Section {
    let rows = ca.authorities.iter().map(|one| {
        let rotate = action::ROTATE_AUTHORITY
            .button(visit, one.replica_id)
            .off_if(one.rotation_asked, "a rotation was already requested");
        row![one.fingerprint;
            [strong(&one.replica), quiet(format!("no. {}", one.number))],
            [state(&one.status)],
            [number(one.live_certificates)],
            [number(one.crl_entries)],
            [time(one.not_after_ms)],
            [rotate.when(one.status == "active")],
        ]
    });
    Section::table(
        "Intermediate CAs",
        &[
            "Replica",
            "State",
            "Certificates~",
            "Revoked~",
            "Expires~",
            "Action",
        ],
        rows.collect(),
    )
    .command("palyra ca status")
}

/// Names the rights of a credential that has a list of them.
fn only_rights(allow: &[String]) -> Span {
    quiet(format!("may only {}", allow.join(", "))).when(!allow.is_empty())
}
