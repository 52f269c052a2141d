//! A context's settings for the HTTP listeners ([`ApiSettings`]), used by commands that authenticate with a token.
//!
//! The settings are in a file next to the credential, because the first release rejects unknown keys in the contexts
//! file. They contain no secret: the token from `palyra login` has its own file.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use palyra_host::files::{Folder, Mode, folder_of, make_dir};
use serde::{Deserialize, Serialize};

use super::{CREDENTIALS, Context, check_name, file_error, put, read_text, remove};
use crate::error::{Class, Error};

/// The addresses and trusted CAs of a context's HTTP listeners.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiSettings {
    /// The `host:port` of each HTTP listener. If empty, they are derived from the context's endpoints.
    pub endpoints: Vec<String>,
    /// PEM certificates of CAs to trust in addition to the cluster's root CAs.
    pub authorities: String,
    /// The address that was passed to `palyra login`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub login_url: String,
}

impl Context {
    /// Creates a context that uses a token instead of a credential. Its endpoints are HTTP listeners.
    ///
    /// # Errors
    /// [`Class::Invalid`] if `name` is not a valid context name.
    pub fn for_tokens(name: &str, endpoints: Vec<String>) -> Result<Context, Error> {
        check_name(name)?;
        Ok(Context {
            cluster_id: String::new(),
            endpoints,
            credential: Path::new(CREDENTIALS).join(format!("{name}.json")),
            learned_at_ms: 0,
        })
    }

    /// Returns whether this context authenticates with a token instead of a certificate.
    #[must_use]
    pub fn is_for_tokens(&self) -> bool {
        self.cluster_id.is_empty()
    }

    /// Reads the HTTP settings, or returns the defaults if there is no file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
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

    /// Writes the HTTP settings.
    ///
    /// # Errors
    /// Fails if the contexts directory cannot be written.
    pub fn set_api(&self, home: &Path, settings: &ApiSettings) -> Result<(), Error> {
        let path = self.api_path(home);
        let failed = |error| file_error("write", &path, &error);
        let text = toml::to_string(settings)
            .map_err(std::io::Error::other)
            .map_err(failed)?;
        make_dir(folder_of(&path), 0o700, Folder::Config).map_err(failed)?;
        put(&path, text.as_bytes(), Mode::Initial(0o600))
    }

    /// Returns the token that `palyra login` has stored, if any.
    ///
    /// # Errors
    /// Fails if the token file is unreadable, or is accessible to other users.
    pub fn login_token(&self, home: &Path) -> Result<Option<String>, Error> {
        let path = self.token_path(home);
        match path.metadata() {
            _ if !self.is_for_tokens() => Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Ok(found) if palyra_host::sys::is_exposed(&path, &found) => {
                let message = format!("other users can read the token {}", path.display());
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

    /// Stores the token from `palyra login` next to the settings, or deletes it if `token` is `None`.
    ///
    /// # Errors
    /// Fails if the contexts directory cannot be written.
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
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn api_settings_and_login_token_can_be_saved_and_read_back() {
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
