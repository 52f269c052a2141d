//! Halts a change after 0, 1, 2, ... requests to the disk, until it runs to its end. Each point is tried with a kill
//! and with power cuts. Afterwards:
//!
//! 1. The store has the current, kept and highest version and the configuration from before the change, or those from
//!    after it. Each file matches its signed manifest, and the settings file matches the configuration. If the change
//!    had reported success, the store has those from after it.
//! 2. The change succeeds when its job is delivered again, and a further power cut does not undo it.

use palyra_jepsen_faultfs::{Fault, Keep, PowerLoss};

use crate::machine::Machine;
use crate::machine::Step::{self, Configure, Decide, Install, Remove, Rollback};
use crate::mounted::Mounted;

/// The worst case for a missing sync.
pub(crate) const LOSE_ALL: PowerLoss = PowerLoss {
    keep: Keep::Nothing,
    strict_dir: true,
    seed: 0,
};

/// Returns the endings to try at one point. `None` is a kill. `PALYRA_INSTALL_SEEDS` is the number of random cuts.
pub(crate) fn endings(point: u64) -> Vec<Option<PowerLoss>> {
    let seeds: u64 = std::env::var("PALYRA_INSTALL_SEEDS").map_or(1, |text| text.parse().unwrap());
    let random = (point * seeds..(point + 1) * seeds).map(|seed| PowerLoss {
        keep: [Keep::Scatter, Keep::Torn, Keep::PerFile, Keep::Prefix][seed as usize % 4],
        strict_dir: seed % 3 != 0,
        seed,
    });
    [None, Some(LOSE_ALL)]
        .into_iter()
        .chain(random.map(Some))
        .collect()
}

fn interrupt_everywhere(history: &[Step], step: Step) {
    let Some(mounted) = Mounted::new() else { return };
    let (machine, disk, dir) = (Machine::new(), &mounted.handle, mounted.path().join("bundles"));
    let prepare = || {
        if dir.exists() {
            std::fs::remove_dir_all(&dir).unwrap();
            std::fs::File::open(mounted.path()).unwrap().sync_all().unwrap();
        }
        history
            .iter()
            .for_each(|step| machine.apply(&dir, *step).unwrap());
    };
    prepare();
    let old = machine.start(&dir).unwrap();
    machine.apply(&dir, step).unwrap();
    let new = machine.start(&dir).unwrap();
    assert_ne!(old, new);

    let (mut kept_old, mut got_new, mut lossy) = (0, 0, 0);
    for point in 0.. {
        let mut was_halted = false;
        for ending in endings(point) {
            let case = format!("{step:?} halted after {point} requests, then {ending:?}");
            prepare();
            let halt = disk.inject(Fault::halt_after(point));
            let succeeded = machine.apply(&dir, step).is_ok();
            was_halted = disk.hits(halt) > point;
            disk.clear(halt);
            lossy += u32::from(ending.is_some_and(|loss| disk.power_loss(&loss).any()));

            let found = machine.start(&dir).unwrap_or_else(|why| panic!("{case}: {why}"));
            assert!(found == new || (found == old && !succeeded), "{case}: {found:?}");
            *if found == new { &mut got_new } else { &mut kept_old } += 1;

            machine
                .apply(&dir, step)
                .unwrap_or_else(|why| panic!("{case}, and again: {why}"));
            disk.power_loss(&LOSE_ALL);
            assert_eq!(machine.start(&dir).as_ref(), Ok(&new), "{case}, and again");
        }
        if !was_halted {
            println!("{step:?}: {point} points; {kept_old} old, {got_new} new; {lossy} cuts lost data");
            break;
        }
    }
    assert!(kept_old > 0 && got_new > 0 && lossy > 0, "too little was tested");
}

#[test]
fn first_installation() {
    interrupt_everywhere(&[], Install(1));
}

#[test]
fn upgrade_that_deletes_the_oldest_version() {
    interrupt_everywhere(&[Install(1), Install(2)], Install(3));
}

#[test]
fn start_of_a_trial() {
    interrupt_everywhere(&[Install(1), Install(2)], Install(4));
}

#[test]
fn end_of_a_trial() {
    for has_passed in [false, true] {
        interrupt_everywhere(&[Install(1), Install(2), Install(4)], Decide(has_passed));
    }
}

#[test]
fn start_of_a_trial_of_settings() {
    interrupt_everywhere(&[Install(1), Configure("old"), Decide(true)], Configure("new"));
}

#[test]
fn end_of_a_trial_of_settings() {
    for has_passed in [false, true] {
        let history = [Install(1), Configure("old"), Decide(true), Configure("new")];
        interrupt_everywhere(&history, Decide(has_passed));
    }
}

#[test]
fn rollback() {
    interrupt_everywhere(&[Install(1), Install(2)], Rollback);
}

#[test]
fn removal() {
    interrupt_everywhere(&[Install(1), Install(2)], Remove);
}
