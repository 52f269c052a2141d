//! `palyra session`: manages browser sessions and their sign-in secrets.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::access::v1::{
    CreateSignInRequest, CreateSignInResponse, ListSessionsRequest, RevokeSessionRequest, SessionInfo,
};
use palyra_types::Feature;
use serde::Serialize;

use crate::nouns::token::Role;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Format, Record, Source, view};

/// The subcommands of `palyra session`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a one-time secret that signs a browser in as you. It expires after one minute
    #[command(after_help = "Example:\n  palyra session create --role viewer --ttl 8h")]
    Create(Create),
    /// List your browser sessions. Admins see the sessions of all operators
    #[command(visible_alias = "list", after_help = "Example:\n  palyra session ls")]
    Ls,
    /// Show the details of a browser session
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra session describe 3J5K7M9A")]
    Describe {
        /// The session's id
        id: String,
    },
    /// Revoke a session and the tokens created in it, and cancel the work that they started
    #[command(after_help = "Example:\n  palyra session revoke 3J5K7M9A --reason \"laptop lost\"")]
    Revoke {
        /// The session's id
        id: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// The options of a new session.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The session's role. Default: your own role
    #[arg(long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// How long the session lasts, at most 30 days
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", default_value = "12h")]
    ttl: Duration,
    /// Let an admin session add operators, replicas and root CAs. These stay valid after the session expires
    #[arg(long)]
    issue_credentials: bool,
    /// Forbid the session, and any token created in it, to decide approvals. It can still start work
    #[arg(long, conflicts_with = "issue_credentials")]
    no_approve: bool,
}

impl Create {
    /// Creates the sign-in secret.
    pub(crate) async fn send(self, global: &Global, client: &Client) -> Result<CreateSignInResponse> {
        let request = CreateSignInRequest {
            request_id: global.request_id(),
            role: self.role.map(|role| role.to_string()).unwrap_or_default(),
            ttl_ms: millis(self.ttl),
            issue_credentials: self.issue_credentials,
            no_approve: self.no_approve,
        };
        let answer = client.create_sign_in(request).await?;
        if self.no_approve && !answer.session.as_ref().is_some_and(|session| session.no_approve) {
            // An older replica ignored `--no-approve`. Do not show the secret; it expires within a minute.
            return Err(features::too_old(Feature::BoundApprovals, "--no-approve"));
        }
        Ok(answer)
    }
}

/// Runs a subcommand of `palyra session`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Create(options) => create(global, client, options).await?,
        Verb::Ls => {
            let (items, source) = sessions(client).await?;
            out.list(&items, source)?;
        }
        Verb::Describe { id } => {
            let (items, source) = sessions(client).await?;
            let found = find(&items, &id)?;
            out.one(found, source, &found.facts())?;
        }
        Verb::Revoke { mut id, reason } => {
            if !palyra_client::ids::is_ulid(&id) {
                id = find(&sessions(client).await?.0, &id)?.key();
            }
            let request = RevokeSessionRequest {
                request_id: global.request_id(),
                id: id.clone(),
                reason,
            };
            let answer = client.revoke_session(request).await?;
            crate::shared::stopped::print(
                out,
                ("revoked", &id),
                answer.write,
                &answer.stopped,
                answer.stopped_count,
            )?;
        }
    }
    session.close().await;
    Ok(())
}

async fn create(global: &Global, client: &Client, options: Create) -> Result {
    let answer = options.send(global, client).await?;
    let made = Created {
        secret: answer.secret,
        about: answer.session.unwrap_or_default().into(),
    };
    if global.output == Format::Name {
        return global.out().write(&format!("{}\n", made.secret));
    }
    let facts = [
        ("secret", made.secret.clone()),
        ("session", made.about.id.clone()),
        ("role", made.about.role.clone()),
        (
            "next",
            r#"within a minute: POST /v1/auth/sign-in with {"secret": "..."}"#.to_owned(),
        ),
    ];
    global.out().one(&made, answer.write.into(), &facts)
}

async fn sessions(client: &Client) -> Result<(Vec<SessionView>, Source)> {
    let answer = client.list_sessions(ListSessionsRequest::default()).await?;
    Ok((
        answer.sessions.into_iter().map(SessionView::from).collect(),
        answer.read.into(),
    ))
}

/// The session whose id starts with `text`. Fails unless exactly one matches.
fn find<'a>(items: &'a [SessionView], text: &str) -> Result<&'a SessionView> {
    let upper = text.trim().to_ascii_uppercase();
    let mut found = items
        .iter()
        .filter(|item| !upper.is_empty() && item.id.starts_with(&upper));
    let (class, message) = match (found.next(), found.next()) {
        (Some(item), None) => return Ok(item),
        (None, _) => (Class::NotFound, format!("browser session {text:?} not found")),
        (Some(_), Some(_)) => (
            Class::Conflict,
            format!("{text:?} is ambiguous: several session ids start with it"),
        ),
    };
    Err(Failure::local(class, message, "palyra session ls"))
}

#[derive(Serialize)]
struct Created {
    secret: String,
    #[serde(flatten)]
    about: SessionView,
}

view! {
    /// A session, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    struct SessionView from info: SessionInfo {
        id: String,
        operator: String,
        role: String,
        status: String,
        source: String,
        created_at: Moment = Moment(info.created_at_ms),
        expires_at: Moment = Moment(info.expires_at_ms),
        last_used_at: Moment = Moment(info.last_used_at_ms),
        issue_credentials: bool,
        no_approve: bool,
    }
}

impl SessionView {
    fn facts(&self) -> Vec<(&'static str, String)> {
        let names = [
            "operator",
            "session",
            "role",
            "status",
            "expires",
            "last used",
            "created",
            "signed in from",
        ];
        let issues = if self.issue_credentials { "yes" } else { "no" };
        let approves = if self.no_approve || self.role == "viewer" {
            "no"
        } else {
            "yes"
        };
        names
            .into_iter()
            .zip(self.cells(wall_ms()))
            .chain([
                ("issues credentials", issues.to_owned()),
                ("approves", approves.to_owned()),
            ])
            .collect()
    }
}

impl Record for SessionView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("OPERATOR").cell(|row, _| row.operator.clone()),
        column("ID").cell(|row, _| row.id.clone()),
        column("ROLE").cell(|row, _| row.role.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("ENDS").cell(|row, now| row.expires_at.to_text(now)),
        column("LAST USED").cell(|row, now| row.last_used_at.to_text(now)),
        wide("CREATED").cell(|row, now| row.created_at.to_text(now)),
        wide("SOURCE").cell(|row, _| row.source.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}
