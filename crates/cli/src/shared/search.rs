//! The options that every `ls` shares: filters, sort order, counts and watch.
//!
//! A first-release replica ignores the query, so its response is used only if the request's older fields express the
//! same filter.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use palyra_client::{Class, Client};
use palyra_proto::common::v1::{Page, PageInfo, Query};
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::labels::Labels;
use crate::shared::output::clock::parse_moment;
use crate::shared::output::{Out, Record, Source};
use crate::shared::pages::{ALL, Limit, Part};
use crate::shared::teams;
use crate::shared::values::one_of;
use crate::shared::watch::watch;

/// The filters of a list or selection. The state filter is separate, because its values differ per noun.
#[derive(Debug, Clone, Args)]
pub(crate) struct Filters {
    /// Match only entries that contain all these words in a name, label, tool, error or id. Ignores case
    #[arg(short, long, value_name = "TEXT")]
    search: Option<String>,
    #[command(flatten)]
    pub(crate) labels: Labels,
    /// Match only entries of this team
    #[arg(long, value_parser = teams::parse_name)]
    team: Option<String>,
    /// Match only entries created at or after this time. Examples: 2h (two hours ago), yesterday, 14:30, 2026-12-24
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Match only entries created before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

impl Filters {
    /// Converts the filters to the wire query.
    pub(crate) fn query(&self, states: &[String]) -> Result<Query> {
        let moment = |option: &str, text: &Option<String>| {
            let read = text.as_deref().map(parse_moment).transpose();
            // On the wire 0 means no bound.
            read.map(|moment| moment.map_or(0, |moment| moment.0.max(1)))
                .map_err(|problem| {
                    Failure::usage(format!("{option}: {problem}"), format!("write {option} 2h"))
                })
        };
        Ok(Query {
            text: self.search.clone().unwrap_or_default(),
            selector: self.labels.selector().to_string(),
            team: self.team.clone().unwrap_or_default(),
            states: states.iter().filter(|state| !state.is_empty()).cloned().collect(),
            since_ms: moment("--since", &self.since)?,
            until_ms: moment("--until", &self.until)?,
            ..Query::default()
        })
    }
}

/// The options of an `ls`.
#[derive(Debug, Args)]
pub(crate) struct Search {
    #[command(flatten)]
    pub(crate) filters: Filters,
    /// The field to sort by. Use label:KEY to sort by a label of the node
    #[arg(long, visible_alias = "sort-by", value_name = "FIELD")]
    #[arg(value_parser = one_of(&["id", "name", "state", "created", "changed", "node"]))]
    sort: Option<String>,
    /// Sort descending. Without --sort: newest first
    #[arg(short = 'r', long, visible_alias = "reverse")]
    desc: bool,
    /// Print the number of matches, in total and per state, instead of the list
    #[arg(long)]
    count: bool,
    /// Keep running and print each change, until interrupted
    #[arg(short, long, conflicts_with_all = ["count", "sort", "desc"])]
    watch: bool,
    #[command(flatten)]
    limit: Limit,
}

/// Which entries a list shows when no sort order is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    /// The first entries by id.
    First,
    /// The first entries by id, with the label selector also applied on the client.
    Labelled,
    /// The newest entries, printed oldest first.
    Newest,
}

/// The request fields that all lists share.
pub(crate) struct ListFields {
    pub(crate) page: Option<Page>,
    pub(crate) query: Option<Query>,
    /// The state filter, if it has exactly one state. Replicas of every release support this field.
    pub(crate) state: String,
}

fn asked(query: &Query, page: Page) -> ListFields {
    let state = match query.states.as_slice() {
        [one] => one.clone(),
        _ => String::new(),
    };
    ListFields {
        page: Some(page),
        query: Some(query.clone()),
        state,
    }
}

fn applied(page: Option<&PageInfo>) -> bool {
    page.is_some_and(|page| page.query_applied)
}

fn too_old(source: Source) -> Failure {
    let message = format!(
        "replica {} runs a release that cannot search, sort or count lists",
        source.served_by
    );
    Failure::local(
        Class::Unsupported,
        message,
        "upgrade it, or choose another with --endpoint: palyra cluster status",
    )
}

impl Search {
    /// Whether a filter other than a state is given.
    pub(crate) fn is_filtered(&self) -> bool {
        self.filters
            .query(&[])
            .is_ok_and(|query| query != Query::default())
    }

    fn query(&self, states: &[String]) -> Result<Query> {
        Ok(Query {
            sort: self.sort.clone().unwrap_or_default(),
            descending: self.desc,
            counts: self.count,
            ..self.filters.query(states)?
        })
    }

    /// Returns a list of nodes, for an output format that the caller prints.
    pub(crate) async fn fetch<T>(
        &self,
        client: &Client,
        states: &[String],
        fetch: impl AsyncFn(ListFields) -> Result<Part<T>>,
    ) -> Result<Vec<T>> {
        if self.count || self.watch {
            return Err(Failure::usage(
                "this output format has neither --count nor --watch",
                "leave that option out",
            ));
        }
        teams::require(client, self.filters.team.is_some()).await?;
        Ok(gather(&self.query(states)?, Listing::Labelled, self.limit, fetch)
            .await?
            .0)
    }

