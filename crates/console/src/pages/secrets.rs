//! The secrets page with the state of the vault, and the page of one secret with its versions and holders.
//!
//! The console never shows or accepts a secret's value, or the key that encrypts the values.

use palyra_proto::vault::v1::{
    GetSecretResponse, GetVaultResponse, ListSecretsResponse, SecretHolder, SecretHolders, SecretVersion,
    VersionHolders,
};

use super::parts::tags;
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Page, Row, Section, Span, actor, item, mono, quiet, row, state, strong, text, time};
use crate::visit::{Result, Visit};
use crate::words::{count, quoted};

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let found: ListSecretsResponse = visit.get("SecretService/ListSecrets").await?;
    let rows = found.secrets.into_iter().map(|secret| {
        let current = secret.current.unwrap_or_default();
        row![secret.name;
            [item("secrets", &secret.name, &secret.name), quiet(format!("version {}", current.version))],
            [state(&current.status)],
            [text(current.hosts.join(", ")), service(&current)],
            [text(current.tools.join(", "))],
            [time(current.set_at_ms)],
            [time(secret.last_used_at_ms)],
        ]
    });
    let columns = &[
        "Name",
        "State",
        "Hosts or service~",
        "Tools~",
        "Set~",
        "Last used~",
    ];
    let secrets = Section::table("Secrets", columns, rows.collect())
        .command("palyra secret ls")
        .or_first_step(
            "There are no secrets yet. The egress proxy adds a secret to a tool's requests, so the tool never sees it.",
            "palyra secret set --help",
        );
    Ok(Page::new(
        "secrets",
        "Secrets",
        Vec::new(),
        vec![secrets, vault(visit).await?],
    ))
}

/// The credential, the bundle and the machines of a service's secret.
fn service(version: &SecretVersion) -> Span {
    version.service.as_ref().map_or(Span::Nothing, |it| {
        let labels = Vec::from_iter(it.labels.iter().map(|(name, value)| format!("{name}={value}")));
        text(format!(
            "{} of {} on {}",
            it.credential,
            it.bundle,
            labels.join(",")
        ))
    })
}

async fn vault(visit: &Visit<'_>) -> Result<Section> {
    let it: GetVaultResponse = visit.get("VaultService/GetVault").await?;
    let is_distributing = it.phase == "distribute";
    let rotation = match it.phase.as_str() {
        "idle" => "none in progress".to_owned(),
        "distribute" => "the replicas receive the new key".to_owned(),
        _ => count(it.to_reseal, "value") + " left to encrypt with the new key",
    };
    let holders = |has_key: bool| {
        let chosen = it
            .replicas
            .iter()
            .filter(|one| (one.status != "missing") == has_key);
        vec![text(
            Vec::from_iter(chosen.map(|one| one.name.as_str())).join(", "),
        )]
    };
    let exported = match it.exported {
        true => vec![text("yes")],
        false => vec![
            Span::State("warn", "no".to_owned()),
            quiet("· a restore needs a copy:"),
            mono("palyra vault kek export --out kek.key"),
        ],
    };
    let unreadable = Span::State("bad", count(it.unreadable, "value"));
    let facts = vec![
        ("Key", vec![mono(&it.kek_id)]),
        ("Next key", vec![mono(&it.next_kek_id)]),
        ("Exported", exported),
        ("Rotation", vec![text(rotation)]),
        ("Last rotated", vec![time(it.rekeyed_at_ms)]),
        ("Newest key is on", holders(true)),
        ("Not yet on", holders(false)),
        ("Cannot be decrypted", vec![unreadable.when(it.unreadable > 0)]),
    ];
    let buttons = vec![
        action::BEGIN_REKEY.button(visit, "").when(it.phase == "idle"),
        action::ABORT_REKEY.button(visit, "").when(is_distributing),
        action::ADVANCE_REKEY.button(visit, "").when(is_distributing),
    ];
    Ok(Section::facts("Vault", facts)
        .aside(buttons)
        .command("palyra vault status"))
}

pub(super) async fn one(visit: &Visit<'_>, name: &str) -> Result<Page> {
    let found: GetSecretResponse = visit
        .ask("SecretService/GetSecret", Params::of("name", name))
        .await?;
    let it = found.secret.unwrap_or_default();
    let current = it.current.unwrap_or_default();
    let facts = vec![
        ("Service", vec![service(&current)]),
        ("Hosts", tags(&current.hosts)),
        ("Tools", tags(&current.tools)),
        ("Header", vec![mono(&current.header)]),
        (
            "Sent over",
            vec![
                text(if current.plain {
                    "http and https"
                } else {
                    "https only"
                })
                .when(current.service.is_none()),
            ],
        ),
        (
            "Last used",
            vec![
                time(it.last_used_at_ms),
                text("never").when(it.last_used_at_ms == 0 && current.service.is_none()),
            ],
        ),
    ];
    let row = |one: &SecretVersion| -> Row {
        let given = Params::of("name", &it.name).and("version", one.version);
        row![one.version;
            [strong(format!("Version {}", one.version))],
            [state(&one.status)],
            [text(one.hosts.join(", ")), service(one)],
            [time(one.set_at_ms), actor(&one.set_by)],
            [action::USE_SECRET.button_with(visit, &given).when(one.status == "superseded")],
        ]
    };
    let rows = found.versions.iter().map(row).collect();
    let mut sections = vec![
        Section::facts("Secret", facts).command(&format!("palyra secret describe {}", quoted(&it.name))),
        Section::table(
            "Versions",
            &["Version", "State", "Hosts or service~", "Set~", "Action"],
            rows,
        ),
    ];
    sections.extend(found.holders.as_ref().map(holders));
    Ok(Page::new(
        "secrets",
        &it.name,
        vec![action::REMOVE_SECRET.button(visit, &it.name)],
        sections,
    ))
}

/// The machines that hold a service's secret, by version.
fn holders(holders: &SecretHolders) -> Section {
    if holders.total == 0 {
        return Section::note("Holders", "idle", vec![text("No node reports this secret.")]);
    }
    let mut rows = Vec::new();
    let mut summary = vec![text(count(holders.total.into(), "node"))];
    for group in &holders.versions {
        rows.extend(group.nodes.iter().map(|holder| holder_row(group, holder)));
        let (listed, total) = (group.nodes.len(), group.total);
        if listed < total as usize {
            summary.push(quiet(format!(
                "· {}: {listed} of {total} listed",
                version_name(group)
            )));
        }
    }
    Section::table("Holders", &["Node", "Version", "Holds", "Note~"], rows).aside(summary)
}

fn version_name(group: &VersionHolders) -> String {
    match group.version {
        0 => "An earlier version".to_owned(),
        number => format!("Version {number}"),
    }
}

fn holder_row(group: &VersionHolders, holder: &SecretHolder) -> Row {
    let not_updated = text(format!("not updated: {}", holder.not_updated));
    row![format!("{}-{}-{}", holder.device_id, group.version, group.set_at_ms);
        [item("nodes", &holder.device_id, &holder.name)],
        [text(version_name(group)), state(&group.status)],
        [text(if holder.uncertain { "maybe" } else { "yes" })],
        [
            state("revoked").when(holder.revoked),
            state("offline").when(holder.offline),
            quiet("last seen").when(holder.offline),
            time(holder.last_seen_at_ms),
            not_updated.when(!holder.not_updated.is_empty())
        ],
    ]
}
