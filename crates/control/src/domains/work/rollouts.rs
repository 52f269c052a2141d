//! Handlers for rollouts, which run one capability on many nodes. `loops::rollouts` starts their targets.
//!
//! Calls that read many nodes or targets do so on a blocking thread.

pub(crate) mod bundles;
pub(crate) mod changes;
pub(crate) mod downloads;
pub(crate) mod health;
pub(crate) mod info;
pub(crate) mod jobs;
pub(crate) mod pacing;
pub(crate) mod preview;
pub(crate) mod reports;
pub(crate) mod results;
pub(crate) mod rights;
pub(crate) mod selection;
pub(crate) mod spec;
mod text;
pub(crate) mod window;

use std::cmp::Reverse;
use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::common::v1::{PageInfo, WriteInfo};
use palyra_proto::rollout::v1 as wire;
use palyra_state::rollouts::{self, Rollout, State};
use palyra_state::{Code, Command, Digest, Id, Read, Reject, limits};

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::pages::{next_page, page_size};
use crate::base::refusals::with_names;
use crate::control::{Control, bounded_wait};
use crate::domains::work::parameters;
use crate::domains::work::policy::enforce::Governed;

/// The longest time that a call waits for a rollout to change.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The number of matches listed in the error for an ambiguous id prefix.
const MATCHES_SHOWN: usize = 5;

type Change = Result<wire::RolloutChange, Error>;

/// Finds a rollout by its name, its id, or a unique prefix of its id.
fn find(view: &dyn Read, typed: &str) -> Result<Rollout, Error> {
    let typed = text::trim(typed);
    if typed.is_empty() {
        return Err(Error::invalid(
            "rollout",
            "it is empty",
            "run `palyra rollout ls`",
        ));
    }
    let by_id = Id::parse(typed).and_then(|id| rollouts::rollout(view, id));
    let name = typed.to_lowercase();
    // Another team may have used the name since.
    let of_teams = || {
        view.teams()
            .and_then(|_| rollouts::all(view).into_iter().rfind(|it| it.name == name))
    };
    if let Some(it) = by_id.or_else(|| rollouts::by_name(view, &name)).or_else(of_teams) {
        return Ok(it);
    }
    let mut found = rollouts::by_id_prefix(view, typed, MATCHES_SHOWN);
    if found.len() > 1 {
        return Err(Error::Refused(Refusal::Ambiguous {
            kind: "rollout",
            selector: typed.to_owned(),
            matches: found
                .iter()
                .map(|it| format!("{} ({})", it.id, it.name))
                .collect(),
        }));
    }
    let shown: String = typed.chars().take(limits::SHORT_NAME_MAX).collect();
    let missing = || Reject::new(Code::NoSuchRollout, [&format!("{shown:?}")]).into();
    found.pop().ok_or_else(missing)
}

/// The id of the rollout that a request starts. It depends only on the request, so that a retry finds the same rollout.
fn id_for(caller: &Caller, request_id: Id) -> Id {
    let digest = Digest::of(format!("{} {request_id}", caller.actor()).as_bytes());
    // Keep the request's timestamp, which is the first six bytes of a ULID.
    let mut bytes = request_id.to_bytes();
    bytes[6..].copy_from_slice(&digest.to_bytes()[..10]);
    Id::from_bytes(bytes)
}

/// Parses a filter by state. `open` stands for every unfinished state, and an empty filter for all states.
fn states_of(words: &[String]) -> Result<Vec<State>, Error> {
    let mut states = Vec::new();
    for word in words {
        let name = text::word(word);
        let is_named = |state: &State| state.as_str() == name || (name == "open" && state.is_open());
        let named: Vec<State> = State::ALL.into_iter().filter(is_named).collect();
        if named.is_empty() {
            let next = format!("use one of open, {}", State::ALL.map(State::as_str).join(", "));
            return Err(Error::bad_value("states", word, "a state of a rollout", next));
        }
        states.extend(named);
    }
    Ok(if states.is_empty() {
        State::ALL.to_vec()
    } else {
        states
    })
}

/// A rollout's position in the list, which is also the page cursor. Newer rollouts have greater positions.
fn position(it: &Rollout) -> String {
    format!("{:016x}{}", it.created_at, it.id)
}

impl Control {
    /// Starts a rollout that acts as the caller. Fails with [`Error::Invalid`] for an option that cannot take effect.
    pub async fn start_rollout(&self, caller: &Caller, request: wire::StartRolloutRequest) -> Change {
        let request_id = self.request_id(&request.request_id)?;
        let id = id_for(caller, request_id);
        let (view, read) = self.read(None).await?;
        // A retry must not be checked again, because the nodes may have changed since the rollout started.
        if rollouts::rollout(&view, id).is_some() {
            let write = WriteInfo {
                index: read.index,
                served_by: read.served_by,
                duplicate: true,
                unchanged: false,
                ..WriteInfo::default()
            };
            return Ok(self.rollout_change(&view, id, write));
        }
        let wall_ms = self.wall_time_estimate();
        let checked = platform::blocking(move || {
            let mut start = spec::start_of(&view, &request.spec.unwrap_or_default())?;
            start.rollout_id = id;
            start.name = text::trim(&request.name).to_lowercase();
            start.selection.max_targets = request.max_targets;
            bundles::describe(&view, &mut start);
            start.parameters = parameters::of_rollout(&view, &start);
            start.validate()?;
            preview::check_effect(&view, &start, wall_ms)?;
            // A caller that limits the number of targets has seen a preview.
            let warnings = (request.max_targets == 0).then(|| {
                let nodes = selection::selected(&view, &start.selection).map(|(id, _)| id);
                preview::findings(&view, &start, &Vec::from_iter(nodes)).0
            });
            Ok::<_, Error>((start, warnings.unwrap_or_default()))
        });
        let (start, warnings) = checked.await?;
        let change = self.write_rollout(caller, request_id, id, start.into()).await?;
        Ok(wire::RolloutChange { warnings, ..change })
    }

