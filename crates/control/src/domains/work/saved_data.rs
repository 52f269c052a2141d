//! The handlers for saved data: a node's question what to save or restore, and the calls of `palyra data`.
//!
//! Invariant: a key is derived from the cluster's seed for one machine and bundle, and goes only to the machine that
//! has a copy with that key, and to admins.

pub(crate) mod status;

use bytes::Bytes;
use palyra_bundle::Head;
use palyra_pki::{Kek, Purpose};
use palyra_platform as platform;
use palyra_proto::blob::v1::FileRef;
use palyra_proto::data::v1 as wire;
use palyra_proto::node::v1::{GetSaveOrderRequest, GetSaveOrderResponse, PendingRestore};
use palyra_state::blobs::size_text;
use palyra_state::bundles::Content;
use palyra_state::deployments::{self, Deployment};
use palyra_state::saved_data::{
    self, ConfirmRestore, RemoveCopies, RequestRestore, SavedCopy, Schedule, SetSchedule, limits,
};
use palyra_state::shares::Pool;
use palyra_state::{Code, Id, Read, Reject, bundles, nodes};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::{self, name_of};
use crate::control::Control;
use crate::domains::nodes::registration::node_id;
use crate::domains::work::deployments::find;
use crate::domains::work::rollouts::selection::fleet;

fn file_of(bundle: &str, copy: &SavedCopy) -> FileRef {
    FileRef {
        name: bundle.to_owned(),
        digest: copy.digest.to_string(),
        size: copy.size,
    }
}

/// Returns the name of a bundle as a user has typed it.
fn bundle_named(typed: &str) -> Result<String, Error> {
    let name = name_of(typed);
    let next = "see the column BUNDLE of `palyra data ls`";
    palyra_bundle::check_name(&name)
        .map_err(|_| Error::bad_value("bundle", typed, "a bundle's name", next))?;
    Ok(name)
}

/// Finds the machine, the bundle and the copy that a request names.
fn find_copy(
    view: &dyn Read,
    bundle: &str,
    node: &str,
    digest: &str,
) -> Result<(Id, String, SavedCopy), Error> {
    let device_id = selector::device(view, node.trim())?;
    let bundle = bundle_named(bundle)?;
    let prefix = digest.trim().to_ascii_lowercase();
    let mut copies = saved_data::saved(view, device_id, &bundle)
        .unwrap_or_default()
        .copies;
    copies.retain(|copy| copy.digest.to_string().starts_with(&prefix));
    if copies.len() > 1 && !prefix.is_empty() {
        let next = "give more characters of the digest";
        return Err(Error::bad_value("copy", digest, "the start of one digest", next));
    }
    let no_copy = || {
        Reject::new(
            Code::NoSavedCopy,
            [&selector::name_or_id(view, device_id), &bundle],
        )
    };
    let copy = copies.into_iter().next().ok_or_else(no_copy)?;
    Ok((device_id, bundle, copy))
}

/// The schedule after a request, which keeps the values that it leaves out.
fn merged(view: &dyn Read, name: &str, request: &wire::SetSaveScheduleRequest) -> Result<Schedule, Error> {
    let mut schedule = saved_data::schedule(view, name).unwrap_or(Schedule {
        deployment: name.to_owned(),
        keep: limits::KEEP,
        max_bytes: limits::MAX_BYTES,
        ..Schedule::default()
    });
    if request.every_ms > 0 {
        schedule.every_ms = request.every_ms;
    }
    if request.keep > 0 {
        schedule.keep = request.keep;
    }
    if request.max_bytes > 0 {
        schedule.max_bytes = request.max_bytes;
    }
    if request.off {
        schedule.every_ms = 0;
    } else if schedule.every_ms == 0 {
        return Err(Error::invalid(
            "every",
            "a new schedule needs an interval",
            "add --every 1h",
        ));
    }
    Ok(schedule)
}

fn latest_content(view: &dyn Read, deployment: &Deployment) -> Content {
    let latest = deployments::revision(view, &deployment.name, deployment.latest);
    let version = latest.and_then(|latest| bundles::bundle(view, &latest.spec.bundle, &latest.spec.version));
    version.map(|version| version.content).unwrap_or_default()
}

/// Warns if the machines' copies may not fit, should they all reach the limit.
fn quota_warning(view: &dyn Read, deployment: &Deployment, schedule: &Schedule) -> Option<String> {
    let machines = fleet(view, None).filter(|id| nodes::is_selected_by(view, *id, deployment));
    let most = schedule
        .max_bytes
        .saturating_mul(u64::from(schedule.keep) * machines.count() as u64);
    let room = Pool::BlobBytes.capacity(view) / 2;
    (schedule.every_ms > 0 && most > room).then(|| {
        format!(
            "the copies may grow to {}, and all saved data may take {}; lower --max-size, or see `palyra blob quota`",
            size_text(most),
            size_text(room)
        )
    })
}

impl Control {
    fn data_key(&self, view: &dyn Read, device_id: Id, bundle: &str) -> Result<Bytes, Error> {
        let context = format!("saved data of {bundle} on {device_id}");
        Ok(Bytes::from_owner(self.derive_key(view, context.as_bytes())?))
    }

