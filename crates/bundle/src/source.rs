//! [`Source`]: a directory with a `bundle.toml`, and packing it into archives.
//!
//! Invariant: the archives and the manifest depend only on `bundle.toml` and on the files' paths, contents and execute
//! permission, and on the links' targets. Times, owners and the order of directory entries have no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;
use toml::{Table, Value};

use crate::archive::{PYTHON_CACHE, is_executable, unpack_into};
use crate::names::{RESERVED, check_paths, normalise_platform};
use crate::records::{END, Hashing, header, write_entry};
use crate::trial::TrialTable;
use crate::{
    ANY, Archive, Bundle, Error, FILES_MAX, FORMAT, FileEntry, Head, Link, Manifest, Mode, Result, Scratch,
    Service, Version, code, links, pem,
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
    #[serde(default)]
    exclude: Vec<String>,
    platforms: Option<Table>,
    capability: Option<Value>,
    mcp: Option<Value>,
    check: Option<Value>,
    tools: Option<Value>,
    trial: Option<TrialTable>,
    #[serde(default)]
    service: Vec<Service>,
    #[serde(default)]
    settings: crate::Rules,
}

/// A directory that is ready to be packed.
#[derive(Debug)]
pub struct Source {
    /// The manifest. Its digests are placeholders until [`Source::pack`] has run.
    manifest: Manifest,
    /// The location of each file, in the order of the manifest's archives and files.
    locations: Vec<Vec<PathBuf>>,
    remarks: Remarks,
}

/// The entries of all platforms that the author must hear about.
#[derive(Debug, Default)]
struct Remarks {
    left_out: BTreeSet<PathBuf>,
    /// The files with a private key, which are refused.
    keys: BTreeSet<PathBuf>,
    /// The source code and documentation with a private key, which are packed.
    quoted_keys: BTreeSet<PathBuf>,
}

/// The files that are left out without a remark.
struct LeftOut {
    /// `bundle.toml` and the output.
    own: [Option<PathBuf>; 2],
    /// The patterns of `exclude`, for paths inside the bundle.
    patterns: Vec<glob::Pattern>,
}

impl LeftOut {
    fn covers(&self, location: PathBuf, path: &str) -> bool {
        let options = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        self.own.contains(&Some(location)) || self.patterns.iter().any(|it| it.matches_with(path, options))
    }
}

/// The files of one platform with their locations, and its links.
type Found = (Vec<(FileEntry, PathBuf)>, Vec<Link>);

impl Source {
    /// Reads `bundle.toml` in `dir`, and lists the files. `out` is the bundle file to be written, which is left out.
    ///
    /// # Errors
    /// [`code::SOURCE`] or [`code::IO`].
    pub fn read(dir: &Path, out: Option<&Path>) -> Result<Source> {
        Source::read_as(dir, out, None)
    }

    /// Like [`Source::read`]. If `version` is given, the manifest has it instead of the version in `bundle.toml`.
    ///
    /// # Errors
    /// [`code::SOURCE`] or [`code::IO`].
    pub fn read_as(dir: &Path, out: Option<&Path>, version: Option<Version>) -> Result<Source> {
        let path = dir.join(CONFIG);
        let text = palyra_host::text::read(&path).map_err(|error| Error {
            next: "name a directory with a bundle.toml, such as cluster/example/bundle".to_owned(),
            ..Error::new(code::SOURCE, format!("cannot read {}: {error}", path.display()))
        })?;
        let invalid = |why: String| Error::new(code::SOURCE, why).at(path.display());
        let text = text.replace("\r\n", "\n");
        let config: Config = toml::from_str(&text)
            .map_err(|error| Error::toml(code::SOURCE, &text, &error).at(path.display()))?;
        let mut manifest = config.manifest(&text, version).map_err(invalid)?;
        if manifest.name == crate::KEYS {
            crate::Trust::read(&dir.join(crate::KEYS_FILE))?;
        }
        let left_out = LeftOut {
            own: [Some(path.as_path()), out].map(|path| fs::canonicalize(path?).ok()),
            patterns: config.patterns().map_err(invalid)?,
        };
        let (mut locations, mut remarks, mut refused) = (Vec::new(), Remarks::default(), BTreeSet::new());
        for (platform, directories) in config.platforms().map_err(invalid)? {
            let mut found = Found::default();
            for directory in directories {
                list(&dir.join(directory), "", &left_out, &mut found, &mut remarks)?;
            }
            found.0.sort_by(|a, b| a.0.path.cmp(&b.0.path));
            found.1.sort_by(|a, b| a.path.cmp(&b.path));
            let (files, places) = found.0.into_iter().unzip();
            let archive = Archive {
                platform,
                gzip: config.compress.unwrap_or(true),
                digest: crate::digest(&[]),
                size: 0,
                files,
                links: found.1,
            };
            check_paths(&mut archive.paths())
                .map_err(|why| invalid(format!("in the files for {}, {why}", archive.platform)))?;
            refused.extend(links::refused(&archive));
            locations.push(places);
            manifest.archives.push(archive);
        }
        if !refused.is_empty() {
            return Err(refuse_links(&manifest, &Vec::from_iter(refused).join("; ")));
        }
        if !remarks.keys.is_empty() {
            let each = if remarks.keys.len() > 1 { "each of " } else { "" };
            let why = format!(
                "{each}{} is a private key or contains one, and every node can read a bundle; \
                 move it out of the directory, or list it in `exclude` in {CONFIG}",
                quoted(&remarks.keys)
            );
            return Err(Error::new(code::SOURCE, why));
        }
        manifest.format = manifest.lowest_format();
        manifest.check().map_err(invalid)?;
        check_templates(&manifest, &locations)?;
        Ok(Source {
            manifest,
            locations,
            remarks,
        })
    }

