//! `palyra operator` and `palyra whoami`: manage the people and services that may use the cluster.

mod add;
pub(crate) mod certificates;
mod forget;
mod remove;
mod set;
mod terms;

use clap::Subcommand;
use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{ListOperatorsRequest, OperatorInfo, RestoreOperatorRequest, WhoAmIResponse};
use serde::Serialize;

use self::terms::TermsView;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, Source, note, view};
use crate::shared::watch::watch;
use crate::shared::{rights, teams};

/// The subcommands of `palyra operator`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List operators
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra operator ls -o wide\n  palyra operator ls -w"
    )]
    Ls {
        /// Keep running and print each change, until interrupted
        #[arg(short, long)]
        watch: bool,
    },
    /// Add an operator and write a credential file for them. The private key is generated on this machine
    #[command(
        after_help = "Example:\n  palyra operator add anna --role operator --out anna.json\n  \
                            palyra operator add omar --role operator --team north --work-only --expires 90d\n  \
                            palyra operator add automation --role admin --service\n\n\
                            On Anna's machine: palyra context add prod --credential anna.json"
    )]
    Add(add::Add),
    /// Change the teams, rights or expiry of an operator. The work that they may no longer do stops
    #[command(after_help = "Example:\n  palyra operator set anna --team north,east\n  \
        palyra operator set anna --all-teams --work-only\n  palyra operator set anna --allow read,jobs --expires 30d")]
    Set(set::Set),
    /// Show one operator and its certificates
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra operator describe anna"
    )]
    Describe {
        /// The operator's name
        name: String,
    },
    /// Renew this context's certificate. Copies of the old credential stop working. Renewal also happens automatically
    /// in the last third of the lifetime, unless the credential was imported from a file
    #[command(after_help = "Example:\n  palyra operator renew\n  palyra operator renew --ttl 90d")]
    Renew(certificates::Renew),
    /// Revoke an operator's certificate, and cancel the work started with it or with the certificates it replaced
    #[command(
        after_help = "Example:\n  palyra operator revoke-certificate 0f3a9c1e77 --reason \"laptop stolen\""
    )]
    RevokeCertificate(certificates::Revoke),
    /// Remove an operator, revoke their credentials, cancel their remaining work and delete their memory items
    #[command(
        after_help = "Example:\n  palyra operator remove anna --reason \"left the team\"\n  \
        palyra operator remove anna --transfer-to automation --changed-since 3h --dry-run"
    )]
    Remove(remove::Remove),
    /// Hand an operator's deployments, schedules, receivers, exports and enrolment keys to another operator
    #[command(after_help = "Example:\n  palyra operator transfer anna --to automation")]
    Transfer(remove::Transfer),
    /// Delete the records of single sign-on (SSO) users who were removed, to free capacity. They still cannot sign in
    #[command(
        after_help = "Example:\n  palyra operator forget anna_example.com\n  palyra operator forget --removed"
    )]
    Forget(forget::Forget),
    /// Allow a single sign-on (SSO) user who was removed to sign in again
    #[command(after_help = "Example:\n  palyra operator restore anna_example.com")]
    Restore {
        /// The operator's name
        name: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// Runs a subcommand of `palyra operator`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let mut session = global.open()?;
    match verb {
        Verb::Ls { watch: true } => {
            let fetch = async |client: Client| operators(&client).await;
            watch(&session.client, global.out(), usize::MAX, fetch).await?;
        }
        Verb::Ls { watch: false } => {
            let (items, source) = operators(&session.client).await?;
            global.out().list(&items, source)?;
            let audience = items.iter().find_map(|item| item.terms.audience());
            if let Some(audience) = audience.filter(|_| global.output.is_table()) {
                note(&format!(
                    "the ID tokens of pipelines need the audience {audience}"
                ));
            }
        }
        Verb::Describe { name } => certificates::show(global, &session.client, name).await?,
        Verb::Renew(renew) => {
            session.stop_trust_updates().await;
            certificates::renew(global, &session, renew).await?;
            return Ok(());
        }
        Verb::RevokeCertificate(revoke) => certificates::revoke(global, &session.client, revoke).await?,
        Verb::Add(add) => add::run(global, &session, add).await?,
        Verb::Set(set) => set.run(global, &session.client).await?,
        Verb::Forget(which) => forget::run(global, &session.client, which).await?,
        Verb::Restore { name, reason } => {
            let request = RestoreOperatorRequest {
                request_id: global.request_id(),
                name: name.clone(),
                reason,
            };
            let answer = session.client.restore_operator(request).await?;
            let view = serde_json::json!({ "restored": name });
            global
                .out()
                .one(&view, answer.write.into(), &[("restored", name)])?;
        }
        Verb::Remove(remove) => remove.run(global, &session.client).await?,
        Verb::Transfer(transfer) => transfer.run(global, &session.client).await?,
    }
    session.close().await;
    Ok(())
}

