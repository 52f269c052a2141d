//! The options that describe an S3-compatible store, for backups and audit exports.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_host::text;
use palyra_pki::layout;

use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;

/// The location of a store and its keys. The usual AWS variables supply the defaults.
#[derive(Clone, Debug, Args)]
pub(crate) struct S3Options {
    /// The URL of the S3-compatible store. Default: AWS S3
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    s3_endpoint: Option<String>,
    /// The bucket's region. Default: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1
    #[arg(long, value_name = "REGION", env = "AWS_REGION")]
    pub(crate) s3_region: Option<String>,
    /// Put the bucket into the host name (BUCKET.HOST) instead of the path
    #[arg(long)]
    s3_virtual_host: bool,
    /// The S3 access key id
    #[arg(long, value_name = "ID", env = "AWS_ACCESS_KEY_ID")]
    s3_access_key: Option<String>,
    /// A file with the S3 secret access key, or - for standard input. Default: AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "FILE")]
    s3_secret_file: Option<PathBuf>,
    /// A file with the session token of temporary credentials. Default: AWS_SESSION_TOKEN
    #[arg(long, value_name = "FILE")]
    s3_session_token_file: Option<PathBuf>,
}

/// The values of [`S3Options`]. A value that was not given is empty.
#[derive(Default)]
pub(crate) struct Store {
    pub(crate) endpoint: String,
    pub(crate) region: String,
    pub(crate) virtual_host: bool,
    pub(crate) access_key: String,
    pub(crate) secret_key: String,
    pub(crate) session_token: String,
}

/// Whether a destination is a bucket.
pub(crate) fn is_bucket(target: &str) -> bool {
    target.trim().to_ascii_lowercase().starts_with("s3://")
}

fn read(path: &Path) -> Result<String> {
    text::read_argument(path, text::MAX).map_err(|error| Failure::file("read", path, &error))
}

/// Returns the certificates in the file of `--s3-ca`, which may also contain the server's private key.
pub(crate) fn read_ca(path: Option<&Path>) -> Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    let found = layout::certificates_from_pem(&read(path)?).filter(|found| !found.is_empty());
    let message = format!("{} contains no certificate in PEM", path.display());
    let found = found.ok_or_else(|| Failure::usage(message, "give the CA's certificate to --s3-ca"))?;
    Ok(layout::certificates_to_pem(&found))
}

impl Store {
    /// Fails unless both keys are given.
    pub(crate) fn check_keys(&self) -> Result {
        if self.access_key.is_empty() || self.secret_key.is_empty() {
            let next = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Err(Failure::usage(
                "a bucket needs an access key and its secret",
                next,
            ));
        }
        Ok(())
    }
}

impl S3Options {
    /// Whether an option was typed, and not taken from the environment.
    pub(crate) fn is_typed(&self) -> bool {
        let differs = |value: &Option<String>, name| *value != std::env::var(name).ok();
        differs(&self.s3_endpoint, "AWS_ENDPOINT_URL")
            || differs(&self.s3_region, "AWS_REGION")
            || differs(&self.s3_access_key, "AWS_ACCESS_KEY_ID")
            || self.s3_virtual_host
            || self.s3_secret_file.is_some()
            || self.s3_session_token_file.is_some()
    }

    /// Reads the files and the environment, where `variable` looks up a name. If the destination is no bucket, returns
    /// only the values that the cluster refuses for it.
    pub(crate) fn read(self, is_bucket: bool, variable: impl Fn(&str) -> Option<String>) -> Result<Store> {
        let variable = |name| variable(name).filter(|value| !value.is_empty());
        crate::shared::preflight::forbid_core_dumps();
        let mut token = self.s3_session_token_file.as_deref().map(read).transpose()?;
        let mut store = Store {
            virtual_host: self.s3_virtual_host,
            ..Store::default()
        };
        if is_bucket {
            let secret = self.s3_secret_file.as_deref().map(read).transpose()?;
            // Use `AWS_SESSION_TOKEN` only with the access key from the environment, since the two belong together.
            if secret.is_none() || self.s3_access_key == variable("AWS_ACCESS_KEY_ID") {
                token = token.or(variable("AWS_SESSION_TOKEN"));
            } else if token.is_none() && variable("AWS_SESSION_TOKEN").is_some() {
                note("AWS_SESSION_TOKEN is ignored with another access key; see --s3-session-token-file");
            }
            store.secret_key = secret.or(variable("AWS_SECRET_ACCESS_KEY")).unwrap_or_default();
            store.access_key = self.s3_access_key.unwrap_or_default();
            let region = self.s3_region.filter(|region| !region.is_empty());
            store.region = region
                .or(variable("AWS_DEFAULT_REGION"))
                .unwrap_or("us-east-1".to_owned());
            store.endpoint = self.s3_endpoint.unwrap_or_default();
        }
        store.session_token = token.unwrap_or_default();
        Ok(store)
    }
}
