//! Records the first use of each right by a lasting token, and reports the rights that a token has never used.

use std::collections::BTreeSet;

use palyra_platform as platform;
use palyra_proto::access::v1::TokenInfo;
use palyra_state::access::RecordUse;
use palyra_state::rights::permissions::{JOBS, RUNS, UPLOAD};
use palyra_state::rights::{Permission, Right, RightSet, Rights};
use palyra_state::{Feature, Fingerprint, Read};

use crate::base::sync::Mutex;
use crate::control::Control;

/// The uses that this replica is proposing, by token and set of rights.
#[derive(Default)]
struct Proposed(Mutex<BTreeSet<(Fingerprint, u32)>>);

/// The rights that count as used by a call. Where the call does not say which of several it needs, all count, so that a
/// token is never told to give up a right that it needs.
fn used_by(permission: Permission<'_>) -> RightSet {
    let mut used = permission.any_of;
    if used.has(Right::Read) {
        return RightSet::of(Right::Read);
    }
    // The call that uses an upload says what it was for.
    if permission == UPLOAD {
        return RightSet::EMPTY;
    }
    if used.has(Right::Schedule) {
        used = used.union(JOBS.or(RUNS).any_of);
    }
    if let Some(further) = permission.also {
        used = used.union(RightSet::of(further));
    }
    used
}

impl Control {
    /// Records in the background that an admitted call has used a permission. If that fails, the next use repeats it.
    pub(super) fn note_use(&self, rights: &Rights, permission: Permission<'_>) {
        let Some(token) = rights.token() else { return };
        let used = used_by(permission);
        if !token.is_first_use_of(used) || !self.replica().has(Feature::NamedRights) {
            return;
        }
        let command = RecordUse {
            key: rights.credential(),
            rights: used.bits(),
        };
        let proposed = self.handle().local::<Proposed>();
        if !proposed.0.lock().insert((command.key, command.rights)) {
            return;
        }
        let control = self.clone();
        platform::spawn(async move {
            let written = control.write(control.fresh_id(), control.as_replica(), command);
            if let Err(error) = Box::pin(written).await {
                tracing::debug!(%error, "the use of a right was not recorded");
            }
            proposed.0.lock().remove(&(command.key, command.rights));
        })
        .detach();
    }
}

/// Adds the used and unused rights to the description of the token with this key.
pub(super) fn add_usage(view: &dyn Read, key: Fingerprint, info: &mut TokenInfo) {
    let rights = Rights::of(view, &info.operator, key);
    let Some(token) = rights.token().filter(|token| token.is_lasting()) else {
        return;
    };
    let Some(usage) = token.usage else { return };
    info.used_since_ms = usage.since;
    for right in rights.held(view).iter() {
        let is_used = token.used_rights().has(right);
        let list = if is_used {
            &mut info.used_rights
        } else {
            &mut info.unused_rights
        };
        list.push(right.as_str().to_owned());
    }
}
