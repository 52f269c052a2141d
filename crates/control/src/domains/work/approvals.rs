//! Handlers for approvals and grants: request, decide, wait, list, withdraw and revoke.
//!
//! The state machine determines what an approval covers and when a grant starts a run. Pairing approvals use the
//! pairing commands instead, because the same entry must record the certificate. Waiting calls read their result from
//! the state. An expired record is shown as expired even before its expiry is committed.

pub(crate) mod info;

use std::time::Duration;

use palyra_proto::approval::v1 as wire;
use palyra_proto::common::v1::{PageInfo, WriteInfo};
use palyra_proto::pairing::v1::{ApproveRequest, RejectRequest};
use palyra_proto::run::v1::StartRequest;
use palyra_state::approvals::{
    self as records, ApprovalState, CreateGrant, Decide, GrantState, Policy, RevokeGrant, Risk, Scope,
    SetPolicy, Subject, Withdraw,
};
use palyra_state::cluster;
use palyra_state::names::{ALL_PORTS, NO_PORTS};
use palyra_state::{Code, Feature, Id, Read, Reject, Reply, tables};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::DISPATCH_WAIT_MAX;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::{selector, viewer};
use crate::components::lists::{Query, kinds};
use crate::control::{Control, bounded_wait};
use crate::domains::work::approvals::info::{approval_info, grant_info, policy_info};
use crate::domains::work::workers::runs::start_of;

