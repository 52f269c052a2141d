//! Helpers for paging through lists.

use palyra_proto::common::v1::Page;
use palyra_state::{Id, limits};

use crate::base::error::Error;
use crate::base::selector;

/// Returns the requested page size, with the default and the maximum applied.
pub(crate) fn page_size(page: Option<&Page>) -> usize {
    match page.map_or(0, |page| page.limit) as usize {
        0 => limits::PAGE,
        asked => asked.min(limits::PAGE_MAX),
    }
}

/// Parses the page cursor: the id after which the page starts, or `None` for the first page.
pub(crate) fn page_start(page: Option<&Page>) -> Result<Option<Id>, Error> {
    let after = page.map_or("", |page| &page.after);
    if after.is_empty() {
        Ok(None)
    } else {
        selector::parse_id("after", after).map(Some)
    }
}

/// Truncates `items` to `limit`, and returns the cursor of the next page. It is empty if nothing was cut off.
pub(crate) fn next_page<T>(items: &mut Vec<T>, limit: usize, key: impl Fn(&T) -> String) -> String {
    if items.len() <= limit {
        return String::new();
    }
    items.truncate(limit);
    items.last().map(key).unwrap_or_default()
}
