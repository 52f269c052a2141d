//! `palyra token`: what programs show to the HTTP API.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::access::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest, TokenInfo};
use serde::Serialize;

use crate::approval::{require_binding, too_old};
use crate::failure::{Failure, Result};
use crate::output::table::{Column, column};
use crate::output::time::{Moment, millis, parse_limit};
use crate::output::{Format, Record, Source};
use crate::session::Global;

/// What can be done about tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Makes a token that acts as you, and shows it this once
    #[command(
        visible_alias = "add",
        after_help = "Example:\n  palyra token create --name ci --role viewer --ttl 12h\n  \
                      palyra token create agent --role operator --no-approve\n  \
                      export PALYRA_TOKEN=$(palyra token create ci --role viewer -o name)"
    )]
    Create(Create),
    /// Lists your tokens; an admin sees everybody's
    #[command(visible_alias = "list", after_help = "Example:\n  palyra token ls")]
    Ls,
    /// Shows what a token may do, and until when; not the token itself
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra token describe ci")]
    Describe {
        /// Whose it is, when several operators have a token of this name
        #[arg(long)]
        operator: Option<String>,
        /// The token's name
        name: String,
    },
    /// Revokes a token and the tokens made with it, and stops their work
    #[command(visible_alias = "remove", after_help = "Example:\n  palyra token revoke ci")]
    Revoke(Revoke),
}

/// What a token may do.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Role {
    /// Reads.
    Viewer,
    /// Pairs, dispatches, revokes devices.
    Operator,
    /// Changes operators and replicas.
    Admin,
}

impl Role {
    /// The role as the cluster spells it.
    pub(crate) fn name(self) -> String {
        self.to_possible_value()
            .map(|role| role.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// What is made.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// What the token is called: a-z, 0-9, '.', '-', '_'
    #[arg(required_unless_present = "named")]
    name: Option<String>,
    /// The name, as an option
    #[arg(long = "name", value_name = "NAME", conflicts_with = "name")]
    named: Option<String>,
    /// What the token may do; not more than you
    #[arg(long, value_enum, ignore_case = true, default_value = "viewer")]
    role: Role,
    /// How long it is good, at most a year
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", default_value = "1h")]
    ttl: Duration,
    /// Let an admin token also add operators, replicas and roots, which outlive it
    #[arg(long)]
    issue_credentials: bool,
    /// The token can start work but cannot decide approvals. Tokens and sessions made with it inherit this
    #[arg(long, conflicts_with = "issue_credentials")]
    no_approve: bool,
}

/// What is ended.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The token's name
    name: String,
    /// Whose it is; without it yours
    #[arg(long, default_value = "", hide_default_value = true)]
    operator: String,
    /// Why; kept in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// Does what was asked about tokens.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Create(create) => {
            if create.no_approve {
                require_binding(client, "--no-approve").await?;
            }
            let request = CreateTokenRequest {
                request_id: global.request_id(),
                name: create.name.or(create.named).unwrap_or_default(),
                role: create.role.name(),
                issue_credentials: create.issue_credentials,
                no_approve: create.no_approve,
                ttl_ms: millis(create.ttl),
            };
            let answer = client.create_token(request).await?;
            let view = TokenView::from(answer.token.unwrap_or_default());
            if create.no_approve && !view.no_approve {
                // The request failed over to an older replica. Nobody gets the secret of the token that it made.
                return Err(too_old("--no-approve"));
            }
            let facts = [
                ("token", answer.secret.clone()),
                ("role", view.role.clone()),
                ("approves", view.approves()),
                ("ends", view.expires_at.told(wall_ms())),
                (
                    "next",
                    "keep it now, it is not shown again; palyra token ls shows its name".to_owned(),
                ),
            ];
            let made = Created {
                token: answer.secret,
                about: view,
            };
            if out.format == Format::Name {
                // What names a token to the API is the token.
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
            crate::stopped::print(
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

/// The one token of a name. An admin sees other operators' tokens, which may share it.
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

/// A token as it is printed.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TokenView {
    name: String,
    operator: String,
    role: String,
    created_at: Moment,
    expires_at: Moment,
    last_used_at: Moment,
    issue_credentials: bool,
    no_approve: bool,
}

impl From<TokenInfo> for TokenView {
    fn from(info: TokenInfo) -> TokenView {
        TokenView {
            name: info.name,
            operator: info.operator,
            role: info.role,
            created_at: Moment(info.created_at_ms),
            expires_at: Moment(info.expires_at_ms),
            last_used_at: Moment(info.last_used_at_ms),
            issue_credentials: info.issue_credentials,
            no_approve: info.no_approve,
        }
    }
}

impl TokenView {
    fn approves(&self) -> String {
        if self.no_approve || self.role == "viewer" {
            "no"
        } else {
            "yes"
        }
        .to_owned()
    }

    /// All of it, for people.
    fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        vec![
            ("token", self.name.clone()),
            ("operator", self.operator.clone()),
            ("role", self.role.clone()),
            ("approves", self.approves()),
            ("made", self.created_at.told(now)),
            ("ends", self.expires_at.told(now)),
            ("last used", self.last_used_at.told(now)),
            (
                "issues credentials",
                if self.issue_credentials { "yes" } else { "no" }.to_owned(),
            ),
        ]
    }
}

impl Record for TokenView {
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        column("OPERATOR"),
        column("ROLE"),
        column("CREATED"),
        column("ENDS"),
        column("LAST USED"),
        column("APPROVES"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            self.operator.clone(),
            self.role.clone(),
            self.created_at.told(now_ms),
            self.expires_at.told(now_ms),
            self.last_used_at.told(now_ms),
            self.approves(),
        ]
    }
}
