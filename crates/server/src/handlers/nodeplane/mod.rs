//! [`NodePlane`] implements the calls that nodes make, independently of the transport (gRPC or QUIC).
//!
//! Each call identifies the caller by the connection's certificate before it looks at the request, and leaves decisions
//! to `palyra-control`. It returns a message or a [`palyra_control::Error`], which each transport encodes in one place.
//!
//! To add a unary call, declare it in `proto/node.proto`, add a method `call(self, from, request)` here, and add one
//! line each to `grpc/node.rs` and `quic/calls.rs`. A streaming call returns [`Answers`], like
//! [`NodePlane::stream_events`]. A new session message needs one match arm in `session::take` or
//! [`NodePlane::server_message`], and then works on both transports.

mod session;
mod worker;

use std::pin::Pin;

use futures::Stream;
use palyra_control::{
    AttachRequest, Caller, Completion, Control, Error, Event, Outbound, RegisterAnswer, Registration,
    Renewal, ResultAnswer, Transport, events_wire,
};
use palyra_pki::{PeerIdentity, Role};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::server_message::Body;
use palyra_proto::quic::v1 as quic;
use palyra_state::nodes::{Capability, Effect};

use crate::base::convert;

pub(crate) use session::Broken;

/// The response stream of a streaming call. An error is always the last item.
pub(crate) type Answers<A> = Pin<Box<dyn Stream<Item = Result<A, Error>> + Send>>;

/// The caller's identity and connection.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// The identity in the connection's client certificate.
    pub(crate) peer: PeerIdentity,
    /// The connection's id in the control plane's connection registry. Long-lived calls require it, because revocation
    /// uses the registry to close connections.
    pub(crate) connection: Option<u64>,
    /// The transport to record for a session on this connection.
    pub(crate) transport: Transport,
}

/// The transport-independent handlers for node calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NodePlane {
    control: Control,
}

impl NodePlane {
    /// Creates the handlers for a control plane.
    pub(crate) fn new(control: Control) -> NodePlane {
        NodePlane { control }
    }

    fn admit(&self, from: &Origin, device_id: &str) -> Result<Caller, Error> {
        self.control.admit_node_as(&from.peer, device_id)
    }

    /// Handles `node.health`: reports whether this replica serves nodes, without contacting a quorum.
    #[expect(clippy::unused_async, reason = "the transports expect every call to be async")]
    pub(crate) async fn health(
        self,
        from: Origin,
        _: quic::HealthRequest,
    ) -> Result<quic::HealthResponse, Error> {
        let admitted = match from.peer.id.role() {
            Role::Operator => self.control.admit_operator_local(&from.peer),
            _ => self.control.admit_node(&from.peer),
        };
        let serving = match admitted {
            Ok(_) => !self.control.is_draining(),
            Err(Error::Stale { .. } | Error::NotServing { .. }) => false,
            Err(error) => return Err(error),
        };
        Ok(quic::HealthResponse {
            replica_id: self.control.replica_id(),
            version: palyra_quic::VERSION,
            max_frame_bytes: u32::try_from(palyra_quic::DEFAULT_MAX_FRAME_BYTES).unwrap_or(u32::MAX),
            serving,
        })
    }

