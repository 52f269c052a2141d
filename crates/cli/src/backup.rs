//! `palyra backup`: the cluster's whole state in one sealed file, and the way back from it.

mod file;
mod offline;
pub(crate) mod recover;
mod restore;
pub(crate) mod schedule;

use std::path::PathBuf;

use clap::Subcommand;

use crate::failure::Result;
use crate::session::Global;

/// What can be done with backups.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Writes a backup of the running cluster to a file
    #[command(after_help = "Example:\n  palyra backup save monday.backup")]
    Save {
        /// The file to make; it replaces an earlier backup and nothing else. Use - for standard output
        file: PathBuf,
    },
    /// Shows what a backup says of itself; needs no cluster and no key
    #[command(visible_aliases = ["describe", "get"], after_help = "Example:\n  palyra backup inspect monday.backup")]
    Inspect {
        /// The backup; - for standard input
        file: PathBuf,
    },
    /// Checks every byte of a backup; exits with 14 if it is damaged
    #[command(after_help = "Example:\n  palyra backup verify monday.backup --kek kek.key")]
    Verify {
        /// The backup; - for standard input
        file: PathBuf,
        /// The cluster's key, for a trial restore in TMPDIR; - for standard input
        #[arg(long, value_name = "FILE")]
        kek: Option<PathBuf>,
    },
    /// Makes a new cluster from a backup. Nothing is started
    #[command(
        after_help = "Example:\n  palyra backup restore monday.backup --kek kek.key --dry-run\n  \
        palyra backup restore monday.backup --kek kek.key --data-dir r1 --name r1"
    )]
    Restore(restore::Restore),
    /// Shows the newest backup, the last trial restore and the schedule
    #[command(visible_aliases = ["ls", "list"], after_help = "Example:\n  palyra backup status")]
    Status,
    /// Has the cluster write backups by itself, and waits for the first
    #[command(
        after_help = "Example:\n  palyra backup schedule --every 1h --to /var/backups/palyra\n  \
        palyra backup schedule --every 1h --to s3://backups/palyra --keep 48\n  palyra backup schedule --off"
    )]
    Schedule(schedule::Schedule),
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    match verb {
        Verb::Save { file } => file::save(global, &file).await,
        Verb::Inspect { file } => file::inspect(global, &file),
        Verb::Verify { file, kek } => file::verify(global, &file, kek.as_deref()).await,
        Verb::Restore(options) => restore::run(global, &options),
        Verb::Status => schedule::status(global).await,
        Verb::Schedule(options) => schedule::set(global, options).await,
    }
}
