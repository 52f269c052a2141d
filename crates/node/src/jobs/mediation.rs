//! Local mediation: jobs that wait until a user on this machine allows or denies them.
//!
//! Invariants: a prompt is answered at most once, and is removed when answered, cancelled or expired; only the data
//! directory's owner can open the agent's socket and answer.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use palyra_host::error::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// A job that is waiting for the local user's decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// The job's id.
    pub id: String,
    /// The capability that would run.
    pub capability: String,
    /// The capability's description.
    pub description: String,
    /// The job's JSON input. Beyond 4 KiB it is truncated, with a note at the end.
    pub payload: String,
    /// When the job started waiting (Unix ms).
    pub since_ms: u64,
    /// When the job is rejected if nobody has decided (Unix ms).
    pub deadline_at_ms: u64,
}

/// The running agent's open prompts.
#[derive(Default)]
pub(crate) struct Prompts {
    open: Mutex<BTreeMap<String, (Pending, oneshot::Sender<bool>)>>,
}

impl Prompts {
    /// Adds a prompt. The receiver fails if the prompt is withdrawn or replaced.
    pub(crate) fn ask(&self, pending: Pending) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        self.lock().insert(pending.id.clone(), (pending, sender));
        receiver
    }

    /// Removes a prompt if it is still open.
    pub(crate) fn withdraw(&self, id: &str) {
        self.lock().remove(id);
    }

    /// Returns the open prompts, oldest first.
    pub(crate) fn list(&self) -> Vec<Pending> {
        let mut all: Vec<Pending> = self.lock().values().map(|(pending, _)| pending.clone()).collect();
        all.sort_by(|a, b| (a.since_ms, &a.id).cmp(&(b.since_ms, &b.id)));
        all
    }

    /// Answers the prompt whose job id starts with `prefix`.
    pub(crate) fn decide(&self, prefix: &str, allow: bool) -> Result<Pending> {
        let prefix = prefix.to_ascii_uppercase();
        let mut open = self.lock();
        let found: Vec<String> = open
            .keys()
            .filter(|id| id.starts_with(&prefix))
            .cloned()
            .collect();
        let next = "list the waiting jobs: palyra node mediation ls";
        let id = match found.as_slice() {
            [one] if !prefix.is_empty() => one,
            [] => {
                return Err(Error::new(
                    Kind::NotFound,
                    "N0601",
                    format!("no waiting job has the id {prefix:?}"),
                    next,
                ));
            }
            _ => {
                let message = format!("{prefix:?} matches {} waiting jobs", found.len());
                return Err(Error::new(Kind::Usage, "N0602", message, next));
            }
        };
        let gone = || {
            Error::new(
                Kind::NotFound,
                "N0601",
                format!("{prefix:?} is not waiting any more"),
                next,
            )
        };
        let (pending, answer) = open.remove(id).ok_or_else(gone)?;
        answer.send(allow).map_err(|_| gone())?;
        Ok(pending)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Pending, oneshot::Sender<bool>)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(id: &str, since_ms: u64) -> Pending {
        let text = || String::new();
        Pending {
            id: id.to_owned(),
            capability: text(),
            description: text(),
            payload: text(),
            since_ms,
            deadline_at_ms: 0,
        }
    }

    #[tokio::test]
    async fn approval_prompt_is_answered_once_using_a_unique_job_id_prefix() {
        let prompts = Prompts::default();
        let first = prompts.ask(pending("01AA", 2));
        let second = prompts.ask(pending("01AB", 1));
        assert_eq!(prompts.list()[0].id, "01AB", "oldest first");
        assert_eq!(prompts.decide("01A", true).unwrap_err().code, "N0602");
        assert_eq!(prompts.decide("", true).unwrap_err().code, "N0602");
        assert_eq!(prompts.decide("01aa", true).unwrap().id, "01AA");
        assert!(first.await.unwrap());
        assert_eq!(prompts.decide("01AA", true).unwrap_err().exit_code(), 8);
        prompts.withdraw("01AB");
        assert!(second.await.is_err() && prompts.list().is_empty());
    }
}