    /// Handles `Register`: records the node's platform, labels and capabilities.
    pub(crate) async fn register(
        self,
        from: Origin,
        request: wire::RegisterRequest,
    ) -> Result<wire::RegisterResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        let registered = self.control.register(&caller, registration(request)?).await?;
        Ok(wire::RegisterResponse {
            generation: registered.generation,
            endpoints: convert::node_endpoints(registered.endpoints),
            write: Some(registered.write),
            stores_files: registered.stores_files,
        })
    }

    /// Handles `Poll`: attaches a session, or waits for its next messages.
    pub(crate) async fn poll(
        self,
        from: Origin,
        request: wire::PollRequest,
    ) -> Result<wire::PollResponse, Error> {
        let attach = request.attach.map(|attach| AttachRequest {
            device_id: request.device_id.clone(),
            held: attach.held,
            held_attempts: attach.held_attempts,
            transport: Transport::Poll,
            fallback: attach.fallback,
            // A polled session may use many connections, so it is not tied to any of them.
            connection: 0,
        });
        let (epoch, wait_ms) = (request.epoch, request.wait_ms.into());
        if request.leave {
            self.control.leave(&from.peer, &request.device_id, epoch)?;
            return Ok(wire::PollResponse {
                epoch,
                ..wire::PollResponse::default()
            });
        }
        let digests = attach.as_ref().map(|_| {
            let id = &request.device_id;
            (self.control.facts_digest(id), self.control.schemas_digest(id))
        });
        let (facts_digest, schemas_digest) = digests.unwrap_or_default();
        let answer = self
            .control
            .poll(&from.peer, &request.device_id, epoch, attach, wait_ms)
            .await?;
        // If the node's trust bundle is outdated, the new one is delivered by the next poll.
        let holds = request.trust_generation;
        self.control.node_trusts(&from.peer, &request.device_id, holds)?;
        let messages = answer.messages.into_iter();
        Ok(wire::PollResponse {
            epoch: answer.epoch,
            facts_digest,
            schemas_digest,
            messages: messages.map(|message| self.server_message(message)).collect(),
        })
    }

    /// Handles `Report`: accepts a job's result outside a session stream.
    pub(crate) async fn report(
        self,
        from: Origin,
        request: wire::ReportRequest,
    ) -> Result<wire::ReportResponse, Error> {
        let completion = completion(request.result.unwrap_or_default());
        let answer = self
            .control
            .report(&from.peer, &request.device_id, completion)
            .await?;
        Ok(wire::ReportResponse {
            answer: Some(result_answer(answer)),
        })
    }

    /// Handles `ReportFacts`: stores the node's facts if they have changed.
    pub(crate) async fn report_facts(
        self,
        from: Origin,
        request: wire::ReportFactsRequest,
    ) -> Result<wire::ReportFactsResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        let has_checks = self.control.stores_checks();
        let has_added_facts = self.control.stores_inventory();
        let mut facts = request.facts;
        facts.extend(request.checks.into_iter().filter(|_| has_checks));
        facts.extend(request.added_facts.into_iter().filter(|_| has_added_facts));
        self.control
            .report_facts_with(&caller, facts, request.excerpts)
            .await?;
        Ok(wire::ReportFactsResponse {
            has_checks,
            has_added_facts,
            lacks_inventory: self.control.lacks_inventory(&caller),
        })
    }

    /// Handles `ReportInventory`: stores the node's list of packages if the cluster lacks it.
    pub(crate) async fn report_inventory(
        self,
        from: Origin,
        request: wire::ReportInventoryRequest,
    ) -> Result<wire::ReportInventoryResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        self.control.report_inventory(&caller, request.list).await?;
        Ok(wire::ReportInventoryResponse {})
    }

    /// Handles `GetSaveOrder`: says when to save a bundle's data, and which copy to restore.
    pub(crate) async fn get_save_order(
        self,
        from: Origin,
        request: wire::GetSaveOrderRequest,
    ) -> Result<wire::GetSaveOrderResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        self.control.get_save_order(&caller, request).await
    }

    /// Handles `ReportSchemas`: stores the node's input schemas if they have changed.
    pub(crate) async fn report_schemas(
        self,
        from: Origin,
        request: wire::ReportSchemasRequest,
    ) -> Result<wire::ReportSchemasResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        let omitted = self.control.report_schemas(&caller, request.schemas).await?;
        Ok(wire::ReportSchemasResponse { omitted })
    }

    /// Handles `Renew`: issues a certificate for the node's new key.
    pub(crate) async fn renew(
        self,
        from: Origin,
        request: wire::RenewRequest,
    ) -> Result<wire::RenewResponse, Error> {
        let caller = self.admit(&from, &request.device_id)?;
        let renewal = Renewal {
            request_id: request.request_id,
            csr: request.csr,
            counter: request.counter,
            connection: from.connection.unwrap_or_default(),
        };
        let renewed = self.control.renew(&caller, renewal).await?;
        Ok(wire::RenewResponse {
            chain: convert::chain(renewed.chain),
            write: Some(renewed.write),
            counter: renewed.counter,
            times: Some(convert::certificate_times(renewed.times)),
        })
    }

    /// Handles `StreamEvents`: streams events about the calling node, and the replica addresses when they may have
    /// changed.
    pub(crate) async fn stream_events(
        self,
        from: Origin,
        request: wire::NodeEventsRequest,
    ) -> Result<Answers<wire::NodeEventsResponse>, Error> {
        let ask = events_wire::request(request.events.unwrap_or_default(), from.connection);
        let feed = self
            .control
            .node_events(&from.peer, &request.device_id, ask)
            .await?;
        let control = self.control;
        Ok(events_wire::stream(feed, move |event| {
            let news = match &event {
                Event::CaughtUp { .. } => true,
                Event::Rows { rows, .. } => rows.iter().any(|row| row.action.starts_with("cluster.")),
                Event::Heartbeat { .. } | Event::Gap { .. } => false,
            };
            let endpoints = if news { control.endpoints() } else { Vec::new() };
            wire::NodeEventsResponse {
                event: Some(events_wire::event(event, control.present_id().to_string())),
                endpoints: convert::node_endpoints(endpoints),
            }
        }))
    }

    /// Converts a message for a node to its protobuf form.
    fn server_message(&self, message: Outbound) -> wire::ServerMessage {
        let body = match message {
            Outbound::Assignment(assignment) => Body::Assignment(wire::Assignment {
                dispatch_id: assignment.dispatch_id.to_string(),
                epoch: assignment.epoch,
                capability: assignment.capability,
                payload: assignment.payload,
                effect: assignment.effect.to_owned(),
                deadline_at_ms: assignment.deadline_at_ms,
                remaining_ms: assignment.remaining_ms,
                attempt: assignment.attempt,
                files: assignment.files.map(|files| *files),
                configuration: assignment.configuration,
                takes_service_output: assignment.takes_service_output,
            }),
            Outbound::Heartbeat { sequence } => Body::Heartbeat(wire::HeartbeatAnswer {
                sequence,
                endpoints: Vec::new(),
            }),
            Outbound::Result(answer) => Body::Result(result_answer(answer)),
            Outbound::Registered(answer) => Body::Register(register_answer(*answer)),
            Outbound::Cancel {
                dispatch_id,
                reason,
                confirm,
            } => {
                let (epoch, attempt) = confirm.unwrap_or_default();
                Body::Cancel(wire::CancelDispatch {
                    dispatch_id: dispatch_id.to_string(),
                    reason,
                    epoch,
                    attempt,
                })
            }
            Outbound::Trust(update) => Body::TrustUpdate(wire::TrustUpdate {
                generation: update.generation,
                roots: convert::chain(update.roots),
            }),
            Outbound::Rotate {
                index,
                reason,
                deadline_at_ms,
            } => Body::Rotate(wire::RotateCertificate {
                index,
                reason,
                deadline_at_ms,
            }),
            Outbound::Forget(sources) => Body::Forget(wire::ForgetSecrets { sources }),
            Outbound::Dial(dial) => Body::Dial(*dial),
            Outbound::Worker(message) => Body::Worker(worker::order(*message)),
            Outbound::Move(replica_id) => Body::MoveOffer(wire::MoveOffer { replica_id }),
            Outbound::Goodbye { end, pace, to } => Body::Goodbye(wire::Goodbye {
                replica_id: to,
                retry_after_ms: convert::millis(pace.after),
                spread_ms: convert::millis(pace.spread),
                code: end.as_str().to_owned(),
                message: end.message().to_owned(),
                endpoints: convert::node_endpoints(self.control.endpoints()),
            }),
        };
        wire::ServerMessage { body: Some(body) }
    }
}

