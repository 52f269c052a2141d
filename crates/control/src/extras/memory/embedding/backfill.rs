//! The leader's loop that embeds the items which lack a vector of the configured model.
//!
//! An item is charged to its author, and to its scope's project. Each [`Payer`] has a queue with its own backoff, and
//! the queues take turns, so an exhausted budget delays only its own items. The queues are derived from the state, so a
//! new leader continues where the old one stopped.
//!
//! When a batch fails, the loop embeds a fixed text. If that fails too, the provider is at fault. Otherwise the loop
//! halves the batch, and then the text, until the provider accepts it. An item that is still refused is set aside.
//!
//! Invariant: the problem that the loop stores in the state never quotes an item.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use palyra_platform::{self as platform, Instant};
use palyra_state::memory::{self, Embedding, Scope, StoreVectors, Totals};
use palyra_state::models::{self, Budget, Provider};
use palyra_state::{Id, Read};

use super::{Failure, Fault, Payer, embed};
use crate::control::background::log_failure;
use crate::control::handle::Handle;

/// How often the leader looks for new items.
const INTERVAL: Duration = Duration::from_millis(500);
/// The most items in one call. This is the default limit of some embedding servers.
const BATCH: usize = 32;
/// A batch ends once its texts have this many bytes, which keeps its reservation of tokens small.
const BATCH_BYTES: usize = 48 * 1024;
/// A refused text of up to this many bytes is not shortened further.
const SHORTEST: usize = 256;
/// The text that shows whether the provider works at all.
const PROBE: &str = "test";
/// The first and the longest delay after a failure.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The number of consecutive failures after which a problem is reported.
const LASTING: u32 = 3;

/// Items that wait for a vector, newest first.
#[derive(Default)]
struct Queue {
    ids: VecDeque<Id>,
    failures: u32,
    retry_at: Option<Instant>,
    cause: String,
}

impl Queue {
    fn is_ready(&self) -> bool {
        !self.ids.is_empty() && self.retry_at.is_none_or(|at| at <= platform::now())
    }

    fn fail(&mut self, failure: Failure) {
        let delay = (BACKOFF.0 * (1 << self.failures.min(16))).max(failure.retry_after);
        self.retry_at = Some(platform::now() + delay.min(BACKOFF.1));
        self.failures = self.failures.saturating_add(1);
        self.cause = failure.cause;
    }
}

/// Selects a queue. The items that the provider has refused are in a second queue of their payer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    is_refused: bool,
    payer: Payer,
}

/// The work that remains for one embedding model.
#[derive(Default)]
struct Backlog {
    generation: u64,
    /// The scopes when the queues were last compared with the state.
    scopes: Vec<Scope>,
    settings: (Vec<Provider>, Vec<Budget>),
    queues: BTreeMap<Lane, Queue>,
}

/// Runs until this replica stops.
pub(crate) async fn run(handle: Handle) {
    let (mut backlog, mut pause) = (Backlog::default(), INTERVAL);
    while handle.pause(pause).await {
        pause = INTERVAL;
        if !handle.acts_as_leader() {
            backlog = Backlog::default();
            continue;
        }
        let totals = memory::totals(&handle.view());
        if totals.model.is_empty() || totals.embedded == totals.items {
            backlog = Backlog::default();
        } else {
            let view = handle.view();
            backlog = platform::blocking(move || backlog.refreshed(&view)).await;
            // Comparing a long backlog with the state is slow, so do several rounds in between.
            let began = platform::now();
            while backlog.round(&handle).await {
                if began.elapsed() > 2 * INTERVAL {
                    pause = Duration::ZERO;
                    break;
                }
            }
        }
        if let Some(problem) = backlog.problem().filter(|problem| *problem != totals.problem) {
            let report = StoreVectors {
                generation: totals.generation,
                vectors: Vec::new(),
                problem: Some(problem),
            };
            log_failure("embedding", handle.as_system(report).await);
        }
    }
}

impl Backlog {
    /// Adds new items to the queues, and removes those that no longer need a vector.
    fn refreshed(mut self, state: &dyn Read) -> Backlog {
        let generation = memory::totals(state).generation;
        if generation != self.generation {
            self = Backlog::default();
            self.generation = generation;
        }
        let settings = (models::providers(state), models::budgets(state));
        if settings != self.settings {
            // An admin may have fixed the cause, so retry at once.
            self.queues.values_mut().for_each(|queue| queue.retry_at = None);
            self.settings = settings;
        }
        let scopes = memory::scopes(state);
        if scopes == self.scopes {
            return self;
        }
        self.scopes = scopes;
        let waiting = memory::unembedded(state, None, usize::MAX);
        let mut new: BTreeSet<Id> = waiting.into_iter().map(|(_, id)| id).collect();
        self.queues.retain(|_, queue| {
            queue.ids.retain(|id| new.remove(id));
            !queue.ids.is_empty()
        });
        let mut payers = BTreeMap::new();
        for item in new.into_iter().filter_map(|id| memory::item(state, id, 0)) {
            let principal = format!("{}/{}", item.author, item.token);
            let payer = payers
                .entry((principal, item.scope))
                .or_insert_with_key(|(principal, scope)| {
                    Payer::new(state, principal.trim_end_matches('/').to_owned(), scope)
                });
            let lane = Lane {
                is_refused: false,
                payer: payer.clone(),
            };
            self.queues.entry(lane).or_default().ids.push_front(item.id);
        }
        self
    }

