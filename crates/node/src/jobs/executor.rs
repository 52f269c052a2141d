//! [`Executor`] executes one job: waits for a slot, asks the local user if required, records the start, runs the
//! capability and stores the result. Jobs keep running while the node reconnects.
//!
//! Invariants: a `once` job's start is durable before its program is spawned; a result is durable before it is
//! reported; the deadline also covers the waits for a slot and for the user; a job starts with the definition that is
//! current after those waits, and keeps it through a reload.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use palyra_capability::standard::upgrades_os;
use palyra_capability::{
    Action, Builtin, Capability, Effect, MAX_GRACE, Outcome, Program, Stop, StoredResult, exec, stopped,
};
use palyra_client::wall_ms;
use palyra_worker::output::Output;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::disruption::Disruption;
use super::os_upgrade;

use crate::base::status::AgentStatus;
use crate::base::task::{Event, Task, not_begun};
use crate::bundles::{self};
use crate::data_dir::lock;
use crate::jobs::builtin;
use crate::jobs::files::{self, Programs, Workspace};
use crate::jobs::ledger::{Ledger, Refused};
use crate::jobs::mediation::{Pending, Prompts};
use crate::jobs::open_url::Opening;
use crate::jobs::slots::{CapabilitySlots, Table};
use crate::mcp::{Call, Servers};
use crate::runner_client;
use crate::upgrade::Upgrades;

/// The bytes of a job's input that a prompt shows.
const SHOWN: usize = 4096;
/// From this attempt, a program that the agent's stop interrupts is not run again, because it may be the cause.
const INTERRUPTED_MAX: u32 = 4;

/// Executes jobs. One instance is shared by all of the agent's jobs.
pub(crate) struct Executor {
    pub(crate) slots: Table,
    pub(crate) upgrades: Arc<Upgrades>,
    /// The machine's bundles, checks and facts.
    pub(crate) machine: Arc<bundles::Context>,
    /// The listed ports. Each stream to one holds a receiver.
    pub(crate) ports: watch::Sender<Vec<palyra_capability::Port>>,
    pub(crate) programs: Mutex<Programs>,
    pub(crate) stand_in: OnceLock<crate::bundles::stand_in::StandIn>,
    servers: Arc<Servers>,
    ledger: Arc<Mutex<Ledger>>,
    prompts: Arc<Prompts>,
    pub(crate) data: PathBuf,
    pub(crate) status: watch::Receiver<AgentStatus>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
}

