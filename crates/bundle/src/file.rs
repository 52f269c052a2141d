//! The bundle file ([`Bundle`]) and its manifest with signatures ([`Head`]).
//!
//! A bundle file is a plain tar file with `manifest.json`, `manifest.N.sig` and the archives. An encoded head is the
//! same file without the archives.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Cursor, ErrorKind, Read, Seek, SeekFrom, Take, Write};
use std::path::{Path, PathBuf};

use palyra_host::files::{Folder, Mode, Replacement};

use crate::manifest::ARCHIVES_MAX;
use crate::records::{END, RECORD, padding, read_header, write_entry};
use crate::{Archive, Error, MANIFEST_MAX, Manifest, PublicKey, Result, Signature, check_archive, code};

/// The most signatures of one bundle.
pub const SIGNATURES_MAX: usize = 16;
/// The largest signature, in bytes. One with an RSA key of 8192 bits takes 3 KiB.
const SIGNATURE_MAX: usize = 8 << 10;
/// The largest encoded head, in bytes.
pub const HEAD_MAX: u64 = MANIFEST_MAX as u64 + (256 << 10);
const MANIFEST: &str = "manifest.json";

/// A manifest and its signatures. The manifest is well-formed, but only [`crate::Trust::verify`] makes it trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    bytes: Vec<u8>,
    manifest: Manifest,
    signatures: Vec<String>,
}

impl Head {
    /// Creates a head from the bytes of `manifest.json` and signatures as `ssh-keygen` writes them.
    ///
    /// # Errors
    /// Those of [`Manifest::parse`], or [`code::SIGNATURE`] if the manifest is invalid because it was altered.
    pub fn new(bytes: Vec<u8>, signatures: Vec<String>) -> Result<Head> {
        if signatures.len() > SIGNATURES_MAX || signatures.iter().any(|text| text.len() > SIGNATURE_MAX) {
            let why =
                format!("a bundle can have {SIGNATURES_MAX} signatures of {SIGNATURE_MAX} bytes at most");
            return Err(Error::new(code::MALFORMED, why));
        }
        let manifest = Manifest::parse(&bytes).map_err(|error| {
            let altered = signatures
                .iter()
                .find_map(|text| Signature::check(text, &bytes).err());
            altered.map_or(error, |why| Error::new(code::SIGNATURE, why))
        })?;
        Ok(Head {
            bytes,
            manifest,
            signatures,
        })
    }

    /// Decodes the bytes that [`Head::encode`] returned.
    ///
    /// # Errors
    /// Those of [`Head::new`], and [`code::MALFORMED`].
    pub fn decode(bytes: &[u8]) -> Result<Head> {
        let (head, rest) = read(&mut Cursor::new(bytes))?;
        no_more(&rest).map(|()| head)
    }

    /// Encodes the head in at most [`HEAD_MAX`] bytes. Equal heads give equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes)
            .expect("the names are short and a vector accepts every write");
        bytes.extend_from_slice(&END);
        bytes
    }

    /// The manifest, which is not verified.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The bytes that the signatures cover.
    #[must_use]
    pub fn manifest_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The hex digest of the manifest. It identifies the bundle's contents, whoever has signed them.
    #[must_use]
    pub fn manifest_digest(&self) -> String {
        crate::digest(&self.bytes)
    }

    /// The signatures as `ssh-keygen` wrote them.
    #[must_use]
    pub fn signatures(&self) -> &[String] {
        &self.signatures
    }

    /// Checks every signature, and returns the distinct keys. This does not say whether anybody trusts them.
    ///
    /// # Errors
    /// [`code::SIGNATURE`] if a signature is invalid, or there is none.
    pub fn signers(&self) -> Result<Vec<PublicKey>> {
        let refuse = |why: String| Error::new(code::SIGNATURE, why).at(self.manifest.id());
        let mut keys = Vec::new();
        for text in &self.signatures {
            let key = Signature::check(text, &self.bytes).map_err(refuse)?;
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        if keys.is_empty() {
            return Err(refuse("it has no signature".to_owned()));
        }
        Ok(keys)
    }

    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_entry(
            to,
            MANIFEST,
            self.bytes.len() as u64,
            0o644,
            &mut self.bytes.as_slice(),
        )?;
        for (at, text) in self.signatures.iter().enumerate() {
            let name = format!("manifest.{}.sig", at + 1);
            write_entry(to, &name, text.len() as u64, 0o644, &mut text.as_bytes())?;
        }
        Ok(())
    }
}

/// The offset and the size of each entry of a tar file, by name.
type Index = BTreeMap<String, (u64, u64)>;

trait Seekable: Read + Seek {}
impl<T: Read + Seek> Seekable for T {}

fn index(from: &mut dyn Seekable) -> io::Result<Index> {
    let invalid = |why: String| io::Error::new(ErrorKind::InvalidData, why);
    let length = from.seek(SeekFrom::End(0))?;
    from.rewind()?;
    let (mut entries, mut offset) = (Index::new(), 0);
    while let Some(entry) = read_header(from)? {
        offset += RECORD;
        let (name, size) = (&entry.path, entry.size);
        if !entry.kind.is_file() || entries.len() > SIGNATURES_MAX + ARCHIVES_MAX {
            return Err(invalid(format!("it has the unexpected entry {name:?}")));
        }
        if size > length.saturating_sub(offset) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if entries.insert(name.clone(), (offset, size)).is_some() {
            return Err(invalid(format!("it has {name:?} twice")));
        }
        offset = from.seek(SeekFrom::Start(offset + size + padding(size).len() as u64))?;
    }
    Ok(entries)
}

