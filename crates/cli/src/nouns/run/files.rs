//! Uploads a run's input files and downloads its output files.
//!
//! A downloaded file either matches its digest or is not written. Nothing is written outside the output directory,
//! whatever the manifest says, and no symlink below that directory is followed.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use palyra_client::blob::{self, FileRef, Holder, Source, Transfers};
use palyra_client::{Class, Client, Error};
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_proto::run::v1::{Manifest, ManifestEntry, PutArtifactRequest, RunInfo};
use palyra_types::limits::{ARTIFACT_CHUNK, ARTIFACT_MAX, exceed_the_log};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;
use crate::shared::progress::Bar;

/// The buffer size for hashing a file.
const READ: usize = 64 * 1024;

/// An input file: its local path and its manifest entry.
#[derive(Debug)]
pub(crate) struct Input {
    source: PathBuf,
    pub(crate) entry: ManifestEntry,
}

/// Collects the files of the `--input PATH[=NAME]` options. A directory contributes all files in it.
pub(crate) fn inputs(given: &[String]) -> Result<Vec<Input>> {
    let mut inputs = Vec::new();
    for one in given {
        let (path, name) = named(one)?;
        collect(path, &name, &mut inputs)?;
    }
    inputs.sort_by(|a, b| a.entry.path.cmp(&b.entry.path));
    if let Some(pair) = inputs
        .windows(2)
        .find(|pair| pair[0].entry.path == pair[1].entry.path)
    {
        let message = format!(
            "{} and {} would both be named {}",
            pair[0].source.display(),
            pair[1].source.display(),
            pair[0].entry.path
        );
        return Err(Failure::usage(
            message,
            "give them different names: --input PATH=NAME",
        ));
    }
    Ok(inputs)
}

/// Splits one `--input` into a path and a name, unless the whole text is an existing path. The name is empty for a
/// directory such as `.`, so that its files get no prefix.
fn named(given: &str) -> Result<(&Path, String)> {
    let exists = |path: &str| fs::symlink_metadata(path).is_ok();
    let splits = given
        .rmatch_indices('=')
        .map(|(at, _)| (&given[..at], &given[at + 1..]));
    let renamed = splits
        .filter(|(_, name)| !name.is_empty())
        .find(|(path, _)| exists(path));
    match renamed {
        Some((path, name)) if !exists(given) => {
            relative(name)?;
            Ok((Path::new(path), name.to_owned()))
        }
        _ => {
            let path = Path::new(given);
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
            Ok((path, name.unwrap_or_default()))
        }
    }
}

fn collect(path: &Path, name: &str, inputs: &mut Vec<Input>) -> Result {
    let meta = fs::metadata(path).map_err(|error| Failure::file("read", path, &error))?;
    if meta.is_dir() {
        let entries = fs::read_dir(path).map_err(|error| Failure::file("list", path, &error))?;
        for entry in entries {
            let entry = entry.map_err(|error| Failure::file("list", path, &error))?;
            let own = entry.file_name().to_string_lossy().into_owned();
            let below = if name.is_empty() {
                own
            } else {
                format!("{name}/{own}")
            };
            collect(&entry.path(), &below, inputs)?;
        }
        return Ok(());
    }
    if !meta.is_file() {
        let message = format!("{} is not a regular file", path.display());
        return Err(Failure::usage(
            message,
            "inputs must be files, or directories of files",
        ));
    }
    let (digest, size) = hash(path)?;
    inputs.push(Input {
        source: path.to_owned(),
        entry: ManifestEntry {
            path: name.to_owned(),
            digest,
            size,
            stored: true,
            executable: meta.mode() & 0o111 != 0,
        },
    });
    Ok(())
}

/// Builds the manifest of the input files, or returns `None` if there are none.
pub(crate) fn manifest(inputs: &[Input]) -> Option<Manifest> {
    (!inputs.is_empty()).then(|| Manifest {
        entries: inputs.iter().map(|input| input.entry.clone()).collect(),
    })
}

