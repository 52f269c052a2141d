//! The watcher: the leader's loop that turns journal rows and the state into each receiver's messages.
//!
//! [`Watcher::pass`] makes all decisions from a view and [`Inputs`], and returns [`Enqueue`] commands. The watcher's
//! memory is only a cache of the journal, the state and the memo: it is dropped after a leader change, a failed
//! proposal or a change of the receiver, and the next pass rebuilds it. So no event is lost or sent twice.
//!
//! The work of a pass is bounded, and depends on what has changed, not on the size of the fleet. Without receivers a
//! pass is one read, and an idle cluster proposes nothing but the sign of life.

mod batch;
mod checks;
mod conditions;
mod deployments;
mod health;
mod patching;
mod presence;
mod rows;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_proto::backup::v1::ArchiveStatus;
use palyra_state::labels::Selector;
use palyra_state::limits::SECOND;
use palyra_state::notify::{self, Body, Enqueue, Format, Message, Receiver};
use palyra_state::{Cursor, Read, journal};

use self::batch::Batch;
use self::checks::ScheduleRound;
use self::conditions::{Findings, Tracker};
use self::presence::Presence;
use self::rows::{Page, Rows};
use super::events::{CLUSTER_ALIVE, NODE_OFFLINE, NODE_ONLINE, end_of, ended_by};
use super::format::add_default_link;
use crate::base::convert::millis;
use crate::control::background::{PAUSE_MIN, log_failure};
use crate::control::handle::Handle;
use crate::extras::schedules::health::Checker;

/// The time between passes, unless work is left over.
const PASS: Duration = Duration::from_millis(500);
/// The time between two rounds of asking the replicas for their faults.
const ASK_REPLICAS: u64 = 5 * SECOND;

/// The facts that a pass needs besides the state. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// The log time.
    pub now: u64,
    /// The id of this replica.
    pub leader: u64,
    /// How long this replica has been the leader.
    pub leading_for_ms: u64,
    /// The time since each other replica last answered this leader. It lacks those that never did.
    pub silent_ms: BTreeMap<u64, u64>,
    /// The configured lifetime of a replica's certificate; 0 if it is unknown.
    pub replica_validity_ms: u64,
}

/// The watcher's memory of one receiver.
struct Watch {
    /// The receiver's revision once the last command from this memory is applied.
    revision: u64,
    selector: Selector,
    rows: Rows,
    presence: Presence,
    trackers: [Tracker; 8],
    health: health::Watch,
    deployments: deployments::Watch,
    patching: patching::Watch,
}

/// Decides which messages each receiver gets.
#[derive(Default)]
pub struct Watcher {
    watches: BTreeMap<u64, Watch>,
    schedules: ScheduleRound,
    /// When the certificates are checked next, and the last findings.
    certificates: (u64, Findings),
    /// When the replicas were last asked for their faults, and the findings.
    slow_faults: Option<(u64, Findings)>,
    /// The state of the log archive before this pass.
    archive: Option<ArchiveStatus>,
    is_behind: bool,
}

impl Watcher {
    /// Returns at most one command for each receiver. Before the next pass, the caller must have each command applied,
    /// or call [`Watcher::forget`].
    pub fn pass(&mut self, view: &dyn Read, inputs: &Inputs) -> Vec<Enqueue> {
        let all = notify::receivers(view);
        let mut before = std::mem::take(&mut self.watches);
        let (mut pages, mut commands) = (BTreeMap::new(), Vec::new());
        self.is_behind = false;
        for it in all
            .iter()
            .filter(|it| it.is_active() && it.spec.format() != Format::Journal)
        {
            let known = before
                .remove(&it.serial)
                .filter(|watch| watch.revision == it.revision);
            let mut watch = known.unwrap_or_else(|| Watch {
                revision: it.revision,
                // Only a valid selector is stored. The empty one does not parse, and means all nodes.
                selector: Selector::stored(&it.spec.selector).unwrap_or_default(),
                rows: Rows::new(it.cursor),
                presence: Presence::default(),
                trackers: Default::default(),
                health: health::Watch::default(),
                deployments: deployments::Watch::default(),
                patching: patching::Watch::default(),
            });
            let mut batch = Batch {
                view,
                receiver: it,
                now: inputs.now,
                memo: Vec::new(),
                events: Vec::new(),
            };
            // Conditions go first, so that a lost replica is reported before its consequences.
            self.check_conditions(&mut watch, &mut batch, &all, inputs);
            self.is_behind |= watch.follow_journal(&mut batch, &mut pages);
            watch.patching.step(&mut batch, &watch.selector);
            sign_of_life(&mut batch, inputs);
            if let Some(cursor) = watch.rows.cursor(&batch) {
                commands.push(command(batch, cursor, inputs.leader));
                watch.revision += 1;
            }
            self.watches.insert(it.serial, watch);
        }
        for it in all
            .iter()
            .filter(|it| it.is_sending(inputs.now) && it.spec.format() == Format::Journal)
        {
            let batch = palyra_audit::next_batch(view, it, inputs.now);
            self.is_behind |= batch.is_some();
            commands.extend(batch);
        }
        commands
    }

