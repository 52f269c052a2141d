//! Loads the worker's egress binding: a proxy's signed statement that it serves this worker.

use std::path::PathBuf;
use std::sync::Arc;

use palyra_proto::worker::v1::EgressBinding;
use prost::Message as _;
use serde::Deserialize;

use crate::egress::dial::Dialer;
use crate::lease::Shared;
use crate::{Error, Kind, Result};

/// The `egress` setting in a worker's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(
    untagged,
    expecting = "egress takes true, false, or the file of a binding; the cluster names the proxies"
)]
pub enum Setting {
    /// Whether tools must use the cluster's egress proxies. If so, the worker fetches a signed binding from a proxy.
    Switch(bool),
    /// Tools go through the cluster's proxies, and the binding is read from this file.
    File(PathBuf),
}

impl Default for Setting {
    fn default() -> Setting {
        Setting::Switch(false)
    }
}

impl Setting {
    /// Whether a run that asks for the network goes through a proxy.
    #[must_use]
    pub fn is_on(&self) -> bool {
        *self != Setting::Switch(false)
    }
}

/// Returns the egress binding for the next attestation. A binding file is read each time, as it may have been renewed.
pub(crate) async fn current(shared: &Shared) -> Result<Option<EgressBinding>> {
    match &shared.config.egress {
        Setting::Switch(false) => Ok(None),
        Setting::Switch(true) => {
            let dialer = Dialer::new(Arc::clone(&shared.uplink), None);
            let fetched = Box::pin(dialer.connect())
                .await
                .and_then(|(_, welcome)| Ok(EgressBinding::decode(welcome.binding)?));
            fetched
                .map(Some)
                .map_err(|error| Error::new(Kind::Unreachable, "N1008", error.to_string(), ""))
        }
        Setting::File(path) => {
            let bytes = tokio::fs::read(path)
                .await
                .map_err(|error| Error::io("read", path, &error))?;
            EgressBinding::decode(bytes.as_slice())
                .map(Some)
                .map_err(|error| {
                    crate::config::bad(format!(
                        "egress: {} is not an egress binding: {error}",
                        path.display()
                    ))
                })
        }
    }
}
