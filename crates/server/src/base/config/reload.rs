//! Reloads the configuration on SIGHUP and applies the keys that can change without a restart.
//!
//! An invalid file changes nothing. Changed keys that need a restart are logged at every reload.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::signal::unix::Signal;

use super::Config;
use crate::base::{logging, open_files};

type Hook = Box<dyn Fn(&Config) + Send>;

/// The callbacks to run after a reload, shared by all clones of a [`Config`].
#[derive(Clone, Default)]
pub(crate) struct Hooks(Arc<Mutex<Vec<Hook>>>);

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

impl Config {
    /// Registers a callback for reloads. Only the keys copied by [`Config::with_reloadable`] change between calls.
    pub(crate) fn on_reload(&self, hook: impl Fn(&Config) + Send + 'static) {
        self.hooks
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Box::new(hook));
    }

    /// Reloads from `path` at each signal.
    pub(crate) async fn follow(mut self, path: PathBuf, mut hangup: Signal) {
        while hangup.recv().await.is_some() {
            let path = path.clone();
            let loaded =
                tokio::task::spawn_blocking(move || Config::load(&path).map_err(|error| error.0)).await;
            let loaded = loaded.unwrap_or_else(|error| Err(error.to_string()));
            if let Err(cause) = loaded.and_then(|new| self.reload(&new)) {
                tracing::error!("the configuration is not reloaded, and nothing has changed: {cause}");
            }
        }
    }

    fn reload(&mut self, new: &Config) -> Result<(), String> {
        let next = self.with_reloadable(new);
        // Apply the log filter first, because it is the only step that can fail.
        if next.log.level != self.log.level {
            match std::env::var_os("PALYRA_LOG") {
                Some(_) => tracing::warn!("log.level has no effect, because PALYRA_LOG is set"),
                None => {
                    logging::set_filter(&next.log.level).map_err(|cause| format!("log.level: {cause}"))?
                }
            }
        }
        if next.limits.connections != self.limits.connections {
            open_files::provide(&next.limits);
        }
        for hook in self.hooks.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            hook(&next);
        }
        tracing::info!(
            changed = differences(self, &next),
            "the configuration is reloaded"
        );
        let keys = differences(&next, new);
        if !keys.is_empty() {
            tracing::warn!(keys, "some changes need a restart");
        }
        *self = next;
        Ok(())
    }

    /// Returns a copy with the reloadable keys taken from `new`. It is valid, since these keys do not depend on others.
    fn with_reloadable(&self, new: &Config) -> Config {
        let mut next = self.clone();
        next.log.level.clone_from(&new.log.level);
        next.limits.connections = new.limits.connections;
        next.limits.connections_per_source = new.limits.connections_per_source;
        next.quic.connections = new.quic.connections;
        next.quic.per_source = new.quic.per_source;
        next.quic.per_identity = new.quic.per_identity;
        next.quic.retry_above = new.quic.retry_above;
        next
    }
}

/// Returns a comma-separated list of the keys whose values differ.
fn differences(old: &Config, new: &Config) -> String {
    let (old, new) = (values(old), values(new));
    let differing = old
        .keys()
        .chain(new.keys())
        .filter(|key| old.get(*key) != new.get(*key));
    Vec::from_iter(differing.cloned().collect::<BTreeSet<_>>()).join(", ")
}

/// Returns each key's value, parsed from the `Debug` output because that includes defaults and is normalised.
fn values(config: &Config) -> BTreeMap<String, String> {
    let text = format!("{config:#?}");
    let mut values: BTreeMap<String, String> = BTreeMap::new();
    let mut fields: Vec<(usize, &str)> = Vec::new();
    for line in text.lines() {
        let content = line.trim_start();
        let depth = line.len() - content.len();
        fields.retain(|(outer, _)| *outer < depth);
        if let Some((name, _)) = content.split_once(": ") {
            fields.push((depth, name));
        }
        if let [(_, section), (_, key), ..] = fields[..] {
            values
                .entry(format!("{section}.{key}"))
                .or_default()
                .push_str(content);
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::super::environment::tests::config;
    use super::*;

    #[test]
    fn configuration_reload_applies_only_the_reloadable_keys() {
        let oidc = "[oidc]\nissuer = 'https://id.example'\nclient_id = 'p'\nadmin_groups = ['a: b']";
        let mut running = config(oidc, &[]).unwrap();
        running.peers.push("r2:7444".to_owned());
        let changes = [
            "QUIC_CONNECTIONS=9",
            "QUIC_STREAMS=9",
            "OIDC_ADMIN_GROUPS=a: c",
            "TIMERS_DRAIN=4000ms",
        ];
        let new = config(oidc, &changes).unwrap();
        assert_eq!(
            differences(&running, &running.with_reloadable(&new)),
            "quic.connections"
        );

        let (tell, told) = std::sync::mpsc::channel();
        running.on_reload(move |now| {
            tell.send((now.quic.connections.get(), now.quic.streams.get()))
                .unwrap()
        });
        running.reload(&new).unwrap();
        assert_eq!(told.try_recv(), Ok((9, 32)));
        assert_eq!(differences(&running, &new), "oidc.admin_groups, quic.streams");
    }
}
