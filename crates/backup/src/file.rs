//! [`Writer`] and [`Reader`] stream an encrypted, signed backup file one chunk at a time.
//!
//! Invariants: the key depends on the whole header and a chunk's nonce is its number, so a chunk cannot be decrypted in
//! another file or position; the signature covers every byte before it; unpacking never leaves the target directory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::digest::{Context, SHA256};
use palyra_pki::{Kek, Keyring, Root, backup, layout, sha256};

use crate::manifest::{Manifest, Part};

/// The format that this release writes.
pub const FORMAT: u8 = 1;
const MAGIC: &[u8; 14] = b"palyra backup\n";
/// Plaintext bytes per chunk. Small enough to stay in the CPU cache between encryption and hashing.
pub(crate) const CHUNK: u64 = 256 * 1024;
const TAG: usize = 16;
/// Length of the trailer: one length byte, the signature, and zero padding.
const TRAILER: usize = 73;
/// Maximum manifest size in bytes. It fits 20,000 parts, or a terabyte of database files.
const MANIFEST_MAX: usize = 1 << 20;

/// The error returned when a backup cannot be read. Each message is displayed after the file's name.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file does not start with the backup magic bytes.
    #[error("is not a Palyra backup")]
    Foreign,
    /// A newer release wrote the file in this format version.
    #[error("has format {0}, and this release reads {FORMAT}")]
    Future(u8),
    /// The file is corrupt or truncated.
    #[error("is damaged: {0}")]
    Damaged(&'static str),
    /// The key file lacks the key that encrypted the backup. Holds that key's id.
    #[error("is sealed under the key {0}, which the key file does not hold")]
    WrongKey(String),
    /// An I/O error occurred while reading or unpacking.
    #[error("cannot be read or unpacked: {0}")]
    Io(io::Error),
}

impl Error {
    /// Returns the suggested next step for the operator.
    #[must_use]
    pub fn next(&self) -> &'static str {
        match self {
            Error::Foreign => {
                "name a file of `palyra backup save FILE`, and decompress it first if you compressed it"
            }
            Error::Future(_) => "use the release that wrote it, or a later one",
            Error::Damaged(_) => "copy it again, or take an older backup",
            Error::WrongKey(_) => "pass the key that the cluster had at the time of the backup: --kek FILE",
            Error::Io(_) => "check the path, its owner, and the free disk space",
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Error::Damaged("it is cut off"),
            _ => Error::Io(error),
        }
    }
}

fn key_of(kek: &Kek, header: &[u8]) -> io::Result<LessSafeKey> {
    let key = kek.derive(&[MAGIC.as_slice(), &sha256(header)].concat());
    UnboundKey::new(&AES_256_GCM, key.as_slice())
        .map(LessSafeKey::new)
        .map_err(io::Error::other)
}

fn next_nonce(count: &mut u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&count.to_be_bytes());
    *count += 1;
    Nonce::assume_unique_for_key(nonce)
}

/// Returns the plaintext length of each chunk of a part.
fn chunks(part: &Part) -> impl Iterator<Item = usize> {
    (0..part.size.div_ceil(CHUNK)).map(|number| CHUNK.min(part.size - number * CHUNK) as usize)
}

fn size_of(header: &[u8], parts: &[Part]) -> u64 {
    let sealed = parts
        .iter()
        .map(|part| part.size.saturating_add(part.size.div_ceil(CHUNK) * TAG as u64));
    sealed.fold((header.len() + TRAILER) as u64, u64::saturating_add)
}

/// Writes a backup file.
#[derive(Debug)]
pub struct Writer {
    header: Vec<u8>,
    parts: Vec<Part>,
}

impl Writer {
    /// Encodes the header.
    ///
    /// # Errors
    /// The manifest is larger than a reader accepts.
    pub fn new(manifest: &Manifest) -> io::Result<Writer> {
        let json = serde_json::to_vec(manifest)?;
        if json.len() > MANIFEST_MAX {
            return Err(io::Error::other("the database has too many files for one backup"));
        }
        Ok(Writer {
            header: [
                MAGIC.as_slice(),
                &[FORMAT],
                &(json.len() as u32).to_be_bytes(),
                &json,
            ]
            .concat(),
            parts: manifest.parts.clone(),
        })
    }

