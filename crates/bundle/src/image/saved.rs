//! [`Saved`]: reads the files of an image that is saved as a directory, or as a tar file with or without gzip.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Component, Path, PathBuf};

use flate2::bufread::MultiGzDecoder;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The first bytes of the compressions that cannot be read.
const OTHER_COMPRESSIONS: [(&[u8], &str); 3] = [
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"BZh91AY", "bzip2"),
];
/// The most entries of a tar file. An image has a few for each layer.
const ENTRIES_MAX: usize = 4_096;

/// An image as its author has saved it.
#[derive(Debug)]
pub(super) struct Saved {
    path: PathBuf,
    /// `None` for a directory.
    entries: Option<BTreeMap<PathBuf, Entry>>,
}

#[derive(Debug)]
enum Entry {
    /// Its offset and size in the tar stream.
    File(u64, u64),
    /// `docker save` links to a layer that occurs twice.
    Link(PathBuf),
}

/// One file of a [`Saved`] image.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    path: PathBuf,
    /// Its offset and size, if `path` is a tar file.
    place: Option<(u64, u64)>,
}

impl Saved {
    pub(super) fn open(path: &Path) -> io::Result<Saved> {
        let entries = if path.is_dir() { None } else { Some(list(path)?) };
        Ok(Saved {
            path: path.to_owned(),
            entries,
        })
    }

    pub(super) fn member(&self, name: &str) -> Option<Member> {
        let name = normalised(Path::new(name));
        let Some(entries) = &self.entries else {
            let path = self.path.join(name);
            return path.is_file().then_some(Member { path, place: None });
        };
        let mut entry = entries.get(&name)?;
        if let Entry::Link(target) = entry {
            entry = entries.get(target)?;
        }
        let Entry::File(offset, size) = *entry else {
            return None;
        };
        Some(Member {
            path: self.path.clone(),
            place: Some((offset, size)),
        })
    }
}

impl Member {
    /// Returns its contents without compression.
    pub(crate) fn open(&self) -> io::Result<Box<dyn Read>> {
        let mut file = BufReader::with_capacity(1 << 16, File::open(&self.path)?);
        let Some((offset, size)) = self.place else {
            return decompressed(file);
        };
        if !file.fill_buf()?.starts_with(&GZIP_MAGIC) {
            file.seek(SeekFrom::Start(offset))?;
            return decompressed(file.take(size));
        }
        let mut stream = decompressed(file)?;
        io::copy(&mut stream.by_ref().take(offset), &mut io::sink())?;
        decompressed(BufReader::new(stream.take(size)))
    }
}

fn decompressed(mut from: impl BufRead + 'static) -> io::Result<Box<dyn Read>> {
    let start = from.fill_buf()?;
    if start.starts_with(&GZIP_MAGIC) {
        return Ok(Box::new(MultiGzDecoder::new(from)));
    }
    match OTHER_COMPRESSIONS
        .iter()
        .find(|(magic, _)| start.starts_with(magic))
    {
        Some((_, name)) => Err(io::Error::other(format!(
            "it is compressed with {name}, and only gzip can be read"
        ))),
        None => Ok(Box::new(from)),
    }
}

fn list(path: &Path) -> io::Result<BTreeMap<PathBuf, Entry>> {
    let mut archive = tar::Archive::new(decompressed(BufReader::with_capacity(
        1 << 16,
        File::open(path)?,
    ))?);
    let mut all = BTreeMap::new();
    for entry in archive.entries()? {
        // The library's errors quote the header's bytes.
        let entry =
            entry.map_err(|_| io::Error::new(ErrorKind::InvalidData, "it is not a complete tar file"))?;
        if all.len() == ENTRIES_MAX {
            return Err(io::Error::other(
                "it has too many files for an image, like the output of `export`",
            ));
        }
        let name = normalised(&entry.path()?);
        let found = match entry.link_name()? {
            Some(target) if entry.header().entry_type().is_symlink() => {
                Entry::Link(normalised(&name.with_file_name(&*target)))
            }
            Some(target) => Entry::Link(normalised(&target)),
            None => Entry::File(entry.raw_file_position(), entry.size()),
        };
        all.insert(name, found);
    }
    Ok(all)
}

/// Resolves `.` and `..`. The result is relative, and stays inside the image.
fn normalised(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => plain.push(name),
            Component::ParentDir => _ = plain.pop(),
            _ => {}
        }
    }
    plain
}
