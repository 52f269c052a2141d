//! Corrupts stored files on a minority of replicas: flips a bit in a table, log or manifest, or truncates a file. The
//! replica must refuse to start or recover from the others. The workload's checks verify what it serves.
//!
//! Only detectable damage is made. Damage at the end of the newest log looks like a write interrupted by power loss,
//! and the lost entries might be needed for a majority. So bits flip only in the first half of logs and manifests, and
//! only tables and older logs are truncated.
//!
//! `bitflip:backup` damages a table of a running replica, and asks it for a backup. `crate::backup` has the check.
//!
//! Membership changes are blocked meanwhile, because one corrupt and one new replica would be half of four.
//!
//! Afterwards, a replica that refused to start gets its old directory back, since it wrote nothing. A replica that
//! served keeps its directory, and the damage is undone if the file still exists.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::{Evidence, Fault, Kind, Nemesis, Scene, revive};
use crate::backup;
use crate::chance::Chance;
use crate::cluster::Excuse;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "bitflip",
        argument: None,
        does: "one bit of a stored table, log or manifest of a minority flips, then a start",
        needs: &[],
        all: Some(""),
        make: |_| Ok(Box::new(Damage::Flip)),
    },
    Kind {
        name: "truncate",
        argument: None,
        does: "a stored table or older log of a minority is cut short, then a start",
        needs: &[],
        all: Some(""),
        make: |_| Ok(Box::new(Damage::Truncate)),
    },
    Kind {
        name: "bitflip:backup",
        argument: None,
        does: "a bit flips in a table of a running replica, which is then asked for a backup; that must restore",
        needs: &[],
        all: None,
        make: |_| Ok(Box::new(Damage::FlipAndSave)),
    },
];

/// Timeout for a running membership change to finish.
const TURN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    Flip,
    Truncate,
    FlipAndSave,
}

/// The kind of a database file, derived from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sort {
    Table,
    Log,
    Manifest,
}

const SORTS: &[(&str, Sort)] = &[
    ("table", Sort::Table),
    ("log", Sort::Log),
    ("manifest", Sort::Manifest),
];

impl Sort {
    fn of(name: &str) -> Option<Sort> {
        let numbered = |end: &str| {
            let number = name.strip_suffix(end);
            number
                .is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
        };
        match name {
            _ if numbered(".sst") => Some(Sort::Table),
            _ if numbered(".log") => Some(Sort::Log),
            _ if name.starts_with("MANIFEST-") => Some(Sort::Manifest),
            _ => None,
        }
    }
}

/// A file that may be damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Found {
    path: PathBuf,
    sort: Sort,
    len: u64,
    /// Whether this is the newest file of its kind in its directory.
    newest: bool,
}

/// Random parameters for corrupting a file, such as `log 512 3`: the kind of file, the position in thousandths of its
/// length, and a number that selects the file and the bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Wish {
    sort: Sort,
    place: u64,
    number: u64,
}

fn draw(chance: &mut Chance, damage: Damage) -> String {
    let sorts = match damage {
        Damage::Flip => SORTS,
        Damage::Truncate => &SORTS[..2],
        Damage::FlipAndSave => &SORTS[..1],
    };
    let (word, _) = chance.one(sorts);
    format!("{word} {} {}", chance.below(1_000), chance.below(1 << 20))
}

fn read(draw: &str) -> Result<Wish> {
    let words: Vec<&str> = draw.split(' ').collect();
    let &[sort, place, number] = words.as_slice() else {
        bail!("{draw:?} is no damage; such as: log 512 3");
    };
    let found = SORTS.iter().find(|(word, _)| *word == sort);
    let (_, sort) = found.with_context(|| format!("{sort:?} is no sort of file"))?;
    let parse = |text: &str| {
        text.parse::<u64>()
            .with_context(|| format!("{text:?} is no number"))
    };
    Ok(Wish {
        sort: *sort,
        place: parse(place)?.min(999),
        number: parse(number)?,
    })
}

/// Lists the files under `folder` that may be damaged, in an order independent of the file system.
fn files(folder: &Path) -> Result<Vec<Found>> {
    let mut all = Vec::new();
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        let mut here: BTreeMap<Sort, Vec<(PathBuf, u64)>> = BTreeMap::new();
        for entry in fs::read_dir(&folder).with_context(|| format!("cannot read {}", folder.display()))? {
            let path = entry?.path();
            let about = fs::symlink_metadata(&path)?;
            let sort = path.file_name().and_then(|name| Sort::of(name.to_str()?));
            if about.is_dir() {
                left.push(path);
            } else if let Some(sort) = sort
                && about.len() > 0
            {
                here.entry(sort).or_default().push((path, about.len()));
            }
        }
        for (sort, mut paths) in here {
            // File numbers have at least six digits, so a longer name is newer.
            paths.sort_by_key(|(path, _)| (path.as_os_str().len(), path.clone()));
            let count = paths.len();
            all.extend(paths.into_iter().enumerate().map(|(place, (path, len))| Found {
                path,
                sort,
                len,
                newest: place + 1 == count,
            }));
        }
    }
    all.sort_by(|one, two| one.path.cmp(&two.path));
    Ok(all)
}

