//! `palyra cluster join-token ls` and `revoke`.

use clap::Subcommand;
use palyra_client::Client;
use palyra_proto::cluster::v1::{
    JoinTokenInfo, ListJoinTokensRequest, ReplicaSettings, RevokeJoinTokenRequest,
};
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, view};

/// The subcommands of `palyra cluster join-token`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List join tokens, without their secrets
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra cluster join-token ls"
    )]
    Ls,
    /// Revoke a join token. A join in progress that uses it fails
    #[command(after_help = "Example:\n  palyra cluster join-token revoke r4 --reason \"pasted into a chat\"")]
    Revoke {
        /// The token's id, or the name of the replica that it is for
        token: String,
        /// The reason, recorded in the journal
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

view! {
    #[derive(Debug, Clone, Serialize)]
    struct View from info: JoinTokenInfo {
        id: String,
        name: String,
        state: String,
        created_by: String,
        created_at: Moment = Moment(info.created_at_ms),
        expires_at: Moment = Moment(info.expires_at_ms),
        replica_id: u64,
        availability_zone: String = info.settings.iter().map(ReplicaSettings::availability_zone).collect(),
        kind: String = info.settings.as_ref().map_or("voter", ReplicaSettings::kind).to_owned(),
        prefer_leader: bool = info.settings.as_ref().is_some_and(ReplicaSettings::prefer_leader),
    }
}

impl Record for View {
    const COLUMNS: &'static [Field<Self>] = &[
        column("ID").cell(|row, _| row.id.clone()),
        column("REPLICA").cell(|row, _| row.name.clone()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("EXPIRES").cell(|row, now| row.expires_at.to_text(now)),
        column("CREATED BY").cell(|row, _| row.created_by.clone()),
        wide("ZONE").cell(|row, _| row.availability_zone.clone()),
        wide("KIND").cell(|row, _| row.kind.clone()),
        wide("CREATED").cell(|row, now| row.created_at.to_text(now)),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}
