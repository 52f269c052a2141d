//! The `[search]` section.

use serde::Deserialize;

use super::quantity::Size;

/// The full-text index of this replica.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct SearchSection {
    /// Whether this replica answers searches.
    pub(crate) enabled: bool,
    /// The maximum size of the index on disk, which it shares with the database.
    pub(crate) max_size: Size<{ 16 << 20 }, { 1 << 40 }>,
}

impl Default for SearchSection {
    fn default() -> SearchSection {
        const DEFAULT: SearchSection = SearchSection {
            enabled: true,
            max_size: Size::bytes(1 << 30),
        };
        DEFAULT
    }
}
