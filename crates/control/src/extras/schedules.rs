//! Handlers for schedules, which start a job, run, rollout or task at set times. `scheduler` fires the occurrences.

pub(crate) mod health;
mod info;
pub(super) mod request;
pub(super) mod rollouts;
mod scheduler;
mod tasks;

use std::collections::BTreeSet;

use palyra_calendar::Expression;
use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::schedule::v1 as wire;
use palyra_state::schedules::{self, Overlap, Schedule};
use palyra_state::{Code, Command, Read, Reject, limits};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{next_page, page_size};
use crate::base::selector::name_of;
use crate::control::{Control, Written};
use crate::domains::work::policy::enforce::Governed;

type Change = Result<wire::ScheduleChange, Error>;

fn known(view: &dyn Read, typed: &str) -> Result<Schedule, Error> {
    let shown = format!(
        "{:?}",
        typed.chars().take(limits::SHORT_NAME_MAX).collect::<String>()
    );
    schedules::schedule(view, &name_of(typed))
        .ok_or_else(|| Reject::new(Code::NoSuchSchedule, [&shown]).into())
}

/// Parses a schedule expression. It needs a blocking thread, because detecting an expression that never fires is slow.
fn expression_of(text: &str, zone: &str) -> Result<Expression, Error> {
    palyra_calendar::zone(zone).map_err(|cause| {
        Error::invalid(
            "zone",
            cause,
            "try it: palyra schedule next @daily --zone Europe/Prague",
        )
    })?;
    Expression::parse(text, zone).map_err(|cause| {
        Error::invalid(
            "rhythm",
            cause,
            "try it: palyra schedule next '30 2 * * *' --zone UTC",
        )
    })
}

fn parse_overlap(text: &str) -> Result<Overlap, Error> {
    match text.to_lowercase().replace(['-', '_', ' '], "").as_str() {
        "" | "forbid" => Ok(Overlap::Forbid),
        "replace" => Ok(Overlap::Replace),
        "queueone" => Ok(Overlap::QueueOne),
        _ => Err(Error::invalid(
            "overlap",
            "it is unknown",
            "use forbid, replace or queue-one",
        )),
    }
}

impl Control {
    /// Creates or replaces a schedule that runs as the caller. A bad expression, zone or target is [`Error::Invalid`].
    pub async fn create_schedule(&self, caller: &Caller, request: wire::CreateScheduleRequest) -> Change {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let wall_ms = self.measure_wall_time().await?;
        let prepared = self.evaluate(move |view, _| {
            let set = request::set_of(view, request, wall_ms)?;
            request::check_nodes(view, &set.spec).map(|()| set)
        });
        let set = Box::pin(prepared).await?;
        let name = set.name.clone();
        let written = Box::pin(self.propose_governed(request_id, caller.actor(), set)).await?;
        self.schedule_after(&name, written).await
    }

    async fn schedule_after(&self, name: &str, written: Written) -> Change {
        self.applied(written.receipt).await?;
        let view = self.replica().view();
        let found = Vec::from_iter(known(&view, name).ok());
        Ok(wire::ScheduleChange {
            schedule: self.schedule_infos(view, found).await.pop(),
            write: Some(written.info),
        })
    }

    async fn change_schedule(
        &self,
        caller: &Caller,
        request_id: &str,
        name: &str,
        command: Command,
    ) -> Change {
        let written = self
            .propose(self.request_id(request_id)?, caller.actor(), command)
            .await?;
        self.schedule_after(name, written).await
    }

    /// Like [`Control::change_schedule`], for a command that starts work and so needs a policy decision.
    async fn start_schedule(
        &self,
        caller: &Caller,
        request_id: &str,
        name: &str,
        command: impl Governed,
    ) -> Change {
        let request_id = self.request_id(request_id)?;
        let written = Box::pin(self.propose_governed(request_id, caller.actor(), command)).await?;
        self.schedule_after(name, written).await
    }

    async fn with_expression(&self, name: &str) -> Result<(Schedule, Expression), Error> {
        self.barrier().await?;
        let it = known(&self.replica().view(), name)?;
        let (text, zone) = (it.spec.rhythm.clone(), it.spec.zone.clone());
        let rhythm = platform::blocking(move || expression_of(&text, &zone)).await?;
        Ok((it, rhythm))
    }

