//! `palyra backup restore`. The options and report for the new cluster are shared with `palyra cluster recover`.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_backup::offline::{MissingBlobs, Replay, Restored, Target};
use palyra_client::Class;
use palyra_client::context::{Adding, Contexts, check_name};
use palyra_pki::{Credential, layout};
use serde_json::json;

use super::file::{self, blobs_text, contents_text, place_text};
use super::offline;
use super::sources::SourceOptions;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::clock::parse_moment;
use crate::shared::output::note;
use crate::shared::output::table::facts;
use crate::shared::preflight::{refuse_context, refuse_existing};
use crate::shared::values::parse_host;

/// The number of holders of missing blobs that the report names. Its JSON form has all of them.
const HOLDERS_SHOWN: usize = 20;

/// The options of `palyra backup restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The backup file, its s3:// URL, or - for standard input. A bucket's prefix, or with --log a directory, selects
    /// the newest scheduled backup there
    file: PathBuf,
    /// The key encryption key that the cluster used when the backup was made. Use - for standard input. Repeat it
    /// for the keys of later rekeys
    #[arg(long, value_name = "FILE", required_unless_present = "kek_command")]
    kek: Vec<PathBuf>,
    /// A command line that prints that key, instead of --kek. It becomes kek.command, runs in the data directory, and
    /// the key is not written to disk
    #[arg(long, value_name = "COMMAND", conflicts_with = "kek")]
    kek_command: Option<String>,
    /// Replay the log only up to this time, and hold the cluster. Examples: 2h (two hours ago), 14:30, RFC 3339
    #[arg(long, value_name = "TIME", requires = "log")]
    until: Option<String>,
    #[command(flatten)]
    stores: SourceOptions,
    #[command(flatten)]
    new: NewCluster,
}

/// The options that describe the new cluster.
#[derive(Debug, Args)]
pub(crate) struct NewCluster {
    /// The data directory of the new cluster's first replica. It must be missing or empty
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Show what would be restored and lost, without writing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// The name of the new cluster's first replica
    #[arg(long)]
    name: Option<String>,
    /// The address for the replica to listen on
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    listen_host: Option<String>,
    /// The host that others use to reach the replica. Nodes reconnect only if it is the address of an old replica
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    advertise_host: Option<String>,
    /// The first of the replica's six consecutive ports
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// The name of the admin to create in the new cluster. Its credential is saved as a context. Default: restored
    #[arg(long, value_name = "NAME")]
    operator: Option<String>,
    /// Reject certificates that the restored state does not know, such as those renewed after the backup
    #[arg(long)]
    no_readmit: bool,
    /// Admit only the new admin, and run no schedule, job, backup or receiver, until `palyra cluster open`
    #[arg(long)]
    hold: bool,
    /// Confirm that this machine's clock is right, and set the cluster's log time back if it is ahead
    #[arg(long)]
    reset_time: bool,
    /// Make the new context the current one. Default: only if there is no current context
    #[arg(long = "use")]
    make_current: bool,
}

pub(super) fn run(global: &Global, restore: &Restore) -> Result {
    if restore.new.data_dir.is_none() && !restore.new.dry_run {
        return Err(Failure::usage(
            "no data directory was given for the new cluster",
            "add --data-dir DIR, or --dry-run",
        ));
    }
    let mut target = restore.new.target(global)?;
    let mut sources = restore.stores.sources(Some(&restore.file))?;
    if let Some(time) = &restore.until {
        let time =
            parse_moment(time).map_err(|cause| Failure::usage(cause, "correct the value of --until"))?;
        if time.0 > palyra_client::wall_ms() {
            note(
                "warning: --until is in the future, so it may leave nothing out; check its date and time zone",
            );
        }
        sources.until_ms = Some(time.0);
    }
    let piped_key = restore
        .kek
        .iter()
        .map(PathBuf::as_path)
        .find(|path| file::is_stdin(path));
    let reader = sources
        .backup
        .is_none()
        .then(|| file::open(&restore.file, piped_key))
        .transpose()?;
    let kek = match &restore.kek_command {
        None => offline::read_keks(&restore.kek)?,
        Some(line) => {
            let dir = restore.new.data_dir.as_deref().unwrap_or(Path::new("."));
            let output = offline::run_kek_command(line, dir)?;
            target.kek_command = Some(output.command);
            output.keys
        }
    };
    let restored = offline::restore(&restore.file, reader, kek, target.clone(), sources)?;
    let lost = "every later change, including revocations: repeat them".to_owned();
    report(global, &restore.new, &target, restored, lost, None)
}

