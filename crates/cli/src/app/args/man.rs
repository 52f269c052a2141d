//! `palyra man`: generates the manual pages from the command tree.

use std::path::{Path, PathBuf};

use clap::CommandFactory;
use serde::Serialize;

use super::Cli;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;

#[derive(Serialize)]
struct Written {
    /// The main page, which refers to the others.
    first: PathBuf,
}

/// Writes one page for each command into `dir`.
pub(crate) fn write(global: &Global, dir: &Path) -> Result {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map_err(|error| Failure::file("write to", dir, &error))?;
    let written = Written {
        first: dir.join("palyra.1"),
    };
    let text = format!("read: man {}\n", written.first.display());
    global.out().plain(&written, &text)
}
