//! The configurations in a [`Store`]. Each copy has one, so a trial and its end switch the version and the
//! configuration in one step.

use std::path::PathBuf;

use super::{Installed, Store};
use crate::{Config, Error, Manifest, Result, State, code};

/// The start of the name of a settings file.
pub(super) const SETTINGS: &str = "settings-";

impl Installed {
    /// The JSON file with the settings. It exists if the manifest declares any, and its text never changes.
    #[must_use]
    pub fn settings_file(&self) -> PathBuf {
        let manifest = self.digest.get(..12).unwrap_or_default();
        let config = self.config.digest();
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
}

fn unfit(manifest: &Manifest, why: &str) -> Error {
    Error {
        code: code::UNFIT,
        message: format!("{} cannot be configured: {why}", manifest.id()),
        next: format!(
            "palyra deployment set NAME --bundle {} --set KEY=VALUE",
            manifest.id()
        ),
    }
}

impl Store {
    /// Checks the `given` configuration for this version. Without one, returns the part of the present configuration
    /// that the version declares too.
    ///
    /// # Errors
    /// [`code::UNFIT`], and those of [`Store::current`].
    pub fn config_for(&self, new: &Manifest, given: Option<Config>) -> Result<Config> {
        let config = match (given, self.state(&new.name)?.current()) {
            (Some(given), _) => given,
            (None, Some(current)) => current.config.clone().declared_by(new),
            (None, None) => Config::default(),
        };
        config.render(new).map_err(|why| unfit(new, &why))?;
        Ok(config)
    }

    /// Writes the settings file, and returns whether that changed it.
    pub(super) fn write_settings(&self, copy: &Installed, manifest: &Manifest) -> Result<bool> {
        let text = copy
            .config
            .render(manifest)
            .map_err(|why| unfit(manifest, &why))?;
        let is_needed = copy.check_settings(manifest).is_err();
        if is_needed {
            self.write(&copy.settings_file(), text.as_bytes())?;
        }
        Ok(is_needed)
    }

    /// The withdrawal of a secret changes the name of the settings file. Errors are ignored, because damaged files must
    /// not keep a secret on the machine.
    pub(super) fn add_missing_settings(&self, name: &str, state: &State) {
        for copy in state.current().into_iter().chain(state.tried()) {
            let copy = self.installed(name, copy);
            if !copy.settings_file().exists()
                && let Ok(head) = copy.head()
            {
                let _ = self.write_settings(&copy, head.manifest());
            }
        }
    }
}