impl NewCluster {
    /// Builds the settings of the new cluster. Fails early if its directory or context name is already in use.
    pub(super) fn target(&self, global: &Global) -> Result<Target> {
        let data_dir = self
            .data_dir
            .as_ref()
            .map(|dir| std::path::absolute(dir).map_err(|error| Failure::file("find", dir, &error)))
            .transpose()?;
        data_dir.as_deref().map_or(Ok(()), refuse_existing)?;
        let data_dir = data_dir.filter(|_| !self.dry_run);
        if let (Some(name), Some(_)) = (&global.context, &data_dir) {
            check_name(name)?;
            refuse_context(&Global::home()?, name)?;
        }
        Ok(Target {
            data_dir,
            name: self.name.clone(),
            listen_host: self.listen_host.clone(),
            advertise_host: self.advertise_host.clone(),
            base_port: self.base_port,
            operator: self.operator.clone(),
            no_readmit: self.no_readmit,
            hold: self.hold,
            reset_time: self.reset_time,
            kek_command: None,
        })
    }
}

/// Saves the new admin's context, and prints what was restored and the next commands. Exits with 12 if the log archive
/// is incomplete.
pub(super) fn report(
    global: &Global,
    new: &NewCluster,
    target: &Target,
    mut restored: Restored,
    lost: String,
    survey: Option<&palyra_backup::offline::Survey>,
) -> Result {
    let credential = zeroize::Zeroizing::new(std::mem::take(&mut restored.credential));
    if !restored.former_endpoints.contains(&restored.endpoint) {
        let former = restored.former_endpoints.join(", ");
        restored.notes.push(format!(
            "nodes reconnect once a replica listens at one of {former}"
        ));
    }
    let lost = restored
        .replay
        .as_ref()
        .and_then(loss_after_replay)
        .unwrap_or(lost);
    let mut lines = summary(&restored, lost);
    let outcome = match &restored.replay {
        Some(replay) if replay.problem.is_some() && restored.held => Err(Failure::Silent(PARTIAL)),
        _ => Ok(()),
    };
    let mut item = json!(restored);
    item["dry_run"] = target.data_dir.is_none().into();
    item["survey"] = json!(survey);
    let Some(dir) = &target.data_dir else {
        let text = format!("{}\nThis was a dry run: nothing was written.\n", facts(&lines));
        return global.out().plain(&item, &text).and(outcome);
    };
    let (context, current) =
        add_context(global, &restored, &credential, new.make_current).map_err(|failure| {
            let message = format!(
                "{} is ready, but its admin's context could not be saved: {}",
                dir.display(),
                failure.words()
            );
            let next = "start the replica, and use an earlier context or palyrad admin-recover";
            Failure::local(Class::Precondition, message, next)
        })?;
    let config = dir.join(layout::CONFIG).display().to_string();
    let (operator, was) = (&restored.operator, &restored.former_cluster_id);
    let cleanup = format!(
        "an unused admin blocks root CA rotations; once your own admin works again: palyra operator remove {operator}"
    );
    let (effect, option) = match current == context {
        true => (String::new(), String::new()),
        false => (
            format!(
                ": select the new cluster with --context {context}, or with palyra context use {context}"
            ),
            format!(" --context {context}"),
        ),
    };
    lines.extend([
        ("cluster", format!("{}, was {was}", restored.cluster_id)),
        ("context", format!("{context}, as the new admin {operator}")),
        ("current", format!("{current}{effect}")),
        ("note", cleanup + &option),
    ]);
    let next = next_commands(&restored, &config, &option);
    (item["context"], item["config"], item["current_context"]) =
        (context.into(), config.into(), current.into());
    global
        .out()
        .plain(&item, &format!("{}\n{next}", facts(&lines)))
        .and(outcome)
}

/// The loss, if the replay says more about it than the backup or the data directories do.
fn loss_after_replay(replay: &Replay) -> Option<String> {
    let loss = "changes that were not archived yet, but no confirmed ending of access, unless the last \
                segments were deleted";
    replay.is_complete().then(|| loss.to_owned())
}