/// Returns the SHA-256 digest and the size of a file.
fn hash(path: &Path) -> Result<(Bytes, u64)> {
    let failed = |error: std::io::Error| Failure::file("read", path, &error);
    let mut file = File::open(path).map_err(failed)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; READ];
    let mut size = 0;
    loop {
        let read = file.read(&mut buffer).map_err(failed)?;
        if read == 0 {
            return Ok((Bytes::copy_from_slice(&hasher.finalize()), size));
        }
        hasher.update(&buffer[..read]);
        size += read as u64;
    }
}

/// Uploads the inputs as blobs if they are too large for the log. That must come before the grant is requested.
pub(crate) async fn upload_large(transfers: &Transfers, inputs: &[Input]) -> Result {
    if !exceed_the_log(inputs.iter().map(|input| (&input.entry.digest, input.entry.size))) {
        return Ok(());
    }
    for Input { source, entry } in inputs.iter().filter(|input| input.entry.size > 0) {
        let digest = blob::parse_digest(&hex::encode(&entry.digest))?;
        let source = Source::open(source)
            .await?
            .range(0, entry.size)
            .with_digest(digest);
        let (bar, own) = (Bar::new(&entry.path), Holder::default());
        let sent = transfers
            .upload_from(&source, &own, &|progress| bar.show(progress))
            .await;
        sent.map_err(|mut error| {
            error.message = format!("cannot upload the input {}: {}", entry.path, error.message);
            error
        })?;
    }
    Ok(())
}

/// Uploads the inputs that the cluster does not have yet, and returns the updated run.
pub(crate) async fn upload(client: &Client, mut run: RunInfo, inputs: &[Input]) -> Result<RunInfo> {
    for input in inputs {
        let wanted = hex::encode(&input.entry.digest);
        if run.missing.contains(&wanted) {
            run = send(client, run, input).await?;
        }
    }
    Ok(run)
}

async fn send(client: &Client, mut run: RunInfo, input: &Input) -> Result<RunInfo> {
    let failed = |error: std::io::Error| Failure::file("read", &input.source, &error);
    let mut file = File::open(&input.source).map_err(failed)?;
    let ManifestEntry { digest, size, .. } = input.entry.clone();
    let mut offset = 0;
    loop {
        let mut piece = Vec::new();
        let room = u64::try_from(ARTIFACT_CHUNK).unwrap_or(u64::MAX);
        (&mut file)
            .take(room.min(size - offset))
            .read_to_end(&mut piece)
            .map_err(failed)?;
        if piece.len() as u64 != room.min(size - offset) {
            let message = format!("{} changed during the upload", input.source.display());
            let next = format!("palyra run cancel {}, and start it again", run.id);
            return Err(Failure::local(Class::Conflict, message, next));
        }
        let sent = piece.len() as u64;
        let request = PutArtifactRequest {
            request_id: palyra_client::new_ulid(),
            run_id: run.id.clone(),
            digest: digest.clone(),
            size,
            offset,
            chunk: piece.into(),
        };
        let answer = client.put_artifact(request).await?;
        offset += sent;
        run = answer.run.unwrap_or(run);
        if answer.complete || offset >= size {
            return Ok(run);
        }
    }
}

/// The result of a download.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Fetched {
    pub(crate) folder: PathBuf,
    pub(crate) files: Vec<String>,
    bytes: u64,
    /// Files that the manifest lists but the cluster did not store.
    pub(crate) not_kept: Vec<String>,
}

impl Fetched {
    /// Lists the files, one per line.
    pub(crate) fn to_text(&self) -> String {
        let mut text = String::new();
        for file in &self.files {
            text += &format!("{}\n", self.folder.join(file).display());
        }
        for file in &self.not_kept {
            text += &format!("(not kept in the cluster: {file})\n");
        }
        text
    }
}

