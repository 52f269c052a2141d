//! `palyra bundle pack`, `sign` and `verify`, which work on files and need no cluster.

mod declarations;

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_bundle::{Bundle, Error, Head, PublicKey, Scratch, Signature, Source, Trust, Version, code};
use palyra_client::Class;
use serde_json::json;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::hint;
use crate::shared::output::{note, table};
use crate::shared::progress;
use crate::shared::signals::interruptible;

/// The subcommands of `palyra bundle` that need no cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Pack a directory with a bundle.toml into a signed bundle file
    #[command(
        after_help = "Example:\n  palyra bundle pack ./hello --key ~/.ssh/id_ed25519 --out hello.bundle"
    )]
    Pack(Pack),
    /// Add a signature to a bundle file
    #[command(after_help = "Example:\n  palyra bundle sign hello.bundle --key ~/.ssh/id_ed25519")]
    Sign(Sign),
    /// Check a bundle file's signatures and contents, and show what it offers and who signed it
    #[command(after_help = "Example:\n  palyra bundle verify hello.bundle\n  \
                            palyra bundle verify hello.bundle --trusted-keys /etc/palyra/trusted-keys.toml")]
    Verify(Verify),
}

/// The options of `palyra bundle pack`.
#[derive(Debug, Args)]
pub(crate) struct Pack {
    /// The directory that contains bundle.toml
    dir: PathBuf,
    /// An SSH private key, or the .pub file of a key in your ssh-agent. Repeat it to sign with several keys
    #[arg(long, value_name = "FILE", value_parser = key_path, required = true)]
    key: Vec<PathBuf>,
    /// The bundle file to write. Default: NAME-VERSION.bundle
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The bundle's version, such as 1.2.3 or the Git tag v1.2.3. Default: the version in bundle.toml
    #[arg(long)]
    version: Option<Version>,
}

/// The options of `palyra bundle sign`.
#[derive(Debug, Args)]
pub(crate) struct Sign {
    /// The bundle file, which is changed in place
    file: PathBuf,
    /// An SSH private key, or the .pub file of a key in your ssh-agent
    #[arg(long, value_name = "FILE", value_parser = key_path)]
    key: PathBuf,
}

/// The options of `palyra bundle verify`.
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// The bundle file
    file: PathBuf,
    /// Fail unless a machine with this list of trusted keys would accept the signatures
    #[arg(long, value_name = "FILE")]
    trusted_keys: Option<PathBuf>,
}

/// Runs a verb.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    match verb {
        Verb::Pack(options) => pack(global, options).await,
        Verb::Sign(Sign { file, key }) => {
            let (bundle, path) = (Bundle::open(&file).map_err(failure)?, file.clone());
            let head = with_scratch(
                &file,
                Box::new(move |scratch| sign(&bundle, &path, &key, scratch)),
            )
            .await?;
            show(global, &file, &head, None)
        }
        Verb::Verify(options) => verify(global, &options),
    }
}

/// Converts an error of the bundle format, and chooses its exit code.
pub(crate) fn failure(error: Error) -> Failure {
    let class = match error.code {
        code::UNTRUSTED | code::NAME | code::TOO_FEW | code::ROOT | code::SERVICES => Class::Denied,
        code::IO | code::SIGNING | code::PLATFORM => Class::Precondition,
        _ => Class::Invalid,
    };
    Failure::coded(
        error.code.to_owned(),
        error.message,
        error.next,
        class.exit_code(),
    )
}

/// Expands `~/`, which a shell leaves alone in `--key=~/.ssh/id_ed25519`.
fn key_path(text: &str) -> std::result::Result<PathBuf, Infallible> {
    let expanded = text
        .strip_prefix("~/")
        .and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    Ok(expanded.unwrap_or_else(|| text.into()))
}

type Work = Box<dyn FnOnce(&Scratch) -> palyra_bundle::Result<Head> + Send>;

