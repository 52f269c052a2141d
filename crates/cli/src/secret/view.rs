//! Secrets and their versions as they are printed.

use palyra_client::wall_ms;
use palyra_proto::vault::v1 as wire;
use serde::Serialize;

use crate::failure::Result;
use crate::output::table::{Column, column, text, wide};
use crate::output::time::Moment;
use crate::output::{Out, Record, Source};

#[derive(Serialize)]
pub(super) struct SecretView {
    name: String,
    #[serde(flatten)]
    current: VersionView,
    last_used_at: Moment,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    versions: Vec<VersionView>,
}

#[derive(Serialize)]
struct VersionView {
    version: u64,
    status: String,
    hosts: Vec<String>,
    header: String,
    tools: Vec<String>,
    plain: bool,
    set_at: Moment,
    set_by: String,
    destroyed_at: Moment,
}

impl From<wire::SecretInfo> for SecretView {
    fn from(info: wire::SecretInfo) -> SecretView {
        SecretView {
            name: info.name,
            current: info.current.unwrap_or_default().into(),
            last_used_at: Moment(info.last_used_at_ms),
            versions: Vec::new(),
        }
    }
}

impl From<wire::SecretVersion> for VersionView {
    fn from(info: wire::SecretVersion) -> VersionView {
        VersionView {
            version: info.version,
            status: info.status,
            hosts: info.hosts,
            header: info.header,
            tools: info.tools,
            plain: info.plain,
            set_at: Moment(info.set_at_ms),
            set_by: info.set_by,
            destroyed_at: Moment(info.destroyed_at_ms),
        }
    }
}

pub(super) fn describe(out: Out, answer: wire::GetSecretResponse) -> Result {
    let view = SecretView {
        versions: answer.versions.into_iter().map(Into::into).collect(),
        ..answer.secret.unwrap_or_default().into()
    };
    let current = &view.current;
    let schemes = if current.plain { "https, http" } else { "https" };
    let facts = [
        ("secret", view.name.clone()),
        ("version", format!("{}, {}", current.version, current.status)),
        ("hosts", current.hosts.join(", ")),
        ("over", schemes.to_owned()),
        ("header", current.header.clone()),
        ("tools", current.tools.join(", ")),
        ("last used", view.last_used_at.told(wall_ms())),
    ];
    out.one(&view, answer.read.into(), &facts)?;
    if out.format.is_table() {
        out.write("\n")?;
        out.list(&view.versions, Source::default())?;
    }
    Ok(())
}

impl Record for SecretView {
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        column("VERSION"),
        column("STATUS"),
        text("HOSTS"),
        text("TOOLS"),
        column("SET"),
        wide("BY"),
        wide("HEADER"),
        column("LAST USED"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        let mut cells = vec![self.name.clone()];
        cells.extend(self.current.cells(now_ms));
        cells.push(self.last_used_at.told(now_ms));
        cells
    }
}

impl Record for VersionView {
    const COLUMNS: &'static [Column] = &[
        column("VERSION"),
        column("STATUS"),
        text("HOSTS"),
        text("TOOLS"),
        column("SET"),
        column("BY"),
        wide("HEADER"),
    ];

    fn key(&self) -> String {
        self.version.to_string()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.key(),
            self.status.clone(),
            self.hosts.join(","),
            self.tools.join(","),
            self.set_at.told(now_ms),
            self.set_by.clone(),
            self.header.clone(),
        ]
    }
}
