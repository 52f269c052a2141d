//! Shifts the replicas' wall clocks with a preloaded library, and their boot clocks with time namespaces.
//!
//! Each replica shares a memory page with the harness (`jepsen/skew`). A change takes effect at the next clock read,
//! and affects only `CLOCK_REALTIME`. The faults that use this are in `nemesis/clock.rs`.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use palyra_testkit::built::{CLOCK_LIBRARY, clock_library};

use crate::chance::Chance;
use crate::cluster::Launch;

/// The layout of the page shared with the clock library. Linking that library would change this program's own clock.
#[allow(dead_code, unreachable_pub)]
#[path = "../../skew/src/page.rs"]
mod page;

pub use page::Setting;
use page::{SEEN_AT, SETTING_AT, VARIABLE};

/// Maximum offset between the replicas' boot clocks.
const BOOTS_APART: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Finds the clock library that was built with this program.
///
/// # Errors
/// When the library is missing or cannot be preloaded.
pub fn library() -> Result<PathBuf> {
    let found = clock_library().with_context(|| {
        format!("{CLOCK_LIBRARY} is not next to jepsen; in a checkout, run: cargo build --workspace --bins")
    })?;
    shifts(&found).with_context(|| format!("{} moves no clock", found.display()))?;
    Ok(found)
}

/// Checks that the library works, by running `date` with the clock one day ahead.
fn shifts(library: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let wall = Wall::create(&folder.path().join("page"))?;
    let day = Duration::from_secs(24 * 3_600);
    wall.set(Setting {
        offset: i64::try_from(day.as_nanos())?,
        ..Setting::default()
    })?;
    let mut command = Command::new("date");
    command
        .arg("+%s")
        .env("LD_PRELOAD", library)
        .env(VARIABLE, &wall.path);
    let output = command.output().context("the program `date` does not start")?;
    let shown = String::from_utf8_lossy(&output.stdout).trim().parse::<u64>();
    let shown = shown.with_context(|| String::from_utf8_lossy(&output.stderr).trim().to_owned())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    ensure!(
        shown > now + day.as_secs() / 2,
        "`date` shows {shown} when {} was asked for",
        now + day.as_secs()
    );
    Ok(())
}

/// Checks that a process can get its own boot clock through a time namespace.
///
/// # Errors
/// The reason why it cannot.
pub fn time_namespaces() -> Result<()> {
    let boot = |wrap: &[String]| -> Result<f64> {
        let mut command = Command::new(wrap.first().map_or("cat", String::as_str));
        command.args(wrap.iter().skip(1));
        if !wrap.is_empty() {
            command.arg("cat");
        }
        let output = command
            .arg("/proc/uptime")
            .output()
            .context("unshare does not start")?;
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        ensure!(output.status.success(), "{said}");
        let told = String::from_utf8_lossy(&output.stdout).into_owned();
        told.split(' ')
            .next()
            .and_then(|word| word.parse().ok())
            .context("/proc/uptime has no number")
    };
    let offset = Duration::from_secs(100_000);
    let (here, there) = (boot(&[])?, boot(&offset_wrap(offset))?);
    // Kernels before 6.3 apply the offset only to children of the program that unshare executes.
    ensure!(
        there > here + 50_000.0,
        "this kernel keeps the clock of a program that enters a time namespace by exec"
    );
    Ok(())
}

fn offset_wrap(offset: Duration) -> Vec<String> {
    let seconds = offset.as_secs().to_string();
    let words = [
        "unshare",
        "--time",
        "--monotonic",
        &seconds,
        "--boottime",
        &seconds,
        "--",
    ];
    words.map(str::to_owned).to_vec()
}

/// Returns how far a replica's boot clock is ahead of the machine's, derived from the seed.
#[must_use]
pub fn boot_offset(seed: u64, id: u64) -> Duration {
    let mut chance = Chance::named(seed, &format!("boot/r{id}"));
    Duration::from_secs(chance.between(1, BOOTS_APART.as_secs()))
}

/// Statistics that the clock library writes to the shared page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Number of clock reads that returned a shifted time.
    pub reads: u64,
    /// The last time returned, in nanoseconds since the Unix epoch; 0 before the first.
    pub shown: i64,
    /// Number of processes that loaded the library.
    pub processes: u64,
}

/// The wall clock of one replica.
#[derive(Clone, Debug)]
pub struct Wall {
    path: PathBuf,
}

