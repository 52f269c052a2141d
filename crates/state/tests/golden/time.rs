//! Golden samples for jumps of log time and the extension of a root CA, which feature level 7 adds.

use palyra_state::clock::{Correction, Corrections, ProposerClocks, ResetTime};
use palyra_state::{Actor, Envelope, Id, Meta, ca, decode};

use crate::kit::samples::{Samples, add, add_command};

pub(super) fn samples(all: &mut Samples) {
    let meta = Meta {
        set_back_ms: 14,
        jumped_from: 15,
        jumped_to: 16,
        ..Meta::default()
    };
    add(all, "record.meta.with_jumps", &meta);
    add(
        all,
        "record.meta.with_hold",
        &Meta {
            held_since: 17,
            ..meta
        },
    );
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
    add_command(all, extend.clone().into());
    let mut envelope = Envelope::new(Id::default(), Actor::System, extend);
    envelope.clocks = ProposerClocks {
        wall_ms: Some(3),
        steady_for_ms: Some(0),
    };
    assert_eq!(decode(&envelope.encode()).as_ref(), Ok(&envelope));
    all.insert("command.ca.extend_root.with_clocks".to_owned(), envelope.encode());
}
