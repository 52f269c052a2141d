//! The commands about blobs, and the rules for who may upload or hold one. A replica applies the same rules before it
//! accepts the bytes of an upload.

use std::ops::ControlFlow;

use super::{
    Action, BATCH, Blob, CommitBlob, Holder, QUOTA_BYTES_MAX, QUOTA_REFERENCES_MAX, RecordDownload,
    RemoveBlob, SEARCHED, SIZE_MAX, SetQuota, UPLOAD_TTL_MAX, blob, reference, references, size_text, store,
    totals, visit_references,
};
use crate::access::{self, Role};
use crate::actor::Actor;
use crate::duration;
use crate::ids::{Digest, Id};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::shares::Pool;
use crate::tables::{BLOB_CHARGES, BLOB_REFERENCES, BLOB_TOTALS, BLOBS};
use crate::teams::{self, Teams};
use crate::txn::Txn;
use crate::{check, limits, saved_data};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    let counted = |count: usize| Reply::Counted(Counted { count: count as u32 });
    match action {
        Action::CommitBlob(command) => commit(txn, command),
        Action::RemoveBlob(command) => remove(txn, command).map(counted),
        Action::SetQuota(command) => set_quota(txn, command),
        Action::Sweep(_) => Ok(counted(store::sweep(txn))),
        Action::RecordDownload(command) => record_download(txn, command),
    }
}

fn record_download(
    txn: &mut Txn<'_>,
    RecordDownload { holder, digest }: &RecordDownload,
) -> Result<Reply, Reject> {
    reference(txn, holder, *digest).ok_or_else(|| Reject::new(Code::NoSuchBlob, [digest]))?;
    let job = Id::parse(&holder.id()).and_then(|id| crate::files::of_job(txn, id));
    let detail = [
        ("digest", digest.to_string()),
        ("work", holder.id()),
        (
            "device",
            job.map(|it| it.device_id.to_string()).unwrap_or_default(),
        ),
    ];
    txn.emit("blob.downloaded", holder, detail);
    Ok(Reply::done())
}

/// Checks that the actor may upload this file for the holder, and returns the operator whose share it counts against.
///
/// # Errors
/// [`Code::BlobTooLarge`], [`Code::UploadDenied`], [`Code::BlobShareFull`] or [`Code::BlobQuotaFull`].
pub fn check_upload(
    r: &dyn Read,
    actor: &Actor,
    holder: &Holder,
    digest: Digest,
    size: u64,
) -> Result<String, Reject> {
    if size > SIZE_MAX {
        return Err(Reject::new(Code::BlobTooLarge, [&size, &size_text(SIZE_MAX)]));
    }
    if let (Actor::Node { device_id, .. }, Holder::Saved(bundle)) = (actor, holder) {
        saved_data::check_upload(r, *device_id, bundle, (digest, size))?;
        return Ok(saved_data::OWNER.to_owned());
    }
    let is_allowed = match (actor, holder) {
        (Actor::Operator { name, .. }, Holder::Upload(owner)) => name == owner,
        (Actor::Node { device_id, .. }, Holder::Job(id)) => {
            holder.is_executed_by(r, *device_id) && crate::files::accepts_output(r, *id, digest, size)
        }
        (Actor::Node { device_id, .. }, Holder::Run(_)) => holder.is_executed_by(r, *device_id),
        _ => false,
    };
    let owner = holder.owner(r).filter(|_| is_allowed);
    let owner = owner.ok_or_else(|| Reject::new(Code::UploadDenied, [actor, holder]))?;
    if let Holder::Run(run_id) = holder {
        crate::runs::check_output_blob(r, *run_id, digest)?;
    }
    check_quota(r, actor, &owner, holder, (digest, size))?;
    Ok(owner)
}

