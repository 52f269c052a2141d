//! The vault: handlers with which admins store secrets, and the unsealing of secrets for the egress proxy.
//!
//! A value is validated and sealed before anything is proposed. No response to an operator and no error contains a
//! value. Each version has its own data key.

mod holders;
mod input;
#[cfg(test)]
mod tests;

use palyra_pki::seal::SealError;
use palyra_pki::{Kek, Purpose};
use palyra_platform as platform;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::vault::v1 as wire;
use palyra_state::vault::{self, Secret, SetSecret, Version};
use palyra_state::{Code, Digest, Feature, Id, Read, Reject, Reply, cluster, limits};
use zeroize::Zeroizing;

use self::holders::Change;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::viewer::is_viewer;
use crate::components::keks::HeldKeks;
use crate::control::Control;
use crate::domains::work::deployments::preview::reach;

const _: () = assert!(limits::SECRET_VALUE + palyra_pki::seal::OVERHEAD <= limits::SEALED_MAX);

/// The current version of a secret, unsealed and ready to inject into a request.
pub(crate) struct Opened {
    /// The hosts that may receive the secret: lower-case DNS names with no final dot, or canonical IPs with no
    /// brackets.
    pub(crate) hosts: Vec<String>,
    /// The HTTP header's name, with its original capitalisation.
    pub(crate) header: String,
    /// The header's text before the value.
    pub(crate) prefix: String,
    /// The header's text after the value.
    pub(crate) suffix: String,
    pub(crate) value: Zeroizing<Vec<u8>>,
    /// Whether the secret may be sent over plain `http://`.
    pub(crate) plain: bool,
}

impl Control {
    /// Decrypts a secret returned by [`vault::secrets_of_run`]. The result has only the hosts listed in `secret`.
    pub(crate) fn open_secret(&self, view: &dyn Read, secret: &Secret) -> Result<Opened, Error> {
        open(self.keks(), view, secret)
    }

    /// Derives secret bytes for one lease, the same on every replica and across a rekey. Fails until the first secret
    /// is set.
    pub(crate) fn lease_seed(&self, view: &dyn Read, lease: Id) -> Result<Zeroizing<[u8; 32]>, Error> {
        seed(self.keks(), view, lease)
    }

    /// Derives a key like [`Control::lease_seed`]. `context` must be longer than the 16 bytes of a lease's id.
    pub(crate) fn derive_key(&self, view: &dyn Read, context: &[u8]) -> Result<Zeroizing<[u8; 32]>, Error> {
        derive(self.keks(), view, context)
    }

