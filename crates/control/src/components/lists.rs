//! Paging, filtering and sorting for every kind of record.
//!
//! A [`Kind`] presents its records as [`Item`]s, and a [`Collector`] keeps those of one page. A search holds at most
//! two pages of keys, however many records match. A cursor is a position in the sort order, so any replica can continue
//! it. The reasons are in docs/design/decisions/lists.md.

mod directory;
pub(crate) mod journal;
pub(crate) mod kinds;
mod notable;
mod order;
mod query;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use palyra_proto::common::v1::PageInfo;
use palyra_proto::label::v1::ListLabelsResponse;
use palyra_replica::{Replica, View};
use palyra_state::tables::Table;
use palyra_state::{Id, Read};
use tokio::sync::Semaphore;

use crate::base::limits::{PAGE_BYTES, SEARCHES};
use crate::base::sync::Mutex;
use directory::{Directory, Entry, Shown};
pub(crate) use kinds::Kind;
use kinds::Source;
use order::Order;
pub(crate) use query::{Query, selector as parse_selector, selector_with};
pub(crate) use summary::Summary;

/// The fields of a record that filters and sorting use.
#[derive(Default)]
struct Item<'a> {
    id: Id,
    name: &'a str,
    state: &'static str,
    /// An additional state, such as `cordoned`.
    flag: Option<&'static str>,
    created: u64,
    changed: u64,
    /// Extra texts to search, in addition to the item's name and its node's name.
    texts: &'a [&'a str],
    node_id: Option<Id>,
    /// The item's node, if already loaded. Otherwise it is read when the query needs it.
    node: Option<&'a Entry>,
}

/// A record that is on the page.
#[derive(Debug)]
pub(crate) struct Hit {
    key: Vec<u8>,
    pub(crate) id: Id,
    pub(crate) name: String,
    pub(crate) state: &'static str,
}

/// One page of search results.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) hits: Vec<Hit>,
    pub(crate) page: PageInfo,
    /// The time at which states such as "expired" were evaluated.
    pub(crate) now: u64,
    order: Order,
}

impl Found {
    /// Loads the page's records. The page ends early if the response would become too large.
    pub(crate) fn records<V: prost::Message + Default>(
        &mut self,
        view: &dyn Read,
        table: &Table<V>,
    ) -> Vec<V> {
        let (mut records, mut bytes) = (Vec::with_capacity(self.hits.len()), 0);
        for (at, hit) in self.hits.iter().enumerate() {
            let Some(value) = view.get(&table.key(hit.id)) else {
                continue;
            };
            bytes += value.len();
            if bytes > PAGE_BYTES && at > 0 {
                self.page.next = self.order.cursor(&self.hits[at - 1]);
                break;
            }
            records.push(table.decode(&value));
        }
        records
    }

    /// Collects the messages for the page's hits. The page ends early if the response would become too large.
    pub(crate) fn fit<M: prost::Message>(&mut self, messages: impl IntoIterator<Item = M>) -> Vec<M> {
        let (mut kept, mut bytes) = (Vec::with_capacity(self.hits.len()), 0);
        for message in messages {
            bytes += message.encoded_len();
            if bytes > PAGE_BYTES && !kept.is_empty() {
                self.page.next = self.order.cursor(&self.hits[kept.len() - 1]);
                break;
            }
            kept.push(message);
        }
        kept
    }
}

/// Runs this replica's list queries, and owns its device directory.
pub(crate) struct Lists {
    directory: Arc<Mutex<Directory>>,
    pub(crate) notable: Arc<Mutex<notable::Newest>>,
    turns: Arc<Semaphore>,
}

impl Default for Lists {
    fn default() -> Lists {
        Lists {
            directory: Arc::default(),
            notable: Arc::default(),
            turns: Arc::new(Semaphore::new(SEARCHES)),
        }
    }
}

impl Lists {
    /// Returns the page of `view` that the query asks for.
    pub(crate) async fn search(&self, replica: &Replica, view: &View, query: Query) -> Found {
        let view = query
            .team
            .as_ref()
            .map_or_else(|| view.clone(), |team| view.within(team));
        let (directory, replica) = (Arc::clone(&self.directory), replica.clone());
        let scans = query.scans();
        let work = move || search(&directory, &replica, &view, &query);
        if scans {
            self.in_turn(work).await
        } else {
            palyra_platform::blocking(work).await
        }
    }

    /// Adds every device of `view` to a summary, and returns the counts.
    pub(crate) async fn summarize(
        &self,
        replica: &Replica,
        view: &View,
        mut summary: Summary,
    ) -> ListLabelsResponse {
        let (directory, replica, view) = (Arc::clone(&self.directory), replica.clone(), view.clone());
        let work = move || {
            let mut directory = directory.lock();
            if let Some(entries) = directory.shown(&replica, &view) {
                entries
                    .iter(None, false)
                    .for_each(|entry| summary.add(&view, entry));
                return summary.finish();
            }
            drop(directory);
            let _ = directory::read_all(&view, None, false, &mut |entry| {
                summary.add(&view, &entry);
                ControlFlow::Continue(())
            });
            summary.finish()
        };
        self.in_turn(work).await
    }

