//! [`Dir`]: the blob directory, and an index of it in memory.
//!
//! ```text
//! blobs/DIGEST                       the bytes
//! blobs/partial/DIGEST-SIZE-OWNER    an unfinished upload or repair
//! ```
//!
//! Each file has its checksums beside it. A file gets its final name only after it is synced and matches its digest. A
//! [`Pin`] protects a file from collection while its record may be on the way to the log.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use tokio::sync::OwnedMutexGuard;

use super::chunks::{self, Partial, sums_of};
use super::{Digest, lock};

/// How long a partial file is kept after its last write.
const PARTIAL_KEPT: Duration = Duration::from_secs(24 * 3600);
/// The limits on partial files that nobody is writing: (files, bytes). The oldest are deleted first.
const IDLE_IN_ALL: (u64, u64) = (1_024, 64 << 30);
const IDLE_PER_OWNER: (u64, u64) = (64, 16 << 30);
/// A file that someone else puts into the directory is ignored until it has not changed for this long.
const SETTLED: Duration = Duration::from_secs(2);
/// The number of recent uploaders that are remembered for each file.
const UPLOADERS: usize = 4;
/// The uploader of the partial files that the repair writes.
pub(super) const REPAIR: &str = "repair";

/// Identifies a partial file. Uploaders never share one, so nobody can spoil or complete another's upload.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) digest: Digest,
    pub(super) size: u64,
    pub(super) uploader: String,
}

impl Key {
    fn name(&self) -> String {
        let owner = hex::encode(&digest(&SHA256, self.uploader.as_bytes()).as_ref()[..16]);
        format!("{}-{}-{owner}", hex::encode(self.digest), self.size)
    }
}

struct Entry {
    size: u64,
    /// When the file was found, published or last pinned.
    used: Instant,
    /// When the file last matched its digest. On disk, this is the modification time of its checksums.
    verified: SystemTime,
    /// The last callers who sent all the bytes. They need not send them again if their commit failed.
    uploaders: Vec<String>,
}

#[derive(Default)]
struct Index {
    files: HashMap<Digest, Entry>,
    pins: HashMap<Digest, usize>,
}

/// The blob directory. It is created by the first write.
pub(super) struct Dir {
    path: PathBuf,
    /// The free space that writes must leave, in bytes.
    min_free: u64,
    /// Counts the files that did not match their digest.
    pub(super) damaged: AtomicU64,
    /// Never held during disk I/O.
    index: Mutex<Index>,
    /// Held while a final name is created, removed or listed, so that the index matches the directory.
    names: Mutex<()>,
    claims: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// Keeps a blob's file from being collected, whether or not it exists yet.
pub(super) struct Pin(Arc<Dir>, Digest);

impl Drop for Pin {
    fn drop(&mut self) {
        let mut index = lock(&self.0.index);
        if let Some(entry) = index.files.get_mut(&self.1) {
            entry.used = Instant::now();
        }
        if let Some(count) = index.pins.remove(&self.1).filter(|count| *count > 1) {
            index.pins.insert(self.1, count - 1);
        }
    }
}

/// The methods that use only memory.
impl Dir {
    pub(super) fn new(path: PathBuf, min_free: u64) -> Arc<Dir> {
        Arc::new(Dir {
            path,
            min_free,
            damaged: AtomicU64::new(0),
            index: Mutex::default(),
            names: Mutex::default(),
            claims: Mutex::default(),
        })
    }

    pub(super) fn path_of(&self, digest: &Digest) -> PathBuf {
        self.path.join(hex::encode(digest))
    }

    pub(super) fn partial_path(&self, key: &Key) -> PathBuf {
        self.partials().join(key.name())
    }

    fn partials(&self) -> PathBuf {
        self.path.join("partial")
    }

    pub(super) fn size_of(&self, digest: &Digest) -> Option<u64> {
        lock(&self.index).files.get(digest).map(|entry| entry.size)
    }

    /// Returns the number of files and their total size.
    pub(super) fn usage(&self) -> (u64, u64) {
        let index = lock(&self.index);
        let bytes = index.files.values().map(|entry| entry.size).sum();
        (index.files.len() as u64, bytes)
    }

