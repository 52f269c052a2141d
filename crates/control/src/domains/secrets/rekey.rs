//! The key encryption key (KEK): sealing and unsealing for other domains, and the handlers that replace and export it.
//!
//! A new KEK travels between members over the peer port. It never goes through the log, where it would be sealed under
//! the key that it replaces.

use std::sync::Arc;
use std::time::Duration;

use palyra_pki::{Kek, Purpose, layout};
use palyra_platform as platform;
use palyra_proto::vault::v1 as wire;
use palyra_replica::View;
use palyra_state::pairing::{self, Method};
use palyra_state::vault::{self, Keks, Resealed, SealedRecord};
use palyra_state::{Code, Digest, Read, Reject, cluster, limits};
use zeroize::Zeroizing;

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::components::defects::Defect;
use crate::components::peer_messages::KekText;
use crate::control::Control;

/// How long `begin_rekey` waits for the new KEK to be stored. A `kek.command` may take longer than a client waits.
const STORE_WAIT: Duration = Duration::from_secs(1);

/// The result of scanning the state for blobs that are not encrypted with the current KEK.
#[derive(Default)]
struct Survey {
    /// The blobs that were encrypted with an earlier KEK, now re-encrypted with the current one.
    resealed: Vec<Resealed>,
    unreadable: u64,
}

impl Control {
    /// Returns the current KEK.
    pub(crate) fn kek(&self) -> Result<Kek, Error> {
        self.replica().look(|state| self.keks().current(state))
    }

    /// Unseals a blob that was sealed under the current KEK or an earlier one.
    pub(crate) fn open_sealed(
        &self,
        purpose: Purpose,
        context: &[u8],
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, Error> {
        self.replica()
            .look(|state| self.keks().open(state, purpose, context, blob))
    }

    /// Returns the id of the current KEK and the progress of a rekey.
    pub async fn get_vault(
        &self,
        _caller: &Caller,
        request: wire::GetVaultRequest,
    ) -> Result<wire::GetVaultResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let (mut keks, kek) = (vault::keks(&view), self.keks().current(&view)?);
        let members = cluster::replicas(&view)
            .into_iter()
            .filter(cluster::Replica::is_member);
        let mut replicas: Vec<_> = members.map(|member| holder(&keks, member)).collect();
        keks.current = kek.id();
        let survey = self.survey(view).await?;
        let phase = if !keks.next.is_empty() {
            "distribute"
        } else if survey.resealed.is_empty() && replicas.iter().all(|one| one.status == "switched") {
            "idle"
        } else {
            "reseal"
        };
        // The state records that a replica once stored the key. Only its self-check shows that it still has it.
        let without_key = self.replicas_with(Defect::KeyUnavailable).await;
        for replica in &mut replicas {
            if without_key.contains(&replica.replica_id) {
                "missing".clone_into(&mut replica.status);
            }
        }
        Ok(wire::GetVaultResponse {
            phase: phase.to_owned(),
            exported: keks.exported == keks.newest(),
            kek_id: keks.current,
            next_kek_id: keks.next,
            rekeyed_at_ms: keks.rekeyed_at,
            to_reseal: survey.resealed.len() as u64,
            unreadable: survey.unreadable,
            replicas,
            read: Some(read),
        })
    }