impl Control {
    /// Requests a grant. Requires the operator role. Fails with [`Error::Invalid`] for a bad id or risk.
    pub async fn create_grant(
        &self,
        caller: &Caller,
        request: wire::CreateGrantRequest,
    ) -> Result<wire::CreateGrantResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let grant_id = self.id_or_fresh("grant_id", &request.grant_id)?;
        let nested = request.run.as_ref();
        let run_id = either("run_id", &request.run_id, nested.map_or("", |run| &run.run_id))?;
        let run_id = self.id_or_fresh("run_id", run_id)?;
        let tool = either("tool", &request.tool, nested.map_or("", |run| &run.tool))?.to_owned();
        let run = request.run.map(|run| {
            start_of(
                StartRequest {
                    tool: tool.clone(),
                    ..run
                },
                run_id,
            )
        });
        let risk = match request.risk.as_str() {
            "" => Risk::Medium,
            text => Risk::parse(text)
                .ok_or_else(|| bad_word("risk", text, "use low, medium, high or critical"))?,
        };
        let command = CreateGrant {
            grant_id,
            run_id,
            tool,
            run: run.transpose()?.map(Box::new),
            session: request.session,
            ttl_ms: request.ttl_ms,
            summary: request.summary,
            risk: risk as i32,
            approval_id: self.fresh_id(),
        };
        let written = self.propose_governed(request_id, caller.actor(), command).await?;
        let Reply::GrantCreated(created) = written.reply else {
            return Err(self.unexpected_reply("approvals.create_grant"));
        };
        self.applied(written.receipt).await?;
        let view = self.replica().view();
        let duplicate = written.info.duplicate || created.grant_id != grant_id;
        let info = WriteInfo {
            duplicate,
            ..written.info
        };
        Ok(wire::CreateGrantResponse {
            grant: Some(grant_of(&view, created.grant_id, self.now_ms(&view))?),
            write: Some(info),
        })
    }

    fn id_or_fresh(&self, field: &'static str, text: &str) -> Result<Id, Error> {
        if text.is_empty() {
            Ok(self.fresh_id())
        } else {
            selector::parse_id(field, text)
        }
    }

    /// Allows or denies an approval. Allowing a pairing also issues the node's certificate. Requires the operator role.
    ///
    /// Fails for an unknown decision or scope, if already decided or expired, or if a second person must approve.
    pub async fn decide_approval(
        &self,
        caller: &Caller,
        request: wire::DecideRequest,
    ) -> Result<wire::DecideResponse, Error> {
        let allow = match request.decision.as_str() {
            "allow" => true,
            "deny" => false,
            text => return Err(bad_word("decision", text, "use allow or deny")),
        };
        let scope = match request.scope.as_str() {
            "" => Scope::Once,
            text => {
                Scope::parse(text).ok_or_else(|| bad_word("scope", text, "use once, session or timeboxed"))?
            }
        };
        self.barrier().await?;
        let found = {
            let view = self.replica().view();
            let id = selector::approval(&view, &request.id)?;
            records::approval(&view, id).ok_or_else(|| Reject::new(Code::NoSuchApproval, [&id]))?
        };
        if found.subject() == Subject::Pairing {
            return self.decide_pairing(caller, request, found.id, allow, scope).await;
        }
        if !request.sas.is_empty() {
            let next = "check digits belong to pairing requests; leave them out";
            return Err(Error::invalid("sas", "the approval is not for a pairing", next));
        }
        if !allow && scope != Scope::Once {
            let next = "leave the scope out: a denial applies only to this request";
            return Err(Error::invalid("scope", "a denial covers nothing else", next));
        }
        let command = Decide {
            approval_id: found.id,
            allow,
            scope: scope as i32,
            ttl_ms: request.ttl_ms,
            reason: request.reason,
        };
        let request_id = self.request_id(&request.request_id)?;
        let (approval, write) = self.write_approval(caller, request_id, found.id, command).await?;
        Ok(wire::DecideResponse {
            approval: Some(approval),
            write: Some(write),
        })
    }

    async fn decide_pairing(
        &self,
        caller: &Caller,
        request: wire::DecideRequest,
        id: Id,
        allow: bool,
        scope: Scope,
    ) -> Result<wire::DecideResponse, Error> {
        if scope != Scope::Once {
            let next = "leave the scope out: each machine needs its own decision";
            return Err(Error::invalid(
                "scope",
                "the approval is for a pairing request",
                next,
            ));
        }
        let wire::DecideRequest {
            request_id,
            sas,
            reason,
            ..
        } = request;
        let write = if allow {
            let approve = ApproveRequest {
                request_id,
                id: id.to_string(),
                sas,
                reason,
            };
            self.approve(caller, approve).await?.write
        } else {
            let reject = RejectRequest {
                request_id,
                id: id.to_string(),
                reason,
            };
            self.reject(caller, reject).await?.write
        };
        let view = self.replica().view();
        Ok(wire::DecideResponse {
            approval: Some(approval_of(&view, id, self.now_ms(&view))?),
            write,
        })
    }

    /// Commits a command that changes an approval, and returns the updated approval.
    pub(crate) async fn write_approval(
        &self,
        caller: &Caller,
        request_id: Id,
        id: Id,
        command: impl Into<palyra_state::Command>,
    ) -> Result<(wire::ApprovalInfo, WriteInfo), Error> {
        let written = self.write(request_id, caller.actor(), command).await?;
        let view = self.replica().view();
        Ok((approval_of(&view, id, self.now_ms(&view))?, written.info))
    }

    /// Withdraws a pending grant approval or a standing decision, together with the unused grants that depend on it.
    ///
    /// Rejected if the approval is unknown, belongs to a pairing, or has nothing left to withdraw.
    pub async fn withdraw_approval(
        &self,
        caller: &Caller,
        request: wire::WithdrawRequest,
    ) -> Result<wire::WithdrawResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let approval_id = selector::approval(&self.replica().view(), &request.id)?;
        let command = Withdraw {
            approval_id,
            reason: request.reason,
        };
        let (approval, write) = self
            .write_approval(caller, request_id, approval_id, command)
            .await?;
        self.await_closing(write.index).await;
        Ok(wire::WithdrawResponse {
            approval: Some(approval),
            write: Some(write),
        })
    }

    /// Revokes a grant, and with `cancel_run` also cancels its run. Rejected if it is unknown, denied or expired.
    pub async fn revoke_grant(
        &self,
        caller: &Caller,
        request: wire::RevokeGrantRequest,
    ) -> Result<wire::RevokeGrantResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let grant_id = selector::grant(&self.replica().view(), &request.id)?;
        let command = RevokeGrant {
            grant_id,
            reason: request.reason,
            cancel_run: request.cancel_run,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        let view = self.replica().view();
        Ok(wire::RevokeGrantResponse {
            grant: Some(grant_of(&view, grant_id, self.now_ms(&view))?),
            write: Some(written.info),
        })
    }

    /// Returns one page of the matching approvals. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_approvals(
        &self,
        caller: &Caller,
        request: wire::ListApprovalsRequest,
    ) -> Result<wire::ListApprovalsResponse, Error> {
        let mut query = Query::new(
            &kinds::APPROVALS,
            request.query,
            request.page.as_ref(),
            &request.state,
        )?;
        let (view, info) = self.read(request.read).await?;
        query.is_viewer = viewer::is_viewer(caller);
        query.subject = match request.subject.as_str() {
            "" => None,
            text => Some(Subject::parse(text).ok_or_else(|| {
                bad_word(
                    "subject",
                    text,
                    "use pairing, grant, schedule, rollout or connection",
                )
            })?),
        };
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::APPROVALS).into_iter();
        let approvals = records
            .map(|record| approval_info(&view, record, found.now))
            .collect();
        Ok(wire::ListApprovalsResponse {
            approvals,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Returns one approval, by id or unique id prefix.
    pub async fn get_approval(
        &self,
        _caller: &Caller,
        request: wire::GetApprovalRequest,
    ) -> Result<wire::GetApprovalResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::approval(&view, &request.id)?;
        Ok(wire::GetApprovalResponse {
            approval: Some(approval_of(&view, id, self.now_ms(&view))?),
            read: Some(info),
        })
    }

    /// Waits up to `wait_ms` (at most 300,000) until an approval is no longer pending, and returns it.
    ///
    /// Fails with [`Error::Busy`], or with [`Error::Stale`] as soon as this replica is partitioned and could miss the
    /// decision.
    pub async fn wait_approval(
        &self,
        _caller: &Caller,
        request: wire::WaitApprovalRequest,
    ) -> Result<wire::GetApprovalResponse, Error> {
        self.barrier().await?;
        let id = selector::approval(&self.replica().view(), &request.id)?;
        let waits = |view: &dyn Read| {
            let found = records::approval(view, id);
            let now = self.now_ms(view);
            found.is_some_and(|found| records::approval_status(&found, now) == ApprovalState::Pending)
        };
        let wait = bounded_wait(request.wait_ms.into(), Duration::ZERO, DISPATCH_WAIT_MAX);
        let seen = self.waiters().until(id, wait, || {
            let view = self.replica().view();
            let over = !waits(&view);
            (view, over || self.check_fresh().is_err())
        });
        let view = seen.await?;
        if waits(&view) {
            self.check_fresh()?;
        }
        let info = self.read_info(view.index());
        Ok(wire::GetApprovalResponse {
            approval: Some(approval_of(&view, id, self.now_ms(&view))?),
            read: Some(info),
        })
    }

    /// Lists grants, oldest first, optionally in one state. Fails with [`Error::Invalid`] for a bad state or page.
    pub async fn list_grants(
        &self,
        _caller: &Caller,
        request: wire::ListGrantsRequest,
    ) -> Result<wire::ListGrantsResponse, Error> {
        let wanted = match request.state.as_str() {
            "" | "all" => None,
            text => Some(GrantState::parse(text).ok_or_else(|| bad_state(text, &grant_states()))?),
        };
        let (view, info) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let limit = page_size(request.page.as_ref());
        let mut after = page_start(request.page.as_ref())?;
        let mut items = Vec::new();
        while items.len() <= limit {
            let page = match wanted {
                // Scan all grants: one that expired, or whose approver was removed, may still be stored as live.
                None | Some(GrantState::Expired | GrantState::Revoked) => {
                    records::grants(&view, after, limit)
                }
                Some(state) => records::grants_by_state(&view, state, after, limit),
            };
            let Some(last) = page.last() else { break };
            after = Some(last.id);
            let seen = page.into_iter().map(|record| grant_info(&view, record, now));
            items.extend(seen.filter(|seen| wanted.is_none_or(|wanted| seen.state == wanted.as_str())));
        }
        let next = next_page(&mut items, limit, |seen| seen.id.clone());
        Ok(wire::ListGrantsResponse {
            grants: items,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(info),
        })
    }

    /// Returns one grant, by id or unique id prefix.
    pub async fn get_grant(
        &self,
        _caller: &Caller,
        request: wire::GetGrantRequest,
    ) -> Result<wire::GetGrantResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::grant(&view, &request.id)?;
        Ok(wire::GetGrantResponse {
            grant: Some(grant_of(&view, id, self.now_ms(&view))?),
            read: Some(info),
        })
    }

    /// Returns the approval policy.
    pub async fn approval_policy(
        &self,
        _caller: &Caller,
        request: wire::GetApprovalPolicyRequest,
    ) -> Result<wire::GetApprovalPolicyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        Ok(wire::GetApprovalPolicyResponse {
            policy: Some(policy_info(records::policy(&view))),
            read: Some(info),
        })
    }

    /// Sets the approval policy. Requires the admin role. Rejected if a duration is out of range.
    pub async fn set_approval_policy(
        &self,
        caller: &Caller,
        request: wire::SetApprovalPolicyRequest,
    ) -> Result<wire::SetApprovalPolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let asked = request.policy.unwrap_or_default();
        let policy = policy_of(&self.replica().view(), &asked);
        let written = self
            .write(request_id, caller.actor(), SetPolicy { policy })
            .await?;
        Ok(wire::SetApprovalPolicyResponse {
            policy: Some(policy_info(records::policy(&self.replica().view()))),
            write: Some(written.info),
        })
    }
}