/// Picks a file, of the requested kind if possible.
fn choose(all: Vec<Found>, wish: &Wish, cut: bool) -> Option<Found> {
    let fit = |found: &Found| !cut || found.sort == Sort::Table || (found.sort == Sort::Log && !found.newest);
    let mut all: Vec<Found> = all.into_iter().filter(fit).collect();
    if all.iter().any(|found| found.sort == wish.sort) {
        all.retain(|found| found.sort == wish.sort);
    }
    let place = usize::try_from(wish.number).unwrap_or(0) % all.len().max(1);
    all.into_iter().nth(place)
}

/// A record of the damage to a file, used to verify and undo it.
struct Done {
    path: PathBuf,
    /// Offset of the flipped byte. `before` and `after` hold the byte's values, or the lengths for a truncation.
    at: u64,
    before: u64,
    after: u64,
    cut: bool,
}

impl Done {
    fn make(found: &Found, wish: &Wish, cut: bool) -> Result<Done> {
        let mut done = Done {
            path: found.path.clone(),
            at: 0,
            before: found.len,
            after: found.len * wish.place / 1_000,
            cut,
        };
        let file = OpenOptions::new().read(true).write(true).open(&found.path)?;
        if cut {
            file.set_len(done.after)?;
        } else {
            let reach = if found.sort == Sort::Table {
                found.len
            } else {
                found.len.div_ceil(2)
            };
            done.at = reach * wish.place / 1_000;
            let mut byte = [0];
            file.read_exact_at(&mut byte, done.at)?;
            done.before = byte[0].into();
            byte[0] ^= 1 << (wish.number % 8);
            done.after = byte[0].into();
            file.write_all_at(&byte, done.at)?;
        }
        file.sync_all()?;
        ensure!(done.is_there()?, "{} is as it was", found.path.display());
        Ok(done)
    }

    /// Whether the file is there and damaged.
    fn is_there(&self) -> Result<bool> {
        let Ok(file) = File::open(&self.path) else {
            return Ok(false);
        };
        if self.cut {
            return Ok(file.metadata()?.len() == self.after);
        }
        let mut byte = [0];
        Ok(file.read_at(&mut byte, self.at)? == 1 && u64::from(byte[0]) == self.after)
    }

    /// Restores the file from `copy`, the backup of its data directory. Without a copy, restores the flipped byte.
    fn undo(&self, folder: &Path, copy: Option<&Path>) -> Result<()> {
        if !self.is_there()? {
            return Ok(());
        }
        let file = OpenOptions::new().write(true).open(&self.path)?;
        match copy {
            Some(copy) => fs::write(&self.path, fs::read(copy.join(self.path.strip_prefix(folder)?))?)?,
            None => file.write_all_at(&[u8::try_from(self.before)?], self.at)?,
        }
        Ok(file.sync_all()?)
    }

    fn tell(&self, folder: &Path) -> String {
        let path = self.path.strip_prefix(folder).unwrap_or(&self.path).display();
        match self.cut {
            true => format!("{path} was cut from {} bytes to {}", self.before, self.after),
            false => format!(
                "byte {} of {path} was {:#04x} and is {:#04x}",
                self.at, self.before, self.after
            ),
        }
    }
}

struct Hurt {
    replicas: Vec<HurtReplica>,
    /// For `bitflip:backup`: whether a damaged replica was asked for a backup, and what it did.
    backups: Option<Evidence>,
    _turn: OwnedMutexGuard<()>,
}

struct HurtReplica {
    id: u64,
    /// The copy of the data directory, if the replica was stopped when it was damaged.
    copy: Option<PathBuf>,
    done: Done,
    /// The error, if the replica refused to start with the damage.
    refused: Option<String>,
    /// The replica's accepted starts when its directory was copied.
    accepted: u32,
    _excuse: Excuse,
}

#[async_trait]
impl Nemesis for Damage {
    fn name(&self) -> &str {
        match self {
            Damage::Flip => "bitflip",
            Damage::Truncate => "truncate",
            Damage::FlipAndSave => "bitflip:backup",
        }
    }

