//! `palyra pairing key`: creates, lists, extends and revokes enrolment keys.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client, new_ulid, wall_ms};
use palyra_host::files::{self, Folder, Mode};
use palyra_proto::common::v1::Page;
use palyra_proto::enrolment::v1::{
    CreateKeyRequest, CreateKeyResponse, ExtendKeyRequest, GetKeyRequest, GetKeyResponse, KeyDevice, KeyInfo,
    ListKeysRequest, RevokeKeyRequest,
};
use palyra_types::duration;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::labels::{GivenLabels, check_single, parse_given};
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Format, confirm, note};
use crate::shared::pages::Limit;
use crate::shared::teams;
use crate::shared::wait::REVOKE_WAIT;

/// The error code for a repeated request whose secret cannot be shown again.
const SHOWN_ONCE: &str = "E1024";
/// How often to check the progress of revoking a key's devices.
const POLL: Duration = Duration::from_millis(200);

/// The subcommands of `palyra pairing key`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create an enrolment key, with which many machines can pair
    #[command(after_help = "Example:\n  \
        palyra pairing key create shops --uses 300 --ttl 90d --label site=brno --approve --file shops.key\n\n\
        On each machine, paste the `install` line of the output, which also downloads the agent.\n\
        If the agent is there already: palyra node start --ticket-file shops.key")]
    Create(Create),
    /// List enrolment keys
    #[command(visible_alias = "list", after_help = "Example:\n  palyra pairing key ls")]
    Ls,
    /// Show an enrolment key, or the devices that it admitted
    #[command(
        visible_aliases = ["describe", "show"],
        after_help = "Example:\n  palyra pairing key get shops\n  palyra pairing key get shops --devices"
    )]
    Get {
        /// The key's name
        name: String,
        /// List the trusted devices that the key admitted
        #[arg(long)]
        devices: bool,
        /// Print only the current line that installs the agent. It reads the key from the file NAME.key
        #[arg(long, conflicts_with = "devices")]
        install: bool,
        #[command(flatten)]
        limit: Limit,
    },
    /// Give an enrolment key more time or uses, or resume it after a restore. Its file stays the same
    #[command(after_help = "Example:\n  palyra pairing key extend shops --ttl 90d --uses 500")]
    Extend {
        /// The key's name
        name: String,
        /// The new total number of uses, including those already taken
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        /// How long the key is valid, from now
        #[arg(long, value_parser = parse_ttl, value_name = "DURATION")]
        ttl: Option<Duration>,
    },
    /// Revoke an enrolment key, and reject its pending requests
    #[command(after_help = "Example:\n  palyra pairing key revoke shops\n  \
        palyra pairing key revoke shops --devices --reason \"image leaked\" --yes")]
    Revoke(Revoke),
}

/// The options of `palyra pairing key create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The key's name
    name: String,
    /// How many machines may enrol with the key
    #[arg(long, value_name = "N")]
    uses: u32,
    /// How long the key is valid. Default: 90d
    #[arg(long, value_parser = parse_ttl, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Labels that each machine gets and cannot override, such as site=brno. Can be repeated
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_given)]
    labels: Vec<GivenLabels>,
    /// The team that the key and its machines belong to. Default: your team, if you have one
    #[arg(long, value_parser = teams::parse_name)]
    team: Option<String>,
    /// Admit machines at once. Without it, each waits for `palyra pairing approve`
    #[arg(long)]
    approve: bool,
    /// Remove a machine once it has been offline for this long
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ephemeral: Option<Duration>,
    /// Write the key to this new file, which only you can read. With -, print only the key
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// The options of `palyra pairing key revoke`.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The key's name
    name: String,
    /// Also revoke every device that the key admitted. This cannot be undone
    #[arg(long)]
    devices: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Revoke the devices without asking
    #[arg(short, long)]
    yes: bool,
}

/// Parses a key's lifetime. A bare number is refused, because it would mean seconds where days are intended.
pub(crate) fn parse_ttl(text: &str) -> std::result::Result<Duration, String> {
    let number = text.trim();
    if number.parse::<f64>().is_ok_and(f64::is_finite) {
        return Err(format!(
            "{text:?} has no unit: write {number}d for days, or {number}h for hours"
        ));
    }
    parse_limit(text)
}

