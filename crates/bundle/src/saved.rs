//! Saved data: the [`Save`] entry of a service, and the file in which a copy of a bundle's data leaves the machine.
//!
//! A copy is a gzipped tar archive with the paths `SERVICE/PATH`, which [`cipher`] encrypts. [`Packer`] writes one, and
//! [`unpack`] reads it.
//!
//! Invariant: nobody signs a copy, so [`unpack`] passes on only files and directories that the signed manifest names.

pub mod cipher;

use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use tar::{EntryType, Header};

use self::cipher::{Decryptor, Encryptor, Key};
use crate::{Manifest, Service};

/// The most `paths` of one service.
const PATHS_MAX: usize = 16;
/// The most files and directories in one copy.
pub const ENTRIES_MAX: usize = 100_000;

/// The `save` table of a `[[service]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Save {
    /// The files and directories to save, relative to the service's state directory. `.` means all of it.
    pub paths: Vec<String>,
    /// How the files are kept from changing while they are read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,
    /// In place of `method`: a program with its arguments that writes the `paths` into `$PALYRA_SAVE_DIR`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
}

/// A way to read consistent files in the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// The service is stopped meanwhile.
    Stop,
    /// The service's lock is held meanwhile. The application must hold it whenever it writes.
    Lock,
}

/// The names in a relative path, without `.`. `None` if the path could lead elsewhere.
#[must_use]
pub fn components(path: &str) -> Option<Vec<&str>> {
    let names = Vec::from_iter(path.split('/').filter(|name| !["", "."].contains(name)));
    let is_inside = !path.is_empty() && !path.starts_with('/') && !names.contains(&"..");
    (is_inside && !path.contains('\0')).then_some(names)
}

impl Save {
    pub(crate) fn validate(&self, is_container: bool) -> Result<(), String> {
        if !(1..=PATHS_MAX).contains(&self.paths.len()) {
            return Err(format!(
                "`save.paths` needs 1 to {PATHS_MAX} paths, or \".\" for all of its data"
            ));
        }
        let mut earlier: Vec<Vec<&str>> = Vec::new();
        for path in &self.paths {
            let names = components(path).filter(|_| !path.contains(['*', '?']));
            let names = names.ok_or_else(|| {
                format!("{path:?} in `save.paths` must be relative to the state directory, without .. or a pattern")
            })?;
            if earlier
                .iter()
                .any(|other| other.starts_with(&names) || names.starts_with(other))
            {
                return Err(format!("{path:?} in `save.paths` overlaps another of them"));
            }
            earlier.push(names);
        }
        if self.method.is_some() != self.command.is_empty() {
            return Err("`save` needs either a `command`, or `method = \"stop\"` or \"lock\"".to_owned());
        } else if is_container && !self.command.is_empty() {
            return Err(
                "a container cannot have `save.command`; use `method = \"stop\"` or \"lock\"".to_owned(),
            );
        }
        Ok(())
    }

    fn covers(&self, names: &[&str]) -> bool {
        let mut listed = self.paths.iter().filter_map(|path| components(path));
        listed.any(|path| names.starts_with(&path))
    }
}

impl Service {
    /// This service with `save.command` in place of its program. `None` if it has no such command.
    #[must_use]
    pub fn as_save_command(&self) -> Option<Service> {
        let (program, args) = self.save.as_ref()?.command.split_first()?;
        Some(Service {
            program: program.clone(),
            args: args.to_vec(),
            after: Vec::new(),
            ..self.clone()
        })
    }
}

impl Manifest {
    /// Whether a service names data to save.
    #[must_use]
    pub fn saves_data(&self) -> bool {
        self.services.iter().any(|service| service.save.is_some())
    }
}

/// The owner, permissions and time of a file or a directory in a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The owner's id inside a container; 0 for another service.
    pub user: u16,
    /// The group's id, likewise.
    pub group: u16,
    /// The permissions. [`unpack`] gives the owner all that it needs, and clears a file's bits for execution.
    pub mode: u32,
    /// When it was last changed, in seconds after 1970.
    pub modified: u64,
}

impl Attributes {
    fn of(header: &Header) -> Attributes {
        let id = |number: io::Result<u64>| number.ok().and_then(|id| id.try_into().ok()).unwrap_or(0);
        let allowed = if header.entry_type().is_dir() {
            0o777
        } else {
            0o666
        };
        Attributes {
            user: id(header.uid()),
            group: id(header.gid()),
            mode: (header.mode().unwrap_or(0) | 0o700) & allowed,
            modified: header.mtime().unwrap_or(0),
        }
    }
}

