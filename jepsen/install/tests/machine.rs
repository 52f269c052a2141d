//! [`Machine`]: signed versions of one bundle, and the calls that the agent makes to change its store.

use std::fs;
use std::path::Path;
use std::process::Command;

use palyra_bundle::{
    ANY, Bundle, Config, Failure, Files, Result, Scratch, Source, State, Store, Trust, Verified, sign,
};

const NAME: &str = "hello";

/// A change of the store.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Installs version 1, 2, 3 or 4. The last stays on trial.
    Install(usize),
    /// Installs version 4 with this greeting as its setting. It stays on trial, also if only the setting is new.
    Configure(&'static str),
    /// Ends the trial, which has passed or not.
    Decide(bool),
    Rollback,
    Remove,
}

/// The versions in a store. The files of the current and the kept version, and the settings file, have been checked.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Versions {
    current: Option<String>,
    kept: Option<String>,
    highest: Option<String>,
    is_on_trial: bool,
    /// The configuration of the current version.
    config: Option<Config>,
}

pub(crate) struct Machine {
    trust: Trust,
    bundles: Vec<(Verified, Bundle)>,
    _files: tempfile::TempDir,
}

impl Machine {
    pub(crate) fn new() -> Machine {
        let files = tempfile::tempdir().unwrap();
        let (key, dir) = (files.path().join("key"), files.path().join("source"));
        let made = Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(&key)
            .status();
        assert!(made.expect("ssh-keygen is needed").success());
        let public = fs::read_to_string(key.with_extension("pub"))
            .unwrap()
            .parse()
            .unwrap();
        let trust = Trust::parse(&Trust::entry(&public, NAME)).unwrap();
        fs::create_dir_all(dir.join("lib")).unwrap();
        let pack = |version: usize| {
            let config =
                format!("name = \"{NAME}\"\nversion = {version}\n[[capability]]\nname = \"hello.greet\"\n");
            let trial = if version == 4 {
                "[[check]]\nname = 'up'\n[trial]\ncheck = 'up'\n\
                 [settings]\ngreeting = { type = 'string', default = 'hi' }"
            } else {
                ""
            };
            fs::write(dir.join("bundle.toml"), config + trial).unwrap();
            fs::write(dir.join("greet"), format!("version {version}")).unwrap();
            // Several pages, so that a power cut can keep some of them.
            fs::write(dir.join("lib/data"), version.to_string().repeat(10_000)).unwrap();
            let out = files.path().join(format!("{version}.bundle"));
            let (mut source, scratch) = (Source::read(&dir, None).unwrap(), Scratch::beside(&out).unwrap());
            let signature = sign(&source.pack(&scratch).unwrap(), &key, &scratch).unwrap();
            let head = source.write(vec![signature], &scratch, &out).unwrap();
            (trust.verify(&head).unwrap(), Bundle::open(&out).unwrap())
        };
        Machine {
            bundles: (1..=4).map(pack).collect(),
            trust,
            _files: files,
        }
    }

    /// Makes a change, and deletes the versions that are no longer needed.
    pub(crate) fn apply(&self, dir: &Path, step: Step) -> Result<()> {
        let store = Store::at(dir);
        let install = |version: usize, config: Option<Config>| {
            let (verified, bundle) = &self.bundles[version - 1];
            store
                .install(verified, ANY, Files::Archive(&mut bundle.archive(ANY)?), config)
                .map(drop)
        };
        match step {
            Step::Install(version) => install(version, None)?,
            Step::Configure(greeting) => {
                let config = Config {
                    settings: [("greeting".to_owned(), greeting.to_owned())].into(),
                    ..Config::default()
                };
                install(4, Some(config))?;
            }
            Step::Decide(has_passed) => {
                store.update(NAME, |state| state.begin_trial(Some("job")))?;
                store.update(NAME, |state| {
                    state.end_trial((!has_passed).then(Failure::cancelled))
                })?;
            }
            Step::Rollback => {
                let mut state = store.state(NAME)?;
                if let Some(mut kept) = state.rollback_target(NAME)?.cloned() {
                    let verified = store.installed(NAME, &kept).check(&self.trust, ANY)?;
                    kept.config = store.config_for(&verified, None)?;
                    store.seal(&verified, &kept)?;
                    state.accept(kept);
                }
                store.save(NAME, &state)?;
            }
            Step::Remove => store.update(NAME, State::remove)?,
        }
        store.collect(NAME, &|_| false);
        Ok(())
    }

    /// Opens the store as a starting agent does. Fails if a version is not whole, or if others take up space.
    pub(crate) fn start(&self, dir: &Path) -> std::result::Result<Versions, String> {
        let store = Store::open(dir);
        let read = || -> Result<Versions> {
            let (current, kept) = (store.current(NAME)?, store.previous(NAME)?);
            for installed in current.iter().chain(&kept) {
                installed.check(&self.trust, ANY)?;
            }
            if let Some(installed) = &current {
                installed.check_settings(installed.head()?.manifest())?;
            }
            Ok(Versions {
                config: current.as_ref().map(|installed| installed.config.clone()),
                current: current.map(|installed| installed.version.to_string()),
                kept: kept.map(|installed| installed.version.to_string()),
                highest: store.highest(NAME)?.map(|version| version.to_string()),
                is_on_trial: store.state(NAME)?.tried().is_some(),
            })
        };
        let versions = read().map_err(|error| error.message)?;
        let entries = fs::read_dir(dir.join(NAME)).into_iter().flatten();
        let directories = entries
            .filter(|entry| entry.as_ref().unwrap().file_type().unwrap().is_dir())
            .count();
        // During a trial, the version before the last healthy one stays too. A trial of settings adds no directory.
        let has_third = versions.is_on_trial && versions.highest != versions.current;
        if directories != versions.current.iter().chain(&versions.kept).count() + usize::from(has_third) {
            return Err(format!("{directories} directories are left for {versions:?}"));
        }
        Ok(versions)
    }
}