    async fn write_rollout(&self, caller: &Caller, request_id: Id, id: Id, command: Command) -> Change {
        match Box::pin(self.write(request_id, caller.actor(), command)).await {
            Ok(written) => Ok(self.rollout_change(&self.replica().view(), id, written.info)),
            Err(Error::Rejected(reject)) => Err(with_names(&self.replica().view(), reject).into()),
            Err(error) => Err(error),
        }
    }

    fn rollout_change(&self, view: &dyn Read, id: Id, write: WriteInfo) -> wire::RolloutChange {
        wire::RolloutChange {
            warnings: Vec::new(),
            rollout: rollouts::rollout(view, id).map(|it| self.rollout_info(view, &it, false)),
            write: Some(write),
        }
    }

    async fn change_rollout(
        &self,
        caller: &Caller,
        request: wire::RolloutRequest,
        command: fn(Id, String) -> Command,
    ) -> Change {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let id = find(&self.replica().view(), &request.rollout)?.id;
        self.write_rollout(caller, request_id, id, command(id, request.reason))
            .await
    }

    /// Like [`Control::change_rollout`], for a command that sets work in motion and so needs a policy decision.
    async fn continue_rollout<C: Governed>(
        &self,
        caller: &Caller,
        request: wire::RolloutRequest,
        command: fn(Id, String) -> C,
    ) -> Change {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let id = find(&self.replica().view(), &request.rollout)?.id;
        let written =
            Box::pin(self.propose_governed(request_id, caller.actor(), command(id, request.reason))).await?;
        self.applied(written.receipt).await?;
        Ok(self.rollout_change(&self.replica().view(), id, written.info))
    }

    /// Pauses a rollout. Jobs that have started continue.
    pub async fn pause_rollout(&self, caller: &Caller, request: wire::RolloutRequest) -> Change {
        let command = |rollout_id, reason| rollouts::Pause { rollout_id, reason }.into();
        self.change_rollout(caller, request, command).await
    }

    /// Resumes a paused rollout.
    pub async fn resume_rollout(&self, caller: &Caller, request: wire::RolloutRequest) -> Change {
        let command = |rollout_id, reason| rollouts::Resume {
            rollout_id,
            reason,
            policy_decision: None,
        };
        self.continue_rollout(caller, request, command).await
    }

    /// Cancels a rollout and its running jobs.
    pub async fn cancel_rollout(&self, caller: &Caller, request: wire::RolloutRequest) -> Change {
        let command = |rollout_id, reason| rollouts::Cancel { rollout_id, reason }.into();
        self.change_rollout(caller, request, command).await
    }

    /// Makes a rollout's retriable targets pending again.
    pub async fn retry_rollout(&self, caller: &Caller, request: wire::RolloutRequest) -> Change {
        let command = |rollout_id, reason| rollouts::Retry {
            rollout_id,
            reason,
            policy_decision: None,
        };
        self.continue_rollout(caller, request, command).await
    }

    /// Returns one rollout. With `wait_ms`, first waits until its revision is above `known_revision`. The input
    /// is left out for a caller that knows an earlier revision.
    pub async fn get_rollout(
        &self,
        caller: &Caller,
        request: wire::GetRolloutRequest,
    ) -> Result<wire::GetRolloutResponse, Error> {
        let (mut view, _) = self.read(request.read).await?;
        let mut it = find(&view, &request.rollout)?;
        if request.wait_ms > 0 && it.revision <= request.known_revision {
            drop(view);
            let _permit = self.pools().waits.take(self.holder_of(caller))?;
            let wait = bounded_wait(request.wait_ms.into(), Duration::ZERO, WAIT_MAX);
            let look = || {
                let found = self.replica().look(|state| rollouts::rollout(state, it.id));
                let has_changed = found.is_none_or(|now| now.revision > request.known_revision);
                ((), has_changed || self.check_fresh().is_err())
            };
            self.waiters().until(it.id, wait, look).await?;
            self.check_fresh()?;
            view = self.replica().view();
            it = find(&view, &it.id.to_string())?;
        }
        Ok(wire::GetRolloutResponse {
            rollout: Some(self.rollout_info(&view, &it, request.known_revision == 0)),
            read: Some(self.read_info(view.index())),
        })
    }

    /// Returns one page of rollouts, newest first.
    pub async fn list_rollouts(
        &self,
        _: &Caller,
        request: wire::ListRolloutsRequest,
    ) -> Result<wire::ListRolloutsResponse, Error> {
        let (states, limit) = (states_of(&request.states)?, page_size(request.page.as_ref()));
        let after = request.page.unwrap_or_default().after;
        let ((view, read), control) = (self.read(request.read).await?, self.clone());
        let listed = platform::blocking(move || {
            let mut found = rollouts::all(&view);
            found.retain(|it| states.contains(&it.state()) && (after.is_empty() || position(it) < after));
            found.sort_by_key(|it| Reverse((it.created_at, it.id)));
            let next = next_page(&mut found, limit, position);
            let infos = found.iter().map(|it| control.rollout_info(&view, it, false));
            wire::ListRolloutsResponse {
                rollouts: infos.collect(),
                page: Some(PageInfo {
                    next,
                    ..PageInfo::default()
                }),
                read: Some(read),
            }
        });
        Ok(listed.await)
    }
}
