//! Domains that build on the core, one module each. The crate root re-exports them.
//!
//! A new domain adds its module here and its [`Extra`] to [`EXTRAS`]. Its commands go into `machine/commands.rs` and
//! its tables into `machine/tables.rs`, which keep the tags unique. Its limits, refusals, journal actions and
//! invariants stay in its own files.

pub mod models;
pub mod schedules;
pub mod tasks;

use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::Audience;
use crate::read::Read;
use crate::reject::Refusal;
use crate::txn::Txn;

/// Every extra domain.
pub(crate) const EXTRAS: &[Extra] = &[schedules::hooks::EXTRA, models::hooks::EXTRA, tasks::hooks::EXTRA];

/// The data and hooks through which the core uses an extra domain without naming it.
pub(crate) struct Extra {
    /// The rows of the domain's `refusals!`.
    pub(crate) refusals: &'static [Refusal],
    /// Each journal action of the domain, with the readers who may see it.
    pub(crate) audiences: &'static [Audience],
    /// Returns the retention class of the action `noun.verb`, or `None` for a noun of another domain.
    pub(crate) class: fn(&str, &str) -> Option<Class>,
    /// The names of commands that change the state without writing a journal row.
    pub(crate) unjournaled: &'static [&'static str],
    /// Checks the domain's invariants.
    pub(crate) invariants: fn(&dyn Read, &mut Findings),
    /// Stops the domain's open work, with the given reason, after a restore has cancelled all runs and dispatches.
    pub(crate) on_restore: fn(&mut Txn<'_>, &str),
}