/// Builds the approval policy that a caller asks for.
pub(crate) fn policy_of(view: &dyn Read, asked: &wire::ApprovalPolicy) -> Policy {
    let has_level = cluster::has(view, Feature::BoundApprovals);
    let connections = asked
        .connections
        .as_ref()
        .map(|list| match port_names(list).join(",") {
            list if ["", "none", "never", "no", "false"].contains(&&*list) => NO_PORTS.to_owned(),
            list if ["*", "on", "always", "yes", "true"].contains(&&*list) => ALL_PORTS.to_owned(),
            list => list,
        });
    Policy {
        connections: connections.filter(|it| it != NO_PORTS || cluster::has(view, Feature::Ports)),
        // Below feature level 5 these settings do not exist and are off, so omit "off" from the command.
        forbid_unbound: asked.forbid_unbound.filter(|forbids| *forbids || has_level),
        rollouts_above: asked.rollouts_above.filter(|limit| *limit >= 0 || has_level),
        four_eyes: asked.four_eyes,
        timeout: asked.timeout_ms,
        max_timebox: asked.max_timebox_ms,
        set_at: 0,
        set_by: String::new(),
    }
}

/// The sorted names in a list of ports with commas or spaces.
pub(crate) fn port_names(list: &str) -> Vec<String> {
    let names = list
        .split(',')
        .flat_map(str::split_whitespace)
        .map(str::to_lowercase);
    Vec::from_iter(std::collections::BTreeSet::from_iter(names))
}