    /// Starts a schedule's work once, immediately.
    pub async fn run_schedule(&self, caller: &Caller, request: wire::ScheduleRequest) -> Change {
        let command = schedules::Trigger {
            name: name_of(&request.name),
            reason: request.reason,
            wall_ms: self.measure_wall_time().await?,
            policy_decision: None,
        };
        self.start_schedule(caller, &request.request_id, &request.name, command)
            .await
    }

    /// Pauses a schedule.
    pub async fn pause_schedule(&self, caller: &Caller, request: wire::ScheduleRequest) -> Change {
        let command = schedules::Pause {
            name: name_of(&request.name),
            reason: request.reason,
        };
        self.change_schedule(caller, &request.request_id, &request.name, command.into())
            .await
    }

    pub(crate) async fn remove_schedule(&self, caller: &Caller, request: wire::ScheduleRequest) -> Change {
        let command = schedules::Remove {
            name: name_of(&request.name),
            reason: request.reason,
        };
        self.change_schedule(caller, &request.request_id, &request.name, command.into())
            .await
    }

    /// Resumes a paused schedule.
    pub async fn resume_schedule(&self, caller: &Caller, request: wire::ResumeScheduleRequest) -> Change {
        let (it, rhythm) = self.with_expression(&request.name).await?;
        let wall_ms = self.measure_wall_time().await?;
        let command = schedules::Resume {
            revision: it.revision,
            rewind: request.rewind,
            name: it.name,
            reason: request.reason,
            wall_ms,
            next_at: rhythm.next_after(wall_ms).unwrap_or(0),
            policy_decision: None,
        };
        self.start_schedule(caller, &request.request_id, &request.name, command)
            .await
    }

    /// Starts the occurrences that were skipped in a time range.
    pub async fn backfill_schedule(&self, caller: &Caller, request: wire::BackfillScheduleRequest) -> Change {
        let (it, rhythm) = self.with_expression(&request.name).await?;
        let (from, to) = (
            request.from_at_ms,
            if request.to_at_ms == 0 {
                u64::MAX
            } else {
                request.to_at_ms
            },
        );
        let mut slots = BTreeSet::new();
        for gap in &it.gaps {
            let within = rhythm
                .after(gap.from.max(from).saturating_sub(1))
                .take_while(|slot| *slot <= gap.to.min(to));
            // One more than the limit is enough for the state machine to reject the command.
            slots.extend(within.take(limits::OCCURRENCES_WAITING + 1 - slots.len()));
        }
        let command = schedules::Backfill {
            name: it.name,
            occurrences: slots.into_iter().collect(),
            revision: it.revision,
            wall_ms: self.measure_wall_time().await?,
            include_restored: request.include_restored,
            policy_decision: None,
        };
        self.start_schedule(caller, &request.request_id, &request.name, command)
            .await
    }

    /// Returns one schedule with its state and its last occurrences.
    pub async fn get_schedule(
        &self,
        _: &Caller,
        request: wire::GetScheduleRequest,
    ) -> Result<wire::GetScheduleResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let found = vec![known(&view, &request.name)?];
        let info = self.schedule_infos(view, found).await.pop();
        Ok(wire::GetScheduleResponse {
            schedule: info,
            read: Some(read),
        })
    }

    /// Lists schedules. The state filter is applied after paging, so a short page is not necessarily the last.
    pub async fn list_schedules(
        &self,
        _: &Caller,
        request: wire::ListSchedulesRequest,
    ) -> Result<wire::ListSchedulesResponse, Error> {
        let states = Vec::from_iter(request.state.split(',').map(name_of).filter(|it| !it.is_empty()));
        if states
            .iter()
            .any(|state| !health::STATES.contains(&state.as_str()))
        {
            return Err(Error::invalid(
                "state",
                "it is unknown",
                format!("use one of {}", health::STATES.join(", ")),
            ));
        }
        let ((view, read), limit) = (self.read(request.read).await?, page_size(request.page.as_ref()));
        let mut found = schedules::schedules(&view, &request.page.unwrap_or_default().after, limit + 1);
        let next = next_page(&mut found, limit, |it| it.name.clone());
        let brief = self
            .schedule_infos(view, found)
            .await
            .into_iter()
            .map(|mut it| wire::ScheduleInfo {
                input: String::new(),
                slots: it.slots.pop().into_iter().collect(),
                ..tasks::without_texts(it)
            });
        Ok(wire::ListSchedulesResponse {
            schedules: brief
                .filter(|it| states.is_empty() || states.contains(&it.state))
                .collect(),
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
        })
    }
}
