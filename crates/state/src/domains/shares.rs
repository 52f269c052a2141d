//! Fair sharing of bounded resources ([`Pool`]) between operators, and the [`Limit`]s that an admin sets.
//!
//! An operator may hold a percentage of the capacity that the other operators leave free, so one operator never fills a
//! pool. Tokens, schedules and tasks count towards their operator; otherwise more tokens would give a larger share.
//! Invariants: below feature level 5 this module writes and rejects nothing; from that level on, the table of shares
//! equals what [`tally`] computes from the records.

mod rates;

use std::collections::BTreeMap;

pub use rates::{EACH, Limit, Limits, Rate, RateUsage, SetLimit, limits_in_force};
pub(crate) use rates::{charge_job, drop_limits, forget_usage, set_limit};

use crate::access::{self, Role};
use crate::actor::Actor;
use crate::approvals::{self, Approval, ApprovalState, Subject};
use crate::dispatch::{self, Dispatch};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::runs::{self, Run};
use crate::schedules::Schedule;
use crate::txn::Txn;
use crate::{Feature, cluster, limits, pairing, tables, tasks};

/// A bounded pool in the replicated state. The numbers are part of stored keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray)]
pub enum Pool {
    /// The payload bytes of unfinished jobs, plus a fixed [`limits::DISPATCH_COST`] per job.
    #[strum(serialize = "open_job_bytes")]
    JobBytes = 0,
    /// Open runs.
    #[strum(serialize = "open_runs")]
    Runs = 1,
    /// Bytes of open runs without their files.
    #[strum(serialize = "open_run_bytes")]
    RunBytes = 2,
    /// Bytes of the files of open runs.
    #[strum(serialize = "run_file_bytes")]
    FileBytes = 3,
    /// Pending approvals.
    #[strum(serialize = "pending_approvals")]
    Approvals = 4,
    /// Schedules.
    #[strum(serialize = "schedules")]
    Schedules = 5,
    /// Open tasks.
    #[strum(serialize = "open_tasks")]
    Tasks = 6,
    /// Open pairing codes.
    #[strum(serialize = "open_pairing_codes")]
    PairingCodes = 7,
    /// Enrolment keys that can be used, or have trusted devices or pending requests.
    #[strum(serialize = "enrolment_keys")]
    EnrolmentKeys = 11,
    /// Bytes of memory items, with a minimum for each item.
    #[strum(serialize = "memory_bytes")]
    MemoryBytes = 12,
    /// Bytes of blobs. A blob counts once for each operator who has a reference to it.
    #[strum(serialize = "blob_bytes")]
    BlobBytes = 20,
    /// References to blobs.
    #[strum(serialize = "blob_references")]
    BlobReferences = 21,
    /// Versions of bundles.
    #[strum(serialize = "bundle_versions")]
    Bundles = 25,
    /// Receivers of notifications. The size of each is limited.
    #[strum(serialize = "receivers")]
    Receivers = 26,
    /// The objects that configuration sets created. Each label counts as one.
    #[strum(serialize = "config_objects")]
    ConfigObjects = 27,
}

named!(Pool);

