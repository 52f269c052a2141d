//! [`Ledger`]: an on-disk log of started jobs and of results that the control plane has not accepted yet.
//!
//! Each line is `<16 hex digits of SHA-256> <JSON>`. Lines torn by a power loss since the last sync are skipped. Damage
//! to synced lines is an error, because a lost start record could run a `once` job twice. The two cases can be
//! distinguished: writes wait for syncs, so if a line follows a synced line, all earlier lines were on disk.
//!
//! If a synced line does not fit on the disk, the whole ledger is rewritten through the [`Reserve`] in its directory.
//! The agent's process fills that reserve, so a simulated node has none.
//!
//! Invariants: a `once` start is on disk before [`Ledger::begin`] returns; a result is on disk before
//! [`Ledger::finish`] returns, and is kept until [`Ledger::forget`]; a `once` job interrupted by a crash is reported as
//! failed, unless it was to reboot the machine or the root runner has it, and is never rerun; entries and bytes are
//! bounded; after a failed write, all writes fail until a restart, unless the cause was a full disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use palyra_capability::{Capability, Effect, StoredResult};
use palyra_host::error::{Error, Kind, Result};
use palyra_host::files::{self, Folder};
use palyra_host::reserve::{Reserve, is_full};
use palyra_pki::sha256;
use palyra_worker::files::open_append;
use serde::{Deserialize, Serialize};

use crate::base::sys::Started;
use crate::base::task::interrupted;
use crate::jobs::reboot;

/// The maximum number of jobs in the ledger.
pub(crate) const MAX_HELD: usize = 1024;
/// New jobs are rejected once the stored results reach this many bytes.
const MAX_BYTES: usize = 32 << 20;
/// The file is compacted when it exceeds this size and most of its lines are obsolete.
const COMPACT_AT: u64 = 1 << 20;
const DIGEST: usize = 16;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Line {
    Begun {
        id: String,
        once: bool,
        /// The boot id at the start of a job that reboots the machine.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        boot: Option<String>,
        /// The capability of a job of the root runner, whose slot the next agent must keep.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        capability: String,
    },
    Process {
        id: String,
        process: Started,
    },
    Finished(StoredResult),
    Forgotten {
        id: String,
    },
}

