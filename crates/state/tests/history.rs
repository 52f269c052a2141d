//! Tests of the day of history: samples, job outcomes, unknown periods and the size limit.

use palyra_state::dispatch::{self, Outcome};
use palyra_state::history::{self, PERIOD, PERIODS, Record};
use palyra_state::{Actor, tables};

use crate::kit::{World, commands, operator};

/// A cluster with the nodes n1, which is online, and n2. Its clock is at the start of a period.
fn cluster(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    let node = world.pair("n1");
    world.pair("n2");
    let attach = commands::attach(&mut world, "n1", 1, &[]);
    world.accept(node, attach);
    world.advance(PERIOD - world.at % PERIOD);
    world
}

fn run_job(world: &mut World, outcome: Outcome) {
    let name = format!("job-{}", world.index);
    let submit = commands::submit(world, &name, "n1", "echo");
    world.accept(operator("root"), submit);
    let id = world.id(&name);
    let epoch = dispatch::dispatch(&world.state, id).unwrap().epoch;
    let (node, complete) = (world.node("n1"), commands::complete(world, &name, epoch, outcome));
    world.accept(node, complete);
}

/// Each period as `AGE: ONLINE/NODES SUCCEEDED+FAILED`, where the age is in periods.
fn day(world: &World) -> Vec<String> {
    let periods = history::day(&world.state, world.at).into_iter();
    let show = |(sample, jobs): (history::Sample, dispatch::Outcomes)| {
        let age = world.at / PERIOD - sample.at / PERIOD;
        format!(
            "{age}: {}/{} {}+{}",
            sample.online, sample.nodes, jobs.succeeded, jobs.failed
        )
    };
    periods.map(show).collect()
}

#[test]
fn jobs_are_counted_in_their_period_and_an_outage_leaves_a_gap() {
    let mut world = cluster(5);
    run_job(&mut world, Outcome::Succeeded);
    assert_eq!(day(&world), ["0: 1/2 1+0"], "a new cluster shows its counters");
    assert!(world.accept(Actor::System, Record {}).rows.is_empty());
    run_job(&mut world, Outcome::Failed);
    world.advance(3 * PERIOD);
    assert!(history::is_due(&world.state, world.at));
    world.accept(Actor::System, Record {});
    assert!(!history::is_due(&world.state, world.at));
    run_job(&mut world, Outcome::Succeeded);
    // A new leader may propose the period's sample again.
    world.accept(Actor::System, Record {});
    assert_eq!(day(&world), ["3: 1/2 1+1", "0: 1/2 1+0"]);
}

#[test]
fn history_keeps_one_day_and_hides_older_samples() {
    let mut world = cluster(5);
    world.checked = false;
    for _ in 0..PERIODS + 5 {
        world.advance(PERIOD);
        world.accept(Actor::System, Record {});
    }
    assert_eq!(
        tables::HISTORY.list(&world.state, (), usize::MAX).len() as u64,
        PERIODS
    );
    assert_eq!(day(&world).len() as u64, PERIODS);
    world.advance((PERIODS - 1) * PERIOD);
    assert_eq!(day(&world), [format!("{}: 1/2 0+0", PERIODS - 1)]);
}

#[test]
fn nothing_is_counted_or_recorded_below_level_5() {
    let mut world = cluster(4);
    run_job(&mut world, Outcome::Succeeded);
    world.advance(PERIOD);
    assert_eq!(dispatch::totals(&world.state).outcomes, None);
    assert!(!history::is_due(&world.state, world.at) && day(&world).is_empty());
    assert!(world.run(Actor::System, Record {}).reply.is_err());
}
