//! One model call: reserve, ask the providers in turn, count what passes, settle.
//!
//! Invariants: no chunk of a provider's stream reaches the client before its tokens are reserved; another provider is
//! asked only while the client has nothing but comments; the answer's end follows its settlement.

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
use super::{Order, is_only_held, settings};
use crate::base::error::Error;
use crate::components::model_calls::Progress;
use crate::components::pools::Permit;
use crate::control::Control;

/// How long an answer pauses for tokens that other calls hold, and the pause between two tries.
const CONTENTION: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(500));
/// How long a call outlives its last reader, so that a client's retry can join it.
const GRACE: Duration = Duration::from_secs(3);
/// How long an entry is proposed again, which outlasts an election; and the pause in between.
const PERSISTENCE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(200));
/// The longest call.
const CALL_MAX: Duration = Duration::from_secs(3_600);
/// Tokens that are reserved for an answer that does not stream and has no limit: a long answer of most models.
const WHOLE_ANSWER: u32 = 4_096;
/// Retries at one provider, each without a field that it has refused.
const ADAPTATIONS_MAX: usize = 4;
const NO_PROVIDER: &str = "E1810";

struct Relay<'a> {
    control: &'a Control,
    order: &'a Order,
    output: Output<'a>,
    reserved: u32,
    step: u32,
    memory: Permit,
    /// Bytes of the answer that the client has got. Comments do not count.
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
        format!("{NO_PROVIDER}: the model gave no whole answer: {causes}; see `palyra provider ls`");
    let mut told = error.to_api_error(NO_PROVIDER, message);
    told.retry_after = told.retry_after.map(|seconds| seconds.min(CALL_MAX.as_secs()));
    told
}

/// Orders the errors of several providers; the first decides what the client is told. A retry is advised if any
/// provider may recover, after the shortest pause that one has asked for.
fn precedence(error: &ProviderError) -> impl Ord + use<> {
    let is_throttled = error.kind == ErrorKind::Throttled;
    let pause = error.retry_after.or(is_throttled.then_some(1));
    (!error.is_retryable(), pause.unwrap_or(u64::MAX), !is_throttled)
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
    /// The rest of the response.
    async fn accounted(&mut self) -> Result<String, Fault> {
        let (control, output, call_id) = (self.control, self.output, self.account.call_id);
        let Order {
            request,
            actor,
            project,
            task_id,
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
            least: with_answer(1),
            wanted: with_answer(self.step),
            wall_ms: control.wall_time().await?,
        };
        let mut cut_off = control.model_calls().cut_off.subscribe();
        let outcome = match persist(control, actor.clone(), reserve.into()).await {
            Err(refusal) if !refusal.is_retryable() => return Err(refusal.into()),
            // The reservation may be in the log.
            Err(error) => Err(error.into()),
            Ok(reserved) => {
                self.reserved = reserved;
                let offers = offering(control, self.order);
                // A head that goes out before the answer can name the provider only if no other may take over.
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
            tracing::warn!(
                provider = provider.name,
                cause = error.cause,
                "a provider has failed"
            );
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

    /// Asks a provider, and asks again without each field that Palyra has added and that the provider refuses.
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
                // The field was not the cause, and the first error is about the request as the client knows it.
                Err(Fault::Provider(again)) if again.kind == ErrorKind::Request && again.mentions(&field) => {
                    break;
                }
                retried => outcome = retried,
            }
        }
        outcome
    }

    async fn ask(&mut self, provider: &Provider, model: &str, dialect: &Dialect) -> Result<String, Fault> {
        // An earlier provider may have broken off after some tokens.
        let (request, earlier) = (&self.order.request, self.account.tokens);
        let with_prompt = earlier.saturating_add(request.prompt_tokens);
        if let Some(cause) = self.shortage(with_prompt).await? {
            return Err(transient(cause).into());
        }
        // An answer that does not stream cannot be stopped, so the provider gets what the budget has left as a limit.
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
                    // A refusal in a stream costs as little as one by the status.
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

    /// Reserves memory and tokens for a chunk, or returns why the answer is cut before it. `received` has the bytes
    /// of the body so far, and `is_whole` says that the chunk is all of it.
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
        // A whole answer is paid for already. Withholding it would save nothing, and hide its cost from the budget.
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

    /// Why the reservation cannot hold so many tokens, even with a further step.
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