/// Writes the output files of a run below `folder`.
pub(crate) async fn download(
    client: &Client,
    transfers: &Transfers,
    run: &RunInfo,
    folder: &Path,
    overwrite: bool,
) -> Result<Fetched> {
    let mut fetched = Fetched {
        folder: folder.to_owned(),
        ..Fetched::default()
    };
    fs::create_dir_all(folder).map_err(|error| Failure::file("make", folder, &error))?;
    let entries = run.outputs.clone().unwrap_or_default().entries;
    if entries.is_empty() {
        note(&format!(
            "run {} has no output files (it is {})",
            run.id, run.state
        ));
    }
    let all = async {
        for entry in entries {
            // An empty file has no stored content, but can still be created.
            if !entry.stored && entry.size > 0 {
                fetched.not_kept.push(entry.path);
                continue;
            }
            let to = place(folder, &entry.path, overwrite)?;
            fetched.bytes += match entry.size {
                ..=ARTIFACT_MAX => fetch(client, &run.id, &entry, &to).await?,
                _ => fetch_blob(transfers, &run.id, &entry, &to).await?,
            };
            fetched.files.push(entry.path);
        }
        Ok(fetched)
    };
    crate::shared::signals::interruptible(Box::pin(all)).await
}

/// The destination of an output file. Creates its parent directories, and rejects symlinks.
fn place(folder: &Path, name: &str, overwrite: bool) -> Result<PathBuf> {
    let name = relative(name)?;
    let mut at = folder.to_owned();
    let mut parts = name.components().peekable();
    while let Some(part) = parts.next() {
        at.push(part);
        let there = fs::symlink_metadata(&at).ok();
        let last = parts.peek().is_none();
        match there {
            None if last => {}
            None => fs::create_dir(&at).map_err(|error| Failure::file("make", &at, &error))?,
            Some(meta) if meta.is_dir() && !last => {}
            Some(meta) if meta.is_file() && last && overwrite => {}
            Some(meta) => {
                let kind = if meta.is_symlink() {
                    "is a symlink"
                } else if meta.is_dir() {
                    "is a directory"
                } else {
                    "already exists"
                };
                let message = format!("{} {kind}", at.display());
                let next = "choose another --output-dir, or use --overwrite to replace existing files";
                return Err(Failure::local(Class::Conflict, message, next));
            }
        }
    }
    Ok(at)
}

/// Downloads one file to a temporary name, and renames it after verifying it.
async fn fetch(client: &Client, run_id: &str, entry: &ManifestEntry, to: &Path) -> Result<u64> {
    let failed = |error: std::io::Error| Failure::file("write", to, &error);
    // The user's umask decides who else may read the file.
    let mode = if entry.executable { 0o777 } else { 0o666 };
    let replacement = Replacement::begin(to, Mode::Umask(mode), Folder::Any).map_err(failed)?;
    let mut file = replacement.file();
    let mut hasher = Sha256::new();
    let write = |piece: &[u8]| {
        hasher.update(piece);
        file.write_all(piece).map_err(|error| {
            let message = format!("cannot write {}: {error}", to.display());
            Error::local(Class::Internal, message, "check the free disk space")
        })
    };
    let got = match entry.size {
        0 => 0,
        _ => client.get_artifact(run_id, entry.digest.clone(), write).await?,
    };
    if got != entry.size || hasher.finalize().as_slice() != &entry.digest[..] {
        let message = format!(
            "{} of run {run_id} does not match its manifest: received {got} bytes, expected {} with sha256 {}",
            entry.path,
            entry.size,
            hex::encode(&entry.digest)
        );
        return Err(Failure::local(
            Class::Internal,
            message,
            "palyra journal verify, and report it",
        ));
    }
    replacement.commit().map_err(failed)?;
    Ok(got)
}

/// Downloads a file that is too large for the log. An interrupted download resumes with the next command.
async fn fetch_blob(transfers: &Transfers, run_id: &str, entry: &ManifestEntry, to: &Path) -> Result<u64> {
    let file = FileRef {
        name: entry.path.clone(),
        digest: hex::encode(&entry.digest),
        size: entry.size,
    };
    let holder = Holder {
        kind: "run".to_owned(),
        id: run_id.to_owned(),
    };
    let bar = Bar::new(&entry.path);
    transfers
        .download(&file, &holder, to, &|progress| bar.show(progress))
        .await?;
    let failed = |error: std::io::Error| Failure::file("write", to, &error);
    let mode = fs::metadata(to).map_err(failed)?.mode() & 0o777;
    // Each class of users that may read an executable file may also run it.
    let wanted = mode & 0o666 | if entry.executable { mode >> 2 & 0o111 } else { 0 };
    // Some file systems take modes from their mount options.
    let _ = fs::set_permissions(to, fs::Permissions::from_mode(wanted));
    Ok(entry.size)
}