/// Reads the head, and returns it with the other entries.
fn read(from: &mut dyn Seekable) -> Result<(Head, Index)> {
    let refuse = |error: io::Error| match error.kind() {
        ErrorKind::UnexpectedEof => malformed("it is truncated"),
        ErrorKind::InvalidData => malformed(&error.to_string()),
        _ => Error::new(code::IO, format!("cannot read it: {error}")),
    };
    let mut entries = index(from).map_err(refuse)?;
    let mut content = |name: &str, (offset, size): (u64, u64), limit: usize| {
        if size > limit as u64 {
            return Err(malformed(&format!("{name:?} is larger than {limit} bytes")));
        }
        let mut bytes = vec![0; size as usize];
        from.seek(SeekFrom::Start(offset)).map_err(refuse)?;
        from.read_exact(&mut bytes).map_err(refuse).map(|()| bytes)
    };
    let place = entries
        .remove(MANIFEST)
        .ok_or_else(|| malformed("it has no manifest.json"))?;
    let manifest = content(MANIFEST, place, MANIFEST_MAX)?;
    let (mut signed, rest): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|(name, _)| name.ends_with(".sig"));
    signed.sort_by_key(|(_, (offset, _))| *offset);
    let mut signatures = Vec::new();
    for (name, place) in signed {
        signatures.push(String::from_utf8_lossy(&content(&name, place, SIGNATURE_MAX)?).into_owned());
    }
    Ok((Head::new(manifest, signatures)?, rest.into_iter().collect()))
}

fn no_more(entries: &Index) -> Result<()> {
    let extra = entries.keys().next();
    extra.map_or(Ok(()), |name| {
        Err(malformed(&format!("it has the unexpected entry {name:?}")))
    })
}

fn malformed(why: &str) -> Error {
    Error::new(code::MALFORMED, format!("this is not a valid bundle: {why}"))
}

/// A bundle file whose head has been read.
#[derive(Debug, Clone)]
pub struct Bundle {
    path: PathBuf,
    head: Head,
    /// The offset and the size of each archive, by platform.
    archives: Index,
}

impl Bundle {
    /// Reads the head and locates the archives. It checks neither signatures nor digests.
    ///
    /// # Errors
    /// [`code::IO`], [`code::MALFORMED`], and those of [`Head::new`].
    pub fn open(path: &Path) -> Result<Bundle> {
        if path.is_dir() {
            return Err(Error {
                next: format!("palyra bundle pack {} --key KEY", path.display()),
                ..malformed("it is a directory").at(path.display())
            });
        }
        let mut file = File::open(path).map_err(|error| Error::io("read", path, &error))?;
        let (head, mut rest) = read(&mut file).map_err(|error| error.at(path.display()))?;
        let mut archives = Index::new();
        for archive in &head.manifest.archives {
            let name = archive.file_name();
            let missing = || malformed(&format!("it has no {name}")).at(path.display());
            archives.insert(archive.platform.clone(), rest.remove(&name).ok_or_else(missing)?);
        }
        no_more(&rest).map_err(|error| error.at(path.display()))?;
        Ok(Bundle {
            path: path.to_path_buf(),
            head,
            archives,
        })
    }

    /// Atomically writes a bundle file. `open` returns the bytes of each archive of the manifest.
    ///
    /// # Errors
    /// [`code::IO`], and those of `open`.
    pub fn write(
        path: &Path,
        head: &Head,
        open: &mut dyn FnMut(&Archive) -> Result<Box<dyn Read>>,
    ) -> Result<()> {
        let failed = |error: io::Error| Error::io("write", path, &error);
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(io::Error::other("it is not a regular file")));
        }
        let replacement = Replacement::begin(path, Mode::Umask(0o666), Folder::Any).map_err(failed)?;
        let mut to = BufWriter::with_capacity(1 << 16, replacement.file());
        head.write(&mut to).map_err(failed)?;
        for archive in &head.manifest.archives {
            write_entry(
                &mut to,
                &archive.file_name(),
                archive.size,
                0o644,
                &mut open(archive)?,
            )
            .map_err(failed)?;
        }
        to.write_all(&END).and_then(|()| to.flush()).map_err(failed)?;
        drop(to);
        replacement.commit().map_err(failed)
    }

    /// The manifest and its signatures.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Opens the archive that [`Manifest::archive_for`] selects for `platform`.
    ///
    /// # Errors
    /// [`code::PLATFORM`] or [`code::IO`].
    pub fn archive(&self, platform: &str) -> Result<Take<File>> {
        let (offset, size) = self.archives[&self.head.manifest.archive_for(platform)?.platform];
        let failed = |error: io::Error| Error::io("read", &self.path, &error);
        let mut file = File::open(&self.path).map_err(failed)?;
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        Ok(file.take(size))
    }

    /// Checks every signature, archive and file against the manifest, and returns the signers.
    ///
    /// # Errors
    /// Those of [`Head::signers`] and [`check_archive`].
    pub fn check(&self) -> Result<Vec<PublicKey>> {
        let (signers, manifest) = (self.head.signers()?, &self.head.manifest);
        for platform in manifest.platforms() {
            check_archive(manifest, platform, self.archive(platform)?)?;
        }
        Ok(signers)
    }
}
