//! [`Source`]: a directory with a `bundle.toml`, and packing it into archives.
//!
//! Invariant: the archives and the manifest depend only on `bundle.toml` and on the files' paths, contents and execute
//! permission. Times, owners and the order of directory entries have no effect.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;
use toml::{Table, Value};

use crate::archive::{is_executable, unpack_into};
use crate::names::{RESERVED, check_paths, normalise_platform};
use crate::records::{END, Hashing, header, write_entry};
use crate::{
    ANY, Archive, Bundle, Error, FILES_MAX, FORMAT, FileEntry, Head, Manifest, Mode, Result, Scratch, code,
};

const CONFIG: &str = "bundle.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    name: String,
    version: Value,
    #[serde(default)]
    description: String,
    compress: Option<bool>,
    platforms: Option<Table>,
    capability: Option<Value>,
    mcp: Option<Value>,
    tools: Option<Value>,
}

/// A directory that is ready to be packed.
#[derive(Debug)]
pub struct Source {
    /// The manifest. Its digests are placeholders until [`Source::pack`] has run.
    manifest: Manifest,
    /// The location of each file, in the order of the manifest's archives and files.
    locations: Vec<Vec<PathBuf>>,
}

impl Source {
    /// Reads `bundle.toml` in `dir`, and lists the files. `out` is the bundle file to be written, which is left out.
    ///
    /// # Errors
    /// [`code::SOURCE`] or [`code::IO`].
    pub fn read(dir: &Path, out: Option<&Path>) -> Result<Source> {
        let path = dir.join(CONFIG);
        let text = palyra_host::text::read(&path).map_err(|error| Error {
            next: "name a directory with a bundle.toml, such as cluster/example/bundle".to_owned(),
            ..Error::new(code::SOURCE, format!("cannot read {}: {error}", path.display()))
        })?;
        let invalid = |why: String| Error::new(code::SOURCE, why).at(path.display());
        let text = text.replace("\r\n", "\n");
        let config: Config = toml::from_str(&text)
            .map_err(|error| Error::toml(code::SOURCE, &text, &error).at(path.display()))?;
        let mut manifest = config.manifest(&text).map_err(invalid)?;
        let left_out = [Some(path.as_path()), out].map(|path| fs::canonicalize(path?).ok());
        let mut locations = Vec::new();
        for (platform, directories) in config.platforms().map_err(invalid)? {
            let mut found = Vec::new();
            for directory in directories {
                list(&dir.join(directory), "", &left_out, &mut found)?;
            }
            found.sort_by(|a, b| a.0.path.cmp(&b.0.path));
            let (files, places): (Vec<FileEntry>, _) = found.into_iter().unzip();
            check_paths(&mut files.iter().map(|file| file.path.as_str()))
                .map_err(|why| invalid(format!("in the files for {platform}, {why}")))?;
            locations.push(places);
            manifest.archives.push(Archive {
                platform,
                gzip: config.compress.unwrap_or(true),
                digest: crate::digest(&[]),
                size: 0,
                files,
            });
        }
        manifest.check().map_err(invalid)?;
        Ok(Source { manifest, locations })
    }

    /// The manifest. Its digests are valid only after [`Source::pack`].
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Writes the archives into `scratch`, and returns the bytes to sign.
    ///
    /// # Errors
    /// [`code::IO`], or [`code::SOURCE`] if the manifest is too large.
    pub fn pack(&mut self, scratch: &Scratch) -> Result<Vec<u8>> {
        for (archive, locations) in self.manifest.archives.iter_mut().zip(&self.locations) {
            let path = scratch.path().join(archive.file_name());
            let failed = |error: io::Error| Error::io("write", &path, &error);
            let mut file = BufWriter::with_capacity(1 << 16, File::create(&path).map_err(failed)?);
            if archive.gzip {
                let mut encoder = GzEncoder::new(&mut file, Compression::default());
                write_files(&mut encoder, &mut archive.files, locations)?;
                encoder
                    .write_all(&END)
                    .and_then(|()| encoder.try_finish())
                    .map_err(failed)?;
            } else {
                write_files(&mut file, &mut archive.files, locations)?;
                file.write_all(&END).map_err(failed)?;
            }
            file.flush().map_err(failed)?;
            (archive.digest, archive.size) = Hashing::new(&mut open(archive, scratch)?)
                .finish()
                .map_err(failed)?;
        }
        let bytes = self.manifest.encode();
        Manifest::parse(&bytes).map_err(|error| Error::new(code::SOURCE, error.message))?;
        Ok(bytes)
    }

