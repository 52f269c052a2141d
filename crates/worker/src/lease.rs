//! [`Task`] drives one lease: accept, renew once, fetch inputs, run the tool, upload outputs, report, clean up.
//!
//! Its requests go through the `manager`, which retries them across sessions and replicas.
//!
//! Invariants: the tool starts only after the acceptance and a later renewal are confirmed, and never runs past the
//! last confirmed deadline; outputs are read after all its processes have exited; cleanup comes last.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use palyra_client::new_ulid;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use palyra_types::limits::RUN_RESULT;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::config::{Builtin, Config};
use crate::output::Output;
use crate::port;
use crate::sandbox::directory;
use crate::sandbox::resources::Resources;
use crate::tools::Measured;
use crate::warden::execute::{Control, Execution};
use crate::warden::spec::{Arg, Bounds, Spec, Term};
use store::{Record, Store};

mod cleanup;
mod inputs;
mod large;
mod outcome;
mod report;
pub(crate) mod store;
pub(crate) mod timing;
mod transfer;

pub(crate) use cleanup::{clean, owed};
use outcome::{Failure, paths, stopped};

/// The maximum length of an error message, in bytes.
const MESSAGE_MAX: usize = 1_000;
/// How far message delays may shift the worker's estimate of a run's deadline.
const DEADLINE_SLACK: Duration = Duration::from_secs(2);

/// Error codes that point to a problem with this machine, so the next run would probably fail too.
const NOT_BEGUN: [&str; 4] = ["disk", "warden", "sandbox_unavailable", "program_not_started"];

/// Starts tools. Production uses [`crate::Wardens`]; protocol tests simulate the tools.
pub trait Runner: Send + Sync {
    /// Runs a tool to completion; see [`crate::warden::execute::execute`].
    fn run<'a>(
        &'a self,
        spec: &'a Spec,
        control: &'a mut Control,
        output: &'a Output,
    ) -> futures::future::BoxFuture<'a, std::io::Result<Execution>>;

    /// Checks that a tool could be started; see [`crate::warden::supervise::try_out`].
    fn try_out(&self, _spec: &Spec) -> Result<(), String> {
        Ok(())
    }
}

/// State shared by all leases of a worker.
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) measured: std::sync::Mutex<Measured>,
    pub(crate) store: Store,
    pub(crate) base: PathBuf,
    pub(crate) device_id: String,
    pub(crate) runner: Box<dyn Runner>,
    pub(crate) uplink: Arc<crate::egress::uplink::Uplink>,
    /// Serialises self-tests, because they all use the same directory.
    pub(crate) trying: std::sync::Mutex<()>,
    pub(crate) claims: crate::isolation::Claims,
    pub(crate) said: mpsc::UnboundedSender<TaskEvent>,
}

impl Shared {
    pub(crate) fn measured(&self) -> Measured {
        self.measured
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .clone()
    }

    /// Puts a tool's attested files into a lease's tool directory, and returns its command line.
    pub(crate) fn install(&self, tool: &str, into: &std::path::Path) -> Result<Vec<Arg>, String> {
        let measured = self.measured();
        let argv = measured.install(&self.config, tool, into)?;
        let Some(wasm) = &measured.wasm else {
            return Ok(argv);
        };
        let copies = self.base.with_file_name("wasm");
        Ok(wasm.install(tool, &copies, into)?.unwrap_or(argv))
    }
}

/// A response from the control plane.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reply {
    Answer(wire::Answer),
    Chunk(wire::ArtifactChunk),
}

/// A message from a background task to the lease manager.
pub(crate) enum TaskEvent {
    /// A request to send to the control plane, retried until it is answered.
    Call {
        lease_id: String,
        request_id: String,
        body: Box<Body>,
        answer: oneshot::Sender<Reply>,
    },
    /// The lease has entered a new state: `running`, `finished`, `cleaned` or `unclean`.
    State {
        lease_id: String,
        state: &'static str,
        message: String,
    },
    /// Renew this lease now, and periodically from now on.
    Renew(String),
    /// A file differs from its attested digest, so the worker must measure and attest again.
    Drifted(String),
    /// The egress binding for the next attestation was fetched. This event always comes before `Measured`.
    Bound(Box<crate::Result<Option<wire::EgressBinding>>>),
    /// The tools' digests were computed again, with this result.
    Measured(Box<Result<Measured, String>>),
    /// The lease is cleaned up, and the control plane has acknowledged that.
    Gone(String),
}

