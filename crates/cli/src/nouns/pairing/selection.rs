//! `palyra pairing approve` for several requests: shows them, asks once, and approves exactly those that it showed.

use palyra_client::{Client, new_ulid, wall_ms};
use palyra_proto::pairing::v1::ApproveRequest;
use serde::Serialize;

use super::view::RequestView;
use super::{Approve, List, PENDING, key, request, requests};
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::{Record, Source, confirm, note};
use crate::shared::pages::ALL;

/// A request in a dry run, with the key and the labels that its machine would get.
#[derive(Serialize)]
struct Preview(RequestView);

impl Record for Preview {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.0.device_name.clone()),
        column("CHECK").cell(|row, _| row.0.digits()),
        text("SOURCE").cell(|row, _| row.0.source.clone()),
        text("KEY").cell(|row, _| row.0.enrolment_key.clone()),
        text("LABELS").cell(|row, _| key::pairs(&row.0.labels)),
        column("ID").cell(|row, _| row.0.id.clone()),
    ];

    fn key(&self) -> String {
        self.0.key()
    }
}

/// Approves the selected requests one by one. Exits with [`PARTIAL`] if some could not be approved.
pub(super) async fn approve(global: &Global, client: &Client, approval: Approve) -> Result {
    if !approval.sas.is_empty() || approval.wait || global.request_id.is_some() {
        let message = "--sas, --wait and --request-id apply to a single request";
        return Err(Failure::usage(
            message,
            "name one request, or leave these options out",
        ));
    }
    let (selected, source) = select(client, &approval).await?;
    let out = global.out();
    if selected.is_empty() {
        note("no selected request is waiting for approval");
    }
    if approval.dry_run || selected.is_empty() {
        return out.list(&Vec::from_iter(selected.into_iter().map(Preview)), source);
    }
    if !approval.yes {
        for view in &selected {
            note(&format!(
                "{}  {}",
                view.cells(wall_ms())[..4].join("  "),
                view.terms()
            ));
        }
        let what = format!(
            "This approves {} machines without comparing their check digits",
            selected.len()
        );
        confirm(
            &what,
            &format!("palyra pairing approve {} --yes", approval.selection()),
        )?;
    }
    let (mut approved, mut failed, mut written) = (Vec::new(), None, source);
    for view in &selected {
        let request = ApproveRequest {
            request_id: new_ulid(),
            id: view.id.clone(),
            sas: String::new(),
            reason: approval.reason.clone(),
        };
        match client.approve(request).await {
            Ok(answer) => {
                written = answer.write.into();
                approved.extend(answer.request.map(RequestView::from));
            }
            Err(error) => {
                note(&format!(
                    "{} ({}) was not approved: {}",
                    view.device_name, view.id, error.message
                ));
                // Without a working cluster, each further request would only wait for its own timeout.
                let stops = error.retryable || error.unknown;
                failed = Some(Failure::from(error));
                if stops {
                    break;
                }
            }
        }
    }
    if let Some(failure) = failed.take_if(|_| approved.is_empty()) {
        return Err(failure);
    }
    out.list(&approved, written)?;
    note(&format!(
        "approved {} of {} machines",
        approved.len(),
        selected.len()
    ));
    failed.map_or(Ok(()), |_| Err(Failure::Silent(PARTIAL)))
}

/// The pending requests that the options select.
async fn select(client: &Client, approval: &Approve) -> Result<(Vec<RequestView>, Source)> {
    let pending = List {
        status: PENDING.to_owned(),
        ..List::default()
    };
    let (mut selected, source) = requests(client, &pending, ALL).await?;
    if let Some(name) = &approval.key {
        let name = key::find(client, name).await?.name;
        selected.retain(|view| view.enrolment_key == name);
    } else if !approval.all {
        let mut ids = Vec::new();
        for id in &approval.id {
            let view = request(client, id.clone()).await?;
            if view.status != PENDING {
                note(&format!("{id} is skipped: it is {}", view.status));
            }
            ids.push(view.id);
        }
        selected.retain(|view| ids.contains(&view.id));
    }
    for view in selected.extract_if(.., |view| view.replaces_device) {
        let (name, id) = (&view.device_name, &view.id);
        note(&format!(
            "{name} is skipped, because it would replace a device: palyra pairing approve {id}"
        ));
    }
    Ok((selected, source))
}

impl Approve {
    /// The selection as it is written on the command line.
    fn selection(&self) -> String {
        match &self.key {
            Some(name) => format!("--key {name}"),
            None if self.all => "--all".to_owned(),
            None => self.id.join(" "),
        }
    }
}
