//! Full-text search of the record. The server has the index.

use palyra_proto::common::v1::PageInfo;
use palyra_proto::journal::v1 as wire;
use palyra_state::access::Role;

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{next_page, page_size};
use crate::components::lists::journal::cursor;
use crate::components::searcher::{Search, Searcher};
use crate::control::Control;
use crate::events::wire::add_names;

/// Hits of one page. Each may take reading a result for its excerpt.
const HITS_MAX: usize = 100;

impl Control {
    /// Names the index; the first one stays.
    pub fn search_with(&self, searcher: Searcher) {
        let _ = self.lists().searcher.set(searcher);
    }

    pub(crate) async fn search_record(
        &self,
        caller: &Caller,
        request: wire::SearchRequest,
    ) -> Result<wire::SearchResponse, Error> {
        let searcher = self
            .lists()
            .searcher
            .get()
            .ok_or(Error::Unavailable { leader_hint: None })?;
        let limit = page_size(request.page.as_ref()).min(HITS_MAX);
        let search = Search {
            text: request.text,
            is_viewer: !matches!(caller, Caller::Operator { role, .. } if *role > Role::Viewer),
            before: cursor(&request.page.unwrap_or_default().after)?,
            limit: limit as u32 + 1,
        };
        let (_, read) = self.read(request.read).await?;
        let mut found = searcher(self.replica().clone(), search).await?;
        let next = next_page(&mut found.hits, limit, |hit| {
            let at = hit.row.as_ref().and_then(|row| row.cursor).unwrap_or_default();
            format!("{}.{}", at.index, at.ordinal)
        });
        let rows = found.hits.iter_mut().filter_map(|hit| hit.row.as_mut());
        let names = add_names(&self.replica().view(), rows);
        Ok(wire::SearchResponse {
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
            names,
            ..found
        })
    }
}
