//! Builds the page or redirect that follows a successful action, as selected by [`Then`].

use bytes::Bytes;
use palyra_proto::access::v1::{CreateTokenResponse, RemoveOperatorResponse, StoppedRecord};
use palyra_proto::bulk::v1::{BulkResponse, BulkResult};
use palyra_proto::dispatch::v1::InvokeResponse;
use palyra_proto::enrolment::v1::{CreateKeyResponse, RevokeKeyResponse};
use palyra_proto::node::v1::{ReplaceDeviceResponse, RevokeDeviceResponse};
use palyra_proto::notify::v1::{ReceiverChange, TestReceiverResponse};
use palyra_proto::pairing::v1::{CodeInfo, MintPinResponse, MintTicketResponse};

use super::{Action, Outcome};
use crate::charts::Qr;
use crate::pages::parts::{attention, problem};
use crate::params::Params;
use crate::view::{Body, Page, Section, Span, item, link, mono, quiet, row, state, text, time, tone};
use crate::visit::{Result, Visit, decode};
use crate::words::{count, duration, grouped, quoted, short, spaced};

pub(super) enum Then {
    Back,
    /// Redirects like `Back`, but marks an action that grants access, so its button is highlighted.
    Admitted,
    Job,
    Pin,
    Ticket,
    Key,
    /// Warns if a replica may still serve the devices of a revoked key. Otherwise like `Revoked`.
    KeyDevices,
    /// Lists the secrets that a revoked or removed machine may know. Without any, redirects like `Back`.
    Revoked,
    /// Like `Revoked`, and also shows the warnings about a replacement.
    Replaced,
    Token,
    /// Shows a receiver's new signing secret and the warnings about the change. Without either, redirects like `Back`.
    Receiver,
    /// Shows a receiver's answer to a test message.
    Tested,
    /// Lists the work that a removal or revocation stopped. If nothing was stopped, redirects like `Back`.
    Stopped,
    /// Lists the outcome for each target of a bulk action.
    Results,
}

impl Then {
    pub(super) fn outcome(
        &self,
        visit: &Visit<'_>,
        action: &Action,
        given: &Params,
        answer: Bytes,
    ) -> Result<Outcome> {
        let back = |page: &str| Ok(Outcome::Redirect(Params::of("done", action.name).at(page)));
        let sections = match self {
            Then::Back | Then::Admitted => return back(&action.back(given)),
            Then::Job => {
                let job = decode::<InvokeResponse>(answer)?.dispatch.unwrap_or_default();
                return Ok(Outcome::Redirect(format!("jobs/{}", job.id)));
            }
            Then::Pin => pin(visit, decode(answer)?),
            Then::Ticket => {
                let minted: MintTicketResponse = decode(answer)?;
                let qr = Qr::of(&minted.ticket);
                let ticket = Section::new("Ticket", Body::Secret(minted.ticket, qr));
                pairing(
                    ticket,
                    &minted.code.unwrap_or_default(),
                    "palyra node run --ticket-file FILE",
                )
            }
            Then::Key => key(decode(answer)?),
            Then::KeyDevices => {
                let done: RevokeKeyResponse = decode(answer)?;
                let (pending, secrets) = (done.pending.len(), done.secrets_to_rotate);
                if pending == 0 && secrets.is_empty() {
                    return back(&action.back(given));
                }
                let warning = (pending > 0).then(|| unenforced(pending, given.get("name")));
                let secrets = (!secrets.is_empty()).then(|| to_rotate(&secrets));
                warning.into_iter().chain(secrets).collect()
            }
            // The response to a removal has the same fields.
            Then::Revoked => match decode::<RevokeDeviceResponse>(answer)?.secrets_to_rotate {
                secrets if secrets.is_empty() => return back(&action.back(given)),
                secrets => vec![to_rotate(&secrets)],
            },
            Then::Replaced => match replaced(decode(answer)?) {
                sections if sections.is_empty() => return back(&action.back(given)),
                sections => sections,
            },
            Then::Token => {
                let made: CreateTokenResponse = decode(answer)?;
                let ends = vec![
                    text("Shown once. Expires"),
                    time(made.token.unwrap_or_default().expires_at_ms),
                ];
                vec![Section::new("Token", Body::Secret(made.secret, None)).aside(ends)]
            }
            Then::Receiver => match receiver(decode(answer)?) {
                sections if sections.is_empty() => return back(&action.back(given)),
                sections => sections,
            },
            Then::Tested => vec![tested(&decode(answer)?, given.get("name"))],
            Then::Stopped => {
                // Any removal or revocation response can be decoded as this type, because they all have the same
                // fields.
                let done: RemoveOperatorResponse = decode(answer)?;
                if done.stopped.is_empty() {
                    return back(&action.back(given));
                }
                vec![stopped(&done)]
            }
            Then::Results => {
                let done: BulkResponse = decode(answer)?;
                match done.results.as_slice() {
                    [one] if one.outcome == "changed" => return back(&format!("{}/{}", action.back, one.id)),
                    _ => vec![outcomes(action, &done)],
                }
            }
        };
        Ok(Outcome::Page(
            Page::new(action.area(), action.label, Vec::new(), sections).still(),
        ))
    }
}