impl Pool {
    /// The stable name in errors and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.as_str()
    }

    /// The pool's capacity, shared by all operators, unless an admin has set another: see [`Pool::capacity`].
    #[must_use]
    pub fn bound(self) -> u64 {
        match self {
            Pool::JobBytes => limits::OPEN_BYTES,
            Pool::Runs => limits::RUNS_OPEN,
            Pool::RunBytes => limits::RUNS_OPEN_BYTES,
            Pool::FileBytes => limits::INPUT_BYTES,
            Pool::Approvals => limits::APPROVALS_PENDING,
            Pool::Schedules => limits::SCHEDULES as u64,
            Pool::Tasks => limits::TASKS_OPEN as u64,
            Pool::PairingCodes => limits::CODES_OPEN as u64,
            Pool::EnrolmentKeys => pairing::KEYS_HELD,
            Pool::MemoryBytes => limits::MEMORY_BYTES,
            Pool::Bundles => limits::BUNDLE_VERSIONS,
            Pool::ConfigObjects => crate::ownership::OWNED_MAX,
            Pool::Receivers => limits::RECEIVERS,
            Pool::BlobBytes => crate::blobs::QUOTA_BYTES,
            Pool::BlobReferences => crate::blobs::QUOTA_REFERENCES,
        }
    }

    /// The pool's capacity in this cluster.
    #[must_use]
    pub fn capacity(self, r: &dyn Read) -> u64 {
        let set = match self {
            Pool::BlobBytes => crate::blobs::totals(r).quota_bytes,
            Pool::BlobReferences => crate::blobs::totals(r).quota_references,
            _ => None,
        };
        set.unwrap_or(self.bound())
    }

    /// The amount of the pool that all operators together hold.
    #[must_use]
    pub fn used(self, r: &dyn Read, now: u64) -> u64 {
        match self {
            Pool::JobBytes => {
                let sums = dispatch::totals(r);
                sums.open_bytes + sums.open * limits::DISPATCH_COST
            }
            Pool::Runs => runs::totals(r).open_runs(),
            Pool::RunBytes => runs::totals(r).open_bytes,
            Pool::FileBytes => runs::totals(r).open_artifact_bytes,
            Pool::Approvals => approvals::totals(r).pending,
            Pool::Schedules => tables::SCHEDULE_TOTALS.get(r, ()).unwrap_or_default().schedules,
            Pool::Tasks => tables::TASKS_OPEN.ids(r, (), None, limits::TASKS_OPEN).len() as u64,
            Pool::PairingCodes => pairing::open_codes(r, now).len() as u64,
            Pool::EnrolmentKeys => pairing::keys(r).iter().filter(|it| it.is_held(now)).count() as u64,
            Pool::Bundles => tables::BUNDLES.suffixes(r, (), usize::MAX).len() as u64,
            Pool::Receivers => tables::RECEIVERS.suffixes(r, (), usize::MAX).len() as u64,
            Pool::ConfigObjects => crate::ownership::total(r),
            Pool::MemoryBytes => tables::MEMORY_TOTALS.get(r, ()).unwrap_or_default().weight,
            Pool::BlobBytes => crate::blobs::totals(r).charged_bytes,
            Pool::BlobReferences => crate::blobs::totals(r).references,
        }
    }

    /// The amount of the pool that one operator holds. Tasks and pairing codes are few, so they are counted on demand.
    #[must_use]
    pub fn held(self, r: &dyn Read, operator: &str, now: u64) -> u64 {
        match self {
            Pool::Tasks => tasks::open_tasks(r)
                .iter()
                .filter(|it| it.owner == operator)
                .count() as u64,
            Pool::EnrolmentKeys => {
                let is_own = |it: &&pairing::EnrolmentKey| it.owner == operator && it.is_held(now);
                pairing::keys(r).iter().filter(is_own).count() as u64
            }
            Pool::Receivers => {
                let all = tables::RECEIVERS.list(r, (), usize::MAX);
                all.iter().filter(|it| it.owner == operator).count() as u64
            }
            Pool::PairingCodes => {
                let open = pairing::open_codes(r, now);
                open.iter()
                    .filter(|it| name_in(&it.issued_by) == operator)
                    .count() as u64
            }
            _ => {
                tables::SHARES
                    .get(r, (self as u32, operator))
                    .unwrap_or_default()
                    .amount
            }
        }
    }

    /// The most that an operator who acts with `role` may hold while the other operators hold `others`.
    #[must_use]
    pub fn share(self, r: &dyn Read, operator: &str, role: Role, others: u64) -> u64 {
        let capacity = self.capacity(r);
        let free = capacity.saturating_sub(others);
        let percent = match limits_in_force(r).setting(operator, |limit| limit.share_percent) {
            Some((_, percent)) => percent,
            // Admins may use the whole pool, because it is small and provisioning scripts need all its codes.
            None if role == Role::Admin && self == Pool::PairingCodes => 100,
            None if role == Role::Admin => limits::ADMIN_SHARE_PERCENT,
            None => limits::SHARE_PERCENT,
        };
        let may_use_reserve = role == Role::Admin || percent == 100;
        let reserve = if may_use_reserve {
            0
        } else {
            percent_of(capacity, limits::ADMIN_RESERVE_PERCENT)
        };
        percent_of(free, percent).min(free.saturating_sub(reserve))
    }
}

/// `percent` percent of `amount`, rounded up.
#[must_use]
pub fn percent_of(amount: u64, percent: u32) -> u64 {
    (amount * u64::from(percent)).div_ceil(100)
}

/// The amount of one pool that one operator holds.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Holding {
    /// The amount, in the pool's unit; never 0.
    #[prost(uint64, tag = "1")]
    pub amount: u64,
}

