//! `palyra secret`: manages the credentials that services get, or that the egress proxy adds to the requests of tools.
//!
//! A value is read from standard input or a file, never from an argument, and is never printed.

mod view;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_host::text;
use palyra_proto::vault::v1 as wire;
use palyra_types::labels::Selector;
use serde_json::json;

use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::{Source, ask_hidden, confirm, note};
use crate::shared::preflight::forbid_core_dumps;
use view::SecretView;

/// The maximum size of a secret's value that the CLI reads. The cluster enforces its own limit.
const FILE_MAX: u64 = 64 * 1024;
/// The length, in bytes, at which a terminal silently truncates a typed line.
const TYPED_MAX: usize = 4_095;

/// The subcommands of `palyra secret`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a secret or a new version of it. The value is read from standard input
    #[command(
        visible_aliases = ["create", "add"],
        after_help = "Example:\n  palyra secret set github --host api.github.com --tool pr-bot \
                      --header 'Authorization: Bearer {}' -f token\n  \
                      palyra secret set till-brno --bundle till --credential password -l site=brno -f password\n  \
                      palyra secret set github --version 1 < new-token"
    )]
    Set(Box<Set>),
    /// List the secrets
    #[command(visible_alias = "list", after_help = "Example:\n  palyra secret ls")]
    Ls,
    /// Show a secret's scope and versions, and the machines that hold it. The value is never shown
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra secret describe github")]
    Describe {
        /// The secret's name
        name: String,
    },
    /// Activate another version of a secret, including that version's hosts, header and tools
    #[command(after_help = "Example:\n  palyra secret use github --version 1")]
    Use(OneVersion),
    /// Permanently delete the value of one version of a secret
    #[command(after_help = "Example:\n  palyra secret destroy github --version 1")]
    Destroy {
        #[command(flatten)]
        which: OneVersion,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete a secret with all its versions
    #[command(visible_alias = "remove", after_help = "Example:\n  palyra secret rm github")]
    Rm {
        /// The secret's name
        name: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

/// The options of `palyra secret set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The secret's name. It may contain a-z, 0-9, '.', '-' and '_'
    name: String,
    /// Catches a value passed as an argument, so that it can be rejected without being printed
    #[arg(hide = true)]
    stray: Vec<String>,
    /// The exact name of a host that may receive the secret. Can be repeated
    #[arg(long, value_delimiter = ',')]
    host: Vec<String>,
    /// The HTTP header to add, with {} as the placeholder for the secret's value
    #[arg(long, short = 'H')]
    header: Option<String>,
    /// A tool whose runs may use the secret. Can be repeated
    #[arg(long, value_delimiter = ',')]
    tool: Vec<String>,
    /// Also send the secret over unencrypted http://
    #[arg(long)]
    plain: bool,
    /// Give the secret to a service of this bundle, through its deployments
    #[arg(long, value_name = "NAME", conflicts_with_all = ["host", "header", "tool", "plain"])]
    bundle: Option<String>,
    /// The name in the service's `secrets` under which it gets the value
    #[arg(long, value_name = "NAME")]
    credential: Option<String>,
    /// An operator label that a machine must have to get the value. Only admins can then assign it. Can be repeated
    #[arg(short, long = "label", value_name = "NAME=VALUE", value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Give the value only to this team's machines, and let the team's own deployments use it
    #[arg(long, value_parser = crate::shared::teams::parse_name)]
    team: Option<String>,
    /// To update a secret, give its currently active version. Omitted options keep the values of that version
    #[arg(long, alias = "expect-version", value_name = "N")]
    version: Option<u64>,
    /// Treat the current value and scope like a change, which needs --version and adds a version
    #[arg(long)]
    even_if_same: bool,
    /// Read the value from this file. Default: standard input
    #[arg(long, short, default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    dry_run: DryRun,
}

/// A version of a secret.
#[derive(Debug, Args)]
pub(crate) struct OneVersion {
    /// The secret's name
    name: String,
    /// The secret's version number
    #[arg(long, value_name = "N")]
    version: u64,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    dry_run: DryRun,
}

/// Runs a subcommand of `palyra secret`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Set(args) => set(global, client, *args).await?,
        Verb::Ls => {
            let answer = client.list_secrets(Default::default()).await?;
            let items: Vec<SecretView> = answer.secrets.into_iter().map(Into::into).collect();
            out.list(&items, answer.read.into())?;
        }
        Verb::Describe { name } => view::describe(out, get(client, &name).await?)?,
        Verb::Use(which) => use_version(global, client, which).await?,
        Verb::Destroy { which, yes } => destroy(global, client, which, yes).await?,
        Verb::Rm {
            name,
            reason,
            yes,
            dry_run,
        } => {
            let request = wire::RemoveSecretRequest {
                request_id: global.request_id(),
                name,
                reason,
            };
            if dry_run.is_on {
                dry_run::show(global, client, Change::RemoveSecret(request)).await?;
            } else {
                remove(global, client, request, yes).await?;
            }
        }
    }
    session.close().await;
    Ok(())
}

async fn get(client: &Client, name: &str) -> Result<wire::GetSecretResponse> {
    let request = wire::GetSecretRequest {
        read: None,
        name: name.to_owned(),
    };
    Ok(client.get_secret(request).await?)
}