    /// Embeds one batch of each queue that is ready. Returns whether there was any.
    async fn round(&mut self, handle: &Handle) -> bool {
        let ready = self.queues.iter().filter(|(_, queue)| queue.is_ready());
        let ready: Vec<Lane> = ready.map(|(lane, _)| lane.clone()).collect();
        for lane in &ready {
            let queue = self.queues.entry(lane.clone()).or_default();
            let mut batch = Batch::take(handle, queue, lane, self.generation);
            let outcome = batch.embed().await;
            if batch.has_progressed {
                (queue.failures, queue.retry_at) = (0, None);
            }
            if let Err(failure) = outcome {
                queue.fail(failure);
                queue.ids.extend(batch.parts.iter().flatten().map(|(id, _)| *id));
            }
            if let Some(id) = batch.refused.first() {
                let aside = Lane {
                    is_refused: true,
                    payer: lane.payer.clone(),
                };
                let aside = self.queues.entry(aside).or_default();
                let cause = format!(
                    "the model fails for the item {id} but not for other text; it is retried, and \
                     `palyra memory show {id}` shows it"
                );
                aside.fail(Failure::new(Fault::Provider, cause));
                aside.ids.extend(&batch.refused);
            }
        }
        !ready.is_empty()
    }

    /// Returns the problem to report, which is empty if nothing fails, or `None` if it is too early to tell.
    fn problem(&self) -> Option<String> {
        let is_failing = |(_, queue): &(&Lane, &Queue)| queue.failures > 0 && !queue.ids.is_empty();
        let mut failing = self.queues.iter().filter(is_failing).peekable();
        if failing.peek().is_none() {
            return Some(String::new());
        }
        let (lane, queue) = failing.find(|(_, queue)| queue.failures >= LASTING)?;
        let problem = format!(
            "items of {} are not embedded: {}",
            lane.payer.principal, queue.cause
        );
        let problem = problem.replace(char::is_control, " ");
        Some(problem[..problem.floor_char_boundary(memory::PROBLEM_MAX)].to_owned())
    }
}

/// Items of one payer that are being embedded.
struct Batch<'a> {
    handle: &'a Handle,
    payer: &'a Payer,
    generation: u64,
    /// The ids and texts that remain, with one list for each call. The last list is next.
    parts: Vec<Vec<(Id, String)>>,
    refused: Vec<Id>,
    /// Whether any item was embedded.
    has_progressed: bool,
}

impl<'a> Batch<'a> {
    fn take(handle: &'a Handle, queue: &mut Queue, lane: &'a Lane, generation: u64) -> Batch<'a> {
        let (view, mut texts, mut bytes) = (handle.view(), Vec::new(), 0);
        let now = handle.now_ms(&view);
        for _ in 0..if lane.is_refused { 1 } else { BATCH } {
            let Some(id) = queue.ids.pop_front() else { break };
            if let Some(item) = memory::item(&view, id, now) {
                bytes += item.text.len();
                texts.push((id, item.text));
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        Batch {
            handle,
            payer: &lane.payer,
            generation,
            parts: Vec::from_iter((!texts.is_empty()).then_some(texts)),
            refused: Vec::new(),
            has_progressed: false,
        }
    }

    /// Embeds and stores the parts. After an error, `parts` has the items that are neither stored nor refused.
    async fn embed(&mut self) -> Result<(), Failure> {
        let mut probed = 0;
        while let Some(part) = self.parts.last() {
            let mut totals = memory::totals(&self.handle.view());
            if totals.embedded == 0 {
                totals.dimensions = probed;
            }
            if totals.generation != self.generation || !self.handle.acts_as_leader() {
                let cause = "the leader or the model has changed".to_owned();
                return Err(Failure::new(Fault::Unavailable, cause));
            }
            let Err(failure) = self.store(&totals, part).await else {
                self.parts.pop();
                self.has_progressed = true;
                continue;
            };
            match failure.fault {
                Fault::Budget if part.len() > 1 => {}
                Fault::Budget | Fault::Unavailable => return Err(failure),
                // Report the probe's failure, because the provider's message about a batch may quote an item.
                Fault::Provider => {
                    let probe = embed(self.handle, &totals, (None, self.payer), &[PROBE]).await?;
                    probed = probe.first().map_or(0, |vector| vector.bytes().len() as u32);
                }
            }
            self.shrink();
        }
        Ok(())
    }

    async fn store(&self, totals: &Totals, part: &[(Id, String)]) -> Result<(), Failure> {
        let texts: Vec<&str> = part.iter().map(|(_, text)| text.as_str()).collect();
        let vectors = embed(self.handle, totals, (None, self.payer), &texts).await?;
        let embeddings = part.iter().zip(vectors).map(|((id, _), vector)| Embedding {
            id: *id,
            bytes: Bytes::copy_from_slice(vector.bytes()),
        });
        let command = StoreVectors {
            generation: self.generation,
            vectors: embeddings.collect(),
            problem: None,
        };
        self.handle.as_system(command).await?;
        Ok(())
    }

    /// Halves the next part, or its only text. An item whose text is already short is refused.
    fn shrink(&mut self) {
        let mut part = self.parts.pop().unwrap_or_default();
        match part.as_mut_slice() {
            [(id, text)] if text.len() <= SHORTEST => return self.refused.push(*id),
            [(_, text)] => text.truncate(text.floor_char_boundary(text.len() / 2)),
            all => {
                let half = all.len() / 2;
                self.parts.push(part.split_off(half));
            }
        }
        self.parts.push(part);
    }
}
