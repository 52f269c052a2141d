//! Gets the vectors of texts from the embedding model, through the model gateway, so that budgets apply.
//!
//! Recall embeds its query as the caller. [`backfill`] is the leader's loop that embeds the stored items.

pub(crate) mod backfill;

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_openai::{Request, items, text};
use palyra_state::{Actor, Code, Read, memory, models};
use serde_json::{Value, json};

use super::index::Vector;
use crate::base::error::Error;
use crate::control::handle::Handle;
use crate::extras::models::{CallSpec, call};

/// The principal and project whose budgets pay for embedding a text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Payer {
    /// An operator (`ann`) or a token (`ann/ci`).
    principal: String,
    project: String,
}

impl Payer {
    /// Charges a project's scope to that project. An operator's scope is charged to the principal's first project, if
    /// there is one, because a member's model calls always count for a project.
    pub(super) fn new(state: &dyn Read, principal: String, scope: &str) -> Payer {
        let project = match scope.strip_prefix("project:") {
            Some(project) => Some(project.to_owned()),
            None => models::projects_of(state, &principal).into_iter().next(),
        };
        Payer {
            project: project.unwrap_or_default(),
            principal,
        }
    }
}

/// The cause of a failure with status 429 from the provider.
const THROTTLED: &str = "the model's provider responds with status 429; check its rate limit and quota";

/// The reason why texts were not embedded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A budget has too few tokens left. Fewer texts may still fit.
    Budget,
    /// The cluster cannot make the call now, or the provider limits its rate.
    Unavailable,
    /// The provider failed, or gave an unusable answer. One of the texts may be the cause.
    Provider,
}

/// Why texts were not embedded.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) fault: Fault,
    /// The problem, a semicolon, and the next step. For [`Fault::Provider`] it may quote one of the texts.
    pub(super) cause: String,
    /// How long the gateway asks to wait before a retry.
    pub(super) retry_after: Duration,
}

impl Failure {
    pub(super) fn new(fault: Fault, cause: String) -> Failure {
        Failure {
            fault,
            cause,
            retry_after: Duration::ZERO,
        }
    }

    fn unusable(cause: &str) -> Failure {
        let cause = format!("the embedding model {cause}; check its provider with `palyra provider ls`");
        Failure::new(Fault::Provider, cause)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::new(Fault::Unavailable, format!("{error}; {}", error.next()))
    }
}

/// Returns one vector for each text. The call is made as `caller`, or else by the cluster on behalf of the payer.
///
/// All vectors have the same number of dimensions, which is `totals.dimensions` unless that is 0.
pub(super) async fn embed(
    handle: &Handle,
    totals: &memory::Totals,
    (caller, payer): (Option<Actor>, &Payer),
    texts: &[&str],
) -> Result<Vec<Vector>, Failure> {
    let body = json!({"model": totals.model, "input": texts}).to_string();
    let request = Request::parse("embeddings", body.as_bytes());
    let order = CallSpec {
        request: request.map_err(|error| Failure::new(Fault::Unavailable, error.message))?,
        payer: caller
            .as_ref()
            .map_or_else(|| payer.principal.clone(), |_| String::new()),
        actor: caller.unwrap_or(Actor::System),
        project: payer.project.clone(),
        task_id: None,
        headers: BTreeMap::new(),
    };
    let (head, body) = call(handle, order).await?;
    let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
    if head.status == 200 {
        let dimensions = (totals.dimensions > 0).then_some(totals.dimensions as usize);
        return vectors_in(&answer, texts.len(), dimensions);
    }
    let cause = text(&answer["error"]["message"]);
    let is_own = |code: Code| cause.starts_with(&code.to_string());
    // Only a provider's fault may carry the provider's message, because the other causes are shown to every role.
    let (fault, cause) = match head.status {
        429 if is_own(Code::BudgetSpent) || is_own(Code::RateLimited) => (Fault::Budget, cause),
        429 => (Fault::Unavailable, THROTTLED),
        _ if is_own(Code::NotConfigured) => (Fault::Unavailable, cause),
        _ => (Fault::Provider, cause),
    };
    let seconds = head.headers.get("retry-after").and_then(|it| it.parse().ok());
    Err(Failure {
        retry_after: Duration::from_secs(seconds.unwrap_or(0)),
        ..Failure::new(fault, cause.to_owned())
    })
}

/// Checks a provider's answer, and returns its vectors in the order of the texts.
fn vectors_in(answer: &Value, texts: usize, dimensions: Option<usize>) -> Result<Vec<Vector>, Failure> {
    let mut data: Vec<&Value> = items(&answer["data"]).iter().collect();
    data.sort_by_key(|entry| entry["index"].as_u64());
    if !data
        .iter()
        .map(|entry| entry["index"].as_u64())
        .eq((0..texts as u64).map(Some))
    {
        return Err(Failure::unusable("did not return one vector for each text"));
    }
    let mut vectors: Vec<Vector> = Vec::new();
    for entry in data {
        let numbers = items(&entry["embedding"]).iter();
        let numbers: Vec<f64> = numbers.map(|it| it.as_f64().unwrap_or(f64::NAN)).collect();
        let (found, most) = (numbers.len(), memory::VECTOR_MAX);
        let vector = Vector::quantise(&numbers);
        let vector =
            vector.ok_or_else(|| Failure::unusable("returned an empty vector, or one without numbers"))?;
        if found > most {
            return Err(Failure::unusable(&format!(
                "has {found} dimensions, and the maximum is {most}"
            )));
        }
        let expected = dimensions.or(vectors.first().map(|first| first.bytes().len()));
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            let cause = format!(
                "the embedding model returned {found} dimensions instead of {expected}; if its provider has changed, \
                 run `palyra memory model --none`, and set the model again"
            );
            return Err(Failure::new(Fault::Provider, cause));
        }
        vectors.push(vector);
    }
    Ok(vectors)
}
