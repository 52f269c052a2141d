//! Drives the [`Life`] of each bundle in its own task: it passes events to [`life::step`], and performs the effects.
//!
//! Invariants: every decision is the life's; only a trial that must reach the cluster needs it; once the agent is
//! stopping, no further effect is performed, and the next agent continues from the stored state.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use palyra_bundle::life::{self, Action, Answer, Conclusion, Effect, Event, Life, Millis};
use palyra_bundle::{Delivery, Error, Result, Unpacked, code};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::drift::Inspector;
use super::fetch::{DOWNLOADED, Fetched};
use super::observe::Observer;
use super::saved::FirstData;
use super::{Context, Job, names, services, stage};
use crate::{runner_client, survey};

/// The mailbox of each bundle's task.
#[derive(Default)]
pub(super) struct Mailboxes(Mutex<BTreeMap<String, mpsc::UnboundedSender<Message>>>);

struct Message {
    event: Event,
    /// Set with [`Event::Ordered`].
    waiter: Option<Box<Waiter>>,
}

/// A job that waits for the life, with what it has brought.
pub(super) struct Waiter {
    pub(super) job: Job,
    pub(super) fetched: Option<Fetched>,
    pub(super) delivery: Option<Delivery>,
    /// The saved data that must be in place before the first start.
    pub(super) saved: Option<FirstData>,
    pub(super) reply: oneshot::Sender<Reply>,
}

/// The life's response to a job.
pub(super) enum Reply {
    Fetch,
    Finished(Box<Conclusion>),
}

struct Driver {
    context: Arc<Context>,
    name: String,
    mailbox: mpsc::UnboundedReceiver<Message>,
    /// By the job's id.
    waiters: BTreeMap<String, Box<Waiter>>,
    observer: Observer,
    inspector: Inspector,
    /// The zero of the life's clock.
    epoch: Instant,
}

impl Mailboxes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, mpsc::UnboundedSender<Message>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Finishes the changes that an earlier agent began, and then watches the bundles. Call it before the first job.
pub(crate) fn start(context: &Arc<Context>) {
    context.bundles.reports.await_first();
    for name in names(&context.bundles.store) {
        let postpone_ms = millis(services::postponement(&context.data, Some(&name)).left());
        send(context, &name, Event::AgentStarted { postpone_ms }, None);
    }
    // If the agent's store was deleted, the secrets of the services must still be reported and withdrawn.
    for name in palyra_runner::bundles(&context.data) {
        if !palyra_runner::state_of(&context.data, &name).secrets().is_empty() {
            send(context, &name, Event::Woke, None);
        }
    }
}

/// Sends an event to the life of every bundle.
pub(crate) fn broadcast(context: &Arc<Context>, event: &Event) {
    let mut all: Vec<String> = names(&context.bundles.store).collect();
    all.extend(context.bundles.mailboxes.lock().keys().cloned());
    all.sort();
    all.dedup();
    for name in all {
        send(context, &name, event.clone(), None);
    }
}

/// Sends an event to a bundle's life, and starts its task if it has none.
pub(super) fn send(context: &Arc<Context>, name: &str, event: Event, waiter: Option<Box<Waiter>>) {
    let mut mailboxes = context.bundles.mailboxes.lock();
    let sender = mailboxes.entry(name.to_owned()).or_insert_with(|| {
        let (sender, mailbox) = mpsc::unbounded_channel();
        let driver = Driver {
            context: Arc::clone(context),
            name: name.to_owned(),
            mailbox,
            waiters: BTreeMap::new(),
            observer: Observer::default(),
            inspector: Inspector::default(),
            epoch: Instant::now(),
        };
        tokio::spawn(driver.run());
        sender
    });
    // This fails only while the agent is stopping. A job then learns that from its dropped reply.
    let _ = sender.send(Message { event, waiter });
}

pub(super) fn millis(time: Duration) -> Millis {
    Millis::try_from(time.as_millis()).unwrap_or(Millis::MAX)
}

impl Driver {
    async fn run(mut self) {
        let mut life = Life::new(&self.name);
        let first = self.mailbox.recv().await;
        let mut next = self.open(first);
        while let Some(event) = next.take() {
            let effects;
            (life, effects) = life::step(life, millis(self.epoch.elapsed()), event);
            for effect in effects {
                let is_unneeded = matches!(effect, Effect::SleepUntil(_)) && life.is_empty();
                if self.context.bundles.is_stopping.load(Ordering::Relaxed) || (is_unneeded && self.retire())
                {
                    return;
                }
                next = Box::pin(self.perform(effect)).await;
            }
        }
    }

    /// Gives up the mailbox, unless it has a message.
    fn retire(&self) -> bool {
        let mut mailboxes = self.context.bundles.mailboxes.lock();
        self.mailbox.is_empty() && mailboxes.remove(&self.name).is_some()
    }

    fn open(&mut self, message: Option<Message>) -> Option<Event> {
        let Message { event, waiter } = message?;
        if let Some(waiter) = waiter {
            self.waiters.insert(waiter.job.task.id.clone(), waiter);
        }
        Some(event)
    }