/// Accepts only a relative path that cannot escape its directory.
fn relative(name: &str) -> Result<&Path> {
    let path = Path::new(name);
    let plain = path.components().all(|part| matches!(part, Component::Normal(_)));
    if name.is_empty() || !plain {
        let message = format!("{name:?} is not a relative path inside a directory");
        return Err(Failure::usage(
            message,
            "use a relative name without `..`: --input PATH=NAME",
        ));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> PathBuf {
        let folder = std::env::temp_dir().join(format!("palyra-files-{}", palyra_client::new_ulid()));
        fs::create_dir(&folder).unwrap();
        folder
    }

    #[test]
    fn run_input_files_are_hashed_and_sorted_by_name() {
        let folder = folder();
        fs::create_dir(folder.join("in")).unwrap();
        fs::write(folder.join("in/b.csv"), "2").unwrap();
        fs::write(folder.join("in/a.csv"), "1").unwrap();
        fs::write(folder.join("c"), "").unwrap();
        let given = [
            format!("{}=z", folder.join("c").display()),
            folder.join("in").display().to_string(),
        ];
        let found = inputs(&given).unwrap();
        let names: Vec<&str> = found.iter().map(|input| input.entry.path.as_str()).collect();
        assert_eq!(names, ["in/a.csv", "in/b.csv", "z"]);
        assert_eq!(
            hex::encode(&found[2].entry.digest)[..8].to_owned(),
            "e3b0c442",
            "of nothing"
        );
        let twice = [given[0].clone(), given[0].clone()];
        assert_eq!(inputs(&twice).unwrap_err().exit_code(), 2);
        let outside = [format!("{}=../z", folder.join("c").display())];
        assert_eq!(inputs(&outside).unwrap_err().exit_code(), 2);
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn existing_input_path_that_contains_an_equals_sign_is_not_split() {
        let folder = folder();
        let day = folder.join("date=2024-05-01");
        fs::create_dir(&day).unwrap();
        fs::write(day.join("a.csv"), "1").unwrap();
        let names = |given: &str| -> Vec<String> {
            let found = inputs(&[format!("{}/{given}", folder.display())]).unwrap();
            found.into_iter().map(|input| input.entry.path).collect()
        };
        assert_eq!(names("date=2024-05-01/a.csv"), ["a.csv"]);
        assert_eq!(names("date=2024-05-01"), ["date=2024-05-01/a.csv"]);
        assert_eq!(names("date=2024-05-01/a.csv=day=1/b.csv"), ["day=1/b.csv"]);
        assert_eq!(
            names("date=2024-05-01/.."),
            ["date=2024-05-01/a.csv"],
            "it has no name to give"
        );
        assert_eq!(named(".").unwrap(), (Path::new("."), String::new()));
        let missing = inputs(&["no/date=1/b.csv".to_owned()]).unwrap_err();
        assert!(missing.words().contains("no/date=1/b.csv"), "{}", missing.words());
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn downloaded_files_cannot_escape_the_output_directory() {
        let folder = folder();
        let outside = folder.join("outside");
        let out = folder.join("out");
        fs::create_dir(&outside).unwrap();
        fs::create_dir(&out).unwrap();
        std::os::unix::fs::symlink(&outside, out.join("link")).unwrap();
        fs::write(out.join("there"), "x").unwrap();
        assert_eq!(place(&out, "a/b/c", false).unwrap(), out.join("a/b/c"));
        assert!(out.join("a/b").is_dir());
        for bad in ["../x", "/etc/x", "", "a/../x"] {
            assert_eq!(place(&out, bad, true).unwrap_err().exit_code(), 2, "{bad:?}");
        }
        assert_eq!(place(&out, "link/x", true).unwrap_err().exit_code(), 11);
        assert_eq!(place(&out, "link", true).unwrap_err().exit_code(), 11);
        assert_eq!(place(&out, "there", false).unwrap_err().exit_code(), 11);
        assert!(place(&out, "there", true).is_ok());
        assert!(!outside.join("x").exists());
        fs::remove_dir_all(folder).unwrap();
    }
}
