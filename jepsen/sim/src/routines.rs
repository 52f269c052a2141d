//! The routine of the `task` workload: a schedule starts tasks whose model also writes to memory.
//!
//! - `task.routine-once`: each firing starts one task in the same log entry, after the previous task has finished.
//! - `task.memory-once`: the items in memory are those that the tapes report, each with its task as its origin.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::schedules::{self, Overlap, Pause, Set, Spec, Trigger};
use palyra_state::tasks::{self, Append, Kind, Memory, MemoryWrite, REMEMBER, Start};
use palyra_state::{Actor, Id, MemRead, Read, limits};

use crate::cluster::{Cluster, Phase};
use crate::world::EPOCH_MS;
use crate::{chance, commands, history};

const NAME: &str = "routine";
const EVERY_MS: u64 = 10_000;

/// Keeps the routine running while the faults last, and then pauses it.
pub(crate) async fn run(cluster: Rc<Cluster>, mut task: Start) {
    let wall_ms = || EPOCH_MS + cluster.world.elapsed_ms();
    task.spec.memory = Some(Memory::default());
    task.spec.max_turns += 1;
    let set = Set {
        name: NAME.to_owned(),
        spec: Spec {
            rhythm: format!("@every {}s", EVERY_MS / 1_000),
            zone: "UTC".to_owned(),
            overlap: Overlap::QueueOne.into(),
            start_within: limits::HOUR,
            task: Some(Box::new(task)),
            ..Spec::default()
        },
        wall_ms: wall_ms(),
        next_at: (wall_ms() / EVERY_MS + 1) * EVERY_MS,
        ..Set::default()
    };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), set))
        .await;
    while cluster.phase.get() == Phase::Faults {
        let at = cluster.any_member();
        match cluster.look(at, |view| (is_idle(view), late_write(view))).await {
            Some((true, _)) => {
                let trigger = Trigger {
                    name: NAME.to_owned(),
                    wall_ms: wall_ms(),
                    ..Trigger::default()
                };
                cluster
                    .ask(at, commands::envelope(commands::operator(), trigger))
                    .await;
            }
            Some((_, Some(step))) => {
                let repeated = cluster.propose(at, commands::envelope(Actor::System, step)).await;
                repeated
                    .iter()
                    .for_each(|_| cluster.world.reach("memory-write-repeated"));
            }
            _ => {}
        }
        platform::sleep(Duration::from_millis(chance::between(200, 800))).await;
    }
    let pause = Pause {
        name: NAME.to_owned(),
        reason: String::new(),
    };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), pause))
        .await;
}

fn is_idle(view: &dyn Read) -> bool {
    schedules::schedule(view, NAME).is_some_and(|it| it.current.is_none() && it.waiting.is_empty())
}

/// The current task's write to memory, as a driver proposes it again if it missed the outcome.
fn late_write(view: &dyn Read) -> Option<Append> {
    let it = tasks::task(view, schedules::schedule(view, NAME)?.current?)?;
    let tape = tasks::tape(view, it.id, 0, usize::MAX);
    Some(Append {
        task_id: it.id,
        epoch: it.epoch,
        number: tape.iter().find(|entry| entry.tool == REMEMBER)?.number,
        kind: Kind::ToolResult.into(),
        tool: REMEMBER.to_owned(),
        memory: Some(Box::new(MemoryWrite {
            text: "again".to_owned(),
            ..MemoryWrite::default()
        })),
        ..Append::default()
    })
}

pub(crate) fn check(cluster: &Cluster, state: &MemRead) -> Vec<String> {
    let (mut problems, mut open) = (Vec::new(), None);
    let (mut fired, mut accepted) = (Vec::new(), Vec::new());
    let (mut added, mut taped) = (BTreeSet::new(), BTreeSet::new());
    for row in history::journal(state) {
        match row.action.as_str() {
            "schedule.fired" => fired.push((row.index, row.detail("work").to_owned())),
            "task.accepted" if row.detail("schedule") == NAME => {
                if let Some(earlier) = open.replace(row.subject.clone()) {
                    problems.push(format!(
                        "task.routine-once: {} started during {earlier}",
                        row.subject
                    ));
                }
                accepted.push((row.index, row.subject));
            }
            "task.finished" if open.as_ref() == Some(&row.subject) => open = None,
            "memory.added" => drop(added.insert((row.detail("task").to_owned(), row.subject.clone()))),
            _ => {}
        }
    }
    for (_, task) in &accepted {
        for entry in tasks::tape(state, Id::parse(task).unwrap_or_default(), 0, usize::MAX) {
            if let Some(item) = entry.text.strip_prefix("remembered as ") {
                taped.insert((task.clone(), item.to_owned()));
                cluster.world.reach("routine-remembered");
            }
        }
    }
    if fired != accepted {
        let (tasks, fired) = (accepted.len(), fired.len());
        problems.push(format!(
            "task.routine-once: the {tasks} tasks are not those of the {fired} firings"
        ));
    }
    if added != taped {
        let (added, taped) = (added.len(), taped.len());
        problems.push(format!(
            "task.memory-once: the {added} items are not the {taped} on the tapes"
        ));
    }
    problems
}