/// Returns a field that may be set in the grant request or in its nested `run`. Fails if the two values differ.
fn either<'a>(field: &'static str, outer: &'a str, nested: &'a str) -> Result<&'a str, Error> {
    match (outer, nested) {
        ("", value) | (value, "") => Ok(value),
        _ if outer == nested => Ok(outer),
        _ => Err(Error::invalid(
            field,
            "`run` has a different value",
            "give it once",
        )),
    }
}

fn approval_of(view: &dyn Read, id: Id, now: u64) -> Result<wire::ApprovalInfo, Error> {
    let found = records::approval(view, id).ok_or_else(|| Reject::new(Code::NoSuchApproval, [&id]))?;
    let terms = match (&found.rollout, &found.access) {
        (Some(scope), _) => Some(scope.terms(view, found.subject_id)),
        (_, Some(access)) => Some(access.terms(view)),
        _ => records::run_of_approval(view, id).map(|run| records::terms(&run)),
    };
    let mut info = approval_info(view, found, now);
    if let Some((prompt, terms)) = info.prompt.as_mut().zip(terms) {
        let term = |(name, value): (&str, String)| wire::RunTerm {
            name: name.to_owned(),
            value,
        };
        prompt.terms = terms.into_iter().map(term).collect();
    }
    Ok(info)
}

fn grant_of(view: &dyn Read, id: Id, now: u64) -> Result<wire::GrantInfo, Error> {
    let found = records::grant(view, id).ok_or_else(|| Reject::new(Code::NoSuchGrant, [&id]))?;
    Ok(grant_info(view, found, now))
}

fn grant_states() -> Vec<&'static str> {
    GrantState::ALL.iter().map(|state| state.as_str()).collect()
}

fn bad_state(text: &str, states: &[&str]) -> Error {
    bad_word("state", text, format!("use one of {}, all", states.join(", ")))
}

fn bad_word(field: &'static str, text: &str, next: impl Into<String>) -> Error {
    Error::bad_value(field, text, "a valid value", next)
}