    /// Unpacks one packed archive into `scratch` as a machine would, and returns the directory.
    ///
    /// # Errors
    /// Those of [`crate::unpack`].
    pub fn rehearse(&self, platform: &str, scratch: &Scratch) -> Result<PathBuf> {
        let dir = scratch.path().join(platform);
        let mut archive = open(self.manifest.archive_for(platform)?, scratch)?;
        unpack_into(&self.manifest, platform, &mut archive, &dir).map(|()| dir)
    }

    /// Writes the bundle file from the packed archives, and returns its head.
    ///
    /// # Errors
    /// Those of [`Head::new`] and [`Bundle::write`].
    pub fn write(&self, signatures: Vec<String>, scratch: &Scratch, out: &Path) -> Result<Head> {
        let head = Head::new(self.manifest.encode(), signatures)?;
        Bundle::write(out, &head, &mut |archive| Ok(Box::new(open(archive, scratch)?)))?;
        Ok(head)
    }
}

fn open(archive: &Archive, scratch: &Scratch) -> Result<File> {
    let path = scratch.path().join(archive.file_name());
    File::open(&path).map_err(|error| Error::io("read", &path, &error))
}

impl Config {
    /// Returns the manifest without its archives. `text` is the text of `bundle.toml`.
    fn manifest(&self, text: &str) -> std::result::Result<Manifest, String> {
        let version = match &self.version {
            Value::String(text) => text.parse()?,
            Value::Integer(number) => number.to_string().parse()?,
            // As a number, 1.10 would equal 1.1.
            _ => return Err("write the version in quotes, as in version = \"1.4\"".to_owned()),
        };
        Ok(Manifest {
            format: FORMAT,
            name: self.name.clone(),
            version,
            description: self.description.clone(),
            capabilities: sections(text, &[("capability", &self.capability), ("mcp", &self.mcp)])?,
            tools: sections(text, &[("tools", &self.tools)])?,
            archives: Vec::new(),
        })
    }

    /// Returns the directories of each platform.
    fn platforms(&self) -> std::result::Result<BTreeMap<String, Vec<&str>>, String> {
        let Some(table) = &self.platforms else {
            return Ok(BTreeMap::from([(ANY.to_owned(), vec![""])]));
        };
        let mut all = BTreeMap::new();
        for (written, value) in table {
            let values = value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice);
            let directories: Option<Vec<&str>> = values.iter().map(Value::as_str).collect();
            let directories = directories.ok_or_else(|| {
                format!("{written:?} in [platforms] must be a directory or a list of directories")
            })?;
            if all.insert(normalise_platform(written)?, directories).is_some() {
                return Err(format!(
                    "[platforms] has {written:?} twice, in different spellings"
                ));
            }
        }
        Ok(all)
    }
}

