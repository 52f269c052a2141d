//! Handlers that create, list, extend and revoke enrolment keys, and the leader's sweep of their devices.
//!
//! A key's text is returned once and not kept. The state holds only the sealed data needed to check a proof.

use palyra_pki::enrolment::KeyFile;
use palyra_pki::seal::Purpose;
use palyra_platform as platform;
use palyra_proto::common::v1::{PageInfo, WriteInfo};
use palyra_proto::enrolment::v1 as wire;
use palyra_state::limits::DAY;
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::pairing::{
    self as records, CreateKey, EnrolmentKey, ExtendKey, KeyStatus, RevokeKey, SweepKeys,
};
use palyra_state::teams::Teams;
use palyra_state::{Code, Command, Id, Read, Reject, identity};
use zeroize::Zeroizing;

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::labels;
use crate::base::limits::ENFORCE_WAIT;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector::name_of;
use crate::control::Control;
use crate::control::background::PAUSE_MIN;
use crate::domains::identity::revocation::ALL_REVOKED;
use crate::domains::work::deployments::secrets_to_rotate;

/// How long a key's expiry or last use is reported in advance and afterwards.
const NOTICE: u64 = 7 * DAY;
/// The maximum number of batches per sweep, so that other deadlines are not delayed for long.
const SWEEP_PASSES: u32 = 16;
/// The maximum number of keys that the cluster status names.
const WARNINGS: usize = 5;

impl Control {
    /// Creates an enrolment key. Fails with [`Refusal::ShownOnce`] if the request id already created one.
    pub async fn create_key(
        &self,
        caller: &Caller,
        request: wire::CreateKeyRequest,
    ) -> Result<wire::CreateKeyResponse, Error> {
        let (command, text) = self.prepare_key(&request)?;
        let (key_id, request_id) = (command.key_id, self.request_id(&request.request_id)?);
        let new_teams = self.new_teams(Teams::of([&command.team]).as_ref()).await?;
        let write = Some(self.write(request_id, caller.actor(), command).await?.info);
        let Some(created) = self.created_key(key_id, &text).await else {
            let what = format!("enrolment key {}", request.name);
            return Err(Refusal::ShownOnce { what }.into());
        };
        Ok(wire::CreateKeyResponse {
            write,
            new_teams,
            ..created
        })
    }

    /// Generates an enrolment key. Returns the command that stores it, and the key's text.
    pub(crate) fn prepare_key(
        &self,
        request: &wire::CreateKeyRequest,
    ) -> Result<(CreateKey, Zeroizing<String>), Error> {
        let internal = |error: &dyn std::fmt::Display| Error::Internal(format!("enrolment key: {error}"));
        let (key_id, rng) = (self.fresh_id(), &mut platform::fill_random);
        let (file, server) = KeyFile::generate(
            self.cluster_id().to_string(),
            key_id.to_string(),
            self.pairing_endpoints(),
            rng,
        )
        .map_err(|error| internal(&error))?;
        let text = file.to_text().map_err(|error| internal(&error))?;
        let sealed = self
            .kek()?
            .seal(Purpose::EnrolmentKey, file.id.as_bytes(), &server.to_bytes(), rng)
            .map_err(|error| internal(&error))?;
        let team = match (name_of(&request.team), self.teams().map(Teams::names)) {
            (named, Some([only])) if named.is_empty() => only.clone(),
            (named, _) => named,
        };
        let command = CreateKey {
            team,
            key_id,
            name: request.name.to_ascii_lowercase(),
            sealed: sealed.into(),
            uses: request.uses,
            ttl_ms: request.ttl_ms,
            labels: labels::trimmed("labels", &request.labels)?,
            approve: request.approve,
            ephemeral_ms: request.ephemeral_ms,
        };
        Ok((command, text))
    }

    /// Returns a new key with its text and its install command, if the key was stored.
    pub(crate) async fn created_key(&self, key_id: Id, text: &str) -> Option<wire::CreateKeyResponse> {
        let key = {
            let view = self.replica().view();
            key_info(&view, records::key(&view, key_id)?, self.now_ms(&view))
        };
        // `echo` is built into the shell, so the key appears in no process list.
        let (install, install_warning) = self.install_line(&key.name, &format!("echo {text}")).await;
        Some(wire::CreateKeyResponse {
            text: text.to_owned(),
            key: Some(key),
            write: None,
            new_teams: Vec::new(),
            install,
            install_warning,
        })
    }

    /// Commits a command, and returns the key as it is afterwards.
    async fn write_key(
        &self,
        caller: &Caller,
        request_id: &str,
        key_id: Id,
        command: impl Into<Command>,
    ) -> Result<(Option<wire::KeyInfo>, Option<WriteInfo>), Error> {
        let written = self
            .write(self.request_id(request_id)?, caller.actor(), command)
            .await?;
        let view = self.replica().view();
        let key = records::key(&view, key_id).map(|key| key_info(&view, key, self.now_ms(&view)));
        Ok((key, Some(written.info)))
    }