    /// Prints the list, its counts or its changes. Returns the items if it printed a list.
    pub(crate) async fn run<T: Record + Clone>(
        &self,
        client: &Client,
        out: Out,
        states: &[String],
        listing: Listing,
        fetch: impl AsyncFn(&Client, ListFields) -> Result<Part<T>>,
    ) -> Result<Option<Vec<T>>> {
        let query = self.query(states)?;
        teams::require(client, self.filters.team.is_some()).await?;
        if self.count {
            let (_, page, source) = fetch(
                client,
                asked(
                    &query,
                    Page {
                        after: String::new(),
                        limit: 1,
                    },
                ),
            )
            .await?;
            let page = page
                .filter(|page| page.query_applied)
                .ok_or_else(|| too_old(source))?;
            return print_counts(out, page, source).map(|()| None);
        }
        let list = async |client: Client, limit| {
            gather(&query, listing, limit, async |asked| fetch(&client, asked).await).await
        };
        if self.watch {
            watch(client, out, self.limit.count(), async |client| {
                list(client, ALL).await
            })
            .await?;
            return Ok(None);
        }
        let (mut items, source) = list(client.clone(), self.limit).await?;
        // Remove duplicates: an item appears on two pages if its sort key changed between the requests.
        let mut seen = BTreeSet::new();
        items.retain(|item| seen.insert(item.key()));
        out.list(&items, source)?;
        Ok(Some(items))
    }
}

/// Fetches the pages that `limit` needs, and no more.
async fn gather<T>(
    query: &Query,
    listing: Listing,
    limit: Limit,
    fetch: impl AsyncFn(ListFields) -> Result<Part<T>>,
) -> Result<(Vec<T>, Source)> {
    let older = Query {
        states: query.states.iter().take(1).cloned().collect(),
        selector: if listing == Listing::Labelled {
            query.selector.clone()
        } else {
            String::new()
        },
        ..Query::default()
    };
    let ignored = Cell::new(false);
    let checked = async |query: &Query, page| {
        let part = fetch(asked(query, page)).await?;
        if !applied(part.1.as_ref()) && *query != older {
            ignored.set(true);
            return Err(too_old(part.2));
        }
        Ok(part)
    };
    if listing != Listing::Newest || query.descending || !query.sort.is_empty() || limit == ALL {
        return limit.all(async |page| checked(query, page).await).await;
    }
    let newest = Query {
        descending: true,
        ..query.clone()
    };
    match limit
        .take("newest", async |page| checked(&newest, page).await)
        .await
    {
        Ok((items, source)) => Ok((items.into_iter().rev().collect(), source)),
        Err(_) if ignored.get() => limit.newest(async |page| checked(query, page).await).await,
        Err(failure) => Err(failure),
    }
}

#[derive(Serialize)]
struct Counts {
    total: u64,
    counts: BTreeMap<String, u64>,
}

/// Prints the counts of a page.
pub(crate) fn print_counts(out: Out, page: PageInfo, source: Source) -> Result {
    let view = Counts {
        total: page.total,
        counts: page.counts,
    };
    let mut facts = vec![("matching", view.total.to_string())];
    facts.extend(
        view.counts
            .iter()
            .map(|(state, count)| (state.as_str(), count.to_string())),
    );
    out.one(&view, source, &facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fetches the last three of 2,500 numbers, and counts the requests.
    async fn newest(query: Query, query_applied: bool) -> Result<(Vec<usize>, usize)> {
        let calls = Cell::new(0);
        let found = gather(
            &query,
            Listing::Newest,
            Limit::of(3),
            async |asked: ListFields| {
                calls.set(calls.get() + 1);
                let page = asked.page.unwrap();
                let from = page.after.parse().unwrap_or(0);
                let to = 2_500.min(from + page.limit as usize);
                let down = query_applied && asked.query.unwrap().descending;
                let items = (from..to).map(|at| if down { 2_499 - at } else { at }).collect();
                let next = if to < 2_500 { to.to_string() } else { String::new() };
                Ok((
                    items,
                    Some(PageInfo {
                        next,
                        query_applied,
                        ..PageInfo::default()
                    }),
                    Source::default(),
                ))
            },
        );
        Ok((found.await?.0, calls.get()))
    }

    #[tokio::test]
    async fn list_of_newest_entries_is_correct_with_both_old_and_new_replicas() {
        let last = vec![2_497, 2_498, 2_499];
        assert_eq!(newest(Query::default(), true).await.unwrap(), (last.clone(), 1));
        assert_eq!(newest(Query::default(), false).await.unwrap(), (last, 4));
        let text = Query {
            text: "web".into(),
            ..Query::default()
        };
        assert_eq!(newest(text, false).await.unwrap_err().exit_code(), 5);
    }
}
