//! [`ReloadHandle`]: lets a job change or check what the node offers. A reload touches every layer, so the top layer
//! implements [`Reload`].

use std::sync::OnceLock;

use futures::future::BoxFuture;
use palyra_capability::Outcome;
use palyra_host::error::Error;

use crate::base::status::BundleStatus;
use crate::config::options::Options;

/// The operations behind the methods of [`ReloadHandle`].
pub(crate) trait Reload: Send + Sync {
    fn refresh(&self) -> BoxFuture<'_, Result<Vec<BundleStatus>, Error>>;
    fn check_next_start(&self) -> BoxFuture<'_, Result<(), Outcome>>;
    fn options(&self) -> Options;
    fn edit_status(&self, edit: &dyn Fn(&mut [BundleStatus]));
    /// Reloads the owner's files, and returns the changes as JSON.
    fn reload(&self) -> BoxFuture<'_, Result<Vec<u8>, Error>>;
}

/// The agent's reloader. Tests and simulated nodes have none.
#[derive(Default)]
pub(crate) struct ReloadHandle(OnceLock<Box<dyn Reload>>);

impl ReloadHandle {
    /// Sets the reloader, once.
    pub(crate) fn connect(&self, reloader: Box<dyn Reload>) {
        let _ = self.0.set(reloader);
    }

    fn reloader(&self) -> Result<&dyn Reload, Error> {
        let reloader = self.0.get().map(Box::as_ref);
        reloader.ok_or_else(|| Error::internal("the agent is stopping"))
    }

    /// Offers the bundles as they are now, waits for the registration, and returns their status.
    pub(crate) async fn refresh(&self) -> Result<Vec<BundleStatus>, Error> {
        self.reloader()?.refresh().await
    }

    /// Checks that the agent could start again, and would offer what it offers now.
    pub(crate) async fn check_next_start(&self) -> Result<(), Outcome> {
        match self.0.get() {
            Some(reloader) => reloader.check_next_start().await,
            None => Ok(()),
        }
    }

    /// Changes the bundles in the agent's status, without a refresh.
    pub(crate) fn edit_status(&self, edit: &dyn Fn(&mut [BundleStatus])) {
        if let Ok(reloader) = self.reloader() {
            reloader.edit_status(edit);
        }
    }

    /// The options with which the agent runs.
    pub(crate) fn options(&self) -> Options {
        self.reloader().map(Reload::options).unwrap_or_default()
    }

    /// Runs the job `system.reload`.
    pub(crate) async fn job(&self) -> Outcome {
        let reloaded = async { self.reloader()?.reload().await };
        match reloaded.await {
            Ok(output) => Outcome::Succeeded(output),
            Err(error) => Outcome::failed("reload_failed", format!("{}: {}", error.code, error.message)),
        }
    }
}
