//! Handlers that list and remove blobs, and set their quota.
//!
//! An admin sees every reference, an operator those of bundles and its own, and a viewer only those of bundles. A blob
//! without a visible reference does not exist for the caller, because a digest lets anyone test a guess of the content.

use std::ops::ControlFlow;

use palyra_proto::blob::v1 as wire;
use palyra_proto::common::v1::PageInfo;
use palyra_state::blobs::{self, Blob, Holder, RemoveBlob, SetQuota};
use palyra_state::shares::Pool;
use palyra_state::{Code, Digest, Read, Reject, Reply};

use super::access::{normalised, parse_digest};
use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::pages::page_size;
use crate::base::viewer::is_viewer;
use crate::control::Control;

/// The most references that a response lists for one blob.
const REFERENCES_SHOWN: usize = 100;
/// The most blobs that one call examines.
const SCANNED: usize = 4_096;
/// The shortest prefix that selects a blob.
const PREFIX_MIN: usize = 6;

impl Control {
    /// Lists the blobs that the caller may see, with the replicas that have them.
    pub async fn list_blobs(
        &self,
        caller: &Caller,
        request: wire::ListBlobsRequest,
    ) -> Result<wire::ListBlobsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let after = request.page.as_ref().map(|page| page.after.as_str());
        let after = after
            .filter(|text| !text.is_empty())
            .map(parse_digest)
            .transpose()?;
        let scanned = with_prefix(&view, &request.prefix, after)?;
        let mut next = scanned.get(SCANNED - 1).map(|it| it.digest.to_string());
        if self.teams().is_some() {
            // The cursor must not be the digest of another team's blob.
            next = next.map(|digest| format!("{digest:f<64.32}"));
        }
        let limit = page_size(request.page.as_ref());
        let is_filtered = request.missing || request.degraded;
        let visible = scanned.iter().filter_map(|blob| info(&view, caller, blob));
        let mut blobs: Vec<_> = visible
            .take(if is_filtered { SCANNED } else { limit + 1 })
            .collect();
        let sums = blobs::totals(&view);
        let usage = wire::BlobUsage {
            bytes: sums.charged_bytes,
            references: sums.references,
            quota_bytes: Pool::BlobBytes.capacity(&view),
            quota_references: Pool::BlobReferences.capacity(&view),
            upload_ttl_ms: sums.upload_ttl(),
        };
        drop(view);
        self.add_copies(&mut blobs).await;
        blobs.retain(|it| {
            (!request.missing || it.replicas.is_empty()) && (!request.degraded || it.state != "stored")
        });
        if blobs.len() > limit {
            blobs.truncate(limit);
            next = blobs.last().map(|it| it.digest.clone());
        }
        Ok(wire::ListBlobsResponse {
            blobs,
            page: Some(PageInfo {
                next: next.unwrap_or_default(),
                ..PageInfo::default()
            }),
            read: Some(read),
            usage: self.teams().is_none().then_some(usage),
        })
    }

    /// Returns the blob with a digest or a unique prefix, among those that the caller may see.
    pub async fn get_blob_info(
        &self,
        caller: &Caller,
        request: wire::GetBlobInfoRequest,
    ) -> Result<wire::GetBlobInfoResponse, Error> {
        let prefix = normalised(&request.digest);
        if prefix.len() < PREFIX_MIN {
            let next = format!("give at least {PREFIX_MIN} characters of a digest from `palyra blob ls`");
            return Err(Error::bad_value("digest", &request.digest, "long enough", next));
        }
        let (view, read) = self.read(request.read).await?;
        let scanned = with_prefix(&view, &prefix, None)?;
        let mut found: Vec<_> = scanned
            .iter()
            .filter_map(|blob| info(&view, caller, blob))
            .take(5)
            .collect();
        drop(view);
        if found.len() > 1 {
            return Err(Refusal::Ambiguous {
                kind: "blob",
                selector: request.digest,
                matches: found.into_iter().map(|it| it.digest).collect(),
            }
            .into());
        }
        self.add_copies(&mut found).await;
        let blob = found
            .pop()
            .ok_or_else(|| Reject::new(Code::NoSuchBlob, [&request.digest]))?;
        Ok(wire::GetBlobInfoResponse {
            blob: Some(blob),
            read: Some(read),
        })
    }

    /// Removes the caller's upload of a blob, or with `force` the references of others.
    pub async fn remove_blob(
        &self,
        caller: &Caller,
        request: wire::RemoveBlobRequest,
    ) -> Result<wire::RemoveBlobResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = RemoveBlob {
            digest: parse_digest(&request.digest)?,
            force: request.force,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Counted(counted) = written.reply else {
            return Err(self.unexpected_reply("the removal of a blob"));
        };
        Ok(wire::RemoveBlobResponse {
            write: Some(written.info),
            removed: counted.count.into(),
        })
    }

    /// Sets the cluster's quota for blobs.
    pub async fn set_blob_quota(
        &self,
        caller: &Caller,
        request: wire::SetBlobQuotaRequest,
    ) -> Result<wire::SetBlobQuotaResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = SetQuota {
            bytes: request.bytes,
            references: request.references,
            upload_ttl_ms: request.upload_ttl_ms,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::SetBlobQuotaResponse {
            write: Some(written.info),
        })
    }

    /// Asks the replicas which of the blobs they have, and fills in the answers and each blob's state.
    async fn add_copies(&self, infos: &mut [wire::BlobInfo]) {
        if infos.is_empty() {
            return;
        }
        let digest = |it: &wire::BlobInfo| Digest::parse(&it.digest).unwrap_or_default().to_bytes();
        let digests: Vec<[u8; 32]> = infos.iter().map(digest).collect();
        let answers = self.blob_copies(&digests).await;
        for (at, it) in infos.iter_mut().enumerate() {
            for replica in &answers {
                match replica.copies.as_ref().and_then(|copies| copies.has.get(at)) {
                    Some(true) => it.replicas.push(replica.name.clone()),
                    Some(false) => {}
                    None => it.unknown_replicas.push(replica.name.clone()),
                }
            }
            let state = match (it.replicas.len(), it.unknown_replicas.len()) {
                (0, 0) => "missing",
                (0, _) => "unknown",
                (has, unknown) if has + unknown < answers.len() => "degraded",
                _ => "stored",
            };
            state.clone_into(&mut it.state);
        }
    }
}

