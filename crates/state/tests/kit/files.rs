//! Test kit for the files of jobs: commands, golden samples and steps of random histories.

use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::dispatch::{self, Complete, Dispatch, Submit};
use palyra_state::files::{Declared, File, FileSpec, JobFiles, Outputs};
use palyra_state::nodes::{Capability, Register};
use palyra_state::{Feature, Id, approvals, cluster, rollouts};

use super::blobs::digest;
use super::samples::{Samples, add, id};
use super::{World, commands};

/// A file whose digest is that of `content`.
pub fn file(name: &str, content: &str, size: u64) -> File {
    File {
        name: name.to_owned(),
        digest: digest(content),
        size,
    }
}

/// The input `photo`, the optional input `mask`, and the output `thumb`, each of at most 100 bytes.
pub fn declared() -> Declared {
    let spec = |name: &str, optional| FileSpec {
        name: name.to_owned(),
        max_size: 100,
        optional,
    };
    Declared {
        inputs: vec![spec("photo", false), spec("mask", true)],
        outputs: vec![spec("thumb", false)],
    }
}

/// The usual registration, in which `pay` declares these files.
pub fn register(world: &mut World, device: &str, files: Declared) -> Register {
    let mut register = commands::register(world, device);
    register.capabilities[1].files = Some(Box::new(files));
    register
}

/// A node's upload for a job.
pub fn upload(job: Id, content: &str, size: u64) -> CommitBlob {
    CommitBlob {
        digest: digest(content),
        size,
        holder: Holder::Job(job),
    }
}

pub fn outputs(files: &[File]) -> Option<Box<Outputs>> {
    Some(Box::new(Outputs {
        files: files.to_vec(),
        error: String::new(),
    }))
}

/// Sometimes lets a node declare an output, or upload one for each of its jobs. The history's other steps end the jobs.
pub fn step(world: &mut World, chance: u8) {
    if !(64..112).contains(&chance) || !cluster::has(&world.state, Feature::JobFiles) {
        return;
    }
    let name = format!("n{}", chance % 4);
    let (device_id, node) = (world.id(&name), world.node(&name));
    if chance < 88 {
        let inputs = Vec::new();
        let register = register(world, &name, Declared { inputs, ..declared() });
        world.run(node, register);
        return;
    }
    for job in dispatch::open_of_device(&world.state, device_id, None, 2) {
        world.run(node.clone(), upload(job.id, &format!("thumb {}", chance % 3), 5));
    }
}

pub fn samples(all: &mut Samples) {
    let files = vec![file("photo", "a", 7)];
    let record = JobFiles {
        owner: Default::default(),
        device_id: id(2),
        capability: "pay".to_owned(),
        rollout_id: Some(id(4)),
        inputs: files.clone(),
        expected: declared().inputs,
        outputs: Outputs {
            files: vec![file("thumb", "b", 3)],
            error: "why".to_owned(),
        },
        expires_at: 8,
    };
    add(all, "record.job_files", &record);
    macro_rules! shape {
        ($name:literal, $($type:ident)::+, $field:ident: $value:expr) => {
            add(all, $name, &$($type)::+ { $field: $value, ..Default::default() })
        };
    }
    shape!("shape.capability.files", Capability, files: Some(Box::new(declared())));
    shape!("shape.submit.files", Submit, files: files.clone());
    shape!("shape.complete.outputs", Complete, outputs: outputs(&files));
    shape!("shape.dispatch.has_files", Dispatch, has_files: true);
    shape!("shape.rollout.files", rollouts::Rollout, files: files.clone());
    shape!("shape.rollout_start.files", rollouts::Start, files: files.clone());
    shape!("shape.rollout_scope.files", approvals::RolloutScope, files: files);
}
