//! Wasm tools: finds the runner `palyra-wasm`, measures it with the compiled components, and puts both into a lease.
//!
//! Runner and components are tens of megabytes, too large to copy and hash for each run. The worker copies each file
//! once into a directory of its own, and a lease gets hard links to these copies in its read-only tool directory.
//!
//! Invariants: a copy is hashed while it is made, and is used only if it has the attested digest; a run is refused if
//! an original has changed; compiled components are native code, so none is taken from a directory that runs can write.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;

use crate::config::{Config, Tool, bad};
use crate::sandbox::directory;
use crate::tools::unreadable;
use crate::warden::spec::Arg;
use crate::{Error, Kind, Result};

const RUNNER: &str = "palyra-wasm";
/// The names of runner and component in a lease's tool directory.
const RUNNER_LINK: &str = ".palyra-wasm";
const COMPONENT_LINK: &str = ".palyra-tool.cwasm";
/// The start of the runner's own lines on standard error.
const PREFIX: &str = "palyra-wasm: ";
/// The runner's exit code for a component that reached its memory limit.
pub(crate) const OUT_OF_MEMORY: i32 = 137;

/// Keeps one lease from replacing a copy while another links it.
static COPYING: Mutex<()> = Mutex::new(());

/// The runner and the components of a worker, as they were measured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wasm {
    /// The WASI version that the runner implements.
    pub(crate) wit_abi: String,
    runner: Original,
    /// By the tool's name.
    components: BTreeMap<String, Original>,
}

/// A measured file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Original {
    path: PathBuf,
    digest: [u8; 32],
    stamp: Stamp,
}

/// A file's device, inode, size and ctime. Every write changes the ctime, and no system call sets it back.
type Stamp = (u64, u64, u64, i64, i64);

fn stamp(meta: &fs::Metadata) -> Stamp {
    (
        meta.dev(),
        meta.ino(),
        meta.size(),
        meta.ctime(),
        meta.ctime_nsec(),
    )
}

/// Validates the `[[tools]]` entry of a Wasm tool.
pub(crate) fn check(tool: &Tool, file: &str) -> Result<()> {
    let why = if !tool.command.is_empty() || tool.builtin.is_some() {
        "`wasm` replaces `command` and `builtin`: remove one of them".to_owned()
    } else if tool.port.is_some() {
        "a component has no sockets: remove `port`".to_owned()
    } else if let Err(why) = directory::relative(file) {
        format!("{why}: `wasm` is relative to the tool's `dir`")
    } else {
        return Ok(());
    };
    Err(bad(format!("the tool {}: {why}", tool.name)))
}

/// Measures the runner and the components. Returns `None` if `config` has no Wasm tool.
///
/// Errors: there is no runner, it cannot run one of the components, or the configuration contradicts it.
pub(crate) fn measure(config: &Config) -> Result<Option<Wasm>> {
    if config.tools.iter().all(|tool| tool.wasm.is_none()) {
        return match config.wasm_runner {
            Some(_) => Err(bad(
                "wasm_runner has no effect, because no tool has `wasm`".to_owned()
            )),
            None => Ok(None),
        };
    }
    let runner = Original::measure(config, &find(config)?)?;
    let version = runner.ask(&["version".as_ref()])?.unwrap_or_default();
    let wit_abi = version.lines().find_map(|line| line.strip_prefix("wit-abi "));
    let wit_abi = wit_abi.ok_or_else(|| no_runner(format!("{} is not {RUNNER}", runner.path.display())))?;
    if let Some(set) = config.wit_abi.as_deref().filter(|set| *set != wit_abi) {
        return Err(bad(format!(
            "wit_abi = {set:?}, but {RUNNER} implements {wit_abi}: remove the setting"
        )));
    }
    let mut components = BTreeMap::new();
    for tool in &config.tools {
        let Some(file) = &tool.wasm else { continue };
        let path = tool.dir.join(file.trim_start_matches("./"));
        let component = Original::measure(config, &path)?;
        if let Err(said) = runner.ask(&["check".as_ref(), path.as_ref()])? {
            let said = said.trim().trim_start_matches(PREFIX);
            let (why, next) = said.rsplit_once("; run: ").unwrap_or((said, ""));
            let message = format!("the tool {} cannot run: {why}", tool.name);
            let next = format!("{next}, and name its output in `wasm`");
            return Err(Error::new(Kind::Precondition, "N1131", message, next));
        }
        components.insert(tool.name.clone(), component);
    }
    Ok(Some(Wasm {
        wit_abi: wit_abi.to_owned(),
        runner,
        components,
    }))
}

fn find(config: &Config) -> Result<PathBuf> {
    if let Some(path) = &config.wasm_runner {
        let missing = || {
            no_runner(format!(
                "wasm_runner names {}, which is not a file",
                path.display()
            ))
        };
        return path.is_file().then(|| path.clone()).ok_or_else(missing);
    }
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|path| path.parent().map(Path::to_owned));
    let search = std::env::var_os("PATH").unwrap_or_default();
    beside
        .into_iter()
        .chain(std::env::split_paths(&search).filter(|dir| dir.is_absolute()))
        .map(|dir| dir.join(RUNNER))
        .find(|path| path.is_file())
        .ok_or_else(|| {
            no_runner(format!(
                "Wasm tools need {RUNNER}, which is neither beside palyra nor on PATH"
            ))
        })
}

fn no_runner(message: String) -> Error {
    let next =
        "install Palyra's package, or build the runner with ./wasm/build and put its path in wasm_runner";
    Error::new(Kind::Precondition, "N1130", message, next)
}

