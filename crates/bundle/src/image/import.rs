//! [`Layout`]: turns the images that an author has saved into the files of a bundle.
//!
//! It reads an OCI layout, and the archives of `docker save` and `podman save`. Invariant: the result depends only on
//! each image's configuration and layers, and not on the form in which it was saved.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::json;

pub(crate) use super::saved::Member;
use super::saved::Saved;
use super::{Configuration, Defaults, Descriptor, IMAGES, INDEX, Listing, NAME};
use super::{blob_path, hex_of, parse, read_document};
use crate::names::normalise_platform;
use crate::records::Hashing;
use crate::source::Location;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
/// How deep one OCI index may be nested in others.
const NESTING_MAX: usize = 3;

/// An entry of `manifest.json` in an archive of `docker save`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerEntry {
    config: String,
    layers: Vec<String>,
}

/// An image for one platform.
pub(crate) struct Variant {
    /// The platform as a bundle spells it, if it can.
    pub(crate) platform: String,
    config_bytes: Vec<u8>,
    config: Configuration,
    layers: Vec<Member>,
}

impl Variant {
    pub(crate) fn defaults(&self) -> Defaults {
        self.config.config.clone().unwrap_or_default()
    }
}

/// Returns the images in a saved image. There are several if it has several platforms.
pub(crate) fn variants(path: &Path) -> Result<Vec<Variant>, String> {
    let saved = Saved::open(path).map_err(|error| error.to_string())?;
    let mut found = Vec::new();
    if saved.member(INDEX).is_some() {
        search_layout(&saved, INDEX, NESTING_MAX, &mut found)?;
    }
    if found.is_empty() && saved.member("manifest.json").is_some() {
        let entries: Vec<DockerEntry> = parse(&document(&saved, "manifest.json")?, "manifest.json")?;
        for entry in entries {
            found.extend(variant(&saved, &entry.config, &entry.layers)?);
        }
    }
    found.sort_by(|a, b| a.config_bytes.cmp(&b.config_bytes));
    found.dedup_by(|a, b| a.config_bytes == b.config_bytes);
    if found.is_empty() {
        return Err("it has no complete image".to_owned());
    }
    Ok(found)
}

fn document(saved: &Saved, name: &str) -> Result<Vec<u8>, String> {
    let member = saved.member(name).ok_or(format!("it lacks {name:?}"))?;
    read_document(member.open().map_err(|error| error.to_string())?, name)
}

fn search_layout(saved: &Saved, name: &str, nesting: usize, found: &mut Vec<Variant>) -> Result<(), String> {
    let listing: Listing = parse(&document(saved, name)?, "a manifest")?;
    if let Some(config) = &listing.config {
        let layers = listing.layers.iter().map(|layer| blob_path(&layer.digest));
        let layers = layers.collect::<Result<Vec<String>, String>>()?;
        found.extend(variant(saved, &blob_path(&config.digest)?, &layers)?);
    }
    for listed in &listing.manifests {
        let path = blob_path(&listed.digest)?;
        if nesting > 0 && saved.member(&path).is_some() {
            search_layout(saved, &path, nesting - 1, found)?;
        }
    }
    Ok(())
}

/// Returns `None` for an attestation, and for a platform that the image lists but whose files were not saved.
fn variant(saved: &Saved, config: &str, layers: &[String]) -> Result<Option<Variant>, String> {
    let layers: Option<Vec<Member>> = layers.iter().map(|name| saved.member(name)).collect();
    let (Some(layers), Some(_)) = (layers, saved.member(config)) else {
        return Ok(None);
    };
    let config_bytes = document(saved, config)?;
    let config: Configuration = parse(&config_bytes, "the configuration")?;
    if ["", "unknown"].contains(&config.os.as_str()) {
        return Ok(None);
    } else if layers.is_empty() || layers.len() != config.rootfs.diff_ids.len() {
        return Err("its configuration lists other layers than it has".to_owned());
    }
    let written = format!("{}/{}", config.os, config.architecture);
    Ok(Some(Variant {
        platform: normalise_platform(&written).unwrap_or(written.escape_debug().to_string()),
        config_bytes,
        config,
        layers,
    }))
}

/// The images of one platform of a bundle.
#[derive(Default)]
pub(crate) struct Layout {
    manifests: Vec<Descriptor>,
    /// The size and the contents of each blob, by its digest.
    blobs: BTreeMap<String, (u64, Location)>,
}

impl Layout {
    /// Adds the image of a service, and checks its layers against their digests.
    pub(crate) fn add(&mut self, service: &str, image: &Variant) -> Result<(), String> {
        let mut layers = Vec::new();
        for (digest, member) in image.config.rootfs.diff_ids.iter().zip(&image.layers) {
            layers.push(self.add_layer(digest, member)?);
        }
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.add_document(CONFIG_TYPE, image.config_bytes.clone()),
            "layers": layers,
        });
        let mut listed = self.add_document(MANIFEST_TYPE, manifest.to_string().into_bytes());
        listed.annotations = Some([(NAME.to_owned(), service.to_owned())].into());
        self.manifests.push(listed);
        Ok(())
    }

    fn add_layer(&mut self, digest: &str, member: &Member) -> Result<Descriptor, String> {
        let expected = hex_of(digest)?;
        if !self.blobs.contains_key(digest) {
            let measured = member
                .open()
                .and_then(|mut layer| Hashing::new(&mut layer).finish());
            let (found, size) = measured.map_err(|error| format!("its layer {expected:.12}: {error}"))?;
            if found != expected {
                return Err(format!("its layer {expected:.12} is damaged"));
            }
            let blob = (size, Location::Layer(member.clone()));
            self.blobs.insert(digest.to_owned(), blob);
        }
        Ok(self.describe(LAYER_TYPE, digest))
    }

    fn add_document(&mut self, media_type: &str, bytes: Vec<u8>) -> Descriptor {
        let digest = format!("sha256:{}", crate::digest(&bytes));
        let blob = (bytes.len() as u64, Location::Bytes(bytes));
        self.blobs.insert(digest.clone(), blob);
        self.describe(media_type, &digest)
    }

    fn describe(&self, media_type: &str, digest: &str) -> Descriptor {
        Descriptor {
            media_type: media_type.to_owned(),
            digest: digest.to_owned(),
            size: self.blobs[digest].0,
            annotations: None,
        }
    }

    /// Returns the path in the bundle, the size and the contents of each file.
    pub(crate) fn into_files(self) -> Result<Vec<(String, u64, Location)>, String> {
        let documents = [
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
            (INDEX, json!({"schemaVersion": 2, "manifests": self.manifests})),
        ];
        let mut files = Vec::new();
        for (name, document) in documents {
            let bytes = document.to_string().into_bytes();
            files.push((
                format!("{IMAGES}/{name}"),
                bytes.len() as u64,
                Location::Bytes(bytes),
            ));
        }
        for (digest, (size, location)) in self.blobs {
            files.push((format!("{IMAGES}/{}", blob_path(&digest)?), size, location));
        }
        Ok(files)
    }
}