    /// Runs a long scan on a blocking thread. The thread holds the permit, so cancelling the call does not release it.
    pub(crate) async fn in_turn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        palyra_platform::blocking(move || {
            let _turn = turn;
            work()
        })
        .await
    }
}

fn search(directory: &Mutex<Directory>, replica: &Replica, view: &View, query: &Query) -> Found {
    let now = replica.log_ms().max(palyra_state::clock(view));
    if matches!(query.kind.source, Source::Directory { .. }) && query.scans() && query.ids.is_none() {
        let mut directory = directory.lock();
        if let Some(entries) = directory.shown(replica, view) {
            return collect(view, now, Some(entries), query);
        }
    }
    collect(view, now, None, query)
}

fn collect(view: &dyn Read, now: u64, entries: Option<Shown<'_>>, query: &Query) -> Found {
    let mut collector = Collector {
        view,
        now,
        query,
        hits: Vec::new(),
        cutoff: None,
        total: 0,
        counts: BTreeMap::new(),
        key: Vec::new(),
        text: String::new(),
    };
    kinds::walk(&mut collector, entries);
    collector.finish()
}

/// Collects the matching items that sort first, enough for one page.
struct Collector<'a> {
    view: &'a dyn Read,
    now: u64,
    query: &'a Query,
    hits: Vec<Hit>,
    /// The upper bound for sort keys: items that sort after it cannot be on the page.
    cutoff: Option<Vec<u8>>,
    total: u64,
    counts: BTreeMap<&'static str, u64>,
    /// These two buffers are reused, to avoid an allocation per item.
    key: Vec<u8>,
    text: String,
}

impl Collector<'_> {
    /// Considers an item for the page. Items must arrive in id order, in the query's direction.
    fn offer(&mut self, item: &Item<'_>) -> ControlFlow<()> {
        let query = self.query;
        let wanted = query.wants(item.state, item.flag);
        let elsewhere = query.node.is_some() && query.node != item.node_id;
        if !(wanted || query.counts) || elsewhere || !query.created.contains(&item.created) {
            return ControlFlow::Continue(());
        }
        let missing = item.node_id.filter(|_| item.node.is_none() && query.needs_node());
        let read = missing.and_then(|id| Entry::read(self.view, id));
        let node = item.node.or(read.as_ref());
        let names = [item.name, node.map_or("", Entry::name)];
        let texts = names.iter().chain(item.texts).copied();
        // A run without a worker matches no label selector, not even a negative one.
        let labelled =
            query.selector.is_all() || node.is_some_and(|node| node.matches(self.view, &query.selector));
        if !labelled || !query.words.occur(Some(item.id), texts, &mut self.text) {
            return ControlFlow::Continue(());
        }
        if query.counts {
            self.total += u64::from(wanted);
            for state in item.flag.into_iter().chain([item.state]) {
                *self.counts.entry(state).or_default() += 1;
            }
        }
        if wanted {
            self.keep(item, node);
        }
        if query.stops_early() && self.hits.len() > query.limit {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn keep(&mut self, item: &Item<'_>, node: Option<&Entry>) {
        let Query {
            order, after, limit, ..
        } = self.query;
        order.write_key(item, node, self.cutoff.as_deref(), &mut self.key);
        let beyond = |bound: &Vec<u8>| order.compare(&self.key, bound).is_gt();
        if !after.as_ref().is_none_or(beyond) || self.cutoff.as_ref().is_some_and(beyond) {
            return;
        }
        self.hits.push(Hit {
            key: self.key.clone(),
            id: item.id,
            name: item.name.to_owned(),
            state: item.state,
        });
        if self.hits.len() > 2 * limit {
            // Keep one extra hit, to detect whether there is a next page.
            self.hits
                .select_nth_unstable_by(*limit, |a, b| order.compare(&a.key, &b.key));
            self.hits.truncate(limit + 1);
            self.cutoff = Some(self.hits[*limit].key.clone());
        }
    }

    fn finish(mut self) -> Found {
        let Query { order, limit, .. } = self.query;
        self.hits.sort_unstable_by(|a, b| order.compare(&a.key, &b.key));
        let mut page = PageInfo {
            query_applied: true,
            total: self.total,
            ..PageInfo::default()
        };
        if self.hits.len() > *limit {
            self.hits.truncate(*limit);
            page.next = order.cursor(&self.hits[limit - 1]);
        }
        if self.query.counts {
            let count = |state: &str| (state.to_owned(), self.counts.get(state).copied().unwrap_or(0));
            page.counts = self.query.kind.all_states().into_iter().map(count).collect();
        }
        Found {
            hits: self.hits,
            now: self.now,
            page,
            order: order.clone(),
        }
    }
}