    /// Tells a node when to save a bundle's data, or which copy to restore. The read is linearizable.
    pub async fn get_save_order(
        &self,
        caller: &Caller,
        request: GetSaveOrderRequest,
    ) -> Result<GetSaveOrderResponse, Error> {
        let device_id = node_id(caller)?;
        let bundle = bundle_named(&request.bundle)?;
        let (view, _) = self.read(None).await?;
        let record = saved_data::saved(&view, device_id, &bundle).unwrap_or_default();
        let mut order = GetSaveOrderResponse::default();
        if let Some(restore) = record.restore.filter(|restore| restore.id() == request.restored) {
            let confirm = ConfirmRestore {
                device_id,
                bundle: bundle.clone(),
                restore,
            };
            self.propose(self.fresh_id(), caller.actor(), confirm).await?;
        } else if let Some(restore) = record.restore
            && let Some(copy) = record.copy(restore.digest)
        {
            order.restore = Some(PendingRestore {
                id: restore.id(),
                file: Some(file_of(&bundle, copy)),
                key: self.data_key(&view, copy.saved_by, &bundle)?,
                only_before_first_start: restore.is_suspended,
            });
        }
        if let Some(schedule) = saved_data::schedule_for(&view, device_id, &bundle) {
            let due_at = record
                .copies
                .first()
                .map_or(0, |newest| newest.saved_at + schedule.every_ms);
            order.every_ms = schedule.every_ms;
            order.due_in_ms = due_at.saturating_sub(self.now_ms(&view));
            order.max_bytes = schedule.max_bytes;
            if order.due_in_ms == 0 {
                order.key = self.data_key(&view, device_id, &bundle)?;
            }
        }
        Ok(order)
    }

    /// Refuses a version that names no data. A replica without its head cannot tell.
    async fn check_saves_data(&self, content: Content) -> Result<(), Error> {
        let label = format!("{}@{}", content.name, content.version);
        let store = self.blob_store();
        let head = platform::blocking(move || store?.read(&content.head.digest.to_bytes())).await;
        match head.map(|bytes| Head::decode(&bytes)) {
            Some(Ok(head)) if !head.manifest().saves_data() => Err(Error::invalid(
                "deployment",
                format!("no service of {label} has `save`"),
                "add `save` to a [[service]] in bundle.toml, and deploy that version first",
            )),
            _ => Ok(()),
        }
    }

    /// Starts, changes or ends the saving on a deployment's machines.
    pub async fn set_save_schedule(
        &self,
        caller: &Caller,
        request: wire::SetSaveScheduleRequest,
    ) -> Result<wire::DataChange, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.handle()
            .require_level(&SetSchedule::default().into())
            .await?;
        let (view, _) = self.read(None).await?;
        let deployment = find(&view, &request.deployment)?;
        let schedule = merged(&view, &deployment.name, &request)?;
        if !request.off {
            self.check_saves_data(latest_content(&view, &deployment)).await?;
        }
        let seed = Kek::generate(&mut platform::fill_random);
        let seed_sealed = self
            .kek()?
            .wrap(Purpose::LeaseSeed, &[], &seed, &mut platform::fill_random)?;
        let command = SetSchedule {
            schedule: schedule.clone(),
            seed_sealed: seed_sealed.into(),
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let info = status::schedule_info(&schedule);
        let warning = platform::blocking(move || quota_warning(&view, &deployment, &schedule)).await;
        Ok(wire::DataChange {
            write: Some(written.info),
            schedule: Some(info),
            warnings: Vec::from_iter(warning),
        })
    }

    /// Returns a copy's blob with its key. The download of the blob is journaled.
    pub async fn open_saved_copy(
        &self,
        _: &Caller,
        request: wire::OpenSavedCopyRequest,
    ) -> Result<wire::OpenSavedCopyResponse, Error> {
        let (view, _) = self.read(None).await?;
        let (_, bundle, copy) = find_copy(&view, &request.bundle, &request.node, &request.digest)?;
        Ok(wire::OpenSavedCopyResponse {
            file: Some(file_of(&bundle, &copy)),
            key: self.data_key(&view, copy.saved_by, &bundle)?,
            bundle,
        })
    }

    /// Has a machine replace its data with one of its copies.
    pub async fn restore_saved_copy(
        &self,
        caller: &Caller,
        request: wire::RestoreSavedCopyRequest,
    ) -> Result<wire::DataChange, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (view, _) = self.read(None).await?;
        let (device_id, bundle, copy) = find_copy(&view, &request.bundle, &request.node, &request.digest)?;
        let command = RequestRestore {
            device_id,
            bundle,
            digest: copy.digest,
            cancel: request.cancel,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::DataChange {
            write: Some(written.info),
            ..wire::DataChange::default()
        })
    }

    /// Deletes a machine's copies of one bundle.
    pub async fn remove_saved_data(
        &self,
        caller: &Caller,
        request: wire::RemoveSavedDataRequest,
    ) -> Result<wire::DataChange, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (view, _) = self.read(None).await?;
        let command = RemoveCopies {
            device_id: selector::device(&view, request.node.trim())?,
            bundle: bundle_named(&request.bundle)?,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::DataChange {
            write: Some(written.info),
            ..wire::DataChange::default()
        })
    }
}