/// Converts a `RegisterRequest` to `control`'s type.
fn registration(mut request: wire::RegisterRequest) -> Result<Registration, Error> {
    let described = request
        .capabilities
        .iter_mut()
        .filter(|it| !it.input_schema.is_empty());
    let schemas = described
        .map(|it| (it.name.clone(), std::mem::take(&mut it.input_schema)))
        .collect();
    let capabilities: Result<Vec<Capability>, Error> =
        request.capabilities.into_iter().map(capability).collect();
    Ok(Registration {
        request_id: request.request_id,
        platform: request.platform,
        agent_version: request.agent_version,
        capabilities: capabilities?,
        labels: request.labels.into_iter().collect(),
        lost_after_ms: request.lost_after_ms,
        max_concurrency: request.max_concurrency,
        queue_limit: request.queue_limit,
        schemas,
    })
}

fn register_answer(answer: RegisterAnswer) -> wire::RegisterAnswer {
    let request_id = answer.request_id;
    match answer.outcome {
        Ok((generation, write)) => wire::RegisterAnswer {
            request_id,
            generation,
            write: Some(write),
            ..Default::default()
        },
        Err(failed) => wire::RegisterAnswer {
            request_id,
            error_code: failed.code,
            error_message: failed.message,
            retry: failed.retry,
            ..Default::default()
        },
    }
}

fn capability(capability: wire::Capability) -> Result<Capability, Error> {
    let effect = Effect::parse(&capability.effect).ok_or_else(|| {
        let shown: String = capability.effect.chars().take(32).collect();
        Error::invalid(
            "capabilities.effect",
            format!("{shown:?} is not a valid effect"),
            "send idempotent or once",
        )
    })?;
    Ok(Capability {
        name: capability.name,
        effect: effect as i32,
        timeout_ms: capability.timeout_ms,
        max_concurrency: capability.max_concurrency,
        local_mediation: capability.local_mediation,
        description: capability.description,
        queue_limit: capability.queue_limit,
        max_attempts: capability.max_attempts,
        backoff_ms: capability.backoff_ms,
        retry_on: capability.retry_on,
        files: capability.files.and_then(palyra_control::files::declared_of),
    })
}

/// Converts a node's job result to `control`'s type.
fn completion(result: wire::Result) -> Completion {
    Completion {
        request_id: result.request_id,
        dispatch_id: result.dispatch_id,
        epoch: result.epoch,
        outcome: result.outcome,
        payload: result.payload,
        error_code: result.error_code,
        error_message: result.error_message,
        log_tail: result.log_tail,
        attempt: result.attempt,
        files: result.files.map(Box::new),
    }
}

fn result_answer(answer: ResultAnswer) -> wire::ResultAnswer {
    wire::ResultAnswer {
        dispatch_id: answer.dispatch_id.to_string(),
        accepted: answer.accepted,
        error_code: answer.error_code,
        error_message: answer.error_message,
        retry: answer.retry,
        late: answer.late,
        may_rest: answer.may_rest,
    }
}