/// Rejects taking `more` from a pool if that would exceed the acting operator's share.
pub(crate) fn check(txn: &Txn<'_>, pool: Pool, more: u64) -> Result<(), Reject> {
    let Actor::Operator { name, fingerprint } = txn.actor else {
        return Ok(());
    };
    if !cluster::has(txn, Feature::Shares) {
        return Ok(());
    }
    let held = pool.held(txn, name, txn.now);
    let others = pool.used(txn, txn.now).saturating_sub(held);
    // No role has a smaller share than `Operator`, so most requests need not look up the caller's role.
    if held + more <= pool.share(txn, name, Role::Operator, others) {
        return Ok(());
    }
    let role = access::operator(txn, name).map_or(Role::Viewer, |operator| operator.role());
    let share = pool.share(txn, name, access::role_with(txn, role, *fingerprint), others);
    if held + more <= share {
        return Ok(());
    }
    Err(Reject::new(
        Code::ShareFull,
        [name, &pool.name(), &held, &more, &share],
    ))
}

/// The operator's name in an actor's text form.
fn name_in(actor: &str) -> &str {
    actor.strip_prefix("operator/").unwrap_or(actor)
}

/// A record that uses capacity in pools.
pub(crate) trait Pooled {
    /// Each pool that the record uses, with the operator charged and the amount; empty once the record is closed.
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)>;
}

impl Pooled for Dispatch {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        let bytes = u64::from(self.payload_size) + limits::DISPATCH_COST;
        let is_open = !self.state().is_terminal() && self.rollout.is_none();
        is_open
            .then_some((Pool::JobBytes, name_in(&self.submitted_by), bytes))
            .into_iter()
    }
}

impl Pooled for Run {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        [
            (Pool::Runs, 1),
            (Pool::RunBytes, self.weight()),
            (Pool::FileBytes, self.artifact_bytes),
        ]
        .into_iter()
        .filter(|(_, amount)| *amount > 0 && !self.state().is_terminal())
        .map(|(pool, amount)| (pool, name_in(&self.requested_by), amount))
    }
}

impl Pooled for Approval {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        let counts = self.state() == ApprovalState::Pending && self.subject() != Subject::Pairing;
        counts
            .then_some((Pool::Approvals, name_in(&self.requested_by), 1))
            .into_iter()
    }
}

impl Pooled for Schedule {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        std::iter::once((Pool::Schedules, self.owner.as_str(), 1))
    }
}

/// Updates the shares for a record that is created, changed or deleted.
pub(crate) fn track<T: Pooled>(txn: &mut Txn<'_>, before: Option<&T>, after: Option<&T>) {
    let (before, after) = (
        || before.into_iter().flat_map(T::takes),
        || after.into_iter().flat_map(T::takes),
    );
    if before().eq(after()) || !cluster::has(txn, Feature::Shares) {
        return;
    }
    let changes = before()
        .map(|part| (part, false))
        .chain(after().map(|part| (part, true)));
    for ((pool, operator, amount), is_added) in changes {
        let held = pool.held(txn, operator, txn.now);
        let amount = if is_added {
            held + amount
        } else {
            held.saturating_sub(amount)
        };
        match amount {
            0 => txn.delete(&tables::SHARES, (pool as u32, operator)),
            _ => txn.put(&tables::SHARES, (pool as u32, operator), &Holding { amount }),
        }
    }
}

/// What each operator holds, computed from the records.
pub(crate) fn tally(r: &dyn Read) -> BTreeMap<(Pool, String), u64> {
    fn add<T>(r: &dyn Read, table: &tables::Table<T>, sums: &mut BTreeMap<(Pool, String), u64>)
    where
        T: Pooled + prost::Message + Default,
    {
        table.visit(r, (), None, &mut |_, value| {
            for (pool, operator, amount) in table.decode(value).takes() {
                *sums.entry((pool, operator.to_owned())).or_default() += amount;
            }
            std::ops::ControlFlow::Continue(())
        });
    }
    let mut sums = BTreeMap::new();
    add(r, &tables::DISPATCHES, &mut sums);
    add(r, &tables::RUNS, &mut sums);
    add(r, &tables::APPROVALS, &mut sums);
    add(r, &tables::SCHEDULES, &mut sums);
    add(r, &tables::MEMORY_ITEMS, &mut sums);
    add(r, &tables::BUNDLES, &mut sums);
    add(r, &tables::OWNED, &mut sums);
    add(r, &tables::BLOB_CHARGES, &mut sums);
    sums
}

/// Computes each operator's usage from the existing records. Called when the cluster reaches feature level 5.
pub(crate) fn count_existing(txn: &mut Txn<'_>) {
    for ((pool, operator), amount) in tally(txn) {
        txn.put(
            &tables::SHARES,
            (pool as u32, operator.as_str()),
            &Holding { amount },
        );
    }
}