    fn interval(&self) -> Duration {
        match self {
            Damage::FlipAndSave => Duration::from_secs(10),
            Damage::Flip | Damage::Truncate => Duration::ZERO,
        }
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::Minority]
    }

    fn draw(&self, chance: &mut Chance, _: &Scene) -> String {
        draw(chance, *self)
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let wish = read(&step.draw)?;
        let turn = timeout(TURN, Arc::clone(&run.membership).lock_owned()).await;
        let turn = turn.context("members are being changed")?;
        let (mut replicas, mut spared) = (Vec::new(), Vec::new());
        for id in targets {
            if run.cluster.kill(*id).await.is_err() {
                spared.push(format!("r{id} did not run"));
                continue;
            }
            match self.hurt(run, *id, &wish).await {
                Ok(hurt) => replicas.push(hurt),
                Err(error) => {
                    // This fault stopped the replica, so it must restart it. The replicas that were already damaged are
                    // repaired when the fault ends.
                    spared.push(format!("r{id}: {error:#}"));
                    if let Err(error) = revive::serves(run, *id).await {
                        spared.push(format!("{error:#}"));
                    }
                }
            }
        }
        ensure!(!replicas.is_empty(), "{}", spared.join("; "));
        let backups = match self {
            Damage::FlipAndSave => {
                let damaged: Vec<u64> = replicas.iter().map(|hurt| hurt.id).collect();
                Some(backup::save_despite_damage(&run.cluster, &damaged, step.number).await)
            }
            Damage::Flip | Damage::Truncate => None,
        };
        Ok(Box::new(Hurt {
            replicas,
            backups,
            _turn: turn,
        }))
    }
}

/// Starts a stopped replica, which flushes its log to tables, and then flips a bit in one of the three largest. A
/// start would read much of a small database, and refuse the damage before a backup could copy it.
async fn hurt_running(run: &Arc<Run>, id: u64, wish: &Wish) -> Result<HurtReplica> {
    run.cluster.start(id).await?;
    let mut tables = files(&run.cluster.folder(id))?;
    tables.retain(|found| found.sort == Sort::Table);
    tables.sort_by_key(|found| std::cmp::Reverse(found.len));
    tables.truncate(3);
    let found = choose(tables, wish, false).context("it has no table to damage")?;
    Ok(HurtReplica {
        id,
        _excuse: run.cluster.may_end(id)?,
        copy: None,
        done: Done::make(&found, wish, false)?,
        refused: None,
        accepted: run.cluster.accepted_starts(id),
    })
}

impl Damage {
    /// Backs up a stopped replica's data directory, damages one file, and starts the replica.
    async fn hurt(&self, run: &Arc<Run>, id: u64, wish: &Wish) -> Result<HurtReplica> {
        if *self == Damage::FlipAndSave {
            return hurt_running(run, id, wish).await;
        }
        let cut = *self == Damage::Truncate;
        let folder = run.cluster.folder(id);
        if !files(&folder)?.iter().any(|found| found.sort == Sort::Table) {
            // A new replica has all its data in the log. A restart flushes it to a table.
            run.cluster.start(id).await?;
            run.cluster.kill(id).await?;
        }
        let copy = run.cluster.disk_folder(id).with_extension("before");
        crate::net::tool(&["rm", "-rf", path(&copy)?], "").await?;
        let found = choose(files(&folder)?, wish, cut);
        let found = found.with_context(|| format!("{} has no file to damage", folder.display()))?;
        let accepted = run.cluster.accepted_starts(id);
        crate::net::tool(&["cp", "-a", path(&folder)?, path(&copy)?], "").await?;
        let excuse = run.cluster.may_end(id)?;
        let done = Done::make(&found, wish, cut)?;
        let refused = run.cluster.start(id).await.err();
        // Another fault may have started the replica first, or the replica may have aborted.
        let refused = refused.filter(|_| run.cluster.accepted_starts(id) == accepted);
        Ok(HurtReplica {
            id,
            copy: Some(copy),
            done,
            refused: refused.map(|error| format!("{error:#}")),
            accepted,
            _excuse: excuse,
        })
    }
}

fn path(path: &Path) -> Result<&str> {
    path.to_str()
        .with_context(|| format!("{} is not UTF-8", path.display()))
}

#[async_trait]
impl Fault for Hurt {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let healed = futures::future::join_all(self.replicas.iter().map(|hurt| hurt.heal(run))).await;
        let mut seen = healed.into_iter().collect::<Result<Vec<String>>>()?;
        // The damage was verified when it was made, and the replica was started afterwards.
        let happened = self.backups.as_ref().is_none_or(|backups| backups.happened);
        seen.extend(self.backups.map(|backups| backups.seen));
        Ok(Evidence::when(happened, seen.join("; ")))
    }
}