async fn operators(client: &Client) -> Result<(Vec<OperatorView>, Source)> {
    let answer = client.list_operators(ListOperatorsRequest::default()).await?;
    let items = answer.operators.into_iter().map(OperatorView::from).collect();
    Ok((items, answer.read.into()))
}

view! {
    /// An operator, in the form that the CLI prints.
    #[derive(Debug, Clone, Default, Serialize)]
    struct OperatorView from info: OperatorInfo {
        #[serde(flatten)]
        terms: TermsView = TermsView::of(&info),
        name: String,
        role: String,
        status: String,
        created_at: Moment = Moment(info.created_at_ms),
        created_by: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        teams: Vec<String>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        work_only: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        company_login: Option<String> = info.company.map(|person| person.login),
    }
}

impl Record for OperatorView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("ROLE").cell(|row, _| row.role.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("ADDED").cell(|row, now| row.created_at.to_text(now)),
        text("LIMITED TO")
            .if_filled()
            .cell(|row, _| rights::cell(&row.teams, row.work_only, &row.terms.allow)),
        column("EXPIRES")
            .if_filled()
            .cell(|row, now| row.terms.expires_at.map(|at| at.to_text(now)).unwrap_or_default()),
        column("KIND")
            .if_filled()
            .cell(|row, _| if row.terms.service { "service" } else { "" }.to_owned()),
        wide("ADDED BY").cell(|row, _| row.created_by.clone()),
        wide("COMPANY LOGIN").cell(|row, _| row.company_login.clone().unwrap_or_default()),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

#[derive(Serialize)]
struct Identity<'a> {
    #[serde(flatten)]
    operator: OperatorView,
    cluster_id: String,
    context: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<crate::nouns::token::TokenView>,
    certificate_not_after: Moment,
}

/// Prints the identity that the cluster sees for this context's credential.
pub(crate) async fn whoami(global: &Global) -> Result {
    let session = global.open()?;
    let answer = session.client.whoami().await?;
    print_identity(
        global.out(),
        &session.name,
        answer,
        crate::shared::bearer::from_environment().is_some(),
    )?;
    session.close().await;
    Ok(())
}

pub(crate) fn print_identity(
    out: Out,
    context: &str,
    answer: WhoAmIResponse,
    from_environment: bool,
) -> Result {
    let ends = Moment(answer.certificate_not_after_ms).to_text(wall_ms());
    let shown = match &answer.token {
        Some(token) if !from_environment => ("token", format!("{}; expires {ends}", token.name)),
        Some(token) => (
            "token",
            format!("{}, from PALYRA_TOKEN; expires {ends}", token.name),
        ),
        None => ("certificate", format!("expires {ends}")),
    };
    let lists = [
        answer.operator.as_ref().map(|operator| operator.allow.as_slice()),
        answer.token.as_ref().map(|token| token.allow.as_slice()),
    ];
    // A token's list is within its operator's, unless that has changed since; `palyra can-i --list` is exact.
    let allowed = rights::fact(
        lists
            .into_iter()
            .flatten()
            .rfind(|list| !list.is_empty())
            .unwrap_or_default(),
    );
    let identity = Identity {
        token: answer.token.map(Into::into),
        operator: answer.operator.map(OperatorView::from).unwrap_or_default(),
        cluster_id: answer.cluster_id,
        context,
        certificate_not_after: Moment(answer.certificate_not_after_ms),
    };
    let [limit, work_only] = teams::facts(&identity.operator.teams, identity.operator.work_only);
    let facts = [
        ("operator", identity.operator.name.clone()),
        ("role", identity.operator.role.clone()),
        allowed,
        limit,
        work_only,
        ("cluster", identity.cluster_id.clone()),
        ("context", context.to_owned()),
        shown,
    ];
    out.one(&identity, Source::from(answer.read), &facts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check;

    #[test]
    fn operator_list_fits_an_80_column_terminal() {
        let operator = |name: &str, role: &str| {
            OperatorView::from(OperatorInfo {
                name: name.to_owned(),
                role: role.to_owned(),
                status: "active".to_owned(),
                created_at_ms: 1,
                ..OperatorInfo::default()
            })
        };
        check::list(
            &[
                operator("anna-from-the-north", "operator"),
                operator("ci", "viewer"),
            ],
            3_599_000,
        );
    }
}
