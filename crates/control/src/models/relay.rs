//! One model call: reserve, ask the providers in turn, count what passes, settle.
//!
//! Invariants: no chunk of a provider's stream reaches the client before its tokens are reserved; another provider is
//! asked only while the client has nothing; the answer's end follows its settlement.

use std::time::Duration;

use bytes::Bytes;
use palyra_openai::{Answer, ApiError, EVENT_STREAM, JSON, tokens_of_chunk};
use palyra_platform as platform;
use palyra_proto::model::v1::CallModelResponse;
use palyra_state::models::{self, Extend, Provider, Reserve, Settle};
use palyra_state::{Actor, Command, Digest, Id, Reply, limits};
use tokio::sync::watch;

use super::providers::STEP;
use super::upstream::Fault;
use super::{Order, is_only_held};
use crate::base::error::Error;
use crate::components::model_calls::{Progress, Share};
use crate::control::Control;

/// How long an answer pauses for tokens that other calls hold, and the pause between two tries.
const CONTENTION: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(500));
/// How long a call outlives its last reader, so that a client's retry can join it.
const GRACE: Duration = Duration::from_secs(3);
/// How long an entry is proposed again, which outlasts an election; and the pause in between.
const PERSISTENCE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(200));
/// The longest call.
const CALL_MAX: Duration = Duration::from_secs(3_600);
/// Bytes of a piece, well within a message of gRPC.
const PIECE_MAX: usize = 1 << 20;
const NO_PROVIDER: &str = "E1810";

struct Relay<'a> {
    control: &'a Control,
    order: &'a Order,
    progress: &'a watch::Sender<Progress>,
    reserved: u32,
    step: u32,
    memory: Share<'a>,
    /// Bytes that the client has got.
    sent: usize,
    /// The settlement, should the call end now.
    account: Settle,
}

pub(super) async fn run(control: Control, key: Digest, order: Order, progress: watch::Sender<Progress>) {
    let account = Settle {
        call_id: control.fresh_id(),
        outcome: "failed".to_owned(),
        ..Settle::default()
    };
    let mut relay = Relay {
        control: &control,
        order: &order,
        progress: &progress,
        reserved: 0,
        step: offering(&control, &order)
            .iter()
            .map(|(provider, _)| provider.step)
            .max()
            .unwrap_or(STEP),
        memory: control.model_calls().share(),
        sent: 0,
        account,
    };
    let outcome = relay.accounted().await;
    control
        .model_calls()
        .finish(key, outcome.as_ref().ok().map(|rest| relay.sent + rest.len()));
    let mut end = Ok(());
    match outcome {
        Ok(rest) => relay.send(rest),
        Err(Fault::Cluster(error)) if error.is_retryable() => end = Err(error),
        Err(Fault::Cluster(error)) => relay.refuse(control.api_error(&error)),
        Err(Fault::Request(error)) => relay.refuse(error),
        Err(Fault::Provider(causes)) => relay.refuse(unanswered(502, &causes, 1)),
        Err(Fault::Throttled(causes, seconds)) => relay.refuse(unanswered(429, &causes, seconds)),
    }
    progress.send_modify(|progress| progress.end = Some(end));
}

fn unanswered(status: u16, causes: &str, retry_after: u64) -> ApiError {
    let message =
        format!("{NO_PROVIDER}: the model gave no whole answer: {causes}; see `palyra provider ls`");
    ApiError {
        retry_after: Some(retry_after),
        ..ApiError::new(status, NO_PROVIDER, message)
    }
}

/// The providers of the call's model, each with its own name for it.
fn offering(control: &Control, order: &Order) -> Vec<(Provider, String)> {
    let with_name = |provider: Provider| {
        let name = provider
            .models
            .iter()
            .find(|offer| offer.name == order.request.model)?
            .upstream
            .clone();
        Some((provider, name))
    };
    control
        .replica()
        .look(models::providers)
        .into_iter()
        .filter_map(with_name)
        .collect()
}

/// Goes on proposing a settlement through an outage, after which the call would be charged as reserved.
async fn settle_later(control: Control, account: Settle) {
    while !control.is_stopping()
        && persist(&control, control.as_replica(), account.clone().into())
            .await
            .is_err_and(|error| error.is_retryable())
    {}
}