impl Executor {
    /// Creates an executor for these capabilities. `events` is unbounded but holds at most four events per job.
    pub(crate) fn new(
        capabilities: Vec<Capability>,
        servers: Arc<Servers>,
        ledger: Arc<Mutex<Ledger>>,
        prompts: Arc<Prompts>,
        data: PathBuf,
        status: watch::Receiver<AgentStatus>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Arc<Self> {
        let slots = Table::default();
        slots.set(capabilities);
        let machine = bundles::Context::open(&data);
        Arc::new(Self {
            slots,
            ports: watch::Sender::default(),
            upgrades: Upgrades::new(Arc::clone(&machine), status.clone(), events.clone()),
            machine,
            programs: Mutex::default(),
            stand_in: OnceLock::new(),
            servers,
            ledger,
            prompts,
            data,
            status,
            events,
        })
    }

    /// Creates the output buffer for a job.
    pub(crate) fn output(&self, id: &str) -> Arc<Output> {
        let events = self.events.clone();
        Arc::new(Output::new(id, move |id| drop(events.send(Event::Output(id)))))
    }

    /// The programs whose code `file.put` must not write, as of the last reload.
    pub(super) fn programs(&self) -> Programs {
        self.programs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Whether the node has this capability.
    pub(crate) fn offers(&self, name: &str) -> bool {
        self.slot(name).is_some()
    }

    fn slot(&self, name: &str) -> Option<CapabilitySlots> {
        self.slots.get(name).or_else(|| {
            let (capability, permits) = self.servers.find(name)?;
            Some(CapabilitySlots { capability, permits })
        })
    }

    /// Executes the job. The last event is [`Event::Finished`], [`Event::Gone`] or [`Event::Detached`].
    pub(crate) async fn perform(self: Arc<Self>, task: Task, mut stop: watch::Receiver<Option<Stop>>) {
        let outcome = self.attempt(&task, &mut stop).await;
        self.conclude(&task, outcome).await;
    }

    /// Like [`Executor::perform`], for a job that an earlier agent gave to the root runner.
    pub(crate) async fn resume(
        self: Arc<Self>,
        task: Task,
        reboots: bool,
        mut stop: watch::Receiver<Option<Stop>>,
    ) {
        let _permit = self
            .slot(&task.capability)
            .map(|it| it.permits.try_acquire_owned());
        let outcome = if palyra_runner::has_job(&task.id) {
            let outcome = runner_client::resume(&self.events, &task, reboots, &mut stop).await;
            self.machine.checks.refresh(&outcome).await;
            self.after_program(&task, outcome, &mut stop).await
        } else {
            // Only an upgrade of the operating system outlasts a reboot.
            Box::pin(os_upgrade::finish(&self, &task, None, &mut stop)).await
        };
        self.conclude(&task, outcome).await;
    }

    /// Continues a job of the root runner whose program has begun an upgrade of the operating system.
    async fn after_program(
        &self,
        task: &Task,
        outcome: Outcome,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Outcome {
        if outcome == Outcome::Detached || !palyra_runner::os::is_of_job(&task.id) {
            return outcome;
        }
        Box::pin(os_upgrade::finish(self, task, Some(outcome), stop)).await
    }

    async fn conclude(self: &Arc<Self>, task: &Task, outcome: Outcome) {
        if outcome == Outcome::Detached {
            // The job stays open in the ledger.
            return;
        }
        let event = match outcome.into_result(&task.id) {
            Some(mut result) => {
                result.attempt = task.attempt;
                result.log_tail = task.output.tail();
                Event::Finished(self.keep(result).await)
            }
            None => {
                let (id, attempt) = (task.id.clone(), task.attempt);
                if let Err(error) = self.with_ledger(move |ledger| ledger.forget(&id, attempt)).await {
                    tracing::warn!(dispatch = %task.id, %error, "the ledger was not updated");
                }
                Event::Gone(task.id.clone())
            }
        };
        // The send fails only after the agent has stopped.
        let _ = self.events.send(event);
    }

    pub(super) async fn keep(self: &Arc<Self>, result: StoredResult) -> Arc<StoredResult> {
        let copy = Arc::new(result.clone());
        match self.with_ledger(move |ledger| ledger.finish(result)).await {
            Ok(kept) => kept,
            Err(error) => {
                // Report the result from memory. A restart would lose it.
                tracing::error!(dispatch = %copy.id, %error, "the result could not be written to the ledger");
                copy
            }
        }
    }

    async fn with_ledger<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Ledger) -> std::io::Result<T> + Send + 'static,
    ) -> std::io::Result<T> {
        let ledger = Arc::clone(&self.ledger);
        let joined = tokio::task::spawn_blocking(move || {
            work(&mut ledger.lock().unwrap_or_else(PoisonError::into_inner))
        });
        joined.await.map_err(std::io::Error::other)?
    }

    /// Waits until the job may start with this definition of its capability. Returns `None` if it is outdated.
    ///
    /// Errors: the outcome of a job that does not start.
    async fn admit(
        &self,
        task: &Task,
        slot: &CapabilitySlots,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Result<Option<(OwnedSemaphorePermit, Option<Call>)>, Outcome> {
        // Nobody is asked to consent to an input that will be refused.
        if let Action::Program(program) = &slot.capability.action {
            slot.capability.bind(program, &task.payload).map_err(bad_input)?;
        }
        let shown = match slot.capability.action {
            Action::OpenUrl => Opening::prepare(&task.payload)?.shown(),
            _ => excerpt(&task.payload) + &files::describe(task),
        };
        let acquired = tokio::select! {
            biased;
            reason = stopped(stop) => return Err(not_begun(reason)),
            () = sleep_until(task.deadline) => {
                return Err(Outcome::failed("deadline", "the deadline passed in the wait for a free slot"));
            }
            permit = Arc::clone(&slot.permits).acquire_owned() => permit,
        };
        let permit = acquired.map_err(|_| Outcome::NotBegun)?;
        if self.slot(&task.capability).as_ref() != Some(slot) {
            return Ok(None);
        }
        if slot.capability.local_mediation
            && let Some(outcome) = self.mediate(task, &slot.capability, shown, stop).await
        {
            return Err(outcome);
        }
        let call = self.servers.prepare(task, &slot.capability, &slot.permits, stop);
        Ok(Some((permit, call.await?)))
    }

    async fn attempt(self: &Arc<Self>, task: &Task, stop: &mut watch::Receiver<Option<Stop>>) -> Outcome {
        let (slot, _held, call) = loop {
            let Some(slot) = self.slot(&task.capability) else {
                return Outcome::rejected(
                    "unknown_capability",
                    format!("this node has no capability {}", task.capability),
                );
            };
            // The pin precedes the check below, so the definition's files were still offered when it was taken.
            let pin = self.machine.bundles.pins.pin(&slot.capability);
            let admitted = self.admit(task, &slot, stop).await;
            // If the definition has changed during the waits, start over, so that a consent applies to the new one.
            let is_current = self.slot(&task.capability).as_ref() == Some(&slot);
            match admitted {
                Ok(Some((permit, call))) if is_current => break (slot, (permit, pin), call),
                Err(outcome) if is_current || matches!(outcome, Outcome::Rejected { .. }) => return outcome,
                _ => {}
            }
        };
        let mut workspace = match Box::pin(Workspace::prepare(self, task, &slot.capability, stop)).await {
            Ok(workspace) => workspace,
            Err(outcome) => return outcome,
        };
        let (id, attempt, effect) = (task.id.clone(), task.attempt, effect_of(task, &slot.capability));
        let (definition, mut held) = (Arc::clone(&slot.capability), JoinSet::new());
        if let Some(disruption) = Disruption::of(&self.data, &definition, &task.payload)
            && let Err(outcome) = Box::pin(self.prepare(task, &definition, disruption, stop, &mut held)).await
        {
            return outcome;
        }
        let begin = move |ledger: &mut Ledger| Ok(ledger.begin(&id, attempt, effect, Some(&definition)));
        match self.with_ledger(begin).await {
            Ok(Ok(())) => {}
            Ok(Err(Refused::NoBootId(error))) => {
                return Outcome::rejected("boot_id_unreadable", error.to_string());
            }
            Ok(Err(Refused::Full)) => {
                return Outcome::rejected(
                    "node_full",
                    "too many results wait for the control plane on this node",
                );
            }
            Ok(Err(Refused::Io(error))) | Err(error) => {
                return Outcome::failed(
                    "ledger_unwritable",
                    format!("not begun, the node's ledger fails: {error}"),
                );
            }
        }
        let outcome = self
            .execute(task, &slot.capability, call, workspace.as_mut(), stop)
            .await;
        match workspace {
            Some(it) => Box::pin(it.finish(self, (task, &slot.capability), outcome, stop)).await,
            None => outcome,
        }
    }

    /// Waits for what postpones a reboot or a restart, and checks that the agent can start after a reboot. A task in
    /// `held` keeps the applications' locks for the time that a reboot takes to begin.
    async fn prepare(
        &self,
        task: &Task,
        capability: &Capability,
        disruption: Disruption,
        stop: &mut watch::Receiver<Option<Stop>>,
        held: &mut JoinSet<()>,
    ) -> Result<(), Outcome> {
        let report = |message: &str| task.output.write(format!("::progress 0 {message}\n").as_bytes());
        let locks = tokio::select! {
            biased;
            reason = stopped(stop) => return Err(not_begun(reason)),
            locks = disruption.wait(task.deadline, report) => locks?,
        };
        held.spawn(async move {
            tokio::time::sleep(MAX_GRACE).await;
            drop(locks);
        });
        if capability.reboots {
            self.machine.reloads.check_next_start().await?;
        }
        Ok(())
    }

    /// Asks the local user, and shows them `payload` as the job's input. Returns `None` if they allow the job.
    async fn mediate(
        &self,
        task: &Task,
        capability: &Capability,
        payload: String,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Option<Outcome> {
        let asked = self.prompts.ask(Pending {
            id: task.id.clone(),
            capability: capability.name.clone(),
            description: capability.description.clone(),
            payload,
            since_ms: wall_ms(),
            deadline_at_ms: task.deadline_at_ms,
        });
        let prompt = match capability.description.as_str() {
            "" => format!("run {}?", capability.name),
            description => format!("run {} ({description})?", capability.name),
        };
        let _ = self.events.send(Event::Waiting {
            id: task.id.clone(),
            waiting: Some(prompt),
        });
        let outcome = tokio::select! {
            biased;
            reason = stopped(stop) => Some(not_begun(reason)),
            verdict = asked => match verdict {
                Ok(true) => None,
                Ok(false) => Some(Outcome::rejected("denied_locally", "the user at the machine denied the job")),
                Err(_) => Some(Outcome::rejected("mediation_unavailable", "nobody can be asked here")),
            },
            () = sleep_until(task.deadline) => {
                Some(Outcome::rejected("mediation_timeout", "nobody decided before the deadline"))
            }
        };
        self.prompts.withdraw(&task.id);
        let _ = self.events.send(Event::Waiting {
            id: task.id.clone(),
            waiting: None,
        });
        outcome
    }

    async fn execute(
        self: &Arc<Self>,
        task: &Task,
        capability: &Capability,
        call: Option<Call>,
        workspace: Option<&mut Workspace>,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Outcome {
        let outcome = match &capability.action {
            Action::McpServer(_) | Action::McpTool { .. } => match call {
                Some(call) => call.run(task, capability, stop).await,
                None => Outcome::rejected("unknown_capability", "an MCP server is called through its tools"),
            },
            Action::Port(_) => Outcome::rejected("unknown_capability", "a port cannot be invoked"),
            Action::Probe(_) => Outcome::rejected("unknown_capability", "a check cannot be invoked"),
            Action::Builtin(Builtin::SystemReload) => self.machine.reloads.job().await,
            Action::Builtin(Builtin::BundleInstall) if let Some(it) = self.stand_in.get() => {
                it.install(&self.machine.facts, task).await
            }
            Action::Builtin(
                it @ (Builtin::BundleInstall | Builtin::BundleRollback | Builtin::BundleRemove),
            ) => {
                crate::base::long::run(&self.machine, task, capability, stop, |job| {
                    bundles::jobs::run(*it, job)
                })
                .await
            }
            Action::Builtin(Builtin::AgentUpgrade) => {
                Box::pin(crate::upgrade::perform(&self.upgrades, task, capability, stop)).await
            }
            Action::Builtin(builtin) => {
                let status = self.status.borrow().clone();
                builtin::run(*builtin, &task.payload, &self.data, &status)
            }
            Action::Program(_) if capability.user.is_some() => {
                let inputs = workspace.map(|workspace| workspace.inputs());
                self.run_in_runner(task, capability, inputs.as_deref(), stop)
                    .await
            }
            Action::Program(program) => {
                let directories = workspace.map(|it| it.environment());
                self.run_program(task, capability, program, directories, stop)
                    .await
            }
            Action::Copy { .. } => match workspace {
                Some(workspace) => Box::pin(workspace.copy(task, capability, self.programs())).await,
                None => Outcome::rejected("wrong_files", "the job has no file"),
            },
            Action::OpenUrl => match Opening::prepare(&task.payload) {
                Ok(opening) => opening.open().await,
                Err(outcome) => outcome,
            },
        };
        match outcome {
            // The job is idempotent, so the next agent can run it again.
            Outcome::Failed { code, .. }
                if code == "agent_stopped" && effect_of(task, capability) != Effect::Once =>
            {
                if task.attempt < INTERRUPTED_MAX.max(capability.retry.attempts)
                    || !matches!(capability.action, Action::Program(_))
                {
                    return Outcome::NotBegun;
                }
                let message = format!(
                    "the agent was stopped during attempt {} of this job. If its program restarts the agent, give \
                     the capability a `user`, so that it runs outside the agent",
                    task.attempt
                );
                Outcome::failed("agent_keeps_stopping", message)
            }
            other => other,
        }
    }

    async fn run_in_runner(
        &self,
        task: &Task,
        capability: &Capability,
        inputs: Option<&Path>,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Outcome {
        if upgrades_os(capability) {
            // The agent of either slot must be able to start with the present files.
            if let Err(outcome) = self.machine.reloads.check_next_start().await {
                return outcome;
            }
            if let Err(outcome) = os_upgrade::record_baseline(self).await {
                return outcome;
            }
        }
        let device_id = self.status.borrow().device_id.clone();
        let outcome = Box::pin(runner_client::run(
            &self.events,
            device_id,
            task,
            capability,
            inputs,
            stop,
        ))
        .await;
        if !capability.interruptible {
            self.machine.checks.refresh(&outcome).await;
        }
        self.after_program(task, outcome, stop).await
    }

    async fn run_program(
        self: &Arc<Self>,
        task: &Task,
        capability: &Capability,
        program: &Program,
        directories: Option<[(&'static str, String); 2]>,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Outcome {
        let device_id = self.status.borrow().device_id.clone();
        let mut environment = vec![
            ("PALYRA_DISPATCH_ID", task.id.as_str()),
            ("PALYRA_CAPABILITY", capability.name.as_str()),
            ("PALYRA_DEVICE_ID", device_id.as_str()),
        ];
        environment.extend(
            directories
                .iter()
                .flatten()
                .map(|(name, path)| (*name, path.as_str())),
        );
        let on_reboot = || drop(self.events.send(Event::Detached(task.id.clone())));
        let (program, input) = match capability.bind(program, &task.payload) {
            Ok(bound) => bound,
            Err(why) => return bad_input(why),
        };
        let output = Arc::clone(&task.output);
        let run = exec::Run {
            on_reboot: capability.reboots.then_some(&on_reboot),
            input: &input,
            deadline: task.deadline,
            log: Arc::new(move |piece| output.write(piece)),
            extra_env: &environment,
            ..exec::Run::of(capability, &program, &self.data)
        };
        let (ledger, id) = (Arc::clone(&self.ledger), task.id.clone());
        let note = move |pid| {
            let Some(process) = lock::identify(pid) else {
                return;
            };
            // Do not wait for the write: another job may hold the ledger during a slow sync.
            tokio::task::spawn_blocking(move || {
                let mut ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
                if let Err(error) = ledger.process(&id, process) {
                    tracing::warn!(dispatch = %id, %error, "the process was not noted in the ledger");
                }
            });
        };
        exec::run(run, stop, note).await
    }
}

/// Returns `Effect::Once` (never run twice) if either the job or its capability has that effect.
pub(super) fn effect_of(task: &Task, capability: &Capability) -> Effect {
    if task.effect == Effect::Once {
        Effect::Once
    } else {
        capability.effect
    }
}

fn bad_input(why: String) -> Outcome {
    Outcome::rejected("bad_input", why)
}

/// Truncates a payload for the prompt, and says how many bytes are hidden.
fn excerpt(payload: &[u8]) -> String {
    match payload.split_at_checked(SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => {
            format!(
                "{}… and {} bytes more",
                String::from_utf8_lossy(shown),
                rest.len()
            )
        }
        _ => String::from_utf8_lossy(payload).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_job_input_shows_how_many_bytes_are_hidden() {
        assert_eq!(excerpt(b"{}"), "{}");
        assert_eq!(excerpt(&[b'x'; SHOWN]).len(), SHOWN);
        assert!(excerpt(&[b'x'; SHOWN + 7]).ends_with("x… and 7 bytes more"));
    }
}