    /// Drops the memory of a receiver whose command had no effect, or an unknown one.
    pub fn forget(&mut self, serial: u64) {
        self.watches.remove(&serial);
    }

    /// Whether the last pass left work that is already due.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    fn check_conditions(
        &mut self,
        watch: &mut Watch,
        batch: &mut Batch<'_>,
        all: &[Receiver],
        inputs: &Inputs,
    ) {
        let (view, it, now) = (batch.view, batch.receiver, batch.now);
        let [
            replicas,
            cluster,
            backups,
            receivers,
            certificates,
            operators,
            schedules,
            nodes,
        ] = &mut watch.trackers;
        if conditions::REPLICAS.is_wanted(&it.spec.events) {
            // A restart for an upgrade takes less than this.
            let patience = checks::patience(it, 30 * SECOND);
            replicas.step(
                batch,
                &conditions::REPLICAS,
                &checks::replicas(view, inputs, patience),
            );
        }
        if let Some((_, findings)) = &self.slow_faults
            && conditions::CLUSTER.is_wanted(&it.spec.events)
        {
            cluster.step(batch, &conditions::CLUSTER, findings);
        }
        if conditions::NODES.is_wanted(&it.spec.events) {
            let findings =
                checks::degraded_nodes(view, &watch.selector, nodes.reported(batch, &conditions::NODES));
            nodes.step(batch, &conditions::NODES, &findings);
        }
        if conditions::HEALTH.is_wanted(&it.spec.events) {
            watch.health.step(batch, &watch.selector);
        }
        if conditions::DEPLOYMENTS.is_wanted(&it.spec.events) {
            watch.deployments.step(batch, &watch.selector);
        }
        if conditions::BACKUPS.is_wanted(&it.spec.events) {
            let findings = checks::backups(view, self.archive.as_ref(), now);
            backups.step(batch, &conditions::BACKUPS, &findings);
        }
        if conditions::RECEIVERS.is_wanted(&it.spec.events) {
            receivers.step(batch, &conditions::RECEIVERS, &checks::receivers(all, it, now));
        }
        if conditions::CERTIFICATES.is_wanted(&it.spec.events) {
            if now >= self.certificates.0 {
                self.certificates = (now + 10 * SECOND, checks::certificates(view, inputs));
            }
            certificates.step(batch, &conditions::CERTIFICATES, &self.certificates.1);
        }
        if conditions::OPERATORS.is_wanted(&it.spec.events) {
            operators.step(batch, &conditions::OPERATORS, &checks::operators(view, now));
        }
        if let Some(findings) = &self.schedules.findings
            && conditions::SCHEDULES.is_wanted(&it.spec.events)
        {
            schedules.step(batch, &conditions::SCHEDULES, findings);
        }
    }

    /// Asks the replicas for their faults, if that is due and a receiver needs it.
    async fn check_cluster(&mut self, handle: &Handle) {
        let now = handle.now_ms(&handle.view());
        let mut active = notify::receivers(&handle.view())
            .into_iter()
            .filter(Receiver::is_active);
        if !active.any(|receiver| conditions::CLUSTER.is_wanted(&receiver.spec.events)) {
            self.slow_faults = None;
        } else if self
            .slow_faults
            .as_ref()
            .is_none_or(|(at, _)| now >= at + ASK_REPLICAS)
        {
            self.slow_faults = Some((now, checks::slow_faults(handle.slow_faults().await)));
        }
    }

    /// Continues the round over the schedules, if a receiver needs it.
    fn check_schedules(&mut self, handle: &Handle, view: &dyn Read, now: u64) {
        if !self.schedules.is_due(now) {
            return;
        }
        let is_wanted = |it: &Receiver| it.is_active() && conditions::SCHEDULES.is_wanted(&it.spec.events);
        if notify::receivers(view).iter().any(is_wanted) {
            let evaluator = handle.evaluator(view);
            let mut checker = Checker::new(view, &evaluator, now, handle.wall_time_estimate());
            self.schedules.step(view, &mut checker, now);
        } else {
            self.schedules = ScheduleRound::default();
        }
    }
}

impl Watch {
    /// Reads the next page of the journal, sends the digests that are ready, and returns whether more work is due.
    fn follow_journal(&mut self, batch: &mut Batch<'_>, pages: &mut BTreeMap<Cursor, Page>) -> bool {
        let (view, after) = (batch.view, self.rows.read);
        let page = pages.entry(after).or_insert_with(|| Page::read(view, after));
        self.rows.take(batch, &self.selector, page);
        let wants_nodes = batch.wants(NODE_ONLINE);
        if journal::complete_after(view) > after {
            self.presence = Presence::default();
        } else if wants_nodes {
            page.nodes.iter().for_each(|id| self.presence.touch(*id));
        }
        self.rows.send(batch);
        !page.is_last() || (wants_nodes && self.presence.step(batch, &self.selector))
    }
}

