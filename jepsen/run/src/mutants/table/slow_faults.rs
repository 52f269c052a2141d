//! The mutants that only a slow fault exposes: a start with wrong clocks, and deleted files.

use super::{Mutant, real};

pub(super) const SLOW_FAULTS: &[Mutant] = &[
    real(
        ("R7", "log-time-stays-ahead"),
        "reset-time reports that log time is right, and changes nothing",
        ("journal", "clock:start:48"),
        &["clock.repaired"],
    ),
    real(
        ("R8", "defect-counted"),
        "A replica that could not start again counts towards the tolerated failures",
        ("journal", "delete:kek"),
        &["status.tolerance"],
    ),
];
