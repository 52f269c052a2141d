//! [`Visitor`] represents a signed-in browser. Console pages use it to call this process's gRPC services.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use palyra_console::{Calls, Failure, Offer, Params, Settings, Visit};
use palyra_control::calls::{Access, row};
use palyra_control::{Error, Refusal, TokenSecret};
use palyra_state::access::TokenKind;
use palyra_state::rights::Rights;
use palyra_state::rights::permissions::READ;
use palyra_state::teams::Teams;
use palyra_state::{Code, Id, policy};
use prost_reflect::DynamicMessage;

use crate::handlers::api::auth::Principal;
use crate::handlers::api::json::{BadRequest, Reader};
use crate::handlers::api::problem::Problem;
use crate::handlers::api::{Api, browser};

pub(super) struct Visitor {
    pub(super) api: Arc<Api>,
    pub(super) principal: Principal,
    /// The session's secret. It is needed to create hand-over tickets, which move the session to another replica.
    pub(super) cookie: String,
    settings: Settings,
    /// The rights when the request began. They only hide what the calls would refuse.
    rights: Rights,
    /// The number of calls made for this request.
    pub(super) calls: AtomicU32,
}

impl Visitor {
    pub(super) async fn of(api: &Arc<Api>, parts: &Parts) -> Result<Visitor, Error> {
        let cookie = browser::cookie(&parts.headers, browser::COOKIE).ok_or(Refusal::NoToken)?;
        let principal = api
            .authenticate(parts, TokenSecret::parse(TokenKind::Session, cookie))
            .await?;
        let identity = &principal.identity;
        Ok(Visitor {
            rights: api.control.rights_of(identity),
            api: Arc::clone(api),
            principal,
            cookie: cookie.to_owned(),
            settings: super::settings(parts),
            calls: AtomicU32::new(0),
        })
    }

    /// Builds the context for a page. The rights only hide or disable buttons; each call is authorised separately.
    pub(super) fn visit(&self) -> Visit<'_> {
        let (control, identity) = (&self.api.control, &self.principal.identity);
        let standing = match control.admit_local_call(identity, Access::view(READ)) {
            Ok((own, _)) => own.standing(),
            Err(_) => control.within(Some(Teams::default())).standing(),
        };
        let principal = policy::Principal {
            role: self.rights.role().into(),
            ..policy::Principal::default()
        };
        Visit {
            calls: self,
            root: &self.api.console.root,
            operator: identity.id.id().to_owned(),
            role: self.rights.role(),
            sees_results: self.rights.sees_results(),
            overrides_owners: principal.overrides_owners(),
            teams: self
                .rights
                .teams()
                .map(|teams| teams.names().to_vec())
                .unwrap_or_default(),
            settings: self.settings.clone(),
            replica: standing.name,
            replica_names: standing.names,
            enrol_addr: standing.enrol_addr,
            has_quorum: standing.has_quorum,
            fleet: standing.fleet,
            uses_workers: standing.uses_workers,
            uses_models: standing.uses_models,
            now_ms: standing.now_ms,
            request_id: Id::from_bytes(palyra_platform::ulid_bytes_at(standing.now_ms)).to_string(),
        }
    }

    async fn ask(&self, name: &str, fields: Params) -> Result<Bytes, Problem> {
        let api = &self.api;
        self.calls.fetch_add(1, Ordering::Relaxed);
        let call = row(name).and_then(|(path, _)| api.calls.get(path));
        let call = call.ok_or_else(|| {
            api.fail(&Error::Internal(format!(
                "the console made the unknown call {name}"
            )))
        })?;
        let takes = |field| call.input.get_field_by_name(field).is_some();
        let fields = fields.and(
            "read.consistency",
            if takes("read") { "CONSISTENCY_LOCAL" } else { "" },
        );
        let (mut request, reader) = (
            DynamicMessage::new(call.input.clone()),
            Reader { forms: &api.forms },
        );
        for (field, value) in fields
            .pairs()
            .filter(|(field, _)| *field != "request_id" || takes("request_id"))
        {
            let wrong = |wrong: BadRequest| {
                api.fail(&Error::invalid(
                    "request",
                    format!("{field}: {}", wrong.cause),
                    "correct it",
                ))
            };
            match field {
                Params::JSON => reader.read_body(&mut request, value.as_bytes()),
                _ => reader.read_parameter(&mut request, field, value),
            }
            .map_err(wrong)?;
        }
        let refused = |status| Problem::from_status(&status, api.control.replica_id());
        let mut answers = api
            .follow(call, Arc::clone(&self.principal.peer), &request)
            .await
            .map_err(refused)?;
        let mut last = Bytes::new();
        while let Some(answer) = answers.message().await.map_err(refused)? {
            last = answer;
        }
        Ok(last)
    }
}

impl Calls for Visitor {
    fn call<'a>(&'a self, call: &'a str, request: Params) -> BoxFuture<'a, Result<Bytes, Failure>> {
        Box::pin(async move { self.ask(call, request).await.map_err(Problem::into_detail) })
    }

    fn offer(&self, call: &str) -> Offer {
        let Some((_, access)) = row(call) else {
            return Offer::Hidden;
        };
        if access.teams.check(&self.rights).is_err() {
            return Offer::Hidden;
        }
        let Err(reject) = self.api.control.check_access(&self.rights, access) else {
            return Offer::Enabled;
        };
        match reject.kind() {
            Code::WorkOnly | Code::RightMissing => Offer::Hidden,
            Code::RoleTooLow => Offer::NeedsRole(access.permission.role()),
            Code::TokenCannotIssue => {
                Offer::Disabled("sign in with: palyra console --issue-credentials".to_owned())
            }
            _ => Offer::Disabled(reject.message()),
        }
    }
}