/// The channels from the lease manager to a lease's task.
pub(crate) struct Signals {
    /// The lease's current deadline.
    pub(crate) term: watch::Receiver<Term>,
    /// The reason for stopping the lease, once there is one.
    pub(crate) stop: watch::Receiver<Option<String>>,
    /// Counts an operator's requests to retry the cleanup.
    pub(crate) clean: watch::Receiver<u64>,
}

/// The worker has lost the lease, so it reports only the cleanup and no result.
struct Lost;

/// The task that drives one lease.
pub(crate) struct Task {
    pub(crate) shared: Arc<Shared>,
    pub(crate) offer: wire::LeaseOffer,
    pub(crate) signals: Signals,
    pub(crate) output: Arc<Output>,
    pub(crate) record: Record,
    /// The requests of streams to the tool's port, if it has one.
    pub(crate) port: Option<port::Requests>,
    /// The kind and description of the sandbox rule that the tool broke, if any.
    pub(crate) violation: Option<(&'static str, String)>,
}

impl Task {
    /// Runs the lease until its cleanup is acknowledged, or until the worker stops.
    pub(crate) async fn run(mut self) {
        let lease_id = self.offer.lease_id.clone();
        let offered = Instant::now();
        let finish = match self.accept().await {
            Ok(None) => self.perform().await,
            Ok(Some(refusal)) => Ok(self.finish(Err(refusal))),
            Err(lost) => Err(lost),
        };
        let mut doubt = false;
        if let Ok(finish) = finish {
            doubt = NOT_BEGUN.contains(&finish.error_code.as_str());
            self.report(finish).await;
        } else {
            self.await_timeout(offered).await;
        }
        if let Some((kind, message)) = self.violation.take() {
            self.violate(kind, &message).await;
        }
        clean(&self.shared, self.record, doubt, &mut self.signals.clean).await;
        let _ = self.shared.said.send(TaskEvent::Gone(lease_id));
    }

    /// Waits for the control plane to time out a run whose deadline is about to pass. The warden kills a tool shortly
    /// before that deadline, and an earlier cleanup report would make the run count as lost, or start it again.
    async fn await_timeout(&mut self, offered: Instant) {
        let left = Duration::from_millis(self.offer.run_remaining_ms).saturating_sub(offered.elapsed());
        let margin = Duration::from_millis(timing::margin(self.offer.ttl_ms));
        if self.offer.run_remaining_ms != 0 && left <= margin + DEADLINE_SLACK {
            let ended = self.signals.stop.wait_for(Option::is_some);
            let _ = tokio::time::timeout(left + DEADLINE_SLACK, ended).await;
        }
    }

    fn say(&self, state: &'static str, message: &str) {
        let (lease_id, message) = (self.offer.lease_id.clone(), message.to_owned());
        let _ = self.shared.said.send(TaskEvent::State {
            lease_id,
            state,
            message,
        });
    }

    /// Accepts the lease and waits for the first renewal. Returns the cause if this worker refuses the lease.
    async fn accept(&mut self) -> Result<Option<Failure>, Lost> {
        if let Err(why) = self.fits() {
            return Ok(Some(why));
        }
        // Write the record before creating any of the lease's resources.
        let (store, record) = (self.shared.store.clone(), self.record.clone());
        if let Err(error) = blocking(move || store.put(&record).map_err(|error| error.to_string())).await {
            return Ok(Some(Failure::refused("disk", error)));
        }
        let (lease_id, fence, request_id) = (self.offer.lease_id.clone(), self.offer.fence, new_ulid());
        let body = Body::Accept(wire::LeaseAccept {
            request_id: request_id.clone(),
            lease_id,
            fence,
        });
        match self.call(request_id, body).await {
            Some(Reply::Answer(answer)) if answer.accepted => {}
            Some(Reply::Answer(answer)) => {
                tracing::info!(
                    lease = self.offer.lease_id,
                    code = answer.code,
                    "the control plane rejected the lease's acceptance"
                );
                return Err(Lost);
            }
            _ => return Err(Lost),
        }
        self.renewed().await?;
        Ok(None)
    }