fn receiver(change: ReceiverChange) -> Vec<Section> {
    let mut sections = Vec::from_iter(attention(change.notes.iter().map(|it| problem("warn", it, ""))));
    if !change.secret.is_empty() {
        let about = text("Shown once. The receiver verifies signatures with it; chat services need none.");
        sections.push(Section::new("Signing secret", Body::Secret(change.secret, None)).aside(vec![about]));
    }
    if !sections.is_empty() {
        let next = match change.receiver {
            Some(it) => vec![
                text("Send a test message from the page of"),
                item("notifications", &it.name, &it.name),
            ],
            None => vec![
                text("The receiver is removed."),
                link("notifications", "Back to Notifications"),
            ],
        };
        sections.push(Section::note("Next", "busy", next));
    }
    sections
}

fn tested(it: &TestReceiverResponse, name: &str) -> Section {
    let (tone, outcome) = if it.delivered {
        ("good", "delivered")
    } else {
        ("bad", "not delivered")
    };
    let facts = vec![
        ("Receiver", vec![item("notifications", name, name)]),
        ("Outcome", vec![Span::State(tone, outcome.to_owned())]),
        (
            "HTTP status",
            vec![text(it.status.to_string()).when(it.status != 0)],
        ),
        (
            if it.status == 0 { "Cause" } else { "Answer" },
            vec![mono(&it.answer)],
        ),
        ("Took", vec![text(duration(it.took_ms))]),
        ("Message id", vec![mono(&it.message_id)]),
    ];
    Section::facts("Result", facts)
}

fn stopped(answer: &RemoveOperatorResponse) -> Section {
    let row = |one: &StoppedRecord| {
        let kind = text(spaced(&one.kind));
        row![one.id; [kind], [mono(&one.id)], [text(&one.detail)], [state(&one.outcome)]]
    };
    let rows = answer.stopped.iter().map(row).collect();
    let total = count(answer.stopped_count().into(), "record");
    Section::table("Stopped", &["Kind", "Id", "Detail~", "Outcome"], rows)
        .aside(vec![text(total), link("security", "Back to Security")])
}

fn replaced(done: ReplaceDeviceResponse) -> Vec<Section> {
    let warnings = done.warnings.iter().map(|warning| problem("warn", warning, ""));
    let mut sections = Vec::from_iter(attention(warnings));
    if !done.secrets_to_rotate.is_empty() {
        sections.push(to_rotate(&done.secrets_to_rotate));
    }
    sections
}

