//! Signs a manifest by running `ssh-keygen`, which handles passphrases, an ssh-agent and hardware tokens.
//!
//! Invariant: this process never parses a private key.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use palyra_host::files::{self, Folder};

use crate::{Error, NAMESPACE, Result, Signature, code};

/// A private temporary directory, which is removed when this value is dropped.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates the directory beside the file `path`. [`crate::Source`] leaves such directories out of a bundle.
    ///
    /// # Errors
    /// [`code::IO`], also if the directory of `path` does not exist.
    pub fn beside(path: &Path) -> Result<Scratch> {
        let failed = |error| Error::io("write", path, &error);
        let parent = fs::canonicalize(files::folder_of(path)).map_err(failed)?;
        let dir = parent.join(format!(".palyra-{:016x}", RandomState::new().hash_one(path)));
        files::make_dir(&dir, 0o700, Folder::Any).map_err(failed)?;
        Ok(Scratch(dir))
    }

    /// The directory's absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Signs `manifest`, and returns the checked signature. `key` is a private key, or the public key of a key in the
/// ssh-agent. `ssh-keygen` may ask for a passphrase or a touch on the terminal.
///
/// # Errors
/// [`code::SIGNING`] or [`code::IO`].
pub fn sign(manifest: &[u8], key: &Path, scratch: &Scratch) -> Result<String> {
    let refuse = |why: &str| {
        Error::new(
            code::SIGNING,
            format!("cannot sign with {}: {why}", key.display()),
        )
    };
    fs::metadata(key).map_err(|error| Error {
        next: format!("to create a key: ssh-keygen -t ed25519 -f {}", key.display()),
        ..refuse(&error.to_string())
    })?;
    // With the manifest on standard input, ssh-keygen would not ask the terminal for a passphrase.
    let input = scratch.path().join("manifest.json");
    let output = input.with_added_extension("sig");
    let _ = fs::remove_file(&output);
    fs::write(&input, manifest).map_err(|error| Error::io("write", &input, &error))?;
    let mut command = Command::new("ssh-keygen");
    command
        .args(["-q", "-Y", "sign", "-n", NAMESPACE, "-f"])
        .args([key, &input]);
    let status = command
        .stdout(Stdio::from(std::io::stderr()))
        .status()
        .map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error {
                next: "install OpenSSH 8.1 or later, for example with: apt install openssh-client".to_owned(),
                ..refuse("ssh-keygen is not in PATH")
            },
            _ => refuse(&format!("cannot start ssh-keygen: {error}")),
        })?;
    if !status.success() {
        return Err(refuse("ssh-keygen failed, and printed the cause above"));
    }
    let signature = fs::read_to_string(&output).map_err(|error| Error::io("read", &output, &error))?;
    Signature::check(&signature, manifest).map_err(|why| refuse(&why))?;
    Ok(signature)
}