    /// Waits for a valid renewal, and requests one if there is none.
    async fn renewed(&mut self) -> Result<(), Lost> {
        if self.signals.term.borrow().counts() {
            return Ok(());
        }
        let _ = self
            .shared
            .said
            .send(TaskEvent::Renew(self.offer.lease_id.clone()));
        tokio::select! {
            biased;
            _ = self.signals.stop.wait_for(Option::is_some) => Err(Lost),
            renewed = self.signals.term.wait_for(Term::counts) => renewed.map(drop).map_err(|_| Lost),
        }
    }

    /// Checks the offer's tool, scope and limits against this worker's configuration.
    fn fits(&self) -> Result<Bounds, Failure> {
        let config = &self.shared.config;
        let Some(tool) = config.tool(&self.offer.tool) else {
            let message = format!("this worker has no tool {}", self.offer.tool);
            return Err(Failure::refused("unknown_tool", message));
        };
        let isolated = self.shared.claims.check(tool, self.offer.min_isolation);
        isolated.map_err(|why| Failure::refused("sandbox_unavailable", why))?;
        let scope = self.offer.scope.clone().unwrap_or_default();
        if !scope.root.is_empty() && !config.workspaces.contains_key(&scope.root) {
            let message = format!("this worker has no workspace {}", scope.root);
            return Err(Failure::refused("unknown_workspace", message));
        }
        for path in scope.allowed.iter().chain(&scope.read_only) {
            directory::relative(path).map_err(|why| Failure::refused("scope", why))?;
        }
        let asked = self.offer.limits.unwrap_or_default();
        if tool.builtin == Some(Builtin::Fetch) && !asked.network {
            let message = format!("{} needs the network: add --limit network=true", tool.name);
            return Err(Failure::refused("limits", message));
        }
        config
            .bounds(tool, &asked)
            .map_err(|why| Failure::refused("limits", why))
    }

    async fn perform(&mut self) -> Result<wire::LeaseFinish, Lost> {
        let result = self.attempt().await;
        if matches!(&result, Err(failure) if failure.code == "lost") {
            return Err(Lost);
        }
        Ok(match result {
            Ok(finish) => finish,
            Err(failure) => {
                if failure.code == "digest_drift" {
                    let _ = self.shared.said.send(TaskEvent::Drifted(failure.message.clone()));
                }
                self.finish(Err(failure))
            }
        })
    }

    async fn attempt(&mut self) -> Result<wire::LeaseFinish, Failure> {
        let bounds = self.fits()?;
        let (base, lease_id) = (self.shared.base.clone(), self.offer.lease_id.clone());
        let made =
            blocking(move || Resources::make(&base, &lease_id, &bounds).map_err(|error| error.to_string()));
        let resources = made.await.map_err(|why| Failure::refused("disk", why))?;
        self.record.groups.clone_from(&resources.groups);
        let (store, record) = (self.shared.store.clone(), self.record.clone());
        let put = blocking(move || store.put(&record).map_err(|error| error.to_string()));
        put.await.map_err(|why| Failure::refused("disk", why))?;
        self.fetch(&resources, &bounds).await?;
        let mut spec = self.spec(&resources, bounds).await?;
        let outlet = crate::egress::listener::EgressListener::open(self, &resources.dir, &mut spec).await;
        self.ended_already()?;
        let _listener = outlet.map_err(|error| Failure::refused("egress_unavailable", error.to_string()))?;
        let sockets =
            (self.port.take()).map(|requests| port::Sockets::open(requests, &resources.dir, &mut spec));
        let sockets = sockets.transpose();
        let sockets = sockets.map_err(|error| Failure::refused("port_unavailable", error.to_string()))?;
        // Check the renewal again, because fetching the inputs may have taken a long time.
        let renewed = self.renewed().await;
        self.ended_already()?;
        renewed.map_err(|Lost| stopped("lost", ""))?;
        spec.term = *self.signals.term.borrow();
        let ended = self.execute(&spec).await?;
        drop(sockets);
        self.judge(&resources, &spec.bounds, ended).await
    }