const COLUMNS: &[Field<KeyInfo>] = &[
    column("NAME").cell(|key, _| key.name.clone()),
    column("STATUS").cell(|key, _| key.status.clone()),
    column("USED").cell(|key, _| format!("{}/{}", key.used, key.uses)),
    column("PENDING").cell(|key, _| key.pending.to_string()),
    column("DEVICES").cell(|key, _| key.devices.to_string()),
    column("APPROVAL").cell(|key, _| approval(key)),
    column("EXPIRES").cell(|key, now| Moment(key.expires_at_ms).to_text(now)),
    text("LABELS").cell(|key, _| pairs(&key.labels)),
    text("TEAM").if_filled().cell(|key, _| key.team.clone()),
    wide("EPHEMERAL").cell(|key, _| ephemeral(key)),
    wide("OWNER").cell(|key, _| key.owner.clone()),
    wide("LAST USED").cell(|key, now| Moment(key.last_used_at_ms).to_text(now)),
];

const DEVICE_COLUMNS: &[Field<KeyDevice>] = &[
    text("NAME").cell(|device, _| device.name.clone()),
    column("STATUS").cell(|device, _| device.status.clone()),
    column("ENROLLED").cell(|device, now| Moment(device.paired_at_ms).to_text(now)),
    column("ID").cell(|device, _| device.id.clone()),
];

fn approval(key: &KeyInfo) -> String {
    if key.approve { "automatic" } else { "manual" }.to_owned()
}

fn ephemeral(key: &KeyInfo) -> String {
    let after = (key.ephemeral_ms != 0).then(|| duration(key.ephemeral_ms));
    after.unwrap_or_default()
}

/// Labels as `a=1,b=2`.
pub(super) fn pairs(labels: &BTreeMap<String, String>) -> String {
    let pairs = labels.iter().map(|(name, value)| format!("{name}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

fn facts(key: &KeyInfo) -> Vec<(&'static str, String)> {
    let now = wall_ms();
    vec![
        ("key", key.name.clone()),
        ("status", key.status.clone()),
        ("WARNING", key.warning.clone()),
        ("used", format!("{} of {}", key.used, key.uses)),
        ("pending", key.pending.to_string()),
        ("devices", key.devices.to_string()),
        ("approval", approval(key)),
        ("team", key.team.clone()),
        ("labels", pairs(&key.labels)),
        ("ephemeral", ephemeral(key)),
        ("created", Moment(key.created_at_ms).by(&key.owner, now)),
        ("expires", Moment(key.expires_at_ms).to_text(now)),
        ("last used", Moment(key.last_used_at_ms).to_text(now)),
        ("revoked", Moment(key.revoked_at_ms).by(&key.revoked_by, now)),
        ("reason", key.reason.clone()),
    ]
}

/// Runs a subcommand of `palyra pairing key`.
pub(super) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    let out = global.out();
    match verb {
        Verb::Create(options) => create(global, client, options).await,
        Verb::Ls => {
            let answer = client.list_keys(ListKeysRequest::default()).await?;
            out.messages(&answer.keys, COLUMNS, answer.read.into())?;
            let warned = answer.keys.iter().filter(|key| !key.warning.is_empty());
            warned
                .filter(|_| out.format.is_table())
                .for_each(|key| note(&key.warning));
            Ok(())
        }
        Verb::Get {
            name,
            devices: true,
            limit,
            ..
        } => {
            let fetch = async |page| {
                let answer = get(client, &name, Some(page)).await?;
                Ok((answer.devices, answer.page, answer.read.into()))
            };
            let (devices, source) = limit.all(fetch).await?;
            out.messages(&devices, DEVICE_COLUMNS, source)
        }
        Verb::Get { name, install, .. } => {
            let answer = get(client, &name, None).await?;
            if install {
                return print_install(global, &answer);
            }
            let key = answer.key.unwrap_or_default();
            out.message(&key, answer.read.into(), &facts(&key))
        }
        Verb::Extend { name, uses, ttl } => {
            if uses.is_none() && ttl.is_none() && find(client, &name).await?.status != "suspended" {
                let next = format!("palyra pairing key extend {name} --ttl 90d, or --uses N");
                note(&format!(
                    "nothing to change: the key is not suspended; to extend it: {next}"
                ));
            }
            let request = ExtendKeyRequest {
                request_id: global.request_id(),
                name,
                uses: uses.unwrap_or(0),
                ttl_ms: ttl.map_or(0, millis),
            };
            let answer = client.extend_key(request).await?;
            let key = answer.key.unwrap_or_default();
            out.message(&key, answer.write.into(), &facts(&key))
        }
        Verb::Revoke(options) => revoke(global, client, options).await,
    }
}

fn print_install(global: &Global, answer: &GetKeyResponse) -> Result {
    let warning = &answer.install_warning;
    if answer.install.is_empty() {
        let (cause, next) = match warning.as_str() {
            "" => ("the key is revoked", "palyra pairing key create --help"),
            warning => (warning, ""),
        };
        return Err(Failure::local(
            Class::Precondition,
            format!("there is no install line: {cause}"),
            next,
        ));
    }
    if !warning.is_empty() {
        note(warning);
    }
    let view = serde_json::json!({ "install": answer.install, "install_warning": warning });
    global.out().plain(&view, &format!("{}\n", answer.install))
}

async fn get(client: &Client, name: &str, page: Option<Page>) -> Result<GetKeyResponse> {
    let one = Page {
        limit: 1,
        ..Page::default()
    };
    let request = GetKeyRequest {
        name: name.to_owned(),
        page: page.or(Some(one)),
        read: None,
    };
    Ok(client.get_key(request).await?)
}

/// The key with this name.
pub(super) async fn find(client: &Client, name: &str) -> Result<KeyInfo> {
    Ok(get(client, name, None).await?.key.unwrap_or_default())
}

/// A new key file. It is deleted again unless the key is written to it.
struct NewFile<'a> {
    path: &'a Path,
    file: File,
    is_filled: bool,
}

impl NewFile<'_> {
    fn create(path: &Path) -> Result<NewFile<'_>> {
        let file =
            files::create_new(path, Mode::Secret, Folder::Any).map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => {
                    let message = format!("{} exists; no key was created", path.display());
                    Failure::local(
                        Class::Conflict,
                        message,
                        "choose another file, or remove this one",
                    )
                }
                _ => Failure::file("write", path, &error),
            })?;
        Ok(NewFile {
            path,
            file,
            is_filled: false,
        })
    }

    fn fill(&mut self, key: &str) -> Result {
        let written = writeln!(self.file, "{key}")
            .and_then(|()| self.file.sync_all())
            .and_then(|()| files::sync_parent(self.path));
        self.is_filled = written.is_ok();
        written.map_err(|error| Failure::file("write", self.path, &error))
    }
}

