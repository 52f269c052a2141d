//! The behaviour that all settings share: a dry run, and a response that reports when a request changed nothing.
//!
//! A dry run calls the real handler on a [`Control`] that cannot propose, so it checks exactly what the call checks.
//! Every command that changes a setting writes a journal row, so a command without a row has changed nothing.

use std::sync::{Arc, OnceLock};

use palyra_state::{Cursor, Envelope, Row, journal};

use super::Control;
use crate::base::error::Error;

/// The commands whose response has `WriteInfo::unchanged`.
const SETTINGS: [&str; 16] = [
    "access.set_limit",
    "approvals.set_policy",
    "blobs.set_quota",
    "cluster.set_replica",
    "egress.set_policy",
    "fleet.set_policy",
    "identity.set_policy",
    "journal.set_retention",
    "memory.set_model",
    "models.set_budget",
    "models.set_project",
    "models.set_provider",
    "policy.set",
    "schedules.set",
    "teams.restrict",
    "vault.set_secret",
];

/// Receives the findings of a dry run.
pub(crate) type Planned = Arc<Findings>;

/// The findings about the command that a dry run would have proposed.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) rows: OnceLock<Vec<Row>>,
    pub(crate) warnings: OnceLock<Vec<String>>,
}

pub(super) fn is_setting(command: &str) -> bool {
    SETTINGS.contains(&command)
}

impl Control {
    /// Returns a handle whose proposals, and those of its clones, fail. The first valid one fills `planned`.
    pub(crate) fn without_proposals(&self, planned: &Planned) -> Control {
        Control {
            planned: Some(Arc::clone(planned)),
            ..self.clone()
        }
    }

    /// Passes a handler's warnings to the dry run, if this is one, because the handler then returns no response.
    pub(crate) fn plan_warnings(&self, warnings: &[String]) {
        if let Some(planned) = &self.planned {
            let _ = planned.warnings.set(warnings.to_vec());
        }
    }

    /// Applies the command to a view instead of proposing it. Returns the error that ends the handler.
    pub(super) async fn plan_instead(&self, envelope: &Envelope, planned: &Planned) -> Error {
        if let Err(error) = self.barrier().await {
            return error;
        }
        let (_, tried) = self.dry_run(envelope);
        if let Err(reject) = tried.reply {
            let credential = envelope.actor.credential();
            let named = |state: &dyn palyra_state::Read| reject.clone().naming_credential(state, credential);
            return self.replica().look(named).into();
        }
        let _ = planned.rows.set(tried.rows);
        Error::Internal("a dry run proposes nothing".to_owned())
    }

    /// Whether the committed entry at `index` wrote no journal row. False if this replica lags too far to know.
    pub(super) async fn wrote_no_row(&self, index: u64) -> bool {
        let before = Cursor {
            index: index.saturating_sub(1),
            ordinal: u32::MAX,
        };
        self.arrived(index).await.is_ok()
            && journal::first_after(&self.replica().view().whole(), before).index != index
    }
}