    /// Returns the files that were last verified before `time`.
    pub(super) fn verified_before(&self, time: SystemTime) -> Vec<Digest> {
        let index = lock(&self.index);
        let due = index.files.iter().filter(|(_, entry)| entry.verified < time);
        due.map(|(digest, _)| *digest).collect()
    }

    pub(super) fn is_verified_since(&self, digest: &Digest, time: SystemTime) -> bool {
        let recent = time..=SystemTime::now();
        let index = lock(&self.index);
        (index.files.get(digest)).is_some_and(|entry| recent.contains(&entry.verified))
    }

    /// Whether the file is here, and the uploader either has sent all its bytes or need not send them.
    pub(super) fn is_complete(&self, key: &Key, may_skip: bool) -> bool {
        let index = lock(&self.index);
        let entry = index
            .files
            .get(&key.digest)
            .filter(|entry| entry.size == key.size);
        entry.is_some_and(|entry| may_skip || entry.uploaders.contains(&key.uploader))
    }

    pub(super) fn pin(self: &Arc<Self>, digest: Digest) -> Pin {
        *lock(&self.index).pins.entry(digest).or_default() += 1;
        Pin(Arc::clone(self), digest)
    }

    pub(super) fn is_pinned(&self, digest: &Digest) -> bool {
        lock(&self.index).pins.contains_key(digest)
    }

    /// Waits for the exclusive right to write a partial file.
    pub(super) async fn claim(&self, key: &Key) -> OwnedMutexGuard<()> {
        self.claim_of(key.name()).lock_owned().await
    }

    fn claim_of(&self, name: String) -> Arc<tokio::sync::Mutex<()>> {
        let mut claims = lock(&self.claims);
        claims.retain(|_, claim| claim.strong_count() > 0);
        let known = claims.entry(name).or_default();
        let claim = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&claim);
        claim
    }
}

/// The methods that block.
impl Dir {
    /// Updates the index from the directory, and returns the files that are new to it, with their sizes.
    pub(super) fn scan(&self, is_first: bool) -> io::Result<Vec<(Digest, u64)>> {
        let (_names, mut new) = (lock(&self.names), Vec::new());
        let names = list(&self.path)?;
        let found: HashSet<Digest> = names.iter().filter_map(|name| parse(name)).collect();
        for digest in found.iter().filter(|digest| self.size_of(digest).is_none()) {
            let path = self.path_of(digest);
            let is_settled = |file: &fs::Metadata| is_first || age(file).is_none_or(|age| age > SETTLED);
            let Some(file) = fs::metadata(&path)
                .ok()
                .filter(|file| file.is_file() && is_settled(file))
            else {
                continue;
            };
            let verified = fs::metadata(sums_of(&path)).and_then(|sums| sums.modified());
            let entry = Entry {
                size: file.len(),
                used: Instant::now(),
                verified: verified.unwrap_or(SystemTime::UNIX_EPOCH),
                uploaders: Vec::new(),
            };
            lock(&self.index).files.insert(*digest, entry);
            new.push((*digest, file.len()));
        }
        lock(&self.index).files.retain(|digest, _| found.contains(digest));
        let summed = names.iter().filter_map(|name| parse(name.strip_suffix(".crc")?));
        for orphan in summed.filter(|digest| !found.contains(digest)) {
            drop(fs::remove_file(sums_of(&self.path_of(&orphan))));
        }
        Ok(new)
    }

    /// Syncs a complete file and its name. A crash or a copy by hand may have left either unsynced.
    pub(super) fn confirm(&self, key: &Key) -> io::Result<()> {
        let file = File::open(self.path_of(&key.digest))?;
        if file.metadata()?.len() != key.size {
            return Err(io::ErrorKind::InvalidData.into());
        }
        file.sync_data()?;
        File::open(&self.path)?.sync_all()
    }

