//! A worker's binding to an egress proxy: fetched from one, or read from a file that a person signed.

use std::path::PathBuf;
use std::sync::Arc;

use palyra_proto::worker::v1::EgressBinding;
use prost::Message as _;
use serde::Deserialize;

use super::lease::Shared;
use crate::egress::dial::Dialer;
use crate::{Error, Kind, Result};

/// The setting `egress` of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(
    untagged,
    expecting = "egress takes true, false, or the file of a binding; the cluster names the proxies"
)]
pub enum Setting {
    /// Whether tools go through the cluster's proxies, one of which signs the binding.
    Switch(bool),
    /// Tools go through them, and this file has the binding.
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

/// The binding for the next statement. A file is read anew each time, because it is renewed while the worker runs.
pub(super) async fn current(shared: &Shared) -> Result<Option<EgressBinding>> {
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
                    super::config::bad(format!("egress: {} is no binding: {error}", path.display()))
                })
        }
    }
}
