//! `palyra backup`: saves the cluster's state to an encrypted file, and verifies and restores such files.

mod file;
pub(crate) mod offline;
pub(crate) mod recover;
mod restore;
pub(crate) mod schedule;
mod sources;

use std::path::PathBuf;

use clap::Subcommand;

use crate::shared::failure::Result;
use crate::shared::global::Global;

/// The subcommands of `palyra backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Write a backup of the running cluster to a file
    #[command(after_help = "Example:\n  palyra backup save monday.backup")]
    Save {
        /// The file to write, or - for standard output. An existing file is overwritten only if it is a backup
        #[arg(required_unless_present = "out")]
        file: Option<PathBuf>,
        /// The same as FILE
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        out: Option<PathBuf>,
    },
    /// Show a backup's metadata. Needs no cluster and no key
    #[command(visible_aliases = ["describe", "get"], after_help = "Example:\n  palyra backup inspect monday.backup")]
    Inspect {
        /// The backup file, or - for standard input
        file: PathBuf,
    },
    /// Check a backup's integrity. Exits with code 14 if it is damaged
    #[command(after_help = "Example:\n  palyra backup verify monday.backup --kek kek.key")]
    Verify {
        /// The backup file, or - for standard input
        file: PathBuf,
        /// Also test a restore in TMPDIR, using the key encryption key in this file. Use - for standard input
        #[arg(long, value_name = "FILE")]
        kek: Option<PathBuf>,
    },
    /// Create the data directory of a new cluster from a backup. Does not start the replica
    #[command(
        after_help = "Example:\n  palyra backup restore monday.backup --kek kek.key --dry-run\n  \
        palyra backup restore monday.backup --kek kek.key --data-dir r1 --name r1\n  \
        palyra backup restore s3://backups/palyra --log s3://backups/palyra --kek kek.key --data-dir r1"
    )]
    Restore(Box<restore::Restore>),
    /// Show the newest backup, the last test restore and the backup schedule
    #[command(visible_aliases = ["ls", "list"], after_help = "Example:\n  palyra backup status")]
    Status,
    /// Schedule automatic backups, and wait for the first one
    #[command(
        after_help = "Example:\n  palyra backup schedule --every 1h --to /var/backups/palyra\n  \
        palyra backup schedule --every 1h --to s3://backups/palyra --keep 48 --log --blobs\n  \
        palyra backup schedule --off"
    )]
    Schedule(Box<schedule::Schedule>),
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    match verb {
        Verb::Save { file, out } => file::save(global, &file.or(out).unwrap_or_default()).await,
        Verb::Inspect { file } => file::inspect(global, &file),
        Verb::Verify { file, kek } => file::verify(global, &file, kek.as_deref()).await,
        Verb::Restore(options) => restore::run(global, &options),
        Verb::Status => schedule::status(global).await,
        Verb::Schedule(options) => schedule::set(global, *options).await,
    }
}