    /// The total size of the backup file in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        size_of(&self.header, &self.parts)
    }

    /// Reads the parts from `dir`, encrypts them, and passes the backup file to `put` in chunks.
    ///
    /// # Errors
    /// Any error from reading a part or from `put`.
    pub fn write(
        self,
        dir: &Path,
        kek: &Kek,
        root: &Root,
        put: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.write_parts(
            &mut |part| Ok(Box::new(File::open(dir.join(&part.name))?)),
            kek,
            root,
            put,
        )
    }

    /// Writes a file whose only part is read from `source`.
    ///
    /// # Errors
    /// As [`Writer::write`].
    pub fn write_part(
        self,
        source: &mut dyn Read,
        kek: &Kek,
        root: &Root,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let mut source = Some(source);
        let several = || io::Error::other("the manifest has several parts");
        self.write_parts(
            &mut |_| Ok(Box::new(source.take().ok_or_else(several)?)),
            kek,
            root,
            &mut |chunk| output.write_all(&chunk),
        )
    }

    fn write_parts<'a>(
        self,
        open: &mut dyn FnMut(&Part) -> io::Result<Box<dyn Read + 'a>>,
        kek: &Kek,
        root: &Root,
        put: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (key, mut count, mut hash) = (key_of(kek, &self.header)?, 0, Context::new(&SHA256));
        hash.update(&self.header);
        put(self.header)?;
        for part in &self.parts {
            let mut file = open(part)?;
            for length in chunks(part) {
                let mut chunk = vec![0; length + TAG];
                let (plain, end) = chunk.split_at_mut(length);
                file.read_exact(plain)?;
                let tag = key.seal_in_place_separate_tag(next_nonce(&mut count), Aad::empty(), plain);
                end.copy_from_slice(tag.map_err(io::Error::other)?.as_ref());
                hash.update(&chunk);
                put(chunk)?;
            }
        }
        let mut trailer = backup::sign(root, hash.finish().as_ref()).map_err(io::Error::other)?;
        trailer.insert(0, trailer.len() as u8);
        trailer.resize(TRAILER, 0);
        put(trailer)
    }
}

