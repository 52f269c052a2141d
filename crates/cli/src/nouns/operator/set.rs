//! `palyra operator set`: changes an operator's teams, rights, expiry or pipeline.

use clap::{ArgGroup, Args};
use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{ListOperatorsRequest, SetOperatorRequest};

use super::terms::Terms;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::Moment;
use crate::shared::{rights, stopped, teams};

/// The options of `palyra operator set`. What they leave out stays as it is.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args([
    "teams", "work_only", "all_teams", "no_work_only", "allow", "all_rights", "expires",
    "issuer", "claims", "issuer_ca", "token_ttl",
]))]
pub(crate) struct Set {
    /// The operator's name
    name: String,
    #[command(flatten)]
    restriction: teams::Restriction,
    /// End the limit to teams
    #[arg(long, conflicts_with = "teams")]
    all_teams: bool,
    /// End the limit to work
    #[arg(long, conflicts_with = "work_only")]
    no_work_only: bool,
    #[command(flatten)]
    terms: Terms,
    /// End the limit to a list of rights
    #[arg(long, conflicts_with = "allow")]
    all_rights: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Set {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        teams::require(client, true).await?;
        self.terms.require(client).await?;
        rights::require(client, self.all_rights, "--all-rights").await?;
        let mut present = None;
        if self.terms.has_pipeline() {
            let all = client
                .list_operators(ListOperatorsRequest::default())
                .await?
                .operators;
            present = all
                .into_iter()
                .find(|operator| operator.name == self.name)
                .and_then(|operator| operator.pipeline);
        }
        let work_only = self.restriction.work_only;
        let request = SetOperatorRequest {
            request_id: global.request_id(),
            name: self.name,
            teams: self.restriction.teams,
            all_teams: self.all_teams,
            work_only: (work_only || self.no_work_only).then_some(work_only),
            reason: self.reason,
            pipeline: self.terms.pipeline(present.clone())?,
            expires_at_ms: self.terms.expires.map(|moment| moment.0),
            allow: self.terms.rights.allow,
            all_rights: self.all_rights,
        };
        if self.dry_run.is_on {
            return dry_run::show(global, client, Change::Operator(request)).await;
        }
        let answer = client.set_operator(request).await?;
        let operator = answer.operator.unwrap_or_default();
        teams::note_new(&answer.new_teams);
        match rights::cell(&operator.teams, operator.work_only, &operator.allow).as_str() {
            "" => note(&format!("{} has no limit now", operator.name)),
            limits => note(&format!("{} is now limited to: {limits}", operator.name)),
        }
        if operator.expires_at_ms != 0 {
            note(&format!(
                "{} expires {}",
                operator.name,
                Moment(operator.expires_at_ms).to_text(wall_ms())
            ));
        }
        if present.is_some() && present != operator.pipeline {
            note("the tokens of earlier sign-ins are revoked, so a running job must sign in again");
        }
        if operator.company.is_some() {
            note("warning: at their next sign-in, their company groups set the limits again");
        }
        let fact = ("operator", operator.name.as_str());
        stopped::print(
            global.out(),
            fact,
            answer.write,
            &answer.stopped,
            answer.stopped_count,
        )
    }
}
