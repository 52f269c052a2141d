//! [`Keys`]: where the owner's list of trusted keys is, and whether it is safe to believe it.
//!
//! Invariants: the file is read again for each decision; a list that is missing, invalid or unprotected trusts nobody.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use palyra_bundle::{Error, Result, Trust};
use palyra_capability::sys::protected::{default_keys, exposure, how_to_protect};

use super::{explain, refusal};
use crate::config::options::Options;
use crate::data_dir::NodeConfig;

/// The location of the list of trusted keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keys {
    path: PathBuf,
    /// Whether the owner chose the path.
    is_named: bool,
    allows_writable: bool,
}

impl Keys {
    /// Selects the list that the options name, or else `node.toml` in `data`, or else the default one.
    #[must_use]
    pub fn of(data: &Path, owners: &NodeConfig, options: &Options) -> Keys {
        let named = options.trusted_keys.as_ref().or(owners.trusted_keys.as_ref());
        Keys {
            path: named.map_or_else(default_keys, |path| data.join(path)),
            is_named: named.is_some(),
            allows_writable: options.allow_writable_keys == Some(true),
        }
    }

    /// The list's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the owner has a list, valid or not. If not, the agent offers no capability that installs anything.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        self.is_named || self.path.symlink_metadata().is_ok()
    }

    /// Returns these keys without the check of the file's protection, which depends on the user who asks.
    #[must_use]
    pub fn unguarded(self) -> Keys {
        Keys {
            allows_writable: true,
            ..self
        }
    }

    /// Reads the list. Blocks on the disk.
    ///
    /// Errors: it is missing (N1269), this process could change it (N1270), or it is invalid.
    pub fn read(&self) -> Result<Trust> {
        let shown = self.path.display();
        let missing = |why: &str| {
            refusal(
                "N1269",
                format!("this machine has no list of trusted keys: {shown} {why}"),
                "the machine's owner creates it with the entry that this prints: palyra bundle verify FILE",
            )
        };
        match self.path.metadata() {
            Ok(found) if found.is_file() => {}
            // Reading a pipe could block for ever.
            Ok(_) => return Err(missing("is not a regular file")),
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing("does not exist")),
            Err(error) => return Err(Error::io("read", &self.path, &error)),
        }
        if !self.allows_writable
            && let Some(why) = exposure(&self.path).map_err(|error| Error::io("check", &self.path, &error))?
        {
            return Err(refusal(
                "N1270",
                format!("the agent's programs could change the list of trusted keys {shown}: {why}"),
                format!(
                    "{}; for a trial: palyra node restart --allow-writable-keys",
                    how_to_protect()
                ),
            ));
        }
        Trust::read(&self.path)
    }

    /// Describes the list and its problem, if it has one. Empty if the owner has no list.
    #[must_use]
    pub fn describe(&self) -> String {
        let shown = self.path.display();
        match self.read() {
            _ if !self.is_configured() => String::new(),
            Err(error) => explain(&error),
            Ok(trust) if trust.is_empty() => format!("{shown}, which lists no key"),
            Ok(_) if self.allows_writable => format!("{shown}, with --allow-writable-keys"),
            Ok(_) => shown.to_string(),
        }
    }
}