impl HurtReplica {
    async fn heal(&self, run: &Arc<Run>) -> Result<String> {
        let folder = run.cluster.folder(self.id);
        let up = run.cluster.halt(self.id).await?;
        // If the replica accepted one of the supervisor's later starts, it may have acknowledged writes.
        let is_unchanged = run.cluster.accepted_starts(self.id) == self.accepted;
        let refused = self.refused.as_ref().filter(|_| is_unchanged);
        let word = match refused {
            None if up => "it served".to_owned(),
            None => "it served until it met it".to_owned(),
            Some(said) => format!("it refused: {}", said.rsplit(" | ").next().unwrap_or_default()),
        };
        match (refused, self.copy.as_deref()) {
            (Some(_), Some(copy)) => restore(&folder, copy)?,
            (_, copy) => self.done.undo(&folder, copy)?,
        }
        revive::serves(run, self.id).await?;
        self.copy.iter().try_for_each(fs::remove_dir_all)?;
        Ok(format!("r{}: {}, {word}", self.id, self.done.tell(&folder)))
    }
}

/// Replaces the contents of `folder`, which may be a mount point, with those of `copy`.
fn restore(folder: &Path, copy: &Path) -> Result<()> {
    for path in entries(folder)?.into_iter().rev() {
        if path.symlink_metadata()?.is_dir() {
            fs::remove_dir_all(path)?;
        } else {
            fs::remove_file(path)?;
        }
    }
    copy_into(copy, folder)
}

/// Lists a directory with the config file last, so that a half-restored replica cannot be started.
fn entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<Result<Vec<PathBuf>>>()?;
    paths.sort_by_key(|path| path.ends_with("palyrad.toml"));
    Ok(paths)
}

/// Copies a directory's contents with their permissions, and syncs them.
fn copy_into(from: &Path, to: &Path) -> Result<()> {
    for path in entries(from)? {
        let target = to.join(path.file_name().unwrap_or_default());
        if path.symlink_metadata()?.is_dir() {
            fs::create_dir(&target)?;
            fs::set_permissions(&target, fs::metadata(&path)?.permissions())?;
            copy_into(&path, &target)?;
        } else if path.is_file() {
            // Copy only regular files, because a killed replica leaves its socket behind.
            fs::copy(&path, &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let db = folder.path().join("db");
        fs::create_dir(&db).unwrap();
        for (name, len) in [
            ("000004.log", 100),
            ("000009.log", 50),
            ("000007.sst", 80),
            ("MANIFEST-000005", 60),
        ] {
            fs::write(db.join(name), vec![7; len]).unwrap();
        }
        for name in ["LOG", "LOCK", "CURRENT", "x.sst.tmp", "000010.log.old"] {
            fs::write(db.join(name), b"left alone").unwrap();
        }
        fs::write(db.join("000011.log"), b"").unwrap();
        folder
    }

    #[test]
    fn generated_file_corruption_parameters_can_be_parsed() {
        let mut chance = Chance::of(9);
        for _ in 0..100 {
            read(&draw(&mut chance, Damage::Flip)).unwrap();
            assert!(read(&draw(&mut chance, Damage::Truncate)).unwrap().sort != Sort::Manifest);
        }
        for wrong in ["", "log", "table x 1", "table 1 x", "heap 1 1"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn truncation_fault_picks_only_table_files_and_older_logs() {
        let folder = folder();
        for number in 0..20 {
            for (_, sort) in SORTS {
                let wish = Wish {
                    sort: *sort,
                    place: 500,
                    number,
                };
                let names = |cut| {
                    let found = choose(files(folder.path()).unwrap(), &wish, cut).unwrap();
                    found.path.file_name().unwrap().to_str().unwrap().to_owned()
                };
                assert!(["000004.log", "000007.sst"].contains(&names(true).as_str()));
                assert!(Sort::of(&names(false)) == Some(*sort));
            }
        }
    }

    #[test]
    fn injected_file_corruption_can_be_undone() {
        for cut in [false, true] {
            let (folder, copy) = (folder(), folder());
            for (_, sort) in SORTS {
                let wish = Wish {
                    sort: *sort,
                    place: 999,
                    number: 5,
                };
                let found = choose(files(folder.path()).unwrap(), &wish, cut).unwrap();
                let done = Done::make(&found, &wish, cut).unwrap();
                if !cut && found.sort != Sort::Table {
                    assert!(done.at < found.len.div_ceil(2));
                }
                assert!(done.is_there().unwrap());
                done.undo(folder.path(), cut.then(|| copy.path())).unwrap();
                assert!(!done.is_there().unwrap());
                assert_eq!(
                    fs::read(&found.path).unwrap(),
                    vec![7; usize::try_from(found.len).unwrap()]
                );
            }
            fs::write(folder.path().join("db/new"), b"").unwrap();
            restore(folder.path(), copy.path()).unwrap();
            assert_eq!(files(folder.path()).unwrap().len(), 4);
            assert!(!folder.path().join("db/new").exists());
        }
    }
}