    /// Generates a new KEK and starts a rekey. Fails with [`Code::RekeyUnderWay`] or [`Code::KekChanged`].
    pub async fn begin_rekey(
        &self,
        caller: &Caller,
        request: wire::BeginRekeyRequest,
    ) -> Result<wire::BeginRekeyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let (old, new) = (self.kek()?, Kek::generate(&mut platform::fill_random));
        let predecessor = new.wrap(Purpose::Predecessor, &[], &old, &mut platform::fill_random)?;
        let command = vault::BeginRekey {
            from: old.id(),
            to: new.id(),
            predecessor: predecessor.into(),
            reason: request.reason,
        };
        self.check_level(&command.clone().into())?;
        self.keks().add(&new);
        if self.replica().look(|state| vault::keks(state).next.is_empty()) {
            // Re-encrypt old blobs first, because this rekey may push the oldest KEK out of the stored list.
            self.reseal().await?;
            // Store the new KEK so that the rekey survives a crash. A failure here can abort the rekey, but loses no
            // data.
            let _ = platform::timeout(STORE_WAIT, self.store_kek(new)).await;
        }
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::BeginRekeyResponse {
            write: Some(written.info),
        })
    }

    /// Switches to the new KEK. Fails with [`Code::NoRekey`] or [`Code::KekNotStored`].
    pub async fn advance_rekey(
        &self,
        caller: &Caller,
        request: wire::AdvanceRekeyRequest,
    ) -> Result<wire::AdvanceRekeyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = vault::AdvanceRekey {
            force: request.force,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::AdvanceRekeyResponse {
            write: Some(written.info),
        })
    }

    /// Discards a new KEK that is not in use yet. Fails with [`Code::NoRekey`].
    pub async fn abort_rekey(
        &self,
        caller: &Caller,
        request: wire::AbortRekeyRequest,
    ) -> Result<wire::AbortRekeyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = vault::AbortRekey {
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::AbortRekeyResponse {
            write: Some(written.info),
        })
    }

    /// Records a KEK export in the journal and returns the key. Fails with [`Code::NoRekey`] if the request asks for
    /// the next KEK and no rekey is in progress.
    pub async fn export_kek(
        &self,
        caller: &Caller,
        request: wire::ExportKekRequest,
    ) -> Result<wire::ExportKekResponse, Error> {
        self.barrier().await?;
        let next = self.replica().look(|state| vault::keks(state).next);
        let kek = match request.next {
            false => self.kek()?,
            true if next.is_empty() => return Err(Reject::new(Code::NoRekey, []).into()),
            true => self
                .keks()
                .get(&next)
                .ok_or(Error::Unavailable { leader_hint: None })?,
        };
        // Use a fresh request id. A deduplicated request would skip the authorisation and the journal row.
        let command = vault::ExportKek { kek: kek.id() };
        let written = self.propose(self.fresh_id(), caller.actor(), command).await?;
        Ok(wire::ExportKekResponse {
            kek_id: kek.id(),
            text: kek.to_text().to_string(),
            write: Some(written.info),
        })
    }

    /// Returns a KEK to another member. The read barrier ensures that a replica that was just removed gets none.
    pub(crate) async fn kek_for_peer(&self, from: u64, id: &str) -> KekText {
        let is_member = self.barrier().await.is_ok()
            && cluster::replica(&self.replica().view(), from).is_some_and(|record| record.is_member());
        let kek = self.keks().get(id).filter(|_| is_member);
        KekText {
            text: kek.map(|kek| kek.to_text().to_string()).unwrap_or_default(),
        }
    }

    pub(crate) async fn store_kek(&self, kek: Kek) -> Result<(), Error> {
        let key_store = Arc::clone(&self.authorities().key_store);
        platform::blocking(move || key_store.store_kek(&kek))
            .await
            .map_err(Error::Internal)
    }

    /// Reseals under the current KEK every blob in the state that is sealed under an earlier one.
    pub(crate) async fn reseal(&self) -> Result<(), Error> {
        let view = self.replica().view();
        let kek = vault::keks(&view).current;
        for blobs in self.survey(view).await?.resealed.chunks(limits::RESEAL_BATCH) {
            let command = vault::Reseal {
                kek: kek.clone(),
                blobs: blobs.to_vec(),
            };
            self.propose(self.fresh_id(), self.as_replica(), command).await?;
        }
        Ok(())
    }

    async fn survey(&self, view: View) -> Result<Survey, Error> {
        let (kek, ring) = (self.keks().current(&view)?, self.keks().all(&view));
        let cluster_id = self.cluster_id().to_string();
        let surveyed = platform::blocking(move || {
            let mut survey = Survey::default();
            for (place, blob) in vault::sealed(&view) {
                let (purpose, context) = sealed_for(&view, &cluster_id, &place);
                if kek.open(purpose, &context, &blob).is_ok() {
                    continue;
                }
                let Ok(plain) = ring.open(purpose, &context, &blob) else {
                    survey.unreadable += 1;
                    continue;
                };
                let after = kek.seal(purpose, &context, &plain, &mut platform::fill_random)?;
                survey.resealed.push(Resealed {
                    before: Digest::of(&blob),
                    after: after.into(),
                    place: Some(place),
                });
            }
            Ok(survey)
        });
        surveyed.await
    }
}

/// Returns the purpose and context with which a record's blob is sealed.
fn sealed_for(view: &dyn Read, cluster_id: &str, place: &SealedRecord) -> (Purpose, Vec<u8>) {
    match place {
        SealedRecord::Root(_) => (Purpose::RootKey, layout::root_context(cluster_id)),
        SealedRecord::JoinToken(id) => (Purpose::JoinSecret, id.to_string().into()),
        SealedRecord::Code(id) => match pairing::code(view, *id).map(|code| code.method()) {
            Some(Method::Pin) => (Purpose::PinVerifier, id.to_string().into()),
            Some(Method::Ticket | Method::Key) | None => (Purpose::TicketKey, id.to_string().into()),
        },
        SealedRecord::EnrolmentKey(id) => (Purpose::EnrolmentKey, id.to_string().into()),
        SealedRecord::Secret(name) => (Purpose::DataKey, name.clone().into()),
        SealedRecord::Receiver(name) => (Purpose::Receiver, name.clone().into()),
        SealedRecord::StoreKey(()) => (Purpose::StoreKey, Vec::new()),
        SealedRecord::Seed(()) => (Purpose::LeaseSeed, Vec::new()),
    }
}

fn holder(keks: &Keks, member: cluster::Replica) -> wire::KekHolder {
    let status = if keks.current.is_empty() || keks.switched.contains(&member.id) {
        "switched"
    } else if keks.stored.contains(&member.id) {
        "stored"
    } else {
        "missing"
    };
    wire::KekHolder {
        replica_id: member.id,
        name: member.name,
        status: status.to_owned(),
    }
}