impl Drop for NewFile<'_> {
    fn drop(&mut self) {
        if !self.is_filled {
            // The command already fails with the error that left the file empty.
            let _ = std::fs::remove_file(self.path);
        }
    }
}

/// Combines the labels of all `--label` options.
fn merged(given: Vec<GivenLabels>) -> Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    for (name, value) in given.into_iter().flat_map(|given| given.0) {
        check_single(&name, &value, "-l ")?;
        if labels
            .insert(name.clone(), value.clone())
            .is_some_and(|old| old != value)
        {
            return Err(Failure::usage(
                format!("the label {name} has two values"),
                "give each label once",
            ));
        }
    }
    Ok(labels)
}

async fn create(global: &Global, client: &Client, options: Create) -> Result {
    let (labels, out) = (merged(options.labels)?, global.out());
    let path = options.file.as_deref().filter(|path| *path != Path::new("-"));
    let prints_only_key =
        path.is_none() && (out.format == Format::Name || (options.file.is_some() && out.format.is_table()));
    teams::require(client, options.team.is_some()).await?;
    let mut file = path.map(NewFile::create).transpose()?;
    let request = CreateKeyRequest {
        request_id: global.request_id(),
        name: options.name.to_ascii_lowercase(),
        uses: options.uses,
        ttl_ms: options.ttl.map_or(0, millis),
        labels,
        team: options.team.unwrap_or_default(),
        approve: options.approve,
        ephemeral_ms: options.ephemeral.map_or(0, millis),
    };
    let mut answer = obtain(global, client, request).await?;
    let key = answer.key.clone().unwrap_or_default();
    teams::note_new(&answer.new_teams);
    let mut lines = facts(&key);
    let delivered = match &mut file {
        Some(file) => {
            let path = crate::shared::hint::quoted(file.path);
            lines.push((
                "next",
                format!("on each machine: palyra node start --ticket-file {path}"),
            ));
            let source = format!("cat {path}");
            answer.install = answer.install.replace(&format!("echo {}", answer.text), &source);
            file.fill(&std::mem::take(&mut answer.text))
        }
        None => {
            lines.push(("text", answer.text.clone()));
            lines.push((
                "next",
                "save the text; on each machine: palyra node start --ticket-file FILE".to_owned(),
            ));
            Ok(())
        }
    };
    if !key.approve {
        lines.push(("then", format!("palyra pairing approve --key {}", key.name)));
    }
    lines.push(("downloads", answer.install_warning.clone()));
    lines.push(("install", answer.install.clone()));
    let print = || {
        if prints_only_key {
            out.write(&format!("{}\n", answer.text))
        } else {
            out.message(&answer, answer.write.into(), &lines)
        }
    };
    let delivered = if file.is_none() { print() } else { delivered };
    if let Err(failure) = delivered {
        match discard(client, &key.id, "the key could not be saved").await {
            Ok(()) => note("the key was revoked, because it could not be saved"),
            Err(_) => note(&format!(
                "revoke the unsaved key: palyra pairing key revoke {}",
                key.name
            )),
        }
        return Err(failure);
    }
    if file.is_some() { print() } else { Ok(()) }
}

