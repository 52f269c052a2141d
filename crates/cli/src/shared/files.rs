//! The files of jobs and rollouts: `--file` and `--out`. A [`Carry`] uploads the inputs and downloads the outputs.
//!
//! Invariants: nothing is uploaded before the names and sizes have been checked; a name from the cluster or from a node
//! becomes a path only if it is one plain component, so no download leaves the directory that the user named.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use futures::StreamExt as _;
use palyra_client::blob::{FileRef, OnProgress, QUIET, Source, Transfers};
use palyra_client::{Class, Client, Error};
use palyra_node::capability::FILE_MODE;
use palyra_proto::common::v1::Page;
use palyra_proto::files::v1::{DeclaredFiles, FileSpec, JobFiles};
use palyra_proto::node::v1::GetNodeRequest;
use palyra_proto::policy::v1::ExplainPolicyRequest;
use palyra_proto::rollout::v1::{ListRolloutTargetsRequest, TargetInfo};
use palyra_state::files::{self, File, is_name};
use palyra_state::{Code, Digest, Id, Reject, nodes};
use serde_json::Value;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::output::note;
use crate::shared::pages::PAGE;
use crate::shared::progress::{Bar, RateOption, size};
use crate::shared::wait::{INTERRUPTED, interrupt};

/// How many nodes' outputs are downloaded at a time.
const CONCURRENCY: usize = 4;

/// The options of the commands that start a job or a rollout.
#[derive(Debug, Default, Args)]
pub(crate) struct FileArgs {
    /// Send an input file that the capability declares. Can be repeated. Without NAME=, the file's own name is used
    #[arg(long, value_name = "NAME=PATH")]
    file: Vec<String>,
    /// Download the output files into this directory, or into DIR/NODE for a rollout. Replaces files with their names
    #[arg(long, value_name = "DIR", conflicts_with = "no_wait")]
    out: Option<PathBuf>,
    #[command(flatten)]
    rate: RateOption,
}

/// The options of the commands that show a job or a rollout.
#[derive(Debug, Default, Args)]
pub(crate) struct OutArgs {
    /// Download the output files into this directory, or into DIR/NODE for a rollout. Replaces files with their names
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    #[command(flatten)]
    rate: RateOption,
}

/// The files that one command sends and fetches.
#[derive(Debug, Default)]
pub(crate) struct Carry {
    pub(crate) inputs: Vec<(String, Source)>,
    /// The directory for the outputs.
    pub(crate) out: Option<PathBuf>,
    /// For `palyra node cp`: the local name of the only file, which replaces the declared name.
    pub(crate) copied: Option<OsString>,
    /// For `palyra node cp`: whether some users cannot read the file that is sent.
    pub(crate) is_private: bool,
    /// For `palyra node cp`: the mode of a new file, if the user has chosen one.
    pub(crate) mode: Option<u32>,
    pub(crate) rate: RateOption,
}

fn refusal(reject: Reject) -> Failure {
    let class = Class::parse(reject.class().as_str());
    let error = Error::new(class, &reject.code(), reject.message());
    error.with_next(reject.next()).into()
}

/// Runs a transfer until it ends or the user interrupts it.
async fn unless_interrupted<T>(transfer: impl Future<Output = Result<T>>, then: &str) -> Result<T> {
    tokio::select! {
        done = transfer => done,
        () = interrupt() => {
            note(&format!("interrupted; {then}"));
            Err(Failure::Silent(INTERRUPTED))
        }
    }
}

/// Opens a file that the user wants to upload.
pub(crate) async fn open_input(path: &Path) -> Result<Source> {
    if path == Path::new("-") {
        let message = "standard input cannot be uploaded, because an upload reads its file twice";
        return Err(Failure::usage(message, "save it to a file, and name that file"));
    }
    if path.as_os_str().is_empty() {
        return Err(Failure::usage("a file's path is empty", "name the file to send"));
    }
    Ok(Source::open(path).await?)
}

impl FileArgs {
    /// Opens the input files.
    pub(crate) async fn open(&self) -> Result<Carry> {
        let mut inputs = Vec::new();
        for typed in &self.file {
            let named = typed
                .split_once('=')
                .filter(|(name, _)| !name.contains(std::path::is_separator));
            let own_name = Path::new(typed).file_name().and_then(|name| name.to_str());
            let (name, path) = named.unwrap_or((own_name.unwrap_or_default(), typed));
            // A shell does not expand the `~` in `NAME=~/file`.
            let in_home = path.strip_prefix("~/").zip(std::env::home_dir());
            let path = in_home.map_or_else(|| path.into(), |(rest, home)| home.join(rest));
            inputs.push((name.to_owned(), open_input(&path).await?));
        }
        files::check_names(inputs.iter().map(|(name, _)| name.as_str()))
            .map_err(|reject| Failure::usage(reject.message(), "give each file as --file NAME=PATH"))?;
        Ok(Carry {
            inputs,
            out: self.out.clone(),
            copied: None,
            is_private: false,
            mode: None,
            rate: self.rate,
        })
    }
}

