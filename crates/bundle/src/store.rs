//! [`Store`]: the bundles that are installed on a machine.
//!
//! ```text
//! NAME/state.json              the current, the kept and the highest version, and one that is on trial
//! NAME/VERSION_N/              the files of one version; N makes the name of each unpacked copy unique
//! NAME/VERSION_N/.palyra-head  its manifest and signatures
//! NAME/settings-HASH.json      the settings of one version and configuration
//! ```
//!
//! Invariants: replacing `state.json` is the only step that changes what is installed, and it follows the sync of the
//! files that it names; the highest version never falls, also through a rollback or a removal; a directory is deleted
//! only when the durable `state.json` does not name it. The caller allows one change at a time.

mod config;
mod trial;

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use palyra_host::files::{self, Folder, Mode};
use serde::{Deserialize, Serialize};

use crate::{
    AGENT, Config, Error, Head, Result, Trust, Verified, Version, check_files, check_name, code, unpack,
};
pub use config::UNFIT;
use trial::OnTrial;
pub use trial::Verdict;

/// The version is lower than one that was installed, and is not the kept one.
pub const OLDER: &str = "N1265";
/// The machine has had this version with other contents.
pub const REUSED: &str = "N1266";
/// There is no version to go back to.
pub const NOT_KEPT: &str = "N1267";
/// `state.json` is damaged.
pub const STATE: &str = "N1268";

const STATE_FILE: &str = "state.json";
const HEAD_FILE: &str = ".palyra-head";

/// The caller's last check of a version's files before the switch. An error leaves the store unchanged.
pub type Accept<'a> = &'a mut dyn FnMut(&Verified, &Path) -> Result<()>;

/// A version and its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Release {
    version: Version,
    /// The digest of the manifest.
    digest: String,
}

/// An unpacked copy of a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Unpacked {
    release: Release,
    dir: String,
    /// The kept copy has none, because a rollback carries over the present one.
    #[serde(default, skip_serializing_if = "Config::is_empty")]
    config: Config,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    // A missing key must not count as "never installed".
    #[serde(deserialize_with = "Option::deserialize")]
    highest: Option<Release>,
    current: Option<Unpacked>,
    kept: Option<Unpacked>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trial: Option<OnTrial>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last: Option<Verdict>,
}

impl State {
    fn copies(&self) -> impl Iterator<Item = &Unpacked> {
        let tried = self.trial.iter().map(|it| &it.copy);
        self.current.iter().chain(&self.kept).chain(tried)
    }

    /// The version that runs, and the one to go back to.
    fn running(&self) -> [Option<&Unpacked>; 2] {
        match &self.trial {
            Some(trial) => [Some(&trial.copy), self.current.as_ref()],
            None => [self.current.as_ref(), self.kept.as_ref()],
        }
    }

    fn is_current(&self, copy: &Unpacked) -> bool {
        self.current
            .as_ref()
            .is_some_and(|old| old.release == copy.release)
    }

    /// Checks that `new` may be installed, and returns the copy of it that the store has already.
    fn admit(&self, new: &Verified) -> Result<Option<&Unpacked>> {
        let (id, digest) = (new.id(), new.head().manifest_digest());
        let Some(highest) = &self.highest else {
            return Ok(None);
        };
        let refuse = |code, message| Error {
            code,
            message,
            next: format!(
                "pack it with a version above {}: palyra bundle pack DIR --key KEY",
                highest.version
            ),
        };
        let mut known = self.copies().map(|copy| &copy.release).chain([highest]);
        // Planted: a version can be replaced by other contents.
        if known.any(|old| old.version == new.version && old.digest != digest)
            && !palyra_fault::planted("bundle-version-reused")
        {
            let message = format!("this machine has had {id} with other contents");
            return Err(refuse(REUSED, message));
        }
        let copy = self.copies().find(|copy| copy.release.digest == digest);
        // Planted: an old version can be replayed.
        if copy.is_none() && new.version < highest.version && !palyra_fault::planted("bundle-older-accepted")
        {
            let message = format!(
                "{id} is older than version {}, which this machine has had, and is not the version that it kept",
                highest.version
            );
            return Err(refuse(OLDER, message));
        }
        Ok(copy)
    }