fn replay_text(replay: &Replay) -> String {
    let done = format!("{} log entries from {}", replay.entries, replay.source);
    match &replay.problem {
        Some(problem) => format!("{done}\nINCOMPLETE: {problem}"),
        None if replay.entries == 0 => done,
        None => format!("{done}; the state hashes match"),
    }
}

/// The commands that start the new cluster. `option` selects its context.
fn next_commands(restored: &Restored, config: &str, option: &str) -> String {
    let start = palyra_host::unit::start_command(Path::new(config))
        .unwrap_or(format!("palyrad run --config {config}"));
    let mut next = format!("Next:\n  {start}\n  palyra cluster join-token --name NAME{option}\n");
    if let Some(export) = restored
        .replay
        .as_ref()
        .and_then(|replay| replay.audit_export.as_ref())
    {
        let export = export.display();
        next += &format!("  palyra cluster open --audit-export {export} --dry-run{option}\n");
    } else if restored.held {
        next += &format!("  palyra cluster open --audit-export DIR{option}\n");
    }
    next
}

/// The lines that a dry run prints too.
fn summary(restored: &Restored, lost: String) -> Vec<(&'static str, String)> {
    let mut lines = vec![
        ("state of", place_text(restored.last_index, restored.last_at_ms)),
        ("restored", contents_text(restored.contents)),
        ("replayed", restored.replay.iter().map(replay_text).collect()),
        (
            "blobs",
            match restored.restored_blobs {
                0 => String::new(),
                count => format!("{count} restored"),
            },
        ),
        ("lost", lost),
        ("missing", missing_text(restored)),
        (
            "ended",
            format!(
                "records that may have been used or run since then: {}",
                ended_text(restored)
            ),
        ),
        (
            "replica",
            format!("{} at {}", restored.replica, restored.endpoint),
        ),
    ];
    if restored.held {
        let hold = format!(
            "only {} is admitted, and nothing runs, until: palyra cluster open",
            restored.operator
        );
        lines.push(("held", hold));
    }
    lines.extend(restored.notes.iter().map(|note| ("note", note.clone())));
    lines
}

/// Lists the holders whose blobs have no bytes in the new cluster, and the next step. Empty if there are none.
fn missing_text(restored: &Restored) -> String {
    let all = &restored.missing_blobs;
    if all.is_empty() {
        return String::new();
    }
    let line = |it: &MissingBlobs| {
        let bytes = it.blobs.iter().map(|blob| blob.size).sum();
        format!("{}: {}", it.holder, blobs_text(it.blobs.len() as u64, bytes))
    };
    let mut lines: Vec<String> = all.iter().take(HOLDERS_SHOWN).map(line).collect();
    if all.len() > HOLDERS_SHOWN {
        lines.push(format!(
            "and the blobs of {} more holders",
            all.len() - HOLDERS_SHOWN
        ));
    }
    lines.push(
        "copy an old replica's blob directory to DATA_DIR/blobs, or upload the files again: palyra blob ls --missing"
            .to_owned(),
    );
    lines.join("\n")
}

fn ended_text(restored: &Restored) -> String {
    let counts = restored
        .ended
        .iter()
        .map(|(kind, count)| format!("{} {count}", kind.replace('_', " ")));
    counts.collect::<Vec<_>>().join(", ")
}

/// Saves the new admin's context, and returns its name and the current context's name. By default the current context
/// does not change, because the restore may be only a test.
fn add_context(
    global: &Global,
    restored: &Restored,
    credential: &str,
    make_current: bool,
) -> Result<(String, String)> {
    let usual = || {
        format!(
            "palyra-{}",
            crate::shared::output::table::short_id(&restored.cluster_id).to_ascii_lowercase()
        )
    };
    let name = global.context.clone().unwrap_or_else(usual);
    let credential =
        Credential::from_json(credential).map_err(|error| Failure::local(Class::Internal, error, ""))?;
    let home = Global::home()?;
    let context = Contexts::add(
        &home,
        &name,
        &credential,
        Adding {
            endpoints: None,
            replace: false,
            make_current,
        },
    )?;
    context.note_restored_as(&home, &restored.cluster_id)?;
    Ok((name, Contexts::load(&home)?.current.unwrap_or_default()))
}
