//! Relays one model call: reserves tokens, tries the providers in order, counts the usage, and commits it.
//!
//! No chunk reaches the client before its tokens are reserved. The relay fails over to another provider only while the
//! client has received nothing but keep-alive comments. The response ends only after the usage is committed.

use std::time::Duration;

use palyra_openai::{Answer, ApiError, Dialect, ErrorKind, ProviderError, tokens_of_chunk};
use palyra_platform as platform;
use palyra_state::models::{self, Extend, Provider, Reserve, Settle};
use palyra_state::{Actor, Command, Digest, Id, Reply, limits};
use serde_json::Value;
use tokio::sync::watch;

use super::output::Output;
use super::providers::STEP;
use super::upstream::{Fault, transient};
use super::{CallSpec, is_only_held, settings};
use crate::base::error::Error;
use crate::components::pools::Permit;
use crate::control::Control;
use crate::extras::models::in_flight::Progress;

/// When other calls have reserved the budget: (how long to wait for tokens, the delay between retries).
const CONTENTION: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(500));
/// How long a call outlives its last reader, so that a client's retry can join it.
const GRACE: Duration = Duration::from_secs(3);
/// For proposals: (how long to keep retrying, the delay between retries). The retries outlast a leader election.
const PERSISTENCE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(200));
/// The maximum duration of a call.
const CALL_MAX: Duration = Duration::from_secs(3_600);
/// The tokens to reserve for a non-streaming response with no token limit: enough for a long answer from most models.
const WHOLE_ANSWER: u32 = 4_096;
/// The maximum number of retries with one provider, each of which drops a request field that the provider rejected.
const ADAPTATIONS_MAX: usize = 4;
const NO_PROVIDER: &str = "E1810";

struct Relay<'a> {
    control: &'a Control,
    order: &'a CallSpec,
    output: Output<'a>,
    reserved: u32,
    step: u32,
    memory: Permit,
    /// Bytes of the response sent to the client, without keep-alive comments.
    sent: usize,
    /// The token usage and outcome to commit if the call ended now.
    account: Settle,
}

pub(super) async fn run(control: Control, key: Digest, order: CallSpec, progress: watch::Sender<Progress>) {
    let account = Settle {
        call_id: control.fresh_id(),
        outcome: "failed".to_owned(),
        ..Settle::default()
    };
    let mut relay = Relay {
        control: &control,
        order: &order,
        output: Output {
            progress: &progress,
            request: &order.request,
            call_id: account.call_id,
            replica_id: control.replica_id(),
        },
        reserved: 0,
        step: offering(&control, &order)
            .iter()
            .map(|(provider, _)| provider.step)
            .max()
            .unwrap_or(STEP),
        memory: control
            .pools()
            .model_bytes
            .permit(control.holder_of_actor(&order.actor)),
        sent: 0,
        account,
    };
    let outcome = relay.accounted().await;
    control.model_calls().finish(
        key,
        &progress,
        outcome.as_ref().ok().map(|rest| relay.sent + rest.len()),
    );
    let mut end = Ok(());
    match outcome {
        Ok(rest) => relay.send(rest),
        Err(Fault::Cluster(error)) if error.is_retryable() => end = Err(error),
        Err(Fault::Cluster(error)) => relay.output.refuse(control.api_error(&error)),
        Err(Fault::Final(error)) => relay.output.refuse(error),
        Err(Fault::Provider(error)) => relay.output.refuse(unanswered(&error, &error.cause)),
    }
    progress.send_modify(|progress| progress.end = Some(end));
}

fn unanswered(error: &ProviderError, causes: &str) -> ApiError {
    let message =
        format!("{NO_PROVIDER}: the model gave no complete answer: {causes}; see `palyra provider ls`");
    let mut told = error.to_api_error(NO_PROVIDER, message);
    told.retry_after = told.retry_after.map(|seconds| seconds.min(CALL_MAX.as_secs()));
    told
}

/// The sort key that selects which of several providers' errors the client gets. Retryable errors come first, ordered
/// by the shortest retry delay.
fn precedence(error: &ProviderError) -> impl Ord + use<> {
    let is_throttled = error.kind == ErrorKind::Throttled;
    let pause = error.retry_after.or(is_throttled.then_some(1));
    (!error.is_retryable(), pause.unwrap_or(u64::MAX), !is_throttled)
}

