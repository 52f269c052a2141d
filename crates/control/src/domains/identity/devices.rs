//! Handlers that list, rename, revoke, remove and purge devices. `revocation` tracks the progress of a revocation.
//!
//! The response to a revocation lists every replica that may serve nodes as either enforced or pending. A removed
//! device stays banned.

pub(crate) mod info;
mod replacement;

use palyra_proto::node::v1 as wire;
use palyra_state::identity::{self, PurgeDevice, RemoveDevice, RenameDevice, RevokeDevice};
use palyra_state::{Id, Reply, deployments};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::{ENFORCE_WAIT, ENFORCE_WAIT_MAX};
use crate::base::selector;
use crate::components::lists::{Query, kinds};
use crate::control::{Control, bounded_wait};
use crate::domains::identity::devices::info::device_of;

impl Control {
    /// The name of a node as this replica knows it; empty for an unknown id.
    #[must_use]
    pub fn node_name(&self, device_id: &str) -> String {
        let find = |id| self.replica().look(|state| identity::device(state, id));
        Id::parse(device_id)
            .and_then(find)
            .map(|device| device.name)
            .unwrap_or_default()
    }

    /// Returns one page of the matching devices. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_devices(
        &self,
        caller: &Caller,
        request: wire::ListDevicesRequest,
    ) -> Result<wire::ListDevicesResponse, Error> {
        let query = Query::new(
            &kinds::DEVICES,
            request.query,
            request.page.as_ref(),
            &request.status,
        )?;
        crate::base::viewer::check_selector(caller, &query.selector)?;
        let (view, info) = self.read(request.read).await?;
        let mut found = self.search(&view, query).await;
        let devices: Vec<_> = found
            .hits
            .iter()
            .map(|hit| device_of(&view, hit.id))
            .collect::<Result<_, _>>()?;
        Ok(wire::ListDevicesResponse {
            devices: found.fit(devices),
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Returns one device, by id, id prefix or name.
    pub async fn get_device(
        &self,
        _caller: &Caller,
        request: wire::GetDeviceRequest,
    ) -> Result<wire::GetDeviceResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::device(&view, &request.device_id)?;
        Ok(wire::GetDeviceResponse {
            device: Some(device_of(&view, id)?),
            read: Some(info),
        })
    }

    /// Revokes a device, and waits until no replica can serve it (default 10 s, at most 120 s).
    ///
    /// Once the entry is committed, the call succeeds. Replicas that have not enforced it yet are listed as pending.
    pub async fn revoke_device(
        &self,
        caller: &Caller,
        request: wire::RevokeDeviceRequest,
    ) -> Result<wire::RevokeDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let device_id = self.resolve_device(&request.device_id).await?;
        let command = RevokeDevice {
            device_id,
            reason: request.reason,
        };
        self.answer_revocation(caller, request_id, device_id, command, request.wait_ms)
            .await
    }

    /// Deletes a revoked device's record, and waits like [`Control::revoke_device`]. With `revoke`, the same entry also
    /// revokes the device.
    pub async fn remove_device(
        &self,
        caller: &Caller,
        request: wire::RemoveDeviceRequest,
    ) -> Result<wire::RemoveDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let device_id = self.resolve_device(&request.device_id).await?;
        let command = RemoveDevice {
            device_id,
            reason: request.reason,
            revoke: request.revoke,
        };
        let revoked = self
            .answer_revocation(caller, request_id, device_id, command, request.wait_ms)
            .await?;
        Ok(wire::RemoveDeviceResponse {
            enforced: revoked.enforced,
            pending: revoked.pending,
            write: revoked.write,
            index: revoked.index,
            device_id: revoked.device_id,
            stopped_schedules: revoked.stopped_schedules,
            secrets_to_rotate: revoked.secrets_to_rotate,
            unused_overrides: revoked.unused_overrides,
        })
    }

    async fn answer_revocation(
        &self,
        caller: &Caller,
        request_id: Id,
        device_id: Id,
        command: impl Into<palyra_state::Command>,
        wait_ms: u32,
    ) -> Result<wire::RevokeDeviceResponse, Error> {
        // Take a view before the revocation removes the worker's tools, to find the schedules that depend on them.
        let before = self.replica().view();
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Revoked(revoked) = written.reply else {
            return Err(self.unexpected_reply("a revocation"));
        };
        let wait = bounded_wait(wait_ms.into(), ENFORCE_WAIT, ENFORCE_WAIT_MAX);
        let (enforced, pending) = self
            .enforce_everywhere(revoked.index, &device_id.to_string(), wait)
            .await;
        let overridden = deployments::with_override_for(&before, device_id).into_iter();
        Ok(wire::RevokeDeviceResponse {
            unused_overrides: overridden.map(|deployment| deployment.name).collect(),
            device_id: device_id.to_string(),
            index: revoked.index,
            enforced,
            pending,
            write: Some(written.info),
            secrets_to_rotate: crate::domains::work::deployments::secrets_to_rotate(&before, || {
                vec![device_id]
            }),
            stopped_schedules: self.schedules_that_need(before, device_id).await,
        })
    }

    /// Renames a device. Rejected for an unknown device, an invalid name, or if a replica is too old for the command.
    pub async fn rename_device(
        &self,
        caller: &Caller,
        request: wire::RenameDeviceRequest,
    ) -> Result<wire::RenameDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let device_id = self.resolve_device(&request.device_id).await?;
        let command = RenameDevice {
            device_id,
            name: request.name,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::RenameDeviceResponse {
            device: Some(device_of(&self.replica().view(), device_id)?),
            write: Some(written.info),
        })
    }

    /// Deletes the ban of a removed device. Requires the admin role.
    pub async fn purge_device(
        &self,
        caller: &Caller,
        request: wire::PurgeDeviceRequest,
    ) -> Result<wire::PurgeDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let device_id = self.resolve_device(&request.device_id).await?;
        let command = PurgeDevice {
            device_id,
            reason: request.reason,
            force: request.force,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::PurgeDeviceResponse {
            device_id: device_id.to_string(),
            write: Some(written.info),
        })
    }
}
