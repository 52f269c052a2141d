//! Fair sharing of this replica's memory between callers, and per-caller rate limits on writes.
//!
//! A caller ([`Holder`]) takes a [`Permit`] from a [`Pool`], and releases it by dropping it. Each caller may use only a
//! percentage of the capacity that other callers are not using, so one caller can never fill a pool.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use palyra_state::access::{self, Role};
use palyra_state::limits::{MINUTE, SECOND, SHARE_PERCENT};
use palyra_state::shares::{Rate, percent_of};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::error::limit::LimitRefusal;
use crate::base::limits::{self, Limits};
use crate::base::sync::Mutex;

/// How long after a rejection, in milliseconds, all of that caller's commands are checked before being proposed.
const CHECK_AFTER_REFUSAL: u64 = 10 * SECOND;
/// When this many callers have rate limiter state, the state of idle callers is dropped.
const PACES_KEPT: usize = 8_192;

/// The principal that is charged for a permit or write. An operator's API tokens with the same role share one quota, so
/// extra tokens gain nothing. The operator has a separate quota, so a token cannot lock its owner out.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) is_token: bool,
}

impl Holder {
    /// Returns a holder that is not an operator.
    pub(crate) fn other(name: impl ToString) -> Holder {
        Holder {
            name: name.to_string(),
            role: Role::Viewer,
            is_token: false,
        }
    }

    /// Returns the holder for a caller, taking its role and credential into account.
    pub(crate) fn of(state: &dyn palyra_state::Read, caller: &Caller) -> Holder {
        let Caller::Operator {
            name,
            role,
            fingerprint,
            ..
        } = caller
        else {
            return Holder::other(caller.actor());
        };
        let is_token = access::is_token_key(*fingerprint) && access::is_delegated(state, name, *fingerprint);
        Holder {
            name: name.clone(),
            role: *role,
            is_token,
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_token {
            write!(f, "the {} tokens of {}", self.role.as_str(), self.name)
        } else {
            f.write_str(&self.name)
        }
    }
}

#[derive(Debug, Default)]
struct Taken {
    all: u64,
    by_holder: BTreeMap<Holder, u64>,
    refusals: u64,
}

/// A bounded resource, such as waiting calls or bytes, that is shared between holders.
#[derive(Debug)]
pub(crate) struct Pool {
    /// The stable name in errors and metrics.
    pub(crate) name: &'static str,
    pub(crate) bound: u64,
    per_holder: u64,
    taken: Mutex<Taken>,
}

impl Pool {
    fn new(name: &'static str, (bound, per_holder): (u64, u64)) -> Arc<Pool> {
        Arc::new(Pool {
            name,
            bound,
            per_holder,
            taken: Mutex::default(),
        })
    }

    /// A permit that holds nothing yet.
    pub(crate) fn permit(self: &Arc<Self>, holder: Holder) -> Permit {
        Permit {
            pool: Arc::clone(self),
            holder,
            amount: 0,
        }
    }

    /// Acquires a permit for one unit.
    pub(crate) fn take(self: &Arc<Self>, holder: Holder) -> Result<Permit, Error> {
        let mut permit = self.permit(holder);
        permit.grow_to(1)?;
        Ok(permit)
    }

    pub(crate) fn used(&self) -> u64 {
        self.taken.lock().all
    }

    /// Returns how much of the pool a caller holds, and the most that it may hold now.
    pub(crate) fn held_and_share(&self, holder: &Holder) -> (u64, u64) {
        self.standing(&self.taken.lock(), holder)
    }