/// Returns the providers that offer the call's model, each with its own name for that model.
fn offering(control: &Control, order: &CallSpec) -> Vec<(Provider, String)> {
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

/// Keeps retrying to commit a call's actual token usage. Otherwise the call would be charged its full reservation.
async fn settle_later(control: Control, account: Settle) {
    while !control.is_stopping()
        && persist(&control, control.as_replica(), account.clone().into())
            .await
            .is_err_and(|error| error.is_retryable())
    {}
}

/// Proposes an idempotent command with retries, and returns the number of tokens reserved for the call.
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
            wall_ms: control.wall_time_estimate(),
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
    /// Reserves tokens, runs the call, and commits its actual usage. Returns the last part of the response.
    async fn accounted(&mut self) -> Result<String, Fault> {
        let (control, output, call_id) = (self.control, self.output, self.account.call_id);
        let CallSpec {
            request,
            actor,
            project,
            task_id,
            payer,
            ..
        } = self.order;
        let _place = control.pools().model_calls.take(control.holder_of_actor(actor))?;
        self.memory.grow_to(request.footprint)?;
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
            payer: payer.clone(),
            least: with_answer(1),
            wanted: with_answer(self.step),
            wall_ms: control.wall_time().await?,
        };
        let mut cut_off = control.model_calls().cut_off.subscribe();
        let outcome = match persist(control, actor.clone(), reserve.into()).await {
            Err(refusal) if !refusal.is_retryable() => return Err(refusal.into()),
            // The reservation may have been committed despite the error, so continue and release it below.
            Err(error) => Err(error.into()),
            Ok(reserved) => {
                self.reserved = reserved;
                let offers = offering(control, self.order);
                // Name the provider in early headers only if it is the only one, because otherwise failover may change
                // it.
                let only = offers
                    .first()
                    .filter(|_| offers.len() == 1)
                    .map(|(provider, _)| provider.name.as_str());
                tokio::select! {
                    biased;
                    () = abandoned(output.progress) => {
                        "abandoned".clone_into(&mut self.account.outcome);
                        Err(transient("its client had left").into())
                    }
                    _ = cut_off.wait_for(|is_cut| *is_cut) => Err(Error::Unavailable { leader_hint: None }.into()),
                    error = renew(control, call_id) => Err(error.into()),
                    () = platform::sleep(CALL_MAX) => Err(transient("it took more than an hour").into()),
                    outcome = Box::pin(self.ask_in_turn(&offers)) => outcome,
                    never = output.keep_alive(only) => match never {},
                }
            }
        };
        self.account.wall_ms = control.wall_time_estimate();
        if let Err(error) = persist(control, control.as_replica(), self.account.clone().into()).await {
            tracing::warn!(%call_id, %error, "a model call is not settled yet");
            platform::spawn(settle_later(control.clone(), self.account.clone())).detach();
        }
        outcome
    }

    async fn ask_in_turn(&mut self, offers: &[(Provider, String)]) -> Result<String, Fault> {
        let (mut causes, mut errors) = (Vec::new(), Vec::new());
        for (provider, model) in offers {
            let error = match self.ask_adapting(provider, model).await {
                Err(Fault::Provider(error)) => error,
                outcome => return outcome,
            };
            let cause = format!("{}: {}", provider.name, error.cause);
            if error.kind == ErrorKind::Request {
                return Err(Fault::Final(error.to_api_error("invalid_request", cause)));
            }
            // A provider's message may quote the request, and these requests can hold memory items.
            let is_private = self.order.task_id.is_some()
                || matches!(self.order.request.route, palyra_openai::Route::Embeddings);
            let logged = if is_private {
                error.cause_without_quotes()
            } else {
                error.cause.clone()
            };
            tracing::warn!(provider = provider.name, cause = logged, "a provider has failed");
            causes.push(cause);
            errors.push(error);
            if self.sent > 0 {
                break;
            }
        }
        let decisive = errors.into_iter().min_by_key(precedence);
        let decisive = decisive.unwrap_or_else(|| transient("no provider serves it"));
        Err(Fault::Final(unanswered(&decisive, &causes.join("; "))))
    }

    /// Calls a provider. If it rejects a field that Palyra added, retries without that field.
    async fn ask_adapting(&mut self, provider: &Provider, model: &str) -> Result<String, Fault> {
        let (mut dialect, earlier) = (settings::dialect(provider), self.account.tokens);
        let mut outcome = self.ask(provider, model, &dialect).await;
        for _ in 0..ADAPTATIONS_MAX {
            let field = match &outcome {
                Err(Fault::Provider(refusal)) if self.account.tokens == earlier => {
                    dialect.adapt(&self.order.request, refusal)
                }
                _ => None,
            };
            let Some(field) = field else { break };
            tracing::info!(
                provider = provider.name,
                field,
                "a provider refuses a field; retrying without it"
            );
            match self.ask(provider, model, &dialect).await {
                // Dropping the field did not help, so keep the first error, which is about the client's own request.
                Err(Fault::Provider(again)) if again.kind == ErrorKind::Request && again.mentions(&field) => {
                    break;
                }
                retried => outcome = retried,
            }
        }
        outcome
    }

    async fn ask(&mut self, provider: &Provider, model: &str, dialect: &Dialect) -> Result<String, Fault> {
        // An earlier provider may have failed after producing some tokens.
        let (request, earlier) = (&self.order.request, self.account.tokens);
        let with_prompt = earlier.saturating_add(request.prompt_tokens);
        if let Some(cause) = self.shortage(with_prompt).await? {
            return Err(transient(cause).into());
        }
        // A response that does not stream cannot be cut off, so send the remaining budget as the token limit.
        let whole = match request.answer_tokens {
            _ if !dialect.no_stream => 0,
            u32::MAX => WHOLE_ANSWER.max(provider.step),
            limit => limit,
        };
        let limited = self.shortage(with_prompt.saturating_add(whole)).await?;
        let limit = limited
            .as_ref()
            .map(|_| self.reserved.saturating_sub(with_prompt));
        self.account.provider.clone_from(&provider.name);
        (self.account.tokens, self.account.is_estimate) = (with_prompt, true);
        let body = dialect.request(request, model, limit);
        let opened = self
            .control
            .open_upstream(provider, body, &self.order.headers)
            .await;
        let mut source = opened.inspect_err(|_| self.account.tokens = earlier)?;
        let mut answer = Answer::new(
            request,
            &self.account.call_id.to_string(),
            self.control.wall_time_estimate() / 1_000,
        );
        let cut = loop {
            let chunk = match source.next().await {
                Ok(Some(chunk)) => chunk,
                _ if answer.is_whole(source.is_done()) => {
                    break limited.filter(|_| answer.has_reached_limit());
                }
                Ok(None) => return Err(transient("it broke off").into()),
                Err(error) => {
                    // Charge nothing if the provider rejects the request in the stream before sending any content.
                    if error.kind != ErrorKind::Transient && !answer.has_begun() {
                        self.account.tokens = earlier;
                    }
                    return Err(error.into());
                }
            };
            if let Some(cause) = self
                .admit(&answer, &chunk, source.received(), source.is_whole())
                .await?
            {
                break Some(cause);
            }
            self.send(answer.push(chunk));
            self.account.tokens = earlier.saturating_add(answer.estimated_tokens());
        };
        let rest = answer.end(cut.as_deref());
        if let Some(reported) = answer.reported_tokens() {
            (self.account.tokens, self.account.is_estimate) = (earlier.saturating_add(reported), earlier > 0);
        }
        self.account.outcome = if cut.is_some() { "cut" } else { "answered" }.to_owned();
        Ok(rest)
    }

    /// Reserves memory and tokens for a chunk, or returns why the response must be cut off before it. `received` is the
    /// size of the body so far, and `is_whole` means that the chunk is the entire body.
    async fn admit(
        &mut self,
        answer: &Answer<'_>,
        chunk: &Value,
        received: usize,
        is_whole: bool,
    ) -> Result<Option<String>, Fault> {
        let request = &self.order.request;
        if answer.overruns_with(chunk) {
            return Ok(Some("it has reached the request's limit".to_owned()));
        }
        if self
            .memory
            .grow_to(request.footprint + 2 * (received + self.sent))
            .is_err()
        {
            return Err(transient("this replica has no room for its answer").into());
        }
        // Never cut off a complete response: the provider has already billed it, so the budget must count its tokens.
        let more = if is_whole { 0 } else { tokens_of_chunk(chunk) };
        let cut = match more {
            0 => None,
            _ => self.shortage(self.account.tokens.saturating_add(more)).await?,
        };
        if cut.is_some() {
            // The provider bills the chunk that is withheld, so it uses up the rest of the reservation.
            self.account.tokens = self.account.tokens.max(self.reserved);
        }
        Ok(cut)
    }

    /// Extends the reservation to at least `tokens`. Returns the reason if that is not possible.
    async fn shortage(&mut self, tokens: u32) -> Result<Option<String>, Error> {
        let (control, call_id, began) = (self.control, self.account.call_id, platform::now());
        while tokens > self.reserved && !palyra_fault::planted("tokens-not-reserved") {
            self.reserved = extend(control, call_id, tokens.saturating_add(self.step - 1)).await?;
            let may_wait = began.elapsed() < CONTENTION.0;
            match control
                .replica()
                .look(|state| models::shortage(state, call_id, tokens, control.wall_time_estimate()))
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
        self.sent += text.len();
        self.output.send(text, Some(&self.account.provider));
    }
}