async fn set(global: &Global, client: &Client, args: Set) -> Result {
    if !args.stray.is_empty() || args.name.contains('=') {
        return Err(Failure::usage(
            "the value cannot be an argument, because other users and the shell's history could see it",
            "pipe it in, give a file with -f, or type it at the prompt",
        ));
    }
    forbid_core_dumps();
    if args.even_if_same {
        crate::shared::features::require(client, palyra_types::Feature::OlderBehaviour, "--even-if-same")
            .await?;
    }
    let labels = args
        .labels
        .into_iter()
        .fold(Selector::default(), Selector::and)
        .as_labels();
    let service = wire::ServiceScope {
        bundle: args.bundle.unwrap_or_default(),
        team: args.team.unwrap_or_default(),
        credential: args.credential.unwrap_or_default(),
        labels: labels.ok_or_else(|| {
            Failure::usage(
                "a secret is bound only to labels with their values",
                "write -l site=brno",
            )
        })?,
    };
    let service = Some(service).filter(|it| *it != wire::ServiceScope::default());
    if service.is_some() {
        crate::shared::features::require(
            client,
            palyra_types::Feature::Deployments,
            "a secret of a service",
        )
        .await?;
    }
    let request = wire::SetSecretRequest {
        service,
        value: read_value(&args.file)?,
        request_id: global.request_id(),
        name: args.name.clone(),
        version: args.version.unwrap_or(0),
        hosts: args.host,
        header: args.header.unwrap_or_default(),
        tools: args.tool,
        plain: args.plain,
        even_if_same: args.even_if_same,
        reason: args.reason,
    };
    if args.dry_run.is_on {
        return dry_run::show(global, client, Change::Secret(request)).await;
    }
    // No machine holds a new secret.
    let shown = match request.version {
        0 => Vec::new(),
        _ => dry_run::warn_before(client, Change::Secret(request.clone())).await?,
    };
    let answer = client.set_secret(request).await?;
    answer.notes.iter().for_each(|text| note(text));
    let outcome = Outcome::new(answer.write.into(), answer.warnings, &shown);
    outcome.tell(global, &args.name, answer.version, "active")
}

fn read_value(file: &Path) -> Result<String> {
    if file != Path::new("-") || !std::io::stdin().is_terminal() {
        return text::read_argument(file, FILE_MAX).map_err(|error| Failure::file("read", file, &error));
    }
    let typed = ask_hidden("Value (not shown): ")?;
    if typed.len() >= TYPED_MAX {
        return Err(Failure::usage(
            "the value is too long for a terminal",
            "pipe it in, or give a file with -f",
        ));
    }
    Ok(typed)
}

async fn use_version(global: &Global, client: &Client, which: OneVersion) -> Result {
    let request = wire::UseSecretVersionRequest {
        request_id: global.request_id(),
        name: which.name.clone(),
        version: which.version,
        reason: which.reason,
    };
    let change = Change::UseSecretVersion(request.clone());
    if which.dry_run.is_on {
        return dry_run::show(global, client, change).await;
    }
    let shown = dry_run::warn_before(client, change).await?;
    let answer = client.use_secret_version(request).await?;
    let outcome = Outcome::new(answer.write.into(), answer.warnings, &shown);
    outcome.tell(global, &which.name, which.version, "active")
}

async fn destroy(global: &Global, client: &Client, which: OneVersion, yes: bool) -> Result {
    let (name, version) = (which.name, which.version);
    let request = wire::DestroySecretVersionRequest {
        request_id: global.request_id(),
        name: name.clone(),
        version,
        reason: which.reason,
    };
    let change = Change::DestroySecretVersion(request.clone());
    if which.dry_run.is_on {
        return dry_run::show(global, client, change).await;
    }
    let shown = dry_run::warn_before(client, change).await?;
    if !yes {
        let current = get(client, &name).await?.secret.and_then(|secret| secret.current);
        let mut effect = format!("version {version} of {name} will be deleted permanently");
        if let Some(current) = current.filter(|current| current.version == version) {
            effect += match current.service {
                Some(_) => "; it is in use, so no further machine gets the secret",
                None => "; it is in use, so running tools lose the secret",
            };
        }
        confirm(
            &effect,
            &format!("palyra secret destroy {name} --version {version} --yes"),
        )?;
    }
    let answer = client.destroy_secret_version(request).await?;
    let outcome = Outcome::new(answer.write.into(), answer.warnings, &shown);
    outcome.tell(global, &name, version, "destroyed")
}

async fn remove(global: &Global, client: &Client, request: wire::RemoveSecretRequest, yes: bool) -> Result {
    let name = request.name.clone();
    let shown = dry_run::warn_before(client, Change::RemoveSecret(request.clone())).await?;
    if !yes {
        let current = get(client, &name).await?.secret.and_then(|it| it.current);
        let loss = match current.and_then(|it| it.service) {
            Some(_) => "every machine at once restarts its services without it",
            None => "running tools lose the secret",
        };
        let effect = format!("all versions of {name} will be deleted, and {loss}");
        confirm(&effect, &format!("palyra secret rm {name} --yes"))?;
    }
    let answer = client.remove_secret(request).await?;
    let outcome = Outcome::new(answer.write.into(), answer.warnings, &shown);
    outcome.print(global, json!({ "removed": name }), &[("removed", name)])
}

/// The response to a change of a secret.
struct Outcome {
    source: Source,
    warnings: Vec<String>,
}

impl Outcome {
    /// Prints the warnings that were not `shown` before the change.
    fn new(source: Source, warnings: Vec<String>, shown: &[String]) -> Outcome {
        dry_run::warn(warnings.iter().filter(|warning| !shown.contains(warning)));
        Outcome { source, warnings }
    }

    fn tell(self, global: &Global, name: &str, version: u64, status: &str) -> Result {
        let facts = [
            ("secret", name.to_owned()),
            ("version", format!("{version}, {status}")),
        ];
        let item = json!({ "name": name, "version": version, "status": status });
        self.print(global, item, &facts)
    }

    fn print(self, global: &Global, mut item: serde_json::Value, facts: &[(&str, String)]) -> Result {
        dry_run::add_warnings(&mut item, &self.warnings);
        global.out().one(&item, self.source, facts)
    }
}
