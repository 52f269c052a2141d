//! Files of jobs: the named inputs and outputs that a capability declares ([`Declared`]), and those that one job
//! carries ([`JobFiles`]). The bytes are blobs, which the job holds. The jobs of a rollout share the rollout's inputs.
//!
//! Invariants: a job is accepted only with the inputs that its capability declares; a job lists only outputs that its
//! node uploaded for it; a job has a [`JobFiles`] exactly while its record, or its target in a rollout, refers to it;
//! invalid outputs never get a job's result rejected.

mod rules;

pub use rules::accepts_output;
pub(crate) use rules::{field_level, forget, forget_target, hold_inputs, on_end, open, open_target};

use std::collections::BTreeSet;
use std::fmt::Display;

pub use palyra_types::files::{KEPT_FOR, NAME_RULE, PER_CAPABILITY, is_name, transfer_time};

use crate::ids::{Digest, Id};
use crate::nodes::Capability;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::{check, tables};

/// One file that a capability takes or produces.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FileSpec {
    /// The file's name; see [`is_name`].
    #[prost(string, tag = "1")]
    pub name: String,
    /// The largest size that the machine's owner allows, in bytes.
    #[prost(uint64, tag = "2")]
    pub max_size: u64,
    /// Whether a job may do without the file.
    #[prost(bool, tag = "3")]
    pub optional: bool,
}

/// The files that a capability declares, at most [`PER_CAPABILITY`] in each direction.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Declared {
    /// The files that a job brings to the node.
    #[prost(message, repeated, tag = "1")]
    pub inputs: Vec<FileSpec>,
    /// The files that the node sends back.
    #[prost(message, repeated, tag = "2")]
    pub outputs: Vec<FileSpec>,
}

/// A named file whose bytes are a blob.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct File {
    /// The name that the capability declares.
    #[prost(string, tag = "1")]
    pub name: String,
    /// SHA-256 of the bytes.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
    /// The size in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
}

/// The output files in a node's result.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Outputs {
    /// The files that the node has uploaded.
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<File>,
    /// Why other files that the program wrote were not uploaded.
    #[prost(string, tag = "2")]
    pub error: String,
}

/// The files of one job, and the facts that decide who may read them.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JobFiles {
    /// The operator or token that submitted the job, or started its rollout.
    #[prost(message, required, tag = "1")]
    pub owner: Principal,
    /// The job's node.
    #[prost(message, required, tag = "2")]
    pub device_id: Id,
    /// The job's capability.
    #[prost(string, tag = "3")]
    pub capability: String,
    /// The job's rollout, which holds the inputs.
    #[prost(message, optional, tag = "4")]
    pub rollout_id: Option<Id>,
    /// The input files of a single job; see [`inputs`].
    #[prost(message, repeated, tag = "5")]
    pub inputs: Vec<File>,
    /// While the job is open: the outputs that its capability declared when the job was accepted.
    #[prost(message, repeated, tag = "6")]
    pub expected: Vec<FileSpec>,
    /// The outputs of a finished job.
    #[prost(message, required, tag = "7")]
    pub outputs: Outputs,
    /// When the references of a finished job expire; 0 while it is open.
    #[prost(uint64, tag = "8")]
    pub expires_at: u64,
}

impl Declared {
    pub(crate) fn validate(&self) -> Result<(), Reject> {
        for specs in [&self.inputs, &self.outputs] {
            check_names(specs.iter().map(|spec| spec.name.as_str()))?;
        }
        Ok(())
    }
}

/// Checks the number and the names of one job's inputs or outputs. Names that differ only in case count as equal,
/// because they are the same file on Windows and macOS.
///
/// # Errors
/// A rejection that names the invalid file.
pub fn check_names<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> Result<(), Reject> {
    check::count("the list of files", names.len(), PER_CAPABILITY)?;
    let mut seen = BTreeSet::new();
    for name in names {
        let cause = if !is_name(name) {
            format!("{} is not a valid name; {NAME_RULE}", check::quoted(name))
        } else if !seen.insert(name.to_ascii_lowercase()) {
            format!("{name} is named twice")
        } else {
            continue;
        };
        return Err(check::invalid("a file", &cause));
    }
    Ok(())
}

/// Checks the names and sizes of a job's inputs against its capability. `node` names the node in the rejection.
///
/// # Errors
/// A file is not declared or is too large, or a required one is missing.
pub fn check_inputs(capability: &Capability, node: &dyn Display, given: &[File]) -> Result<(), Reject> {
    let name = &capability.name;
    let specs = capability.files.as_ref().map_or(&[][..], |it| &it.inputs);
    if specs.is_empty() && !given.is_empty() {
        return Err(Reject::new(Code::NoFilesDeclared, [name, node, &"input"]));
    }
    for file in given {
        let Some(spec) = specs.iter().find(|spec| spec.name == file.name) else {
            let known: Vec<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
            let (shown, known) = (check::quoted(&file.name), known.join(", "));
            return Err(Reject::new(Code::FileNotDeclared, [name, node, &shown, &known]));
        };
        if file.size > spec.max_size {
            let args: [&dyn Display; 5] = [name, node, &file.name, &file.size, &spec.max_size];
            return Err(Reject::new(Code::FileTooLarge, args));
        }
    }
    let is_missing = |spec: &&FileSpec| !spec.optional && given.iter().all(|file| file.name != spec.name);
    match specs.iter().find(is_missing) {
        Some(spec) => Err(Reject::new(Code::FileMissing, [name, node, &spec.name])),
        None => Ok(()),
    }
}

/// Whether the node's capability accepts a rollout's inputs. A check gets no files, so it must declare none.
#[must_use]
pub fn suits(it: &crate::rollouts::Rollout, node: &crate::nodes::Node) -> bool {
    let accepts = |capability| check_inputs(capability, &"", &it.files).is_ok();
    node.capability(&it.capability).is_none_or(accepts)
        && node
            .capability(&it.pace.check)
            .is_none_or(|check| check.files.is_none())
}

/// The milliseconds that a job's default timeout adds for its inputs and its largest possible outputs.
#[must_use]
pub fn allowance(capability: &Capability, inputs: &[File]) -> u64 {
    capability.files.as_ref().map_or(0, |declared| {
        let outputs = declared.outputs.iter().map(|spec| spec.max_size);
        let sizes = inputs.iter().map(|file| file.size).chain(outputs);
        transfer_time(sizes.fold(0, u64::saturating_add))
    })
}

/// Lists files with their sizes and digests, for the journal and for approvers.
#[must_use]
pub fn describe(files: &[File]) -> String {
    let describe = |it: &File| format!("{} ({} bytes, sha256 {})", it.name, it.size, it.digest);
    files.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The files of a job; `None` if its capability declares none.
#[must_use]
pub fn of_job(r: &dyn Read, job: Id) -> Option<JobFiles> {
    tables::JOB_FILES.get(r, job)
}

/// The input files of a job, which a rollout stores once for all its jobs.
#[must_use]
pub fn inputs(r: &dyn Read, of: &JobFiles) -> Vec<File> {
    match of.rollout_id {
        Some(id) => crate::rollouts::rollout(r, id).unwrap_or_default().files,
        None => of.inputs.clone(),
    }
}

/// The id and the files of the last job that a rollout opened on a node. Its check does not count.
#[must_use]
pub fn of_target(r: &dyn Read, rollout_id: Id, device_id: Id) -> Option<(Id, JobFiles)> {
    let job = tables::TARGET_FILES.get(r, (rollout_id, device_id))?;
    Some((job, of_job(r, job)?))
}