/// Returns up to [`SCANNED`] blobs whose digest starts with `typed` and sorts after `after`.
fn with_prefix(view: &dyn Read, typed: &str, after: Option<Digest>) -> Result<Vec<Blob>, Error> {
    let prefix = normalised(typed);
    let bound = |filler: &str| {
        Digest::parse(&format!(
            "{prefix}{}",
            filler.repeat(64usize.saturating_sub(prefix.len()))
        ))
    };
    let (Some(first), Some(last)) = (bound("0"), bound("f")) else {
        let next = "give the start of a digest from `palyra blob ls`";
        return Err(Error::bad_value(
            "digest",
            typed,
            "a SHA-256 digest in hexadecimal",
            next,
        ));
    };
    let mut found = blobs::between(
        view,
        after.map_or(first, |after| after.max(first)),
        last,
        SCANNED + 1,
    );
    found.retain(|it| Some(it.digest) != after);
    found.truncate(SCANNED);
    Ok(found)
}

/// Describes a blob with the references that the caller may see. Returns `None` if there are none.
fn info(view: &dyn Read, caller: &Caller, blob: &Blob) -> Option<wire::BlobInfo> {
    let who = palyra_state::policy::Principal::of(view, &caller.actor())?;
    let sees_all = who.overrides_owners() && !is_viewer(caller);
    if !sees_all && !blobs::may_see(view, &who, blob.digest) {
        return None;
    }
    let (mut references, mut more_references, mut last_expiry) = (Vec::new(), 0, 0);
    blobs::visit_references(view, blob.digest, &mut |it| {
        let is_own = !who.is_read_only() && it.owner == who.operator && it.is_owned_by(view, &who);
        let is_shown = |label: &str| {
            label
                .split_once('@')
                .and_then(|it| palyra_state::bundles::owner(view, it.0))
        };
        let is_of_bundle = matches!(&it.holder, Holder::Bundle(label) if is_shown(label).is_some());
        if !(sees_all || is_own || is_of_bundle) {
            return ControlFlow::Continue(());
        }
        last_expiry = last_expiry.max(if it.expires_at == 0 {
            u64::MAX
        } else {
            it.expires_at
        });
        if references.len() == REFERENCES_SHOWN {
            more_references += 1;
            return ControlFlow::Continue(());
        }
        references.push(wire::BlobReference {
            holder: Some(wire::Holder {
                kind: it.holder.kind().to_owned(),
                id: it.holder.id(),
            }),
            name: it.holder.describe(view),
            owner: it.owner,
            created_at_ms: it.created_at,
            expires_at_ms: it.expires_at,
        });
        ControlFlow::Continue(())
    });
    (!references.is_empty()).then(|| wire::BlobInfo {
        digest: blob.digest.to_string(),
        size: blob.size,
        references,
        more_references,
        expires_at_ms: if last_expiry == u64::MAX { 0 } else { last_expiry },
        ..wire::BlobInfo::default()
    })
}
