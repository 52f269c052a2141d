//! The line that installs the agent and enrols a machine with a key. The server, which has the programs, writes the
//! command. This module chooses the addresses and adds the key.

use std::sync::OnceLock;

use futures::future::BoxFuture;
use palyra_state::cluster;

use crate::control::Control;

/// The most addresses in a line. Some shells read at most 1,024 characters.
const ADDRESSES: usize = 3;

/// A shell command that installs the agent.
#[derive(Debug, Default)]
pub struct InstallCommand {
    /// The command, which reads the key from its standard input. Empty if it could install nothing.
    pub command: String,
    /// Which machines the command cannot install, and what to do. Empty if there are none.
    pub warning: String,
}

/// Writes the command, given a key's name and the `host:port` addresses to download from.
pub type Installer = Box<dyn Fn(String, Vec<String>) -> BoxFuture<'static, InstallCommand> + Send + Sync>;

impl Control {
    /// Sets the function that writes install commands. Later calls have no effect.
    pub fn install_with(&self, installer: Installer) {
        let _ = self.handle().local::<OnceLock<Installer>>().set(installer);
    }

    /// Returns the line to paste, and a warning. `source` is a shell command that prints the key.
    pub(super) async fn install_line(&self, key_name: &str, source: &str) -> (String, String) {
        let mut members = cluster::replicas(&self.replica().view());
        members.retain(|one| one.serves_clients() && !one.addresses.http.is_empty());
        // This replica comes first, because the digests are those of its files.
        members.sort_by_key(|one| one.id != self.replica_id());
        let has_public = members.iter().any(|one| !one.addresses.public.is_empty());
        let mut addresses = Vec::new();
        for one in members.into_iter().map(|one| one.addresses) {
            let address = if has_public { one.public } else { one.http };
            if !address.is_empty() && !addresses.contains(&address) && addresses.len() < ADDRESSES {
                addresses.push(address);
            }
        }
        let installer = self.handle().local::<OnceLock<Installer>>();
        let Some(installer) = installer.get() else {
            let warning = "this replica serves no install script, because `listen.http` is off";
            return (String::new(), warning.to_owned());
        };
        let InstallCommand { command, warning } = installer(key_name.to_owned(), addresses).await;
        let line = (!command.is_empty()).then(|| format!("{source} | {command}"));
        (line.unwrap_or_default(), warning)
    }
}