/// Returns the tables of `text` that are under one of the `wanted` keys. Other lines become empty, so that the agent's
/// errors give the line numbers of `bundle.toml`. Serialising the values again would also reorder input schemas.
fn sections(text: &str, wanted: &[(&str, &Option<Value>)]) -> std::result::Result<String, String> {
    let (mut kept, mut keeping) = (String::new(), false);
    for line in text.lines() {
        let header = line
            .trim_start()
            .strip_prefix('[')
            .map(|rest| rest.trim_start_matches('['));
        let key = header
            .and_then(|header| header.split(['.', ']']).next())
            .map(str::trim);
        if let Some(key @ ("capability" | "mcp" | "tools" | "platforms")) = key {
            keeping = wanted.iter().any(|(name, _)| *name == key);
        }
        kept.push_str(if keeping { line } else { "" });
        kept.push('\n');
    }
    let parsed: Table = toml::from_str(&kept).unwrap_or_default();
    if let Some((key, _)) = wanted
        .iter()
        .find(|(key, value)| parsed.get(*key) != value.as_ref())
    {
        return Err(format!(
            "start each entry of `{key}` with [[{key}]] on a line of its own"
        ));
    }
    Ok(if parsed.is_empty() {
        String::new()
    } else {
        format!("{}\n", kept.trim_end())
    })
}

/// Adds the files under `dir` to `found`, with paths that start with `prefix`.
fn list(
    dir: &Path,
    prefix: &str,
    left_out: &[Option<PathBuf>],
    found: &mut Vec<(FileEntry, PathBuf)>,
) -> Result<()> {
    let failed = |error: io::Error| Error::io("read the directory", dir, &error);
    let real = fs::canonicalize(dir).map_err(failed)?;
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let (location, metadata) = (entry.path(), entry.metadata().map_err(failed)?);
        let refuse = |why: &str| Err(Error::new(code::SOURCE, format!("{location:?} {why}")));
        let Ok(name) = entry.file_name().into_string() else {
            return refuse("has a name that is not UTF-8");
        };
        let is_ours = name.starts_with(RESERVED) || (metadata.is_file() && name.ends_with(".bundle"));
        if is_ours
            || matches!(name.as_str(), ".git" | ".DS_Store")
            || left_out.contains(&Some(real.join(&name)))
        {
            continue;
        }
        let path = format!("{prefix}{name}");
        if metadata.is_dir() {
            list(&location, &format!("{path}/"), left_out, found)?;
            continue;
        }
        let start = if metadata.is_file() {
            start_of(&location)?
        } else {
            Vec::new()
        };
        if metadata.is_symlink() {
            return refuse("is a link, and a bundle holds only regular files; copy its target instead");
        } else if !metadata.is_file() {
            return refuse("is not a regular file");
        } else if start.starts_with(b"-----BEGIN ") && String::from_utf8_lossy(&start).contains("PRIVATE KEY")
        {
            return refuse(
                "is a private key, and every node can read a bundle; move it out of the directory",
            );
        } else if header(&path, 0, 0).is_err() {
            return refuse("has too long a path: tar holds a name of 100 bytes in a directory of 155 bytes");
        } else if found.len() >= FILES_MAX {
            return refuse(&format!(
                "exceeds the limit of {FILES_MAX} files for one platform"
            ));
        }
        let is_program = || start.starts_with(b"#!") || start.starts_with(b"\x7fELF");
        let executable = is_executable(&metadata).unwrap_or_else(is_program);
        let file = FileEntry {
            path,
            size: metadata.len(),
            digest: crate::digest(&[]),
            mode: if executable { Mode::Executable } else { Mode::Plain },
        };
        found.push((file, location));
    }
    Ok(())
}

fn start_of(path: &Path) -> Result<Vec<u8>> {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(64).read_to_end(&mut start));
    read.map(|_| start)
        .map_err(|error| Error::io("read", path, &error))
}

/// Writes the tar entries, and records each file's digest.
fn write_files(to: &mut dyn Write, files: &mut [FileEntry], locations: &[PathBuf]) -> Result<()> {
    for (file, location) in files.iter_mut().zip(locations) {
        let failed = |error: io::Error| Error::io("pack", location, &error);
        let mut opened = File::open(location).map_err(failed)?;
        let mut content = Hashing::new(&mut opened);
        write_entry(to, &file.path, file.size, file.mode.bits(), &mut content).map_err(failed)?;
        let (digest, size) = content.finish().map_err(failed)?;
        if size != file.size {
            return Err(failed(io::Error::other("it changed while it was being read")));
        }
        file.digest = digest;
    }
    Ok(())
}
