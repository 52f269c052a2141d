//! `palyra inventory describe`: lists all packages of one machine.

use clap::Args;
use palyra_client::Client;
use palyra_proto::inventory::v1::Package;

use super::{get, known, note_if_away, past_time, print_rows};
use crate::shared::failure::Result;
use crate::shared::output::table::{Column, column, text};
use crate::shared::output::{Format, Out};

const COLUMNS: [Column; 5] = [
    column("PACKAGE"),
    column("VERSION"),
    column("ARCH"),
    column("SOURCE"),
    text("NOTE"),
];

/// The options of `palyra inventory describe`.
#[derive(Debug, Args)]
pub(crate) struct Describe {
    /// The node's name, id, or id prefix
    node: String,
    /// Answer for this time, and not for now. Examples: 30d (30 days ago), yesterday, 2026-11-01
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

pub(super) async fn run(client: &Client, out: Out, describe: Describe) -> Result {
    let found = get(client, &describe.node, past_time("--at", describe.at.as_deref())?).await?;
    let machine = known(found.machine)?;
    note_if_away(&machine);
    if !out.format.is_table() && out.format != Format::Csv {
        return out.message(&machine, found.read.into(), &[]);
    }
    let row = |package: Package| {
        vec![
            package.name,
            package.version,
            package.arch,
            package.source,
            package.state,
        ]
    };
    print_rows(out, &COLUMNS, machine.packages.into_iter().map(row).collect())
}
