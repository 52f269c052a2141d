//! `palyra deployment`: keeps the selected machines at one version of a bundle, with its settings.

mod set;
pub(crate) mod view;
pub(crate) mod wait;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::deployment::v1 as wire;
use palyra_types::Feature;

use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::{confirm, note};

/// The subcommands of `palyra deployment`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a deployment or change it, and wait until the revision has reached its nodes
    #[command(
        visible_aliases = ["create", "update"],
        after_help = "Example:\n  palyra deployment set till --bundle till@4.2 -l role=till --set port=8080\n  \
            palyra deployment set till --set-for site=brno greeting=Ahoj\n\n\
            What you leave out keeps its value. The default waves are 1,25%."
    )]
    Set(Box<set::Set>),
    /// List the deployments, with the numbers of their nodes
    #[command(visible_alias = "list", after_help = "Example:\n  palyra deployment ls")]
    Ls,
    /// Show a deployment by site, and the nodes that are not current or not working
    #[command(visible_aliases = ["get", "show", "status"], after_help = "Example:\n  palyra deployment describe till")]
    Describe {
        /// The deployment's name
        name: String,
        /// Count the nodes by this label. Default: site
        #[arg(long, value_name = "LABEL")]
        by: Option<String>,
        /// Also list the nodes that are current and working
        #[arg(long)]
        all: bool,
        /// List only this node, with its settings and its service's output after a failure
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// List the revisions of a deployment
    #[command(after_help = "Example:\n  palyra deployment history till")]
    History {
        /// The deployment's name
        name: String,
    },
    /// Wait until every connected node has a revision
    #[command(after_help = "Example:\n  palyra deployment wait till --timeout 30m\n\n\
        Exits with 7 if the deployment pauses, 11 if the revision is superseded, 12 if a node is stuck or the \
        application is failing on a node that the revision changed, and 13 at the timeout.")]
    Wait {
        /// The deployment's name
        name: String,
        /// The revision. Default: the latest
        #[arg(long, value_name = "N")]
        revision: Option<u32>,
    },
    /// Stop all changes and repairs until a resume. The services keep running
    #[command(after_help = "Example:\n  palyra deployment pause till --reason stocktaking")]
    Pause(Named),
    /// Continue a paused or stopped deployment, and accept its failures
    #[command(after_help = "Example:\n  palyra deployment resume till")]
    Resume {
        #[command(flatten)]
        which: Named,
        #[command(flatten)]
        how: Proceeding,
    },
    /// Try again on the nodes that failed or are stuck
    #[command(after_help = "Example:\n  palyra deployment retry till")]
    Retry {
        #[command(flatten)]
        which: Named,
        /// Exit as soon as the retry is accepted
        #[arg(long)]
        no_wait: bool,
    },
    /// Go back to the version and settings of an earlier revision
    #[command(
        visible_alias = "undo",
        after_help = "Example:\n  palyra deployment rollback till --to 3 --dry-run"
    )]
    Rollback {
        #[command(flatten)]
        which: Named,
        /// The revision. Default: the last completed one that differs from the latest
        #[arg(long, alias = "revision", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        to: Option<u32>,
        #[command(flatten)]
        how: Proceeding,
    },
    /// Remove a deployment. The machines keep the bundle, and its services keep running
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra deployment rm till")]
    Rm {
        #[command(flatten)]
        which: Named,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// A deployment, and why it is changed.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The deployment's name
    name: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// How a change gets from its preview to its end.
#[derive(Debug, Args)]
pub(crate) struct Proceeding {
    /// Show the warnings, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Go on without asking, although the preview has warnings
    #[arg(short, long)]
    yes: bool,
    /// Change nothing and exit with 2 if the preview has a warning
    #[arg(long)]
    strict: bool,
    /// Exit as soon as the change is accepted, without waiting for the nodes
    #[arg(long)]
    no_wait: bool,
}

impl Named {
    fn request(&self, global: &Global) -> wire::DeploymentRequest {
        wire::DeploymentRequest {
            request_id: global.request_id(),
            name: self.name.clone(),
            reason: self.reason.clone(),
            dry_run: false,
        }
    }
}

impl Proceeding {
    /// Previews a change, asks if it has warnings, makes it and waits. `call` gets the revision that the preview saw,
    /// or `None` for the preview itself.
    async fn run(
        &self,
        global: &Global,
        client: &Client,
        call: impl AsyncFn(Option<u32>) -> Result<wire::DeploymentChange>,
    ) -> Result {
        let preview = call(None).await?;
        preview
            .warnings
            .iter()
            .chain(&preview.departures)
            .for_each(|text| note(&format!("warning: {text}")));
        preview.notes.iter().for_each(|text| note(text));
        if self.dry_run {
            view::change(global.out(), &preview)?;
        }
        if self.strict && !preview.warnings.is_empty() {
            let next = "fix their causes, or leave out --strict";
            return Err(Failure::usage(
                "the preview has warnings, so --strict changed nothing",
                next,
            ));
        } else if self.dry_run {
            return Ok(());
        } else if !preview.warnings.is_empty() && !self.yes {
            confirm("the preview has warnings", "the same command")?;
        }
        let mut seen = required(&preview.deployment)?.revision;
        if preview.changed {
            // The preview shows the revision that the change would add.
            seen = seen.saturating_sub(1);
        }
        finish(global, client, &call(Some(seen)).await?, self.no_wait).await
    }
}

async fn finish(global: &Global, client: &Client, change: &wire::DeploymentChange, no_wait: bool) -> Result {
    match change.deployment.as_ref().filter(|_| !no_wait) {
        Some(info) => wait::run(global, client, &info.name, Some(info.revision)).await,
        None => view::change(global.out(), change),
    }
}

/// The deployment in a response, which only the response to a removal lacks.
fn required(deployment: &Option<wire::DeploymentInfo>) -> Result<&wire::DeploymentInfo> {
    deployment.as_ref().ok_or_else(|| {
        Failure::local(
            Class::Internal,
            "the response has no deployment",
            "see the replica's log",
        )
    })
}

async fn get(client: &Client, name: &str) -> Result<wire::GetDeploymentResponse> {
    let request = wire::GetDeploymentRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    Ok(client.get_deployment(request).await?)
}

/// Runs a subcommand of `palyra deployment`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = Box::pin(dispatch(global, &session.client, verb)).await;
    session.close().await;
    done
}

