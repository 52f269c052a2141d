//! The bridge's persistent state ([`State`]), and the file that holds it ([`Store`]).
//!
//! The file is replaced atomically. The program has one thread for its tasks, so changes that are made without an
//! `await` between them are saved together or not at all.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use palyra_client::{Class, Error};
use palyra_host::files::{self, Folder, Mode};
use serde::{Deserialize, Serialize};

use crate::{Result, locked};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    pub(crate) session: Option<Session>,
    /// The times of the recent gateway logins, in milliseconds since 1970.
    pub(crate) logins: Vec<u64>,
    /// The interactions that are not finished, by id.
    pub(crate) requests: BTreeMap<String, Request>,
    /// The id of each thread's latest task, by thread id.
    pub(crate) threads: BTreeMap<String, String>,
    /// By channel id.
    pub(crate) approvals: BTreeMap<String, Feed>,
    /// When a message was first sent whose id is not known yet, by nonce.
    pub(crate) sending: BTreeMap<String, u64>,
}

/// The data needed to resume a gateway session.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) url: String,
    pub(crate) sequence: u64,
}

/// An interaction of a known user, and how far the bridge has got with it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) id: String,
    /// Lets the bridge reply privately, for 15 minutes.
    pub(crate) token: String,
    pub(crate) user: String,
    pub(crate) channel: String,
    pub(crate) action: Action,
    pub(crate) progress: Progress,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    Task {
        prompt: String,
        model: String,
        after: String,
        in_thread: bool,
    },
    Cancel(String),
    Allow(String),
    Deny(String),
}

/// The finished steps of a `/task`. An empty id means that its step is still to do.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub(crate) task: String,
    /// The message that shows the prompt.
    pub(crate) opening: String,
    pub(crate) thread: String,
    /// The message that shows the task's steps.
    pub(crate) status: String,
    /// The number of messages of the answer that are posted.
    pub(crate) parts: usize,
}

/// The approvals posted in one channel.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Feed {
    /// The position in the cluster's events. Empty before the first start.
    pub(crate) bookmark: String,
    /// By approval id.
    pub(crate) posted: BTreeMap<String, Posted>,
    /// Whether the channel was told that it is out of date.
    pub(crate) is_stopped: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Posted {
    pub(crate) message: String,
    /// A hash of the message, to avoid edits that change nothing.
    pub(crate) shown: u64,
    pub(crate) is_pending: bool,
}

pub(crate) struct Store {
    state: Mutex<State>,
    /// The lock keeps an older state from being written after a newer one.
    path: tokio::sync::Mutex<PathBuf>,
    _lock: File,
}

fn unusable(path: &Path, cause: &dyn std::fmt::Display) -> Error {
    let (message, directory) = (
        format!("cannot use {}: {cause}", path.display()),
        files::folder_of(path),
    );
    Error::local(
        Class::Precondition,
        message,
        format!("ls -ld {0}; df {0}", directory.display()),
    )
}

impl Store {
    /// Opens the state in `directory`, and locks it against a second bridge.
    pub(crate) fn open(directory: &Path) -> Result<Store> {
        let (path, lock_path) = (directory.join("state.json"), directory.join("lock"));
        let made = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory);
        let lock = made.and_then(|()| File::create(&lock_path));
        let lock = lock.map_err(|error| unusable(&lock_path, &error))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                let message = format!("another palyra-discord uses {}", directory.display());
                Error::local(Class::Conflict, message, "stop that one first")
            }
            TryLockError::Error(error) => unusable(&lock_path, &error),
        })?;
        let state = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                let next = format!(
                    "to start over and post pending approvals again: rm {}",
                    path.display()
                );
                unusable(&path, &error).with_next(next)
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => State::default(),
            Err(error) => return Err(unusable(&path, &error)),
        };
        Ok(Store {
            state: Mutex::new(state),
            path: path.into(),
            _lock: lock,
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Writes the state. Exits the program if that fails, because a restart would then repeat messages.
    pub(crate) async fn save(&self) {
        let path = self.path.lock().await;
        let (target, bytes) = (path.clone(), serde_json::to_vec(&*self.state()));
        let write = move || files::replace(&target, &bytes?, Mode::Secret, Folder::Data);
        let written = tokio::task::spawn_blocking(write).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(io::Error::other(error))) {
            // The exit code 1 lets a service manager restart the program, since a full disk may not stay full.
            crate::exit(&Error {
                class: Class::Internal,
                ..unusable(&path, &error)
            });
        }
    }
}
