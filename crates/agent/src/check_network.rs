//! `palyra node check-network`: shows which ways lead from this machine to the cluster.

use std::path::PathBuf;

use clap::Args;
use palyra_node::survey::{Row, survey};
use palyra_output::failure::{Failure, PROBLEMS, Result};
use palyra_output::table::{self, column};
use palyra_output::{Out, note};
use serde::Serialize;

use crate::agent::DataDir;
use crate::proof::Proof;

/// The options of `palyra node check-network`.
#[derive(Debug, Args)]
pub struct CheckNetwork {
    #[command(flatten)]
    folder: DataDir,
    /// The enrolment or public addresses to check. Default: those in the ticket, or else those that the node knows
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    enrol: Vec<String>,
    /// Check the addresses in this ticket or enrolment key. It is not used up
    #[arg(long, value_name = "TEXT", conflicts_with = "ticket_file")]
    ticket: Option<String>,
    /// Read the ticket or enrolment key from this file
    #[arg(long, value_name = "FILE")]
    ticket_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct View {
    works: bool,
    items: Vec<Row>,
}

/// Prints one row for each address and way. Exits with code 14 if none works.
pub(crate) async fn run(out: Out, check: CheckNetwork) -> Result {
    let (method, file) = Proof::without_pin(check.enrol, check.ticket, check.ticket_file).method()?;
    let items = survey(&check.folder.existing().dir(), &method).await;
    let items = items.map_err(|error| file.explain(error))?;
    let cells = |row: &Row| {
        let through = table::prefixed(" through ", &row.proxy);
        vec![
            row.address.clone(),
            format!("{}{through}", row.way),
            row.result.to_owned(),
            table::or_dash(row.round_trip_ms.map(|ms| format!("{ms} ms"))),
            row.cause.clone(),
        ]
    };
    let rows: Vec<_> = items.iter().map(cells).collect();
    let columns = ["ADDRESS", "WAY", "RESULT", "ROUND TRIP", "CAUSE"].map(column);
    let style = table::Style {
        color: false,
        ..out.style
    };
    let works = items.iter().any(|row| row.result == "ok");
    let has_proxy = items.iter().any(|row| !row.proxy.is_empty());
    out.plain(&View { works, items }, &table::draw(&columns, &rows, style, true))?;
    if works {
        return Ok(());
    }
    note(if has_proxy {
        "no way leads to the cluster; check the proxy's URL, and use the public address with its port (HOST:443)"
    } else {
        "no way leads to the cluster; behind a proxy, set HTTPS_PROXY and use the cluster's public address"
    });
    Err(Failure::Silent(PROBLEMS))
}