    fn standing(&self, taken: &Taken, holder: &Holder) -> (u64, u64) {
        let held = taken.by_holder.get(holder).copied().unwrap_or(0);
        let free = self.bound - (taken.all - held);
        (held, percent_of(free, SHARE_PERCENT).min(self.per_holder))
    }
}

/// Part of a pool in a replica's memory, held until it is dropped.
#[derive(Debug)]
pub struct Permit {
    pool: Arc<Pool>,
    holder: Holder,
    amount: u64,
}

impl Permit {
    /// Grows the permit to at least `amount`. Fails, and changes nothing, if that exceeds the holder's share.
    pub(crate) fn grow_to(&mut self, amount: usize) -> Result<(), Error> {
        let more = (amount as u64).saturating_sub(self.amount);
        if more == 0 {
            return Ok(());
        }
        let mut taken = self.pool.taken.lock();
        let (held, share) = self.pool.standing(&taken, &self.holder);
        if held + more > share {
            taken.refusals += 1;
            let (holder, pool) = (self.holder.to_string(), self.pool.name);
            return Err(LimitRefusal::Share { holder, pool, share }.into());
        }
        taken.all += more;
        taken.by_holder.insert(self.holder.clone(), held + more);
        self.amount += more;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.pool.taken.lock();
        taken.all -= self.amount;
        if let Some(held) = taken.by_holder.get_mut(&self.holder) {
            *held -= self.amount;
            if *held == 0 {
                taken.by_holder.remove(&self.holder);
            }
        }
    }
}

/// The kinds of write. Each kind has its own rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    /// Creates a token, a session or an operator certificate.
    Credential,
    /// Any other change that the journal keeps for audit.
    Change,
    /// A command that will be rejected, but is written to the Raft log so that a retry gets the same response.
    Refused,
}

impl Write {
    /// Returns the default rate. An admin's changes have no limit, because an admin may pair or rotate a whole fleet.
    pub(crate) fn default_rate(self, role: Role) -> Option<Rate> {
        let (count, minutes) = match self {
            // The burst exceeds the number of tokens that one operator may have. After it, one write per ten seconds.
            Write::Credential => (120, 20),
            Write::Change if role == Role::Admin => return None,
            // Pairing a node takes two writes.
            Write::Change => (50_000, 60),
            Write::Refused => (3_000, 1),
        };
        Some(Rate {
            count,
            per_ms: minutes * MINUTE,
        })
    }
}

#[derive(Debug, Default)]
struct Paces {
    /// A token bucket for each kind of [`Write`]: its refill rate, and when it will be full again.
    buckets: [(Rate, u64); 3],
    check_until: u64,
}

/// The pools and write rate limiters of one replica.
#[derive(Debug)]
pub(crate) struct Pools {
    pub(crate) waits: Arc<Pool>,
    pub(crate) lists: Arc<Pool>,
    pub(crate) followers: Arc<Pool>,
    pub(crate) downloads: Arc<Pool>,
    pub(crate) uploads: Arc<Pool>,
    pub(crate) live_pages: Arc<Pool>,
    pub(crate) streams: Arc<Pool>,
    /// Its holders are the targets of streams. It has no total of its own, so [`Pools::all`] leaves it out.
    pub(crate) target_streams: Arc<Pool>,
    pub(crate) blob_transfers: Arc<Pool>,
    pub(crate) blob_upload_bytes: Arc<Pool>,
    pub(crate) model_calls: Arc<Pool>,
    pub(crate) model_bytes: Arc<Pool>,
    paces: Mutex<BTreeMap<Holder, Paces>>,
    refusals: Mutex<BTreeMap<&'static str, u64>>,
}

impl Pools {
    pub(crate) fn new(limits: &Limits) -> Pools {
        let waiters = limits.waiters as u64;
        let refusals = ["job_rate", "share", "write_rate", "other"].map(|reason| (reason, 0));
        Pools {
            waits: Pool::new("waiting_calls", (waiters, waiters)),
            lists: Pool::new("lists_and_searches", limits::LISTS),
            followers: Pool::new("journal_followers", limits::FOLLOWERS),
            downloads: Pool::new("file_downloads", limits::DOWNLOADS),
            uploads: Pool::new("request_bodies", limits::UPLOADS),
            live_pages: Pool::new("live_pages", limits::LIVE_PAGES),
            streams: Pool::new("streams", limits::STREAMS),
            target_streams: Pool::new("streams", (u32::MAX.into(), limits::STREAMS_PER_TARGET)),
            blob_transfers: Pool::new("blob_transfers", limits::BLOB_TRANSFERS),
            blob_upload_bytes: Pool::new("blob_upload_bytes", limits::BLOB_UPLOAD_BYTES),
            model_calls: Pool::new("model_calls", limits::MODEL_CALLS),
            model_bytes: Pool::new("model_call_bytes", limits::MODEL_BYTES),
            paces: Mutex::default(),
            refusals: Mutex::new(refusals.into()),
        }
    }

    pub(crate) fn all(&self) -> [&Pool; 11] {
        [
            &self.waits,
            &self.lists,
            &self.followers,
            &self.downloads,
            &self.uploads,
            &self.live_pages,
            &self.model_calls,
            &self.model_bytes,
            &self.streams,
            &self.blob_transfers,
            &self.blob_upload_bytes,
        ]
    }

