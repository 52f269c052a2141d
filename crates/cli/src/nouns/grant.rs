//! `palyra grant`: manages grants. A grant is the permission to start one run.

mod view;

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use palyra_client::{Client, new_ulid};
use palyra_proto::approval::v1::{
    CreateGrantRequest, GetGrantRequest, GrantInfo, ListGrantsRequest, RevokeGrantRequest,
};
use tokio::time::Instant;

use crate::nouns::approval::{WAIT, of_grant, require_binding, verdict, wait_for_decision};
use crate::nouns::run::terms::Terms;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::output::{Out, Source, confirm, note};
use crate::shared::pages::{ALL, Limit};
use crate::shared::values::{one_of, required_reason};
use crate::shared::watch::watch;
use view::GrantView;

/// The value of `--run` that generates a new run id.
const NEW: &str = "new";

/// The subcommands of `palyra grant`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Request permission to run a tool once. It needs an approval, unless an earlier approval covers it
    #[command(
        visible_alias = "ask",
        after_help = "Example:\n  palyra grant create --run new --tool resize --params '{\"width\":200}'\n  \
             palyra grant create --run new --tool resize --bind --session may --risk high --wait\n\n\
             With --bind or any option of a run, the grant starts only that run. Give the same options\n\
             when you start it. Otherwise it is for any parameters and any network.\n\
             With --wait, the exit code shows the decision: 0 active, 6 denied, 7 expired or withdrawn,\n\
             13 still pending."
    )]
    Create(Box<Create>),
    /// List grants
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra grant ls --state active\n  palyra grant ls -w"
    )]
    Ls(List),
    /// Show the details of one grant
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra grant describe 01J9ZM")]
    Describe {
        /// The grant's id, or a prefix of it
        id: String,
    },
    /// Revoke a grant, so that it cannot start a run
    #[command(
        after_help = "Example:\n  palyra grant revoke 01J9ZM --reason \"wrong tool\"\n  \
                            palyra grant revoke 01J9ZM --reason \"stop it\" --cancel-run --yes"
    )]
    Revoke {
        /// The grant's id, or a prefix of it
        id: String,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: String,
        /// Also cancel the run that the grant started
        #[arg(long)]
        cancel_run: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// The risk level shown to the approver.
#[derive(Debug, Clone, Copy, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Risk {
    /// Low risk
    Low,
    /// Medium risk
    Medium,
    /// High risk
    High,
    /// Critical risk
    Critical,
}

/// The options of `palyra grant create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The id (a ULID) of the run to permit, or `new` to generate one
    #[arg(long, value_name = "ID", value_parser = parse_run)]
    run: String,
    /// The tool that the run will execute
    #[arg(long)]
    tool: String,
    /// A name that groups related grants, so that one approval can cover all of them
    #[arg(long, default_value = "", hide_default_value = true)]
    session: String,
    /// How long the grant can be used to start the run, at most 7d. Default: 1h
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// A note for the approver. It is not enforced
    #[arg(long, visible_alias = "note", default_value = "", hide_default_value = true)]
    summary: String,
    /// The risk level shown to the approver
    #[arg(long, value_enum, default_value = "medium")]
    risk: Risk,
    /// Limit the grant to a run with exactly the given options. Any run option, such as --params, turns this on
    #[arg(long)]
    bind: bool,
    #[command(flatten)]
    terms: Terms,
    /// Wait for the approval decision, for at most --timeout (default: 10m)
    #[arg(long)]
    wait: bool,
}

fn parse_run(text: &str) -> std::result::Result<String, String> {
    let upper = text.to_ascii_uppercase();
    if text == NEW {
        Ok(new_ulid())
    } else if palyra_client::ids::is_ulid(&upper) {
        Ok(upper)
    } else {
        Err(format!(
            "{text:?} is not a ULID (26 characters); use `new` to generate one"
        ))
    }
}

/// The options of `palyra grant ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only grants in this state
    #[arg(
        long,
        value_name = "STATE",
        default_value = "",
        hide_default_value = true,
        value_parser = one_of(&["pending", "active", "used", "denied", "revoked", "expired"])
    )]
    state: String,
    /// Keep running and print each change, until interrupted
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    limit: Limit,
}

