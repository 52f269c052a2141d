//! Downloads a run's inputs from the cluster, and uploads its outputs.
//!
//! Invariant: outputs are read only after all the tool's processes have exited.

use palyra_client::new_ulid;
use palyra_proto::run::v1::Manifest;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;

use super::inputs::{self, Fetched};
use super::outcome::{Failure, stopped};
use super::{Reply, Task, blocking};
use crate::sandbox::directory;
use crate::sandbox::resources::Resources;

impl Task {
    /// Downloads the stored inputs, and verifies those that are in a workspace.
    pub(super) async fn fetch(&mut self, resources: &Resources) -> Result<(), Failure> {
        let bad = |why: String| Failure::refused("inputs", why);
        let scope = self.offer.scope.clone().unwrap_or_default();
        for entry in self.offer.inputs.clone().unwrap_or_default().entries {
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
    pub(super) async fn outputs(&mut self, resources: &Resources) -> Result<Manifest, Failure> {
        let out = resources.work().join("out");
        let looked = out.clone();
        let found = blocking(move || directory::outputs(&looked).map_err(|error| error.to_string())).await;
        let found = found.map_err(|why| Failure::failed("outputs", why))?;
        for refused in &found.refused {
            self.output
                .write(format!("palyra: no output: {refused}\n").as_bytes());
        }
        let mut manifest = inputs::manifest(&found.files);
        let mut sent = std::collections::BTreeSet::new();
        for entry in &mut manifest.entries {
            if entry.stored && sent.insert(entry.digest.clone()) && !self.send(&out, entry).await? {
                entry.stored = false;
            }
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
