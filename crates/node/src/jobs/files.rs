//! The files of a job on this machine. A [`Workspace`] is the job's private directory `jobs/ID`, with `in` for the
//! downloaded inputs and `out` for the outputs that the agent uploads.
//!
//! Invariants: the agent checks the inputs against the owner's declaration itself, so the cluster cannot choose a path
//! or exceed a size; a job starts only with all its inputs; the outcome of a `once` job is durable before its upload
//! begins; a transfer stops with its job; the directory is removed when the job ends, or when the next agent starts.

mod copy;
mod programs;
mod protect;

pub use copy::{FILE_MODE, name_with_mode};
pub(crate) use programs::Programs;
pub(crate) use protect::Machine;

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use palyra_capability::text::plain;
use palyra_capability::{
    Action, Capability, Effect, FileSpec, Files, Outcome, Sent, Stop, StoredResult, stopped,
};
use palyra_client::blob::{FileRef, Progress, Source, Transfers};
use palyra_proto::files::v1 as wire;
use palyra_types::Id;
use palyra_worker::files::make_dir;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use crate::base::sys::beneath::{self, Dir};
use crate::base::task::{Task, not_begun};
use crate::jobs::executor::{Executor, effect_of};

/// The directory of all workspaces, in the data directory.
const JOBS: &str = "jobs";
/// An upload stops this long before the job's deadline, so that the outcome still arrives in time.
const REPORT_TIME: Duration = Duration::from_secs(2);
/// The longest explanation of missing outputs, in bytes.
const ERROR_MAX: usize = palyra_types::limits::REASON_MAX;

type Stopping = watch::Receiver<Option<Stop>>;

/// Why a transfer did not finish.
enum Broken {
    Stopped(Stop),
    Failed(String),
}

/// The private directory of one job. Dropping it removes the directory.
pub(crate) struct Workspace {
    root: PathBuf,
    /// The file that `file.get` has opened.
    opened: Option<Source>,
}

/// Lists a job's inputs for the person who must allow it.
pub(crate) fn describe(task: &Task) -> String {
    let inputs = task.files.iter().flat_map(|files| &files.inputs);
    let line = |it: &FileRef| {
        format!(
            " with the file {:.63?} ({} bytes, sha256 {:.64})",
            it.name, it.size, it.digest
        )
    };
    inputs
        .take(palyra_types::files::PER_CAPABILITY)
        .map(line)
        .collect()
}

/// Checks the inputs that the cluster has sent against the owner's declaration.
fn check_inputs(specs: &[FileSpec], sent: &[FileRef]) -> Result<(), String> {
    for (at, file) in sent.iter().enumerate() {
        let is_new = sent[..at].iter().all(|earlier| earlier.name != file.name);
        let spec = specs.iter().find(|spec| spec.name == file.name && is_new);
        let spec = spec.ok_or_else(|| format!("takes no further file named {:.63?}", file.name))?;
        if file.size > spec.max_size {
            return Err(format!(
                "accepts at most {} bytes for {}",
                spec.max_size, spec.name
            ));
        }
    }
    let is_missing = |spec: &&FileSpec| !spec.optional && sent.iter().all(|file| file.name != spec.name);
    (specs.iter().find(is_missing)).map_or(Ok(()), |spec| Err(format!("needs the file {}", spec.name)))
}

/// Runs a transfer until it ends, the job is stopped, or the time `until` comes.
async fn guarded<T>(
    transfer: impl Future<Output = Result<T, palyra_client::Error>>,
    until: Instant,
    stop: &mut Stopping,
) -> Result<T, Broken> {
    tokio::select! {
        biased;
        reason = stopped(stop) => Err(Broken::Stopped(reason)),
        done = transfer => done.map_err(|error| Broken::Failed(format!("{} {}", error.code, error.message))),
        () = sleep_until(until.checked_sub(REPORT_TIME).unwrap_or(until)) => {
            Err(Broken::Failed("the job's deadline came; leave out --timeout, or raise it".to_owned()))
        }
    }
}

