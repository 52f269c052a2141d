//! `palyra cluster join-token ls` and `revoke`.

use clap::Subcommand;
use palyra_client::Client;
use palyra_proto::cluster::v1::{JoinTokenInfo, ListJoinTokensRequest, RevokeJoinTokenRequest};
use serde::Serialize;

use crate::failure::Result;
use crate::output::Record;
use crate::output::table::{Column, column, wide};
use crate::output::time::Moment;
use crate::session::Global;

/// What can be done with existing join tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists join tokens, without their secrets
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra cluster join-token ls"
    )]
    Ls,
    /// Revokes a join token. A join that has begun with it fails
    #[command(after_help = "Example:\n  palyra cluster join-token revoke r4 --reason \"pasted into a chat\"")]
    Revoke {
        /// The token's id, or the name of the replica that it is for
        token: String,
        /// Why; kept in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// Lists or revokes join tokens.
pub(super) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    match verb {
        Verb::Ls => {
            let answer = client.list_join_tokens(ListJoinTokensRequest::default()).await?;
            let items: Vec<View> = answer.tokens.into_iter().map(View::from).collect();
            global.out().list(&items, answer.read.into())
        }
        Verb::Revoke { token, reason } => {
            let request = RevokeJoinTokenRequest {
                request_id: global.request_id(),
                id: token,
                reason,
            };
            let answer = client.revoke_join_token(request).await?;
            let view = View::from(answer.token.unwrap_or_default());
            let mut facts = vec![("revoked", view.id.clone()), ("for", view.name.clone())];
            if view.state == "used" {
                let next = format!("palyra cluster remove-replica {}", view.replica_id);
                facts.push((
                    "note",
                    format!("the token was used already; to remove its replica: {next}"),
                ));
            }
            global.out().one(&view, answer.write.into(), &facts)
        }
    }
}

#[derive(Debug, Clone, Serialize)]
struct View {
    id: String,
    name: String,
    state: String,
    created_by: String,
    created_at: Moment,
    expires_at: Moment,
    replica_id: u64,
}

impl From<JoinTokenInfo> for View {
    fn from(info: JoinTokenInfo) -> View {
        View {
            id: info.id,
            name: info.name,
            state: info.state,
            created_by: info.created_by,
            created_at: Moment(info.created_at_ms),
            expires_at: Moment(info.expires_at_ms),
            replica_id: info.replica_id,
        }
    }
}

impl Record for View {
    const COLUMNS: &'static [Column] = &[
        column("ID"),
        column("REPLICA"),
        column("STATE"),
        column("EXPIRES"),
        column("CREATED BY"),
        wide("CREATED"),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.state.clone(),
            self.expires_at.told(now_ms),
            self.created_by.clone(),
            self.created_at.told(now_ms),
        ]
    }
}
