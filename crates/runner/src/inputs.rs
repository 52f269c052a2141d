//! [`Inputs`]: the runner's own copies of a job's input files. The agent sends their bytes after the request.
//!
//! Invariant: the agent's user can neither change a copy while the program reads it, nor choose its path.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::path::{Path, PathBuf};

use nix::unistd::User;
use palyra_capability::FileSpec;
use palyra_host::files::{self, Folder};

use crate::{Run, STORE, data, has_job, job_file};

/// The room that the copies leave for everything else, in bytes.
const MARGIN: u64 = 16 << 20;

/// The directory with the files of one job. Dropping it removes the directory.
pub(super) struct Inputs(PathBuf);

fn root() -> PathBuf {
    Path::new(STORE).join(".inputs")
}

impl Inputs {
    /// Stores the files of the request, for `user`. Returns `None` if the capability takes none.
    pub(super) fn receive(
        request: &Run,
        declared: &[FileSpec],
        user: &User,
        from: &mut dyn Read,
    ) -> Result<Option<Inputs>, String> {
        if declared.is_empty() {
            return Ok(None);
        }
        job_file(&request.job).ok_or("only a job can have files")?;
        for (name, size) in &request.files {
            if !declared
                .iter()
                .any(|spec| spec.name == *name && *size <= spec.max_size)
            {
                return Err(format!("it takes no file {name:.63?} of {size} bytes"));
            }
        }
        let inputs = Inputs(root().join(&request.job));
        let stored = inputs.store(&request.files, user, from);
        stored.map_err(|error| format!("its files cannot be stored: {error}"))?;
        Ok(Some(inputs))
    }

    fn store(&self, sent: &[(String, u64)], user: &User, from: &mut dyn Read) -> io::Result<()> {
        delete_leftovers();
        let _ = fs::remove_dir_all(&self.0);
        fs::create_dir_all(STORE)?;
        files::make_dir(&root(), 0o711, Folder::Any)?;
        files::make_dir(&self.0, 0o700, Folder::Any)?;
        for (name, size) in sent {
            data::check_free(&self.0, size.saturating_add(MARGIN))?;
            let path = self.0.join(name);
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)?;
            if io::copy(&mut from.take(*size), &mut file)? != *size {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            chown(&path, Some(user.uid.as_raw()), None)?;
        }
        chown(&self.0, Some(user.uid.as_raw()), None)
    }

    pub(super) fn path(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }
}

impl Drop for Inputs {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Deletes the files of jobs that a crash or a power cut has ended.
pub(super) fn delete_leftovers() {
    for entry in fs::read_dir(root()).into_iter().flatten().flatten() {
        if !has_job(&entry.file_name().to_string_lossy()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