    fn ended_already(&self) -> Result<(), Failure> {
        match self.signals.stop.borrow().as_deref() {
            Some(why) => Err(stopped(why, "it was stopped before the program was started")),
            None => Ok(()),
        }
    }

    /// Copies the tool's files into the lease's directory and builds the warden's spec.
    async fn spec(&mut self, resources: &Resources, bounds: Bounds) -> Result<Spec, Failure> {
        let (shared, name, into) = (
            Arc::clone(&self.shared),
            self.offer.tool.clone(),
            resources.tool(),
        );
        let placed = blocking(move || shared.install(&name, &into)).await;
        let argv: Vec<Arg> = placed.map_err(|why| Failure::refused("digest_drift", why))?;
        let config = &self.shared.config;
        let tool = config
            .tool(&self.offer.tool)
            .ok_or_else(|| Failure::refused("unknown_tool", ""))?;
        let base = config.spec(tool, &self.offer.lease_id, argv, bounds, self.offer.slot);
        let (there, params, uid) = (resources.clone(), self.offer.params.to_vec(), base.uid);
        let filled = blocking(move || there.fill(&params, uid).map_err(|error| error.to_string()));
        filled.await.map_err(|why| Failure::refused("disk", why))?;
        let scope = self.offer.scope.clone().unwrap_or_default();
        let (allowed, read_only) = paths(&scope)?;
        let mut spec = Spec {
            env: self.environment(tool.environment()),
            workspace: config.workspaces.get(&scope.root).cloned(),
            allowed,
            read_only,
            ..base
        };
        if self.offer.min_isolation != 0 {
            crate::isolation::require_process(&mut spec);
        }
        resources.describe(&mut spec);
        Ok(spec)
    }

    fn environment(&self, mut env: Vec<(String, String)>) -> Vec<(String, String)> {
        let offer = &self.offer;
        for (name, value) in [
            ("PALYRA_RUN_ID", offer.run_id.clone()),
            ("PALYRA_LEASE_ID", offer.lease_id.clone()),
            ("PALYRA_FENCE", offer.fence.to_string()),
            ("PALYRA_ATTEMPT", offer.attempt.to_string()),
            ("PALYRA_TOOL", offer.tool.clone()),
            ("PALYRA_DEVICE_ID", self.shared.device_id.clone()),
        ] {
            env.push((name.to_owned(), value));
        }
        env
    }

    async fn execute(&mut self, spec: &Spec) -> Result<Execution, Failure> {
        let tool = self.shared.config.tool(&self.offer.tool);
        let (timeout, grace) = tool.map_or((Duration::ZERO, Duration::ZERO), |tool| {
            (tool.timeout(), tool.grace())
        });
        let mut control = Control {
            term: self.signals.term.clone(),
            renew: Arc::new(Notify::new()),
            stop: self.signals.stop.clone(),
            timeout,
            grace,
            max_result: RUN_RESULT,
        };
        let renew = Arc::clone(&control.renew);
        let running = self.shared.runner.run(spec, &mut control, &self.output);
        let asking = async {
            loop {
                renew.notified().await;
                let lease = &self.offer.lease_id;
                tracing::warn!(
                    lease,
                    "the wall clock was set forward: the run waits until its lease is renewed"
                );
                let _ = self.shared.said.send(TaskEvent::Renew(lease.clone()));
            }
        };
        let ran = tokio::select! { ran = running => ran, never = asking => never };
        ran.map_err(|error| Failure::refused("warden", format!("no warden could be started: {error}")))
    }

    /// Sends a request to the control plane. Returns `None` if the worker has lost the lease.
    async fn call(&mut self, request_id: String, body: Body) -> Option<Reply> {
        call(&self.shared, &self.offer.lease_id, request_id, body).await
    }
}

async fn call(shared: &Shared, lease_id: &str, request_id: String, body: Body) -> Option<Reply> {
    let (answer, answered) = oneshot::channel();
    let lease_id = lease_id.to_owned();
    shared
        .said
        .send(TaskEvent::Call {
            lease_id,
            request_id,
            body: Box::new(body),
            answer,
        })
        .ok()?;
    answered.await.ok()
}

/// Runs blocking file work on Tokio's blocking pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
}