    /// Creates a secret or a new version. Fails with [`Error::Invalid`] for a value, host or header that HTTP forbids.
    pub async fn set_secret(
        &self,
        caller: &Caller,
        request: wire::SetSecretRequest,
    ) -> Result<wire::SetSecretResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        // Catch up with the leader first, so that after a rekey the value is never encrypted with the old key.
        self.barrier().await?;
        let (value, even_if_same) = (Zeroizing::new(request.value.clone()), request.even_if_same);
        let current = vault::secret(&self.replica().view(), &request.name);
        let current = current.as_ref().and_then(|it| it.version(it.current));
        let is_for_service = input::binding(&request)?.completed(current).service.is_some();
        let value = input::value(&value, is_for_service)?;
        let (name, command) = (request.name.clone(), seal(&self.kek()?, request, value)?);
        if !even_if_same && let Some(response) = self.already_set(request_id, caller, &command, value) {
            return Ok(response);
        }
        let change = Change::new(&name, command);
        let (written, warnings) = self.change_secret(request_id, caller, change).await?;
        let Reply::SecretSet(set) = written.reply else {
            return Err(self.unexpected_reply("vault.set_secret"));
        };
        let mut notes = Vec::new();
        if is_for_service {
            self.applied(written.receipt).await?;
            let view = self.replica().view();
            notes = platform::blocking(move || reach(&view, &name)).await;
        }
        Ok(wire::SetSecretResponse {
            version: set.version,
            write: Some(written.info),
            notes,
            warnings,
        })
    }

    /// The response to a request whose value and scope are those of the current version. Apply cannot notice this,
    /// because each sealing of a value gives other bytes.
    fn already_set(
        &self,
        id: Id,
        caller: &Caller,
        command: &SetSecret,
        value: &str,
    ) -> Option<wire::SetSecretResponse> {
        let view = self.replica().view();
        let secret = vault::secret(&view, &command.name)
            .filter(|_| cluster::has(&view, Feature::IdempotentSettings))?;
        let (current, stored) = (secret.live()?, self.open_secret(&view, &secret).ok()?.value);
        // Compare digests, so that the time taken reveals nothing about the stored value.
        let is_same = Digest::of(&stored) == Digest::of(value.as_bytes())
            && command.binding.completed(Some(current)) == current.binding
            && command.replaces <= secret.current;
        if !is_same {
            return None;
        }
        // A retry gets its first response, and a request that apply refuses for another reason gets that refusal.
        let (index, tried) = self.dry_run(&self.envelope(id, caller.actor(), command.clone().into()));
        let is_refused = tried
            .reply
            .is_err_and(|reject| reject.kind() != Code::SecretChanged);
        (!tried.duplicate && !is_refused).then(|| wire::SetSecretResponse {
            version: secret.current,
            notes: Vec::new(),
            warnings: Vec::new(),
            write: Some(WriteInfo {
                index,
                served_by: self.replica_id(),
                duplicate: false,
                unchanged: true,
                ..WriteInfo::default()
            }),
        })
    }

    /// Lists all secrets, without their values.
    pub async fn list_secrets(
        &self,
        _caller: &Caller,
        request: wire::ListSecretsRequest,
    ) -> Result<wire::ListSecretsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        Ok(wire::ListSecretsResponse {
            secrets: vault::secrets(&view).iter().map(secret_info).collect(),
            read: Some(read),
        })
    }

    /// Returns a secret, its versions and its holders, without values. Fails with [`Code::NoSuchSecret`].
    pub async fn get_secret(
        &self,
        caller: &Caller,
        request: wire::GetSecretRequest,
    ) -> Result<wire::GetSecretResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let secret = vault::secret(&view, &request.name)
            .ok_or_else(|| Reject::new(Code::NoSuchSecret, [&request.name]))?;
        // A viewer would not get the holders, so the replica does not count them.
        let holders = match is_viewer(caller) {
            true => None,
            false => self.holders_of(view, &secret).await,
        };
        let versions = secret.versions.iter().rev();
        Ok(wire::GetSecretResponse {
            secret: Some(secret_info(&secret)),
            versions: versions.map(|one| version_info(&secret, one)).collect(),
            holders,
            read: Some(read),
        })
    }

    /// Makes another version of a secret the current one.
    pub async fn use_secret_version(
        &self,
        caller: &Caller,
        request: wire::UseSecretVersionRequest,
    ) -> Result<wire::UseSecretVersionResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = vault::UseVersion {
            name: request.name.clone(),
            version: request.version,
            reason: request.reason,
        };
        let change = Change::new(&request.name, command);
        let (written, warnings) = self.change_secret(request_id, caller, change).await?;
        Ok(wire::UseSecretVersionResponse {
            write: Some(written.info),
            warnings,
        })
    }

    /// Deletes a version's value. Fails with [`Code::NoSuchSecret`] or [`Code::NoSuchSecretVersion`].
    pub async fn destroy_secret_version(
        &self,
        caller: &Caller,
        request: wire::DestroySecretVersionRequest,
    ) -> Result<wire::DestroySecretVersionResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = vault::DestroyVersion {
            name: request.name.clone(),
            version: request.version,
            reason: request.reason,
        };
        let change = Change::new(&request.name, command).of_version(request.version);
        let (written, warnings) = self.change_secret(request_id, caller, change).await?;
        Ok(wire::DestroySecretVersionResponse {
            write: Some(written.info),
            warnings,
        })
    }

    /// Deletes a secret. Fails with [`Code::NoSuchSecret`].
    pub async fn remove_secret(
        &self,
        caller: &Caller,
        request: wire::RemoveSecretRequest,
    ) -> Result<wire::RemoveSecretResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = vault::RemoveSecret {
            name: request.name.clone(),
            reason: request.reason,
        };
        let change = Change::new(&request.name, command);
        let (written, warnings) = self.change_secret(request_id, caller, change).await?;
        Ok(wire::RemoveSecretResponse {
            write: Some(written.info),
            warnings,
        })
    }
}

