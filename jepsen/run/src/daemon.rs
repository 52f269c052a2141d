//! The `palyrad` settings for a run, and probes for the settings that the binary supports.

use anyhow::{Context, Result};
use palyra_testkit::replica::merge;
use palyra_testkit::{Output, Programs};

use crate::abilities::{Abilities, Ability};
use crate::cli::Usage;
use crate::nemesis::Asked;
use crate::run::Settings;

/// Settings that keep the Raft log short, so that every run creates and sends snapshots.
const SHORT_LOG: &str = "[raft]\nsnapshot_entries = 400\nlog_entries = 200\n";

/// Builds the `palyrad.toml` settings: a short log if supported, and the workload's and nemeses' TOML.
///
/// # Errors
/// When some settings are not valid TOML.
pub fn configuration(workload: &str, asked: &[Asked], short_log: bool) -> Result<toml::Table> {
    let text = if short_log {
        SHORT_LOG
    } else {
        "[raft]\nsnapshot_entries = 400\n"
    };
    let mut table: toml::Table = text.parse().context("the harness's settings are no TOML")?;
    let more: toml::Table = workload.parse().context("the workload's settings are no TOML")?;
    merge(&mut table, &more);
    for asked in asked {
        let more = asked.nemesis.settings().parse();
        merge(&mut table, &more.context("a nemesis's settings are no TOML")?);
    }
    if !short_log && let Some(raft) = table.get_mut("raft").and_then(toml::Value::as_table_mut) {
        raft.remove("log_entries");
    }
    Ok(table)
}

/// Records the binaries' abilities. Returns whether the daemon supports a short log.
///
/// # Errors
/// [`Usage`] when the requested old binary is missing; otherwise when the daemon does not start.
pub async fn attempt(abilities: &mut Abilities, programs: &Programs, settings: &Settings) -> Result<bool> {
    match &settings.old_binary {
        Some(folder) if folder.join("palyrad").is_file() => abilities.yes(Ability::OldBinary),
        Some(folder) => {
            let why = format!("there is no palyrad in {}", folder.display());
            return Err(Usage(format!("--old-binary: {why}")).into());
        }
        None => abilities.no(
            Ability::OldBinary,
            "name the folder of an earlier release: --old-binary DIR",
        ),
    }
    // A daemon that does not support `log_entries` mentions that setting in its error message.
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("palyrad.toml");
    tokio::fs::write(&file, SHORT_LOG).await?;
    let mut command = tokio::process::Command::new(&programs.palyrad);
    let output = Output::of(command.args(["check-config", "--config"]).arg(&file)).await?;
    let short_log = !(output.out + &output.err).contains("log_entries");
    if short_log {
        abilities.yes(Ability::ShortLog);
    } else {
        abilities.no(Ability::ShortLog, "this palyrad does not know raft.log_entries");
    }
    Ok(short_log)
}
