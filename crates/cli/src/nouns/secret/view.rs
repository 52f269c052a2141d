//! Formats secrets, their versions and their holders as table rows, labelled lines and JSON.

use palyra_client::wall_ms;
use palyra_proto::vault::v1 as wire;
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, Source, note, view};

view! {
    #[derive(Serialize)]
    pub(super) struct SecretView from info: wire::SecretInfo {
        name: String,
        #[serde(flatten)]
        current: VersionView = info.current.unwrap_or_default().into(),
        last_used_at: Moment = Moment(info.last_used_at_ms),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        versions: Vec<VersionView> = Vec::new(),
        #[serde(skip_serializing_if = "Option::is_none", serialize_with = "palyra_output::wire::nested")]
        holders: Option<wire::SecretHolders> = None,
    }
}

view! {
    #[derive(Serialize)]
    struct VersionView from info: wire::SecretVersion {
        version: u64,
        status: String,
        hosts: Vec<String>,
        header: String,
        tools: Vec<String>,
        plain: bool,
        #[serde(skip_serializing_if = "Option::is_none", serialize_with = "palyra_output::wire::nested")]
        service: Option<wire::ServiceScope>,
        set_at: Moment = Moment(info.set_at_ms),
        set_by: String,
        destroyed_at: Moment = Moment(info.destroyed_at_ms),
    }
}

impl VersionView {
    /// The service and the machines of a secret that is not for tools.
    fn service(&self) -> String {
        let describe = |it: &wire::ServiceScope| {
            let labels = Vec::from_iter(it.labels.iter().map(|(name, value)| format!("{name}={value}")));
            let team = Vec::from_iter(Some(it.team.clone()).filter(|it| !it.is_empty()));
            let nodes = crate::shared::teams::within(labels.join(","), &team);
            format!("{} of {} on {nodes}", it.credential, it.bundle)
        };
        self.service.iter().map(describe).collect()
    }
}

pub(super) fn describe(out: Out, answer: wire::GetSecretResponse) -> Result {
    let view = SecretView {
        versions: answer.versions.into_iter().map(Into::into).collect(),
        holders: answer.holders,
        ..answer.secret.unwrap_or_default().into()
    };
    let current = &view.current;
    let schemes = if current.plain { "https, http" } else { "https" };
    let facts = [
        ("secret", view.name.clone()),
        ("version", format!("{}, {}", current.version, current.status)),
        ("hosts", current.hosts.join(", ")),
        ("service", current.service()),
        (
            "over",
            if current.service.is_some() { "" } else { schemes }.to_owned(),
        ),
        ("header", current.header.clone()),
        ("tools", current.tools.join(", ")),
        ("last used", view.last_used_at.to_text(wall_ms())),
        ("held by", view.holders.as_ref().map(held_by).unwrap_or_default()),
    ];
    out.one(&view, answer.read.into(), &facts)?;
    if out.format.is_table() {
        out.write("\n")?;
        out.list(&view.versions, Source::default())?;
        if let Some(holders) = view.holders.filter(|holders| holders.total > 0) {
            list_holders(out, holders)?;
        }
    }
    Ok(())
}

fn held_by(holders: &wire::SecretHolders) -> String {
    match holders.total {
        1 => "1 node".to_owned(),
        total => format!("{total} nodes"),
    }
}

fn list_holders(out: Out, holders: wire::SecretHolders) -> Result {
    let mut rows = Vec::new();
    let mut omissions = Vec::new();
    for group in holders.versions {
        let version = match group.version {
            0 => "?".to_owned(),
            number => number.to_string(),
        };
        let (listed, total) = (group.nodes.len(), group.total);
        if listed < total as usize {
            omissions.push(format!(
                "{listed} of the {total} nodes with version {version} are listed"
            ));
        }
        rows.extend(group.nodes.into_iter().map(|holder| HolderRow {
            version: version.clone(),
            status: group.status.clone(),
            set_at: Moment(group.set_at_ms),
            holder,
        }));
    }
    out.write("\n")?;
    out.list(&rows, Source::default())?;
    omissions.iter().for_each(|text| note(text));
    Ok(())
}

/// A row in the table of holders. JSON has the wire message instead.
#[derive(Serialize)]
struct HolderRow {
    version: String,
    status: String,
    set_at: Moment,
    #[serde(skip)]
    holder: wire::SecretHolder,
}

impl HolderRow {
    fn remarks(&self, now: u64) -> String {
        let holder = &self.holder;
        let mut remarks = Vec::new();
        if holder.revoked {
            remarks.push("revoked".to_owned());
        }
        if holder.offline {
            remarks.push(format!(
                "offline, last seen {}",
                Moment(holder.last_seen_at_ms).to_text(now)
            ));
        }
        if !holder.not_updated.is_empty() {
            remarks.push(format!("not updated: {}", holder.not_updated));
        }
        remarks.join("; ")
    }
}

impl Record for HolderRow {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NODE").cell(|row, _| row.key()),
        column("HOLDS").cell(|row, _| if row.holder.uncertain { "maybe" } else { "yes" }.to_owned()),
        column("VERSION").cell(|row, _| row.version.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("SET").cell(|row, now| row.set_at.to_text(now)),
        wide("BUNDLE").cell(|row, _| row.holder.bundle.clone()),
        text("NOTE").if_filled().cell(|row, now| row.remarks(now)),
    ];

    fn key(&self) -> String {
        self.holder.name.clone()
    }
}

impl Record for SecretView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("VERSION").cell(|row, _| row.current.key()),
        column("STATUS").cell(|row, _| row.current.status.clone()),
        text("HOSTS").cell(|row, _| row.current.hosts.join(",")),
        text("TOOLS").cell(|row, _| row.current.tools.join(",")),
        text("SERVICE").if_filled().cell(|row, _| row.current.service()),
        column("SET").cell(|row, now| row.current.set_at.to_text(now)),
        wide("BY").cell(|row, _| row.current.set_by.clone()),
        wide("HEADER").cell(|row, _| row.current.header.clone()),
        column("LAST USED").cell(|row, now| row.last_used_at.to_text(now)),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl Record for VersionView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("VERSION").cell(|row, _| row.key()),
        column("STATUS").cell(|row, _| row.status.clone()),
        text("HOSTS").cell(|row, _| row.hosts.join(",")),
        text("TOOLS").cell(|row, _| row.tools.join(",")),
        text("SERVICE").if_filled().cell(|row, _| row.service()),
        column("SET").cell(|row, now| row.set_at.to_text(now)),
        column("BY").cell(|row, _| row.set_by.clone()),
        wide("HEADER").cell(|row, _| row.header.clone()),
    ];

    fn key(&self) -> String {
        self.version.to_string()
    }
}
