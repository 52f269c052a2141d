//! `palyra policy`: manages which principal may use which capability or tool on which nodes.
//!
//! Only replicas link Cedar and evaluate policies. `set -f` accepts everything that `get` prints.

mod view;

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_host::text;
use palyra_proto::policy::v1 as wire;
use serde_json::json;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::harmless;
use crate::shared::output::{Source, confirm, note};
use view::{SetView, VersionView};

/// The maximum policy file size. It exceeds the replica's limit on the text, since UTF-16 and CRLF add bytes.
const FILE_MAX: u64 = 4 * palyra_types::limits::POLICY_TEXT as u64;

/// The subcommands of `palyra policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Print the current access policy, or an earlier version
    #[command(
        visible_aliases = ["show", "describe"],
        after_help = "Example:\n  palyra policy get > policy.cedar\n  palyra policy get 3"
    )]
    Get {
        /// A version number from `palyra policy history`. Default: the current version
        #[arg(value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
        number: Option<u64>,
    },
    /// Validate a Cedar policy, test it against the last week's journal, and activate it
    #[command(after_help = "Example:\n  palyra policy set -f policy.cedar --dry-run\n  \
                            palyra policy set -f policy.cedar --expect-version 3 --yes")]
    Set(Set),
    /// Show whether a request would be allowed, and by which rule. Exits with code 3 if it would be denied
    #[command(
        after_help = "Example:\n  palyra policy explain --as ann --capability echo --node web-1\n  \
                            palyra policy explain --as ann/ci --tool lint"
    )]
    Explain(Explain),
    /// List the versions of the access policy, newest first
    #[command(visible_aliases = ["ls", "list"], after_help = "Example:\n  palyra policy history")]
    History,
    /// Print the Cedar schema that policies are validated against
    #[command(after_help = "Example:\n  palyra policy schema > palyra.cedarschema")]
    Schema,
    /// Remove the access policy, so that only roles decide access
    #[command(visible_alias = "rm", after_help = "Example:\n  palyra policy remove --yes")]
    Remove(Change),
}

/// The options of `palyra policy set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The Cedar policy file, or - for standard input
    #[arg(short, long, value_name = "FILE", required_unless_present = "path")]
    file: Option<PathBuf>,
    /// The same as --file
    #[arg(value_name = "FILE", hide = true, conflicts_with = "file")]
    path: Option<PathBuf>,
    /// Show which of the last week's requests the policy would have denied, without activating it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    change: Change,
}

/// The options that all policy changes share.
#[derive(Debug, Args)]
pub(crate) struct Change {
    /// Fail unless the policy's latest version has this number. Use 0 if no policy has been set yet
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<u64>,
    /// The reason, recorded in the policy's history and in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra policy explain`.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// The operator or token that makes the request. Default: you
    #[arg(long = "as", visible_alias = "principal", value_name = "OPERATOR[/TOKEN]")]
    principal: Option<String>,
    /// The capability that the request would invoke
    #[arg(
        long,
        required_unless_present_any = ["tool", "port"],
        conflicts_with = "tool",
        requires = "node"
    )]
    capability: Option<String>,
    /// The tool that the request would run
    #[arg(long)]
    tool: Option<String>,
    /// The port that the request would connect to
    #[arg(long, value_name = "NAME", requires = "node", conflicts_with_all = ["capability", "tool", "targets"])]
    port: Option<String>,
    /// The target node's name or id. Default: any worker that offers the tool
    #[arg(long, visible_alias = "worker")]
    node: Option<String>,
    /// Test the capability as part of a rollout with this many nodes. Default: a single job
    #[arg(long, value_name = "N", conflicts_with = "tool")]
    targets: Option<u32>,
}

/// Runs a subcommand of `palyra policy`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Get { number } => get(global, client, number.unwrap_or(0)).await?,
        Verb::Set(args) => set(global, client, args).await?,
        Verb::Explain(args) => explain(global, client, args).await?,
        Verb::Remove(change) => remove(global, client, change).await?,
        Verb::History => {
            let answer = client.list_policy_versions(Default::default()).await?;
            let versions: Vec<VersionView> = answer.versions.into_iter().map(Into::into).collect();
            out.list(&versions, answer.read.into())?;
        }
        Verb::Schema => {
            let schema = client.get_policy_schema(Default::default()).await?.schema;
            out.plain(&json!({ "schema": schema }), &harmless(&schema))?;
        }
    }
    session.close().await;
    Ok(())
}