    /// The lines to show to the author: what was left out, and warnings.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let (
            Remarks {
                left_out,
                quoted_keys,
                ..
            },
            version,
        ) = (&self.remarks, &self.manifest.version);
        let (caches, mut others): (BTreeSet<_>, _) = left_out
            .iter()
            .cloned()
            .partition(|it| it.ends_with(PYTHON_CACHE));
        // A Python package can have hundreds.
        others.extend(caches.first().map(|_| Path::new("**").join(PYTHON_CACHE)));
        let notes = [
            (!others.is_empty()).then(|| format!("left out: {}", quoted(&others))),
            (!quoted_keys.is_empty()).then(|| {
                let files = quoted(quoted_keys);
                format!("warning: every node can read the private key in {files}; remove it unless it is an example")
            }),
            version.is_from_git().then(|| {
                format!(
                    "warning: the version {version} looks like the output of `git describe`. It sorts before its tag, \
                     and not in the order of commits, so nodes may refuse it as older. \
                     For 1.4.2-9-gabc1234, write 1.4.2.9"
                )
            }),
            self.manifest.oldest_agent().map(|release| {
                format!("Some features of this bundle need Palyra {release} or later on the nodes.")
            }),
        ];
        notes.into_iter().flatten().collect()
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

/// Finds the mistakes in the services' templates before any machine does.
fn check_templates(manifest: &Manifest, locations: &[Vec<PathBuf>]) -> Result<()> {
    let files = manifest.archives.iter().flat_map(|archive| &archive.files);
    for (file, location) in files.zip(locations.iter().flatten()) {
        for service in &manifest.services {
            for template in service
                .templates
                .iter()
                .filter(|template| template.path() == file.path)
            {
                let text =
                    palyra_host::text::read(location).map_err(|error| Error::io("read", location, &error))?;
                let tried = service.try_template(manifest, template, &text);
                tried.map_err(|why| {
                    Error::new(code::SOURCE, format!("the service {:?}: {why}", service.name))
                })?;
            }
        }
    }
    Ok(())
}

fn quoted(paths: &BTreeSet<PathBuf>) -> String {
    Vec::from_iter(paths.iter().map(|path| format!("{path:?}"))).join(", ")
}

fn refuse_links(manifest: &Manifest, links: &str) -> Error {
    let mut paths = manifest.archives.iter().flat_map(Archive::paths);
    let next = if paths.any(|path| Path::new(path).ends_with("pyvenv.cfg")) {
        "a Python virtual environment works only where it was created. Move it out of the directory, run \
         `python3 -m pip install --target DIR -r requirements.txt`, and start the program with the node's python3"
    } else {
        "point each link at a file of the bundle with a relative path (ln -sfnr TARGET LINK), replace it with a copy \
         of its target, or delete it"
    };
    Error {
        next: next.to_owned(),
        ..Error::new(code::SOURCE, format!("these links cannot be packed: {links}"))
    }
}

fn open(archive: &Archive, scratch: &Scratch) -> Result<File> {
    let path = scratch.path().join(archive.file_name());
    File::open(&path).map_err(|error| Error::io("read", &path, &error))
}

