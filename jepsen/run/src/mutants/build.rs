//! Finds or builds the programs that contain mutants.
//!
//! Cargo writes them to the same paths as the normal programs. They are moved to a `planted` subdirectory at once, so
//! that `target/debug/palyrad` never contains mutants.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::cli::Usage;

/// The error message that `jepsen-sim` prints if it was built without mutants.
const HAS_NONE: &str = "no planted bugs";

/// Paths of the programs that contain mutants.
#[derive(Clone, Debug)]
pub(super) struct Planted {
    /// `jepsen-sim`.
    pub(super) sim: Option<PathBuf>,
    /// The directory of `palyrad` and `palyra`.
    pub(super) real: Option<PathBuf>,
    /// The test program of the egress proxy.
    pub(super) proxy: Option<PathBuf>,
}

/// Finds the needed programs in `folder`, or builds them.
pub(super) fn programs(folder: Option<&Path>, sim: bool, real: bool, proxy: bool) -> Result<Planted> {
    let mut planted = match folder {
        Some(folder) => found(folder, sim, real)?,
        None => {
            let mut planted = Planted {
                sim: None,
                real: None,
                proxy: None,
            };
            if sim {
                let folder = build(&["--bin", "jepsen-sim", "--features", "palyra-jepsen-sim/planted"])?;
                planted.sim = Some(folder.join("jepsen-sim"));
            }
            if real {
                let words = ["--bin", "palyrad", "--bin", "palyra", "--features"];
                planted.real = Some(build(&[&words[..], &["palyra-server/planted"]].concat())?);
            }
            planted
        }
    };
    if proxy {
        // The given directory may not contain this test program.
        let folder = match folder.filter(|folder| folder.join("proxy").is_file()) {
            Some(folder) => folder.to_owned(),
            None => build(&["--test", "proxy", "--features", "palyra-egress/planted"])?,
        };
        planted.proxy = Some(folder.join("proxy"));
    }
    if let Some(sim) = &planted.sim {
        has_bugs(sim)?;
    }
    Ok(planted)
}

/// Returns the directory of the test programs `bundle` and `install`: `folder` if it has them, or else a new build.
pub(super) fn bundle_tests(folder: Option<&Path>) -> Result<PathBuf> {
    match folder.filter(|folder| folder.join("bundle").is_file() && folder.join("install").is_file()) {
        Some(folder) => Ok(folder.to_owned()),
        None => build(&[
            "--test=bundle",
            "--test=install",
            "--features=palyra-bundle/planted",
        ]),
    }
}

/// Returns the program of the end-to-end tests, which runs the `palyrad` beside it.
pub(super) fn e2e_tests(folder: Option<&Path>) -> Result<PathBuf> {
    let words = [
        "--bin=palyrad",
        "--bin=palyra",
        "--test=e2e",
        "--features=palyra-server/planted",
    ];
    match folder.filter(|folder| folder.join("e2e").is_file()) {
        Some(folder) => Ok(folder.join("e2e")),
        None => Ok(build(&words)?.join("e2e")),
    }
}

fn found(folder: &Path, sim: bool, real: bool) -> Result<Planted> {
    let need = |name: &str, package: &str| {
        let path = folder.join(name);
        if path.is_file() {
            return Ok(path);
        }
        Err(anyhow::Error::from(Usage(format!(
            "{} is missing: cargo build -p {package} --features planted, or leave --binary out",
            path.display()
        ))))
    };
    let (mut planted, folder) = (
        Planted {
            sim: None,
            real: None,
            proxy: None,
        },
        folder.to_path_buf(),
    );
    if sim {
        planted.sim = Some(need("jepsen-sim", "palyra-jepsen-sim")?);
    }
    if real {
        need("palyrad", "palyra-server")?;
        need("palyra", "palyra-cli")?;
        planted.real = Some(folder);
    }
    Ok(planted)
}

/// Returns the current source checkout, or else the one this program was built from (they may share a target
/// directory).
fn sources() -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    let mut above = here.ancestors();
    match above.find(|folder| folder.join("jepsen/run/Cargo.toml").is_file()) {
        Some(root) => root.to_owned(),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."),
    }
}

/// Builds the targets in `words` and returns their directory. Uses `--workspace`, so that feature unification does not
/// force libraries to be rebuilt.
fn build(words: &[&str]) -> Result<PathBuf> {
    let root = sources();
    ensure!(
        root.join("Cargo.lock").is_file(),
        Usage(format!(
            "{} is no checkout of the sources any more; name a folder with planted programs: --binary DIR",
            root.display()
        ))
    );
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    eprintln!(
        "jepsen: builds programs with bugs in them: cargo build --workspace --profile optimised {}",
        words.join(" ")
    );
    let output = Command::new(cargo)
        .args(["build", "--workspace", "--profile", "optimised"])
        .args(words)
        .args(["--locked", "--message-format", "json-render-diagnostics"])
        .current_dir(&root)
        .stderr(Stdio::inherit())
        .output()
        .context("cargo does not start; install it, or name a folder with planted programs: --binary DIR")?;
    ensure!(
        output.status.success(),
        "cargo build --workspace --profile optimised {} failed: {}",
        words.join(" "),
        output.status
    );
    let text = String::from_utf8_lossy(&output.stdout);
    let messages = text
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let built: Vec<(String, PathBuf)> = messages
        .filter_map(|message| {
            Some((
                message["target"]["name"].as_str()?.into(),
                message["executable"].as_str()?.into(),
            ))
        })
        .collect();
    let Some((_, first)) = built.first() else {
        bail!(
            "cargo build --workspace --profile optimised {} made no program",
            words.join(" ")
        );
    };
    let planted = palyra_testkit::built::programs_directory(first).join("planted");
    std::fs::create_dir_all(&planted).with_context(|| format!("cannot make {}", planted.display()))?;
    for (name, path) in &built {
        // Replace by rename, because a running program cannot be overwritten.
        let fresh = planted.join(format!("{name}.new"));
        std::fs::copy(path, &fresh).with_context(|| format!("cannot copy {}", path.display()))?;
        std::fs::rename(&fresh, planted.join(name)).context("cannot put a planted program in its place")?;
        std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(planted)
}

/// Checks that `jepsen-sim` was built with mutants. Otherwise every mutant would survive.
fn has_bugs(sim: &Path) -> Result<()> {
    let output = Command::new(sim)
        .args(["--planted", "none", "--seeds", "1..1"])
        .output()
        .with_context(|| format!("{} does not start", sim.display()))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !said.contains(HAS_NONE),
        Usage(format!(
            "{} was built without bugs: cargo build -p palyra-jepsen-sim --features planted",
            sim.display()
        ))
    );
    ensure!(
        output.status.success(),
        "{} fails without any bug: {} {said}",
        sim.display(),
        String::from_utf8_lossy(&output.stdout)
    );
    Ok(())
}