/// Runs `work` with a temporary directory beside `file`. Ctrl-C, as at the passphrase prompt, removes the directory.
async fn with_scratch(file: &Path, work: Work) -> Result<Head> {
    let scratch = Scratch::beside(file).map_err(failure)?;
    let dir = scratch.path().to_owned();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // The runtime would wait for a blocking task before the process exits.
    std::thread::spawn(move || drop(sender.send(work(&scratch))));
    let result =
        interruptible(async { receiver.await.map_err(|_| Failure::Silent(1))?.map_err(failure) }).await;
    let _ = fs::remove_dir_all(dir);
    result
}

async fn pack(global: &Global, options: Pack) -> Result {
    let Pack {
        mut dir,
        key,
        out,
        version,
    } = options;
    if dir.ends_with("bundle.toml") {
        dir = palyra_host::files::folder_of(&dir).to_owned();
    }
    let mut source = Source::read_as(&dir, out.as_deref(), version).map_err(failure)?;
    for line in source.notes() {
        note(&line);
    }
    let manifest = source.manifest();
    let out = out.unwrap_or_else(|| format!("{}-{}.bundle", manifest.name, manifest.version).into());
    let replaced = fs::canonicalize(&out).ok();
    let mut inputs = key.iter().cloned().chain([dir.join("bundle.toml")]);
    if replaced.is_some() && inputs.any(|input| fs::canonicalize(input).ok() == replaced) {
        let message = format!("--out {} would overwrite the key or bundle.toml", out.display());
        return Err(Failure::usage(
            message,
            "name another file, such as: --out hello.bundle",
        ));
    }
    let path = out.clone();
    let work = move |scratch: &Scratch| {
        let manifest = source.pack(scratch)?;
        declarations::check(&source, scratch, &dir)?;
        let mut signatures = Vec::new();
        for key in &key {
            add(&mut signatures, palyra_bundle::sign(&manifest, key, scratch)?);
        }
        source.write(signatures, scratch, &path)
    };
    let head = with_scratch(&out, Box::new(work)).await?;
    show(global, &out, &head, None)?;
    note(&format!("next: palyra bundle push {}", hint::quoted(&out)));
    Ok(())
}

fn sign(bundle: &Bundle, file: &Path, key: &Path, scratch: &Scratch) -> palyra_bundle::Result<Head> {
    bundle.check()?;
    let manifest = bundle.head().manifest_bytes();
    let mut signatures = bundle.head().signatures().to_vec();
    if !add(&mut signatures, palyra_bundle::sign(manifest, key, scratch)?) {
        return Ok(bundle.head().clone());
    }
    let head = Head::new(manifest.to_vec(), signatures)?;
    Bundle::write(file, &head, &mut |archive| {
        Ok(Box::new(bundle.archive(&archive.platform)?))
    })?;
    Ok(head)
}

/// Adds a signature unless its key has signed already. Returns whether it was added.
fn add(signatures: &mut Vec<String>, new: String) -> bool {
    let key = |text: &str| {
        Signature::parse(text)
            .ok()
            .map(|signature| signature.key().clone())
    };
    let is_new = signatures.iter().all(|old| key(old) != key(&new));
    if is_new {
        signatures.push(new);
    } else {
        note("This key has signed the bundle already, and a key counts only once.");
    }
    is_new
}

fn verify(global: &Global, Verify { file, trusted_keys }: &Verify) -> Result {
    let bundle = Bundle::open(file).map_err(failure)?;
    let signers = bundle.check().map_err(failure)?;
    if let Some(list) = trusted_keys {
        let trust = Trust::read(list).map_err(failure)?;
        trust.verify(bundle.head()).map_err(|mut error| {
            error.next = error.next.replace("FILE", &hint::quoted(file));
            failure(error)
        })?;
    }
    show(global, file, bundle.head(), trusted_keys.as_deref())?;
    if trusted_keys.is_none() && global.output.is_table() {
        let entries = entries(&signers, bundle.head().manifest());
        global.out().write(&format!(
            "\nThe bundle is intact. Anybody can sign a bundle, so compare the fingerprint with its author's.\n\
             To trust it, a machine's owner adds this to /etc/palyra/trusted-keys.toml:\n\n{entries}"
        ))?;
    }
    Ok(())
}

