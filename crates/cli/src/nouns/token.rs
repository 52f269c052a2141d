//! `palyra token`: manages the bearer tokens that programs use with the HTTP API.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::access::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest, TokenInfo};
use palyra_types::Feature;
use serde::Serialize;

use crate::nouns::approval::require_binding;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide, yes_no};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Format, Record, Source, view};
use crate::shared::{features, rights, teams};

/// The subcommands of `palyra token`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create an API token that acts on your behalf. It is printed only once
    #[command(
        visible_alias = "add",
        after_help = "Example:\n  palyra token create --name ci --role viewer --ttl 12h\n  \
                      palyra token create ci --allow read,push=shop,deploy=shop\n  \
                      export PALYRA_TOKEN=$(palyra token create ci --role viewer -o name)"
    )]
    Create(Create),
    /// List your tokens. Admins see the tokens of all operators
    #[command(visible_alias = "list", after_help = "Example:\n  palyra token ls")]
    Ls,
    /// Show a token's role and expiry. The token's secret is never shown
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra token describe ci")]
    Describe {
        /// The token's owner. Needed only if several operators have a token with this name
        #[arg(long)]
        operator: Option<String>,
        /// The token's name
        name: String,
    },
    /// Revoke a token and the tokens created with it, and cancel the work that they started
    #[command(visible_alias = "remove", after_help = "Example:\n  palyra token revoke ci")]
    Revoke(Revoke),
}

/// The role of a token or session.
#[derive(Debug, Clone, Copy, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Role {
    /// Read-only access
    Viewer,
    /// Can pair machines, start work and revoke devices
    Operator,
    /// Like operator, and can also manage operators and replicas
    Admin,
}

/// The options of `palyra token create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The token's name. It may contain a-z, 0-9, '.', '-' and '_'
    #[arg(required_unless_present = "named")]
    name: Option<String>,
    /// The token's name, as an alternative to the positional argument
    #[arg(long = "name", value_name = "NAME", conflicts_with = "name")]
    named: Option<String>,
    #[command(flatten)]
    rights: rights::Allow,
    /// The token's role. It cannot exceed your own. Default: viewer, or the lowest role that can use --allow
    #[arg(long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// The token's lifetime, at most one year
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", default_value = "1h")]
    ttl: Duration,
    /// Let an admin token add operators, replicas and root CAs. These stay valid after the token expires
    #[arg(long)]
    issue_credentials: bool,
    /// Forbid the token, and any token or session created with it, to decide approvals. It can still start work
    #[arg(long, conflicts_with = "issue_credentials")]
    no_approve: bool,
    /// Let the token connect to the ports of nodes, as far as its role and the policies allow
    #[arg(long)]
    connect: bool,
    /// Let the token change what you and your other tokens made, as in release 0.3. Default: only what it made itself
    #[arg(long)]
    shared_ownership: bool,
    #[command(flatten)]
    restriction: teams::Restriction,
}

impl Create {
    fn request(&self, global: &Global) -> CreateTokenRequest {
        CreateTokenRequest {
            connect: self.connect,
            shared_ownership: self.shared_ownership,
            request_id: global.request_id(),
            name: self.name.clone().or(self.named.clone()).unwrap_or_default(),
            role: self.role.map(|role| role.to_string()).unwrap_or_default(),
            allow: self.rights.allow.clone(),
            issue_credentials: self.issue_credentials,
            no_approve: self.no_approve,
            ttl_ms: millis(self.ttl),
            teams: self.restriction.teams.clone(),
            work_only: self.restriction.work_only,
        }
    }

    /// Refuses the options that an older replica would ignore.
    async fn require_features(&self, client: &palyra_client::Client) -> Result {
        if self.no_approve {
            require_binding(client, "--no-approve").await?;
        }
        if self.connect {
            features::require(client, Feature::Ports, "--connect").await?;
        }
        if self.shared_ownership {
            features::require(client, Feature::SharedOwnership, "--shared-ownership").await?;
        }
        rights::require(client, self.rights.is_given(), "--allow").await?;
        self.rights.warn();
        teams::require(client, self.restriction.is_given()).await
    }
}