/// The runner's explanations in the log of a failed run.
pub(crate) fn explanation(log: &str) -> Option<String> {
    let lines: Vec<&str> = log
        .lines()
        .filter_map(|line| Some(line.split_once(PREFIX)?.1))
        .collect();
    (!lines.is_empty()).then(|| lines.join("; "))
}

impl Wasm {
    /// The digests of runner and component, in hex, if `tool` is a Wasm tool.
    pub(crate) fn digests(&self, tool: &str) -> Option<[String; 2]> {
        let files = [&self.runner, self.components.get(tool)?];
        Some(files.map(|file| hex::encode(file.digest)))
    }

    /// Links runner and component into a lease's tool directory, from their verified copies in `copies`. Returns the
    /// command line, or `None` if `tool` is not a Wasm tool.
    ///
    /// Errors: a file differs from its attested digest, so the tool must not run.
    pub(crate) fn install(
        &self,
        tool: &str,
        copies: &Path,
        into: &Path,
    ) -> std::result::Result<Option<Vec<Arg>>, String> {
        let Some(component) = self.components.get(tool) else {
            return Ok(None);
        };
        let _alone = COPYING.lock().unwrap_or_else(PoisonError::into_inner);
        self.remove_outdated(copies);
        for (file, link) in [(&self.runner, RUNNER_LINK), (component, COMPONENT_LINK)] {
            let linked = file.copy(copies).and_then(|copy| {
                // Some file systems have no hard links.
                fs::hard_link(&copy, into.join(link)).or_else(|_| fs::copy(&copy, into.join(link)).map(drop))
            });
            linked.map_err(|why| format!("{} is not what was attested: {why}", file.path.display()))?;
        }
        Ok(Some(vec![
            Arg::Tool(RUNNER_LINK.to_owned()),
            Arg::Plain("run".to_owned()),
            Arg::Tool(COMPONENT_LINK.to_owned()),
        ]))
    }

    /// Removes the copies of files that are no longer attested. Running leases keep their links.
    fn remove_outdated(&self, copies: &Path) {
        let files = self.components.values().chain([&self.runner]);
        let current: Vec<PathBuf> = files.map(|file| file.copy_path(copies)).collect();
        for entry in fs::read_dir(copies).into_iter().flatten().flatten() {
            if !current.contains(&entry.path()) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl Original {
    fn measure(config: &Config, path: &Path) -> Result<Self> {
        let failed = |error: io::Error| unreadable(path, &error);
        let real = fs::canonicalize(path).map_err(failed)?;
        for (name, workspace) in &config.workspaces {
            if path.starts_with(workspace)
                || fs::canonicalize(workspace).is_ok_and(|dir| real.starts_with(dir))
            {
                return Err(bad(format!(
                    "{} is in the workspace {name}, where a run could replace it: move it elsewhere",
                    path.display()
                )));
            }
        }
        let (mut file, stamp) = open(path).map_err(failed)?;
        Ok(Self {
            path: path.to_owned(),
            digest: directory::hash(&mut file).map_err(failed)?.0,
            stamp,
        })
    }

    /// Runs this program. Returns its standard output, or its standard error if it fails.
    fn ask(&self, arguments: &[&Path]) -> Result<std::result::Result<String, String>> {
        let output = Command::new(&self.path).args(arguments).env_clear().output();
        let output =
            output.map_err(|error| no_runner(format!("cannot start {}: {error}", self.path.display())))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        })
    }

    fn copy_path(&self, copies: &Path) -> PathBuf {
        copies.join(hex::encode(self.digest))
    }

    /// Returns the path of a verified copy, and makes one if the original or the copy was touched.
    fn copy(&self, copies: &Path) -> io::Result<PathBuf> {
        let path = self.copy_path(copies);
        let (mut from, stamp) = open(&self.path)?;
        // Each link changes the copy's ctime, so its mtime marks it as verified instead. A write resets the mark.
        let verified = fs::metadata(&path).and_then(|meta| meta.modified());
        if stamp == self.stamp && verified.is_ok_and(|time| time == UNIX_EPOCH) {
            return Ok(path);
        }
        let _ = fs::remove_file(&path);
        let mut to = directory::create(&path, 0o555)?;
        let digest = directory::copy_hashed(&mut from, &mut to)?.0;
        if digest != self.digest {
            return Err(io::Error::other(format!(
                "its SHA-256 is {}",
                hex::encode(digest)
            )));
        }
        to.set_modified(UNIX_EPOCH)?;
        Ok(path)
    }
}

fn open(path: &Path) -> io::Result<(File, Stamp)> {
    // Opening a named pipe would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let file = File::open(path)?;
    let stamp = stamp(&file.metadata()?);
    Ok((file, stamp))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn lease_gets_only_attested_bytes_and_unchanged_files_are_copied_once() {
        let dir = tempfile::tempdir().unwrap();
        let (path, copies) = (dir.path().join("t.cwasm"), dir.path().join("copies"));
        fs::write(&path, "attested").unwrap();
        let file = Original::measure(&toml::from_str("").unwrap(), &path).unwrap();
        let copy = file.copy(&copies).unwrap();
        let link = dir.path().join("link");
        fs::hard_link(&copy, &link).unwrap();
        assert_eq!(fs::metadata(file.copy(&copies).unwrap()).unwrap().nlink(), 2);

        fs::set_permissions(&link, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(&link, "tampered").unwrap();
        assert_eq!(fs::read(file.copy(&copies).unwrap()).unwrap(), b"attested");

        fs::write(&path, "a later version").unwrap();
        for _ in 0..2 {
            assert!(file.copy(&copies).unwrap_err().to_string().contains("SHA-256"));
        }
    }
}
