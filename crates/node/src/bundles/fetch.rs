//! Downloads a version of a bundle from the cluster, which is not trusted.
//!
//! Invariants: before the signatures hold, only a head of limited size is stored; the archive's digest and size come
//! from the signed manifest; each capability leaves at most one unfinished download, which its next job resumes.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use palyra_bundle::{
    Archive, Error, Files, HEAD_MAX, Head, Installed, Store, Verified, Version, check_name, code, platform,
};
use palyra_capability::Outcome;
use palyra_client::blob::{
    FileRef, Holder, OnProgress, Progress, QUIET, Transfers, digest_text, parse_digest,
};
use palyra_host::files::{Folder, make_dir};
use serde::Deserialize;

use super::{Bundles, changes, explain, refusal};
use crate::base::long::Job;
use crate::base::sys;
use crate::runner_client;

/// The input schema of a job that installs a version.
pub(crate) const INPUT: &str = concat!(
    r#"{"type":"object","properties":{"name":{"type":"string"},"version":{"type":"string"},"#,
    r#""head":{"type":"object","description":"The blob with the manifest and its signatures","#,
    r#""properties":{"digest":{"type":"string"},"size":{"type":"integer"}},"required":["digest","size"]}},"#,
    r#""required":["name","version","head"]}"#
);
/// The space that an installation leaves free, so that the agent can still write its ledger.
pub(super) const RESERVE: u64 = 16 << 20;
/// The space that a file may take beyond its size.
const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// The share of a job's progress, in percent, that the download stands for.
pub(crate) const DOWNLOADED: u64 = 90;

/// The input of a job that installs a version.
#[derive(Deserialize)]
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) version: Version,
    head: Blob,
}

#[derive(Deserialize)]
struct Blob {
    digest: String,
    size: u64,
}

/// A version whose signatures hold. Its download is deleted on drop.
pub(crate) struct Fetched {
    pub(crate) verified: Verified,
    /// `None` if the store has the files already.
    download: Option<Download>,
}

enum Download {
    Archive(PathBuf),
    /// The tar stream that was rebuilt from the installed versions and the fetched changes.
    Rebuilt(PathBuf),
}

impl Fetched {
    /// Passes the files to a call such as [`Store::stage`], which checks them.
    pub(crate) fn with_files<T>(
        &self,
        install: impl FnOnce(Files<'_>) -> palyra_bundle::Result<T>,
    ) -> palyra_bundle::Result<T> {
        let open = |path: &Path| {
            let file = File::open(path).map_err(|error| Error::io("read", path, &error))?;
            Ok(io::BufReader::with_capacity(1 << 16, file))
        };
        match &self.download {
            None => install(Files::Archive(&mut io::empty())),
            Some(Download::Archive(path)) => install(Files::Archive(&mut open(path)?)),
            Some(Download::Rebuilt(path)) => install(Files::Rebuilt(&mut open(path)?)),
        }
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        if let Some(Download::Archive(path) | Download::Rebuilt(path)) = &self.download {
            let _ = fs::remove_file(path);
        }
    }
}

/// Converts an error for a job's result. `bundle_failed` says nothing about the bundle, so a retry may succeed.
pub(crate) fn outcome(error: &Error) -> Outcome {
    match error.code {
        code::IO | code::FULL | code::UNFINISHED => Outcome::failed("bundle_failed", explain(error)),
        _ => Outcome::failed("bundle_refused", explain(error)),
    }
}

/// Runs a step that blocks on the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    step: impl FnOnce() -> palyra_bundle::Result<T> + Send + 'static,
) -> Result<T, Outcome> {
    super::driver::blocking(step)
        .await
        .map_err(|error| outcome(&error))
}

/// Fetches and verifies the head, checks the version against `store`, and downloads this platform's archive if the
/// store needs it.
pub(crate) async fn fetch(
    job: &Job<impl Sync>,
    bundles: &Bundles,
    store: &Store,
    request: Request,
) -> Result<Fetched, Outcome> {
    let Request { name, version, head } = request;
    let bad_input = |why: String| Outcome::rejected("bad_input", why);
    check_name(&name).map_err(bad_input)?;
    let digest = digest_text(&parse_digest(&head.digest).map_err(|error| bad_input(error.message))?);
    if head.size > HEAD_MAX {
        return Err(bad_input(format!("a bundle's head has at most {HEAD_MAX} bytes")));
    }
    let id = format!("{name}@{version}");
    let dir = bundles
        .dir
        .join(".downloads")
        .join(&job.task.capability)
        .join(&digest);
    if let Some(verified) = find_stored(bundles, store, &name, &version, &digest).await? {
        return Ok(Fetched {
            verified,
            download: None,
        });
    }
    let keys = bundles.keys();
    let own = dir.clone();
    let bundle = name.clone();
    let trust = blocking(move || {
        keys.read()
            .and_then(|trust| prepare(&bundle, &own).map(|()| trust))
    })
    .await?;

    job.progress(0, &format!("checking {id}"));
    let path = dir.join("head");
    download(&id, "the manifest", (digest, head.size), &path, QUIET).await?;
    let installed = store.copies(&name);
    let store = store.clone();
    let asked = id.clone();
    let disk = dir.clone();
    let (verified, is_needed) = blocking(move || {
        let bytes = fs::read(&path).map_err(|error| Error::io("read", &path, &error))?;
        let _ = fs::remove_file(&path);
        let verified = trust.verify(&Head::decode(&bytes)?)?;
        if verified.name != name || verified.version != version {
            let message = format!("the job asks for {asked}, but the cluster sent {}", verified.id());
            return Err(refusal(
                "N1273",
                message,
                "find out who started the job: palyra journal tail",
            ));
        }
        let is_needed = store.needs_archive(&verified, &platform())?;
        if is_needed {
            check_space(&verified, &disk)?;
        }
        Ok((verified, is_needed))
    })
    .await?;

    let mut download = None;
    if is_needed {
        let archive = verified
            .archive_for(&platform())
            .map_err(|error| outcome(&error))?;
        download = Some(fetch_files(job, &id, archive, installed, &dir).await?);
    }
    Ok(Fetched { verified, download })
}