/// Creates the key. If the response with its secret was lost, replaces that key with a new one.
async fn obtain(
    global: &Global,
    client: &Client,
    mut request: CreateKeyRequest,
) -> Result<CreateKeyResponse> {
    let name = request.name.clone();
    let mut answer = client.create_key(request.clone()).await;
    // With `--request-id`, an earlier command may have saved the secret.
    if global.request_id.is_none() && answer.as_ref().is_err_and(|error| error.code == SHOWN_ONCE) {
        discard(client, &name, "the response with the key was lost").await?;
        request.request_id = new_ulid();
        answer = client.create_key(request).await;
    }
    let again = |_: &str| {
        format!("if the key exists, revoke it (palyra pairing key revoke {name}); then create it again")
    };
    answer.map_err(|error| Failure::from(error).with_recheck(again))
}

async fn discard(client: &Client, name: &str, reason: &str) -> Result {
    let request = RevokeKeyRequest {
        request_id: new_ulid(),
        name: name.to_owned(),
        devices: false,
        reason: reason.to_owned(),
        index: 0,
    };
    Ok(client.revoke_key(request).await.map(drop)?)
}

async fn revoke(global: &Global, client: &Client, options: Revoke) -> Result {
    let before = find(client, &options.name).await?;
    let name = &before.name;
    if options.devices && !options.yes {
        let what = format!(
            "This revokes enrolment key {name} and its {} devices",
            before.devices
        );
        confirm(
            &what,
            &format!("palyra pairing key revoke {name} --devices --yes"),
        )?;
    }
    let mut request = RevokeKeyRequest {
        request_id: global.request_id(),
        name: before.id.clone(),
        devices: options.devices,
        reason: options.reason,
        index: 0,
    };
    let mut answer = client.revoke_key(request.clone()).await?;
    let secrets = answer.secrets_to_rotate.join(", ");
    let (write, began) = (answer.write, std::time::Instant::now());
    // The devices are revoked in batches, for as long as that takes. Only the wait for the replicas is limited.
    while !answer.pending.is_empty()
        && (answer.index == 0 || began.elapsed() < global.timeout.unwrap_or(REVOKE_WAIT))
    {
        note("waiting for every replica to reject the devices; the cluster continues if you stop waiting");
        request.index = answer.index;
        answer = client.revoke_key(request.clone()).await?;
    }
    let mut key = answer.key.unwrap_or_default();
    // A replica of release 0.3 does not wait.
    if key.revokes_devices && key.devices > 0 {
        note(&format!(
            "revoking {} more devices; the cluster continues if you stop waiting",
            key.devices
        ));
    }
    while key.revokes_devices && key.devices > 0 {
        tokio::time::sleep(POLL).await;
        key = find(client, &key.id).await?;
    }
    let devices = match (key.revokes_devices, key.devices) {
        (true, _) => format!("{} revoked", before.devices),
        (false, 0) => String::new(),
        (false, left) => {
            format!("{left} stay trusted; to revoke them: palyra pairing key revoke {name} --devices")
        }
    };
    let rejected = (before.pending > 0).then(|| format!("{} rejected", before.pending));
    let enforced = match &answer.pending[..] {
        [] if answer.enforced.is_empty() => String::new(),
        [] => "every replica now rejects them".to_owned(),
        pending => format!("not yet by the replicas {pending:?}; run this command again to wait for them"),
    };
    let lines = [
        ("revoked", name.clone()),
        ("requests", rejected.unwrap_or_default()),
        ("devices", devices),
        ("rotate secrets", secrets),
        ("enforced", enforced),
    ];
    global.out().message(&key, write.into(), &lines)?;
    if answer.pending.is_empty() {
        Ok(())
    } else {
        Err(Failure::Silent(PARTIAL))
    }
}