impl OutArgs {
    pub(crate) fn carry(&self) -> Carry {
        Carry {
            out: self.out.clone(),
            rate: self.rate,
            ..Carry::default()
        }
    }
}

impl Carry {
    pub(crate) fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.out.is_none()
    }

    /// The inputs with their names and sizes, and zeros for their digests.
    pub(crate) fn unhashed(&self) -> Vec<FileRef> {
        let file = |(name, source): &(String, Source)| FileRef {
            name: name.clone(),
            digest: Digest::ZERO.to_string(),
            size: source.size(),
        };
        self.inputs.iter().map(file).collect()
    }

    /// Refuses `--out` for a capability without outputs. `on` names the node or nodes.
    pub(crate) fn check_outputs(&self, has_outputs: bool, capability: &str, on: &str) -> Result {
        if self.out.is_some() && !has_outputs {
            return Err(refusal(Reject::new(
                Code::NoFilesDeclared,
                [&capability, &on, &"output"],
            )));
        }
        Ok(())
    }

    /// Checks the files against a node's capability, as the cluster will after the upload.
    pub(crate) async fn check(&self, client: &Client, node: &str, capability: &str) -> Result {
        if self.is_empty() {
            return Ok(());
        }
        let device_id = node.to_owned();
        let found = client
            .get_node(GetNodeRequest {
                device_id,
                read: None,
            })
            .await?;
        let offered = found.node.unwrap_or_default().capabilities;
        let Some(offered) = offered.into_iter().find(|it| it.name == capability) else {
            if !["file.get", "file.put"].contains(&capability) {
                return Err(refusal(Reject::new(Code::NoSuchCapability, [&node, &capability])));
            }
            let error = Error::new(
                Class::Precondition,
                "E2586",
                format!("{node} does not offer {capability}"),
            );
            let next = "the machine's owner must list a directory that exists: palyra node cp --help";
            return Err(error.with_next(next).into());
        };
        let DeclaredFiles { inputs, outputs } = offered.files.unwrap_or_default();
        if let (Some(name), [(_, source)], [spec]) = (&self.copied, &self.inputs[..], &inputs[..])
            && source.size() > spec.max_size
        {
            return Err(refusal(Reject::new(
                Code::FileTooLarge,
                [
                    &capability,
                    &node,
                    &name.display(),
                    &source.size(),
                    &spec.max_size,
                ],
            )));
        }
        let spec = |it: FileSpec| files::FileSpec {
            name: it.name,
            max_size: it.max_size,
            optional: it.optional,
        };
        let declared = nodes::Capability {
            name: offered.name,
            files: Some(Box::new(files::Declared {
                inputs: inputs.into_iter().map(spec).collect(),
                outputs: Vec::new(),
            })),
            ..nodes::Capability::default()
        };
        let file = |it: FileRef| File {
            name: it.name,
            size: it.size,
            ..File::default()
        };
        let given: Vec<File> = self.unhashed().into_iter().map(file).collect();
        files::check_inputs(&declared, &node, &given).map_err(refusal)?;
        self.check_outputs(!outputs.is_empty(), capability, node)
    }

    /// Uploads the inputs of one job, unless the access policy denies the job.
    ///
    /// A denied job is still submitted, without its bytes, so that the cluster explains and journals the denial.
    pub(crate) async fn upload_for(
        &self,
        client: &Client,
        node: &str,
        capability: &str,
    ) -> Result<Vec<FileRef>> {
        if !self.inputs.is_empty() {
            let request = ExplainPolicyRequest {
                capability: capability.to_owned(),
                node: node.to_owned(),
                ..ExplainPolicyRequest::default()
            };
            if client.explain_policy(request).await.is_ok_and(|it| !it.allowed) {
                return Ok(self.unhashed());
            }
        }
        self.upload(client).await
    }

    /// Says how to get the outputs after an interrupt. `command` is the one that downloads them.
    fn resumption(&self, command: &str) -> String {
        match self.copied {
            // `command` would save the file under its declared name.
            Some(_) => "to get the file, repeat the command".to_owned(),
            None => format!("to download the output files: {command} --out DIR"),
        }
    }

    /// Prints how to get the outputs that `--out` asked for, after the user has interrupted the wait for them.
    pub(crate) fn note_resumption(&self, command: &str) {
        if self.out.is_some() {
            note(&format!("  {}", self.resumption(command)));
        }
    }

    /// Creates the output directory, so that a bad one is noticed before anything runs, and uploads the inputs.
    pub(crate) async fn upload(&self, client: &Client) -> Result<Vec<FileRef>> {
        self.out.as_deref().map(make_dir).transpose()?;
        if self.inputs.is_empty() {
            return Ok(Vec::new());
        }
        let (transfers, own) = (self.rate.transfers(client), Default::default());
        let upload = async {
            let mut uploaded = Vec::new();
            for (name, source) in &self.inputs {
                let bar = Bar::new(name);
                let file = transfers.upload_from(source, &own, &|it| bar.show(it)).await?;
                uploaded.push(FileRef {
                    name: name.clone(),
                    ..file
                });
            }
            Ok(uploaded)
        };
        unless_interrupted(
            upload,
            "nothing was started, and the same command resumes the upload",
        )
        .await
    }

    /// Downloads one job's outputs into `dir`, and returns their paths and sizes.
    async fn fetch(
        &self,
        transfers: &Transfers,
        (of, mode): (&JobFiles, Option<u32>),
        dir: &Path,
        shows: bool,
    ) -> Result<Vec<(PathBuf, u64)>> {
        // An agent of 0.3 does not report who can read the file that it sends.
        let mode = self
            .mode
            .or(mode)
            .unwrap_or(if self.copied.is_some() { 0o600 } else { 0o666 });
        let (holder, mut saved) = (of.output_holder.clone().unwrap_or_default(), Vec::new());
        for file in &of.outputs {
            if !is_name(&file.name) {
                return Err(incomplete(&format!(
                    "{:.63?} is not a valid name for a file",
                    file.name
                )));
            }
            make_dir(dir)?;
            let path = dir.join(self.copied.as_deref().unwrap_or(file.name.as_ref()));
            let bar = Bar::new(&file.name);
            let progress: OnProgress<'_> = &|it| bar.show(it);
            // Viewers get no digests, and the cluster's answer for any digest says why they may not read the file.
            let digest = Digest::parse(&file.digest).unwrap_or_default().to_string();
            let file = FileRef {
                digest,
                ..file.clone()
            };
            let progress = if shows { progress } else { QUIET };
            let done = transfers.download_with_mode(&file, &holder, &path, mode, progress);
            done.await.map_err(|error| match error.code.as_str() {
                "E2500" => incomplete(&format!("{} has expired, or was removed", file.name)),
                _ => error.into(),
            })?;
            saved.push((path, file.size));
        }
        match of.error.as_str() {
            "" => Ok(saved),
            error => Err(incomplete(error)),
        }
    }

    /// Downloads the outputs of a job if `--out` was given.
    pub(crate) async fn download_job(
        &self,
        client: &Client,
        id: &str,
        of: Option<&JobFiles>,
        result: Option<&Value>,
    ) -> Result {
        let (Some(dir), Some(of)) = (&self.out, of) else {
            return Ok(());
        };
        let transfers = self.rate.transfers(client);
        let again = self.resumption(&format!("palyra job get {id}"));
        let of = (of, result.and_then(mode_in));
        for (path, bytes) in unless_interrupted(self.fetch(&transfers, of, dir, true), &again).await? {
            let path = path.strip_prefix(".").unwrap_or(&path);
            note(&format!("saved {} ({})", path.display(), size(bytes)));
        }
        Ok(())
    }

    /// Downloads the outputs of a rollout's finished targets, or of one, if `--out` was given.
    pub(crate) async fn download_rollout(&self, client: &Client, id: &str, only: Option<&str>) -> Result {
        let Some(out) = &self.out else { return Ok(()) };
        let transfers = &self.rate.transfers(client);
        let download = async {
            // Read all targets even for one node, so that its directory has the same name in both cases.
            let (all, modes) = targets(client, id, "").await?;
            let mut targets = in_directories(all);
            if let Some(node) = only {
                let (wanted, _) = self::targets(client, id, node).await?;
                targets.retain(|(_, it)| wanted.iter().any(|one| one.device_id == it.device_id));
            }
            let shows = targets.len() == 1;
            let with_files = targets
                .iter()
                .filter_map(|(dir, it)| Some((dir, (it.files.as_ref()?, modes.get(&it.device_id).copied()))));
            let fetches = with_files.map(|(dir, of)| async move {
                (dir, self.fetch(transfers, of, &out.join(dir), shows).await)
            });
            let mut fetches = futures::stream::iter(fetches).buffer_unordered(CONCURRENCY);
            let (mut count, mut bytes, mut failed) = (0, 0, 0);
            while let Some((dir, fetched)) = fetches.next().await {
                match fetched {
                    Ok(saved) => {
                        (count, bytes) = (
                            count + saved.len(),
                            bytes + saved.iter().map(|it| it.1).sum::<u64>(),
                        )
                    }
                    Err(failure)
                        if failure.exit_code() == 1
                            || failure.exit_code() == Class::Denied.exit_code() && count > 0 =>
                    {
                        failed += 1;
                        note(&format!("{dir}: {}", failure.words()));
                    }
                    Err(failure) => return Err(failure),
                }
            }
            let noun = if count == 1 { "file" } else { "files" };
            note(&format!(
                "saved {count} {noun} ({}) in {}",
                size(bytes),
                out.display()
            ));
            if count == 0 && out.extension().is_some() {
                note(&format!(
                    "  --out is for the jobs' output files; to save the results, add: > {}",
                    out.display()
                ));
            }
            if failed > 0 {
                Err(Failure::Silent(PARTIAL))
            } else {
                Ok(())
            }
        };
        let again = self.resumption(&format!("palyra rollout results {id}"));
        unless_interrupted(download, &again).await
    }
}