/// Proposes a command whose repetition changes nothing, and returns the tokens that the call holds.
async fn persist(control: &Control, actor: Actor, command: Command) -> Result<u32, Error> {
    let began = platform::now();
    loop {
        match control
            .propose(control.fresh_id(), actor.clone(), command.clone())
            .await
        {
            Err(error) if error.is_retryable() && began.elapsed() < PERSISTENCE.0 => {
                platform::sleep(PERSISTENCE.1).await
            }
            outcome => {
                let written = outcome?;
                control.applied(written.receipt).await?;
                return Ok(if let Reply::Counted(held) = written.reply {
                    held.count
                } else {
                    0
                });
            }
        }
    }
}

async fn extend(control: &Control, call_id: Id, wanted: u32) -> Result<u32, Error> {
    persist(
        control,
        control.as_replica(),
        Extend {
            call_id,
            wanted,
            civil_at: control.civil_estimate(),
        }
        .into(),
    )
    .await
}

/// Keeps the reservation of a slow call from expiring.
async fn renew(control: &Control, call_id: Id) -> Error {
    loop {
        platform::sleep(Duration::from_millis(limits::RESERVATION_TTL / 3)).await;
        match extend(control, call_id, 0).await {
            Ok(0) => return Error::Unavailable { leader_hint: None },
            Ok(_) => {}
            Err(error) => return error,
        }
    }
}

async fn abandoned(progress: &watch::Sender<Progress>) {
    loop {
        progress.closed().await;
        platform::sleep(GRACE).await;
        if progress.is_closed() {
            return;
        }
    }
}

