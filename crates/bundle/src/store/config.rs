//! The configurations in a [`Store`]. Each copy has one, so a trial and its end switch the version and the
//! configuration in one step.

use std::path::PathBuf;

use super::{Change, Installed, State, Store, Unpacked, write};
use crate::{Config, Error, Manifest, Report, Result, code};

/// The configuration does not fit the manifest.
pub const UNFIT: &str = "N1276";

/// The start of the name of a settings file.
pub(super) const SETTINGS: &str = "settings-";

impl Installed {
    /// The JSON file with the settings. It exists if the manifest declares any, and its text never changes.
    #[must_use]
    pub fn settings_file(&self) -> PathBuf {
        let (manifest, config) = (self.digest.get(..12).unwrap_or_default(), self.config.digest());
        self.dir
            .with_file_name(format!("{SETTINGS}{manifest}{config}.json"))
    }

    /// Compares the settings file with the configuration.
    ///
    /// # Errors
    /// [`code::ALTERED`].
    pub fn check_settings(&self, manifest: &Manifest) -> Result<()> {
        let path = self.settings_file();
        if manifest.settings.is_empty()
            || std::fs::read_to_string(&path).ok() == self.config.render(manifest).ok()
        {
            return Ok(());
        }
        Err(Error {
            code: code::ALTERED,
            message: format!("{} is missing or was changed", path.display()),
            next: format!("palyra bundle install {} -l SELECTOR", manifest.id()),
        })
    }

    /// Writes the settings file, and returns whether that changed it.
    pub(super) fn write_settings(&self, manifest: &Manifest) -> Result<bool> {
        let text = self
            .config
            .render(manifest)
            .map_err(|why| unfit(manifest, &why))?;
        let is_needed = self.check_settings(manifest).is_err();
        if is_needed {
            write(&self.settings_file(), text.as_bytes())?;
        }
        Ok(is_needed)
    }
}

fn unfit(manifest: &Manifest, why: &str) -> Error {
    Error {
        code: UNFIT,
        message: format!("{} cannot be configured: {why}", manifest.id()),
        next: format!(
            "palyra deployment set NAME --bundle {} --set KEY=VALUE",
            manifest.id()
        ),
    }
}

impl State {
    fn configured(&mut self) -> impl Iterator<Item = &mut Unpacked> {
        self.current
            .iter_mut()
            .chain(self.trial.iter_mut().map(|it| &mut it.copy))
    }
}

impl Store {
    /// Returns a store whose installations have this configuration. With `None`, they carry over the present one.
    #[must_use]
    pub fn with_config(&self, config: Option<Config>) -> Store {
        Store {
            dir: self.dir.clone(),
            config,
        }
    }

    /// The configuration that an installation of this version gets.
    ///
    /// # Errors
    /// [`UNFIT`], and those of [`Store::current`].
    pub fn config_for(&self, new: &Manifest) -> Result<Config> {
        let present = self
            .state(&new.name)?
            .current
            .map(|it| it.config)
            .unwrap_or_default();
        let config = self.config.clone().unwrap_or_else(|| present.declared_by(new));
        config.render(new).map(|_| config).map_err(|why| unfit(new, &why))
    }

    /// Describes a bundle for the cluster.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn report(&self, name: &str) -> Result<Report> {
        let mut state = self.state(name)?;
        let sources = state
            .configured()
            .flat_map(|it| it.config.secrets.values().cloned());
        Ok(Report {
            secrets: sources.collect(),
            config: state.current.map(|it| it.config.digest()).unwrap_or_default(),
            kept: state.kept.map(|it| it.release.version),
            highest: state.highest.map(|it| it.version),
            ..Report::default()
        })
    }

    /// Removes the secrets with these sources from the bundle's configuration.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn forget(&self, name: &str, sources: &[String]) -> Result<Change> {
        let old = self.state(name)?;
        let mut new = old.clone();
        for copy in new.configured() {
            copy.config.secrets.retain(|_, source| !sources.contains(source));
            // Damaged files must not keep a secret on the machine.
            let installed = self.installed(name, copy);
            drop(
                installed
                    .head()
                    .and_then(|head| installed.write_settings(head.manifest())),
            );
        }
        self.switch(name, &old, &new)
    }
}
