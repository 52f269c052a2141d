//! Fetches paginated lists, up to the `--limit` option.

use std::collections::VecDeque;

use clap::Args;
use palyra_proto::common::v1::{Page, PageInfo};

use crate::shared::failure::Result;
use crate::shared::output::{Source, note};

/// The most entries requested in one page.
pub(crate) const PAGE: usize = 1_000;

/// The `--limit` option of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(crate) struct Limit {
    /// Maximum entries to list (the newest, if time-ordered)
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = parse_count)]
    limit: usize,
}

/// An unlimited `Limit`. `--watch` needs it, because entries beyond a limit would appear to have been removed.
pub(crate) const ALL: Limit = Limit { limit: usize::MAX };

impl Default for Limit {
    fn default() -> Limit {
        ALL
    }
}

fn parse_count(text: &str) -> std::result::Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        _ => Err("write a number, 1 or more".to_owned()),
    }
}

/// One page: its entries, the continuation token, and its source.
pub(crate) type Part<T> = (Vec<T>, Option<PageInfo>, Source);

impl Limit {
    #[cfg(test)]
    pub(crate) fn of(limit: usize) -> Limit {
        Limit { limit }
    }

    /// The limit as a number.
    pub(crate) fn count(self) -> usize {
        self.limit
    }

    /// Fetches pages until the list ends or the limit is reached. Also returns the first page's `Source`, so that a
    /// watch can continue from its log index without missing a change.
    pub(crate) async fn all<T, F>(self, fetch: F) -> Result<(Vec<T>, Source)>
    where
        F: AsyncFn(Page) -> Result<Part<T>>,
    {
        self.take("first", fetch).await
    }

    /// Fetches pages up to the limit. If entries remain, prints that only the `which` ("first" or "newest") are shown.
    pub(crate) async fn take<T, F>(self, which: &str, fetch: F) -> Result<(Vec<T>, Source)>
    where
        F: AsyncFn(Page) -> Result<Part<T>>,
    {
        let mut items = Vec::new();
        let mut first = None;
        let mut after = String::new();
        loop {
            let limit = PAGE.min(self.limit - items.len());
            let page = Page {
                after,
                limit: u32::try_from(limit).unwrap_or(0),
            };
            let (part, info, source) = fetch(page).await?;
            items.extend(part);
            let source = *first.get_or_insert(source);
            after = info.map(|info| info.next).unwrap_or_default();
            if items.len() >= self.limit && !after.is_empty() {
                note(&format!(
                    "showing only the {which} {} entries: --limit shows more",
                    items.len()
                ));
                after.clear();
            }
            if after.is_empty() {
                items.truncate(self.limit);
                return Ok((items, source));
            }
        }
    }
}

impl Limit {
    /// For lists ordered oldest first: fetches all pages, and keeps the newest entries up to the limit.
    pub(crate) async fn newest<T, F>(self, fetch: F) -> Result<(Vec<T>, Source)>
    where
        F: AsyncFn(Page) -> Result<Part<T>>,
    {
        let mut items = VecDeque::new();
        let mut first = None;
        let mut left_out = 0;
        let mut after = String::new();
        loop {
            let limit = u32::try_from(PAGE).unwrap_or(0);
            let (part, info, source) = fetch(Page { after, limit }).await?;
            let source = *first.get_or_insert(source);
            items.extend(part);
            let excess = items.len().saturating_sub(self.limit);
            left_out += items.drain(..excess).count();
            after = info.map(|info| info.next).unwrap_or_default();
            if after.is_empty() {
                if left_out > 0 {
                    note(&format!(
                        "{left_out} older entries are not shown: --limit shows more"
                    ));
                }
                return Ok((items.into(), source));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one page of a test list that has eight entries, three per page.
    fn page(page: &Page) -> Result<Part<usize>> {
        let from: usize = page.after.parse().unwrap_or(0);
        let to = (from + 3).min(8).min(from + page.limit as usize);
        let next = if to < 8 { to.to_string() } else { String::new() };
        Ok((
            (from..to).collect(),
            Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            Source::default(),
        ))
    }

    async fn pages(limit: usize) -> (Vec<usize>, usize) {
        let calls = std::cell::Cell::new(0);
        let list = Limit { limit }.all(async |asked: Page| {
            calls.set(calls.get() + 1);
            page(&asked)
        });
        (list.await.unwrap().0, calls.get())
    }

    #[tokio::test]
    async fn limit_on_a_time_ordered_list_keeps_the_newest_entries() {
        let newest = async |limit| {
            Limit { limit }
                .newest(async |asked: Page| page(&asked))
                .await
                .unwrap()
                .0
        };
        assert_eq!(newest(100).await, (0..8).collect::<Vec<_>>());
        assert_eq!(newest(2).await, [6, 7]);
    }

    #[tokio::test]
    async fn list_pages_are_fetched_until_the_limit_is_reached() {
        assert_eq!(pages(100).await, ((0..8).collect(), 3));
        assert_eq!(pages(4).await, ((0..4).collect(), 2));
    }
}
