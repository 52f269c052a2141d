//! The call that sets a replica's zone and kind, and this replica's knowledge of its own kind.

use std::sync::atomic::Ordering;

use palyra_proto::cluster::v1 as wire;
use palyra_state::cluster::{self, ReplicaKind, ReplicaSettings, SetReplica};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;

/// Reads the settings in a request. Letter case and surrounding spaces are ignored.
pub(super) fn settings_of(asked: wire::ReplicaSettings) -> Result<ReplicaSettings, Error> {
    let mut settings = ReplicaSettings {
        zone: asked
            .availability_zone
            .map(|zone| zone.trim().to_ascii_lowercase()),
        kind: None,
        prefers_leader: asked.prefer_leader,
    };
    if let Some(text) = asked.kind {
        let kind = ReplicaKind::parse(&text.trim().to_ascii_lowercase())
            .ok_or_else(|| Error::invalid("kind", "it is not known", "give voter, standby or spare"))?;
        settings.set_kind(kind);
    }
    Ok(settings)
}

pub(super) fn settings_info(settings: ReplicaSettings) -> wire::ReplicaSettings {
    wire::ReplicaSettings {
        kind: Some(settings.kind().as_str().to_owned()),
        availability_zone: settings.zone,
        prefer_leader: settings.prefers_leader,
    }
}

impl Control {
    /// Changes a replica's settings. Taking its vote has the same conditions as [`Control::remove_replica`].
    pub async fn set_replica(
        &self,
        caller: &Caller,
        request: wire::SetReplicaRequest,
    ) -> Result<wire::SetReplicaResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let replica_id = request.replica_id;
        let settings = settings_of(request.settings.unwrap_or_default())?;
        if settings.kind() != ReplicaKind::Voter {
            self.barrier().await?;
            self.check_vote_is_dispensable(replica_id, request.force).await?;
        }
        let command = SetReplica { replica_id, settings };
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::SetReplicaResponse {
            write: Some(written.info),
        })
    }

    /// Whether this replica is a standby or a spare. Every message of a node asks, so the usual answer is cached.
    #[must_use]
    pub fn is_passive(&self) -> bool {
        !self.is_known_active().load(Ordering::Relaxed) && self.is_recorded_as_passive()
    }

    /// Renews the cache of [`Control::is_passive`]. Revocations still wait for a newly passive replica.
    pub(crate) fn note_own_kind(&self) {
        let is_active = self.check_quorum_contact().is_ok() && !self.is_recorded_as_passive();
        self.is_known_active().store(is_active, Ordering::Relaxed);
    }

    fn is_recorded_as_passive(&self) -> bool {
        let own = self
            .replica()
            .look(|state| cluster::replica(state, self.replica_id()));
        own.is_some_and(|own| own.is_passive())
    }
}