    /// Returns the state in which `new` is current. The version that it replaces is kept.
    fn with(&self, new: Unpacked) -> State {
        let is_repair = self.is_current(&new);
        let higher = self
            .highest
            .clone()
            .filter(|old| old.version > new.release.version);
        let kept = if is_repair { &self.kept } else { &self.current }.clone();
        State {
            highest: higher.or_else(|| Some(new.release.clone())),
            kept: kept.map(|kept| Unpacked {
                config: Config::default(),
                ..kept
            }),
            current: Some(new),
            trial: None,
            last: self.last.clone(),
        }
    }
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
    /// Reads the manifest and the signatures that were installed.
    ///
    /// # Errors
    /// [`code::ALTERED`] if they are damaged; [`code::IO`].
    pub fn head(&self) -> Result<Head> {
        let path = self.dir.join(HEAD_FILE);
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

/// The result of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The version that is current now. `None` after a removal.
    pub current: Option<Installed>,
    /// The version that is kept now, or the one that was removed.
    pub previous: Option<Version>,
    /// Whether the version or its files changed.
    pub changed: bool,
}

/// A directory of installed bundles.
#[derive(Debug, Clone)]
pub struct Store {
    dir: PathBuf,
    config: Option<Config>,
}

impl Store {
    /// Refers to the store in `dir` without changing it, so another process may be using it.
    #[must_use]
    pub fn at(dir: &Path) -> Store {
        Store {
            dir: dir.to_owned(),
            config: None,
        }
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
    /// [`STATE`] or [`code::IO`]; [`code::MALFORMED`] for an invalid name. The other methods have these errors too.
    pub fn current(&self, name: &str) -> Result<Option<Installed>> {
        Ok(self.state(name)?.running()[0].map(|copy| self.installed(name, copy)))
    }

    /// The kept version: the one that was current before. After a rollback, it is the newer one.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn previous(&self, name: &str) -> Result<Option<Installed>> {
        Ok(self.state(name)?.running()[1].map(|copy| self.installed(name, copy)))
    }

    /// The highest version that was ever installed.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn highest(&self, name: &str) -> Result<Option<Version>> {
        Ok(self.state(name)?.highest.map(|release| release.version))
    }

    /// Checks the version as [`Store::install`] will. Returns false if the store has its files, and they are intact.
    ///
    /// # Errors
    /// [`OLDER`] or [`REUSED`].
    pub fn needs_archive(&self, new: &Verified, platform: &str) -> Result<bool> {
        Ok(self.intact(&self.state(&new.name)?, new, platform)?.is_none())
    }

    /// Makes `new` the current version. `archive` is read only if [`Store::needs_archive`]; otherwise it may be empty.
    /// Installing the current version again repairs its files, and replaces its signatures. If the manifest has a
    /// trial, any other version or configuration is on trial until [`Store::end_trial`].
    ///
    /// # Errors
    /// [`OLDER`], [`REUSED`], [`UNFIT`], and those of [`unpack`] and `accept`.
    pub fn install(
        &self,
        new: &Verified,
        platform: &str,
        archive: &mut dyn Read,
        accept: Accept<'_>,
    ) -> Result<Change> {
        self.add(
            new,
            platform,
            &mut |dir| unpack(new, platform, &mut *archive, dir),
            accept,
        )
    }

    /// Like [`Store::install`], but reads the bare contents of the files, in the order of the manifest.
    ///
    /// # Errors
    /// Those of [`Store::install`].
    pub fn import(
        &self,
        new: &Verified,
        platform: &str,
        files: &mut dyn Read,
        accept: Accept<'_>,
    ) -> Result<Change> {
        self.add(
            new,
            platform,
            &mut |dir| crate::archive::copy_into(new, platform, files, dir),
            accept,
        )
    }

    fn add(
        &self,
        new: &Verified,
        platform: &str,
        fill: &mut dyn FnMut(&Path) -> Result<()>,
        accept: Accept<'_>,
    ) -> Result<Change> {
        let (name, state) = (&new.name, self.state(&new.name)?);
        let intact = self.intact(&state, new, platform)?;
        let mut copy = intact.cloned().unwrap_or_else(|| self.fresh(&state, new));
        copy.config = self.config_for(new)?;
        let (home, dir) = (self.dir.join(name), self.dir.join(name).join(&copy.dir));
        if intact.is_none() {
            files::make_dir(&home, 0o755, Folder::Data)
                .map_err(|error| Error::io("create", &home, &error))?;
            // A killed process may have created the two directories without syncing their names.
            sync(&self.dir).and_then(|()| sync(&home))?;
            fill(&dir)?;
        }
        let prepared = accept(new, &dir).and_then(|()| write(&dir.join(HEAD_FILE), &new.head().encode()));
        if prepared.is_err() && intact.is_none() {
            let _ = fs::remove_dir_all(&dir);
        }
        prepared?;
        let is_rewritten = self.installed(name, &copy).write_settings(new)?;
        let is_proved = state.is_current(&copy) && state.current.iter().all(|old| old.config == copy.config);
        // Planted: a version counts as healthy before its trial.
        let next = match new.trial.is_none() || is_proved || palyra_fault::planted("bundle-trial-skipped") {
            true => state.with(copy),
            false => state.trying(copy),
        };
        let change = self.switch(name, &state, &next)?;
        Ok(Change {
            changed: change.changed || is_rewritten,
            ..change
        })
    }

