//! `palyra bundle`: packs and signs programs, stores them in the cluster, and installs them on nodes.

pub(crate) mod install;
mod local;
mod push;

use clap::Subcommand;
use palyra_bundle::Version;
use palyra_client::{Class, Client};
use palyra_proto::bundle::v1::{BundleInfo, GetBundleRequest, ListBundlesRequest, RemoveBundleRequest};
use palyra_proto::schedule::v1::{GetScheduleRequest, ListSchedulesRequest};
use palyra_types::names::{AGENT, INSTALL, UPGRADE};

use crate::nouns::rollout::start::RolloutArgs;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::pages::Limit;
use crate::shared::progress::size;
use crate::shared::rights::credential;

/// The subcommands of `palyra bundle`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    #[command(flatten)]
    Local(local::Verb),
    #[command(flatten)]
    Cluster(ClusterVerb),
}

/// The subcommands that need a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Store a bundle file in the cluster. Pushing it again adds its new signatures and replaces lost blobs
    #[command(after_help = "Example:\n  palyra bundle push hello-1.0.0.bundle")]
    Push(push::Push),
    /// List the versions of bundles, and how many nodes have each
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra bundle ls\n  palyra bundle ls hello -o wide\n\n\
            To list the nodes that have a version: palyra node ls -l bundle.hello=1.0.0"
    )]
    Ls {
        /// Show only the versions of this bundle
        name: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show a version's signers, digests, platforms and capabilities
    #[command(visible_aliases = ["describe", "show"], after_help = "Example:\n  palyra bundle get hello@1.0.0")]
    Get {
        /// The bundle. Default version: the highest that is not a pre-release
        #[arg(value_name = "NAME[@VERSION]", value_parser = parse_label)]
        bundle: Label,
    },
    /// Remove a version from the cluster. Nodes keep what they have installed
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra bundle rm hello@1.0.0")]
    Rm {
        /// The bundle and its version
        #[arg(value_name = "NAME@VERSION", value_parser = parse_label)]
        bundle: Label,
    },
    /// Install a version on nodes, as a rollout
    #[command(after_help = "Example:\n  palyra bundle install hello --all --dry-run\n  \
        palyra bundle install hello@1.1.0 -l role=till --waves 1,10%,100% --check hello.health\n\n\
        --timeout sets how long each node may take. Default: 30m, and 10s for each MB of the largest archive.\n\
        The exit codes are those of a rollout; see `palyra rollout start --help`.")]
    Install {
        /// The bundle. Default version: the highest that is not a pre-release
        #[arg(value_name = "NAME[@VERSION]", value_parser = parse_label)]
        bundle: Label,
        #[command(flatten)]
        options: Box<RolloutArgs>,
    },
    /// Return nodes to the version that each had before its last installation, as a rollout
    #[command(after_help = "Example:\n  palyra bundle rollback hello -l bundle.hello=1.1.0")]
    Rollback {
        /// The bundle's name
        #[arg(value_name = "NAME", value_parser = parse_name)]
        bundle: String,
        #[command(flatten)]
        options: Box<RolloutArgs>,
    },
    /// Remove a bundle and its capabilities from nodes, as a rollout
    #[command(after_help = "Example:\n  palyra bundle uninstall hello -l bundle.hello")]
    Uninstall {
        /// The bundle's name
        #[arg(value_name = "NAME", value_parser = parse_name)]
        bundle: String,
        #[command(flatten)]
        options: Box<RolloutArgs>,
    },
}

/// A name, and a version that is empty if the user gave none.
type Label = (String, String);

fn parse_label(typed: &str) -> std::result::Result<Label, String> {
    let (name, version) = match typed.trim().split_once('@') {
        // An unset shell variable must not select the highest version.
        Some((_, "")) => return Err("the version after @ is missing".to_owned()),
        Some(parts) => parts,
        None => (typed.trim(), ""),
    };
    let name = name.to_ascii_lowercase();
    match palyra_bundle::check_name(&name) {
        Ok(()) => Ok((name, version.to_owned())),
        Err(_) if std::path::Path::new(typed).is_file() => {
            Err("this is a file; store it with `palyra bundle push FILE`, and then give its name".to_owned())
        }
        Err(why) => Err(format!("{why}. Put @ before a version")),
    }
}

