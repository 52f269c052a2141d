//! The handler for full-text search of the journal. The server provides the index, as a [`Searcher`].

use std::sync::OnceLock;

use futures::future::BoxFuture;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::journal::v1 as wire;
use palyra_replica::Replica;
use palyra_state::Cursor;

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{next_page, page_size};
use crate::base::viewer;
use crate::components::lists::journal::cursor;
use crate::control::handle::Handle;
use crate::domains::events::wire::{add_names, titles};

/// The maximum number of search hits per page. It is low because each hit's excerpt may need a job result to be read.
const HITS_MAX: usize = 100;

/// A search request of an authorised operator.
#[derive(Clone, Debug)]
pub struct Search {
    /// The query text.
    pub text: String,
    /// Whether the caller is a viewer, for whom rows are redacted.
    pub is_viewer: bool,
    /// Only rows before this one.
    pub before: Option<Cursor>,
    /// The maximum number of hits.
    pub limit: u32,
}

type Hits = BoxFuture<'static, Result<wire::SearchResponse, Error>>;

/// Runs a search in the server's index, and returns the hits and how fresh the index is.
pub type Searcher = Box<dyn Fn(Replica, Search) -> Hits + Send + Sync>;

/// The server's [`Searcher`], bound to this replica.
pub(super) type Index = OnceLock<Box<dyn Fn(Search) -> Hits + Send + Sync>>;

pub(crate) async fn search_record(
    handle: &Handle,
    caller: &Caller,
    request: wire::SearchRequest,
) -> Result<wire::SearchResponse, Error> {
    let index = handle.local::<Index>();
    let searcher = index.get().ok_or(Error::Unavailable { leader_hint: None })?;
    let limit = page_size(request.page.as_ref()).min(HITS_MAX);
    let search = Search {
        text: request.text,
        is_viewer: viewer::is_viewer(caller),
        before: cursor(&request.page.unwrap_or_default().after)?,
        limit: limit as u32 + 1,
    };
    let (_, read) = handle.read(request.read).await?;
    let mut found = searcher(search).await?;
    let next = next_page(&mut found.hits, limit, |hit| {
        let at = hit.row.as_ref().and_then(|row| row.cursor).unwrap_or_default();
        format!("{}.{}", at.index, at.ordinal)
    });
    let rows = found.hits.iter_mut().filter_map(|hit| hit.row.as_mut());
    let names = add_names(&handle.view(), rows);
    Ok(wire::SearchResponse {
        page: Some(PageInfo {
            next,
            ..PageInfo::default()
        }),
        read: Some(read),
        names,
        titles: titles(
            &handle.view(),
            found.hits.iter().filter_map(|hit| hit.row.as_ref()),
        ),
        ..found
    })
}
