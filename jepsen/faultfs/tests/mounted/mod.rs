//! Mounts a faultfs for one test in the test thread's private mount namespace, so nothing is left on the host.

use std::io::Write;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use palyra_jepsen_faultfs::{FaultFs, Handle, Settings};
use tempfile::TempDir;

/// A mounted faultfs, and a directory on tmpfs to compare it with.
pub(crate) struct Mounted {
    // Declared before the directory that holds its mount point, so that it is dropped first.
    pub(crate) fs: FaultFs,
    pub(crate) handle: Handle,
    pub(crate) plain: PathBuf,
    folder: TempDir,
}

impl Mounted {
    /// Mounts a faultfs and a tmpfs. Prints a skip message and returns `None` if this machine does not allow mounts.
    pub(crate) fn new() -> Option<Mounted> {
        let skip = |what: &str, why: &dyn std::fmt::Display| {
            // Write to stdout directly, because the test harness would capture `println!` and hide the skip message.
            let _ = writeln!(
                std::io::stdout(),
                "skipped: files on a faulty disk: {what}: {why}"
            );
            None
        };
        if let Err(errno) = unshare(CloneFlags::CLONE_NEWNS) {
            return skip("a mount namespace needs root", &errno);
        }
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>).expect("making mounts private");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let [faulty, plain] = ["faulty", "plain"].map(|name| folder.path().join(name));
        for path in [&faulty, &plain] {
            std::fs::create_dir(path).expect("creating a folder");
        }
        let tmpfs = Some("tmpfs");
        mount(tmpfs, &plain, tmpfs, MsFlags::empty(), None::<&str>).expect("mounting a tmpfs");
        match FaultFs::mount(&faulty, &Settings::default()) {
            Ok(fs) => Some(Mounted {
                handle: fs.handle(),
                fs,
                plain,
                folder,
            }),
            Err(error) => skip("FUSE", &error),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.fs.path()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // The faultfs unmounts itself on drop, but the tmpfs does not.
        nix::mount::umount(&self.plain).expect("unmounting the tmpfs");
        let _ = &self.folder;
    }
}