    /// Lists the enrolment keys, oldest first.
    pub async fn list_keys(
        &self,
        _caller: &Caller,
        request: wire::ListKeysRequest,
    ) -> Result<wire::ListKeysResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let keys = records::keys(&view).into_iter();
        Ok(wire::ListKeysResponse {
            keys: keys.map(|key| key_info(&view, key, now)).collect(),
            read: Some(info),
        })
    }

    /// Returns one enrolment key, and one page of its trusted devices.
    pub async fn get_key(
        &self,
        _caller: &Caller,
        request: wire::GetKeyRequest,
    ) -> Result<wire::GetKeyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let key = named(&view, &request.name)?;
        let (limit, after) = (
            page_size(request.page.as_ref()),
            page_start(request.page.as_ref())?,
        );
        let ids = records::key_devices(&view, key.id, after, limit + 1).into_iter();
        let describe = |device: identity::Device| {
            let status = nodes::node(&view, device.id).map_or(NodeStatus::Offline, |node| node.status());
            wire::KeyDevice {
                id: device.id.to_string(),
                name: device.name,
                paired_at_ms: device.paired_at,
                status: status.as_str().to_owned(),
            }
        };
        let mut devices = ids
            .filter_map(|id| identity::device(&view, id))
            .map(describe)
            .collect();
        let next = next_page(&mut devices, limit, |device| device.id.clone());
        let key = key_info(&view, key, self.now_ms(&view));
        drop(view);
        let (install, install_warning) = match key.revoked_at_ms {
            0 => {
                self.install_line(&key.name, &format!("cat {}.key", key.name))
                    .await
            }
            _ => Default::default(),
        };
        Ok(wire::GetKeyResponse {
            key: Some(key),
            devices,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(info),
            install,
            install_warning,
        })
    }

    /// Changes a key's lifetime or number of uses, and resumes it after a restore.
    pub async fn extend_key(
        &self,
        caller: &Caller,
        request: wire::ExtendKeyRequest,
    ) -> Result<wire::ExtendKeyResponse, Error> {
        self.barrier().await?;
        let key_id = named(&self.replica().view(), &request.name)?.id;
        let command = ExtendKey {
            key_id,
            uses: request.uses,
            ttl_ms: request.ttl_ms,
        };
        let (key, write) = self
            .write_key(caller, &request.request_id, key_id, command)
            .await?;
        Ok(wire::ExtendKeyResponse { key, write })
    }

    /// Revokes a key, and its devices if the request asks for it. It then waits like [`Control::revoke_device`].
    pub async fn revoke_key(
        &self,
        caller: &Caller,
        request: wire::RevokeKeyRequest,
    ) -> Result<wire::RevokeKeyResponse, Error> {
        self.barrier().await?;
        let key_id = named(&self.replica().view(), &request.name)?.id;
        let (before, revokes) = (self.replica().view(), request.devices);
        let devices = move |view: &dyn Read| {
            records::key_devices(view, key_id, None, if revokes { usize::MAX } else { 0 })
        };
        let secrets_to_rotate =
            platform::blocking(move || secrets_to_rotate(&before, || devices(&before))).await;
        let command = RevokeKey {
            key_id,
            devices: request.devices,
            reason: request.reason,
        };
        let (key, write) = self
            .write_key(caller, &request.request_id, key_id, command)
            .await?;
        let mut response = wire::RevokeKeyResponse {
            key,
            write,
            secrets_to_rotate,
            ..Default::default()
        };
        if !request.devices {
            return Ok(response);
        }
        // A client of release 0.3 expects no wait, and repeats the request until it gets a quick response.
        let is_impatient = request.index == 0 && write.is_some_and(|it| it.duplicate);
        let until = platform::now()
            + if is_impatient {
                ENFORCE_WAIT / 20
            } else {
                ENFORCE_WAIT
            };
        let left = || until.saturating_duration_since(platform::now());
        let devices = |view: &dyn Read| records::key(view, key_id).map_or(0, |key| key.devices);
        while self.replica().look(devices) > 0 && !left().is_zero() && self.pause(PAUSE_MIN * 5).await {}
        let view = self.replica().view();
        response.key = records::key(&view, key_id).map(|key| key_info(&view, key, self.now_ms(&view)));
        if devices(&view) > 0 {
            response.pending = self.may_serve().into_iter().map(|(id, _)| id).collect();
            return Ok(response);
        }
        response.index = if (1..view.index()).contains(&request.index) {
            request.index
        } else {
            view.index()
        };
        drop(view);
        (response.enforced, response.pending) =
            self.enforce_everywhere(response.index, ALL_REVOKED, left()).await;
        Ok(response)
    }

    /// Revokes the devices of revoked keys, and removes ephemeral devices that have been offline for too long.
    /// Those get time to reach a leader that is not steady yet, because the cluster may have been down.
    pub(crate) async fn sweep_keys(&self, is_steady: bool) -> Result<(), Error> {
        for _ in 0..SWEEP_PASSES {
            let is_due = {
                let view = self.replica().view();
                records::keys_need_sweep(&view, if is_steady { self.now_ms(&view) } else { 0 })
            };
            if !is_due || self.as_system(SweepKeys {}).await? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Counts the enrolment keys in each status, and those that need attention.
    #[must_use]
    pub fn key_counts(&self) -> ([(&'static str, u64); KeyStatus::ALL.len()], u64) {
        let view = self.replica().view();
        let (keys, now) = (records::keys(&view), self.now_ms(&view));
        let count = |status| keys.iter().filter(|key| key.status(now) == status).count() as u64;
        let warned = keys.iter().filter_map(|key| warning(&view, key, now)).count();
        (
            KeyStatus::ALL.map(|status| (status.as_str(), count(status))),
            warned as u64,
        )
    }
}

/// The key with this name, in any letter case, or with this id.
fn named(view: &dyn Read, name: &str) -> Result<EnrolmentKey, Reject> {
    records::key_by_name(view, &name.to_ascii_lowercase())
        .or_else(|| records::key(view, Id::parse(name)?))
        .ok_or_else(|| Reject::new(Code::NoSuchKey, [&name]))
}

/// The warnings about enrolment keys for the cluster status.
pub(crate) fn warnings(view: &dyn Read, now: u64) -> Vec<String> {
    let keys = records::keys(view);
    let all = keys.iter().filter_map(|key| warning(view, key, now));
    all.take(WARNINGS).map(|warning| warning.to_string()).collect()
}

/// Why a key needs attention. A key that has ended is reported for a week, because ending may be what was intended.
fn warning(view: &dyn Read, key: &EnrolmentKey, now: u64) -> Option<Reject> {
    let (name, has_uses) = (&key.name, key.used < key.uses);
    // A short-lived key is expected to expire, so it is reported only in the last tenth of its lifetime.
    let notice = NOTICE.min((key.expires_at - key.created_at) / 10);
    match key.status(now) {
        KeyStatus::Suspended => Some(Reject::new(Code::KeySuspended, [name])),
        KeyStatus::UsedUp if now < key.last_used_at + notice => {
            Some(Reject::new(Code::KeyUsedUp, [name, &key.uses]))
        }
        KeyStatus::Expired if has_uses && now < key.expires_at + notice => {
            Some(Reject::new(Code::KeyExpired, [name, &key.expires_at]))
        }
        KeyStatus::Active if now + notice >= key.expires_at => {
            Some(Reject::new(Code::KeyExpiring, [name, &key.expires_at]))
        }
        KeyStatus::Active if key.approve && !records::approves(view, key) => {
            Some(Reject::new(Code::KeyCannotApprove, [name]))
        }
        _ => None,
    }
}

fn key_info(view: &dyn Read, key: EnrolmentKey, now: u64) -> wire::KeyInfo {
    wire::KeyInfo {
        id: key.id.to_string(),
        status: key.status(now).as_str().to_owned(),
        warning: warning(view, &key, now)
            .map(|it| it.to_string())
            .unwrap_or_default(),
        name: key.name,
        uses: key.uses,
        used: key.used,
        pending: key.pending,
        devices: key.devices,
        labels: key.labels,
        team: key.team,
        approve: key.approve,
        ephemeral_ms: key.ephemeral_ms,
        created_at_ms: key.created_at,
        owner: key.owner,
        expires_at_ms: key.expires_at,
        last_used_at_ms: key.last_used_at,
        revoked_at_ms: key.revoked_at,
        revoked_by: key.revoked_by,
        reason: key.reason,
        revokes_devices: key.revokes_devices,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enrolment_key_is_reported_around_its_expiry_and_after_its_last_use() {
        let key = EnrolmentKey {
            uses: 2,
            expires_at: 90 * DAY,
            ..EnrolmentKey::default()
        };
        let state = palyra_state::MemRead::default();
        let on = |key: &EnrolmentKey, day: u64| warning(&state, key, day * DAY).map(|it| it.kind());
        let expected = [None, Some(Code::KeyExpiring), Some(Code::KeyExpired), None];
        assert_eq!([82, 83, 90, 97].map(|day| on(&key, day)), expected);
        let used_up = EnrolmentKey {
            used: 2,
            ..key.clone()
        };
        assert_eq!(
            [6, 7, 90].map(|day| on(&used_up, day)),
            [Some(Code::KeyUsedUp), None, None]
        );
        assert_eq!(on(&EnrolmentKey { revoked_at: 1, ..key }, 89), None);
    }
}
