//! [`SmallDisk`]: a tmpfs that the tests of this crate and of `palyra-node` fill up.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A mounted tmpfs with 2 MiB and 128 inodes. Dropping the value unmounts it.
pub(crate) struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// Reports a skip and returns `None` if this user cannot mount.
    pub(crate) fn mount() -> Option<SmallDisk> {
        let dir = tempfile::tempdir().unwrap();
        let options = Some("size=2m,nr_inodes=128,mode=700");
        if mount(
            Some("tmpfs"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            options,
        )
        .is_err()
        {
            io::stdout()
                .write_all(b"skipped: a full disk: this user cannot mount a tmpfs\n")
                .unwrap();
            return None;
        }
        Some(SmallDisk(dir))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Takes all free blocks and inodes.
    pub(crate) fn fill(&self) {
        let dir = self.path().join("filler");
        std::fs::create_dir_all(&dir).unwrap();
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(dir.join("blocks"))
            .unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
        let mut number = 0;
        while File::create(dir.join(number.to_string())).is_ok() {
            number += 1;
        }
    }

    /// Runs `work` while another thread takes all space that becomes free.
    pub(crate) fn keep_full(&self, work: impl FnOnce() + Send) {
        self.fill();
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            while !worker.is_finished() {
                self.fill();
            }
        });
    }

    pub(crate) fn make_room(&self) {
        std::fs::remove_dir_all(self.path().join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
