//! `palyra secret`: credentials that the egress proxy puts into the requests of tools.
//!
//! Invariant: a value comes from standard input or a file, never from an argument, and is never printed.

mod view;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_host::text;
use palyra_proto::vault::v1 as wire;
use serde_json::json;

use crate::failure::{Failure, Result};
use crate::output::{Source, ask_hidden, confirm};
use crate::session::Global;
use view::SecretView;

/// Bytes that are read; the cluster judges the value's length.
const FILE_MAX: u64 = 64 * 1024;
/// Bytes at which a terminal silently cuts a line.
const TYPED_MAX: usize = 4_095;

/// What can be done about secrets.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Stores a value from standard input, as a new secret or a new version
    #[command(
        visible_aliases = ["create", "add"],
        after_help = "Example:\n  palyra secret set github --host api.github.com --tool pr-bot \
                      --header 'Authorization: Bearer {}' -f token\n  \
                      palyra secret set github --version 1 < new-token"
    )]
    Set(Set),
    /// Lists the secrets
    #[command(visible_alias = "list", after_help = "Example:\n  palyra secret ls")]
    Ls,
    /// Shows where a secret goes, and its versions; not its value
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra secret describe github")]
    Describe {
        /// The secret's name
        name: String,
    },
    /// Puts another version in use, with its own hosts, header and tools
    #[command(after_help = "Example:\n  palyra secret use github --version 1")]
    Use(OneVersion),
    /// Deletes the value of one version for good
    #[command(after_help = "Example:\n  palyra secret destroy github --version 1")]
    Destroy {
        #[command(flatten)]
        which: OneVersion,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Deletes a secret with all its versions
    #[command(visible_alias = "remove", after_help = "Example:\n  palyra secret rm github")]
    Rm {
        /// The secret's name
        name: String,
        /// Why; kept in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
}

/// A new version.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The secret's name: a-z, 0-9, '.', '-', '_'
    name: String,
    /// A value among the arguments, which is refused without being repeated
    #[arg(hide = true)]
    stray: Vec<String>,
    /// A host that gets the value, by its exact name; repeatable
    #[arg(long, value_delimiter = ',')]
    host: Vec<String>,
    /// The header, with {} in the place of the value
    #[arg(long, short = 'H')]
    header: Option<String>,
    /// A tool whose runs use it; repeatable
    #[arg(long, value_delimiter = ',')]
    tool: Vec<String>,
    /// Let it also go over unencrypted http://
    #[arg(long)]
    plain: bool,
    /// The version in use, which this replaces; what you leave out stays
    #[arg(long, alias = "expect-version", value_name = "N")]
    version: Option<u64>,
    /// Read the value from this file
    #[arg(long, short, default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Why; kept in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// A version of a secret.
#[derive(Debug, Args)]
pub(crate) struct OneVersion {
    /// The secret's name
    name: String,
    /// The version's number
    #[arg(long, value_name = "N")]
    version: u64,
    /// Why; kept in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// Runs one verb.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Set(args) => set(global, client, args).await?,
        Verb::Ls => {
            let answer = client.list_secrets(Default::default()).await?;
            let items: Vec<SecretView> = answer.secrets.into_iter().map(Into::into).collect();
            out.list(&items, answer.read.into())?;
        }
        Verb::Describe { name } => view::describe(out, get(client, &name).await?)?,
        Verb::Use(which) => {
            let request = wire::UseSecretVersionRequest {
                request_id: global.request_id(),
                name: which.name.clone(),
                version: which.version,
                reason: which.reason,
            };
            let answer = client.use_secret_version(request).await?;
            tell(global, &which.name, which.version, "active", answer.write.into())?;
        }
        Verb::Destroy { which, yes } => destroy(global, client, which, yes).await?,
        Verb::Rm { name, reason, yes } => {
            if !yes {
                get(client, &name).await?;
                let effect = format!("all versions of {name} are deleted, and running tools lose it");
                confirm(&effect, &format!("palyra secret rm {name} --yes"))?;
            }
            let request = wire::RemoveSecretRequest {
                request_id: global.request_id(),
                name: name.clone(),
                reason,
            };
            let answer = client.remove_secret(request).await?;
            out.one(
                &json!({ "removed": name }),
                answer.write.into(),
                &[("removed", name)],
            )?;
        }
    }
    session.close().await;
    Ok(())
}

/// Keeps what this process is about to read out of core dumps.
pub(crate) fn forbid_core_dumps() {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_dumpable(false);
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
            "a value is not taken from the arguments, which other users and the shell's history can see",
            "pipe it in, name a file with -f, or type it when you are asked",
        ));
    }
    forbid_core_dumps();
    let request = wire::SetSecretRequest {
        value: read_value(&args.file)?,
        request_id: global.request_id(),
        name: args.name.clone(),
        version: args.version.unwrap_or(0),
        hosts: args.host,
        header: args.header.unwrap_or_default(),
        tools: args.tool,
        plain: args.plain,
        reason: args.reason,
    };
    let answer = client.set_secret(request).await?;
    tell(global, &args.name, answer.version, "active", answer.write.into())
}

fn read_value(file: &Path) -> Result<String> {
    if file != Path::new("-") || !std::io::stdin().is_terminal() {
        return text::read_argument(file, FILE_MAX).map_err(|error| Failure::file("read", file, &error));
    }
    let typed = ask_hidden("Value (not shown): ")?;
    if typed.len() >= TYPED_MAX {
        return Err(Failure::usage(
            "the value is too long for a terminal",
            "pipe it in, or name a file with -f",
        ));
    }
    Ok(typed)
}

async fn destroy(global: &Global, client: &Client, which: OneVersion, yes: bool) -> Result {
    let (name, version) = (which.name, which.version);
    if !yes {
        let current = get(client, &name).await?.secret.and_then(|secret| secret.current);
        let mut effect = format!("version {version} of {name} is deleted for good");
        if current.is_some_and(|current| current.version == version) {
            effect += "; it is in use, so running tools lose the secret";
        }
        confirm(
            &effect,
            &format!("palyra secret destroy {name} --version {version} --yes"),
        )?;
    }
    let request = wire::DestroySecretVersionRequest {
        request_id: global.request_id(),
        name: name.clone(),
        version,
        reason: which.reason,
    };
    let answer = client.destroy_secret_version(request).await?;
    tell(global, &name, version, "destroyed", answer.write.into())
}

fn tell(global: &Global, name: &str, version: u64, status: &str, source: Source) -> Result {
    let facts = [
        ("secret", name.to_owned()),
        ("version", format!("{version}, {status}")),
    ];
    let item = json!({ "name": name, "version": version, "status": status });
    global.out().one(&item, source, &facts)
}