    /// Returns the next event if the effect is one that waits.
    async fn perform(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Run(action) => return Some(Event::Done(self.act(action).await)),
            Effect::Observe(look) => {
                let observed = async {
                    let _gate = self.context.saver.gate(&self.name).lock_owned().await;
                    self.observer
                        .observe(&self.context.checks, &self.name, look)
                        .await
                };
                return tokio::select! {
                    biased;
                    message = self.mailbox.recv() => self.open(message),
                    seen = observed => Some(Event::Observed(seen)),
                };
            }
            Effect::SleepUntil(time) => {
                return tokio::select! {
                    biased;
                    message = self.mailbox.recv() => self.open(message),
                    () = sleep_until(self.epoch + Duration::from_millis(time)) => Some(Event::Woke),
                };
            }
            Effect::Fetch(job) => self.reply(&job, Reply::Fetch),
            Effect::Finish(job, conclusion) => {
                self.context.saver.wake();
                self.reply(&job, Reply::Finished(conclusion));
            }
            Effect::Progress(job, message) => {
                tracing::info!("the bundle {}: {message}", self.name);
                if let Some(waiter) = self.waiters.get(&job) {
                    waiter.job.progress(DOWNLOADED, &message);
                }
            }
            Effect::Report(status) => {
                let Context { bundles, reloads, .. } = &*self.context;
                let is_pending_news = bundles.reports.set(&self.name, *status);
                reloads.edit_status(&|all| bundles.reports.describe(all));
                if is_pending_news {
                    // A refresh lists the step among the things that the node cannot do.
                    let context = Arc::clone(&self.context);
                    tokio::spawn(async move { context.reloads.refresh().await });
                }
            }
        }
        None
    }

    fn reply(&mut self, job: &str, reply: Reply) {
        if let Some(waiter) = self.waiters.remove(job) {
            // The job may have been cancelled before it changed anything.
            let _ = waiter.reply.send(reply);
        }
    }

    async fn act(&mut self, action: Action) -> Result<Answer> {
        let context = Arc::clone(&self.context);
        let name = self.name.clone();
        match action {
            Action::Load => {
                return blocking(move || {
                    let state = context.bundles.store.state(&name)?;
                    Ok(Answer::Loaded(
                        Box::new(state),
                        palyra_runner::state_of(&context.data, &name).secrets(),
                    ))
                })
                .await;
            }
            Action::Save(state) => blocking(move || context.bundles.store.save(&name, &state)).await?,
            Action::Stage { kept: Some(kept), .. } => {
                return blocking(move || stage::kept(&context.bundles, &name, kept)).await;
            }
            Action::Stage { job, kept: None } => {
                let waiter = self.waiters.get_mut(&job).ok_or_else(job_is_gone)?;
                let fetched = waiter.fetched.take().ok_or_else(job_is_gone)?;
                let config = waiter.delivery.as_ref().map(|delivery| delivery.config.clone());
                return blocking(move || stage::fetched(&context.bundles, &fetched, config)).await;
            }
            Action::Import { job, copy } => self.import(&job, copy).await?,
            Action::Activate(activation) => {
                self.observer = Observer::default();
                let request = services::request(&context.bundles.store, &name, &activation);
                runner_client::activate(&context.data, request).await?;
            }
            Action::Rehearse(sources) => runner_client::rehearse(&name, sources).await?,
            Action::Dial => {
                let dialled = survey::dial(&context.data, &context.reloads.options()).await;
                dialled.map_err(|cause| Error::new(code::IO, cause))?;
            }
            Action::Confirm => {
                if let Some(running) = context.bundles.store.current(&name)? {
                    runner_client::confirm(&context.data, &running).await?;
                }
            }
            Action::Forget(sources) => runner_client::forget(&name, sources).await?,
            Action::Remove { postpone_ms } => {
                runner_client::remove(&context.data, &name, Duration::from_millis(postpone_ms)).await?;
            }
            Action::ReadOutput(services) => {
                return runner_client::output(&name, services).await.map(Answer::Output);
            }
            // A refresh fails only while the agent is stopping.
            Action::Offer => drop(context.reloads.refresh().await),
            Action::Collect => {
                drop(tokio::task::spawn_blocking(move || context.bundles.collect(&name)).await)
            }
            Action::Inspect(copy) => return self.inspect(copy).await,
        }
        Ok(Answer::Done)
    }

    /// Gives the runner a version with the secrets and the saved data that the job has brought.
    async fn import(&mut self, job: &str, copy: Unpacked) -> Result<()> {
        let (delivery, saved) = match self.waiters.get_mut(job) {
            Some(waiter) => (waiter.delivery.take(), waiter.saved.take()),
            None => (None, None),
        };
        let values = delivery.map_or(BTreeMap::new(), |delivery| delivery.values);
        let copy = self.context.bundles.store.installed(&self.name, &copy);
        blocking(move || runner_client::install(&copy, values)).await?;
        match saved {
            Some(saved) => saved.restore(&self.context).await,
            None => Ok(()),
        }
    }

    async fn inspect(&mut self, copy: Unpacked) -> Result<Answer> {
        let context = Arc::clone(&self.context);
        let name = self.name.clone();
        let mut inspector = std::mem::take(&mut self.inspector);
        let inspected = blocking(move || {
            context.bundles.fill_reserve();
            let copy = context.bundles.store.installed(&name, &copy);
            Ok((inspector.inspect(&context.data, &copy), inspector))
        });
        let (answer, inspector) = inspected.await?;
        self.inspector = inspector;
        Ok(answer)
    }
}

fn job_is_gone() -> Error {
    Error::new(code::IO, "the job has ended before its version was unpacked")
}

/// Runs a step that blocks on the disk.
pub(super) async fn blocking<T: Send + 'static>(
    step: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let joined = tokio::task::spawn_blocking(step).await;
    joined.map_err(|error| Error::new(code::IO, error.to_string()))?
}
