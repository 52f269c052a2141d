//! Decides who may download and upload a blob, and commits an upload.
//!
//! Knowing a digest gives no access. A caller names a holder, and the rule for that kind of holder decides. A denied
//! download gets the same error as a blob that does not exist.

use palyra_proto::blob::v1 as wire;
use palyra_state::blobs::{self, Blob, CommitBlob, Holder, RecordDownload};
use palyra_state::policy::Principal;
use palyra_state::rights;
use palyra_state::rights::permissions::UPLOAD;
use palyra_state::{Code, Digest, Feature, Read, Reject, saved_data};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::viewer::is_viewer;
use crate::control::Control;

/// Parses a whole digest. Accepts upper case and the prefix `sha256:`.
pub(crate) fn parse_digest(text: &str) -> Result<Digest, Error> {
    let next = "give all 64 characters of the digest: palyra blob ls -o json";
    Digest::parse(&normalised(text)).ok_or_else(|| Error::bad_value("digest", text, "a SHA-256 digest", next))
}

/// Returns a digest or its prefix in lower case, without `sha256:`.
pub(super) fn normalised(text: &str) -> String {
    let text = text.trim().to_ascii_lowercase();
    text.strip_prefix("sha256:").unwrap_or(&text).to_owned()
}

/// Whether the caller made the reference.
fn owns(view: &dyn Read, caller: &Caller, reference: &blobs::Reference) -> bool {
    Principal::of(view, &caller.actor()).is_some_and(|who| reference.is_owned_by(view, &who))
}

/// Whether the caller is a node that is executing the holder.
fn executes(view: &dyn Read, caller: &Caller, holder: &Holder) -> bool {
    matches!(caller, Caller::Node { device_id, .. } if holder.is_executed_by(view, *device_id))
}

impl Control {
    /// Parses the digest and holder of a transfer. An absent holder means the caller's own uploads.
    pub fn parse_blob(
        caller: &Caller,
        digest: &str,
        holder: Option<&wire::Holder>,
    ) -> Result<(Holder, Digest), Error> {
        let (kind, id) = holder.map_or(("", ""), |it| (it.kind.as_str(), it.id.as_str()));
        let next = "name an upload, a bundle as NAME@VERSION, or a job, rollout or run by its whole id";
        let holder = match (Holder::parse(kind, id), caller) {
            (Some(Holder::Upload(owner)), Caller::Operator { name, .. }) if owner.is_empty() => {
                Holder::Upload(name.clone())
            }
            (Some(holder), _) => holder,
            (None, _) => {
                return Err(Error::bad_value(
                    "holder",
                    &format!("{kind} {id}"),
                    "a holder",
                    next,
                ));
            }
        };
        Ok((holder, parse_digest(digest)?))
    }

    /// Returns the blob if the caller may download it through the holder's reference. The read is linearizable. An
    /// operator's download from a job, rollout or run, or of saved data, is journaled first.
    pub async fn may_read(&self, caller: &Caller, holder: &Holder, digest: Digest) -> Result<Blob, Error> {
        let (view, _) = self.read(None).await?;
        let is_readable = match holder {
            Holder::Job(_) | Holder::Rollout(_) | Holder::Run(_) => {
                self.may_read_files(caller, holder).await?
                    && blobs::reference(&view, holder, digest).is_some()
            }
            _ => self.can_read(&view, caller, holder, digest),
        };
        let blob = blobs::blob(&view, digest).filter(|_| is_readable);
        let blob = blob.ok_or_else(|| Reject::new(Code::NoSuchBlob, [&digest]))?;
        let is_of_machine = !matches!(holder, Holder::Bundle(_) | Holder::Upload(_));
        if is_of_machine
            && matches!(caller, Caller::Operator { .. })
            && self.replica().has(Feature::TargetRows)
        {
            let download = RecordDownload {
                holder: holder.clone(),
                digest,
            };
            self.propose(self.fresh_id(), caller.actor(), download).await?;
        }
        Ok(blob)
    }

