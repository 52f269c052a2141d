//! The `[kek]` section: the source of the key encryption key.

use serde::Deserialize;

/// The source of the key encryption key.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct KekSection {
    /// A command and its arguments. It must print one or more key files. If empty, `kek.key` is read instead.
    pub(crate) command: Vec<String>,
    /// Whether the self-check runs `command`. It always checks `kek.key`.
    pub(crate) recheck: bool,
}

impl Default for KekSection {
    fn default() -> KekSection {
        KekSection {
            command: Vec::new(),
            recheck: true,
        }
    }
}

impl KekSection {
    /// Whether there is a command that the self-check must run.
    pub(crate) fn has_checked_command(&self) -> bool {
        !self.command.is_empty() && self.recheck
    }

    /// Whether there is a command that the self-check must not run.
    pub(crate) fn has_unchecked_command(&self) -> bool {
        !self.command.is_empty() && !self.recheck
    }
}
