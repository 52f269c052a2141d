//! Helpers for the tests of this crate and of `palyra-node`: FIFOs that synchronise with child processes, and scripts.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The timeout for an expected event. It is long because the machine may be busy; only a failing test reaches it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Two FIFOs for synchronising with a program: one that it writes to, and a gate that it reads a line from.
///
/// The first reaches end of file only when all its writers have exited, which proves that they are dead.
pub(crate) struct Fifo {
    dir: tempfile::TempDir,
    heard: mpsc::UnboundedReceiver<usize>,
}

impl Fifo {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["held", "gate"] {
            let made = std::process::Command::new("mkfifo")
                .arg(dir.path().join(name))
                .status();
            assert!(made.unwrap().success());
        }
        let (said, heard) = mpsc::unbounded_channel();
        let path = dir.path().join("held");
        // Use a thread, because opening a FIFO blocks until its other end is opened.
        std::thread::spawn(move || {
            let mut file = std::fs::File::open(path).unwrap();
            let mut piece = [0u8; 64];
            while let Ok(count) = file.read(&mut piece) {
                if said.send(count).is_err() || count == 0 {
                    return;
                }
            }
        });
        Self { dir, heard }
    }

    /// The path of the FIFO that a test program writes to, as in `exec 3>{path}; echo up >&3`.
    pub(crate) fn path(&self) -> String {
        self.dir.path().join("held").display().to_string()
    }

    /// The path of the FIFO that a test program blocks on, as in `read line <{gate}`.
    pub(crate) fn gate(&self) -> String {
        self.dir.path().join("gate").display().to_string()
    }

    /// Waits until a program has written to the FIFO.
    pub(crate) async fn opened(&mut self) {
        let count = timeout(PATIENCE, self.heard.recv()).await;
        assert!(count.expect("nobody wrote").is_some_and(|count| count > 0));
    }

    /// Waits until every writer has closed the FIFO.
    pub(crate) async fn released(&mut self) {
        while timeout(PATIENCE, self.heard.recv())
            .await
            .expect("it is held still")
            .unwrap()
            > 0
        {}
    }

    /// Unblocks the test program that is waiting to read a line from the `gate` FIFO.
    pub(crate) async fn open_gate(&self) {
        let (done, written) = oneshot::channel();
        let path = self.dir.path().join("gate");
        std::thread::spawn(move || {
            std::fs::write(path, "go\n").unwrap();
            let _ = done.send(());
        });
        timeout(PATIENCE, written).await.expect("nobody reads").unwrap();
    }
}

/// Creates an executable shell script. A child process writes it, because a write descriptor inherited by another
/// thread's fork would make execution fail with "text file busy".
pub(crate) fn script(dir: &Path, name: &str, text: &str) -> PathBuf {
    let (source, path) = (dir.join(format!("{name}.source")), dir.join(name));
    std::fs::write(&source, format!("#!/bin/sh\n{text}\n")).unwrap();
    let copied = std::process::Command::new("install")
        .args(["-m", "755"])
        .args([&source, &path])
        .status();
    assert!(copied.unwrap().success());
    path
}
