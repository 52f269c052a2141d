//! [`Session`]: opens a client from the global options, and keeps the context up to date.
//!
//! `--endpoint` and `PALYRA_ENDPOINTS` override the context's endpoints. A context discovers new replicas
//! automatically, so it survives the loss of its first one. It forgets only replicas that were permanently removed.

pub(crate) mod renewal;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use palyra_client::context::{Context, Contexts};
use palyra_client::{Class, Client, ConnectOptions, Endpoints, wall_ms};
use palyra_pki::{Address, Credential, layout};
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use tokio::task::JoinHandle;

use crate::shared::admins::{self, ActiveAdmin};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;

/// The age at which a context's replica list is refreshed from the cluster.
const LEARN_AFTER_MS: u64 = 5 * 60 * 1_000;
/// How long a finished command waits for each background refresh.
const LEARN_GRACE: Duration = Duration::from_millis(150);

impl Global {
    /// Opens a session for these options, and starts the background refreshes that are due.
    pub(crate) fn open(&self) -> Result<Session> {
        let with_token = crate::shared::bearer::client(
            self.context.as_deref(),
            self.endpoint.as_deref(),
            self.cacert.as_deref(),
        )?;
        if let Some((client, name)) = with_token {
            return Ok(Session {
                client: self.limited(client),
                name,
                stored: None,
                learning: None,
                following: None,
                admins: OnceLock::new(),
            });
        }
        let home = Global::home()?;
        let contexts = Contexts::load(&home)?;
        let (name, context) = contexts.select(self.context.as_deref())?;
        let credential = context.credential(&home)?;
        let given = self.endpoint.as_deref().map(Endpoints::parse).transpose()?;
        let pinned = given.is_some();
        let endpoints = match given {
            Some(endpoints) => endpoints,
            None => Endpoints::kept(&context.endpoints)?,
        };
        let client = self.limited(Client::new(
            &credential,
            Some(endpoints),
            ConnectOptions::default(),
        )?);
        let stale = wall_ms().saturating_sub(context.learned_at_ms) > LEARN_AFTER_MS;
        let path = context.credential_path(&home);
        let following = (pinned || stale).then(|| {
            let client = client.clone();
            tokio::spawn(async move { client.follow_trust(&path).await.ok().flatten() })
        });
        let learning = (!pinned && stale).then(|| {
            let client = client.clone();
            tokio::spawn(async move { client.status().await.ok() })
        });
        let session = Session {
            client,
            name: name.to_owned(),
            stored: Some(Stored {
                home,
                context: context.clone(),
                credential,
            }),
            learning,
            following,
            admins: OnceLock::new(),
        };
        if stale {
            session.look_at_admins();
        }
        Ok(session)
    }
}

/// The saved context and credential that a session uses.
#[derive(Debug)]
pub(crate) struct Stored {
    /// The directory that holds the contexts.
    pub(crate) home: PathBuf,
    /// The context as it was when the session opened.
    pub(crate) context: Context,
    /// The context's credential.
    pub(crate) credential: Credential,
}

/// The cluster's identity and endpoints, as they are written into a new credential.
pub(crate) struct ClusterNames {
    pub(crate) cluster_id: String,
    pub(crate) trust_domain: String,
    pub(crate) endpoints: Vec<String>,
}

/// A connection to the cluster through a context or a token.
#[derive(Debug)]
pub(crate) struct Session {
    /// The client, with the global options applied.
    pub(crate) client: Client,
    /// The context's name; empty when a token is used without one.
    pub(crate) name: String,
    /// The saved context and credential, or `None` if the session uses a token.
    stored: Option<Stored>,
    learning: Option<JoinHandle<Option<StatusResponse>>>,
    /// The task that updates the credential's root CAs. It also runs with `--endpoint`, which does not affect trust.
    following: Option<JoinHandle<Option<u64>>>,
    /// The task that checks whether the cluster is about to lose its last admin.
    admins: OnceLock<JoinHandle<Option<ActiveAdmin>>>,
}

impl Session {
    /// The context and its credential. Fails if the session uses a token.
    pub(crate) fn stored(&self) -> Result<&Stored> {
        self.stored.as_ref().ok_or_else(|| {
            if crate::shared::bearer::from_environment().is_none() {
                let message = "this command needs a certificate, and this context has a token";
                return Failure::local(Class::Denied, message, "for a new token: palyra login");
            }
            let message = "this command needs a context's certificate, and PALYRA_TOKEN is set";
            Failure::local(Class::Denied, message, "unset PALYRA_TOKEN")
        })
    }

    /// Closes the session. Saves the results of finished background refreshes, and renews the certificate if it expires
    /// soon.
    pub(crate) async fn close(mut self) {
        self.finish_background().await;
        self.stop_trust_updates().await;
        let renewed = renewal::renew_if_due(&self).await;
        self.warn_of_last_admin(renewed).await;
    }

    fn look_at_admins(&self) {
        self.admins
            .get_or_init(|| tokio::spawn(admins::ending(self.client.clone())));
    }