/// Checks that a new reference of `holder` fits into its owner's share. A reference that exists always fits.
fn check_quota(
    r: &dyn Read,
    actor: &Actor,
    owner: &str,
    holder: &Holder,
    (digest, size): (Digest, u64),
) -> Result<(), Reject> {
    if BLOB_REFERENCES.has(r, (digest, holder)) {
        return Ok(());
    }
    let role = access::operator(r, owner).map_or(Role::Viewer, |it| it.role());
    let role = Principal::of(r, actor).map_or(role, |who| who.role().min(role));
    let bytes = if BLOB_CHARGES.has(r, (digest, owner)) {
        0
    } else {
        size
    };
    for (pool, more) in [(Pool::BlobBytes, bytes), (Pool::BlobReferences, 1)] {
        let (held, used) = (pool.held(r, owner, 0), pool.used(r, 0));
        let share = pool.share(r, owner, role, used.saturating_sub(held));
        if more == 0 || held + more <= share {
            continue;
        }
        let shown = |amount: u64| match pool {
            Pool::BlobBytes => size_text(amount),
            _ => format!("{amount} references"),
        };
        let quota = pool.capacity(r);
        return Err(if used + more > quota {
            Reject::new(Code::BlobQuotaFull, [&shown(used), &shown(more), &shown(quota)])
        } else {
            Reject::new(
                Code::BlobShareFull,
                [&owner, &shown(held), &shown(more), &shown(share)],
            )
        });
    }
    Ok(())
}

/// Whether the operator may use the blob without uploading it: it belongs to a bundle, or to the operator's own upload,
/// job, rollout or run. If [`SEARCHED`] references of others come first, the operator must upload the file.
#[must_use]
pub fn may_hold(r: &dyn Read, who: &Principal, digest: Digest) -> bool {
    has_usable_reference(r, (who, r.teams()), digest, SEARCHED)
}

/// Like [`may_hold`], in apply. That has no lens, so the actor tells to which teams a token is limited.
fn actor_may_hold(r: &dyn Read, actor: &Actor, who: &Principal, digest: Digest) -> bool {
    has_usable_reference(r, (who, teams::limit_of(r, actor).as_ref()), digest, SEARCHED)
}

/// Like [`may_hold`], but reads any number of references. Apply must not call it.
#[must_use]
pub fn may_see(r: &dyn Read, who: &Principal, digest: Digest) -> bool {
    has_usable_reference(r, (who, r.teams()), digest, usize::MAX)
}

fn is_own_upload(r: &dyn Read, who: &Principal, upload: &super::Reference) -> bool {
    !crate::cluster::has(r, crate::Feature::CallerRights) || upload.is_owned_by(r, who)
}

