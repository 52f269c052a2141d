//! Converts the files of jobs between the wire and the state.

use palyra_proto::blob::v1::{FileRef, Holder};
use palyra_proto::files::v1 as wire;
use palyra_state::dispatch::Dispatch;
use palyra_state::files::{self, Declared, File, FileSpec, JobFiles, Outputs};
use palyra_state::{Digest, Id, Read};

use super::convert::cut;
use super::error::Error;

/// Converts a capability's declaration for the state; `None` if it declares no file.
#[must_use]
pub fn declared_of(sent: wire::DeclaredFiles) -> Option<Box<Declared>> {
    let spec = |it: wire::FileSpec| FileSpec {
        name: it.name,
        max_size: it.max_size,
        optional: it.optional,
    };
    let declared = Declared {
        inputs: sent.inputs.into_iter().map(spec).collect(),
        outputs: sent.outputs.into_iter().map(spec).collect(),
    };
    (declared != Declared::default()).then(|| Box::new(declared))
}

pub(crate) fn declared_info(stored: Declared) -> wire::DeclaredFiles {
    let spec = |it: FileSpec| wire::FileSpec {
        name: it.name,
        max_size: it.max_size,
        optional: it.optional,
    };
    wire::DeclaredFiles {
        inputs: stored.inputs.into_iter().map(spec).collect(),
        outputs: stored.outputs.into_iter().map(spec).collect(),
    }
}

fn file_of(sent: &FileRef) -> Option<File> {
    Some(File {
        name: sent.name.clone(),
        digest: Digest::parse(&sent.digest.to_ascii_lowercase())?,
        size: sent.size,
    })
}

/// Checks and converts the input files of a request.
pub(crate) fn inputs_of(sent: &[FileRef]) -> Result<Vec<File>, Error> {
    files::check_names(sent.iter().map(|file| file.name.as_str()))?;
    let next = "upload the file first: palyra blob put FILE";
    let bad = |file: &FileRef| Error::bad_value("files.digest", &file.digest, "a SHA-256 digest", next);
    let convert = |file| file_of(file).ok_or_else(|| bad(file));
    sent.iter().map(convert).collect()
}

/// Refuses files in a request that is stored for later, because no record would hold them until then.
pub(crate) fn refuse_stored(sent: &[FileRef]) -> Result<(), Error> {
    if sent.is_empty() {
        return Ok(());
    }
    let next = "start the job directly: palyra node invoke NODE CAPABILITY --file NAME=PATH";
    Err(Error::invalid(
        "files",
        "a schedule cannot carry input files",
        next,
    ))
}

/// Converts a node's outputs. Malformed ones are left out, so that the job's outcome is still recorded.
pub(crate) fn outputs_of(sent: wire::JobFiles) -> Box<Outputs> {
    let named = sent.outputs.iter().filter(|file| files::is_name(&file.name));
    Box::new(Outputs {
        files: named.filter_map(file_of).take(files::PER_CAPABILITY).collect(),
        error: cut(&sent.error),
    })
}

pub(crate) fn refs(files: &[File]) -> Vec<FileRef> {
    let convert = |file: &File| FileRef {
        name: file.name.clone(),
        digest: file.digest.to_string(),
        size: file.size,
    };
    files.iter().map(convert).collect()
}

fn holder(kind: &str, id: Id) -> Holder {
    Holder {
        kind: kind.to_owned(),
        id: id.to_string(),
    }
}

fn outputs_info(job: Id, stored: JobFiles) -> wire::JobFiles {
    wire::JobFiles {
        outputs: refs(&stored.outputs.files),
        output_holder: Some(holder("job", job)),
        error: stored.outputs.error,
        expires_at_ms: stored.expires_at,
        ..wire::JobFiles::default()
    }
}

/// The inputs and outputs of a job; `None` if its capability declares no files.
pub(crate) fn of_job(view: &dyn Read, job: Id) -> Option<wire::JobFiles> {
    let stored = files::of_job(view, job)?;
    let input_holder = match stored.rollout_id {
        Some(id) => holder("rollout", id),
        None => holder("job", job),
    };
    Some(wire::JobFiles {
        inputs: refs(&files::inputs(view, &stored)),
        input_holder: Some(input_holder),
        ..outputs_info(job, stored)
    })
}

/// Like [`of_job`], but reads nothing for a job without files.
pub(crate) fn of_open(view: &dyn Read, job: &Dispatch) -> Option<Box<wire::JobFiles>> {
    job.has_files.then(|| of_job(view, job.id))?.map(Box::new)
}

/// The outputs of a target's last job.
pub(crate) fn of_target(view: &dyn Read, rollout_id: Id, device_id: Id) -> Option<wire::JobFiles> {
    let (job, stored) = files::of_target(view, rollout_id, device_id)?;
    Some(outputs_info(job, stored))
}
