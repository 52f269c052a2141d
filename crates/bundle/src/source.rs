//! [`Source`]: a directory with a `bundle.toml`, and packing it into archives.
//!
//! Invariant: the archives and the manifest depend only on `bundle.toml` and on the files' paths, contents and execute
//! permission, and on the links' targets. Times, owners and the order of directory entries have no effect.

mod config;
mod images;
mod listing;
mod texts;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use self::config::Config;
use self::listing::{Found, LeftOut, Remarks, list};
use crate::archive::{PYTHON_CACHE, unpack_into};
use crate::image::import::Member;
use crate::names::check_paths;
use crate::pieces::ArchiveWriter;
use crate::records::Hashing;
use crate::{Archive, Bundle, Error, FileEntry, Head, Manifest, Result, Scratch, Version, code, links};

const CONFIG: &str = "bundle.toml";

/// A directory that is ready to be packed.
#[derive(Debug)]
pub struct Source {
    /// The manifest. Its digests are placeholders until [`Source::pack`] has run.
    manifest: Manifest,
    /// The location of each file, in the order of the manifest's archives and files.
    locations: Vec<Vec<Location>>,
    remarks: Remarks,
}

/// Where the contents of a file come from.
#[derive(Debug)]
pub(crate) enum Location {
    File(PathBuf),
    Layer(Member),
    Bytes(Vec<u8>),
}

impl Location {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        Ok(match self {
            Location::File(path) => Box::new(BufReader::new(File::open(path)?)),
            Location::Layer(member) => member.open()?,
            Location::Bytes(bytes) => Box::new(bytes.as_slice()),
        })
    }
}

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
        let platforms = config.platforms().map_err(invalid)?;
        let mut own = vec![path.clone()];
        own.extend(out.map(Path::to_owned));
        own.extend(images::paths(&manifest, dir, &platforms));
        let left_out = LeftOut {
            own: own
                .iter()
                .filter_map(|path| fs::canonicalize(path).ok())
                .collect(),
            patterns: config.patterns().map_err(invalid)?,
        };
        let (mut locations, mut remarks, mut refused) = (Vec::new(), Remarks::default(), BTreeSet::new());
        for (mut platform, directories) in platforms {
            let mut found = Found::default();
            let directories = Vec::from_iter(directories.iter().map(|directory| dir.join(directory)));
            if manifest.has_containers() {
                let listed = config.has_platforms().then_some(platform.as_str());
                platform = images::add(&manifest, listed, &directories, &mut found, &mut remarks)?;
            }
            for directory in &directories {
                list(directory, "", &left_out, &mut found, &mut remarks)?;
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
            return Err(refuse_keys(&remarks));
        }
        manifest.format = manifest.lowest_format();
        manifest.check().map_err(invalid)?;
        texts::check(&manifest, &locations, &mut remarks)?;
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
        let warnings = self
            .remarks
            .warnings
            .iter()
            .map(|text| format!("warning: {text}"));
        warnings.chain(notes.into_iter().flatten()).collect()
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
            let mut writer = ArchiveWriter::new(&mut file, archive.gzip).map_err(failed)?;
            write_files(&mut writer, &mut archive.files, locations)?;
            writer.finish().map_err(failed)?;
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

fn quoted(paths: &BTreeSet<PathBuf>) -> String {
    Vec::from_iter(paths.iter().map(|path| format!("{path:?}"))).join(", ")
}

fn refuse_keys(remarks: &Remarks) -> Error {
    let each = if remarks.keys.len() > 1 { "each of " } else { "" };
    let why = format!(
        "{each}{} is a private key or contains one, and every node can read a bundle; \
         move it out of the directory, or list it in `exclude` in {CONFIG}",
        quoted(&remarks.keys)
    );
    Error::new(code::SOURCE, why)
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

/// Writes the tar entries, and records each file's digest.
fn write_files(to: &mut ArchiveWriter<'_>, files: &mut [FileEntry], locations: &[Location]) -> Result<()> {
    for (file, location) in files.iter_mut().zip(locations) {
        let shown = match location {
            Location::File(path) => path.clone(),
            _ => PathBuf::from(&file.path),
        };
        let failed = |error: io::Error| Error::io("pack", &shown, &error);
        let mut opened = location.open().map_err(failed)?;
        let mut content = Hashing::new(&mut opened);
        to.add(file, &mut content).map_err(failed)?;
        let (digest, size) = content.finish().map_err(failed)?;
        if size != file.size {
            return Err(failed(io::Error::other("it changed while it was being read")));
        }
        file.digest = digest;
    }
    Ok(())
}