fn has_usable_reference(
    r: &dyn Read,
    (who, of_token): (&Principal, Option<&Teams>),
    digest: Digest,
    mut limit: usize,
) -> bool {
    let upload = reference(r, &Holder::Upload(who.operator.clone()), digest);
    if upload.is_some_and(|it| is_own_upload(r, who, &it)) {
        return true;
    }
    let has_own = BLOB_CHARGES.has(r, (digest, who.operator.as_str()));
    let mut is_found = false;
    let own = Teams::both(
        teams::restriction_of(r, &who.operator, Digest::ZERO).teams,
        of_token,
    );
    visit_references(r, digest, &mut |it| {
        is_found = match &it.holder {
            Holder::Bundle(label) => {
                crate::bundles::is_visible(r, own.as_ref(), label.split('@').next().unwrap_or(label))
            }
            _ => it.owner == who.operator && it.is_owned_by(r, who),
        };
        limit -= 1;
        if is_found || !(has_own || matches!(it.holder, Holder::Bundle(_))) || limit == 0 {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    is_found
}

/// Gives the holder a reference that lasts until `release`, and counts against the actor's share. Repeating it is
/// harmless. Returns the blob, so that the caller can compare its size.
///
/// Rejects with [`Code::NoSuchBlob`] unless the actor is an operator who [`may_hold`] the blob.
pub(crate) fn hold(
    txn: &mut Txn<'_>,
    actor: &Actor,
    holder: &Holder,
    digest: Digest,
) -> Result<Blob, Reject> {
    let unknown = || Reject::new(Code::NoSuchBlob, [&digest]);
    let who = Principal::of(txn, actor).ok_or_else(unknown)?;
    let (name, found) = (
        &who.operator,
        blob(txn, digest).filter(|_| actor_may_hold(txn, actor, &who, digest)),
    );
    let found = found.ok_or_else(unknown)?;
    if reference(txn, holder, digest).is_none() {
        check_quota(txn, actor, name, holder, (digest, found.size))?;
        store::add(txn, (digest, found.size), holder, name, 0);
    }
    Ok(found)
}

fn commit(txn: &mut Txn<'_>, command: &CommitBlob) -> Result<Reply, Reject> {
    let (digest, size, holder) = (command.digest, command.size, &command.holder);
    let owner = check_upload(txn, txn.actor, holder, digest, size)?;
    if blob(txn, digest).is_some_and(|it| it.size != size) {
        return Err(check::invalid(
            "the size",
            &"the blob with this digest has another size",
        ));
    }
    if let (&Actor::Node { device_id, .. }, Holder::Saved(bundle)) = (txn.actor, holder) {
        saved_data::add_copy(txn, device_id, bundle, (digest, size))?;
    }
    if matches!(holder, Holder::Upload(_)) {
        let expires_at = txn.now + totals(txn).upload_ttl();
        store::add(txn, (digest, size), holder, &owner, expires_at);
    } else if reference(txn, holder, digest).is_none() {
        store::add(txn, (digest, size), holder, &owner, 0);
    }
    if let Some(mut found) = blob(txn, digest) {
        found.stored_at = txn.now;
        txn.put(&BLOBS, digest, &found);
    }
    let detail = [("digest", digest.to_string()), ("size", size.to_string())];
    txn.emit("blob.stored", holder, detail);
    Ok(Reply::done())
}

fn remove(txn: &mut Txn<'_>, command: &RemoveBlob) -> Result<usize, Reject> {
    let digest = command.digest;
    let who = Principal::of(txn, txn.actor).unwrap_or_default();
    let (is_admin, name) = (who.overrides_owners(), who.operator.clone());
    let is_own = |it: &super::Reference| is_admin || is_own_upload(txn, &who, it);
    let mut found = Vec::new();
    if command.force {
        found = references(txn, digest, BATCH);
    } else if let Some(own) = reference(txn, &Holder::Upload(name.clone()), digest).filter(is_own) {
        found.push(own);
    } else if actor_may_hold(txn, txn.actor, &who, digest) || (is_admin && BLOBS.has(txn, digest)) {
        return Err(Reject::new(Code::NotUploaded, [&digest]));
    }
    if let Some(it) = found.iter().find(|it| it.holder.is_in_use(txn)) {
        return Err(Reject::new(Code::BlobInUse, [&digest, &it.holder.describe(txn)]));
    }
    let first = found
        .first()
        .ok_or_else(|| Reject::new(Code::NoSuchBlob, [&digest]))?;
    let action = if command.force {
        "blob.purged"
    } else {
        "blob.released"
    };
    let detail = [
        ("digest", digest.to_string()),
        ("references", found.len().to_string()),
    ];
    txn.emit(action, &first.holder, detail);
    for it in &found {
        store::remove(txn, it);
    }
    Ok(found.len())
}

fn set_quota(txn: &mut Txn<'_>, command: &SetQuota) -> Result<Reply, Reject> {
    if command.bytes > QUOTA_BYTES_MAX || command.references > QUOTA_REFERENCES_MAX {
        let most = size_text(QUOTA_BYTES_MAX);
        let cause = format_args!("the maximum is {most} and {QUOTA_REFERENCES_MAX} references");
        return Err(check::invalid("the quota", &cause));
    }
    let ttl = command.upload_ttl_ms;
    if ttl != 0 && !(limits::SECOND..=UPLOAD_TTL_MAX).contains(&ttl) {
        let cause = format_args!(
            "{} is not between 1s and {}",
            duration(ttl),
            duration(UPLOAD_TTL_MAX)
        );
        return Err(check::invalid("the lifetime of uploads", &cause));
    }
    let (before, given) = (totals(txn), |value: u64| (value > 0).then_some(value));
    let mut sums = before.clone();
    sums.quota_bytes = given(command.bytes).or(sums.quota_bytes);
    sums.quota_references = given(command.references).or(sums.quota_references);
    sums.upload_ttl_ms = given(ttl).or(sums.upload_ttl_ms);
    if sums != before {
        txn.put(&BLOB_TOTALS, (), &sums);
        let detail = [
            ("bytes", Pool::BlobBytes.capacity(txn).to_string()),
            ("references", Pool::BlobReferences.capacity(txn).to_string()),
            ("upload_ttl", duration(sums.upload_ttl())),
        ];
        txn.emit("blob.quota_set", "blobs", detail);
    }
    Ok(Reply::done())
}
