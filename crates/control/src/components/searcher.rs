//! The seam to the full-text index, which lies in a file.

use futures::future::BoxFuture;
use palyra_proto::journal::v1::SearchResponse;
use palyra_replica::Replica;
use palyra_state::Cursor;

use crate::base::error::Error;

/// A search of an admitted operator.
#[derive(Clone, Debug)]
pub struct Search {
    /// What was typed.
    pub text: String,
    /// Whether rows are redacted.
    pub is_viewer: bool,
    /// Only rows before this one.
    pub before: Option<Cursor>,
    /// The most hits.
    pub limit: u32,
}

/// Answers with hits and freshness.
pub type Searcher =
    Box<dyn Fn(Replica, Search) -> BoxFuture<'static, Result<SearchResponse, Error>> + Send + Sync>;
