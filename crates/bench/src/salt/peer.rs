//! Installs Salt from PyPI, and runs a master and its minions ([`Salt`]) for comparison.
//!
//! Only the addresses, directories, key acceptance and DNS lookups differ from Salt's defaults.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palyra_testkit::process::{self, log_tail, run};
use palyra_testkit::{Output, Process, retry};
use serde_json::{Value, json};
use tokio::process::Command;

/// The release of Salt.
pub(super) const VERSION: &str = "3008.4";
/// Timeout for all minions to respond. Each one takes seconds of CPU time to start.
const READY: Duration = Duration::from_secs(600);

/// Returns the directory of Salt's programs. The first call installs them into a virtual environment in the cache.
pub(super) async fn install() -> Result<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|it| !it.is_empty())
            .map(PathBuf::from)
    };
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let cache = cache.context("neither XDG_CACHE_HOME nor HOME is set")?;
    let dir = cache.join(format!("palyra/tools/salt-{VERSION}"));
    let (bin, complete) = (dir.join("bin"), dir.join("complete"));
    if !complete.exists() {
        crate::say(&format!("installing Salt {VERSION} into {}", dir.display()));
        run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&dir)).await?;
        run(Command::new(bin.join("pip")).args(["install", "--quiet", &format!("salt=={VERSION}")])).await?;
        std::fs::write(complete, "")?;
    }
    Ok(bin)
}

/// A running master with its minions.
pub(super) struct Salt {
    /// The minions' ids, sorted.
    minions: Vec<String>,
    bin: PathBuf,
    dir: PathBuf,
    processes: Vec<Process>,
}

impl Salt {
    /// Starts a master at `address` and `count` minions with all their files in `dir`, and waits until every minion
    /// responds. `prefix` is the command that enters the minions' network namespace, if they have one.
    pub(super) async fn start(
        bin: PathBuf,
        dir: PathBuf,
        count: u32,
        address: &str,
        prefix: &[String],
    ) -> Result<Salt> {
        let mut salt = Salt {
            minions: (0..count).map(|number| format!("minion-{number:03}")).collect(),
            bin,
            dir,
            processes: Vec::new(),
        };
        let master = json!({
            "interface": address,
            "auto_accept": true,
            "file_roots": {"base": [salt.dir.join("files")]},
            "pillar_roots": {"base": [salt.dir.join("pillar")]},
        });
        salt.spawn("master", "master", master, &[])?;
        for id in salt.minions.clone() {
            salt.spawn("minion", &id, json!({"id": id, "master": address}), prefix)?;
        }
        let ready = retry(READY, Duration::from_secs(3), || salt.ping());
        let log = salt.dir.join("master.log");
        let late = || {
            format!(
                "Salt's minions do not respond; the master logged: {}",
                log_tail(&log)
            )
        };
        ready.await.with_context(late)?;
        Ok(salt)
    }

    /// Fails unless every minion responds.
    pub(super) async fn ping(&self) -> Result<()> {
        self.check(&Output::of(self.on_all(10).arg("test.ping")).await?, "True")
    }

    fn command(&self, program: &str, name: &str, prefix: &[String]) -> Command {
        let mut command = process::command(&self.bin.join(program), prefix);
        command
            .env("HOME", &self.dir)
            .arg("--config-dir")
            .arg(self.dir.join(name));
        command
    }

    fn spawn(&mut self, role: &str, name: &str, mut config: Value, prefix: &[String]) -> Result<()> {
        let root = self.dir.join(name);
        std::fs::create_dir_all(&root)?;
        config["root_dir"] = json!(root);
        config["enable_fqdns_grains"] = json!(false);
        // Salt reads YAML, of which JSON is a subset.
        std::fs::write(root.join(role), config.to_string())?;
        let mut command = self.command(&format!("salt-{role}"), name, prefix);
        let process = Process::spawn(command.process_group(0), &root.with_extension("log"))?;
        self.processes.push(process);
        Ok(())
    }

    /// Builds a command for all minions. After `seconds`, it asks the silent ones whether they are still working.
    fn on_all(&self, seconds: u32) -> Command {
        let mut command = self.command("salt", "master", &[]);
        command.args(["--out", "txt", "--timeout", &seconds.to_string(), "*"]);
        command
    }

    /// Builds the command that runs `program` on all minions, without a shell. Its timeout is long, because asking slow
    /// minions would slow them down further.
    pub(super) fn run_on_all(&self, program: &Path) -> Command {
        let mut command = self.on_all(120);
        command.arg("cmd.run").arg(program).arg("python_shell=False");
        command
    }

    /// Fails unless a command succeeded and every minion returned `result`.
    pub(super) fn check(&self, output: &Output, result: &str) -> Result<()> {
        let Output { code, out, err } = output;
        let is_complete = *code == 0 && all_returned(out, &self.minions, result);
        ensure!(
            is_complete,
            "not every minion returned {result}; salt exited with {code}:\n{out}{err}"
        );
        Ok(())
    }

    /// Kills the master and the minions, with their children. Minions are slow to exit after SIGTERM.
    pub(super) async fn stop(mut self) -> Result<()> {
        for process in &mut self.processes {
            killpg(Pid::from_raw(i32::try_from(process.pid)?), Signal::SIGKILL)?;
            process.child.wait().await?;
        }
        Ok(())
    }
}

fn all_returned(output: &str, minions: &[String], result: &str) -> bool {
    let mut lines: Vec<&str> = output.lines().collect();
    lines.sort_unstable();
    lines
        .into_iter()
        .eq(minions.iter().map(|id| format!("{id}: {result}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salt_output_needs_the_result_from_each_minion_once() {
        let minions = ["a", "b"].map(str::to_owned);
        assert!(all_returned("b: 7\na: 7\n", &minions, "7"));
        for wrong in [
            "",
            "a: 7\n",
            "a: 7\na: 7\n",
            "a: 7\nb: 6\n",
            "a: 7\nb: Minion did not return.\n",
        ] {
            assert!(!all_returned(wrong, &minions, "7"), "{wrong}");
        }
    }
}
