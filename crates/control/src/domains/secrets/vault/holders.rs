//! Finds the machines that hold a service's secret, for its description and for the warnings about a [`Change`].
//!
//! Both read the facts of every node, so they run on a blocking thread, and only for the secrets of services.

use palyra_platform as platform;
use palyra_proto::vault::v1 as wire;
use palyra_replica::View;
use palyra_state::vault::{self, Secret};
use palyra_state::{Command, Envelope, Id, Position};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::{Control, Written};
use crate::domains::work::deployments::holders;

/// A command that changes a secret.
pub(super) struct Change {
    name: String,
    command: Command,
    /// The only version whose holders the command concerns.
    only_version: Option<u64>,
}

impl Change {
    pub(super) fn new(name: &str, command: impl Into<Command>) -> Change {
        Change {
            name: name.to_owned(),
            command: command.into(),
            only_version: None,
        }
    }

    pub(super) fn of_version(mut self, number: u64) -> Change {
        self.only_version = Some(number);
        self
    }
}

impl Control {
    /// Lists the holders of a secret; `None` if it is only for tools.
    pub(super) async fn holders_of(&self, view: View, secret: &Secret) -> Option<wire::SecretHolders> {
        if !holders::is_for_services(secret) {
            return None;
        }
        let control = self.clone();
        let secret = secret.clone();
        let describe = move || {
            let evaluator = control.policies().evaluator(&view);
            holders::describe(&control.scene(&view, &evaluator), &secret)
        };
        Some(platform::blocking(describe).await)
    }

    /// Proposes a change. Also returns the warnings about the machines that keep an old value or lose the secret.
    pub(super) async fn change_secret(
        &self,
        request_id: Id,
        caller: &Caller,
        change: Change,
    ) -> Result<(Written, Vec<String>), Error> {
        // Catch up with the leader, because a replica that lags would miss the newest holders.
        self.barrier().await?;
        let secret = vault::secret(&self.replica().view(), &change.name);
        let mut warnings = Vec::new();
        if let Some(secret) = secret.filter(holders::is_for_services) {
            let envelope = self.envelope(request_id, caller.actor(), change.command.clone());
            let control = self.clone();
            let only_version = change.only_version;
            warnings = platform::blocking(move || control.warnings(&secret, &envelope, only_version)).await;
            self.plan_warnings(&warnings);
        }
        let written = self.propose(request_id, caller.actor(), change.command).await?;
        Ok((written, warnings))
    }

    /// Applies the command to a view, because the revisions that it makes decide which machines get the new value.
    fn warnings(&self, secret: &Secret, envelope: &Envelope, only_version: Option<u64>) -> Vec<String> {
        let view = self.replica().view();
        let next = Position {
            term: 0,
            index: view.index() + 1,
        };
        let tried = palyra_state::dry_run(&view, next, self.now_ms(&view), envelope);
        if tried.reply.is_err() {
            return Vec::new();
        }
        let evaluator = self.policies().evaluator(&view);
        palyra_state::with_writes(&view, tried.writes, |after| {
            holders::warnings(&view, &self.scene(after, &evaluator), secret, only_version)
        })
    }
}
