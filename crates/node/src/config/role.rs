//! [`SavedRole`]: the role that `palyra worker join --service` or `palyra egress join --service` has saved.
//!
//! An agent that is started without a role takes the saved one. So the same systemd unit runs a plain node, a worker or
//! a proxy. Releases before 0.5 ignore the file, and run a plain node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use palyra_host::error::Result;
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

const FILE: &str = "role.json";

/// A role with its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "lowercase")]
pub enum SavedRole {
    /// A worker.
    Worker {
        /// The worker's configuration file. Default: `[worker]` in `node.toml`.
        config: Option<PathBuf>,
    },
    /// An egress proxy.
    Egress {
        /// The address to listen on.
        listen: SocketAddr,
        /// The `host:port` that workers connect to.
        advertise: String,
        /// Root CAs for upstream servers, in addition to the system's, as PEM.
        roots: String,
    },
}

impl SavedRole {
    /// Returns the role that is saved in this directory, if that holds a node.
    ///
    /// Errors: the file cannot be read, or is damaged.
    pub fn load(data_dir: &Path) -> Result<Option<SavedRole>> {
        // The agent's start reports why a directory cannot be opened, and waits for one that is not mounted yet.
        let Ok(data) = DataDir::open(data_dir) else {
            return Ok(None);
        };
        data.read_json(FILE)
    }

    /// Saves the role for every later start, in place of an earlier one.
    ///
    /// Errors: the file cannot be written.
    pub fn save(&self, data: &DataDir) -> Result<()> {
        data.write_json(FILE, self, 0o644)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_roles_keep_their_format() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        assert_eq!(SavedRole::load(data.dir()).unwrap(), None);
        let roles = [
            SavedRole::Worker {
                config: Some("/var/lib/palyra-node/worker.toml".into()),
            },
            SavedRole::Egress {
                listen: "0.0.0.0:7446".parse().unwrap(),
                advertise: "proxy-1.example:7446".to_owned(),
                roots: String::new(),
            },
        ];
        let golden = Vec::from_iter(include_str!("../../tests/golden/roles.jsonl").lines());
        assert_eq!(golden.len(), roles.len());
        for (role, line) in roles.into_iter().zip(golden) {
            assert_eq!(serde_json::to_string(&role).unwrap(), line);
            role.save(&data).unwrap();
            assert_eq!(SavedRole::load(data.dir()).unwrap(), Some(role));
        }
    }

    #[test]
    fn damaged_role_is_an_error_and_not_a_plain_node() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        std::fs::write(data.dir().join(FILE), r#"{"role": "wor"#).unwrap();
        let error = SavedRole::load(data.dir()).unwrap_err();
        assert!(error.message.contains(FILE), "{}", error.message);
    }
}