impl Line {
    /// Whether this line is synced before the next one is written.
    fn is_synced(&self) -> bool {
        match self {
            Self::Begun { once, .. } => *once,
            Self::Finished(_) => true,
            Self::Process { .. } | Self::Forgotten { .. } => false,
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Entry {
    once: bool,
    boot: Option<String>,
    capability: String,
    attempt: u32,
    process: Option<Started>,
    result: Option<Arc<StoredResult>>,
    /// Whether the result could not be stored. A rewrite leaves it out, so that its size cannot block other jobs.
    is_result_unstored: bool,
}

impl Entry {
    fn begun(&self, id: &str) -> Line {
        Line::Begun {
            id: id.to_owned(),
            once: self.once,
            boot: self.boot.clone(),
            capability: self.capability.clone(),
        }
    }
}

/// The reason why the ledger cannot start a job.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The ledger has reached its limit of entries or bytes.
    Full,
    /// The write to disk failed.
    Io(io::Error),
    /// The job reboots the machine, but the boot id cannot be read.
    NoBootId(io::Error),
}

/// The open ledger file and its contents in memory.
pub(crate) struct Ledger {
    path: PathBuf,
    boot_id_file: PathBuf,
    file: File,
    length: u64,
    held: BTreeMap<String, Entry>,
    bytes: usize,
    broken: bool,
    /// Whether appending is unsafe until a rewrite: the file has a torn line, or its rename may not be durable.
    needs_rewrite: bool,
}

impl Ledger {
    /// Opens or creates the ledger in `dir`. Also returns the processes left by an earlier agent, which the caller must
    /// kill before starting jobs. Lines torn by a power loss are dropped; other damage is an error.
    pub(crate) fn open(dir: &Path) -> Result<(Self, Vec<Started>)> {
        Self::open_with(dir, reboot::boot_id_file())
    }

    /// Like [`Ledger::open`], with the boot id in this file.
    pub(crate) fn open_with(dir: &Path, boot_id_file: PathBuf) -> Result<(Self, Vec<Started>)> {
        let path = dir.join("ledger.log");
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(Error::io("read", &path, &error)),
        };
        let mut held = BTreeMap::new();
        let lines = parse(&bytes).map_err(|line| damaged(&path, line))?;
        let is_whole = lines.len() == bytes.split_inclusive(|byte| *byte == b'\n').count() && path.exists();
        for line in lines {
            replay(&mut held, line);
        }
        let left: Vec<Started> = held
            .values()
            .filter(|one| one.result.is_none())
            .filter_map(|one| one.process.clone())
            .collect();
        held.retain(|id, one| one.once || one.result.is_some() || palyra_runner::has_job(id));
        for (id, one) in &mut held {
            if one.result.is_none() && !palyra_runner::has_job(id) && !palyra_runner::os::is_of_job(id) {
                let of_reboot = |boot: &String| reboot::outcome(boot, &boot_id_file).into_result(id);
                let result = one.boot.as_ref().and_then(of_reboot);
                one.result = Some(Arc::new(result.unwrap_or_else(|| interrupted(id))));
            }
        }
        // Rewrite the file, which also saves the results of interrupted jobs, so their request ids survive restarts.
        let text = render(&held).map_err(|error| Error::io("write", &path, &error))?;
        let mut needs_rewrite = false;
        let text = match Reserve::of(dir).replace_sparingly(&path, &text, 0o600, Folder::Data) {
            Ok(()) => text,
            // On a full disk, the old file serves as well, but no new line may follow a torn one.
            Err(error) if (is_whole || is_full(&error)) && has_contents(&path, &bytes) => {
                needs_rewrite = !is_whole;
                bytes
            }
            Err(error) => return Err(Error::io("write", &path, &error)),
        };
        let file = open_append(&path)?;
        let bytes = held.values().map(size_of_held).sum();
        Ok((
            Self {
                path,
                boot_id_file,
                file,
                length: text.len() as u64,
                held,
                bytes,
                broken: false,
                needs_rewrite,
            },
            left,
        ))
    }

    /// Records a job's start. A `once` job needs a synced write; an idempotent job starts even if the write fails.
    /// A job that reboots the machine is `once`, and is recorded with the current boot id.
    pub(crate) fn begin(
        &mut self,
        id: &str,
        attempt: u32,
        effect: Effect,
        definition: Option<&Capability>,
    ) -> std::result::Result<(), Refused> {
        let boot = definition
            .filter(|it| it.reboots)
            .map(|_| reboot::boot_id(&self.boot_id_file));
        let boot = boot.transpose().map_err(Refused::NoBootId)?;
        // Replace an earlier attempt, whose outcome the control plane already knows.
        if let Some(before) = self.held.remove(id) {
            self.bytes -= size_of_held(&before);
        }
        if self.held.len() >= MAX_HELD || self.bytes >= MAX_BYTES {
            return Err(Refused::Full);
        }
        let of_runner = definition.filter(|it| it.user.is_some());
        let entry = Entry {
            once: effect == Effect::Once || boot.is_some(),
            boot,
            capability: of_runner.map(|it| it.name.clone()).unwrap_or_default(),
            attempt,
            ..Entry::default()
        };
        let line = entry.begun(id);
        self.held.insert(id.to_owned(), entry);
        match self.record(&line) {
            Err(error) if line.is_synced() => {
                self.held.remove(id);
                return Err(Refused::Io(error));
            }
            Err(error) => tracing::warn!(dispatch = id, %error, "starting the job without a ledger entry"),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Records a job's process, so that the next agent can kill it after a crash. Does not sync.
    pub(crate) fn process(&mut self, id: &str, process: Started) -> io::Result<()> {
        if let Some(one) = self.held.get_mut(id) {
            one.process = Some(process.clone());
        }
        self.record(&Line::Process {
            id: id.to_owned(),
            process,
        })
    }

    /// Stores a result durably. On an error the result is kept in memory only.
    pub(crate) fn finish(&mut self, result: StoredResult) -> io::Result<Arc<StoredResult>> {
        let result = Arc::new(result);
        let slot = self.held.entry(result.id.clone()).or_default();
        self.bytes -= size_of_held(slot);
        slot.attempt = result.attempt;
        slot.result = Some(Arc::clone(&result));
        slot.is_result_unstored = false;
        self.bytes += size_of_held(slot);
        let recorded = self.record(&Line::Finished((*result).clone()));
        if let Some(slot) = self.held.get_mut(&result.id) {
            slot.is_result_unstored = recorded.is_err();
        }
        recorded.map(|()| result)
    }

    /// Removes a job whose result was accepted, rejected for good, or is not needed. Does nothing if an attempt later
    /// than `attempt` has started; 0 matches any attempt.
    pub(crate) fn forget(&mut self, id: &str, attempt: u32) -> io::Result<()> {
        let later = |held: &Entry| attempt != 0 && held.attempt > attempt;
        if self.held.get(id).is_none_or(later) {
            return Ok(());
        }
        let Some(gone) = self.held.remove(id) else {
            return Ok(());
        };
        self.bytes -= size_of_held(&gone);
        // Do not sync: if this line is lost, the result is only sent again and rejected as a duplicate.
        let recorded = self.record(&Line::Forgotten { id: id.to_owned() });
        if !self.broken && self.length > COMPACT_AT && self.length > 4 * self.bytes as u64 {
            self.rewrite(Spares::Sparingly)
        } else {
            recorded
        }
    }

    /// Returns the results that are not accepted yet, ordered by job id.
    pub(crate) fn results(&self) -> Vec<Arc<StoredResult>> {
        self.held.values().filter_map(|one| one.result.clone()).collect()
    }

    /// Returns the jobs without a result, with the capability of each and whether it reboots the machine.
    pub(crate) fn unfinished(&self) -> Vec<(String, String, bool)> {
        let open = self.held.iter().filter(|(_, one)| one.result.is_none());
        open.map(|(id, one)| (id.clone(), one.capability.clone(), one.boot.is_some()))
            .collect()
    }

    /// Writes the line for a change that `held` has already.
    fn record(&mut self, line: &Line) -> io::Result<()> {
        if self.broken {
            return Err(io::Error::other(
                "an earlier write to the ledger failed; restart the agent",
            ));
        }
        let spares = match line {
            Line::Begun { once: true, .. } => Spares::All,
            _ => Spares::Sparingly,
        };
        if self.needs_rewrite {
            return self.rewrite(spares);
        }
        match self.append(line) {
            Err(error) if is_full(&error) && line.is_synced() => self.rewrite(spares),
            appended => appended,
        }
    }

    fn append(&mut self, line: &Line) -> io::Result<()> {
        let durable = line.is_synced();
        let text = encode(line)?;
        let written = self.file.write_all(text.as_bytes());
        let synced = written.and_then(|()| if durable { self.file.sync_data() } else { Ok(()) });
        if let Err(error) = synced {
            // A failed write may leave half a line, and after a failed sync the page cache may differ from the disk.
            let cut = crate::base::sys::truncate(&self.file, &self.path, self.length)
                .and_then(|()| self.file.sync_data());
            self.needs_rewrite = cut.is_err();
            self.broken = !is_full(&error);
            return Err(error);
        }
        self.length += text.len() as u64;
        Ok(())
    }

    /// Replaces the file with one that has only the jobs in `held`.
    fn rewrite(&mut self, spares: Spares) -> io::Result<()> {
        let text = render(&self.held)?;
        let reserve = Reserve::of(files::folder_of(&self.path));
        crate::base::sys::release(&mut self.file)?;
        let written = match spares {
            Spares::All => reserve.replace(&self.path, &text, 0o600, Folder::Data),
            Spares::Sparingly => reserve.replace_sparingly(&self.path, &text, 0o600, Folder::Data),
        };
        // A replacement can also fail after its rename, so the old handle must never be used again.
        self.broken = true;
        self.file = files::open_append(&self.path, Folder::Data)?;
        self.length = self.file.metadata()?.len();
        self.broken = written.as_ref().is_err_and(|error| !is_full(error));
        let may_be_renamed = self.length == text.len() as u64;
        self.needs_rewrite = written.is_err() && (self.needs_rewrite || may_be_renamed);
        written
    }
}

/// How much of the reserve a rewrite may use. Only the start of a `once` job cannot do without its write.
#[derive(Clone, Copy)]
enum Spares {
    All,
    Sparingly,
}

fn has_contents(path: &Path, bytes: &[u8]) -> bool {
    std::fs::read(path).is_ok_and(|found| found == bytes)
}

fn damaged(path: &Path, line: usize) -> Error {
    Error::new(
        Kind::Internal,
        "N0401",
        format!("the ledger {} is damaged at line {line}", path.display()),
        "check the disk; to continue without the results in it, move the file away and start again",
    )
}

fn size_of_held(held: &Entry) -> usize {
    held.result.as_ref().map_or(0, |result| {
        result.payload.len() + result.error_message.len() + result.log_tail.len() + 128
    })
}

fn encode(line: &Line) -> io::Result<String> {
    let json = serde_json::to_string(line).map_err(io::Error::other)?;
    Ok(format!("{} {json}\n", digest(json.as_bytes())))
}

fn digest(bytes: &[u8]) -> String {
    let mut text = hex::encode(sha256(bytes));
    text.truncate(DIGEST);
    text
}

fn render(held: &BTreeMap<String, Entry>) -> io::Result<Vec<u8>> {
    let mut text = String::new();
    for (id, one) in held {
        text += &encode(&one.begun(id))?;
        if let Some(process) = &one.process {
            text += &encode(&Line::Process {
                id: id.clone(),
                process: process.clone(),
            })?;
        }
        if let Some(result) = &one.result
            && !one.is_result_unstored
        {
            text += &encode(&Line::Finished((**result).clone()))?;
        }
    }
    Ok(text.into_bytes())
}

/// Returns the valid lines, or the number of the first damaged line if that line had been synced.
fn parse(bytes: &[u8]) -> std::result::Result<Vec<Line>, usize> {
    let mut lines = Vec::new();
    // The first damaged line, and whether a synced line follows it.
    let (mut torn, mut synced_since) = (None, false);
    for (at, whole) in bytes.split_inclusive(|byte| *byte == b'\n').enumerate() {
        let Some(line) = whole.strip_suffix(b"\n").and_then(decode) else {
            torn.get_or_insert(at + 1);
            continue;
        };
        if let (Some(number), true) = (torn, synced_since) {
            return Err(number);
        }
        synced_since |= torn.is_some() && line.is_synced();
        lines.push(line);
    }
    if let Some(number) = torn {
        tracing::warn!(
            line = number,
            "the end of the ledger was torn, by a power loss or a crash"
        );
    }
    Ok(lines)
}

fn decode(line: &[u8]) -> Option<Line> {
    let (sum, json) = line.split_at_checked(DIGEST)?;
    let json = json.strip_prefix(b" ")?;
    if digest(json).as_bytes() != sum {
        return None;
    }
    serde_json::from_slice(json).ok()
}

fn replay(held: &mut BTreeMap<String, Entry>, line: Line) {
    match line {
        Line::Begun {
            id,
            once,
            boot,
            capability,
        } => {
            held.insert(
                id,
                Entry {
                    once,
                    boot,
                    capability,
                    ..Entry::default()
                },
            );
        }
        Line::Process { id, process } => {
            if let Some(one) = held.get_mut(&id) {
                one.process = Some(process);
            }
        }
        Line::Finished(result) => {
            let slot = held.entry(result.id.clone()).or_default();
            slot.attempt = result.attempt;
            slot.result = Some(Arc::new(result));
        }
        Line::Forgotten { id } => {
            held.remove(&id);
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod full_disk_tests;
#[cfg(test)]
mod tests;