/// The mode for a new file that the result of `file.get` or `file.put` reports.
pub(crate) fn mode_in(result: &Value) -> Option<u32> {
    u32::try_from(result[FILE_MODE].as_u64()? & 0o644 | 0o600).ok()
}

fn make_dir(dir: &Path) -> Result {
    std::fs::create_dir_all(dir).map_err(|error| Failure::file("create", dir, &error))
}

fn incomplete(why: &str) -> Failure {
    let next = "if the job is safe to repeat, run it again".to_owned();
    Failure::coded(
        "E2585".to_owned(),
        format!("an output file is missing: {why}"),
        next,
        1,
    )
}

/// Reads a rollout's targets, or those that match `node`, and drops their results except for [`mode_in`], by device.
async fn targets(client: &Client, id: &str, node: &str) -> Result<(Vec<TargetInfo>, BTreeMap<String, u32>)> {
    let (mut all, mut modes, mut after) = (Vec::new(), BTreeMap::new(), String::new());
    loop {
        let request = ListRolloutTargetsRequest {
            rollout: id.to_owned(),
            page: Some(Page {
                after,
                limit: PAGE as u32,
            }),
            node: node.to_owned(),
            ..ListRolloutTargetsRequest::default()
        };
        let answer = client.list_rollout_targets(request).await?;
        for mut target in answer.targets {
            let output = target.result.take().unwrap_or_default().output;
            let result: Value = serde_json::from_slice(&output).unwrap_or_default();
            modes.extend(mode_in(&result).map(|mode| (target.device_id.clone(), mode)));
            all.push(target);
        }
        after = answer.page.unwrap_or_default().next;
        if after.is_empty() {
            return Ok((all, modes));
        }
    }
}

