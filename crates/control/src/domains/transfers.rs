//! Authorises blob transfers. The server's [`crate::BlobStore`] moves the bytes while it holds a [`Transfer`].
//!
//! A transfer counts against its caller's share of two pools, and ends when the caller loses access.

use std::time::Duration;

use palyra_pki::{PeerIdentity, Role as CertificateRole};
use palyra_platform as platform;
use palyra_state::Digest;
use palyra_state::access;
use palyra_state::blobs::Holder;
use palyra_state::rights::permissions::{READ, UPLOAD};

use crate::base::caller::{Access, Caller};
use crate::base::error::Error;
use crate::components::blob_store::TransferRequest;
use crate::components::pools::Permit;
use crate::components::streams::Party;
use crate::control::Control;

/// The time between two checks of a running transfer. A revocation does not wait for it.
const RECHECK: Duration = Duration::from_secs(1);

/// An authorised download or upload. A revocation of its caller is complete only once it is dropped.
pub struct Transfer {
    /// The blob's SHA-256.
    pub digest: [u8; 32],
    /// The blob's size in bytes.
    pub size: u64,
    /// Whether the caller may read the blob already. Only then may an upload skip bytes that others have sent.
    pub may_skip: bool,
    control: Control,
    party: Party,
    caller: Caller,
    holder: Holder,
    is_upload: bool,
    _shares: [Permit; 2],
}

impl Control {
    /// Authorises a transfer of the operator or node `peer` at the address `source`. A denial is journalled.
    pub async fn admit_transfer(
        &self,
        peer: PeerIdentity,
        source: &str,
        request: &TransferRequest,
    ) -> Result<Transfer, Error> {
        let name = peer.id.id().to_owned();
        let admitted = Box::pin(self.try_admit_transfer(peer, source, request)).await;
        admitted.inspect_err(|error| self.note_denial(Some(&name), source, "blob", error))
    }

    async fn try_admit_transfer(
        &self,
        peer: PeerIdentity,
        source: &str,
        request: &TransferRequest,
    ) -> Result<Transfer, Error> {
        self.check_not_draining()?;
        // Register before the check, so that either the check sees a revocation or the revocation sees the transfer.
        let guard = self.connections().enter_stream(peer.clone(), source.to_owned())?;
        let is_upload = matches!(request, TransferRequest::Put(_));
        let (own, caller) = self.caller_of_transfer(&peer, is_upload)?;
        let slot = self.pools().blob_transfers.take(self.holder_of(&caller))?;
        let mut bytes = self.pools().blob_upload_bytes.permit(self.holder_of(&caller));
        let (holder, digest, size, may_skip) = match request {
            TransferRequest::Get(get) | TransferRequest::GetRanges(get) => {
                let (holder, digest) = Control::parse_blob(&caller, &get.digest, get.holder.as_ref())?;
                let blob = own.may_read(&caller, &holder, digest).await?;
                (holder, digest, blob.size, true)
            }
            TransferRequest::Put(put) => {
                let (holder, digest) = Control::parse_blob(&caller, &put.digest, put.holder.as_ref())?;
                let may_skip = own.may_write(&caller, &holder, digest, put.size).await?;
                bytes.grow_to(usize::try_from(put.size).unwrap_or(usize::MAX))?;
                (holder, digest, put.size, may_skip)
            }
        };
        Ok(Transfer {
            digest: digest.to_bytes(),
            size,
            may_skip,
            control: self.clone(),
            party: Party { peer, guard },
            caller,
            holder,
            is_upload,
            _shares: [slot, bytes],
        })
    }

    fn caller_of_transfer(&self, peer: &PeerIdentity, is_upload: bool) -> Result<(Control, Caller), Error> {
        let permission = if is_upload { UPLOAD } else { READ };
        match peer.id.role() {
            CertificateRole::Operator => self.admit_call(peer, Access::view(permission)),
            _ => Ok((self.clone(), self.admit_node(peer)?)),
        }
    }
}

impl Transfer {
    /// Returns a name for the caller that does not change with its credential. A new operator with a removed one's name
    /// gets another, so that it cannot complete an upload with that one's bytes.
    #[must_use]
    pub fn uploader(&self) -> String {
        let since = match &self.caller {
            Caller::Operator { name, .. } => {
                self.control.replica().look(|state| access::operator(state, name))
            }
            _ => None,
        };
        let (id, since) = (&self.party.peer.id, since.map_or(0, |it| it.created_at));
        format!("{}/{}/{since}", id.role(), id.id())
    }

    /// Resolves with the reason when the transfer must stop.
    pub async fn ended(&self) -> Error {
        let rechecking = async {
            loop {
                platform::sleep(RECHECK).await;
                if let Err(error) = Box::pin(self.recheck()).await {
                    return error;
                }
            }
        };
        tokio::select! {
            biased;
            _ = self.party.guard.closed() => {
                let refused = self.control.may_stay(&self.party.peer).err();
                refused.unwrap_or(Error::Unavailable { leader_hint: None })
            }
            error = rechecking => error,
        }
    }

    async fn recheck(&self) -> Result<(), Error> {
        let (control, digest) = (&self.control, Digest::from_bytes(self.digest));
        control.check_not_draining()?;
        let (control, caller) = control.caller_of_transfer(&self.party.peer, self.is_upload)?;
        let allowed = match self.is_upload {
            true => control
                .may_write(&caller, &self.holder, digest, self.size)
                .await
                .map(drop),
            false => control.may_read(&caller, &self.holder, digest).await.map(drop),
        };
        // An election does not end a transfer. A longer loss of quorum does, because the replica becomes stale.
        allowed.or_else(|error| if error.is_retryable() { Ok(()) } else { Err(error) })
    }

    /// Commits the upload's record. A majority of the voters must have synced the bytes.
    pub async fn commit(&self) -> Result<(), Error> {
        let digest = Digest::from_bytes(self.digest);
        match (self.control)
            .commit_blob(&self.caller, &self.holder, digest, self.size)
            .await
        {
            // Repeating an upload is harmless, and has no request id.
            Err(Error::Unknown { .. }) => Err(Error::Unavailable { leader_hint: None }),
            decided => decided,
        }
    }
}
