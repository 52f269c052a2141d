//! Manages this replica's full-text index. It is created by the first search and then follows the journal.
//!
//! An index error never stops the replica: the index is deleted and rebuilt.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use palyra_control::{Control, Error, FeedRefusal, Search, convert, events_wire};
use palyra_proto::journal::v1::{SearchHit, SearchResponse};
use palyra_replica::Replica;
use palyra_search::{Index, Query};
use tokio::sync::Mutex;

use crate::base::config::SearchSection;
use crate::data_dir::files;

const FOLDER: &str = "search";
/// The polling interval once the index has caught up with the journal.
const REST: Duration = Duration::from_secs(1);
/// How long a search waits for the index to catch up before it returns partial results.
const TIMEOUT: Duration = Duration::from_secs(1);

struct IndexDir {
    path: PathBuf,
    max_bytes: u64,
    index: Option<Index>,
}

impl IndexDir {
    fn with<T>(&mut self, work: impl Fn(&mut Index) -> Result<T, palyra_search::Error>) -> anyhow::Result<T> {
        let mut attempt = || {
            let open = || {
                files::make_private_dir(&self.path)?;
                anyhow::Ok(Index::open(&self.path, self.max_bytes)?)
            };
            let done = self.index.take().map_or_else(open, Ok).and_then(|mut index| {
                let done = work(&mut index)?;
                self.index = Some(index);
                Ok(done)
            });
            done.inspect_err(|error| {
                tracing::warn!(%error, "the search index failed and will be deleted");
                let _ = std::fs::remove_dir_all(&self.path);
            })
        };
        attempt().or_else(|_| attempt())
    }
}

/// Returns the size on disk, in bytes, of the search index in this data directory.
pub(crate) fn size(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join(FOLDER))
        .into_iter()
        .flatten()
        .flatten();
    files
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.len())
        .sum()
}

/// Enables search requests, and returns the task that keeps the index up to date.
pub(crate) fn serve(
    dir: &Path,
    config: &SearchSection,
    control: &Control,
    replica: Replica,
) -> impl Future<Output = ()> + Send + use<> {
    let (path, max_bytes, is_enabled) = (dir.join(FOLDER), config.max_size.get() as u64, config.enabled);
    // Delete the index if search is off, or if it was built by another release or with another size limit.
    if !is_enabled || !Index::exists(&path, max_bytes) {
        let _ = std::fs::remove_dir_all(&path);
    }
    let folder = Arc::new(Mutex::new(IndexDir {
        path,
        max_bytes,
        index: None,
    }));
    let shared = Arc::clone(&folder);
    control.search_with(Box::new(move |replica, search| {
        if is_enabled {
            Box::pin(answer(Arc::clone(&shared), replica, search))
        } else {
            Box::pin(std::future::ready(Err(FeedRefusal::SearchOff.into())))
        }
    }));
    async move {
        loop {
            let (is_open, begun) = (folder.lock().await.index.is_some(), Instant::now());
            let is_behind = is_open && {
                let (mut folder, replica) = (Arc::clone(&folder).lock_owned().await, replica.clone());
                let step =
                    tokio::task::spawn_blocking(move || folder.with(|index| index.follow(&replica.view())));
                matches!(step.await, Ok(Ok(false)))
            };
            // While catching up, sleep as long as the last step took, so that indexing uses at most half a core.
            tokio::time::sleep(if is_behind { begun.elapsed() } else { REST }).await;
        }
    }
}

async fn answer(
    folder: Arc<Mutex<IndexDir>>,
    replica: Replica,
    search: Search,
) -> Result<SearchResponse, Error> {
    let next = "give words, \"a phrase\" or a prefix*".to_owned();
    let query = Query::parse(&search.text).map_err(|cause| Error::Invalid {
        field: "text",
        cause,
        next,
    })?;
    let begun = Instant::now();
    let mut folder = folder.lock_owned().await;
    let found = tokio::task::spawn_blocking(move || {
        // Take the view under the lock. An earlier view might lack rows that the index already contains.
        let view = replica.view();
        folder.with(|index| {
            let mut complete = index.follow(&view)?;
            while !complete && begun.elapsed() < TIMEOUT {
                complete = index.follow(&view)?;
            }
            let head = index.head(&view)?.unwrap_or_default();
            let hits = index.find(&view, &query, search.is_viewer, search.before, search.limit)?;
            // Report that the index lacks older rows only if the page has room for them.
            let lacks_older = complete && hits.len() < search.limit as usize;
            let truncated = index.truncated_before(&view)?.filter(|_| lacks_older);
            Ok(SearchResponse {
                hits: hits
                    .into_iter()
                    .map(|hit| SearchHit {
                        row: Some(events_wire::row(hit.row)),
                        excerpt: hit.excerpt,
                    })
                    .collect(),
                complete: complete && truncated.is_none(),
                truncated_before_ms: truncated.unwrap_or(0),
                indexed: Some(convert::cursor(head.cursor())),
                indexed_at_ms: head.at_ms,
                ..SearchResponse::default()
            })
        })
    });
    let found = found.await.map_err(anyhow::Error::from).flatten();
    found.map_err(|error| Error::Internal(format!("the search index: {error:#}")))
}