impl Workspace {
    /// Creates the job's directory and downloads its inputs. Returns `None` if the capability has no files.
    ///
    /// Errors: the outcome of a job that does not start.
    pub(crate) async fn prepare(
        executor: &Executor,
        task: &Task,
        capability: &Capability,
        stop: &mut Stopping,
    ) -> Result<Option<Workspace>, Outcome> {
        let (name, inputs) = (
            &capability.name,
            task.files.as_ref().map_or(&[][..], |it| &it.inputs),
        );
        let wrong = |why: String| Outcome::rejected("wrong_files", format!("{name} {why}"));
        if capability.files.is_empty() {
            return check_inputs(&[], inputs).map(|()| None).map_err(wrong);
        }
        let Some((files, id)) = task.files.as_ref().zip(Id::parse(&task.id)) else {
            return Err(wrong(
                "has files, which the cluster did not know when it accepted the job; that needs feature level 5"
                    .to_owned(),
            ));
        };
        check_inputs(&capability.files.inputs, inputs).map_err(wrong)?;
        if let Action::Copy { writes: true, .. } = capability.action {
            copy::check_put(task, capability, executor.programs()).await?;
        }
        let failed = |why: String| Outcome::rejected("download_failed", why);
        let root = executor.data.join(JOBS).join(id.to_string());
        let made = spawn_blocking(move || Workspace::create(&root)).await;
        let workspace = made
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(failed)?;
        let holder = files.input_holder.clone().unwrap_or_default();
        for file in inputs {
            let (path, doing) = (
                workspace.inputs().join(&file.name),
                format!("downloading {}", file.name),
            );
            let show = |progress: Progress| task.output.progress(progress.percent(), &doing);
            let download = Transfers::of_node().download(file, &holder, &path, &show);
            match guarded(download, task.deadline, stop).await {
                Ok(()) => task.output.progress(0, "running"),
                Err(Broken::Stopped(reason)) => return Err(not_begun(reason)),
                Err(Broken::Failed(why)) => {
                    return Err(failed(format!("cannot download {}: {why}", file.name)));
                }
            }
        }
        Ok(Some(workspace))
    }

    fn create(root: &Path) -> Result<Workspace, String> {
        remove(root);
        for dir in ["in", "out"] {
            make_dir(&root.join(dir)).map_err(|error| error.message)?;
        }
        let root =
            crate::base::sys::canonicalize(root).map_err(|error| format!("{}: {error}", root.display()))?;
        Ok(Workspace { root, opened: None })
    }

    pub(super) fn inputs(&self) -> PathBuf {
        self.root.join("in")
    }

    /// The variables with which a program finds the directories.
    pub(crate) fn environment(&self) -> [(&'static str, String); 2] {
        let text = |dir: &str| self.root.join(dir).to_string_lossy().into_owned();
        [
            ("PALYRA_INPUT_DIR", text("in")),
            ("PALYRA_OUTPUT_DIR", text("out")),
        ]
    }

    /// Opens the declared outputs that are valid, and describes the first that is not.
    fn open_outputs(root: &Path, specs: &[FileSpec]) -> (Vec<(String, Source)>, Option<String>) {
        let (mut sources, mut problem) = (Vec::new(), None);
        for FileSpec {
            name,
            max_size,
            optional,
        } in specs
        {
            let opened = Dir::open(&root.join("out")).and_then(|dir| dir.read(OsStr::new(name)));
            let why = match opened.and_then(|file| Source::file(name, file)) {
                Ok(source) if source.size() <= *max_size => {
                    sources.push((name.clone(), source));
                    continue;
                }
                Ok(source) => format!("has {} bytes, and its `max_size` is {max_size}", source.size()),
                Err(error) if error.kind() == ErrorKind::NotFound && *optional => continue,
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    "is not in $PALYRA_OUTPUT_DIR".to_owned()
                }
                Err(error) => format!("cannot be sent: {error}"),
            };
            problem.get_or_insert(format!("the output {name} {why}"));
        }
        (sources, problem)
    }

    /// Uploads the outputs of a job that has run, and returns its outcome with them. A failed program's are sent too.
    pub(crate) async fn finish(
        mut self,
        executor: &Arc<Executor>,
        (task, capability): (&Task, &Capability),
        outcome: Outcome,
        stop: &mut Stopping,
    ) -> Outcome {
        let has_run = matches!(outcome, Outcome::Succeeded(_) | Outcome::Failed { .. });
        let result = has_run.then(|| outcome.clone().into_result(&task.id)).flatten();
        let Some(mut result) = result.filter(|_| !capability.files.outputs.is_empty()) else {
            return outcome;
        };
        let (root, specs) = (self.root.clone(), capability.files.outputs.clone());
        let (sources, problem) = match self.opened.take() {
            Some(source) => (vec![(palyra_capability::COPIED.to_owned(), source)], None),
            None => {
                (spawn_blocking(move || Workspace::open_outputs(&root, &specs)).await).unwrap_or_default()
            }
        };
        if let Some(problem) = problem {
            fail(&mut result, "output_file_invalid", &problem);
        }
        let is_once = effect_of(task, capability) == Effect::Once;
        if is_once && !sources.is_empty() {
            // After a crash during the upload, the next agent reports this result.
            let mut early = result.clone();
            (early.attempt, early.log_tail) = (task.attempt, task.output.tail());
            let error = "the agent restarted before it had uploaded the outputs".to_owned();
            early.files = Some(Sent {
                error,
                ..Sent::default()
            });
            executor.keep(early).await;
        }
        let (mut sent, broken) = upload(task, sources, stop).await;
        let why = match broken {
            None => String::new(),
            Some((_, Broken::Stopped(Stop::Agent))) if !is_once => return Outcome::NotBegun,
            Some((name, Broken::Stopped(Stop::Cancelled))) if !is_once => {
                return Outcome::cancelled("stopped", format!("the upload of {name} was cancelled"));
            }
            Some((name, Broken::Stopped(Stop::Cancelled))) => format!("the upload of {name} was cancelled"),
            Some((name, Broken::Stopped(Stop::Agent))) => {
                format!("the agent stopped during the upload of {name}")
            }
            Some((name, Broken::Failed(why))) => format!("cannot upload {name}: {why}"),
        };
        // A `once` job keeps its outcome, so that nobody runs it again because of a transfer.
        if !why.is_empty() && !is_once {
            fail(&mut result, "upload_failed", &why);
        }
        sent.error = plain(&why, ERROR_MAX);
        result.files = Some(sent);
        Outcome::Stored(Box::new(result))
    }
}

