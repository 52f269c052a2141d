//! The `Recall` call: embeds the query if it can, and ranks the items of one scope.
//!
//! A recall never fails because of the embedding model. It then ranks by words, and its note gives the cause.

use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::common::v1::ReadInfo;
use palyra_proto::memory::v1 as wire;
use palyra_state::Actor;
use palyra_state::memory::{self, Access, Totals};
use palyra_state::policy::Principal;

use super::embedding::{Payer, embed};
use super::index::cache::with_index;
use super::index::{Query, Ranking, Vector};
use super::info_of;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::handle::Handle;

/// The maximum size of a query in bytes. The time of a search grows with the number of words.
const QUERY_MAX: usize = 2_048;
/// The default and the maximum number of hits. A full response stays below the message size limit.
const HITS: (u32, u32) = (10, 100);
/// How long a recall waits for the query's vector.
const EMBEDDING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the items of a scope that best match a query. The query is embedded at the caller's expense.
pub(crate) async fn recall(
    handle: &Handle,
    caller: &Caller,
    request: wire::RecallRequest,
) -> Result<wire::RecallResponse, Error> {
    recall_as(handle, caller.actor(), Some(caller.actor()), request).await
}

/// Recalls with the rights of `actor`. A task has no credential that could make the model call, so it passes no
/// `caller`, and the cluster makes the call at the actor's expense.
pub(crate) async fn recall_as(
    handle: &Handle,
    actor: Actor,
    caller: Option<Actor>,
    request: wire::RecallRequest,
) -> Result<wire::RecallResponse, Error> {
    let (mut query, limit) = parse(&request)?;
    let (view, read) = handle.read(request.read).await?;
    let scope = memory::resolve(&view, &actor, &request.scope, Access::Read)?;
    let (totals, now) = (memory::totals(&view), handle.now_ms(&view));
    let needs_vector = !request.words_only && memory::scope(&view, &scope).is_some();
    let principal = Principal::of(&view, &actor).unwrap_or_default().to_string();
    let payer = needs_vector.then(|| Payer::new(&view, principal, &scope));
    drop(view);
    let mut note = String::new();
    if let Some(payer) = payer {
        match embed_query(handle, caller, &totals, &payer, &request.query).await {
            Ok(vector) => query.vector = Some(vector),
            Err(cause) => note = format!("ranked by words only: {cause}"),
        }
    }
    with_index(handle, scope.clone(), move |index, view| {
        // This view is newer, so the caller's access and the model may have changed.
        memory::resolve(view, &actor, &scope, Access::Read)?;
        if memory::totals(view).generation != totals.generation && query.vector.take().is_some() {
            "ranked by words only: the embedding model has just changed".clone_into(&mut note);
        }
        let Ranking {
            hits,
            items,
            compared,
        } = index.search(&query, limit, now);
        if query.vector.is_some() && compared < items {
            note = format!(
                "{} of {items} items have no vector yet, and were ranked by words",
                items - compared
            );
        }
        let hits = hits.into_iter().filter_map(|(id, score)| {
            Some(wire::MemoryHit {
                item: Some(info_of(view, memory::item(view, id, now)?)),
                score: (f64::from(score) * 1e4).round() / 1e4,
            })
        });
        Ok(wire::RecallResponse {
            hits: hits.collect(),
            method: if compared > 0 { "hybrid" } else { "words" }.to_owned(),
            note,
            read: Some(ReadInfo {
                index: view.index(),
                ..read
            }),
        })
    })
    .await
}

/// Checks a request, and returns its query and the number of hits to return.
fn parse(request: &wire::RecallRequest) -> Result<(Query, usize), Error> {
    if request.query.len() > QUERY_MAX {
        let cause = format!(
            "it has {} bytes, and the maximum is {QUERY_MAX}",
            request.query.len()
        );
        return Err(Error::invalid(
            "query",
            cause,
            "use one question or a few key words",
        ));
    }
    if request.limit > HITS.1 {
        let cause = format!("{} is above the maximum of {} hits", request.limit, HITS.1);
        return Err(Error::invalid(
            "limit",
            cause,
            "ask for fewer, or list all items: palyra memory ls",
        ));
    }
    let query = Query::new(&request.query);
    if !query.has_words() {
        let next = "name a word to look for, or list all items: palyra memory ls";
        return Err(Error::invalid("query", "it has no letter or digit", next));
    }
    let limit = if request.limit == 0 { HITS.0 } else { request.limit };
    Ok((query, limit as usize))
}

/// Returns the query's vector, or the reason why there is none.
async fn embed_query(
    handle: &Handle,
    caller: Option<Actor>,
    totals: &Totals,
    payer: &Payer,
    query: &str,
) -> Result<Vector, String> {
    if totals.model.is_empty() {
        return Err("no embedding model is set; an admin can set one with `palyra memory model`".to_owned());
    }
    if totals.embedded == 0 {
        return Err("no item has a vector yet; see `palyra memory status`".to_owned());
    }
    let texts = [query.trim_start_matches('\u{feff}').trim()];
    let embedding = Box::pin(embed(handle, totals, (caller, payer), &texts));
    match platform::timeout(EMBEDDING_TIMEOUT, embedding).await {
        Ok(Ok(mut vectors)) => Ok(vectors.pop().unwrap_or_default()),
        Ok(Err(failure)) => Err(failure.cause),
        Err(_) => Err(format!(
            "the embedding model did not answer within {EMBEDDING_TIMEOUT:?}; see `palyra provider ls`"
        )),
    }
}
