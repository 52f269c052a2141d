//! Tests of single jobs that, like a rollout's, have separate times to deliver and to run.

use palyra_state::dispatch::{self, Dispatch, State, Submit};
use palyra_state::limits::{DAY, MINUTE};
use palyra_state::nodes::{self, Lapse, NodeStatus};
use palyra_state::{Actor, Command};

use super::Fleet;
use crate::kit::{commands, operator};

fn submit(fleet: &mut Fleet, name: &str, deliver_within_ms: u64) -> Submit {
    Submit {
        deliver_within_ms,
        timeout_ms: MINUTE,
        ..commands::submit(&mut fleet.world, name, "n0", "pay")
    }
}

fn job(fleet: &Fleet, name: &str) -> Dispatch {
    dispatch::dispatch(&fleet.world.state, fleet.world.names[name]).unwrap()
}

#[test]
fn job_waits_for_a_gone_node_and_its_timeout_counts_from_delivery() {
    let mut fleet = Fleet::of(1);
    fleet.detach(0);
    for (name, within) in [("patient", 7 * DAY), ("hasty", 3 * DAY)] {
        let command = submit(&mut fleet, name, within);
        assert_eq!(Command::from(command.clone()).feature_level(), 5);
        fleet.world.accept(operator("root"), command);
    }
    for _ in 0..2 {
        fleet.wait(DAY);
        fleet.world.accept(
            Actor::System,
            Lapse {
                ids: vec![fleet.device(0)],
                lost_after: DAY,
            },
        );
    }
    assert_eq!(
        nodes::node(&fleet.world.state, fleet.device(0)).unwrap().status(),
        NodeStatus::Gone
    );
    for (name, within, is_accepted) in [
        ("plain", 0, false),
        ("long", 30 * DAY + 1, false),
        ("later", 30 * DAY, true),
    ] {
        let command = submit(&mut fleet, name, within);
        assert_eq!(
            fleet.world.run(operator("root"), command).reply.is_ok(),
            is_accepted,
            "{name}"
        );
    }
    fleet.wait(DAY);
    assert_eq!(
        (job(&fleet, "hasty").state(), job(&fleet, "hasty").attempt),
        (State::TimedOut, 0)
    );

    fleet.attach(0, &[]);
    let delivered = job(&fleet, "patient");
    assert_eq!(
        (delivered.state(), delivered.deadline_at),
        (State::Dispatched, fleet.world.at + MINUTE)
    );
    fleet.wait(MINUTE);
    assert_eq!(job(&fleet, "patient").state(), State::TimedOut);
}