/// Gives each target the name of its directory. That is the node's name, unless the name is unsafe as a path or another
/// node shares it: then it is `NAME@ID`, which no node can take for itself because a safe name has no `@`.
fn in_directories(targets: Vec<TargetInfo>) -> Vec<(String, TargetInfo)> {
    let mut uses: BTreeMap<String, u32> = BTreeMap::new();
    for target in &targets {
        *uses.entry(target.node.to_ascii_lowercase()).or_default() += 1;
    }
    let name = |it: &TargetInfo| {
        let id = Id::parse(&it.device_id).unwrap_or_default();
        match uses.get(&it.node.to_ascii_lowercase()) {
            _ if !is_name(&it.node) => format!("node@{id}"),
            Some(1) => it.node.clone(),
            _ => format!("{}@{id}", it.node),
        }
    };
    targets.into_iter().map(|it| (name(&it), it)).collect()
}

/// Lists files for people, one on each line.
pub(crate) fn listed(files: &[FileRef]) -> String {
    let line = |it: &FileRef| match Digest::parse(&it.digest).filter(|digest| !digest.is_zero()) {
        Some(digest) => format!("{} ({}, sha256 {digest})", it.name, size(it.size)),
        None => format!("{} ({})", it.name, size(it.size)),
    };
    files.iter().map(line).collect::<Vec<_>>().join("\n")
}
