//! Makes SSH keys, signed bundles and lists of trusted keys for tests.
//!
//! ```text
//! let author = Author::new();
//! let file = author.hello("hello", "1.0");             // hello.greet returns {"version": "1.0"}
//! let list = author.trust_file(&["hello"]);            // for --trusted-keys, with --allow-writable-keys
//! ```

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use palyra_bundle::{Scratch, Source};
use palyra_tests::cluster::{binary, output};

/// An Ed25519 key, and a temporary directory for the files that are made with it.
pub(crate) struct Author {
    dir: tempfile::TempDir,
}

impl Author {
    pub(crate) fn new() -> Author {
        let author = Author {
            dir: tempfile::tempdir().unwrap(),
        };
        let mut command = Command::new("ssh-keygen");
        command.args(["-q", "-t", "ed25519", "-N", "", "-C", "author", "-f"]);
        assert!(command.arg(author.key()).status().unwrap().success());
        author
    }

    /// The author's temporary directory.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The private key.
    pub(crate) fn key(&self) -> PathBuf {
        self.path().join("key")
    }

    /// The line of the `.pub` file.
    pub(crate) fn public_key(&self) -> String {
        fs::read_to_string(self.path().join("key.pub"))
            .unwrap()
            .trim()
            .to_owned()
    }

    /// The entry of a list of trusted keys that lets this key sign `names`. Append `[signatures]\nNAME = 2` for more.
    pub(crate) fn trust(&self, names: &[&str]) -> String {
        format!(
            "[[key]]\npublic_key = {:?}\nbundles = {names:?}\n",
            self.public_key()
        )
    }

    /// Writes [`Author::trust`] to a file, and returns its path.
    pub(crate) fn trust_file(&self, names: &[&str]) -> String {
        let path = self.path().join("trusted-keys.toml");
        fs::write(&path, self.trust(names)).unwrap();
        path.display().to_string()
    }

    /// Writes a source directory. `rest` follows the name and the version in `bundle.toml`; large files pack faster
    /// with `compress = false` there. Scripts and ELF files are executable.
    pub(crate) fn source(&self, name: &str, version: &str, rest: &str, files: &[(&str, &[u8])]) -> PathBuf {
        let dir = tempfile::tempdir_in(self.path()).unwrap().keep();
        fs::write(
            dir.join("bundle.toml"),
            format!("name = {name:?}\nversion = {version:?}\n{rest}"),
        )
        .unwrap();
        for (path, bytes) in files {
            let path = dir.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, bytes).unwrap();
            if bytes.starts_with(b"#!") || bytes.starts_with(b"\x7fELF") {
                fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            }
        }
        dir
    }

    /// Packs and signs [`Author::source`], and returns the bundle file.
    pub(crate) fn pack(&self, name: &str, version: &str, rest: &str, files: &[(&str, &[u8])]) -> String {
        let dir = self.source(name, version, rest, files);
        let out = format!("{}.bundle", dir.display());
        self.run(&["pack", dir.to_str().unwrap(), "--out", &out]);
        out
    }

    /// Like [`Author::pack`], but without the command's checks of the capabilities.
    pub(crate) fn pack_unchecked(&self, name: &str, version: &str, rest: &str) -> String {
        let dir = self.source(name, version, rest, &[("file", b"")]);
        let out = PathBuf::from(format!("{}.bundle", dir.display()));
        let (mut source, scratch) = (Source::read(&dir, None).unwrap(), Scratch::beside(&out).unwrap());
        let manifest = source.pack(&scratch).unwrap();
        let signature = palyra_bundle::sign(&manifest, Path::new(&self.key()), &scratch).unwrap();
        source.write(vec![signature], &scratch, &out).unwrap();
        out.display().to_string()
    }

    /// Packs a bundle whose idempotent capability `NAME.greet` returns `{"version": "VERSION"}`.
    pub(crate) fn hello(&self, name: &str, version: &str) -> String {
        let rest = format!(
            "[[capability]]\nname = \"{name}.greet\"\nprogram = \"./greet\"\neffect = \"idempotent\"\n"
        );
        let script = format!("#!/bin/sh\necho '{{\"version\": \"{version}\"}}'\n");
        self.pack(name, version, &rest, &[("greet", script.as_bytes())])
    }

    /// Adds this key's signature to a bundle file.
    pub(crate) fn sign(&self, file: &str) {
        self.run(&["sign", file]);
    }

    fn run(&self, arguments: &[&str]) {
        let mut command = Command::new(binary("palyra"));
        output(command.arg("bundle").args(arguments).arg("--key").arg(self.key())).ok();
    }
}

/// Changes the last byte of the first occurrence of `text` in a file. Pack with `compress = false` to reach a file's
/// content.
pub(crate) fn alter(file: &str, text: &str) {
    let mut bytes = fs::read(file).unwrap();
    let at = bytes
        .windows(text.len())
        .position(|window| window == text.as_bytes())
        .unwrap();
    bytes[at + text.len() - 1] ^= 1;
    fs::write(file, bytes).unwrap();
}