fn to_rotate(secrets: &[String]) -> Section {
    let mut line = vec![text("A revoked machine may still know the values of")];
    line.extend(secrets.iter().map(|name| item("secrets", name, name)));
    Section::note("Secrets to rotate", "warn", line).command("palyra secret set NAME --version N")
}

fn unenforced(replicas: usize, key: &str) -> Section {
    let replicas = count(replicas as u64, "replica");
    let line = vec![
        text(format!("{replicas} may still serve the devices of")),
        item("keys", key, key),
        text("The cluster continues. This command waits until every replica rejects them."),
    ];
    Section::note("Not enforced yet", "warn", line).command(&format!(
        "palyra pairing key revoke {} --devices --yes",
        quoted(key)
    ))
}

fn key(made: CreateKeyResponse) -> Vec<Section> {
    let key = made.key.unwrap_or_default();
    let ends = vec![text("Shown once. Expires"), time(key.expires_at_ms)];
    let next = vec![
        text("Save the text in a file, and run this on each machine. The machines then appear under"),
        link(format!("keys/{}", key.name), &key.name),
    ];
    let mut sections = vec![
        Section::new("Enrolment key", Body::Secret(made.text, None)).aside(ends),
        Section::note("Next", "busy", next).command("palyra node start --ticket-file FILE"),
    ];
    if !made.install.is_empty() {
        let how = vec![text(
            "On a machine without the agent, paste this line instead. It contains the key",
        )];
        sections.push(Section::new("Install", Body::Secret(made.install, None)).aside(how));
    }
    if !made.install_warning.is_empty() {
        sections.push(Section::note(
            "Downloads",
            "warn",
            vec![text(made.install_warning)],
        ));
    }
    sections
}

fn pin(visit: &Visit<'_>, minted: MintPinResponse) -> Vec<Section> {
    let code = minted.code.unwrap_or_default();
    let command = format!(
        "palyra node run --enrol {} --code {} --pin {}",
        quoted(&visit.enrol_addr),
        code.number,
        quoted(&minted.pin)
    );
    pairing(
        Section::new("PIN", Body::Secret(minted.pin, None)),
        &code,
        &command,
    )
}

fn pairing(secret: Section, code: &CodeInfo, command: &str) -> Vec<Section> {
    let next = vec![
        text("Run this on the machine. It then shows check digits, and waits under"),
        link("approvals", "Approvals"),
    ];
    vec![
        secret.aside(vec![
            text("Shown once. Expires"),
            Span::Countdown(code.expires_at_ms),
        ]),
        Section::note("Next", "busy", next).command(command),
    ]
}

/// Builds a table of a bulk action's targets and their outcomes (predicted outcomes in a dry run).
pub(super) fn outcomes(action: &Action, answer: &BulkResponse) -> Section {
    let word = |outcome: &str| {
        if answer.dry_run && outcome == "changed" {
            "will change"
        } else {
            outcome
        }
        .to_owned()
    };
    let row = |one: &BulkResult| {
        let why = quiet(one.error.as_ref().map_or("", |error| &error.message));
        let leases =
            quiet(format!("ends {}", count(one.leases_ended.into(), "lease"))).when(one.leases_ended > 0);
        let outcome = Span::State(tone(&one.outcome), word(&one.outcome));
        let name = item(action.back, &one.id, &one.name);
        row![one.id; [name], [mono(short(&one.id))], [state(&one.state)], [outcome, why, leases]]
    };
    let sums: Vec<String> = answer
        .outcomes
        .iter()
        .filter(|(_, sum)| **sum > 0)
        .map(|(outcome, sum)| format!("{} {}", grouped(*sum), word(outcome)))
        .collect();
    let title = if answer.dry_run { "Preview" } else { "Result" };
    Section::table(
        title,
        &["Name", "Id~", "Before", "Outcome"],
        answer.results.iter().map(row).collect(),
    )
    .aside(vec![text(sums.join(" · "))])
}