/// Runs a subcommand of `palyra grant`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Create(ask) => create(global, client, *ask).await?,
        Verb::Ls(list) => ls(client, out, list).await?,
        Verb::Describe { id } => {
            let (found, source) = get(client, id).await?;
            let view = GrantView::from(found);
            out.one(&view, source, &view.facts())?;
        }
        Verb::Revoke {
            id,
            reason,
            cancel_run,
            yes,
        } => {
            required_reason(&reason)?;
            let view = GrantView::from(get(client, id).await?.0);
            if !yes && cancel_run {
                let what = format!(
                    "grant {} will be revoked, and run {} cancelled",
                    view.id, view.run_id
                );
                let again = format!("palyra grant revoke {} --reason ... --cancel-run --yes", view.id);
                confirm(&what, &again)?;
            }
            let request = RevokeGrantRequest {
                request_id: global.request_id(),
                id: view.id,
                reason,
                cancel_run,
            };
            let answer = client.revoke_grant(request).await?;
            let view = GrantView::from(answer.grant.unwrap_or_default());
            out.one(&view, answer.write.into(), &view.facts())?;
        }
    }
    session.close().await;
    Ok(())
}

async fn get(client: &Client, id: String) -> Result<(GrantInfo, Source)> {
    let answer = client.get_grant(GetGrantRequest { id, read: None }).await?;
    Ok((answer.grant.unwrap_or_default(), answer.read.into()))
}

async fn grants(client: &Client, list: &List, limit: Limit) -> Result<(Vec<GrantView>, Source)> {
    limit
        .newest(async |page| {
            let request = ListGrantsRequest {
                state: list.state.clone(),
                page: Some(page),
                read: None,
            };
            let answer = client.list_grants(request).await?;
            Ok((
                answer.grants.into_iter().map(GrantView::from).collect(),
                answer.page,
                answer.read.into(),
            ))
        })
        .await
}

async fn ls(client: &Client, out: Out, list: List) -> Result {
    if list.watch {
        let fetch = async |client: Client| grants(&client, &list, ALL).await;
        return watch(client, out, list.limit.count(), fetch).await;
    }
    let (items, source) = grants(client, &list, list.limit).await?;
    out.list(&items, source)
}

async fn create(global: &Global, client: &Client, ask: Create) -> Result {
    let mut run = None;
    if ask.bind || ask.terms != Terms::default() {
        let (request, inputs) = ask.terms.request(&ask.tool)?;
        require_binding(client, "binding a grant to a run").await?;
        crate::nouns::run::placement::check(client, &request).await?;
        let transfers = palyra_client::blob::Transfers::new(client);
        crate::nouns::run::files::upload_large(&transfers, &inputs).await?;
        run = Some(request);
    }
    let binds = run.is_some();
    let request = CreateGrantRequest {
        run,
        request_id: global.request_id(),
        grant_id: new_ulid(),
        run_id: ask.run,
        tool: ask.tool,
        session: ask.session,
        ttl_ms: ask.ttl.map_or(0, millis),
        summary: ask.summary,
        risk: ask.risk.to_string(),
    };
    let id = request.grant_id.clone();
    let look = move |_: &str| format!("palyra grant show {id}: the grant exists if the request was accepted");
    let answer = client.create_grant(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(look))?;
    let (mut found, mut source) = (answer.grant.unwrap_or_default(), answer.write.into());
    if binds && found.digest.is_empty() {
        note(
            "warning: an older replica handled the request, so this grant is for any parameters and any network",
        );
    }
    if ask.wait && found.state == "pending" {
        note(&format!(
            "{} is waiting for approval: palyra approval decide {} --allow",
            found.id, found.approval_id
        ));
        let until = Instant::now() + global.timeout.unwrap_or(WAIT);
        let (approval, read) = of_grant(client, found.approval_id.clone()).await?;
        wait_for_decision(client, approval, read, until).await?;
        (found, source) = get(client, found.id).await?;
    }
    let view = GrantView::from(found);
    global.out().one(&view, source, &view.asked())?;
    if ask.wait { verdict(&view.state) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_option_accepts_a_ulid_or_the_word_new() {
        assert_ne!(parse_run("new").unwrap(), parse_run("new").unwrap());
        let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
        assert_eq!(parse_run(&id.to_lowercase()).unwrap(), id);
        assert!(parse_run("mine").is_err());
    }
}