fn entries(signers: &[PublicKey], manifest: &palyra_bundle::Manifest) -> String {
    let entries = Vec::from_iter(signers.iter().map(|key| Trust::entry_for(key, manifest)));
    entries.join("\n")
}

fn describe_trial(trial: &palyra_bundle::Trial, has_services: bool) -> String {
    let subject = match trial.check.as_str() {
        "" if has_services => "its services",
        "" => "the machine",
        check => check,
    };
    let time = palyra_types::duration(trial.healthy_for_ms);
    let connection = if trial.reaches_cluster {
        ", and a new connection to the cluster must work"
    } else {
        ""
    };
    format!("{subject} must be healthy for {time}{connection}")
}

/// Prints a bundle. `trusted_by` is the list that has accepted it.
fn show(global: &Global, file: &Path, head: &Head, trusted_by: Option<&Path>) -> Result {
    let (manifest, signers) = (head.manifest(), head.signers().map_err(failure)?);
    let (mut platforms, mut archives) = (Vec::new(), Vec::new());
    for archive in &manifest.archives {
        let (platform, files, size) = (&archive.platform, archive.files.len(), archive.size);
        let noun = if files == 1 { "file" } else { "files" };
        platforms.push(format!("{platform} ({files} {noun}, {})", progress::size(size)));
        archives
            .push(json!({ "platform": platform, "files": files, "size": size, "digest": archive.digest }));
    }
    let (mut keys, mut signed) = (Vec::new(), Vec::new());
    for key in &signers {
        keys.push(format!("{} ({})", key.fingerprint(), key.kind()));
        signed.push(json!({ "fingerprint": key.fingerprint(), "public_key": key.to_string() }));
    }
    let (capabilities, tools) = (manifest.capability_names(), manifest.tool_names());
    let (file, trusted_by) = (
        file.display().to_string(),
        trusted_by.map(|list| list.display().to_string()),
    );
    let services = Vec::from_iter(manifest.services.iter().map(|it| it.name.as_str()));
    let containers = Vec::from_iter(manifest.containers().map(|service| service.name.as_str()));
    let system_files = Vec::from_iter(manifest.system_files.iter().map(|file| file.path.as_str()));
    let trial = manifest
        .trial
        .as_ref()
        .map(|trial| describe_trial(trial, !services.is_empty()));
    let item = json!({
        "name": manifest.name,
        "version": manifest.version,
        "description": manifest.description,
        "file": file,
        "manifest_digest": head.manifest_digest(),
        "platforms": archives,
        "capabilities": capabilities,
        "tools": tools,
        "services": services,
        "containers": containers,
        "system_files": system_files,
        "trial": manifest.trial,
        "settings": manifest.settings,
        "secrets": manifest.credentials(),
        "signers": signed,
        "trusted_by": trusted_by,
        "trusted_keys_entry": entries(&signers, manifest),
    });
    let facts = [
        ("name", manifest.name.clone()),
        ("version", manifest.version.to_string()),
        ("description", manifest.description.clone()),
        ("file", file),
        ("platforms", platforms.join("\n")),
        ("capabilities", capabilities.join(", ")),
        ("tools", tools.join(", ")),
        ("services", services.join(", ")),
        ("containers", containers.join(", ")),
        ("system files", system_files.join("\n")),
        ("trial", trial.unwrap_or_default()),
        (
            "settings",
            Vec::from_iter(manifest.settings.0.keys().cloned()).join(", "),
        ),
        ("secrets", Vec::from_iter(manifest.credentials()).join(", ")),
        ("signed by", keys.join("\n")),
        ("trusted by", trusted_by.unwrap_or_default()),
    ];
    global.out().plain(&item, &table::facts(&facts))
}
