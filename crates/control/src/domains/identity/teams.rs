//! Handlers that list teams and restrict an operator. `work::bulk` moves devices between teams.

use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, Operator, OperatorStatus};
use palyra_state::teams::{self, Restrict, Team, Teams};

use super::terms::terms_of;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::ENFORCE_WAIT;
use crate::base::teams::parse;
use crate::control::Control;

/// Whether the operator is limited to teams, and `team` is one of them.
fn is_limited_to(operator: &Operator, team: &str) -> bool {
    let restriction = operator.restriction.as_ref();
    let teams = restriction.and_then(|restriction| restriction.teams.as_ref());
    teams.is_some_and(|teams| teams.has(team))
}

impl Control {
    /// Those of the teams that do not exist yet, and that a command of an admin would create.
    pub(crate) async fn new_teams(&self, named: Option<&Teams>) -> Result<Vec<String>, Error> {
        match named {
            Some(_) => Ok(teams::unknown(&self.read(None).await?.0, named)),
            None => Ok(Vec::new()),
        }
    }

    /// Changes an operator's restriction or terms, and waits until every replica enforces it.
    pub async fn set_operator(
        &self,
        caller: &Caller,
        request: wire::SetOperatorRequest,
    ) -> Result<wire::SetOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let name = request.name.trim();
        let command = Restrict {
            operator: name.to_owned(),
            teams: parse(&request.teams)?,
            all_teams: request.all_teams,
            work_only: request.work_only,
            reason: request.reason,
            terms: terms_of(
                &request.allow,
                request.all_rights,
                request.expires_at_ms,
                request.pipeline,
            )?,
        };
        if command.teams.is_some() && command.all_teams {
            let next = "name the teams, or end the limit with --all-teams";
            return Err(Error::invalid("teams", "they are given in two ways", next));
        }
        let new_teams = self.new_teams(command.teams.as_ref()).await?;
        let written = self.write(request_id, caller.actor(), command).await?;
        self.enforce_everywhere(written.index, name, ENFORCE_WAIT / 2)
            .await;
        self.await_closing(written.index).await;
        let (stopped, stopped_count) = self.stopped(&written);
        Ok(wire::SetOperatorResponse {
            operator: self.operator_named(name),
            write: Some(written.info),
            stopped,
            stopped_count,
            new_teams,
        })
    }

    /// Lists the teams, with the numbers of their devices. It reads each device, on a blocking thread.
    pub async fn list_teams(
        &self,
        _: &Caller,
        request: wire::ListTeamsRequest,
    ) -> Result<wire::ListTeamsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let list = move || {
            let mut operators = access::operators(&view);
            operators.retain(|operator| operator.status() == OperatorStatus::Active);
            let info = |team: Team| {
                let sums = teams::node_totals(&view.whole(), teams::devices(&view, &team.name));
                let members = operators
                    .iter()
                    .filter(|operator| is_limited_to(operator, &team.name));
                wire::TeamInfo {
                    operators: members.map(|operator| operator.name.clone()).collect(),
                    name: team.name,
                    devices: sums.devices,
                    online: sums.online,
                    created_at_ms: team.created_at,
                    created_by: team.created_by,
                }
            };
            teams::all(&view).into_iter().map(info).collect()
        };
        Ok(wire::ListTeamsResponse {
            teams: self.lists().in_turn(list).await,
            read: Some(read),
        })
    }
}
