//! [`Fleet`]: a cluster with the nodes `n0`, `n1` and so on, whose leader and agents the test plays.

use palyra_state::dispatch::{self, Dispatch, Outcome};
use palyra_state::rollouts::{self, Advance, Pace, Report, Rollout, State, Target};
use palyra_state::{Actor, Id, Reply, nodes};

use crate::kit::rollouts as kit;
use crate::kit::{World, commands, operator};

#[derive(Clone)]
pub(crate) struct Fleet {
    pub(crate) world: World,
}

impl Fleet {
    /// A cluster with this many connected nodes. Each offers `echo`, which is idempotent, and `pay`, which is `once`.
    pub(crate) fn of(size: usize) -> Fleet {
        let mut fleet = Fleet { world: World::born() };
        fleet.world.checked = false;
        fleet.world.raise_level(palyra_state::limits::FEATURE_LEVEL);
        fleet.grow(size);
        fleet.world.checked = true;
        fleet
    }

    pub(crate) fn grow(&mut self, size: usize) {
        for number in 0..size {
            self.world.pair(&format!("n{number}"));
            self.attach(number, &[]);
        }
    }

    /// Adds an idempotent capability to every node.
    pub(crate) fn offer(&mut self, capability: &str) {
        for number in 0..nodes::totals(&self.world.state).nodes {
            let name = format!("n{number}");
            let (node, mut register) = (self.world.node(&name), commands::register(&mut self.world, &name));
            register
                .capabilities
                .push(commands::capability(capability, nodes::Effect::Idempotent));
            self.world.accept(node, register);
        }
    }

    pub(crate) fn device(&self, number: usize) -> Id {
        self.world.names[&format!("n{number}")]
    }

    /// The newest rollout.
    pub(crate) fn it(&self) -> Rollout {
        kit::newest(&self.world)
    }

    pub(crate) fn target(&self, number: usize) -> Target {
        rollouts::target(&self.world.state, self.it().id, self.device(number)).unwrap()
    }

    #[track_caller]
    pub(crate) fn job(&self, number: usize) -> Dispatch {
        dispatch::dispatch(&self.world.state, self.target(number).dispatch_id.unwrap()).unwrap()
    }

    /// The state of each target, with its reason after a colon.
    pub(crate) fn states(&self) -> String {
        let show = |it: &Target| {
            format!("{}:{}", it.state().as_str(), it.reason)
                .trim_end_matches(':')
                .to_owned()
        };
        let targets = rollouts::targets(&self.world.state, self.it().id, None, usize::MAX);
        targets.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn start(&mut self, capability: &str, pace: Pace) {
        let start = kit::start(&mut self.world, capability, pace);
        self.world.accept(operator("root"), start);
        self.lead();
    }

    /// Pauses, resumes, cancels or retries the newest rollout.
    #[track_caller]
    pub(crate) fn tell(&mut self, verb: &str) {
        let command = kit::command(&mut self.world, verb);
        self.world.accept(operator("root"), command);
        self.lead();
    }

    /// Reports this outcome for the jobs of these nodes, in one entry.
    #[track_caller]
    pub(crate) fn finish(&mut self, numbers: &[usize], outcome: Outcome) {
        let results = numbers
            .iter()
            .map(|number| kit::result(&self.job(*number), outcome))
            .collect();
        self.world.accept(Actor::System, Report { results });
        self.lead();
    }

    pub(crate) fn attach(&mut self, number: usize, held: &[Id]) {
        let name = format!("n{number}");
        let (node, mut attach) = (
            self.world.node(&name),
            commands::attach(&mut self.world, &name, 1, &[]),
        );
        attach.held = held.to_vec();
        self.world.accept(node, attach);
        self.lead();
    }

    pub(crate) fn detach(&mut self, number: usize) {
        let epoch = nodes::node(&self.world.state, self.device(number))
            .unwrap()
            .last_epoch;
        let detach = commands::detach(&mut self.world, &format!("n{number}"), epoch);
        self.world.accept(Actor::System, detach);
        self.lead();
    }

    pub(crate) fn wait(&mut self, ms: u64) {
        self.world.advance(ms);
        self.lead();
    }

    /// Proposes what the leader would, until nothing is left to do.
    pub(crate) fn lead(&mut self) {
        for _ in 0..100 {
            let (world, open) = (&mut self.world, rollouts::open);
            let due = dispatch::due(&world.state, world.at, 100);
            let woken = dispatch::due_again(&world.state, world.at, 100);
            if !due.is_empty() {
                world.accept(Actor::System, dispatch::Expire { ids: due });
            } else if !woken.is_empty() {
                world.accept(Actor::System, dispatch::Wake { ids: woken });
            } else if !open(&world.state).iter().any(|it| drive(world, it)) {
                return;
            }
        }
        panic!("the leader never runs out of work: {:?}", self.it());
    }
}

/// Proposes one command for a rollout. Returns whether there was something to do.
fn drive(world: &mut World, it: &Rollout) -> bool {
    if rollouts::next_due(&world.state, it).is_some_and(|due| due <= world.at) {
        world.accept(Actor::System, Advance { rollout_id: it.id });
    } else if it.state() == State::Selecting {
        world.accept(Actor::System, kit::enlist(world, it));
    } else if it.room() > 0 && it.counts.queued() > 0 {
        let reply = world.accept(Actor::System, kit::release(world, it.id)).reply;
        return matches!(reply, Ok(Reply::Counted(changed)) if changed.count > 0);
    } else {
        return false;
    }
    true
}
