//! How a context reaches the HTTP listeners, for commands that run with a token.
//!
//! The settings lie beside the credential, because the first release refuses a contexts file with entries that it does
//! not know. Invariant: they hold no secret; the token of `palyra login` has a file of its own.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use palyra_host::files::{Folder, Mode, folder_of, make_dir};
use serde::{Deserialize, Serialize};

use super::{CREDENTIALS, Context, check_name, file_error, put, read_text, remove};
use crate::error::{Class, Error};

/// The HTTP listeners of a context.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiSettings {
    /// `host:port` of each; empty: they follow from the context's endpoints.
    pub endpoints: Vec<String>,
    /// Authorities that are trusted besides the cluster's roots; PEM.
    pub authorities: String,
    /// The address that `palyra login` was given.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub login_url: String,
}

impl Context {
    /// A context that has no credential, and is used with a token. Its endpoints are HTTP listeners.
    ///
    /// # Errors
    /// [`Class::Invalid`] when `name` is no name for a context.
    pub fn for_tokens(name: &str, endpoints: Vec<String>) -> Result<Context, Error> {
        check_name(name)?;
        Ok(Context {
            cluster_id: String::new(),
            endpoints,
            credential: Path::new(CREDENTIALS).join(format!("{name}.json")),
            learned_at_ms: 0,
        })
    }

    /// Whether it was made by [`Context::for_tokens`].
    #[must_use]
    pub fn is_for_tokens(&self) -> bool {
        self.cluster_id.is_empty()
    }

    /// Reads the settings; the defaults when there are none.
    ///
    /// # Errors
    /// When their file can't be read or holds something else.
    pub fn api(&self, home: &Path) -> Result<ApiSettings, Error> {
        let path = self.api_path(home);
        match read_text(&path) {
            Ok(text) => toml::from_str(&text).map_err(|error| {
                let message = format!("{}: {}", path.display(), error.message());
                Error::local(
                    Class::Invalid,
                    message,
                    "remove it, then: palyra context add NAME --cacert FILE",
                )
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(ApiSettings::default()),
            Err(error) => Err(file_error("read", &path, &error)),
        }
    }

    /// Writes the settings.
    ///
    /// # Errors
    /// When the folder of contexts can't be written.
    pub fn set_api(&self, home: &Path, settings: &ApiSettings) -> Result<(), Error> {
        let path = self.api_path(home);
        let failed = |error| file_error("write", &path, &error);
        let text = toml::to_string(settings)
            .map_err(std::io::Error::other)
            .map_err(failed)?;
        make_dir(folder_of(&path), 0o700, Folder::Config).map_err(failed)?;
        put(&path, text.as_bytes(), Mode::Initial(0o600))
    }

    /// The token that `palyra login` has stored, if any.
    ///
    /// # Errors
    /// When its file can't be read, or others than its owner may read it.
    pub fn login_token(&self, home: &Path) -> Result<Option<String>, Error> {
        let path = self.token_path(home);
        match path.metadata() {
            _ if !self.is_for_tokens() => Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Ok(found) if found.permissions().mode() & 0o077 != 0 => {
                let message = format!("others than its owner may read the token {}", path.display());
                Err(Error::local(
                    Class::Denied,
                    message,
                    format!("chmod 600 {}", path.display()),
                ))
            }
            _ => read_text(&path)
                .map(Some)
                .map_err(|error| file_error("read", &path, &error)),
        }
    }

    /// Stores or deletes that token, beside the settings.
    ///
    /// # Errors
    /// When the folder of contexts can't be written.
    pub fn set_login_token(&self, home: &Path, token: Option<&str>) -> Result<(), Error> {
        match token {
            Some(token) => put(&self.token_path(home), token.as_bytes(), Mode::Secret),
            None => remove(&self.token_path(home)),
        }
    }

    fn token_path(&self, home: &Path) -> PathBuf {
        self.credential_path(home).with_extension("token")
    }

    pub(super) fn api_path(&self, home: &Path) -> PathBuf {
        self.credential_path(home).with_extension("api.toml")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_file_reads_and_writes_the_same() {
        let text = include_str!("../../tests/golden/ci.api.toml");
        let home = tempfile::tempdir().unwrap();
        let context = Context::for_tokens("ci", Vec::new()).unwrap();
        context
            .set_api(home.path(), &toml::from_str(text).unwrap())
            .unwrap();
        assert_eq!(
            read_text(&home.path().join("credentials/ci.api.toml")).unwrap(),
            text
        );
        assert_eq!(context.api(home.path()).unwrap().endpoints, ["api.example:443"]);

        let file = home.path().join("credentials/ci.token");
        context.set_login_token(home.path(), Some("palyra_5ec")).unwrap();
        assert_eq!(read_text(&file).unwrap(), "palyra_5ec");
        assert_eq!(context.login_token(home.path()).unwrap().unwrap(), "palyra_5ec");
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(context.login_token(home.path()).is_err());
    }
}