impl Relay<'_> {
    /// The rest of the response.
    async fn accounted(&mut self) -> Result<String, Fault> {
        let (control, progress, call_id) = (self.control, self.progress, self.account.call_id);
        let Order {
            request,
            actor,
            project,
            task_id,
        } = self.order;
        if !self.memory.grow_to(request.footprint) {
            return Err(Error::Busy {
                what: "bytes in model calls",
            }
            .into());
        }
        let with_answer = |most| {
            request
                .prompt_tokens
                .saturating_add(request.answer_tokens.min(most))
        };
        let reserve = Reserve {
            call_id,
            model: request.model.clone(),
            project: project.clone(),
            task_id: *task_id,
            least: with_answer(1),
            wanted: with_answer(self.step),
            civil_at: control.civil_time().await?,
        };
        let mut cut_off = control.model_calls().cut_off.subscribe();
        let outcome = match persist(control, actor.clone(), reserve.into()).await {
            Err(refusal) if !refusal.is_retryable() => return Err(refusal.into()),
            // The reservation may be in the log.
            Err(error) => Err(error.into()),
            Ok(reserved) => {
                self.reserved = reserved;
                tokio::select! {
                    biased;
                    () = abandoned(progress) => {
                        "abandoned".clone_into(&mut self.account.outcome);
                        Err(Fault::Provider("its client had left".to_owned()))
                    }
                    _ = cut_off.wait_for(|is_cut| *is_cut) => Err(Error::Unavailable { leader_hint: None }.into()),
                    error = renew(control, call_id) => Err(error.into()),
                    () = platform::sleep(CALL_MAX) => Err(Fault::Provider("it took more than an hour".to_owned())),
                    outcome = Box::pin(self.ask_in_turn()) => outcome,
                }
            }
        };
        self.account.civil_at = control.civil_estimate();
        if let Err(error) = persist(control, control.as_replica(), self.account.clone().into()).await {
            tracing::warn!(%call_id, %error, "a model call is not settled yet");
            platform::spawn(settle_later(control.clone(), self.account.clone())).detach();
        }
        outcome
    }

    async fn ask_in_turn(&mut self) -> Result<String, Fault> {
        let (mut causes, mut pauses) = (Vec::new(), Vec::new());
        for (provider, model) in offering(self.control, self.order) {
            let cause = match self.ask(&provider, &model).await {
                Err(Fault::Provider(cause)) => cause,
                Err(Fault::Throttled(cause, seconds)) => {
                    pauses.push(seconds);
                    cause
                }
                outcome => return outcome,
            };
            tracing::warn!(provider = provider.name, cause, "a provider has failed");
            causes.push(format!("{}: {cause}", provider.name));
            if self.sent > 0 {
                break;
            }
        }
        Err(match pauses.into_iter().min() {
            Some(seconds) => Fault::Throttled(causes.join("; "), seconds.min(CALL_MAX.as_secs())),
            None => Fault::Provider(causes.join("; ")),
        })
    }

    async fn ask(&mut self, provider: &Provider, model: &str) -> Result<String, Fault> {
        // An earlier provider may have broken off after some tokens.
        let (request, earlier) = (&self.order.request, self.account.tokens);
        let mut answer = Answer::new(
            request,
            &self.account.call_id.to_string(),
            self.control.civil_estimate() / 1_000,
        );
        let with_prompt = earlier.saturating_add(request.prompt_tokens);
        if let Some(cause) = self.shortage(with_prompt).await? {
            return Err(Fault::Provider(cause));
        }
        self.account.provider.clone_from(&provider.name);
        (self.account.tokens, self.account.is_estimate) = (with_prompt, true);
        let opened = self
            .control
            .open_upstream(provider, request.for_provider(model))
            .await;
        let mut source = opened.inspect_err(|_| self.account.tokens = earlier)?;
        loop {
            let chunk = match source.next().await {
                Ok(Some(chunk)) => chunk,
                _ if answer.is_whole(source.is_done()) => break,
                ended => {
                    return Err(Fault::Provider(
                        ended.err().unwrap_or_else(|| "it broke off".to_owned()),
                    ));
                }
            };
            let cut = if answer.overruns_with(&chunk) {
                Some("it has reached the request's limit".to_owned())
            } else if !self
                .memory
                .grow_to(request.footprint + 2 * (source.received() + self.sent))
            {
                return Err(Fault::Provider(
                    "this replica has no room for its answer".to_owned(),
                ));
            } else {
                match tokens_of_chunk(&chunk) {
                    0 => None,
                    more => self.shortage(self.account.tokens.saturating_add(more)).await?,
                }
            };
            if cut.is_some() {
                "cut".clone_into(&mut self.account.outcome);
                return Ok(answer.end(cut.as_deref()));
            }
            self.send(answer.push(chunk));
            self.account.tokens = earlier.saturating_add(answer.estimated_tokens());
        }
        let rest = answer.end(None);
        if let Some(reported) = answer.reported_tokens() {
            (self.account.tokens, self.account.is_estimate) = (earlier.saturating_add(reported), earlier > 0);
        }
        "answered".clone_into(&mut self.account.outcome);
        Ok(rest)
    }

    /// Why the reservation cannot hold so many tokens, even with a further step.
    async fn shortage(&mut self, tokens: u32) -> Result<Option<String>, Error> {
        let (control, call_id, began) = (self.control, self.account.call_id, platform::now());
        while tokens > self.reserved {
            self.reserved = extend(control, call_id, tokens.saturating_add(self.step - 1)).await?;
            let may_wait = began.elapsed() < CONTENTION.0;
            match control
                .replica()
                .look(|state| models::shortage(state, call_id, tokens, control.civil_estimate()))
            {
                _ if tokens <= self.reserved => {}
                Some(refusal) if !(may_wait && is_only_held(&refusal)) => {
                    return Ok(Some(refusal.to_string()));
                }
                None if !may_wait => return Ok(Some("its reservation has ended".to_owned())),
                _ => platform::sleep(CONTENTION.1).await,
            }
        }
        Ok(None)
    }

    fn send(&mut self, text: String) {
        let mut rest = Bytes::from(text);
        while !rest.is_empty() {
            let mut piece = CallModelResponse {
                body: rest.split_to(rest.len().min(PIECE_MAX)),
                ..Default::default()
            };
            if self.sent == 0 {
                let kind = if self.order.request.streams {
                    EVENT_STREAM
                } else {
                    JSON
                };
                let headers = [
                    ("content-type", kind),
                    ("palyra-provider", &self.account.provider),
                ];
                piece.headers = headers
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into();
                piece.status = 200;
            }
            self.publish(piece);
        }
    }

    fn refuse(&mut self, error: ApiError) {
        if self.sent == 0 {
            self.publish(error.into());
        } else {
            self.send(error.to_event());
        }
    }

    fn publish(&mut self, mut piece: CallModelResponse) {
        if self.sent == 0 {
            piece
                .headers
                .insert("x-request-id".to_owned(), self.account.call_id.to_string());
            piece.headers.insert(
                "palyra-served-by".to_owned(),
                self.control.replica_id().to_string(),
            );
        }
        self.sent += piece.body.len();
        self.progress.send_modify(|progress| progress.pieces.push(piece));
    }
}
