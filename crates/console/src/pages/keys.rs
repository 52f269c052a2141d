//! The enrolment keys page, and the page of one key with the devices that it admitted.

use palyra_proto::enrolment::v1::{GetKeyResponse, KeyInfo, ListKeysResponse};

use crate::actions::table as action;
use crate::params::Params;
use crate::view::{
    Body, Note, Page, Section, Span, actor, item, link, mono, number, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{duration, grouped, short, spaced};

fn status(key: &KeyInfo) -> Span {
    let tone = match key.status.as_str() {
        _ if !key.warning.is_empty() => "warn",
        "active" => "good",
        _ => return state(&key.status),
    };
    Span::State(tone, spaced(&key.status))
}

fn used(key: &KeyInfo) -> Span {
    text(format!(
        "{} of {}",
        grouped(key.used.into()),
        grouped(key.uses.into())
    ))
}

fn approval(key: &KeyInfo) -> Span {
    text(if key.approve { "automatic" } else { "manual" })
}

fn labels(key: &KeyInfo) -> Span {
    let pairs = key.labels.iter().map(|(name, value)| format!("{name}={value}"));
    mono(pairs.collect::<Vec<_>>().join(", "))
}

fn warnings(keys: &[KeyInfo]) -> Option<Section> {
    let warned = keys.iter().filter(|key| !key.warning.is_empty());
    let notes: Vec<Note> = warned
        .map(|key| Note::new("warn", vec![text(&key.warning)], Vec::new()))
        .collect();
    (!notes.is_empty()).then(|| Section::new("Needs attention", Body::Notes(notes)))
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let found: ListKeysResponse = visit.get("EnrolmentKeyService/ListKeys").await?;
    let rows = found.keys.iter().rev().map(|key| {
        row![key.id;
            [link(format!("keys/{}", key.name), &key.name)],
            [status(key)],
            [used(key)],
            [number(key.pending)],
            [number(key.devices)],
            [approval(key)],
            [labels(key)],
            [time(key.expires_at_ms)],
        ]
    });
    let headings = [
        "Key",
        "Status",
        "Used",
        "Pending~",
        "Devices~",
        "Approval~",
        "Labels~",
        "Expires~",
    ];
    let table = Section::table("Keys", &headings, rows.collect()).command("palyra pairing key ls");
    let sections = warnings(&found.keys).into_iter().chain([table]).collect();
    Ok(Page::new(
        "keys",
        "Enrolment keys",
        vec![
            action::CREATE_KEY.button(visit, ""),
            action::CREATE_MANUAL_KEY.button(visit, ""),
        ],
        sections,
    ))
}

pub(super) async fn one(visit: &Visit<'_>, name: &str, view: &Params) -> Result<Page> {
    let request = Params::of("name", name)
        .and("limit", 100)
        .and("after", view.get("after"));
    let found: GetKeyResponse = visit.ask("EnrolmentKeyService/GetKey", request).await?;
    let key = found.key.unwrap_or_default();
    let is_revoked = key.revoked_at_ms != 0;
    let ephemeral = format!("a device is removed after {} offline", duration(key.ephemeral_ms));
    let facts = vec![
        ("Status", vec![status(&key)]),
        ("Used", vec![used(&key)]),
        (
            "Pending",
            vec![link("approvals", &grouped(key.pending.into())).when(key.pending > 0)],
        ),
        ("Team", vec![text(&key.team)]),
        ("Approval", vec![approval(&key)]),
        ("Labels", vec![labels(&key).when(!key.labels.is_empty())]),
        ("Ephemeral", vec![text(ephemeral).when(key.ephemeral_ms != 0)]),
        (
            "Created",
            vec![time(key.created_at_ms), quiet("by"), actor(&key.owner)],
        ),
        ("Expires", vec![time(key.expires_at_ms)]),
        (
            "Last used",
            vec![time(key.last_used_at_ms).when(key.last_used_at_ms != 0)],
        ),
        (
            "Revoked",
            vec![
                time(key.revoked_at_ms).when(is_revoked),
                actor(&key.revoked_by).when(is_revoked),
            ],
        ),
        ("Reason", vec![text(&key.reason).when(!key.reason.is_empty())]),
    ];
    let rows = found.devices.iter().map(|device| {
        row![device.id;
            [item("nodes", &device.id, &device.name)],
            [state(&device.status)],
            [time(device.paired_at_ms)],
            [mono(short(&device.id))],
        ]
    });
    let next = found.page.unwrap_or_default().next;
    let more = link(
        Params::of("after", &next).at(&format!("keys/{}", key.name)),
        "Next page",
    );
    let command = format!("palyra pairing key get {}", key.name);
    let devices = Section::table("Devices", &["Name", "Status", "Enrolled~", "Id~"], rows.collect())
        .aside(vec![
            text(format!("{} trusted", grouped(key.devices.into()))),
            more.when(!next.is_empty()),
        ])
        .command(&format!("{command} --devices"));
    let head = buttons(visit, &key);
    let sections = warnings(std::slice::from_ref(&key))
        .into_iter()
        .chain([Section::facts("Key", facts).command(&command), devices]);
    Ok(Page::new("keys", &key.name, head, sections.collect()))
}

fn buttons(visit: &Visit<'_>, key: &KeyInfo) -> Vec<Span> {
    let is_revoked = key.revoked_at_ms != 0;
    vec![
        action::EXTEND_KEY
            .button(visit, &key.name)
            .off_if(is_revoked, "the key is revoked"),
        action::REVOKE_KEY
            .button(visit, &key.name)
            .off_if(is_revoked, "the key is revoked"),
        action::REVOKE_KEY_DEVICES
            .button(visit, &key.name)
            .off_if(key.devices == 0, "the key has no trusted device"),
    ]
}