/// Reads a backup file. Creating it parses the header but verifies nothing.
pub struct Reader<'a> {
    source: Box<dyn Read + 'a>,
    header: Vec<u8>,
    manifest: Manifest,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    ///
    /// # Errors
    /// Any but [`Error::WrongKey`].
    pub fn new(mut source: impl Read + 'a) -> Result<Reader<'a>, Error> {
        let mut header = Vec::new();
        source
            .by_ref()
            .take(MAGIC.len() as u64 + 5)
            .read_to_end(&mut header)?;
        let Some(&[format, a, b, c, d]) = header.strip_prefix(MAGIC) else {
            return Err(Error::Foreign);
        };
        if format != FORMAT {
            return Err(Error::Future(format));
        }
        let mut json = vec![0; (u32::from_be_bytes([a, b, c, d]) as usize).min(MANIFEST_MAX)];
        source.read_exact(&mut json)?;
        let is_plain =
            |part: &Part| !part.name.is_empty() && !part.name.starts_with('.') && !part.name.contains('/');
        let manifest = serde_json::from_slice::<Manifest>(&json)
            .ok()
            .filter(|manifest| manifest.parts.iter().all(is_plain))
            .ok_or(Error::Damaged("its manifest cannot be read"))?;
        header.extend(json);
        Ok(Reader {
            source: Box::new(source),
            header,
            manifest,
        })
    }

    /// The backup's manifest, which is not verified yet.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The total size of the file in bytes, according to the manifest.
    #[must_use]
    pub fn size(&self) -> u64 {
        size_of(&self.header, &self.manifest.parts)
    }

    /// All bytes of the file, from its beginning.
    pub fn into_bytes(self) -> impl Read + 'a {
        io::Cursor::new(self.header).chain(self.source)
    }

    /// Verifies the file's signature against the root CA in the manifest, and returns that CA's DER certificate. Calls
    /// `read` for each chunk.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn verify(self, read: &mut dyn FnMut(usize)) -> Result<Vec<u8>, Error> {
        self.read_all(None, read)
    }

    /// Verifies the file while unpacking its parts into the empty directory `dir`, and syncs them.
    ///
    /// # Errors
    /// [`Error::WrongKey`], and as [`Reader::verify`]. The caller removes what was written.
    pub fn unpack(self, keys: &Keyring, dir: &Path, read: &mut dyn FnMut(usize)) -> Result<(), Error> {
        let key = self.key(keys)?;
        // Sync each file on another thread, so that the next file is decrypted in the meantime.
        let (written, unsynced) = std::sync::mpsc::sync_channel::<File>(16);
        let syncing = std::thread::spawn(move || unsynced.iter().try_for_each(|file| file.sync_all()));
        let mut files = Files {
            dir,
            open: None,
            written,
        };
        let unpacked = self.read_all(Some((key, &mut files)), read);
        drop(files);
        syncing
            .join()
            .map_err(|_| io::Error::other("the parts were not synced"))??;
        unpacked?;
        Ok(File::open(dir)?.sync_all()?)
    }

    /// Verifies the file while writing the bytes of its parts to `output`.
    ///
    /// # Errors
    /// As [`Reader::unpack`]. The caller discards what was written.
    pub fn decrypt(self, keys: &Keyring, mut output: &mut dyn Write) -> Result<(), Error> {
        let key = self.key(keys)?;
        self.read_all(Some((key, &mut output)), &mut |_| {}).map(drop)
    }

    fn key(&self, keys: &Keyring) -> Result<LessSafeKey, Error> {
        let id = &self.manifest.kek_id;
        let kek = keys.get(id).ok_or_else(|| Error::WrongKey(id.clone()))?;
        Ok(key_of(kek, &self.header)?)
    }

    fn read_all(
        mut self,
        mut into: Option<(LessSafeKey, &mut dyn Output)>,
        read: &mut dyn FnMut(usize),
    ) -> Result<Vec<u8>, Error> {
        let (mut count, mut hash) = (0, Context::new(&SHA256));
        hash.update(&self.header);
        let mut buffer = vec![0; CHUNK as usize + TAG];
        for part in &self.manifest.parts {
            if let Some((_, output)) = &mut into {
                output.begin(part)?;
            }
            for length in chunks(part) {
                let chunk = &mut buffer[..length + TAG];
                self.source.read_exact(chunk)?;
                hash.update(chunk);
                read(chunk.len());
                if let Some((key, output)) = &mut into {
                    let plain = key.open_in_place(next_nonce(&mut count), Aad::empty(), chunk);
                    output.put(plain.map_err(|_| Error::Damaged("bytes of it were changed"))?)?;
                }
            }
            if let Some((_, output)) = &mut into {
                output.finish()?;
            }
        }
        let mut trailer = [0; TRAILER];
        self.source.read_exact(&mut trailer)?;
        if self.source.read(&mut [0])? != 0 {
            return Err(Error::Damaged("it has extra bytes at its end"));
        }
        let (signature, padding) = trailer[1..]
            .split_at_checked(trailer[0].into())
            .unwrap_or_default();
        let root = layout::certificates_from_pem(&self.manifest.root).and_then(|mut roots| roots.pop());
        root.filter(|root| {
            padding.iter().all(|byte| *byte == 0)
                && backup::is_signed(root, hash.finish().as_ref(), signature)
        })
        .ok_or(Error::Damaged("its signature is invalid"))
    }
}

/// Receives the decrypted parts, one after the other.
trait Output {
    fn begin(&mut self, _: &Part) -> io::Result<()> {
        Ok(())
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()>;

    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output for &mut dyn Write {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }
}

/// Writes each part to a file in `dir`, and sends the finished files to `written`.
struct Files<'a> {
    dir: &'a Path,
    open: Option<File>,
    written: std::sync::mpsc::SyncSender<File>,
}

impl Output for Files<'_> {
    fn begin(&mut self, part: &Part) -> io::Result<()> {
        self.open = Some(File::create_new(self.dir.join(&part.name))?);
        Ok(())
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self
            .open
            .as_mut()
            .ok_or_else(|| io::Error::other("no part has begun"))?;
        file.write_all(bytes)
    }

    fn finish(&mut self) -> io::Result<()> {
        let file = self
            .open
            .take()
            .ok_or_else(|| io::Error::other("no part has begun"))?;
        self.written.send(file).map_err(io::Error::other)
    }
}