fn parse_name(typed: &str) -> std::result::Result<String, String> {
    match parse_label(typed)? {
        (name, version) if version.is_empty() => Ok(name),
        (name, version) => Err(format!(
            "give only the name; to select the nodes with this version, add -l bundle.{name}={version}"
        )),
    }
}

fn label(it: &BundleInfo) -> String {
    format!("{}@{}", it.name, it.version)
}

fn install_command(it: &BundleInfo) -> String {
    match it.name.as_str() {
        AGENT => format!("palyra node upgrade {} --all --dry-run", it.version),
        _ => format!("palyra bundle install {} --all --dry-run", label(it)),
    }
}

/// The lines that describe a version, without its name.
fn facts(it: &BundleInfo) -> Vec<(&'static str, String)> {
    let archives =
        (it.archives.iter()).map(|archive| format!("{} ({})", archive.platform, size(archive.size)));
    let owner = if it.owner.is_empty() { "admins" } else { &it.owner };
    vec![
        ("platforms", Vec::from_iter(archives).join(", ")),
        ("capabilities", it.capabilities.join(", ")),
        ("settings", it.settings.join(", ")),
        ("secrets", it.secrets.join(", ")),
        ("signed by", it.signers.join("\n")),
        ("manifest", it.manifest_digest.clone()),
        ("head", it.head_digest.clone()),
        ("owner", owner.to_owned()),
        ("teams", it.teams.join(", ")),
    ]
}

fn pushed(it: &BundleInfo, now: u64) -> String {
    match it.pushed_by.as_str() {
        "" => "not in the cluster".to_owned(),
        name => Moment(it.pushed_at_ms).by(&credential(name, &it.pushed_by_token), now),
    }
}

const COLUMNS: &[Field<BundleInfo>] = &[
    column("BUNDLE").cell(|it, _| label(it)),
    column("NODES").cell(|it, _| it.nodes.to_string()),
    text("PLATFORMS")
        .cell(|it, _| Vec::from_iter(it.archives.iter().map(|one| one.platform.as_str())).join(",")),
    column("SIGNATURES").cell(|it, _| it.signers.len().to_string()),
    column("PUSHED").cell(pushed),
    wide("OWNER").cell(|it, _| it.owner.clone()),
    wide("CAPABILITIES").cell(|it, _| it.capabilities.join(",")),
    wide("SIGNERS").cell(|it, _| it.signers.join(",")),
];

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let verb = match verb {
        Verb::Local(verb) => return local::run(global, verb).await,
        Verb::Cluster(verb) => verb,
    };
    let session = global.open()?;
    let done = dispatch(global, &session.client, verb).await;
    session.close().await;
    done.map_err(explain_old_replica)
}

/// A replica of an earlier release reports only that it does not know the call.
pub(crate) fn explain_old_replica(failure: Failure) -> Failure {
    let explained = Failure::local(
        Class::Unsupported,
        "the replica runs an earlier release, and bundles need the feature level 5",
        "upgrade every replica; `palyra cluster status` shows their versions",
    );
    if failure.exit_code() == explained.exit_code() {
        explained
    } else {
        failure
    }
}

