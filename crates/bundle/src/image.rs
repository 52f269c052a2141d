//! [`Image`]: the container image of a service.
//!
//! Packing reads the author's image (`import`), and stores all images of a platform as one OCI layout in the directory
//! [`IMAGES`] of the bundle. Each has the name of its service there. The layers are not compressed, so that
//! [`crate::pieces`] finds their unchanged files, and services that have the same layer share it.

pub(crate) mod import;
mod saved;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The bundle's directory with the images.
pub const IMAGES: &str = "_images";
/// The list of the images in an OCI layout.
pub(crate) const INDEX: &str = "index.json";
/// The annotation with an image's name.
const NAME: &str = "org.opencontainers.image.ref.name";
/// The largest JSON document of an image, in bytes.
const DOCUMENT_MAX: u64 = 4 << 20;

/// A reference to a blob of an OCI layout.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<BTreeMap<String, String>>,
}

/// An OCI index, which has `manifests`, or an image's manifest, which has the other fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Listing {
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    layers: Vec<Descriptor>,
}

/// An image's configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Configuration {
    os: String,
    architecture: String,
    config: Option<Defaults>,
    rootfs: RootFs,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RootFs {
    /// The digest of each layer without compression.
    diff_ids: Vec<String>,
}

/// How an image wants to be run. Its tools write a missing value as `null`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Defaults {
    /// `USER` or `USER:GROUP`, by name or number.
    pub user: Option<String>,
    /// The variables, each as `NAME=VALUE`.
    pub env: Option<Vec<String>>,
    /// The program and its first arguments.
    pub entrypoint: Option<Vec<String>>,
    /// The further arguments.
    pub cmd: Option<Vec<String>>,
    /// The working directory.
    pub working_dir: Option<String>,
    /// The signal that asks the program to exit.
    pub stop_signal: Option<String>,
    /// The keys are the directories in which the program keeps data.
    pub volumes: Option<BTreeMap<String, serde_json::Value>>,
}

/// The image of a service, in an unpacked bundle.
#[derive(Debug, Clone)]
pub struct Image {
    /// The hex digest of its manifest.
    pub id: String,
    /// The size of its layers, in bytes.
    pub size: u64,
    /// Its own settings.
    pub defaults: Defaults,
}

impl Image {
    /// Reads the image of `service` from the bundle in `dir`.
    ///
    /// # Errors
    /// The image is missing or damaged. The text says why.
    pub fn read(dir: &Path, service: &str) -> Result<Image, String> {
        let read = |name: &str| {
            let path = dir.join(IMAGES).join(name);
            let file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            read_document(file, name)
        };
        let is_named = |listed: &Descriptor| {
            let name = listed.annotations.as_ref().and_then(|all| all.get(NAME));
            name.is_some_and(|name| name == service)
        };
        let index: Listing = parse(&read(INDEX)?, INDEX)?;
        let listed = index.manifests.into_iter().find(is_named);
        let listed = listed.ok_or(format!("the bundle has no image for the service {service}"))?;
        let manifest: Listing = parse(&read(&blob_path(&listed.digest)?)?, "the manifest")?;
        let config = read(&blob_path(&manifest.config.unwrap_or_default().digest)?)?;
        let config: Configuration = parse(&config, "the configuration")?;
        Ok(Image {
            id: hex_of(&listed.digest)?.to_owned(),
            size: manifest
                .layers
                .iter()
                .fold(0, |sum, layer| layer.size.saturating_add(sum)),
            defaults: config.config.unwrap_or_default(),
        })
    }
}

fn hex_of(digest: &str) -> Result<&str, String> {
    let hex = digest.strip_prefix("sha256:").unwrap_or_default();
    if hex.len() != 64 || !hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Err(format!("{digest:.80?} is not a SHA-256 digest"));
    }
    Ok(hex)
}

/// The path of a blob in an OCI layout.
fn blob_path(digest: &str) -> Result<String, String> {
    Ok(format!("blobs/sha256/{}", hex_of(digest)?))
}

fn read_document(from: impl Read, name: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = from.take(DOCUMENT_MAX + 1).read_to_end(&mut bytes);
    if read.map_err(|error| format!("cannot read {name:?}: {error}"))? as u64 > DOCUMENT_MAX {
        return Err(format!("{name:?} has more than {DOCUMENT_MAX} bytes"));
    }
    Ok(bytes)
}

fn parse<T: DeserializeOwned>(bytes: &[u8], name: &str) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| {
        let cause = error.to_string().replace(char::is_control, "?");
        format!(
            "{name} of the image is invalid: {}",
            palyra_host::text::shorten(&cause)
        )
    })
}
