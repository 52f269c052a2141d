//! Golden samples for jumps of log time and the extension of a root CA, which feature level 7 adds.

use palyra_state::clock::{Correction, Corrections, ResetTime};
use palyra_state::{Meta, ca};

use crate::kit::samples::{Samples, add, add_command};

pub(super) fn samples(all: &mut Samples) {
    let meta = Meta {
        set_back_ms: 14,
        jumped_from: 15,
        jumped_to: 16,
        ..Meta::default()
    };
    add(all, "record.meta.with_jumps", &meta);
    let correction = Correction {
        by_ms: 1,
        last_right: 2,
        first_wrong: 3,
        index: 4,
    };
    let applied = vec![correction];
    add(all, "record.time_corrections", &Corrections { applied });
    let reset = ResetTime {
        correction,
        earlier_ms: 5,
        asked_by: "root on r1".to_owned(),
    };
    add_command(all, reset.into());
    let extend = ca::ExtendRoot {
        number: 1,
        der: "extended root".into(),
    };
    add_command(all, extend.into());
}