/// Makes a successful result a failure that keeps the program's output.
fn fail(result: &mut StoredResult, code: &str, why: &str) {
    if result.outcome == "succeeded" {
        (result.outcome, result.error_code) = ("failed".to_owned(), code.to_owned());
        result.error_message = plain(&format!("the job has run, but {why}"), 1_000);
    }
}

/// Uploads files until one fails, and returns that one's name with the cause.
async fn upload(
    task: &Task,
    sources: Vec<(String, Source)>,
    stop: &mut Stopping,
) -> (Sent, Option<(String, Broken)>) {
    let holder = task.files.as_ref().and_then(|files| files.output_holder.clone());
    let (holder, mut sent) = (holder.unwrap_or_default(), Sent::default());
    for (name, source) in sources {
        let doing = format!("uploading {name}");
        let show = |progress: Progress| task.output.progress(progress.percent(), &doing);
        let upload = Transfers::of_node().upload_from(&source, &holder, &show);
        match guarded(upload, task.deadline, stop).await {
            Ok(file) => sent.files.push((name, file.digest, file.size)),
            Err(broken) => return (sent, Some((name, broken))),
        }
    }
    (sent, None)
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // Rename first, because the job's next attempt may create the directory again before it is removed.
        let aside = self.root.with_extension(palyra_client::new_ulid());
        let doomed = fs::rename(&self.root, &aside).map_or_else(|_| self.root.clone(), |()| aside);
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(move || remove(&doomed))),
            Err(_) => remove(&doomed),
        }
    }
}

/// Removes a tree, also if a program has left read-only directories in it.
fn remove(root: &Path) {
    let attempt = || match fs::remove_dir_all(root) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let removed: io::Result<()> = attempt().or_else(|_| {
        let mut dirs = vec![root.to_path_buf()];
        while let Some(dir) = dirs.pop() {
            beneath::unlock(&dir);
            let entries = fs::read_dir(dir)?.flatten();
            let subdirectories = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
            dirs.extend(subdirectories.map(|it| it.path()));
        }
        attempt()
    });
    if let Err(error) = removed {
        tracing::warn!(path = %root.display(), %error, "a job's directory was not removed");
    }
}

/// Removes the files that the jobs of an earlier agent have left. Their programs must have been killed.
pub(crate) fn remove_leftovers(data: &Path) {
    let jobs = data.join(JOBS);
    for entry in fs::read_dir(&jobs).into_iter().flatten().flatten() {
        copy::remove_temporary(&entry.path());
    }
    remove(&jobs);
}

/// Converts a result's outputs for its report.
pub(crate) fn to_wire(sent: &Sent) -> wire::JobFiles {
    let file = |(name, digest, size)| FileRef { name, digest, size };
    wire::JobFiles {
        outputs: sent.files.iter().cloned().map(file).collect(),
        error: sent.error.clone(),
        ..wire::JobFiles::default()
    }
}

/// Converts a capability's files for registration.
pub(crate) fn announce(files: &Files) -> Option<wire::DeclaredFiles> {
    let convert = |it: &FileSpec| wire::FileSpec {
        name: it.name.clone(),
        max_size: it.max_size,
        optional: it.optional,
    };
    (!files.is_empty()).then(|| wire::DeclaredFiles {
        inputs: files.inputs.iter().map(convert).collect(),
        outputs: files.outputs.iter().map(convert).collect(),
    })
}