async fn dispatch(global: &Global, client: &Client, verb: Verb) -> Result {
    features::require(client, Feature::Deployments, "a deployment").await?;
    let out = global.out();
    match verb {
        Verb::Set(set) => set.run(global, client).await,
        Verb::Ls => view::list(out, client.list_deployments(Default::default()).await?),
        Verb::Describe { name, by, all, node } => {
            let group_by = by.unwrap_or("site".to_owned());
            let node = node.unwrap_or_default();
            let request = wire::GetDeploymentRequest {
                name,
                read: None,
                group_by,
                all_nodes: all || out.format.is_table(),
                node,
            };
            let mut answer = client.get_deployment(request.clone()).await?;
            if !all && request.all_nodes && request.node.is_empty() {
                view::keep_notable(&mut answer.nodes);
            }
            view::describe(out, &request, &answer)
        }
        Verb::History { name } => view::history(out, &get(client, &name).await?),
        Verb::Wait { name, revision } => wait::run(global, client, &name, revision).await,
        Verb::Pause(which) => view::change(out, &client.pause_deployment(which.request(global)).await?),
        Verb::Resume { which, how } => {
            let call = async |seen: Option<u32>| {
                let request = wire::DeploymentRequest {
                    dry_run: seen.is_none(),
                    ..which.request(global)
                };
                Ok(client.resume_deployment(request).await?)
            };
            how.run(global, client, call).await
        }
        Verb::Retry { which, no_wait } => {
            let change = client.retry_deployment(which.request(global)).await?;
            finish(global, client, &change, no_wait).await
        }
        Verb::Rollback { which, to, how } => {
            let call = async |seen: Option<u32>| {
                let request = wire::RollbackDeploymentRequest {
                    request_id: global.request_id(),
                    name: which.name.clone(),
                    revision: to.unwrap_or(0),
                    reason: which.reason.clone(),
                    dry_run: seen.is_none(),
                    expected_revision: seen,
                };
                Ok(client.rollback_deployment(request).await?)
            };
            how.run(global, client, call).await
        }
        Verb::Rm { which, yes } => {
            if !yes {
                let stored = get(client, &which.name).await?;
                let name = &required(&stored.deployment)?.name;
                let effect =
                    format!("{name} and its history will be removed, and its machines keep the bundle");
                confirm(&effect, &format!("palyra deployment rm {name} --yes"))?;
            }
            let answer = client.remove_deployment(which.request(global)).await?;
            out.message(&answer, answer.write.into(), &[("removed", which.name)])
        }
    }
}
