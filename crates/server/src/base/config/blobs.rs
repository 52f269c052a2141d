//! The `[blobs]` section.

use serde::Deserialize;

use super::quantity::{Size, Span};

const DAY: u64 = 24 * 3_600_000;

/// The blob directory of this replica.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct BlobsSection {
    /// The free space that blobs leave on the disk, for the database.
    pub(crate) min_free: Size<{ 256 << 20 }, { 1 << 50 }>,
    /// How long a file without a record is kept after its upload, or after the replica's start.
    pub(crate) collect_after: Span<1_000, { 30 * DAY }>,
    /// How often each file is checked against its digest.
    pub(crate) scrub_every: Span<1_000, { 365 * DAY }>,
}

impl Default for BlobsSection {
    fn default() -> BlobsSection {
        const DEFAULT: BlobsSection = BlobsSection {
            min_free: Size::bytes(1 << 30),
            collect_after: Span::ms(300_000),
            scrub_every: Span::ms(7 * DAY),
        };
        DEFAULT
    }
}