impl From<SealError> for Error {
    fn from(error: SealError) -> Error {
        Error::Internal(error.to_string())
    }
}

fn seal(kek: &Kek, mut request: wire::SetSecretRequest, value: &str) -> Result<SetSecret, Error> {
    drop(Zeroizing::new(std::mem::take(&mut request.value)));
    let (value, context) = (value.as_bytes(), request.name.as_bytes());
    let rng = &mut platform::fill_random;
    let (data_key, seed) = (Kek::generate(rng), Kek::generate(rng));
    Ok(SetSecret {
        binding: input::binding(&request)?,
        key_sealed: kek.wrap(Purpose::DataKey, context, &data_key, rng)?.into(),
        value_sealed: data_key.seal(Purpose::SecretValue, context, value, rng)?.into(),
        seed_sealed: kek.wrap(Purpose::LeaseSeed, &[], &seed, rng)?.into(),
        name: request.name,
        replaces: request.version,
        reason: request.reason,
    })
}

fn open(keks: &HeldKeks, view: &dyn Read, secret: &Secret) -> Result<Opened, Error> {
    let found = secret
        .live()
        .zip(vault::sealed_value(view, secret, secret.current));
    let (version, sealed) =
        found.ok_or_else(|| Reject::new(Code::NoSuchSecretVersion, [&secret.name, &secret.current]))?;
    let (binding, context) = (&version.binding, secret.name.as_bytes());
    let data_key = Kek::from_bytes(&keks.open(view, Purpose::DataKey, context, &version.key_sealed)?)?;
    let (prefix, suffix) = binding
        .template
        .split_once(vault::PLACEHOLDER)
        .unwrap_or_default();
    Ok(Opened {
        hosts: binding.hosts.clone(),
        header: binding.header.clone(),
        prefix: prefix.to_owned(),
        suffix: suffix.to_owned(),
        value: data_key.open(Purpose::SecretValue, context, &sealed)?,
        plain: binding.plain,
    })
}

fn seed(keks: &HeldKeks, view: &dyn Read, lease: Id) -> Result<Zeroizing<[u8; 32]>, Error> {
    derive(keks, view, &lease.to_bytes())
}

fn derive(keks: &HeldKeks, view: &dyn Read, context: &[u8]) -> Result<Zeroizing<[u8; 32]>, Error> {
    let key = keks.open(view, Purpose::LeaseSeed, &[], &vault::keks(view).seed_sealed)?;
    Ok(Kek::from_bytes(&key)?.derive(context))
}

fn secret_info(secret: &Secret) -> wire::SecretInfo {
    wire::SecretInfo {
        name: secret.name.clone(),
        current: secret
            .version(secret.current)
            .map(|one| version_info(secret, one)),
        last_used_at_ms: secret.last_used_at,
    }
}

fn version_info(secret: &Secret, version: &Version) -> wire::SecretVersion {
    let binding = version.binding.clone();
    wire::SecretVersion {
        version: version.number,
        status: secret.status_of(version).to_owned(),
        header: match binding.service {
            None => format!("{}: {}", binding.header, binding.template),
            Some(_) => String::new(),
        },
        hosts: binding.hosts,
        tools: binding.tools,
        plain: binding.plain,
        service: binding.service.map(|it| wire::ServiceScope {
            bundle: it.bundle,
            credential: it.credential,
            labels: it.labels,
            team: it.team,
        }),
        set_at_ms: version.set_at,
        set_by: version.set_by.clone(),
        destroyed_at_ms: version.destroyed_at,
    }
}