    fn create(&self) -> io::Result<()> {
        for path in [self.path.clone(), self.partials()] {
            if !path.is_dir() {
                crate::data_dir::files::make_private_dir(&path)
                    .map_err(|error| io::Error::other(error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Returns by how many bytes writing `bytes` more would go below the floor of free space.
    fn shortfall(&self, bytes: u64) -> u64 {
        match crate::data_dir::files::room_of(&self.path).filter(|room| room.size_bytes > 0) {
            Some(room) if room.lacks_inodes() => u64::MAX,
            Some(room) => (self.min_free.saturating_add(bytes)).saturating_sub(room.available_bytes),
            None => 0,
        }
    }

    /// Fails if writing `bytes` more would go below the floor of free space.
    pub(super) fn check_room(&self, bytes: u64) -> io::Result<()> {
        let cause = match self.shortfall(bytes) {
            0 => return Ok(()),
            u64::MAX => "its file system has too few free inodes".to_owned(),
            short => format!(
                "it needs {} MiB more free space, because it keeps {} MiB free (blobs.min_free)",
                short.div_ceil(1 << 20),
                self.min_free >> 20
            ),
        };
        Err(io::Error::new(io::ErrorKind::StorageFull, cause))
    }

    /// Opens a partial file if the rest of the blob fits on the disk. Keeps its intact chunks below `keep`.
    pub(super) fn open(&self, key: &Key, keep: u64, claim: OwnedMutexGuard<()>) -> io::Result<Partial> {
        self.create()?;
        let path = self.partial_path(key);
        let needed = (key.size).saturating_sub(fs::metadata(&path).map_or(0, |file| file.len()));
        self.trim_partials(needed)?;
        self.check_room(needed)?;
        Partial::open(path, key.size, keep, claim)
    }

    /// Gives a complete partial file its final name, and returns its digest. Deletes it instead if that is not the
    /// key's digest, or if it cannot be synced.
    pub(super) fn publish(&self, key: &Key, mut partial: Partial) -> io::Result<Digest> {
        let found = partial.finish();
        if !found.as_ref().is_ok_and(|found| *found == key.digest) {
            remove(&partial.path)?;
            return found;
        }
        let names = lock(&self.names);
        rename(&partial.path, &self.path_of(&key.digest))?;
        let mut index = lock(&self.index);
        let earlier = index.files.remove(&key.digest).map(|entry| entry.uploaders);
        let uploaders = [key.uploader.clone()]
            .into_iter()
            .chain(earlier.unwrap_or_default());
        let entry = Entry {
            size: key.size,
            used: Instant::now(),
            verified: SystemTime::now(),
            uploaders: uploaders.take(UPLOADERS).collect(),
        };
        index.files.insert(key.digest, entry);
        drop((index, names));
        File::open(&self.path)?.sync_all()?;
        found
    }

    /// Checks a file of a blob with `size` bytes against its digest, and rebuilds its checksums. Returns false if the
    /// file is damaged. It then becomes the repair's partial file, which keeps its intact start.
    ///
    /// A file that cannot be read leaves the index, so that the repair replaces it. It is not deleted.
    pub(super) fn verify(&self, digest: &Digest, size: u64, pace: &dyn Fn()) -> io::Result<bool> {
        let path = self.path_of(digest);
        let measured = File::open(&path).and_then(|file| Ok((chunks::measure(&file, pace)?, file)));
        let _names = lock(&self.names);
        let ((found, sums), file) = measured.inspect_err(|_| drop(lock(&self.index).files.remove(digest)))?;
        // An upload may have replaced the file while it was read.
        if fs::metadata(&path)?.ino() != file.metadata()?.ino() {
            return Ok(true);
        }
        if found == *digest {
            let written = chunks::create(&sums_of(&path))?;
            written.write_all_at(&sums, 0)?;
            written.set_modified(SystemTime::now())?;
            let size = file.metadata()?.len();
            if let Some(entry) = lock(&self.index).files.get_mut(digest) {
                (entry.size, entry.verified) = (size, SystemTime::now());
            }
            return Ok(true);
        }
        lock(&self.index).files.remove(digest);
        self.damaged.fetch_add(1, Ordering::Relaxed);
        let key = Key {
            digest: *digest,
            size,
            uploader: REPAIR.to_owned(),
        };
        self.create()?;
        drop(file.set_modified(SystemTime::now()));
        match self.claim_of(key.name()).try_lock_owned() {
            Ok(_claim) => rename(&path, &self.partial_path(&key))?,
            Err(_) => remove(&path)?,
        }
        Ok(false)
    }

    /// Deletes the files that are not `recorded`, not pinned, and were last used before `time`. Returns their number.
    ///
    /// `recorded` must come from a linearizable read that began after `time`.
    pub(super) fn collect(&self, recorded: &HashMap<Digest, u64>, time: Instant) -> io::Result<u64> {
        let all: Vec<Digest> = lock(&self.index).files.keys().copied().collect();
        let mut count = 0;
        for digest in all.iter().filter(|digest| !recorded.contains_key(*digest)) {
            let _names = lock(&self.names);
            let mut index = lock(&self.index);
            let is_old = index.files.get(digest).is_some_and(|entry| entry.used < time);
            if is_old && !index.pins.contains_key(digest) {
                index.files.remove(digest);
                drop(index);
                remove(&self.path_of(digest))?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Deletes idle partial files that are stale or over a limit, and then the oldest if that makes room for `needed`
    /// bytes. Returns the size of all that remain.
    pub(super) fn trim_partials(&self, needed: u64) -> io::Result<u64> {
        let (mut idle, mut in_use) = (Vec::new(), 0);
        let stem = |name: &String| name.trim_end_matches(".crc").to_owned();
        for name in list(&self.partials())?.iter().map(stem).collect::<HashSet<_>>() {
            let file = fs::metadata(self.partials().join(&name)).ok();
            let size = file.as_ref().map_or(0, fs::Metadata::len);
            let age = file.map_or(Duration::MAX, |file| age(&file).unwrap_or_default());
            if lock(&self.claims)
                .get(&name)
                .is_some_and(|claim| claim.strong_count() > 0)
            {
                in_use += size;
            } else {
                idle.push((age, size, name));
            }
        }
        idle.sort();
        let (mut by_owner, mut all, mut kept) = (HashMap::new(), (0, 0), Vec::new());
        let delete = |name: &str| match self.claim_of(name.to_owned()).try_lock_owned() {
            Ok(_claim) => remove(&self.partials().join(name)),
            Err(_) => Ok(()),
        };
        for (age, size, name) in &idle {
            let own: &mut (u64, u64) = by_owner.entry(name.rsplit('-').next()).or_default();
            let is_below = |used: (u64, u64), limit: (u64, u64)| used.0 < limit.0 && used.1 < limit.1;
            if *age < PARTIAL_KEPT && is_below(*own, IDLE_PER_OWNER) && is_below(all, IDLE_IN_ALL) {
                (*own, all) = ((own.0 + 1, own.1 + size), (all.0 + 1, all.1 + size));
                kept.push((*size, name));
            } else {
                delete(name)?;
            }
        }
        let mut short = self.shortfall(needed);
        // An upload that cannot fit anyway must not cost others their progress.
        while (1..=all.1).contains(&short)
            && let Some((size, name)) = kept.pop()
        {
            delete(name)?;
            (short, all.1) = (short.saturating_sub(size), all.1 - size);
        }
        Ok(in_use + all.1)
    }
}

/// Returns the names in a directory. A directory that does not exist is empty.
fn list(path: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect(),
    }
}

fn parse(name: &str) -> Option<Digest> {
    let mut digest = [0; 32];
    hex::decode_to_slice(name, &mut digest).ok().map(|()| digest)
}

/// Returns the time since the file was modified, or `None` if that is in the future.
fn age(file: &fs::Metadata) -> Option<Duration> {
    file.modified().ok()?.elapsed().ok()
}

fn unless_absent(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Deletes a file and its checksums.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    unless_absent(fs::remove_file(path))?;
    unless_absent(fs::remove_file(sums_of(path)))
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    unless_absent(fs::rename(sums_of(from), sums_of(to)))
}
