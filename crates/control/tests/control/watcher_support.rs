//! [`Scene`]: the watcher on the real state machine, with a simulated clock.

use std::collections::BTreeMap;

use palyra_control::event_watch::{Inputs, Watcher};
use palyra_state::dispatch::Outcome;
use palyra_state::limits::{DAY, HOUR, MINUTE, SECOND};
use palyra_state::notify::{self, Body, Event, Receiver};
use palyra_state::{Actor, Reply, cluster, nodes};

use crate::kit::{self, World, commands, operator, replica};

/// A cluster of three with the receiver `ops`, whose messages are delivered at once.
pub(crate) struct Scene {
    pub(crate) world: World,
    pub(crate) watcher: Watcher,
    /// Since when each silent replica has been silent.
    pub(crate) silent: BTreeMap<u64, u64>,
    /// Whether each pass has a new leader.
    pub(crate) fails_over: bool,
    pub(crate) is_down: bool,
    pub(crate) entries: usize,
}

impl Scene {
    pub(crate) fn new(events: &str, selector: &str) -> Scene {
        let mut world = World::born();
        world.checked = false;
        for (id, name) in [(2, "r2"), (3, "r3")] {
            let mint = commands::mint_token(&mut world, name, name);
            world.accept(operator("root"), mint);
            let allocate = commands::allocate(&mut world, name, name);
            world.accept(replica(1), allocate);
            world.accept(replica(1), commands::admit(id, name));
            let status = cluster::ReplicaStatus::Voter.into();
            world.accept(
                replica(1),
                cluster::SetReplicaStatus {
                    replica_id: id,
                    status,
                },
            );
        }
        world.raise_level(5);
        let (watcher, silent) = Default::default();
        let mut scene = Scene {
            world,
            watcher,
            silent,
            fails_over: false,
            is_down: false,
            entries: 0,
        };
        scene.subscribe("ops", events, selector);
        scene
    }

    pub(crate) fn subscribe(&mut self, name: &str, events: &str, selector: &str) {
        let spec = notify::Spec {
            events: events.split(',').map(str::to_owned).collect(),
            selector: selector.to_owned(),
            offline_after_ms: 5 * MINUTE,
            alive_every_ms: if events.contains("alive") { HOUR } else { 0 },
            address: "https://hooks.example".to_owned(),
            url_sealed: "sealed".into(),
            console_url: "https://palyra.example".to_owned(),
            ..notify::Spec::default()
        };
        let set = notify::Set {
            name: name.to_owned(),
            spec,
            secret_sealed: "sealed".into(),
            replace: true,
        };
        self.world.accept(operator("root"), set);
    }

    pub(crate) fn receiver(&self, name: &str) -> Receiver {
        notify::receiver(&self.world.state, name).unwrap()
    }

    pub(crate) fn inputs(&self) -> Inputs {
        let now = self.world.at;
        let silent_ms = [2, 3]
            .map(|id| (id, now - self.silent.get(&id).unwrap_or(&now)))
            .into();
        Inputs {
            now,
            leader: 1,
            leading_for_ms: DAY,
            silent_ms,
            replica_validity_ms: 0,
        }
    }

    /// Lets time pass in steps of `step`, and returns the messages to `ops`.
    pub(crate) fn wait_by(&mut self, ms: u64, step: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for _ in 0..ms / step {
            self.world.advance(step);
            let ids = nodes::due(&self.world.state, self.world.at, 200);
            if !ids.is_empty() {
                self.world
                    .accept(Actor::System, nodes::Lapse { ids, lost_after: 0 });
            }
            if self.fails_over {
                self.watcher = Watcher::default();
            }
            while {
                let inputs = self.inputs();
                for command in self.watcher.pass(&self.world.state, &inputs) {
                    self.entries += 1;
                    let reply = self.world.accept(Actor::System, command).reply;
                    assert!(matches!(reply, Ok(Reply::Counted(it)) if it.count == 1));
                }
                self.watcher.is_behind()
            } {}
            let it = self.receiver("ops");
            if it.unsent() > 0 && !self.is_down {
                for message in notify::outbox(&self.world.state, &it, 0, usize::MAX) {
                    let Some(Body::Event(event)) = message.body else {
                        panic!("no event")
                    };
                    events.push(event);
                }
                self.world.accept(
                    Actor::System,
                    notify::Acknowledge {
                        serial: it.serial,
                        up_to: it.enqueued,
                    },
                );
            }
        }
        events
    }

    pub(crate) fn wait(&mut self, ms: u64) -> Vec<Event> {
        self.wait_by(ms, if ms > MINUTE { 5 * SECOND } else { SECOND })
    }

    pub(crate) fn titles(&mut self, ms: u64) -> Vec<String> {
        self.wait(ms).into_iter().map(|event| event.title).collect()
    }

    pub(crate) fn add(&mut self, name: &str, labels: &str, at: u64) {
        self.world.pair(name);
        let label = kit::labels::label(self.world.id(name), labels);
        self.world.accept(operator("root"), label);
        self.attach(name, at);
    }

    pub(crate) fn attach(&mut self, name: &str, at: u64) {
        let (node, attach) = (
            self.world.node(name),
            commands::attach(&mut self.world, name, at, &[]),
        );
        self.world.accept(node, attach);
    }

    fn epoch(&mut self, name: &str) -> u64 {
        let id = self.world.id(name);
        nodes::node(&self.world.state, id).unwrap().last_epoch
    }

    pub(crate) fn cut(&mut self, name: &str) {
        let epoch = self.epoch(name);
        let detach = commands::detach(&mut self.world, name, epoch);
        self.world.accept(Actor::System, detach);
    }

    pub(crate) fn run_job(&mut self, node: &str, outcome: Outcome) {
        let (job, epoch) = (format!("job-{}", self.world.index), self.epoch(node));
        let submit = commands::submit(&mut self.world, &job, node, "pay");
        self.world.accept(operator("root"), submit);
        let (actor, complete) = (
            self.world.node(node),
            commands::complete(&mut self.world, &job, epoch, outcome),
        );
        self.world.accept(actor, complete);
    }
}

/// Runs a test with one leader, and again with a new leader for each pass.
pub(crate) fn with_and_without_failover(events: &str, selector: &str, test: impl Fn(&mut Scene)) {
    for fails_over in [false, true] {
        test(&mut Scene {
            fails_over,
            ..Scene::new(events, selector)
        });
    }
}