    /// Returns a blob that the caller has uploaded, for the replica's own use. Unlike a download, that does not need
    /// the right `results`. The read is linearizable.
    pub(crate) async fn own_upload(
        &self,
        caller: &Caller,
        holder: &Holder,
        digest: Digest,
    ) -> Result<Blob, Error> {
        let (view, _) = self.read(None).await?;
        let is_own =
            blobs::reference(&view, holder, digest).is_some_and(|upload| owns(&view, caller, &upload));
        let blob = blobs::blob(&view, digest).filter(|_| is_own);
        Ok(blob.ok_or_else(|| Reject::new(Code::NoSuchBlob, [&digest]))?)
    }

    fn can_read(&self, view: &dyn Read, caller: &Caller, holder: &Holder, digest: Digest) -> bool {
        blobs::reference(view, holder, digest).is_some_and(|reference| match holder {
            Holder::Upload(_) => !is_viewer(caller) && owns(view, caller, &reference),
            Holder::Bundle(label) => {
                let is_shown = label
                    .split_once('@')
                    .and_then(|it| palyra_state::bundles::owner(view, it.0));
                is_shown.is_some() && matches!(caller, Caller::Operator { .. } | Caller::Node { .. })
            }
            Holder::Saved(bundle) => match caller {
                Caller::Node { device_id, .. } => {
                    saved_data::saved(view, *device_id, bundle).is_some_and(|own| own.copy(digest).is_some())
                }
                _ => view.teams().is_none() && rights::may(view, &caller.actor(), saved_data::RIGHT),
            },
            // `may_read_files` decides for operators.
            Holder::Job(_) | Holder::Rollout(_) | Holder::Run(_) => executes(view, caller, holder),
        })
    }

    /// Checks that the caller may upload this file for the holder, and that it fits into the quota. The read is
    /// linearizable.
    ///
    /// Returns whether the caller may already use the blob. Only then may the upload skip bytes that the replicas have.
    pub async fn may_write(
        &self,
        caller: &Caller,
        holder: &Holder,
        digest: Digest,
        size: u64,
    ) -> Result<bool, Error> {
        let command = CommitBlob {
            digest,
            size,
            holder: holder.clone(),
        }
        .into();
        self.await_level(&command).await?;
        let (view, _) = self.read(None).await?;
        if matches!(caller, Caller::Operator { .. }) {
            let decided = rights::require(&view, &caller.actor(), UPLOAD);
            decided.map_err(|reject| self.refused(&caller.actor(), reject))?;
        }
        // Apply repeats this check when the upload is committed.
        let checked = blobs::check_upload(&view, &caller.actor(), holder, digest, size);
        checked.map_err(|reject| self.refused(&caller.actor(), reject))?;
        let may_skip = match holder {
            Holder::Upload(_) => {
                Principal::of(&view, &caller.actor()).is_some_and(|who| blobs::may_hold(&view, &who, digest))
            }
            // `check_upload` has refused: a bundle holds blobs that its publisher uploaded.
            Holder::Bundle(_) => false,
            Holder::Job(_) | Holder::Rollout(_) | Holder::Run(_) | Holder::Saved(_) => {
                self.can_read(&view, caller, holder, digest)
            }
        };
        Ok(may_skip && blobs::blob(&view, digest).is_some_and(|it| it.size == size))
    }

    /// Commits an upload, and waits until this replica has applied it. A majority of the voters must have synced the
    /// bytes. It is safe to call again after an unknown outcome.
    pub async fn commit_blob(
        &self,
        caller: &Caller,
        holder: &Holder,
        digest: Digest,
        size: u64,
    ) -> Result<(), Error> {
        let command = CommitBlob {
            digest,
            size,
            holder: holder.clone(),
        };
        self.write(self.fresh_id(), caller.actor(), command)
            .await
            .map(drop)
    }
}