    /// Warns if the last admin's certificate expires soon, unless this session has just renewed it.
    async fn warn_of_last_admin(&mut self, renewed: bool) {
        let (Some(looking), Some(stored)) = (self.admins.take(), &self.stored) else {
            return;
        };
        let own = stored.credential.identity().map(|peer| peer.id.id().to_owned());
        if let Ok(Ok(Some(last))) = tokio::time::timeout(LEARN_GRACE, looking).await
            && !(renewed && own.is_ok_and(|own| own == last.name))
        {
            note(&last.warning(wall_ms()));
        }
    }

    /// Stops the background task that may write to the credential.
    pub(crate) async fn stop_trust_updates(&mut self) {
        if let Some(following) = self.following.take() {
            following.abort();
            // It does not matter whether the task finished or was aborted.
            let _ = following.await;
        }
    }

    async fn finish_background(&mut self) {
        if let Some(following) = self.following.as_mut()
            && let Ok(done) = tokio::time::timeout(LEARN_GRACE, following).await
        {
            self.following = None;
            if let Ok(Some(generation)) = done {
                tell_trust(generation);
            }
        }
        let Some(learning) = self.learning.take() else {
            return;
        };
        if let Ok(Ok(Some(status))) = tokio::time::timeout(LEARN_GRACE, learning).await {
            self.learn(&status);
        }
    }

    /// Updates the credential to the cluster's trust bundle now. After a failure, a later command retries. `palyra ca
    /// status` shows whether the cluster is waiting for this operator.
    pub(crate) async fn follow_trust(&self) {
        let Some(stored) = &self.stored else { return };
        let path = stored.context.credential_path(&stored.home);
        match self.client.follow_trust(&path).await {
            Ok(Some(generation)) => tell_trust(generation),
            Ok(None) => {}
            Err(error) => note(&format!("cannot update this credential's root CAs: {error}")),
        }
    }

    /// Updates the context's replica list from `status`. If saving fails, a later command retries. Also starts the
    /// last-admin check, whose warning is printed on close.
    pub(crate) fn learn(&self, status: &StatusResponse) {
        let Some(stored) = &self.stored else { return };
        self.look_at_admins();
        let (removed, live): (Vec<_>, Vec<_>) = status
            .replicas
            .iter()
            .filter(|replica| !replica.node_addr.is_empty())
            .partition(|replica| replica.status == "removed");
        let addresses = |replicas: Vec<&ReplicaStatus>| -> Vec<String> {
            replicas
                .into_iter()
                .map(|replica| replica.node_addr.clone())
                .collect()
        };
        let (removed, live) = (addresses(removed), addresses(live));
        let _ = Contexts::update(&stored.home, |contexts| {
            if let Some(context) = contexts.contexts.get_mut(&self.name) {
                merge(context, &live, &removed);
            }
            Ok(())
        });
    }

    /// The cluster's identity and endpoints, for a credential that this session creates for someone else.
    pub(crate) async fn cluster_names(&self) -> Result<ClusterNames> {
        let Some(stored) = &self.stored else {
            let status = self.client.status().await?;
            let live = status
                .replicas
                .into_iter()
                .filter(|replica| replica.status != "removed" && !replica.node_addr.is_empty());
            return Ok(ClusterNames {
                cluster_id: Some(status.founding_id)
                    .filter(|id| !id.is_empty())
                    .unwrap_or(status.cluster_id),
                trust_domain: status.trust_domain,
                endpoints: live.map(|replica| replica.node_addr).collect(),
            });
        };
        let known = stored
            .context
            .endpoints
            .iter()
            .map(|known| match known.parse::<Address>() {
                Ok(address) => layout::address(address.plain_host(), address.port(), 0),
                Err(_) => known.clone(),
            });
        Ok(ClusterNames {
            cluster_id: stored.credential.cluster_id.clone(),
            trust_domain: stored.credential.trust_domain.clone(),
            endpoints: known.collect(),
        })
    }
}

fn tell_trust(generation: u64) {
    note(&format!(
        "this credential now has generation {generation} of the cluster's root CAs"
    ));
}

fn merge(context: &mut Context, live: &[String], removed: &[String]) {
    let read = |list: &[String]| -> Vec<String> {
        let addresses = list.iter().filter_map(|text| text.parse::<Address>().ok());
        addresses.map(|address| address.to_string()).collect()
    };
    let (live, removed) = (read(live), read(removed));
    // A new replica may have taken over a removed replica's address.
    context
        .endpoints
        .retain(|known| !removed.contains(known) || live.contains(known));
    for address in live {
        if !context.endpoints.contains(&address) {
            context.endpoints.push(address);
        }
    }
    context.learned_at_ms = wall_ms();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_refresh_adds_new_replicas_and_drops_only_removed_ones() {
        let mut context = Context {
            cluster_id: String::new(),
            endpoints: ["vip:7441", "gone:7441", "reused:7441"]
                .map(str::to_owned)
                .to_vec(),
            credential: PathBuf::new(),
            learned_at_ms: 0,
        };
        merge(
            &mut context,
            &["a:7441", "vip:7441", "bad", "reused:7441"].map(str::to_owned),
            &["gone:7441", "reused:7441"].map(str::to_owned),
        );
        assert_eq!(context.endpoints, ["vip:7441", "reused:7441", "a:7441"]);
        assert!(context.learned_at_ms > 0);
    }
}