async fn get(global: &Global, client: &Client, version: u64) -> Result {
    let answer = client
        .get_access_policy(wire::GetAccessPolicyRequest { read: None, version })
        .await?;
    let (view, out) = (VersionView::from(answer.policy.unwrap_or_default()), global.out());
    if !out.format.is_table() {
        out.one(
            &view,
            answer.read.into(),
            &[("version", view.version.to_string())],
        )
    } else if std::io::stdout().is_terminal() {
        out.write(&(harmless(&view.text.trim_end().replace('\t', "    ")) + "\n"))
    } else {
        out.write(&view.text)
    }
}

async fn set(global: &Global, client: &Client, args: Set) -> Result {
    let path = args.file.or(args.path).unwrap_or_default();
    let mut request = wire::SetAccessPolicyRequest {
        request_id: global.request_id(),
        text: text::read_argument(&path, FILE_MAX).map_err(|error| Failure::file("read", &path, &error))?,
        expected_version: args.change.expect_version,
        reason: args.change.reason,
        dry_run: args.dry_run,
    };
    if !args.dry_run && !args.change.yes {
        // Skip the version check in the dry run, so that a retried request still gets its original response.
        let trial = wire::SetAccessPolicyRequest {
            dry_run: true,
            expected_version: None,
            ..request.clone()
        };
        let tried = client.set_access_policy(trial).await?;
        request.expected_version.get_or_insert(tried.version);
        if let Some(replay) = SetView::from(tried).replay.filter(|replay| replay.denied > 0) {
            note(replay.table(global.out()).trim_end());
            let effect = format!(
                "this policy would have denied {} of the last week's requests",
                replay.denied
            );
            confirm(&effect, "palyra policy set -f FILE --yes")?;
        }
    }
    let text = request.text.replace("\r\n", "\n");
    let answer = client.set_access_policy(request).await?;
    for warning in &answer.warnings {
        note(&format!("warning: {warning}"));
    }
    let source = if args.dry_run {
        let current = client.get_access_policy(Default::default()).await.ok();
        let current = current.and_then(|answer| answer.policy);
        Source::default().unchanged_if(current.is_some_and(|policy| policy.text == text))
    } else {
        answer.write.into()
    };
    let (view, out) = (SetView::from(answer), global.out());
    out.one(&view, source, &view.facts())?;
    match view.replay {
        Some(replay) if replay.denied > 0 && out.format.is_table() => {
            out.write(&format!("\n{}", replay.table(out)))
        }
        _ => Ok(()),
    }
}

async fn remove(global: &Global, client: &Client, change: Change) -> Result {
    if !change.yes {
        let effect = "without a policy every operator may use every capability and tool on every node";
        confirm(effect, "palyra policy remove --yes")?;
    }
    let request = wire::RemoveAccessPolicyRequest {
        request_id: global.request_id(),
        expected_version: change.expect_version,
        reason: change.reason,
    };
    let answer = client.remove_access_policy(request).await?;
    let facts = [
        ("version", answer.version.to_string()),
        ("policy", "removed; only roles decide access now".to_owned()),
    ];
    global
        .out()
        .one(&json!({ "version": answer.version }), answer.write.into(), &facts)
}

async fn explain(global: &Global, client: &Client, args: Explain) -> Result {
    if args.port.is_some() {
        crate::shared::features::require(client, palyra_types::Feature::Ports, "--port").await?;
    }
    let request = wire::ExplainPolicyRequest {
        read: None,
        principal: args.principal.unwrap_or_default(),
        capability: args.capability.unwrap_or_default(),
        port: args.port.unwrap_or_default(),
        tool: args.tool.unwrap_or_default(),
        node: args.node.unwrap_or_default(),
        targets: args.targets.unwrap_or_default(),
    };
    let answer = client.explain_policy(request).await?;
    let (source, allowed) = (answer.read.into(), answer.allowed);
    global
        .out()
        .message(&answer, source, &view::explanation(&answer))?;
    if allowed {
        Ok(())
    } else {
        Err(Failure::Silent(Class::Denied.exit_code()))
    }
}