/// Writes a copy.
pub struct Packer<W: Write> {
    archive: tar::Builder<GzEncoder<Encryptor<W>>>,
    entries: usize,
    bytes: u64,
}

impl<W: Write> Packer<W> {
    /// Starts a copy in `to`.
    ///
    /// # Errors
    /// Writing fails.
    pub fn new(to: W, key: &Key) -> io::Result<Packer<W>> {
        let compressed = GzEncoder::new(Encryptor::new(to, key)?, Compression::fast());
        Ok(Packer {
            archive: tar::Builder::new(compressed),
            entries: 0,
            bytes: 0,
        })
    }

    /// Adds a directory.
    ///
    /// # Errors
    /// Writing fails, or the copy has [`ENTRIES_MAX`] entries.
    pub fn directory(&mut self, path: &str, attributes: Attributes) -> io::Result<()> {
        let mut header = self.header(EntryType::Directory, attributes)?;
        self.archive.append_data(&mut header, path, io::empty())
    }

    /// Adds a file.
    ///
    /// # Errors
    /// As for [`Packer::directory`], or the file does not have `size` bytes.
    pub fn file(
        &mut self,
        path: &str,
        size: u64,
        attributes: Attributes,
        content: &mut dyn Read,
    ) -> io::Result<()> {
        let mut header = self.header(EntryType::Regular, attributes)?;
        header.set_size(size);
        let mut stated = content.take(size);
        self.archive.append_data(&mut header, path, &mut stated)?;
        if stated.limit() > 0 || content.read(&mut [0])? > 0 {
            return Err(io::Error::other("a file has changed while it was read"));
        }
        self.bytes += size;
        Ok(())
    }

    /// The size of the files so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    fn header(&mut self, kind: EntryType, attributes: Attributes) -> io::Result<Header> {
        self.entries = count_entry(self.entries)?;
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(attributes.mode);
        header.set_size(0);
        header.set_uid(attributes.user.into());
        header.set_gid(attributes.group.into());
        header.set_mtime(attributes.modified);
        Ok(header)
    }

    /// Ends the copy.
    ///
    /// # Errors
    /// Writing fails.
    pub fn finish(self) -> io::Result<W> {
        self.archive.into_inner()?.finish()?.finish()
    }
}

fn count_entry(entries: usize) -> io::Result<usize> {
    if entries == ENTRIES_MAX {
        return Err(io::Error::other(format!(
            "there are more than {ENTRIES_MAX} files"
        )));
    }
    Ok(entries + 1)
}

/// A file or a directory in a copy.
pub struct Entry<'a> {
    /// The service whose data it belongs to.
    pub service: &'a str,
    /// Its plain names below the state directory.
    pub names: &'a [&'a str],
    /// The bytes of a file; `None` for a directory.
    pub content: Option<&'a mut dyn Read>,
    /// The size of a file.
    pub size: u64,
    /// Its owner, permissions and time.
    pub attributes: Attributes,
}

/// Passes each entry of a copy to `store`. The entries can be trusted only once this has succeeded.
///
/// # Errors
/// The copy is damaged or has another key; it has an entry that `manifest` does not name; `store` fails.
pub fn unpack(
    from: impl Read,
    key: &Key,
    manifest: &Manifest,
    store: &mut dyn FnMut(Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut archive = tar::Archive::new(GzDecoder::new(Decryptor::new(from, key)?));
    let mut entries = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        entries = count_entry(entries)?;
        let kind = entry.header().entry_type();
        if !kind.is_file() && !kind.is_dir() {
            return Err(io::Error::other(
                "it has a link or another entry that is not a plain file",
            ));
        }
        let path = String::from_utf8(entry.path_bytes().into_owned()).unwrap_or_default();
        let names = components(&path).unwrap_or_default();
        let is_named = |(name, rest): &(&&str, &[&str])| {
            let service = manifest.services.iter().find(|service| service.name == ***name);
            let save = service.and_then(|service| service.save.as_ref());
            save.is_some_and(|save| save.covers(rest)) && (kind.is_dir() || !rest.is_empty())
        };
        // Viewers see the cause, and the names of the files are not for them.
        let (service, names) = names.split_first().filter(is_named).ok_or_else(|| {
            io::Error::other(format!(
                "it has a path that `save` of {} does not name",
                manifest.id()
            ))
        })?;
        store(Entry {
            service,
            names,
            size: entry.size(),
            attributes: Attributes::of(entry.header()),
            content: kind.is_file().then_some(&mut entry),
        })?;
    }
    // Only the last piece proves that the copy is complete.
    let mut rest = archive.into_inner();
    io::copy(&mut rest, &mut io::sink())?;
    io::copy(&mut rest.into_inner(), &mut io::sink()).map(drop)
}
