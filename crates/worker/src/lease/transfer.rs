//! Downloads a run's inputs from the cluster, and uploads its outputs.
//!
//! Invariant: outputs are read only after all the tool's processes have exited.

use std::sync::atomic::Ordering;

use palyra_client::new_ulid;
use palyra_proto::run::v1::Manifest;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;

use super::inputs::{self, Fetched};
use super::outcome::{Failure, stopped};
use super::{Reply, Task, blocking, large};
use crate::sandbox::directory;
use crate::sandbox::resources::Resources;
use crate::warden::spec::Bounds;

impl Task {
    /// Downloads the stored inputs, and verifies those that are in a workspace.
    pub(super) async fn fetch(&mut self, resources: &Resources, bounds: &Bounds) -> Result<(), Failure> {
        let bad = |why: String| Failure::refused("inputs", why);
        let scope = self.offer.scope.clone().unwrap_or_default();
        let inputs = self.offer.inputs.clone().unwrap_or_default();
        let are_blobs = large::is_large(&inputs);
        if are_blobs {
            large::check_room(&inputs, bounds)?;
        }
        for entry in inputs.entries {
            if !entry.stored {
                let space = self.shared.config.workspaces.get(&scope.root).cloned();
                let space = space.ok_or_else(|| {
                    bad(format!(
                        "the input {} is neither stored in the cluster nor in a workspace",
                        entry.path
                    ))
                })?;
                blocking(move || inputs::in_place(&space, &entry))
                    .await
                    .map_err(bad)?;
                continue;
            }
            if are_blobs && entry.size > 0 {
                self.fetch_blob(&resources.work(), &entry).await?;
                continue;
            }
            let mut fetched = Fetched::begin(&resources.work(), &entry).map_err(bad)?;
            while let Some(offset) = fetched.next() {
                self.ended_already()?;
                let request_id = new_ulid();
                let body = Body::Get(wire::ArtifactGet {
                    request_id: request_id.clone(),
                    lease_id: self.offer.lease_id.clone(),
                    fence: self.offer.fence,
                    digest: entry.digest.clone(),
                    offset,
                });
                match self.call(request_id, body).await {
                    Some(Reply::Chunk(chunk)) if chunk.code.is_empty() => {
                        fetched.take(chunk.offset, &chunk.chunk).map_err(bad)?;
                    }
                    Some(Reply::Chunk(chunk)) => {
                        return Err(bad(format!("{}: {}", chunk.code, chunk.message)));
                    }
                    Some(Reply::Answer(answer)) => {
                        return Err(bad(format!("{}: {}", answer.code, answer.message)));
                    }
                    None => return Err(stopped("lost", "")),
                }
            }
            blocking(move || fetched.finish()).await.map_err(bad)?;
        }
        Ok(())
    }

    /// Lists the outputs and uploads those that the cluster stores.
    pub(super) async fn outputs(
        &mut self,
        resources: &Resources,
        bounds: &Bounds,
    ) -> Result<Manifest, Failure> {
        let out = resources.work().join("out");
        let looked = out.clone();
        let found = blocking(move || directory::outputs(&looked).map_err(|error| error.to_string())).await;
        let found = found.map_err(|why| Failure::failed("outputs", why))?;
        for refused in &found.refused {
            self.output
                .write(format!("palyra: no output: {refused}\n").as_bytes());
        }
        let mut manifest = inputs::manifest(&found.files);
        let mut sent = std::collections::BTreeMap::new();
        for entry in manifest.entries.iter_mut().filter(|entry| entry.stored) {
            entry.stored = match sent.get(&entry.digest) {
                Some(is_stored) => *is_stored,
                None => self.send(&out, entry).await?,
            };
            sent.insert(entry.digest.clone(), entry.stored);
        }
        if self.shared.claims.are_accepted.load(Ordering::Relaxed) {
            self.send_blobs(&out, &mut manifest, bounds).await;
        }
        Ok(manifest)
    }

    /// Uploads one file. Returns false if the cluster does not store it.
    async fn send(
        &mut self,
        out: &std::path::Path,
        entry: &palyra_proto::run::v1::ManifestEntry,
    ) -> Result<bool, Failure> {
        let mut offset = 0;
        while offset < entry.size {
            let (out, entry) = (out.to_owned(), entry.clone());
            let (digest, size, path) = (entry.digest.clone(), entry.size, entry.path.clone());
            let piece = blocking(move || inputs::piece(&out, &entry, offset)).await;
            let chunk = piece.map_err(|why| Failure::failed("outputs", why))?;
            let (length, request_id) = (chunk.len() as u64, new_ulid());
            let body = Body::Put(wire::ArtifactPut {
                request_id: request_id.clone(),
                lease_id: self.offer.lease_id.clone(),
                fence: self.offer.fence,
                digest,
                size,
                offset,
                chunk: chunk.into(),
            });
            match self.call(request_id, body).await {
                Some(Reply::Answer(answer)) if answer.accepted => {}
                Some(Reply::Answer(answer)) => {
                    let text = format!("palyra: {path} is not kept: {} {}\n", answer.code, answer.message);
                    self.output.write(text.as_bytes());
                    return Ok(false);
                }
                _ => return Err(stopped("lost", "")),
            }
            offset += length;
        }
        Ok(true)
    }
}