impl Wall {
    /// Creates the clock's shared page at `path`.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn create(path: &Path) -> Result<Wall> {
        std::fs::write(path, page::blank()).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Wall {
            path: path.to_owned(),
        })
    }

    /// Moves the clock.
    ///
    /// # Errors
    /// When the page can't be written.
    pub fn set(&self, setting: Setting) -> Result<()> {
        let file = OpenOptions::new().write(true).open(&self.path);
        let written = file.and_then(|file| file.write_all_at(&setting.encode(), SETTING_AT as u64));
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Reads the statistics from the shared page.
    ///
    /// # Errors
    /// When the page can't be read.
    pub fn seen(&self) -> Result<Seen> {
        let mut words = [0; 24];
        let file = std::fs::File::open(&self.path);
        let read = file.and_then(|file| file.read_exact_at(&mut words, SEEN_AT as u64));
        read.with_context(|| format!("cannot read {}", self.path.display()))?;
        let (words, _) = words.as_chunks();
        let mut values = words.iter().copied().map(i64::from_ne_bytes);
        let mut next = || values.next().unwrap_or_default();
        Ok(Seen {
            reads: next().cast_unsigned(),
            shown: next(),
            processes: next().cast_unsigned(),
        })
    }
}

/// The clocks of a run's replicas.
#[derive(Debug, Default)]
pub struct Clocks {
    shim: Option<PathBuf>,
    folder: PathBuf,
    boot_seed: Option<u64>,
    walls: std::sync::Mutex<BTreeMap<u64, Wall>>,
}

impl Clocks {
    /// Stores the shared memory pages in `folder`. Shifting wall clocks requires `shim` (the clock library), and
    /// shifting boot clocks requires `boot_seed`.
    #[must_use]
    pub fn new(folder: &Path, shim: Option<PathBuf>, boot_seed: Option<u64>) -> Clocks {
        Clocks {
            shim,
            folder: folder.to_owned(),
            boot_seed,
            walls: std::sync::Mutex::default(),
        }
    }

    /// Adds the clock settings to a replica's launch options.
    ///
    /// # Errors
    /// When the shared page can't be created.
    pub fn equip(&self, id: u64, launch: &mut Launch) -> Result<()> {
        if let Some(shim) = &self.shim {
            let wall = Wall::create(&self.folder.join(format!("r{id}.clock")))?;
            launch.environment.insert("LD_PRELOAD".to_owned(), shim.into());
            launch
                .environment
                .insert(VARIABLE.to_owned(), wall.path.clone().into());
            self.walls().insert(id, wall);
        }
        if let Some(seed) = self.boot_seed {
            launch.wrap.extend(offset_wrap(boot_offset(seed, id)));
        }
        Ok(())
    }

    fn walls(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, Wall>> {
        self.walls
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// A replica's wall clock.
    ///
    /// # Errors
    /// When it was started without the library.
    pub fn wall(&self, id: u64) -> Result<Wall> {
        let wall = self.walls().get(&id).cloned();
        wall.with_context(|| format!("r{id} was started without {CLOCK_LIBRARY}"))
    }

    /// Resets all wall clocks to the true time.
    ///
    /// # Errors
    /// When a page can't be written.
    pub fn heal(&self) -> Result<()> {
        let walls: Vec<Wall> = self.walls().values().cloned().collect();
        walls.iter().try_for_each(|wall| wall.set(Setting::default()))
    }
}

/// The true time, in nanoseconds since the Unix epoch.
#[must_use]
pub fn true_time() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_replica_gets_a_different_reproducible_boot_clock_offset() {
        let offsets: Vec<Duration> = (1..=5).map(|id| boot_offset(7, id)).collect();
        assert_eq!(offsets, (1..=5).map(|id| boot_offset(7, id)).collect::<Vec<_>>());
        let apart = offsets
            .windows(2)
            .all(|pair| pair[0].abs_diff(pair[1]) > Duration::from_secs(60));
        assert!(apart, "{offsets:?}");
    }

    #[test]
    fn shifted_replica_clock_can_be_reset_to_the_true_time() {
        let folder = tempfile::tempdir().unwrap();
        let clocks = Clocks::new(folder.path(), Some(PathBuf::from("/lib/x.so")), Some(3));
        let mut launch = Launch::default();
        clocks.equip(2, &mut launch).unwrap();
        assert_eq!(launch.environment["LD_PRELOAD"], "/lib/x.so");
        assert_eq!(launch.wrap[..2], ["unshare", "--time"]);
        let wall = clocks.wall(2).unwrap();
        assert_eq!(wall.seen().unwrap(), Seen::default());
        wall.set(Setting {
            offset: 5,
            ..Setting::default()
        })
        .unwrap();
        clocks.heal().unwrap();
        let bytes = std::fs::read(folder.path().join("r2.clock")).unwrap();
        assert_eq!(bytes, page::blank(), "healed is as made");
        assert!(clocks.wall(3).unwrap_err().to_string().contains("r3"));
    }
}
