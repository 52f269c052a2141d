//! [`Excerpts`]: collects the last lines of log of each check or bundle that has begun to fail, for the report that
//! announces the failure. The root runner decides which lines may leave the machine.
//!
//! Invariant: an excerpt that cannot be read in time is left out, so that it never holds back the failure itself.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use palyra_client::link;
use palyra_types::facts::{CAUSE, CHECK, EXCERPT_INTERVAL, Health, STATE, digest, may_send_excerpt};
use palyra_types::limits::LOG_TAIL;
use palyra_types::{Condition, Report};
use tokio::time::{Instant, timeout_at};

use super::Facts;
use crate::runner_client;

/// How long a report waits for all its excerpts.
const WAIT: Duration = Duration::from_secs(5);
/// The most excerpts in one report.
const PER_REPORT: usize = 4;
/// The size of an excerpt on a metered link, in bytes.
const METERED_MAX: usize = 1024;

/// What fails, by its fact. The cluster begins a new failure when the value changes.
type Failing = BTreeMap<String, String>;

/// Remembers what the cluster has got.
#[derive(Default)]
pub(super) struct Excerpts(Mutex<Sent>);

#[derive(Clone, Default)]
struct Sent {
    failing: Failing,
    /// The digest of the facts that the cluster has accepted last.
    digest: Vec<u8>,
    /// The agent keeps the cluster's limit itself, so that its link carries no excerpt that the cluster would drop.
    refilled_at: Option<Instant>,
}

impl Sent {
    fn debt(&self) -> Duration {
        self.refilled_at.map_or(Duration::ZERO, |time| {
            time.saturating_duration_since(Instant::now())
        })
    }

    fn charge(&mut self, excerpts: usize) {
        let cost = Duration::from_millis(EXCERPT_INTERVAL * excerpts as u64);
        self.refilled_at = Some(Instant::now() + self.debt() + cost);
    }

    fn allows(&self, fact: &str) -> bool {
        may_send_excerpt(fact, u64::try_from(self.debt().as_millis()).unwrap_or(u64::MAX))
    }
}

impl Excerpts {
    /// The excerpts for a report of these facts, by fact.
    pub(super) async fn collect(&self, facts: &Facts) -> BTreeMap<String, String> {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let deadline = Instant::now() + WAIT;
        let most = if link::is_metered() { METERED_MAX } else { LOG_TAIL };
        let mut excerpts = BTreeMap::new();
        // The facts of bundles sort last, and their excerpts matter most.
        for (fact, failure) in failing(facts, &sent.failing).into_iter().rev() {
            if sent.failing.get(&fact) == Some(&failure)
                || excerpts.len() == PER_REPORT
                || !sent.allows(&fact)
            {
                continue;
            }
            if let Ok(Some(text)) = timeout_at(deadline, read(&fact)).await {
                excerpts.insert(fact, ending(&text, most).to_owned());
                sent.charge(1);
            }
        }
        excerpts
    }

    /// Records that the cluster has accepted these facts, with this number of excerpts.
    pub(super) fn accepted(&self, facts: &Facts, excerpts: usize) {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sent.failing = failing(facts, &sent.failing);
        sent.digest = digest(facts).to_bytes().to_vec();
        sent.charge(excerpts);
    }

    /// Takes the digest of the cluster's facts. A restored cluster has older ones, and lacks the excerpts since.
    pub(super) fn on_session(&self, stored: &[u8]) {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if sent.digest != stored {
            sent.failing.clear();
        }
    }
}

fn failing(facts: &Facts, before: &Failing) -> Failing {
    facts
        .iter()
        .filter_map(|(fact, value)| Some((fact.clone(), failure_of(fact, value, facts, before)?)))
        .collect()
}

/// Describes the failure that a fact reports. Returns `None` unless the fact is about a failing check or bundle.
fn failure_of(fact: &str, value: &str, facts: &Facts, before: &Failing) -> Option<String> {
    if let Some(check) = fact.strip_prefix(CHECK) {
        let cause = facts.get(&format!("{CAUSE}{check}")).map_or("", String::as_str);
        return (value != Health::Ok.as_str()).then(|| format!("{value} {cause}"));
    }
    let report = Report::parse(value);
    match report.condition.filter(|_| fact.starts_with(STATE))? {
        Condition::Working => None,
        // A bundle is unknown during each restart, which neither begins nor ends a failure.
        Condition::Unknown => before.get(fact).cloned(),
        condition => Some(format!("{} {}", condition.as_str(), report.cause)),
    }
}

async fn read(fact: &str) -> Option<String> {
    let text = match fact.strip_prefix(STATE) {
        Some(bundle) => {
            let head = palyra_runner::copies(bundle).first()?.head().ok()?;
            let services = head
                .manifest()
                .services
                .iter()
                .map(|service| service.name.clone());
            runner_client::output(bundle, services.collect()).await.ok()?
        }
        None => runner_client::excerpt(fact.strip_prefix(CHECK)?).await.ok()?,
    };
    (!text.is_empty()).then_some(text)
}

/// The end of a text, in at most `most` bytes.
fn ending(text: &str, most: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(most))..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_cannot_use_up_the_excerpts_of_bundles() {
        let mut sent = Sent::default();
        sent.charge(5);
        assert!(sent.allows("check.queue"));
        sent.charge(1);
        assert!(!sent.allows("check.queue") && sent.allows("state.shop"));
        sent.charge(2);
        assert!(!sent.allows("state.shop"));
    }

    #[test]
    fn failure_counts_as_sent_only_while_the_cluster_has_its_facts() {
        let facts = Facts::from([("state.shop".to_owned(), "health=failing".to_owned())]);
        let excerpts = Excerpts::default();
        excerpts.accepted(&facts, 1);
        excerpts.on_session(&digest(&facts).to_bytes());
        assert_eq!(excerpts.0.lock().unwrap().failing.len(), 1);
        excerpts.on_session(&digest(&Facts::new()).to_bytes());
        assert!(excerpts.0.lock().unwrap().failing.is_empty());
    }

    #[test]
    fn only_another_cause_begins_a_new_failure_of_a_bundle() {
        let facts = |health: &str| {
            let all = [
                ("state.shop", health),
                ("check.disk", "ok"),
                ("hostname", "health=failing"),
            ];
            Facts::from(all.map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        let failed = failing(&facts("health=failing cause=a"), &Failing::new());
        assert_eq!(Vec::from_iter(failed.keys()), ["state.shop"]);
        assert_eq!(failing(&facts("health=unknown"), &failed), failed);
        assert_eq!(failing(&facts("health=failing cause=a"), &failed), failed);
        assert_ne!(failing(&facts("health=failing cause=b"), &failed), failed);
        assert!(failing(&facts("health=working"), &failed).is_empty());
    }
}