/// The options of `palyra token revoke`.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The token's name
    name: String,
    /// The token's owner. Default: you
    #[arg(long, default_value = "", hide_default_value = true)]
    operator: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// Runs a subcommand of `palyra token`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Create(create) => {
            create.require_features(client).await?;
            let request = create.request(global);
            let answer = client.create_token(request).await?;
            let view = TokenView::from(answer.token.unwrap_or_default());
            if create.no_approve && !view.no_approve {
                // After a failover, an older replica ignored `--no-approve`. Do not print the secret of that token.
                return Err(features::too_old(Feature::BoundApprovals, "--no-approve"));
            }
            if create.rights.is_given() && view.allow.is_empty() {
                return Err(features::too_old(Feature::NamedRights, "--allow"));
            }
            let [limit, work_only] = teams::facts(&view.teams, view.work_only);
            let facts = [
                ("token", answer.secret.clone()),
                ("role", view.role.clone()),
                rights::fact(&view.allow),
                limit,
                work_only,
                ("approves", view.approves()),
                ("expires", view.expires_at.new_expiry_text(wall_ms())),
                (
                    "next",
                    "save it now, it is not shown again; palyra token ls shows its name".to_owned(),
                ),
            ];
            let made = Created {
                token: answer.secret,
                about: view,
            };
            if out.format == Format::Name {
                // `-o name` prints the secret itself, so that scripts can capture it.
                out.write(&format!("{}\n", made.token))?;
            } else {
                out.one(&made, answer.write.into(), &facts)?;
            }
        }
        Verb::Ls => {
            let (items, source) = tokens(client).await?;
            out.list(&items, source)?;
        }
        Verb::Describe { name, operator } => {
            let (items, source) = tokens(client).await?;
            let token = find(&items, &name, operator.as_deref())?;
            out.one(token, source, &token.facts())?;
        }
        Verb::Revoke(revoke) => {
            let request = RevokeTokenRequest {
                request_id: global.request_id(),
                name: revoke.name.clone(),
                operator: revoke.operator,
                reason: revoke.reason,
            };
            let answer = client.revoke_token(request).await?;
            crate::shared::stopped::print(
                out,
                ("revoked", &revoke.name),
                answer.write,
                &answer.stopped,
                answer.stopped_count,
            )?;
        }
    }
    session.close().await;
    Ok(())
}

/// Finds the token with this name. The name can be ambiguous, because an admin sees all operators' tokens.
fn find<'a>(items: &'a [TokenView], name: &str, operator: Option<&str>) -> Result<&'a TokenView> {
    let mut found = items
        .iter()
        .filter(|token| token.name == name && operator.is_none_or(|owner| owner == token.operator));
    match (found.next(), found.next()) {
        (Some(token), None) => Ok(token),
        (None, _) => Err(Failure::local(
            Class::NotFound,
            format!("there is no token {name}"),
            "palyra token ls",
        )),
        (Some(first), Some(_)) => Err(Failure::local(
            Class::Conflict,
            format!("several operators have a token {name}"),
            format!("palyra token describe {name} --operator {}", first.operator),
        )),
    }
}

async fn tokens(client: &Client) -> Result<(Vec<TokenView>, Source)> {
    let answer = client.list_tokens(ListTokensRequest::default()).await?;
    Ok((
        answer.tokens.into_iter().map(TokenView::from).collect(),
        answer.read.into(),
    ))
}

#[derive(Serialize)]
struct Created {
    token: String,
    #[serde(flatten)]
    about: TokenView,
}

view! {
    /// A token, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct TokenView from info: TokenInfo {
        name: String,
        operator: String,
        role: String,
        created_at: Moment = Moment(info.created_at_ms),
        expires_at: Moment = Moment(info.expires_at_ms),
        last_used_at: Moment = Moment(info.last_used_at_ms),
        issue_credentials: bool,
        no_approve: bool,
        connect: bool,
        shared_ownership: bool,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        teams: Vec<String>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        work_only: bool,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        allow: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        used_rights: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        unused_rights: Vec<String>,
    }
}

impl TokenView {
    fn approves(&self) -> String {
        let is_listed = self.allow.is_empty() || self.allow.iter().any(|right| right == "approve");
        if self.no_approve || self.role == "viewer" || !is_listed {
            "no"
        } else {
            "yes"
        }
        .to_owned()
    }

    /// The labelled lines that describe this token in table output.
    fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let [limit, work_only] = teams::facts(&self.teams, self.work_only);
        vec![
            ("token", self.name.clone()),
            ("operator", self.operator.clone()),
            ("role", self.role.clone()),
            rights::fact(&self.allow),
            limit,
            work_only,
            ("approves", self.approves()),
            ("created", self.created_at.to_text(now)),
            ("expires", self.expires_at.to_text(now)),
            ("last used", self.last_used_at.to_text(now)),
            ("has used", self.used_rights.join(", ")),
            ("issues credentials", yes_no(self.issue_credentials)),
            ("connects to ports", yes_no(self.connect)),
            ("shared ownership", yes_no(self.shared_ownership)),
        ]
    }
}

impl Record for TokenView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("OPERATOR").cell(|row, _| row.operator.clone()),
        column("ROLE").cell(|row, _| row.role.clone()),
        column("CREATED").cell(|row, now| row.created_at.to_text(now)),
        column("ENDS").cell(|row, now| row.expires_at.to_text(now)),
        column("LAST USED").cell(|row, now| row.last_used_at.to_text(now)),
        column("APPROVES").cell(|row, _| row.approves()),
        text("LIMITED TO")
            .if_filled()
            .cell(|row, _| rights::cell(&row.teams, row.work_only, &row.allow)),
        wide("CONNECTS").cell(|row, _| yes_no(row.connect)),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}