    /// Goes back to the kept version, which `trust` must still accept. If the kept version is the newer one, the
    /// rollback has happened already, and nothing changes.
    ///
    /// # Errors
    /// [`NOT_KEPT`], and those of [`Installed::check`] and `accept`.
    pub fn rollback(&self, name: &str, trust: &Trust, platform: &str, accept: Accept<'_>) -> Result<Change> {
        let state = self.state(name)?;
        let refuse = |message, next| Error {
            code: NOT_KEPT,
            message,
            next,
        };
        let Some(current) = &state.current else {
            let next =
                format!("select only the nodes that have it: palyra bundle rollback {name} -l bundle.{name}");
            return Err(refuse(format!("{name} is not installed on this machine"), next));
        };
        let Some(kept) = &state.kept else {
            let version = &current.release.version;
            return Err(refuse(
                format!("this machine has kept no version of {name} besides {version}"),
                format!("install a newer version, or: palyra bundle uninstall {name} -l SELECTOR"),
            ));
        };
        if kept.release.version > current.release.version {
            return self.switch(name, &state, &state);
        }
        let (verified, mut kept) = (self.installed(name, kept).check(trust, platform)?, kept.clone());
        kept.config = self.config_for(&verified)?;
        let installed = self.installed(name, &kept);
        accept(&verified, &installed.dir)?;
        installed.write_settings(&verified)?;
        self.switch(name, &state, &state.with(kept))
    }

    /// Removes the current and the kept version. The highest version stays. [`Store::collect`] deletes the files.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn remove(&self, name: &str) -> Result<Change> {
        let state = self.state(name)?;
        // Planted: after a removal, an old version can be replayed.
        let highest = state
            .highest
            .clone()
            .filter(|_| !palyra_fault::planted("bundle-floor-forgotten"));
        let removed = State {
            highest,
            last: state.last.clone(),
            ..State::default()
        };
        Ok(Change {
            previous: state.current.as_ref().map(|copy| copy.release.version.clone()),
            ..self.switch(name, &state, &removed)?
        })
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

    fn state(&self, name: &str) -> Result<State> {
        check_name(name).map_err(|why| Error::new(code::MALFORMED, why))?;
        let home = self.dir.join(name);
        let path = home.join(STATE_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(State::default()),
            Err(error) => return Err(Error::io("read", &path, &error)),
        };
        serde_json::from_slice(&bytes).map_err(|_| Error {
            code: STATE,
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

    fn installed(&self, name: &str, copy: &Unpacked) -> Installed {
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
        let dir = |copy| self.installed(&new.name, copy).dir;
        let is_intact =
            |copy: &&'a Unpacked| dir(copy).is_dir() && check_files(new, platform, &dir(copy)).is_ok();
        Ok(state.admit(new)?.filter(is_intact))
    }

    /// Chooses a directory that neither exists nor is named by `state`.
    fn fresh(&self, state: &State, new: &Verified) -> Unpacked {
        let home = self.dir.join(&new.name);
        let is_free = |dir: &String| !home.join(dir).exists() && state.copies().all(|copy| copy.dir != *dir);
        let mut dirs = (1..u32::MAX).map(|number| format!("{}_{number}", new.version));
        Unpacked {
            release: Release {
                version: new.version.clone(),
                digest: new.head().manifest_digest(),
            },
            dir: dirs.find(is_free).unwrap_or_default(),
            config: Config::default(),
        }
    }

    fn switch(&self, name: &str, old: &State, new: &State) -> Result<Change> {
        let path = self.dir.join(name).join(STATE_FILE);
        if old != new {
            let bytes = serde_json::to_vec_pretty(new).map_err(io::Error::other);
            write(&path, &bytes.map_err(|error| Error::io("write", &path, &error))?)?;
        } else if path.exists() {
            // An earlier attempt may have been killed between its rename and its sync.
            sync(&path)?;
        }
        let [current, previous] = new.running();
        Ok(Change {
            current: current.map(|copy| self.installed(name, copy)),
            previous: previous.map(|copy| copy.release.version.clone()),
            changed: old != new,
        })
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    // Planted: a crash can leave half a file.
    if palyra_fault::planted("bundle-switch-in-place") {
        let written = fs::write(path, bytes).and_then(|()| fs::File::open(path)?.sync_all());
        return sync(path).and(written.map_err(|error| Error::io("write", path, &error)));
    }
    files::replace(path, bytes, Mode::Initial(0o644), Folder::Data)
        .map_err(|error| Error::io("write", path, &error))
}

/// Makes the directory entry of `path` durable.
fn sync(path: &Path) -> Result<()> {
    files::sync_parent(path).map_err(|error| Error::io("sync", path, &error))
}
