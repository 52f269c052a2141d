//! The data directory's [`Reserve`], with which the agent starts, and starts `once` jobs, on a full disk.

use std::time::Duration;

use palyra_host::error::{Error, Result};
use palyra_host::files::Folder;
use palyra_host::reserve::Reserve;
use serde::Serialize;

use super::DataDir;

/// How often used spares are replaced. Looking at a complete reserve writes nothing.
const REFILL_INTERVAL: Duration = Duration::from_secs(30);

impl DataDir {
    /// The reserve, which the ledger shares.
    pub(crate) fn reserve(&self) -> Reserve {
        Reserve::of(&self.ledger_dir())
    }

    /// Creates the reserve, and refills it whenever the disk has room.
    pub(crate) async fn keep_reserve(self) {
        // Filling must not bring back a data directory that was deleted.
        while self.ledger_dir().is_dir() {
            let reserve = self.reserve();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || reserve.fill()).await {
                tracing::debug!(%error, "the reserve for a full disk could not be filled");
            }
            tokio::time::sleep(REFILL_INTERVAL).await;
        }
    }

    /// Replaces a file without which the agent cannot start or connect, even on a full disk.
    pub(super) fn write_essential(&self, name: &str, bytes: &[u8], mode: u32) -> Result<()> {
        let path = self.dir.join(name);
        let written = self.reserve().replace(&path, bytes, mode, Folder::Data);
        written.map_err(|error| Error::io("write", &path, &error))
    }

    /// Like [`DataDir::write_json`], but may use the whole reserve.
    pub(crate) fn write_essential_json(&self, name: &str, value: &impl Serialize, mode: u32) -> Result<()> {
        self.write_essential(name, &encode(name, value)?, mode)
    }

    /// Replaces a file. On a full disk, this uses at most half of the reserve.
    pub(crate) fn write_json(&self, name: &str, value: &impl Serialize, mode: u32) -> Result<()> {
        let path = self.dir.join(name);
        let written = self
            .reserve()
            .replace_sparingly(&path, &encode(name, value)?, mode, Folder::Data);
        written.map_err(|error| Error::io("write", &path, &error))
    }
}

fn encode(name: &str, value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value)
        .map_err(|error| Error::internal(format!("cannot encode {name}: {error}")))
}
