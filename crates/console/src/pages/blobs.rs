//! The list of blobs with the cluster's quota, and the page of one blob with its references.

use palyra_proto::blob::v1::{BlobInfo, BlobReference, GetBlobInfoResponse, ListBlobsResponse};

use super::parts::{first_step, usage};
use crate::actions::table as action;
use crate::list::List;
use crate::params::Params;
use crate::view::{Line, Page, Row, Section, Span, link, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit};
use crate::words::{duration, grouped, size, visible};

static BLOBS: List = List {
    path: "blobs",
    title: "Blobs",
    call: "BlobService/ListBlobs",
    command: "palyra blob ls",
    columns: &[
        ("Digest", ""),
        ("Kept for", ""),
        ("Size~", ""),
        ("State", ""),
        ("Replicas~", ""),
        ("Expires~", ""),
    ],
    boxes: &[],
    sort: "",
    has_states: false,
    actions: &[],
};

fn start(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}

pub(super) fn blob_link(digest: &str) -> Span {
    Span::Link("mono", format!("blobs/{digest}"), visible(start(digest)))
}

fn holder(reference: &BlobReference) -> Span {
    let it = reference.holder.clone().unwrap_or_default();
    match (it.kind.as_str(), it.id.split_once('@')) {
        ("job" | "rollout" | "run", _) => link(format!("{}s/{}", it.kind, it.id), &reference.name),
        ("bundle", Some((name, version))) => link(
            Params::of("name", name).and("version", version).at("bundles"),
            &reference.name,
        ),
        _ => text(&reference.name),
    }
}

fn replicas(it: &BlobInfo) -> Line {
    let silent = quiet(format!("· no answer from {}", it.unknown_replicas.join(", ")));
    vec![
        text(it.replicas.join(", ")),
        silent.when(!it.unknown_replicas.is_empty()),
    ]
}

fn list_row(it: &BlobInfo) -> Row {
    let others = (it.references.len() as u64 + it.more_references).saturating_sub(1);
    let first = it.references.first().map_or(Span::Nothing, holder);
    row![it.digest;
        [blob_link(&it.digest)],
        [first, quiet(format!("and {} more", grouped(others))).when(others > 0)],
        [text(size(it.size))],
        [state(&it.state)],
        replicas(it),
        [time(it.expires_at_ms)],
    ]
}

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let states = ["degraded", "missing"];
    let filter = |request: Params, state: &&str| request.and(state, view.get("states") == *state);
    let request = states.iter().fold(BLOBS.plain_request(view), filter);
    let found = visit.ask::<ListBlobsResponse>(BLOBS.call, request).await;
    let quota = found.as_ref().ok().and_then(|found| found.usage).map(|it| {
        let facts = vec![
            ("Size", usage(it.bytes, it.quota_bytes, size)),
            ("References", usage(it.references, it.quota_references, grouped)),
            ("An upload lasts", vec![text(duration(it.upload_ttl_ms))]),
        ];
        Section::facts("Quota", facts).command("palyra blob quota")
    });
    let first = first_step(
        "No blobs to show",
        "A blob is a file that the cluster stores, for a bundle or a job. Only admins see the uploads of others.",
        "palyra blob put FILE",
    );
    let rows = found.map(|found| (found.blobs.iter().map(list_row).collect(), found.page));
    let mut page = BLOBS.plain_page(visit, view, &states, rows, first)?;
    page.sections.splice(..0, quota);
    Ok(page)
}

pub(super) async fn one(visit: &Visit<'_>, digest: &str) -> Result<Page> {
    let found: GetBlobInfoResponse = visit
        .ask("BlobService/GetBlobInfo", Params::of("digest", digest))
        .await?;
    let it = found.blob.unwrap_or_default();
    let facts = vec![
        ("SHA-256", vec![mono(&it.digest)]),
        ("Size", vec![text(size(it.size))]),
        ("Replicas", replicas(&it)),
        ("Expires", vec![time(it.expires_at_ms)]),
    ];
    let rows = it.references.iter().enumerate().map(|(at, one)| {
        row![at; [holder(one)], [text(&one.owner)], [time(one.created_at_ms)], [time(one.expires_at_ms)]]
    });
    let more = quiet(format!("and {} more", grouped(it.more_references))).when(it.more_references > 0);
    let sections = vec![
        Section::facts("Blob", facts).command(&format!("palyra blob show {}", start(&it.digest))),
        Section::table(
            "References",
            &["Kept for", "Owner", "Since~", "Expires~"],
            rows.collect(),
        )
        .aside(vec![more]),
    ];
    let mut holders = it.references.iter().filter_map(|one| one.holder.as_ref());
    let is_own = holders.any(|holder| holder.kind == "upload" && holder.id == visit.operator);
    let head = vec![
        state(&it.state),
        action::REMOVE_BLOB.button(visit, &it.digest).when(is_own),
    ];
    Ok(Page::new(
        "blobs",
        &format!("Blob {}", start(&it.digest)),
        head,
        sections,
    ))
}
