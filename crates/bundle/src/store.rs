//! [`Store`]: the bundles that are installed on a machine.
//!
//! ```text
//! NAME/state.json              the current, the kept and the highest version, and one that is on trial
//! NAME/VERSION_N/              the files of one version; N makes the name of each unpacked copy unique
//! NAME/VERSION_N/.palyra-head  its manifest and signatures
//! NAME/settings-HASH.json      the settings of one version and configuration
//! .palyra-reserve/             spare files, with which these small files are written on a full disk
//! ```
//!
//! Invariants: replacing `state.json` is the only step that changes what is installed, and it follows the sync of the
//! files that it names; a directory is deleted only when the durable `state.json` does not name it. The caller allows
//! one change at a time, and [`State`] has the rules for it.

mod config;

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use palyra_host::files::{self, Folder};
use palyra_host::reserve::Reserve;

use crate::{
    AGENT, Config, Error, Head, Release, Result, State, Trust, Unpacked, Verified, Version, check_files,
    check_name, code, unpack,
};

const STATE_FILE: &str = "state.json";
const HEAD_FILE: &str = ".palyra-head";

/// Where the files of a version come from. They are read only if [`Store::needs_archive`].
pub enum Files<'a> {
    /// The archive for the platform.
    Archive(&'a mut dyn Read),
    /// The tar stream that [`crate::pieces::Plan::rebuild`] has written.
    Rebuilt(&'a mut dyn Read),
    /// The bare contents of the files, in the order of the manifest.
    Contents(&'a mut dyn Read),
}

/// A version in the store. Its files are not checked until [`Installed::check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installed {
    /// The bundle's name.
    pub name: String,
    /// The version.
    pub version: Version,
    /// The hex digest of the manifest.
    pub digest: String,
    /// The directory with the files.
    pub dir: PathBuf,
    /// The settings and secrets.
    pub config: Config,
}

impl Installed {
    /// The file with the manifest and its signatures.
    #[must_use]
    pub fn head_file(&self) -> PathBuf {
        self.dir.join(HEAD_FILE)
    }

    /// The files that the store itself keeps for this version, besides its settings.
    #[must_use]
    pub fn own_files(&self) -> [PathBuf; 3] {
        [
            self.dir.with_file_name(STATE_FILE),
            self.head_file(),
            self.dir.join(crate::CAPABILITIES_FILE),
        ]
    }

    /// Reads the manifest and the signatures that were installed.
    ///
    /// # Errors
    /// [`code::ALTERED`] if they are damaged; [`code::IO`].
    pub fn head(&self) -> Result<Head> {
        let path = self.head_file();
        let head = match fs::read(&path) {
            Ok(bytes) => Head::decode(&bytes).ok(),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(Error::io("read", &path, &error)),
        };
        let head = head.filter(|head| head.manifest_digest() == self.digest);
        head.ok_or_else(|| Error {
            code: code::ALTERED,
            message: format!("{} is missing or damaged", path.display()),
            next: format!("palyra bundle install {}@{} -l SELECTOR", self.name, self.version),
        })
    }

    /// Checks the signatures against `trust`, and every file against the manifest.
    ///
    /// # Errors
    /// Those of [`Installed::head`], [`Trust::verify`] and [`check_files`].
    pub fn check(&self, trust: &Trust, platform: &str) -> Result<Verified> {
        let verified = trust.verify(&self.head()?).map_err(|mut error| {
            // The machine has only the signatures of the installation, and the cluster may have newer ones by now.
            if matches!(error.code, code::UNTRUSTED | code::NAME | code::TOO_FEW) && self.name != AGENT {
                error.next = format!(
                    "after a key rotation, push this version with the new signature, and send it to the machine: \
                     palyra bundle install {}@{} -l SELECTOR",
                    self.name, self.version
                );
            }
            error
        })?;
        check_files(&verified, platform, &self.dir).map(|()| verified)
    }

    /// Checks every file against the manifest, and the settings file, but no signatures.
    ///
    /// # Errors
    /// [`code::ALTERED`]; [`code::IO`].
    pub fn check_contents(&self, platform: &str) -> Result<()> {
        let head = self.head()?;
        self.check_settings(head.manifest())?;
        check_files(head.manifest(), platform, &self.dir)
    }
}

/// A directory of installed bundles.
#[derive(Debug, Clone)]
pub struct Store {
    dir: PathBuf,
}

impl Store {
    /// Refers to the store in `dir` without changing it, so another process may be using it.
    #[must_use]
    pub fn at(dir: &Path) -> Store {
        Store { dir: dir.to_owned() }
    }

    /// Opens the store in `dir`, which need not exist, and deletes what interrupted changes have left.
    #[must_use]
    pub fn open(dir: &Path) -> Store {
        let store = Store::at(dir);
        for name in store.names() {
            store.collect(&name, &|_| false);
        }
        store
    }

    /// The sorted names of the bundles that are installed, or were once.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| check_name(name).is_ok()).collect();
        names.sort_unstable();
        names
    }

    /// The installed version, which may be on trial.
    ///
    /// # Errors
    /// [`code::STATE`] or [`code::IO`]; [`code::MALFORMED`] for an invalid name. So have the other methods.
    pub fn current(&self, name: &str) -> Result<Option<Installed>> {
        Ok(self.state(name)?.running().map(|copy| self.installed(name, copy)))
    }

    /// The kept version: the one that was current before. After a rollback, it is the newer one.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn previous(&self, name: &str) -> Result<Option<Installed>> {
        Ok(self
            .state(name)?
            .previous()
            .map(|copy| self.installed(name, copy)))
    }

    /// The copies whose files are in the store. Empty if its state cannot be read.
    #[must_use]
    pub fn copies(&self, name: &str) -> Vec<Installed> {
        let state = self.state(name).unwrap_or_default();
        state.copies().map(|copy| self.installed(name, copy)).collect()
    }

    /// The highest version that was ever installed.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn highest(&self, name: &str) -> Result<Option<Version>> {
        Ok(self.state(name)?.highest().cloned())
    }

    /// Checks the version as [`Store::stage`] will. Returns false if the store has its files, and they are intact.
    ///
    /// # Errors
    /// Those of [`State::admit`].
    pub fn needs_archive(&self, new: &Verified, platform: &str) -> Result<bool> {
        Ok(self.intact(&self.state(&new.name)?, new, platform)?.is_none())
    }

    /// Unpacks `new`, unless the store has its intact files, and returns that copy. It gets `config`, or else carries
    /// over the present one. The caller checks the files, calls [`Store::seal`], and saves a state that names the copy.
    /// Until then nothing has changed, and [`Store::collect`] deletes the files again.
    ///
    /// # Errors
    /// Those of [`State::admit`], [`Store::config_for`] and [`unpack`].
    pub fn stage(
        &self,
        new: &Verified,
        platform: &str,
        files: Files<'_>,
        config: Option<Config>,
    ) -> Result<Unpacked> {
        let state = self.state(&new.name)?;
        let intact = self.intact(&state, new, platform)?;
        let config = self.config_for(new, config)?;
        if let Some(intact) = intact {
            return Ok(Unpacked {
                config,
                ..intact.clone()
            });
        }
        let copy = Unpacked {
            release: release_of(new),
            dir: self.fresh_dir(&state, new),
            config,
        };
        let dir = self.make_home(&new.name)?.join(&copy.dir);
        match files {
            Files::Archive(archive) => unpack(new, platform, archive, &dir)?,
            Files::Rebuilt(stream) => crate::archive::unpack_rebuilt(new, platform, stream, &dir)?,
            Files::Contents(contents) => crate::archive::copy_into(new, platform, contents, &dir)?,
        }
        Ok(copy)
    }

    /// Writes the manifest, the signatures and the settings of a staged copy. Returns whether the settings changed.
    ///
    /// # Errors
    /// [`code::IO`].
    pub fn seal(&self, new: &Verified, copy: &Unpacked) -> Result<bool> {
        let installed = self.installed(&new.name, copy);
        self.write(&installed.head_file(), &new.head().encode())?;
        self.write_settings(&installed, new)
    }

    /// Stages, seals and installs a version in one call, for a caller that has no checks of its own.
    ///
    /// # Errors
    /// Those of [`Store::stage`] and [`Store::save`].
    pub fn install(
        &self,
        new: &Verified,
        platform: &str,
        files: Files<'_>,
        config: Option<Config>,
    ) -> Result<Installed> {
        let copy = self.stage(new, platform, files, config)?;
        self.seal(new, &copy)?;
        let installed = self.installed(&new.name, &copy);
        self.update(&new.name, |state| state.install(copy, new.trial.is_some()))?;
        Ok(installed)
    }

    /// Reads, changes and saves the state of a bundle.
    ///
    /// # Errors
    /// Those of [`Store::state`] and [`Store::save`].
    pub fn update<T>(&self, name: &str, change: impl FnOnce(&mut State) -> T) -> Result<T> {
        let mut state = self.state(name)?;
        let result = change(&mut state);
        self.save(name, &state)?;
        Ok(result)
    }

    /// Replaces the state of a bundle, durably. On a full disk, this uses the [`Store::reserve`].
    ///
    /// # Errors
    /// [`code::IO`].
    pub fn save(&self, name: &str, state: &State) -> Result<()> {
        let home = self.dir.join(name);
        if !home.exists() {
            if state.highest().is_none() && state.tried().is_none() {
                return Ok(());
            }
            self.make_home(name)?;
        }
        self.add_missing_settings(name, state);
        let path = home.join(STATE_FILE);
        let bytes = serde_json::to_vec_pretty(state).map_err(io::Error::other);
        self.write(&path, &bytes.map_err(|error| Error::io("write", &path, &error))?)
    }

    /// The spare files of this store. The owner of the store fills it.
    #[must_use]
    pub fn reserve(&self) -> Reserve {
        Reserve::of(&self.dir)
    }

    /// Deletes the directories and settings of `name` that are neither current, kept nor `in_use`. What cannot be
    /// deleted stays for the next call.
    pub fn collect(&self, name: &str, in_use: &dyn Fn(&Path) -> bool) {
        let Ok(state) = self.state(name) else { return };
        let home = self.dir.join(name);
        // A power cut must not bring back an earlier state whose files are gone.
        if sync(&home.join(STATE_FILE)).is_err() {
            return;
        }
        for entry in fs::read_dir(&home).into_iter().flatten().flatten() {
            let mut copies = state.copies().map(|copy| self.installed(name, copy));
            let path = entry.path();
            if copies.any(|it| it.dir == path || it.settings_file() == path) || in_use(&path) {
                continue;
            } else if path.is_dir() {
                let _ = fs::remove_dir_all(path);
            } else if entry.file_name().to_string_lossy().starts_with(config::SETTINGS) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// The stored state of a bundle; the default one if there is none.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn state(&self, name: &str) -> Result<State> {
        check_name(name).map_err(|why| Error::new(code::MALFORMED, why))?;
        let home = self.dir.join(name);
        let path = home.join(STATE_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(State::default()),
            Err(error) => return Err(Error::io("read", &path, &error)),
        };
        serde_json::from_slice(&bytes).map_err(|_| Error {
            code: code::STATE,
            message: format!(
                "{} is damaged, so the machine cannot tell which versions it has had",
                path.display()
            ),
            next: format!(
                "on the machine, delete {}; then install the bundle again",
                home.display()
            ),
        })
    }

    /// The paths of a copy of the bundle `name`.
    #[must_use]
    pub fn installed(&self, name: &str, copy: &Unpacked) -> Installed {
        Installed {
            name: name.to_owned(),
            version: copy.release.version.clone(),
            digest: copy.release.digest.clone(),
            dir: self.dir.join(name).join(&copy.dir),
            config: copy.config.clone(),
        }
    }

    /// Checks the version, and returns the copy of it whose files match the manifest.
    fn intact<'a>(&self, state: &'a State, new: &Verified, platform: &str) -> Result<Option<&'a Unpacked>> {
        let known = state.admit(&new.name, &release_of(new))?;
        Ok(known.filter(|copy| {
            let dir = self.installed(&new.name, copy).dir;
            dir.is_dir() && check_files(new, platform, &dir).is_ok()
        }))
    }

    /// Chooses a directory that neither exists nor is named by `state`.
    fn fresh_dir(&self, state: &State, new: &Verified) -> String {
        let home = self.dir.join(&new.name);
        let mut number = 1;
        loop {
            let dir = format!("{}_{number}", new.version);
            if !home.join(&dir).exists() && state.copies().all(|copy| copy.dir != dir) {
                return dir;
            }
            number += 1;
        }
    }

    /// Creates the directory of a bundle.
    fn make_home(&self, name: &str) -> Result<PathBuf> {
        let home = self.dir.join(name);
        files::make_dir(&home, 0o755, Folder::Data).map_err(|error| Error::io("create", &home, &error))?;
        // A killed process may have created the two directories without syncing their names.
        sync(&self.dir)?;
        sync(&home)?;
        Ok(home)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        if fs::read(path).is_ok_and(|present| present == bytes) {
            // An earlier attempt may have been killed between its rename and its sync.
            return sync(path);
        }
        // Planted: a crash can leave half a file.
        if palyra_fault::planted("bundle-switch-in-place") {
            let written = fs::write(path, bytes).and_then(|()| fs::File::open(path)?.sync_all());
            return sync(path).and(written.map_err(|error| Error::io("write", path, &error)));
        }
        let written = self.reserve().replace(path, bytes, 0o644, Folder::Data);
        written.map_err(|error| Error::io("write", path, &error))
    }
}

fn release_of(new: &Verified) -> Release {
    Release {
        version: new.version.clone(),
        digest: new.head().manifest_digest(),
    }
}

/// Makes the directory entry of `path` durable.
fn sync(path: &Path) -> Result<()> {
    files::sync_parent(path).map_err(|error| Error::io("sync", path, &error))
}