/// Adds the sign of life when it is due. It waits for an empty outbox, because a late one would prove nothing.
fn sign_of_life(batch: &mut Batch<'_>, inputs: &Inputs) {
    let (it, every) = (batch.receiver, batch.receiver.spec.alive_every_ms);
    if every == 0 || it.unsent() > 0 {
        return;
    }
    let mut sent = batch.sent(CLUSTER_ALIVE);
    if batch.now >= sent.until.max(it.created_at).saturating_add(every) {
        sent.until = batch.now;
        batch.set_sent(CLUSTER_ALIVE, sent);
        batch
            .events
            .push(checks::alive(batch.view, inputs, every).alone(CLUSTER_ALIVE));
    }
}

/// Whether the receiver knows of problems of this type, once `changes` are made to its memo.
fn has_problems(batch: &Batch<'_>, problem: &str, changes: &[notify::MemoChange]) -> bool {
    let is_presence = problem == NODE_OFFLINE;
    let prefix = if is_presence {
        presence::PREFIX.to_owned()
    } else {
        format!("{problem}/")
    };
    let stored = notify::memo_rows(batch.view, batch.receiver.serial, &prefix).into_iter();
    let changes = changes.iter().filter(|it| it.key.starts_with(&prefix));
    let changes = changes.map(|it| (it.key.clone(), it.value.clone()));
    let after = BTreeMap::from_iter(stored.map(|(key, value)| (key, Some(value))).chain(changes));
    after
        .values()
        .flatten()
        .any(|note| !is_presence || presence::is_offline(note))
}

/// Adapts an event to PagerDuty, which has one incident for each type of problem. The incident is resolved with the
/// last problem. It is also resolved before a further problem, because an open incident would not page anyone again.
fn for_pagerduty(batch: &Batch<'_>, event: notify::Event) -> Vec<notify::Event> {
    if ended_by(&event.kind).is_some_and(|problem| has_problems(batch, problem, &batch.memo)) {
        return Vec::new();
    }
    let end = end_of(&event.kind).filter(|_| has_problems(batch, &event.kind, &[]));
    let end = end.map(|kind| notify::Event {
        kind: kind.to_owned(),
        ..event.clone()
    });
    end.into_iter().chain([event]).collect()
}

fn command(mut batch: Batch<'_>, cursor: Cursor, leader: u64) -> Enqueue {
    let mut events = std::mem::take(&mut batch.events);
    if batch.receiver.spec.format() == Format::Pagerduty {
        events = events
            .into_iter()
            .flat_map(|event| for_pagerduty(&batch, event))
            .collect();
    }
    let messages = events.into_iter().map(|mut event| {
        // The default link is stored with the message, so that the body is the same whichever replica sends it.
        add_default_link(batch.view, batch.receiver, leader, &mut event);
        Message {
            body: Some(Body::Event(event)),
            ..Message::default()
        }
    });
    Enqueue {
        serial: batch.receiver.serial,
        revision: batch.receiver.revision,
        cursor,
        memo: batch.memo,
        messages: messages.collect(),
    }
}

/// Runs the watcher whenever this replica is the leader, until it stops.
pub(crate) async fn run(handle: Handle) {
    // The Raft term, when this replica was first seen leading in it, and the watcher.
    let mut leading: Option<((u64, u64), platform::Instant, Watcher)> = None;
    let mut validity_ms = 0;
    while handle
        .pause(if leading.as_ref().is_some_and(|it| it.2.is_behind) {
            PAUSE_MIN
        } else {
            PASS
        })
        .await
    {
        let before = leading.take();
        if !handle.acts_as_leader() || notify::receivers(&handle.view()).is_empty() {
            continue;
        }
        let status = handle.raft_status();
        // The watcher's timers are in log time, so it also starts over when that is set back.
        let present = (status.term, palyra_state::meta(&handle.view()).set_back_ms);
        let before = before.filter(|(term, ..)| *term == present);
        let (term, since, mut watcher) =
            before.unwrap_or_else(|| (present, platform::now(), Watcher::default()));
        watcher.check_cluster(&handle).await;
        watcher.archive = handle.archive_status();
        let silent = status
            .peers
            .iter()
            .filter_map(|peer| Some((peer.id, millis(peer.silent_for?))));
        if validity_ms == 0 {
            validity_ms = handle.replica_validity_ms();
        }
        let view = handle.view();
        let inputs = Inputs {
            now: handle.now_ms(&view),
            leader: status.id,
            leading_for_ms: millis(since.elapsed()),
            silent_ms: silent.collect(),
            replica_validity_ms: validity_ms,
        };
        let own = handle.clone();
        let pass = platform::blocking(move || {
            watcher.check_schedules(&own, &view, inputs.now);
            let commands = watcher.pass(&view, &inputs);
            (watcher, commands)
        });
        let (mut watcher, commands) = pass.await;
        let serials: Vec<u64> = commands.iter().map(|command| command.serial).collect();
        let outcomes = join_all(commands.into_iter().map(|command| handle.as_system(command))).await;
        for (serial, outcome) in serials.into_iter().zip(outcomes) {
            if !matches!(outcome, Ok(1)) {
                watcher.forget(serial);
                watcher.is_behind = false;
            }
            log_failure("notifications", outcome);
        }
        leading = Some((term, since, watcher));
    }
}