async fn dispatch(global: &Global, client: &Client, verb: ClusterVerb) -> Result {
    match verb {
        ClusterVerb::Push(push) => push.run(global, client).await,
        ClusterVerb::Ls { name, limit } => list(global, client, name.unwrap_or_default(), limit).await,
        ClusterVerb::Get {
            bundle: (name, version),
        } => {
            let read = None;
            let answer = client
                .get_bundle(GetBundleRequest { read, name, version })
                .await?;
            let it = answer.bundle.clone().unwrap_or_default();
            let mut lines = vec![("bundle", label(&it))];
            lines.extend(facts(&it));
            lines.push(("pushed", pushed(&it, palyra_client::wall_ms())));
            global.out().message(&answer, answer.read.into(), &lines)
        }
        ClusterVerb::Rm { bundle } => remove(global, client, bundle).await,
        ClusterVerb::Install {
            bundle: (name, version),
            options,
        } => {
            refuse_agent(&name)?;
            install::start(global, client, INSTALL, (&name, &version), *options).await
        }
        ClusterVerb::Rollback { bundle, options } => {
            refuse_agent(&bundle)?;
            install::by_name(global, client, "bundle.rollback", &bundle, *options).await
        }
        ClusterVerb::Uninstall { bundle, options } => {
            refuse_agent(&bundle)?;
            install::by_name(global, client, "bundle.remove", &bundle, *options).await
        }
    }
}

fn refuse_agent(name: &str) -> Result {
    if name != AGENT {
        return Ok(());
    }
    Err(Failure::usage(
        format!("{AGENT} is the agent itself, which has its own command"),
        "palyra node upgrade VERSION -l SELECTOR",
    ))
}

/// The name of a schedule that installs this version. The catalog is a core domain, so it cannot check this itself.
async fn schedule_of(client: &Client, name: &str, version: &str) -> Result<Option<String>> {
    let Ok(version) = version.parse::<Version>() else {
        return Ok(None);
    };
    let fetch = async |page| {
        let request = ListSchedulesRequest {
            page: Some(page),
            ..ListSchedulesRequest::default()
        };
        let answer = client.list_schedules(request).await?;
        Ok((answer.schedules, answer.page, answer.read.into()))
    };
    let (mut schedules, _) = Limit::default().all(fetch).await?;
    schedules.retain(|it| it.target.contains(INSTALL) || it.target.contains(UPGRADE));
    for listed in schedules {
        // A list leaves out the inputs.
        let request = GetScheduleRequest {
            read: None,
            name: listed.name,
        };
        let schedule = client.get_schedule(request).await?.schedule.unwrap_or_default();
        let input: serde_json::Value = serde_json::from_str(&schedule.input).unwrap_or_default();
        let wanted = input["version"]
            .as_str()
            .and_then(|it| it.parse::<Version>().ok());
        if input["name"] == name && input["head"].is_object() && wanted.as_ref() == Some(&version) {
            return Ok(Some(schedule.name));
        }
    }
    Ok(None)
}

async fn remove(global: &Global, client: &Client, (name, version): Label) -> Result {
    if version.is_empty() {
        return Err(Failure::usage(
            format!("{name} has no version; write {name}@VERSION"),
            format!(
                "palyra bundle ls {name}; to remove it from nodes: palyra bundle uninstall {name} -l SELECTOR"
            ),
        ));
    }
    if let Some(schedule) = schedule_of(client, &name, &version).await? {
        return Err(Failure::local(
            Class::Precondition,
            format!("the schedule {schedule} installs {name}@{version}"),
            format!("give the schedule another version, or delete it: palyra schedule rm {schedule}"),
        ));
    }
    let request = RemoveBundleRequest {
        request_id: global.request_id(),
        name,
        version,
    };
    let change = client.remove_bundle(request).await?;
    let removed = change.bundle.iter().map(label).collect();
    global
        .out()
        .message(&change, change.write.into(), &[("removed", removed)])
}

async fn list(global: &Global, client: &Client, name: String, limit: Limit) -> Result {
    let fetch = async |page| {
        let request = ListBundlesRequest {
            read: None,
            name: name.clone(),
            page: Some(page),
        };
        let answer = client.list_bundles(request).await?;
        Ok((answer.bundles, answer.page, answer.read.into()))
    };
    let (items, source) = limit.all(fetch).await?;
    global.out().messages(&items, COLUMNS, source)?;
    if items.is_empty() && global.out().format.is_table() {
        let which = if name.is_empty() {
            "bundles yet"
        } else {
            "versions of this bundle"
        };
        note(&format!(
            "there are no {which}; to add one: palyra bundle push FILE"
        ));
    }
    Ok(())
}