impl Config {
    /// As in `.gitignore`, a pattern with a slash before its end starts at the bundle's root, any other at any depth.
    fn patterns(&self) -> std::result::Result<Vec<glob::Pattern>, String> {
        let parse = |typed: &String| {
            let text = typed.trim_end_matches('/');
            let depth = if text.contains('/') { "" } else { "**/" };
            let text = text.trim_start_matches("./").trim_start_matches('/');
            glob::Pattern::new(&format!("{depth}{text}"))
                .map_err(|error| format!("{typed:?} in `exclude` is not a pattern: {}", error.msg))
        };
        self.exclude.iter().map(parse).collect()
    }

    fn version(&self) -> std::result::Result<Version, String> {
        match &self.version {
            Value::String(text) => text.parse(),
            Value::Integer(number) => number.to_string().parse(),
            // As a number, 1.10 would equal 1.1.
            _ => Err("write the version in quotes, as in version = \"1.4\"".to_owned()),
        }
    }

    /// Returns the manifest without its archives. `text` is the text of `bundle.toml`, whose version is the default.
    fn manifest(&self, text: &str, version: Option<Version>) -> std::result::Result<Manifest, String> {
        let version = version.map_or_else(|| self.version(), Ok)?;
        let trial = self
            .trial
            .clone()
            .or((!self.service.is_empty()).then(TrialTable::default));
        Ok(Manifest {
            trial: trial.map(TrialTable::read).transpose()?,
            services: self.service.clone(),
            settings: self.settings.clone(),
            format: FORMAT,
            name: self.name.clone(),
            version,
            description: self.description.clone(),
            capabilities: sections(
                text,
                &[
                    ("capability", &self.capability),
                    ("mcp", &self.mcp),
                    ("check", &self.check),
                ],
            )?,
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
        if let Some(
            key @ ("capability" | "mcp" | "check" | "tools" | "platforms" | "trial" | "service" | "settings"),
        ) = key
        {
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

/// Adds the files and links under `dir` to `found`, with paths that start with `prefix`.
fn list(
    dir: &Path,
    prefix: &str,
    left_out: &LeftOut,
    found: &mut Found,
    remarks: &mut Remarks,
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
        let path = format!("{prefix}{name}");
        if left_out.covers(real.join(&name), &path) {
            continue;
        }
        let is_bundle = name.ends_with(".bundle") && location.is_file() && Bundle::open(&location).is_ok();
        if is_bundle || name.starts_with(RESERVED) || matches!(&*name, ".git" | ".DS_Store" | PYTHON_CACHE) {
            remarks.left_out.insert(location);
            continue;
        }
        let unreadable = |error: io::Error| Error::io("read", &location, &error);
        if metadata.is_dir() {
            list(&location, &format!("{path}/"), left_out, found, remarks)?;
            if fs::read_dir(&location).map_err(unreadable)?.next().is_none() {
                remarks.left_out.insert(location);
            }
            continue;
        } else if found.0.len() + found.1.len() >= FILES_MAX {
            return refuse(&format!(
                "exceeds the limit of {FILES_MAX} files for one platform"
            ));
        } else if metadata.is_symlink() {
            let target = fs::read_link(&location)
                .map_err(unreadable)?
                .to_string_lossy()
                .into_owned();
            found.1.push(Link { path, target });
            continue;
        } else if !metadata.is_file() {
            return refuse("is not a regular file");
        } else if header(&path, 0, 0).is_err() {
            return refuse("has too long a path: tar holds a name of 100 bytes in a directory of 155 bytes");
        }
        let (mut file, mut start) = (File::open(&location).map_err(unreadable)?, Vec::new());
        (&mut file).take(64).read_to_end(&mut start).map_err(unreadable)?;
        if start.starts_with(b"-----BEGIN ") && String::from_utf8_lossy(&start).contains("PRIVATE KEY") {
            remarks.keys.insert(location.clone());
        } else if pem::has_key(&mut start.as_slice().chain(file)).map_err(unreadable)? {
            let keys = if pem::is_source(&name) {
                &mut remarks.quoted_keys
            } else {
                &mut remarks.keys
            };
            keys.insert(location.clone());
        }
        let is_program = || start.starts_with(b"#!") || start.starts_with(b"\x7fELF");
        let executable = is_executable(&metadata).unwrap_or_else(is_program);
        let file = FileEntry {
            path,
            size: metadata.len(),
            digest: crate::digest(&[]),
            mode: if executable { Mode::Executable } else { Mode::Plain },
        };
        found.0.push((file, location));
    }
    Ok(())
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
