//! [`Clock`]: a wall clock for child processes that a test can set.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The layout of the shared clock page. Included as source, because linking the library would shift our own clock.
#[allow(dead_code, unreachable_pub)]
#[path = "../../jepsen/skew/src/page.rs"]
mod page;

use page::{SETTING_AT, Setting, VARIABLE};

/// A fake wall clock that a preloaded library shows to child processes.
pub struct Clock {
    page: PathBuf,
    shim: PathBuf,
    offset: i64,
}

impl Clock {
    /// Creates a clock that starts at `now`, in seconds since the Unix epoch.
    pub(crate) fn at(dir: &Path, now: u64) -> Result<Self, String> {
        let real = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut clock = Self::real(dir)?;
        clock.shift(now.cast_signed() - real.as_secs().cast_signed());
        Ok(clock)
    }

    /// Creates a clock that shows the real time. Fails if the library is not built.
    pub fn real(dir: &Path) -> Result<Self, String> {
        let shim = palyra_testkit::built::clock_library();
        let page = dir.join("clock");
        std::fs::write(&page, page::blank()).unwrap();
        let mut clock = Self {
            shim: shim.ok_or("libjepsen_skew.so is missing: cargo build --workspace --bins")?,
            page,
            offset: 0,
        };
        clock.shift(0);
        Ok(clock)
    }

    /// Sets the clock forward or back.
    pub fn shift(&mut self, seconds: i64) {
        self.offset += seconds * 1_000_000_000;
        let setting = Setting {
            offset: self.offset,
            ..Setting::default()
        };
        let file = File::options().write(true).open(&self.page).unwrap();
        file.write_all_at(&setting.encode(), SETTING_AT as u64).unwrap();
    }

    /// The variables that make a process use this clock.
    #[must_use]
    pub fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        vec![("LD_PRELOAD", self.shim.clone()), (VARIABLE, self.page.clone())]
    }
}
