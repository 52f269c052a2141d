//! `palyra node bundles`: lists the bundles on this machine. Also describes them for `status`.

use palyra_node::bundles::{self, BundleStatus};
use palyra_node::service;
use palyra_output::failure::{Failure, PROBLEMS, Result};
use palyra_output::table::{Field, column, text, wide};
use palyra_output::{Out, Record, Source, hint, note};
use serde::Serialize;

use crate::agent::DataDir;

#[derive(Debug, Clone, Serialize)]
struct BundleView {
    #[serde(flatten)]
    bundle: BundleStatus,
    /// `offered`, `trial`, `refused`, `removed`, or `unchecked` while no agent runs.
    state: &'static str,
}

impl Record for BundleView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("BUNDLE").cell(|row, _| row.bundle.name.clone()),
        column("VERSION").cell(|row, _| row.bundle.version.clone()),
        column("STATE").cell(|row, _| row.state.to_owned()),
        column("KEPT").cell(|row, _| row.bundle.previous.clone()),
        column("HIGHEST").cell(|row, _| row.bundle.highest.clone()),
        column("HEALTH").cell(|row, _| row.bundle.health.clone()),
        text("CAPABILITIES").cell(|row, _| row.bundle.capabilities.join(" ")),
        text("TOOLS").cell(|row, _| row.bundle.tools.join(" ")),
        wide("SERVICES").cell(|row, _| row.bundle.services.join(" ")),
        wide("DIRECTORY").cell(|row, _| row.bundle.dir.display().to_string()),
    ];

    fn key(&self) -> String {
        self.bundle.name.clone()
    }
}

/// Lists the installed versions in one line.
pub(crate) fn summary(all: &[BundleStatus]) -> String {
    let installed = all.iter().filter(|it| !it.version.is_empty());
    let ids: Vec<String> = installed
        .map(|it| format!("{}@{}", it.name, it.version))
        .collect();
    ids.join(" ")
}

/// Prints the bundles as the running agent has checked them, or else as they are stored. Exits with code 14 if one has
/// a problem.
pub(crate) async fn run(out: Out, folder: &DataDir) -> Result {
    let (all, usual) = match service::status(&folder.dir()).await?.agent {
        Some(agent) => (agent.bundles, "offered"),
        None => (bundles::list(&folder.dir())?, "unchecked"),
    };
    let view = |bundle: BundleStatus| BundleView {
        state: match (bundle.problem.is_empty(), bundle.version.is_empty()) {
            (false, _) => "refused",
            (true, true) => "removed",
            (true, false) if bundle.on_trial => "trial",
            (true, false) => usual,
        },
        bundle,
    };
    let rows: Vec<BundleView> = all.into_iter().map(view).collect();
    out.list(&rows, Source::default())?;
    for BundleView { bundle, .. } in &rows {
        if out.format.is_table() && !bundle.cause.is_empty() {
            note(&format!("{}: {}", bundle.name, bundle.cause));
        }
    }
    let refused: Vec<_> = rows.iter().filter(|row| !row.bundle.problem.is_empty()).collect();
    for BundleView { bundle, .. } in refused.iter().filter(|_| out.format.is_table()) {
        note(&hint::localised(&format!("{}: {}", bundle.name, bundle.problem)));
    }
    refused.is_empty().then_some(()).ok_or(Failure::Silent(PROBLEMS))
}
