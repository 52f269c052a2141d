//! [`Evaluator`]: one parsed version of the access policy, with a cache of its decisions. All methods may block.
//!
//! A stored policy that this build cannot parse denies everything.

use std::collections::BTreeMap;
use std::sync::Arc;

use palyra_policy::{Action, Decision, Policy, Request};
use palyra_state::policy::{self, Principal, Resource};
use palyra_state::runs::StartRun;
use palyra_state::workers::{self, Worker};
use palyra_state::{Digest, Id, Read, limits};
use tokio::sync::Semaphore;

use crate::base::sync::Mutex;
use crate::components::blob_store::BlobStore;

/// The capacity of the decision cache: enough for a few run queues at the maximum number of workers.
const DECISIONS: usize = 32_768;
/// The maximum number of rules that a decision names, which bounds the size of a cache entry.
const RULES_NAMED: usize = 8;

/// A replica's in-memory state for the access policy.
pub(crate) struct Policies {
    newest: Mutex<Arc<Evaluator>>,
    /// Limits concurrent evaluations, so that a burst of calls cannot take all blocking threads.
    pub(crate) evaluating: Arc<Semaphore>,
    /// Ensures that the leader runs only one placement pass over the waiting runs at a time.
    pub(crate) placing: Arc<Semaphore>,
}

impl Policies {
    pub(crate) fn new() -> Policies {
        Policies {
            newest: Mutex::new(Arc::new(Evaluator::new(0, None))),
            evaluating: Arc::new(Semaphore::new(8)),
            placing: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the evaluator for the policy version in `view`. Parses under the lock, so each version is parsed once.
    pub(crate) fn evaluator(&self, view: &dyn Read) -> Arc<Evaluator> {
        let head = policy::head(view);
        let mut newest = self.newest.lock();
        if newest.version == head.version {
            return Arc::clone(&newest);
        }
        let text = policy::revision(view, head.version).unwrap_or_default().text;
        let parsed = Arc::new(Evaluator::new(
            head.version,
            head.in_force.then(|| Policy::parse(&text)),
        ));
        if head.version > newest.version {
            *newest = Arc::clone(&parsed);
        }
        parsed
    }
}

/// An access request without its node: the principal, the action, and the capability or tool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Usage {
    pub(crate) principal: Principal,
    pub(crate) action: Action,
    /// The capability, tool or port.
    pub(crate) name: String,
}

/// Evaluates requests against one version of the access policy.
pub(crate) struct Evaluator {
    pub(crate) version: u64,
    /// `None` while no policy is active.
    policy: Option<Result<Policy, String>>,
    decisions: Mutex<BTreeMap<(Digest, u32, Usage), Decision>>,
}

/// A view, with everything else that a decision about a deployment's node needs.
pub(crate) struct Scene<'a> {
    pub(crate) view: &'a dyn Read,
    pub(crate) evaluator: &'a Evaluator,
    pub(crate) now: u64,
    pub(crate) wall_ms: u64,
    /// The wait before the first retry. It also gives a node's facts time to follow its result.
    pub(crate) retry_ms: u64,
    /// How long the cluster needs to notice that a node is lost.
    pub(crate) notice_ms: u64,
    pub(crate) blobs: Option<Arc<dyn BlobStore>>,
}

impl Evaluator {
    pub(crate) fn new(version: u64, policy: Option<Result<Policy, String>>) -> Evaluator {
        Evaluator {
            version,
            policy,
            decisions: Mutex::default(),
        }
    }

    pub(crate) fn in_force(&self) -> bool {
        self.policy.is_some()
    }

    pub(crate) fn rule_text(&self, name: &str) -> Option<String> {
        self.policy.as_ref()?.as_ref().ok()?.rule_text(name)
    }

    /// Evaluates the policy for a single job or a run.
    pub(crate) fn decide(&self, usage: &Usage, node: &Resource) -> Decision {
        self.decide_among(usage, node, 1)
    }

    /// Evaluates the policy for one of the nodes of a rollout that has `targets` of them.
    pub(crate) fn decide_among(&self, usage: &Usage, node: &Resource, targets: u32) -> Decision {
        let policy = match &self.policy {
            Some(Ok(policy)) => policy,
            Some(Err(error)) => {
                return Decision {
                    error: Some(error.clone()),
                    ..Decision::default()
                };
            }
            None => {
                return Decision {
                    allowed: true,
                    ..Decision::default()
                };
            }
        };
        // No capability or tool can have such a long name. Deny it early, so that huge names never enter the cache.
        if usage.name.len() > limits::NAME_MAX {
            return Decision::default();
        }
        let lock = || self.decisions.lock();
        let key = (node.target().attributes, targets, usage.clone());
        if let Some(known) = lock().get(&key) {
            return known.clone();
        }
        let mut decision = policy.decide(&Request {
            operator: &usage.principal.operator,
            token: &usage.principal.token,
            role: usage.principal.role().as_str(),
            action: usage.action,
            name: &usage.name,
            targets,
            node_id: &node.id.to_string(),
            node_name: &node.name,
            platform: &node.platform,
            labels: &node.labels,
            operator_labels: &node.operator_labels,
        });
        decision.rules.truncate(RULES_NAMED);
        let mut decisions = lock();
        if decisions.len() >= DECISIONS {
            decisions.clear();
        }
        decisions.insert(key, decision.clone());
        decision
    }

    /// Returns the first suitable worker on which the policy allows the tool, or else the first on which it denies it.
    /// Free workers are tried first, in the same order as in `apply`. Returns `None` if no worker is suitable.
    pub(crate) fn find_worker(
        &self,
        view: &dyn Read,
        usage: &Usage,
        run: &StartRun,
    ) -> Option<(Resource, Decision)> {
        let free = workers::candidates(view, &usage.name, limits::SELECTION);
        let free = local_first(view, free, run.prefer_local).filter_map(|id| workers::worker(view, id));
        let isolation = workers::min_isolation(view, &usage.name).max(run.min_isolation());
        let mut after = None;
        let pages = std::iter::from_fn(|| {
            let page = workers::workers(view, after, limits::SELECTION);
            after = Some(page.last()?.id);
            Some(page)
        });
        let offers = |worker: &Worker| {
            let attested = worker.attested.as_ref().filter(|_| !worker.barred);
            attested.is_some_and(|attested| {
                attested.tools.contains(&usage.name)
                    && attested.evidence() >= run.min_evidence()
                    && attested.isolation_of(&usage.name) >= isolation
            })
        };
        let nodes = free
            .chain(pages.flatten())
            .filter(offers)
            .filter(|worker| palyra_state::nodes::has_labels(view, worker.id, &run.labels))
            .filter_map(|worker| Resource::of(view, worker.id));
        let mut denied = None;
        for node in nodes {
            let decision = self.decide(usage, &node);
            if decision.allowed {
                return Some((node, decision));
            }
            denied.get_or_insert((node, decision));
        }
        denied
    }
}

/// Moves the workers on a replica's machine to the front, if the run prefers them. The order decides which workers get
/// a permit first.
pub(crate) fn local_first(
    view: &dyn Read,
    ids: Vec<Id>,
    prefer_local: bool,
) -> impl Iterator<Item = Id> + use<> {
    let is_local = |id: &Id| {
        workers::worker(view, *id)
            .and_then(|it| it.attested)
            .is_some_and(|it| it.local)
    };
    let (local, others): (Vec<Id>, Vec<Id>) = ids.into_iter().partition(|id| prefer_local && is_local(id));
    local.into_iter().chain(others)
}