/// Downloads the changes since the `installed` versions into `dir`, or else the whole archive.
async fn fetch_files(
    job: &Job<impl Sync>,
    id: &str,
    archive: &Archive,
    installed: Vec<Installed>,
    dir: &Path,
) -> Result<Download, Outcome> {
    let message = format!("downloading {id}");
    let shown = AtomicU64::new(u64::MAX);
    let report = |progress: Progress| {
        let percent = progress.percent() * DOWNLOADED / 100;
        if shown.swap(percent, Ordering::Relaxed) != percent {
            job.progress(percent, &message);
        }
    };
    let blob = (archive.digest.clone(), archive.size);
    let source = changes::Source {
        file: file_ref(id, &archive.file_name(), blob.clone()),
        holder: holder(id),
        dir,
    };
    match source.fetch(archive, installed, &report).await {
        Ok(rebuilt) => return Ok(Download::Rebuilt(rebuilt)),
        Err(changes::Failure::Interrupted(error)) => return Err(download_failed(&error)),
        Err(changes::Failure::Unusable(cause)) => tracing::info!("downloading all of {id}, because {cause}"),
    }
    let path = dir.join("archive");
    download(id, &archive.file_name(), blob, &path, &report).await?;
    Ok(Download::Archive(path))
}

/// The version, if the store has it intact and with this head. A rollback then downloads nothing, and needs no space.
/// On a full disk, the stored signatures also stand in for those that the version has gained since.
async fn find_stored(
    bundles: &Bundles,
    store: &Store,
    name: &str,
    version: &Version,
    head_digest: &str,
) -> Result<Option<Verified>, Outcome> {
    let mut copies = [store.current(name), store.previous(name)]
        .into_iter()
        .flatten()
        .flatten();
    let Some(copy) = copies.find(|copy| copy.version == *version) else {
        return Ok(None);
    };
    let keys = bundles.keys();
    let head_digest = head_digest.to_owned();
    blocking(move || {
        let has_head =
            fs::read(copy.head_file()).is_ok_and(|head| palyra_bundle::digest(&head) == head_digest);
        if has_head || sys::disk(&copy.dir).is_some_and(|(_, free)| free < HEAD_MAX) {
            return Ok(copy.check(&keys.read()?, &platform()).ok());
        }
        Ok(None)
    })
    .await
}

/// Creates a download's directory, and deletes those of other versions.
fn prepare(name: &str, dir: &Path) -> palyra_bundle::Result<()> {
    let others = dir.parent().and_then(|parent| fs::read_dir(parent).ok());
    for other in others
        .into_iter()
        .flatten()
        .flatten()
        .filter(|other| other.path() != dir)
    {
        let _ = fs::remove_dir_all(other.path());
    }
    if let Some(existing) = dir.ancestors().find(|ancestor| ancestor.exists()) {
        runner_client::reclaim(name, existing, RESERVE);
    }
    make_dir(dir, 0o755, Folder::Data).map_err(|error| Error::io("create", dir, &error))
}

/// Checks that the rest of the archive and its unpacked files fit on the disk of the download's directory.
fn check_space(verified: &Verified, dir: &Path) -> palyra_bundle::Result<()> {
    let archive = verified.archive_for(&platform())?;
    let partial = fs::read_dir(dir).into_iter().flatten().flatten();
    let present: u64 = partial.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    let files = archive.unpacked_size() + archive.files.len() as u64 * BLOCK;
    let needed = archive.size.saturating_sub(present) + files + RESERVE;
    runner_client::reclaim(&verified.name, dir, needed);
    match sys::disk(dir) {
        Some((_, free)) if free < needed => Err(refusal(
            code::FULL,
            format!(
                "{} needs {} MiB on the disk of the agent's data directory, which has {} MiB free",
                verified.id(),
                needed.div_ceil(MIB),
                free / MIB
            ),
            "free some space on the machine, then install the bundle again",
        )),
        _ => Ok(()),
    }
}

fn file_ref(id: &str, part: &str, (digest, size): (String, u64)) -> FileRef {
    let name = format!("{part} of {id}");
    FileRef { name, digest, size }
}

fn holder(id: &str) -> Holder {
    Holder {
        kind: "bundle".to_owned(),
        id: id.to_owned(),
    }
}

async fn download(
    id: &str,
    part: &str,
    blob: (String, u64),
    path: &Path,
    progress: OnProgress<'_>,
) -> Result<(), Outcome> {
    let file = file_ref(id, part, blob);
    let done = Transfers::of_node()
        .download(&file, &holder(id), path, progress)
        .await;
    done.map_err(|error| download_failed(&error))
}

fn download_failed(error: &palyra_client::Error) -> Outcome {
    let next = match &error.next {
        _ if error.code == "E2500" => "the cluster no longer has this version; palyra bundle push FILE",
        next if next.is_empty() => "palyra doctor",
        next => next,
    };
    Outcome::failed(
        "download_failed",
        format!("{}: {}; next: {next}", error.code, error.message),
    )
}
