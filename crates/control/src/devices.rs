//! Devices: looked at, revoked, forgotten.
//!
//! What never lives here: how far a revocation is (`revocation`). Invariants: an answer to a revocation names every
//! replica that may serve nodes, as having enforced it or as pending; what is removed stays refused.

pub(crate) mod info;

use palyra_proto::common::v1::PageInfo;
use palyra_proto::node::v1 as wire;
use palyra_state::identity::{self, DeviceStatus, PurgeDevice, RemoveDevice, RenameDevice, RevokeDevice};
use palyra_state::{Id, Read, Reply};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::{ENFORCE_WAIT, ENFORCE_WAIT_MAX};
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector;
use crate::control::{Control, bounded_wait};
use crate::devices::info::{device_info, device_of, removed_info};

impl Control {
    /// Devices by id; `status` may be empty for all.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad status or page, and what a read can say.
    pub async fn list_devices(
        &self,
        _caller: &Caller,
        request: wire::ListDevicesRequest,
    ) -> Result<wire::ListDevicesResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let wanted = Wanted::parse(&request.status)?;
        let limit = page_size(request.page.as_ref());
        let mut after = page_start(request.page.as_ref())?;
        let mut items: Vec<wire::DeviceInfo> = Vec::new();
        while items.len() <= limit {
            let page = wanted.page(&view, after, limit);
            let Some(last) = page.last() else { break };
            after = Id::parse(&last.id);
            items.extend(page.into_iter().filter(|device| wanted.is(device)));
        }
        let next = next_page(&mut items, limit, |device| device.id.clone());
        Ok(wire::ListDevicesResponse {
            devices: items,
            page: Some(PageInfo { next }),
            read: Some(info),
        })
    }

    /// One device, by id, prefix or name.
    ///
    /// # Errors
    /// [`Error::Rejected`] when there is none, and what a read can say.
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

    /// Revokes a device, and waits (10 s unless asked otherwise, 120 s at most) until no replica can serve
    /// it.
    ///
    /// # Errors
    /// What the state machine refuses. Once the entry is committed there is no error: replicas that have not
    /// carried it out yet are named as pending.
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

    /// Forgets a revoked device, and waits as [`Control::revoke_device`] does; with `revoke` it is revoked in the same
    /// entry, if it is not.
    ///
    /// # Errors
    /// As [`Control::revoke_device`].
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
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Revoked(revoked) = written.reply else {
            return Err(self.odd_reply("a revocation"));
        };
        let wait = bounded_wait(wait_ms.into(), ENFORCE_WAIT, ENFORCE_WAIT_MAX);
        let (enforced, pending) = self
            .enforce_everywhere(revoked.index, &device_id.to_string(), wait)
            .await;
        Ok(wire::RevokeDeviceResponse {
            device_id: device_id.to_string(),
            index: revoked.index,
            enforced,
            pending,
            write: Some(written.info),
        })
    }

    /// Gives a device another name.
    ///
    /// # Errors
    /// What the state machine refuses: no such device, no name, a cluster with members that do not know the command.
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
        let written = self.propose(request_id, caller.actor(), command).await?;
        self.applied(written.receipt).await?;
        Ok(wire::RenameDeviceResponse {
            device: Some(device_of(&self.replica().view(), device_id)?),
            write: Some(written.info),
        })
    }

    /// Forgets what a removed device is refused by. The caller is an admin.
    ///
    /// # Errors
    /// What the state machine refuses.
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

/// Which devices a list shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// Trusted and revoked ones.
    Known,
    Trusted,
    Revoked,
    Removed,
    All,
}

impl Wanted {
    fn parse(status: &str) -> Result<Wanted, Error> {
        Ok(match status {
            "" => Wanted::Known,
            "trusted" => Wanted::Trusted,
            "revoked" => Wanted::Revoked,
            "removed" => Wanted::Removed,
            "all" => Wanted::All,
            other => {
                let cause = format!("{:?} is no status", other.chars().take(32).collect::<String>());
                let next = "use trusted, revoked, removed or all";
                return Err(Error::invalid("status", cause, next));
            }
        })
    }

    /// Devices from the one after `after` on, by id, at most `limit`.
    fn page(self, view: &dyn Read, after: Option<Id>, limit: usize) -> Vec<wire::DeviceInfo> {
        let mut page = Vec::new();
        if self != Wanted::Removed {
            let devices = identity::devices(view, after, limit).into_iter();
            page.extend(devices.map(|device| device_info(view, device)));
        }
        if matches!(self, Wanted::Removed | Wanted::All) {
            let bans = identity::bans(view, after, limit).into_iter();
            page.extend(bans.map(|ban| removed_info(view, ban)));
        }
        page.sort_by(|one, other| one.id.cmp(&other.id));
        page.truncate(limit);
        page
    }

    fn is(self, device: &wire::DeviceInfo) -> bool {
        match self {
            Wanted::Known | Wanted::Removed | Wanted::All => true,
            Wanted::Trusted => device.status == DeviceStatus::Trusted.as_str(),
            Wanted::Revoked => device.status == DeviceStatus::Revoked.as_str(),
        }
    }
}