    /// Returns the pool that limits concurrent calls to the handler named `method`, if any.
    pub(crate) fn of_call(&self, method: &str) -> Option<&Arc<Pool>> {
        match method {
            // Not limited, because a caller that has hit the limit on list calls must still be able to see its limits.
            "list_limits" => None,
            "tail" => Some(&self.followers),
            "get_artifact" | "get_screenshot" => Some(&self.downloads),
            "create_browser" | "start_browser" | "get_browser" => Some(&self.waits),
            "logs" | "run_logs" | "watch_revocation" | "get_nodes" | "call_model" => Some(&self.waits),
            "search_record" | "verify_journal" | "explain_policy" => Some(&self.lists),
            "preview_rollout" | "group_rollout_results" => Some(&self.lists),
            _ if method.starts_with("wait_") => Some(&self.waits),
            _ if method.starts_with("list_") => Some(&self.lists),
            _ => None,
        }
    }

    fn with_paces<T>(&self, holder: &Holder, now_ms: u64, change: impl FnOnce(&mut Paces) -> T) -> T {
        let mut paces = self.paces.lock();
        if paces.len() >= PACES_KEPT {
            paces.retain(|_, it| {
                it.buckets
                    .iter()
                    .any(|(_, full_at_us)| *full_at_us > now_ms * 1_000)
            });
        }
        change(paces.entry(holder.clone()).or_default())
    }

    /// Counts one write against the rate limit, or returns the milliseconds to wait. Changing the rate refills the
    /// bucket.
    pub(crate) fn pace(&self, holder: &Holder, write: Write, rate: Rate, now_ms: u64) -> Result<(), u64> {
        self.pace_many(holder, write, rate, now_ms, 1)
    }

    /// Like [`Pools::pace`], for `count` writes, of which it counts all or none.
    pub(crate) fn pace_many(
        &self,
        holder: &Holder,
        write: Write,
        rate: Rate,
        now_ms: u64,
        count: usize,
    ) -> Result<(), u64> {
        self.with_paces(holder, now_ms, |paces| {
            let bucket = &mut paces.buckets[write as usize];
            // A bucket is never full later than this, unless log time was set back since it was used.
            let is_current = bucket.0 == rate && bucket.1 <= (now_ms + 2 * rate.per_ms) * 1_000;
            let full_at_us = if is_current { bucket.1 } else { 0 };
            *bucket = (
                rate,
                (0..count).try_fold(full_at_us, |at, _| rate.take(at, now_ms))?,
            );
            Ok(())
        })
    }

    pub(crate) fn note_refused(&self, holder: &Holder, now_ms: u64) {
        self.with_paces(holder, now_ms, |paces| {
            paces.check_until = now_ms + CHECK_AFTER_REFUSAL
        });
    }

    pub(crate) fn was_refused_lately(&self, holder: &Holder, now_ms: u64) -> bool {
        self.paces
            .lock()
            .get(holder)
            .is_some_and(|paces| (now_ms + 1..=now_ms + CHECK_AFTER_REFUSAL).contains(&paces.check_until))
    }

    pub(crate) fn count_refusal(&self, reason: &'static str) {
        *self.refusals.lock().entry(reason).or_default() += 1;
    }

    /// Returns the number of refusals since startup, by reason.
    pub(crate) fn refusals(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = self.refusals.lock().clone();
        counts.insert(
            "replica_share",
            self.all().iter().map(|pool| pool.taken.lock().refusals).sum(),
        );
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_grows_up_to_the_fair_share_and_is_released_on_drop() {
        let pool = Pool::new("bytes", (1_000, 900));
        let (mut ann, mut bob) = (
            pool.permit(Holder::other("ann")),
            pool.permit(Holder::other("bob")),
        );
        assert!(ann.grow_to(751).is_err() && ann.grow_to(1).is_ok() && ann.grow_to(750).is_ok());
        assert!(pool.take(Holder::other("ann")).is_err());
        assert!(bob.grow_to(189).is_err() && bob.grow_to(188).is_ok());
        drop(ann);
        assert_eq!((pool.used(), bob.grow_to(750)), (188, Ok(())));
        drop(bob);
        assert!(pool.taken.lock().by_holder.is_empty());
    }
}
