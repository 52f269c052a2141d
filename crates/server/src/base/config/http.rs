//! The `[http]` section.

use std::path::{Path, PathBuf};

use palyra_pki::Address;
use serde::Deserialize;

/// Settings of the HTTP API and console. Without `certificate` and `key`, the API presents the replica's certificate,
/// which chains to the cluster's root CA.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct HttpSection {
    /// A PEM file with a certificate from another CA, followed by its CA chain.
    pub(crate) certificate: Option<PathBuf>,
    /// A PEM file with the certificate's private key.
    pub(crate) key: Option<PathBuf>,
    /// Origins besides the listener's own whose pages may write with a session cookie, such as a proxy's.
    trusted_origins: Vec<String>,
    /// The path prefix under which a reverse proxy exposes the console and the API, such as `/palyra`.
    path_prefix: String,
    /// The directory with the agent's programs, which the install script downloads.
    pub(crate) agents: Option<PathBuf>,
}

impl HttpSection {
    /// Resolves the paths against the configuration file's directory.
    pub(super) fn settle(&mut self, folder: &Path) {
        for path in [&mut self.certificate, &mut self.key, &mut self.agents]
            .into_iter()
            .flatten()
        {
            *path = folder.join(&*path);
        }
    }

    /// Returns the normalised path prefix, with a leading slash and no trailing slash. Empty if none is set.
    pub(crate) fn prefix(&self) -> String {
        self.path_prefix
            .trim()
            .split('/')
            .filter(|part| !part.is_empty())
            .flat_map(|part| ["/", part])
            .collect()
    }

    /// Returns the trusted origins in the form that browsers send.
    pub(crate) fn origins(&self) -> Vec<String> {
        self.trusted_origins
            .iter()
            .filter_map(|text| origin(text))
            .collect()
    }

    pub(super) fn check(&self) -> Result<(), super::Problem> {
        if let Some(wrong) = self.trusted_origins.iter().find(|text| origin(text).is_none()) {
            let cause = format!("{wrong:?} is not a valid origin; write https://HOST or https://HOST:PORT");
            return Err(("http.trusted_origins", cause));
        }
        let prefix = self.prefix();
        let is_plain = prefix
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte));
        if !is_plain || matches!(prefix.split('/').nth(1), Some("console" | "v1")) {
            let cause = "write a path such as /palyra: letters, digits, - and _, and not /console or /v1";
            return Err(("http.path_prefix", cause.to_owned()));
        }
        let missing = match (&self.certificate, &self.key) {
            (Some(_), None) => "http.key",
            (None, Some(_)) => "http.certificate",
            _ => return Ok(()),
        };
        Err((missing, "certificate and key must be set together".to_owned()))
    }
}

/// Normalises an origin: lower case, no trailing slash and no default port.
fn origin(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let url = palyra_host::url::Parts::of(&text);
    let (scheme, host) = (url.scheme.as_deref()?, url.server);
    let usual = match scheme {
        _ if !url.is_origin() || host.contains('*') => return None,
        "https" => 443,
        "http" => 80,
        _ => return None,
    };
    let address = Address::read(host, usual).ok()?.to_string();
    let host = address.strip_suffix(&format!(":{usual}")).unwrap_or(&address);
    Some(format!("{scheme}://{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_origins_are_normalised_to_the_form_that_browsers_send() {
        for (text, spelled) in [
            (" HTTPS://Ops.Example:443/ ", Some("https://ops.example")),
            ("https://[::1]:8443", Some("https://[::1]:8443")),
            ("http://localhost:3000", Some("http://localhost:3000")),
            ("https://*.example", None),
            ("https://ops.example/palyra", None),
            ("null", None),
        ] {
            assert_eq!(origin(text).as_deref(), spelled, "{text}");
        }
    }
}
